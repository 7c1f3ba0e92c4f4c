//! The programs of a Kubernetes control plane. Kubernetes comes from conda-forge. kwok and a recent
//! etcd have no package, and are built with Go.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, bail};

use crate::packages::{self, Prefix, is_program, output_of};
use crate::progress::Progress;

/// The version of Kubernetes.
pub const VERSION: &str = "1.34.3";

/// A Go module with pinned dependencies that builds one program.
#[derive(Debug)]
struct Module {
    /// The name of the program, and of the module's directory below `testnet/kube`.
    name: &'static str,
    package: &'static str,
    go_mod: &'static str,
    go_sum: &'static str,
}

/// They are separate because their dependencies need different versions of the same modules.
const MODULES: [Module; 2] = [
    Module {
        name: "etcd",
        package: "go.etcd.io/etcd/server/v3",
        go_mod: include_str!("../../kube/etcd/go.mod"),
        go_sum: include_str!("../../kube/etcd/go.sum"),
    },
    Module {
        name: "kwok",
        package: "sigs.k8s.io/kwok/cmd/kwok",
        go_mod: include_str!("../../kube/kwok/go.mod"),
        go_sum: include_str!("../../kube/kwok/go.sum"),
    },
];

/// Paths of the programs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Assets {
    /// The etcd server.
    pub etcd: PathBuf,
    /// The API server.
    pub kube_apiserver: PathBuf,
    /// The controller manager.
    pub kube_controller_manager: PathBuf,
    /// The scheduler.
    pub kube_scheduler: PathBuf,
    /// kwok, which simulates the kubelets.
    pub kwok: PathBuf,
    /// kubectl, in the same version.
    pub kubectl: PathBuf,
}

impl Assets {
    /// All programs with their names.
    pub fn all(&self) -> [(&'static str, &Path); 6] {
        [
            ("etcd", &self.etcd),
            ("kube-apiserver", &self.kube_apiserver),
            ("kube-controller-manager", &self.kube_controller_manager),
            ("kube-scheduler", &self.kube_scheduler),
            ("kwok", &self.kwok),
            ("kubectl", &self.kubectl),
        ]
    }
}

/// Gets Kubernetes with kubelet and kubectl, `CoreDNS`, and an older etcd.
///
/// # Errors
/// When micromamba is missing, or fails.
pub fn packaged(progress: &Progress) -> anyhow::Result<Prefix> {
    let own = ["server", "node", "client"].map(|part| format!("kubernetes-{part}={VERSION}"));
    let mut all: Vec<&str> = own.iter().map(String::as_str).collect();
    all.extend(["coredns=1.8.4", "etcd=3.4.16"]);
    packages::conda("kubernetes", &all, progress)
}

/// The directory in `KUBEBUILDER_ASSETS`, if it is set.
fn given_directory(value: Option<&str>) -> anyhow::Result<Option<PathBuf>> {
    match value {
        None | Some("") => Ok(None),
        Some(path) if Path::new(path).is_dir() => Ok(Some(PathBuf::from(path))),
        Some(path) => bail!(
            "KUBEBUILDER_ASSETS is {path}, which is not a directory: unset it, or set it to a directory with etcd and kube-apiserver"
        ),
    }
}

/// The path of one program: from `given` if that has it, or else from the cache.
fn locate(name: &str, given: Option<&Path>, progress: &Progress) -> anyhow::Result<PathBuf> {
    if let Some(path) = given.map(|given| given.join(name))
        && is_program(&path)
    {
        return Ok(path);
    }
    let Some(module) = MODULES.iter().find(|module| module.name == name) else {
        return packaged(progress)?.program(name);
    };
    let pins = [module.go_mod, module.go_sum];
    Ok(packages::once(name, &pins, progress, |into| build(module, into, progress))?.join(name))
}

/// Finds the programs, and gets the missing ones. That takes about four minutes on two cores, once
/// for each machine. Programs in `KUBEBUILDER_ASSETS` take precedence, as in envtest.
///
/// # Errors
/// When programs are missing and cannot be got. The message says what to do.
pub async fn assets(progress: &Progress) -> anyhow::Result<Assets> {
    let given = given_directory(std::env::var("KUBEBUILDER_ASSETS").ok().as_deref())?;
    let progress = progress.clone();
    let find = move || {
        let path = |name: &str| {
            locate(name, given.as_deref(), &progress).context(
                "real Kubernetes is not on this machine (KUBEBUILDER_ASSETS may name a directory that has its binaries; --kube embedded needs none)",
            )
        };
        Ok(Assets {
            kube_apiserver: path("kube-apiserver")?,
            kube_controller_manager: path("kube-controller-manager")?,
            kube_scheduler: path("kube-scheduler")?,
            kubectl: path("kubectl")?,
            etcd: path("etcd")?,
            kwok: path("kwok")?,
        })
    };
    tokio::task::spawn_blocking(find).await?
}

/// One directory with links to all programs, as a value for `KUBEBUILDER_ASSETS`.
///
/// # Errors
/// When the cache cannot be written.
pub fn directory(assets: &Assets) -> anyhow::Result<PathBuf> {
    let paths = assets.all().map(|(_, path)| path.to_string_lossy());
    let pins = paths.each_ref().map(AsRef::as_ref);
    packages::once("assets", &pins, &Progress::quiet(), |into| {
        for (name, path) in assets.all() {
            std::os::unix::fs::symlink(std::path::absolute(path)?, into.join(name))?;
        }
        Ok(())
    })
}

fn build(module: &Module, into: &Path, progress: &Progress) -> anyhow::Result<()> {
    let go = packages::installed_or_conda("go", "go-nocgo", progress)?;
    std::fs::write(into.join("go.mod"), module.go_mod)?;
    std::fs::write(into.join("go.sum"), module.go_sum)?;
    let mut build = Command::new(go);
    build
        .args(["build", "-mod=readonly", "-buildvcs=false", "-trimpath"])
        .args(["-ldflags", "-s -w", "-o", module.name, module.package])
        .current_dir(into)
        .envs([("CGO_ENABLED", "0"), ("GOWORK", "off")])
        .stdin(Stdio::null());
    output_of(&mut build).context("check that the Go module proxy (GOPROXY) is reachable")?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_given_program_wins() {
        let given = tempfile::tempdir().unwrap();
        let etcd = given.path().join("etcd");
        std::fs::write(&etcd, "").unwrap();
        assert!(!is_program(&etcd));
        let mode = std::os::unix::fs::PermissionsExt::from_mode(0o755);
        std::fs::set_permissions(&etcd, mode).unwrap();
        let found = locate("etcd", Some(given.path()), &Progress::quiet());
        assert_eq!(found.unwrap(), etcd);
        let error = given_directory(Some("/does/not/exist")).unwrap_err();
        assert!(error.to_string().contains("KUBEBUILDER_ASSETS"));
        assert_eq!(given_directory(Some("")).unwrap(), None);
    }

    #[test]
    fn each_module_pins_its_program() {
        for module in MODULES {
            let mut lines = module.go_mod.lines();
            let is_tool =
                |line: &str| line.trim().trim_start_matches("tool ").trim() == module.package;
            assert!(lines.any(is_tool), "{}", module.name);
        }
    }
}
