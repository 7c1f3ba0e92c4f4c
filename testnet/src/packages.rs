//! Programs of others. The machine's package managers get them by name, once for each user, into
//! the user's cache. That needs no root, and installs nothing on the machine.

use std::ffi::OsString;
use std::fs::File;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, bail};

use crate::ports::cache_directory;
use crate::progress::Progress;

/// The directories of a prefix that have programs.
const PROGRAMS: [&str; 4] = ["usr/bin", "usr/sbin", "bin", "sbin"];
/// Lines of a failed command's output that its error shows.
const LINES_SHOWN: usize = 15;

/// A directory into which packages are unpacked.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Prefix(pub PathBuf);

impl Prefix {
    /// The directories with programs: those of the prefix, then those of the machine.
    fn directories(&self) -> Vec<PathBuf> {
        let own = PROGRAMS.map(|directory| self.0.join(directory));
        own.into_iter().chain(machine_directories()).collect()
    }

    /// The path of a program, in the prefix or else on the machine.
    ///
    /// # Errors
    /// When neither has it.
    pub fn program(&self, name: &str) -> anyhow::Result<PathBuf> {
        find(self.directories(), name).with_context(|| {
            format!("{name} is missing: install it with the package manager of this machine")
        })
    }

    /// The environment in which the programs find each other and their libraries.
    pub fn environment(&self) -> [(&'static str, OsString); 2] {
        let triple = format!("{}-linux-gnu", std::env::consts::ARCH);
        let libraries = ["usr/lib", "lib"].map(|lib| self.0.join(lib).join(&triple));
        let joined = |paths: &[PathBuf]| std::env::join_paths(paths).unwrap_or_default();
        [
            ("PATH", joined(&self.directories())),
            ("LD_LIBRARY_PATH", joined(&libraries)),
        ]
    }
}

/// The `PATH`, and the directories that only root usually has in it.
fn machine_directories() -> Vec<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let for_root = ["/usr/sbin", "/sbin"].map(PathBuf::from);
    std::env::split_paths(&path).chain(for_root).collect()
}

pub(crate) fn is_program(path: &Path) -> bool {
    path.metadata()
        .is_ok_and(|data| data.is_file() && data.permissions().mode() & 0o111 != 0)
}

fn find(directories: Vec<PathBuf>, name: &str) -> Option<PathBuf> {
    let mut paths = directories.into_iter().map(|one| one.join(name));
    paths.find(|path| is_program(path))
}

/// The path of a program that is installed on the machine.
pub fn installed(name: &str) -> Option<PathBuf> {
    find(machine_directories(), name)
}

/// Runs a command to its end, and returns its standard output.
///
/// # Errors
/// When it cannot be started, or fails. The message has the end of its output.
pub fn output_of(command: &mut Command) -> anyhow::Result<String> {
    let program = Path::new(command.get_program()).display().to_string();
    let output = command
        .output()
        .with_context(|| format!("cannot start {program}"))?;
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    if output.status.success() {
        return Ok(text);
    }
    let text = text + &String::from_utf8_lossy(&output.stderr);
    let lines: Vec<&str> = text.lines().collect();
    let last = &lines[lines.len().saturating_sub(LINES_SHOWN)..];
    bail!("{program} failed ({}):\n{}", output.status, last.join("\n"))
}

/// The directory in the cache that `install` fills. It is called once for each `name` and `pins`,
/// also if several processes ask at the same time, and again if it did not complete.
///
/// # Errors
/// When the cache cannot be written, or `install` fails.
pub fn once(
    name: &str,
    pins: &[&str],
    progress: &Progress,
    install: impl FnOnce(&Path) -> anyhow::Result<()>,
) -> anyhow::Result<PathBuf> {
    let cache = cache_directory()?.join("programs");
    once_in(&cache, name, pins, progress, install)
}

fn once_in(
    cache: &Path,
    name: &str,
    pins: &[&str],
    progress: &Progress,
    install: impl FnOnce(&Path) -> anyhow::Result<()>,
) -> anyhow::Result<PathBuf> {
    let hash = blake3::hash(pins.join("\0").as_bytes()).to_hex();
    let directory = cache.join(format!("{name}-{}", &hash[..12]));
    let complete = directory.join(".complete");
    if complete.exists() {
        return Ok(directory);
    }
    let failed = || format!("cannot write to {}", cache.display());
    std::fs::create_dir_all(cache).with_context(failed)?;
    let lock = File::create(directory.with_added_extension("lock")).with_context(failed)?;
    if lock.try_lock().is_err() {
        progress.line(&format!("waiting for another process that gets {name}"));
        lock.lock().with_context(failed)?;
    }
    if complete.exists() {
        return Ok(directory);
    }
    if directory.exists() {
        std::fs::remove_dir_all(&directory).with_context(failed)?;
    }
    std::fs::create_dir(&directory).with_context(failed)?;
    progress.line(&format!("getting {name}, once for this machine …"));
    install(&directory).with_context(|| format!("cannot get {name}"))?;
    File::create(complete).with_context(failed)?;
    Ok(directory)
}

/// Gets packages from conda-forge, such as `k9s=0.50.18`.
///
/// # Errors
/// When micromamba is missing, or fails.
pub fn conda(name: &str, packages: &[&str], progress: &Progress) -> anyhow::Result<Prefix> {
    let install = |directory: &Path| {
        let Some(manager) = ["micromamba", "mamba"].into_iter().find_map(installed) else {
            bail!(
                "it comes from conda-forge ({}), and micromamba is not in the PATH: install micromamba or mamba",
                packages.join(", ")
            );
        };
        // Files are linked from this cache of downloads, so they outlast it.
        let downloads = tempfile::tempdir_in(directory)?;
        let mut create = Command::new(manager);
        create
            .args(["create", "--yes", "--quiet", "--override-channels"])
            .args(["--channel", "conda-forge", "--prefix"])
            .arg(directory.join("usr"))
            .args(packages)
            .env("MAMBA_ROOT_PREFIX", downloads.path())
            .env("MAMBA_REGISTER_ENVS", "false")
            .stdin(Stdio::null());
        output_of(&mut create).map(drop)
    };
    once(name, packages, progress, install).map(Prefix)
}

/// The path of a program of the machine, or else of the one in this package of conda-forge.
///
/// # Errors
/// Those of [`conda`].
pub fn installed_or_conda(
    name: &str,
    package: &str,
    progress: &Progress,
) -> anyhow::Result<PathBuf> {
    installed(name).map_or_else(|| conda(package, &[package], progress)?.program(name), Ok)
}

/// Builds programs with Go, and returns their directory. `sources` are the names and texts of a
/// module's files, and `programs` has the name and the package of each program.
///
/// # Errors
/// When Go cannot be got, or the build fails.
pub fn go(
    name: &str,
    sources: &[(&str, &str)],
    programs: &[(&str, &str)],
    progress: &Progress,
) -> anyhow::Result<PathBuf> {
    let build = |into: &Path| {
        for (file, text) in sources {
            std::fs::write(into.join(file), text)?;
        }
        for &(program, package) in programs {
            let mut build = Command::new(installed_or_conda("go", "go-nocgo", progress)?);
            build
                .args(["build", "-mod=readonly", "-buildvcs=false", "-trimpath"])
                .args(["-ldflags", "-s -w", "-o", program, package])
                .current_dir(into)
                .envs([("CGO_ENABLED", "0"), ("GOWORK", "off")])
                .stdin(Stdio::null());
            output_of(&mut build)
                .context("check that the Go module proxy (GOPROXY) is reachable")?;
        }
        Ok(())
    };
    let pins: Vec<&str> = sources.iter().map(|(_, text)| *text).collect();
    once(name, &pins, progress, build)
}

/// Gets packages with `apt-get`, and those of their dependencies that the machine lacks. Without
/// `apt-get` the prefix is empty, so the machine's own programs are used.
///
/// # Errors
/// When `apt-get` fails.
pub fn debian(name: &str, packages: &[&str], progress: &Progress) -> anyhow::Result<Prefix> {
    let install = |directory: &Path| {
        if installed("apt-get").is_none() {
            return Ok(());
        }
        let scratch = tempfile::tempdir_in(directory)?;
        for part in ["lists/partial", "archives/partial"] {
            std::fs::create_dir_all(scratch.path().join(part))?;
        }
        let apt = |arguments: &[&str]| {
            let place = scratch.path().display();
            let mut apt = Command::new("apt-get");
            apt.args(["-qq", "-oDebug::NoLocking=1", "-oAPT::Sandbox::User="])
                .arg(format!("-oDir::State::Lists={place}/lists"))
                .arg(format!("-oDir::Cache={place}"))
                .args(arguments);
            output_of(apt.stdin(Stdio::null()))
        };
        apt(&["update", "--error-on=any"])?;
        let download = "install --download-only --reinstall --no-install-recommends";
        apt(&[&download.split(' ').collect::<Vec<_>>(), packages].concat())?;
        for archive in std::fs::read_dir(scratch.path().join("archives"))? {
            let archive = archive?.path();
            if archive.extension().is_some_and(|end| end == "deb") {
                let mut unpack = Command::new("dpkg-deb");
                output_of(unpack.arg("--extract").arg(archive).arg(directory))?;
            }
        }
        Ok(())
    };
    once(name, packages, progress, install).map(Prefix)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_installation_is_repeated_only_after_a_failure_or_for_other_pins() {
        let cache = tempfile::tempdir().unwrap();
        let get = |pin: &str, file: &str, works: bool| {
            once_in(cache.path(), "tool", &[pin], &Progress::quiet(), |into| {
                File::create(into.join(file))?;
                anyhow::ensure!(works, "no network");
                Ok(())
            })
        };
        let error = get("1", "half", false).unwrap_err();
        assert_eq!(format!("{error:#}"), "cannot get tool: no network");
        let directory = get("1", "whole", true).unwrap();
        assert!(directory.join("whole").exists() && !directory.join("half").exists());
        assert_eq!(get("1", "again", false).unwrap(), directory);
        assert_ne!(get("2", "newer", true).unwrap(), directory);
    }

    #[test]
    fn a_prefix_falls_back_to_the_programs_of_the_machine() {
        let prefix = Prefix("/does/not/exist".into());
        assert_eq!(prefix.program("sh").ok(), installed("sh"));
        let error = prefix.program("no-such-program").unwrap_err().to_string();
        assert!(error.starts_with("no-such-program is missing"), "{error}");
    }
}
