//! System tests of everything that is released, packed from the programs of this build.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on stops")]

mod chart;
mod debian;
mod monitoring;

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;
use std::time::Duration;

use krake_tests::{program, refused, run_within, succeeded};

const SOON: Duration = Duration::from_secs(180);
const REPOSITORY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/..");
const VERSION: &str = env!("CARGO_PKG_VERSION");

fn build(programs: &Path, output: &Path) -> Command {
    let mut build = Command::new(Path::new(REPOSITORY).join("packaging/build.sh"));
    build.args(["--fast", "--programs"]).arg(programs);
    build.arg("--output").arg(output);
    build
}

/// The directory with the released files.
fn dist() -> &'static Path {
    static BUILT: OnceLock<PathBuf> = OnceLock::new();
    BUILT.get_or_init(|| {
        let output = Path::new(env!("CARGO_TARGET_TMPDIR")).join("dist");
        let node = program("krake-node");
        succeeded(&run_within(
            &mut build(node.parent().unwrap(), &output),
            // The first run compiles cargo-about.
            SOON * 5,
        ));
        output
    })
}

/// The released file whose name begins like this.
fn released(beginning: &str) -> PathBuf {
    let mut files = std::fs::read_dir(dist()).unwrap().flatten();
    let file = files.find(|file| file.file_name().to_string_lossy().starts_with(beginning));
    file.unwrap_or_else(|| panic!("no file is named {beginning}…"))
        .path()
}

/// The standard output of a command, which must succeed.
fn stdout(command: &mut Command) -> String {
    let output = run_within(command, SOON);
    succeeded(&output);
    String::from_utf8(output.stdout).unwrap()
}

#[test]
fn every_file_has_a_checksum() {
    let mut check = Command::new("sha256sum");
    let checked = stdout(check.args(["--check", "SHA256SUMS"]).current_dir(dist()));
    assert_eq!(checked.lines().count(), 5, "{checked}");
    assert_eq!(std::fs::read_dir(dist()).unwrap().count(), 6);
}

#[test]
fn the_archive_has_all_three_binaries_and_starts_the_demo_without_rust() {
    let scratch = tempfile::tempdir().unwrap();
    let mut tar = Command::new("tar");
    tar.args(["--strip-components=1", "-xf"])
        .current_dir(&scratch);
    stdout(tar.arg(released(&format!("krake-{VERSION}-linux-"))));
    for name in ["krake-node", "krakectl", "krake-testnet"] {
        let version = stdout(Command::new(scratch.path().join(name)).arg("--version"));
        assert_eq!(version, format!("{name} {VERSION}\n"));
    }
    let testnet = |arguments: &[&str]| {
        let mut testnet = Command::new(scratch.path().join("krake-testnet"));
        let testnet = testnet.env_clear().env("HOME", scratch.path());
        let testnet = testnet.env("PATH", scratch.path().join("nothing"));
        let output = testnet.current_dir(&scratch).args(arguments).output();
        output.unwrap()
    };
    let up = testnet(&["up", "--demo", "--detach"]);
    testnet(&["down", "--purge"]);
    let said = krake_tests::succeeded(&up);
    assert!(said.contains("The app shop runs at stockholm"), "{said}");
}

#[test]
fn the_packages_the_archive_and_the_image_have_the_notices_of_what_they_link() {
    let scratch = tempfile::tempdir().unwrap();
    let root = scratch.path();
    let unpack = |file: &Path| stdout(Command::new("tar").arg("-xf").arg(file).current_dir(root));
    for package in ["krake-node_", "krakectl_"] {
        let mut dpkg = Command::new("dpkg-deb");
        stdout(dpkg.arg("--extract").arg(released(package)).arg(root));
    }
    let archive = released(&format!("krake-{VERSION}-linux-"));
    unpack(&archive);
    unpack(&released("krake-image-"));
    let manifest = std::fs::read(root.join("manifest.json")).unwrap();
    let manifest: serde_json::Value = serde_json::from_slice(&manifest).unwrap();
    unpack(&root.join(manifest[0]["Layers"][0].as_str().unwrap()));

    let archive = archive.file_name().unwrap().to_str().unwrap();
    for directory in [
        "usr/share/doc/krake-node",
        "usr/share/doc/krakectl",
        "usr/share/doc/krake",
        archive.trim_end_matches(".tar.gz"),
    ] {
        for (file, text) in [
            ("crates.txt", "\ntokio v"),
            ("crates.txt", "Tokio Contributors"),
            // This licence is that of a bundled C library.
            ("bundled.txt", ": zstd/LICENSE"),
            // The crates of libp2p have no licence file.
            ("crates.txt", "Author: Parity Technologies"),
            ("MIT.txt", "Permission is hereby granted"),
            ("crates.txt", "Mozilla Public License"),
            ("dashboard.txt", "== svelte"),
            ("rust.html", "Rust Standard Library"),
        ] {
            let path = root.join(directory).join("notices").join(file);
            let notices = std::fs::read_to_string(path).unwrap_or_default();
            assert!(notices.contains(text), "{directory}: {file} lacks {text}");
        }
    }
}

#[test]
fn without_programs_nothing_is_written() {
    let scratch = tempfile::tempdir().unwrap();
    let output = scratch.path().join("dist");
    refused(
        &run_within(&mut build(scratch.path(), &output), SOON),
        &["has no krake-node"],
    );
    assert!(!output.exists());
}
