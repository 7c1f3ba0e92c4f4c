//! Logs, shells and ports for the pods of a real control plane, which has no containers. kwok serves
//! them as a kubelet does: from a file, a process and a port of the test. The program in
//! `tests/kubelet` stands in front of it where commands need the end of their input, or exit codes.

use std::io::Write as _;
use std::path::Path;
use std::process::Command;

use serde_json::json;

use crate::testnet::succeeded;

/// Builds the program that stands in front of kwok as `kubelet` in this directory.
pub fn build_front(directory: &Path) {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let source = tempfile::tempdir().expect("a directory for the sources");
    // kwok's module has all that it needs, and Go has compiled that already.
    for file in [
        "kubelet/main.go",
        "../testnet/kube/kwok/go.mod",
        "../testnet/kube/kwok/go.sum",
    ] {
        let file = root.join(file);
        let name = file.file_name().expect("a file");
        std::fs::copy(&file, source.path().join(name)).expect("the sources");
    }
    let go = |arguments: &[&str]| {
        let mut go = Command::new("go");
        go.args(arguments).current_dir(&source);
        let done = go.envs([("CGO_ENABLED", "0"), ("GOWORK", "off")]).output();
        succeeded(&done.expect("go can be started: install Go"))
    };
    let program = directory.join("kubelet").display().to_string();
    go(&["build", "-buildvcs=false", "-trimpath", "-o", &program]);
    assert!(!go(&["fmt"]).contains("main.go"), "run gofmt");
}

/// Lets kwok serve at `port` from the next start of the cluster in this directory. The API server
/// asks at `front`, which may be the same port. Shells have the variable `SITE`, and each port of a
/// pod leads to `target` on loopback.
pub fn simulate(cluster: &Path, site: &str, [front, port]: [u16; 2], target: u16) {
    let object = |kind: &str, spec| {
        json!({"apiVersion": "kwok.x-k8s.io/v1alpha1", "kind": kind,
            "metadata": {"name": "all"}, "spec": spec})
    };
    let documents = [
        json!({"apiVersion": "config.kwok.x-k8s.io/v1alpha1", "kind": "KwokConfiguration",
            "options": {"nodeIP": "127.0.0.1", "nodePort": front,
                "serverAddress": format!("127.0.0.1:{port}"),
                "tlsCertFile": cluster.join("certificates/apiserver.crt"),
                "tlsPrivateKeyFile": cluster.join("certificates/apiserver.key")}}),
        object(
            "ClusterLogs",
            json!({"logs": [{"logsFile": cluster.join("pod.log"), "follow": true}]}),
        ),
        object(
            "ClusterExec",
            json!({"execs": [{"local": {"envs": [{"name": "SITE", "value": site}]}}]}),
        ),
        object(
            "ClusterPortForward",
            json!({"forwards": [{"target": {"address": "127.0.0.1", "port": target}}]}),
        ),
    ];
    std::fs::create_dir_all(cluster.join(".kwok")).expect("the cluster's directory");
    let text = documents.map(|one| one.to_string()).join("\n---\n");
    std::fs::write(cluster.join(".kwok/kwok.yaml"), text).expect("kwok's configuration");
    log(cluster, &format!("started-at-{site}"));
}

/// Adds a line to the log of every pod of the cluster.
pub fn log(cluster: &Path, text: &str) {
    let mut options = std::fs::File::options();
    let file = options
        .create(true)
        .append(true)
        .open(cluster.join("pod.log"));
    let line = format!("{} stdout F {text}\n", krake_node::clock::now());
    let written = file.and_then(|mut file| file.write_all(line.as_bytes()));
    written.expect("the log can be written");
}
