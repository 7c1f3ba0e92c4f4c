//! How the recovery key of a federation reaches its administrator, and what shows its absence.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on stops")]

use std::path::Path;
use std::process::{Command, Output};
use std::time::Duration;

use krake_seal::file;
use krake_seal::signed::Signer;
use krake_tests::apps::{add_manifest, app_with, ctl, ctl_with};
use krake_tests::sealed::Rogue;
use krake_tests::{Testnet, program, refused, run_within, succeeded, wait_for};
use serde_json::json;

use crate::health::prints;

const SOON: Duration = Duration::from_secs(60);

fn id_in(path: &Path) -> String {
    Signer::new(&file::read(path).unwrap()).id().to_string()
}

fn said(output: &Output) -> String {
    String::from_utf8_lossy(&[&output.stdout[..], &output.stderr].concat()).into_owned()
}

/// Whether a file below this directory has the text.
fn is_below(directory: &Path, text: &str) -> bool {
    let mut paths = std::fs::read_dir(directory).unwrap().flatten();
    paths.any(|entry| match entry.path() {
        path if path.is_dir() => is_below(&path, text),
        path => {
            let bytes = path.is_file().then(|| std::fs::read(&path).ok()).flatten();
            String::from_utf8_lossy(&bytes.unwrap_or_default()).contains(text)
        }
    })
}

#[test]
fn the_key_is_replaced_only_with_a_confirmation_and_stays_at_no_site() {
    let net = &Testnet::small(&["--sites", "1"]);
    let (first, second) = (net.recovery_key_file(), net.directory().join("second"));
    assert!(succeeded(&ctl(net, "recovery-key")).contains(&id_in(&first)));
    let create = format!("recovery-key create {}", second.display());
    refused(&ctl(net, &create), &["--yes", "old key"]);
    assert!(!second.exists());
    succeeded(&ctl(net, &format!("{create} --yes")));
    succeeded(&ctl(net, &create));
    assert!(succeeded(&ctl(net, "recovery-key")).contains(&id_in(&second)));

    let with = |path: &Path| ctl(net, &format!("recovery-key use {}", path.display()));
    succeeded(&with(&second));
    refused(&with(&first), &["opens nothing"]);
    let data = &net.sites()[0].data_dir;
    refused(&with(&data.join("VERSION")), &["no whole recovery key"]);
    let inside = format!("recovery-key create {} --yes", data.join("key").display());
    refused(&ctl(net, &inside), &["data directory"]);
    prints(net, "audit", &["/v1/recovery-key/use"]);
    for path in [first, second] {
        let text = std::fs::read_to_string(path).unwrap();
        let digits = text.trim().rsplit('-').next().unwrap();
        assert!(!is_below(&net.directory().join("sites"), digits));
    }
}

#[test]
fn init_writes_the_key_to_the_current_directory_unless_it_runs_unattended() {
    let scratch = tempfile::tempdir().unwrap();
    let (home, data) = (scratch.path().join("home"), scratch.path().join("data"));
    let init = |directory: &Path, line: &str| {
        let _ = std::fs::remove_dir_all(&data);
        for path in [&home, &data] {
            std::fs::create_dir_all(path).unwrap();
        }
        let mut node = Command::new(program("krake-node"));
        node.current_dir(directory)
            .env_remove("CI")
            .env("KRAKE_NODE_CONFIG", "/dev/null")
            .args(line.split(' '))
            .args("--site.name oslo --federation.shards 1 --node.data_dir".split(' '));
        succeeded(&run_within(node.arg(&data), SOON))
    };
    for (directory, line) in [(&home, "init --once"), (&data, "init")] {
        assert!(init(directory, line).contains("recovery-key create"));
        assert!(!is_below(scratch.path(), "krake-recovery-"));
    }
    let printed = init(&home, "init");
    let mut lines = printed.lines();
    let path = lines.find_map(|line| line.strip_prefix("recovery key: "));
    assert!(is_below(&home, "krake-recovery-") && !printed.contains("krake-recovery-"));
    assert!(file::read(Path::new(path.unwrap())).is_ok());
}

#[test]
fn constrained_secrets_are_a_finding_until_the_upgrade_has_given_out_the_key() {
    let archive = Path::new(env!("CARGO_MANIFEST_DIR")).join("stored/0.8.0.tar.xz");
    let net = &Testnet::up_stored(&archive);
    succeeded(&ctl(net, "status --wait"));
    let path = net.recovery_key_file();
    let create = format!("recovery-key create {}", path.display());
    refused(&ctl(net, &create), &["upgrade finish"]);
    assert!(!path.exists());

    let mut app = app_with("payments", &json!({"require": ["country = DE"]}));
    let secret = json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "payments"},
        "stringData": {"key": "value"}});
    add_manifest(&mut app, secret);
    let readable = "every site can read the Secrets";
    let applied = said(&ctl_with(net, "apply", &app));
    assert!(applied.contains(readable), "{applied}");
    prints(
        net,
        "doctor",
        &[readable, "default/payments", "upgrade finish"],
    );

    let is_encrypted = || {
        let stored = Rogue::at(net, "dresden").read("applications/default/payments");
        stored.to_string().contains("krake.dev/encrypted")
    };
    assert!(!is_encrypted());

    assert!(succeeded(&ctl(net, "upgrade finish")).contains("recovery key: "));
    wait_for("the Secret is encrypted", SOON, || {
        is_encrypted().then_some(())
    });
    assert!(succeeded(&ctl(net, "recovery-key")).contains(&id_in(&path)));
    assert!(!said(&ctl(net, "doctor")).contains(readable));
    assert!(!succeeded(&ctl(net, "upgrade finish")).contains("recovery key: "));
}
