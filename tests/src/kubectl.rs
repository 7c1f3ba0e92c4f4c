//! kubectl, for system tests.

use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::sync::OnceLock;

use krake_testnet::packages::installed;
use krake_testnet::progress::Progress;
use serde_json::Value;

use crate::Site;

/// The kubectl of the Kubernetes that the tests use.
pub fn kubectl() -> &'static Path {
    static FOUND: OnceLock<PathBuf> = OnceLock::new();
    FOUND.get_or_init(|| {
        let kubernetes = krake_testnet::kube::packaged(&Progress::default());
        let kubectl = kubernetes.and_then(|kubernetes| kubernetes.program("kubectl"));
        kubectl.expect("kubectl")
    })
}

/// The machine's kubectl, if there is one, and [`kubectl`].
pub fn kubectls() -> Vec<PathBuf> {
    let own = installed("kubectl").into_iter();
    own.chain([kubectl().to_owned()]).collect()
}

impl Site {
    /// Runs kubectl against the node.
    pub fn kubectl(&self, arguments: &[&str]) -> Output {
        self.kubectl_of(kubectl(), arguments)
    }

    /// Runs a particular kubectl against the node.
    pub fn kubectl_of(&self, program: &Path, arguments: &[&str]) -> Output {
        run(program, &self.api_kubeconfig, arguments, None)
    }

    /// Applies a manifest to the node with kubectl.
    pub fn kubectl_apply(&self, manifest: &Value) -> Output {
        let arguments = ["apply", "--server-side", "-f", "-"];
        run(kubectl(), &self.api_kubeconfig, &arguments, Some(manifest))
    }

    /// Runs kubectl against the site's cluster.
    pub fn cluster(&self, arguments: &[&str]) -> Output {
        run(kubectl(), &self.kubeconfig, arguments, None)
    }

    /// Applies a manifest to the site's cluster with kubectl.
    pub fn cluster_apply(&self, manifest: &Value) -> Output {
        run(
            kubectl(),
            &self.kubeconfig,
            &["apply", "-f", "-"],
            Some(manifest),
        )
    }
}

fn run(program: &Path, kubeconfig: &Path, arguments: &[&str], input: Option<&Value>) -> Output {
    let mut child = Command::new(program)
        .arg("--kubeconfig")
        .arg(kubeconfig)
        .arg("--request-timeout=20s")
        // The user's cache may know another server that had this port.
        .arg("--cache-dir")
        .arg(kubeconfig.with_extension("cache"))
        .args(arguments)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("kubectl can be started");
    let mut pipe = child.stdin.take().expect("a pipe");
    if let Some(input) = input {
        pipe.write_all(input.to_string().as_bytes())
            .expect("kubectl reads");
    }
    drop(pipe);
    child.wait_with_output().expect("kubectl ends")
}
