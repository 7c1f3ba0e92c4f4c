//! Logs and ports for the pods of a real control plane, served by kwok from a file and a port of
//! the benchmark. Without a kubelet and a container runtime in the way, Krake's share shows.

use std::io::Write as _;
use std::path::Path;

use serde_json::json;

/// Lets kwok serve at `port` from the next start of the cluster in this directory. Each port of a
/// pod leads to `target` on loopback.
pub fn simulate(cluster: &Path, port: u16, target: u16) {
    let object = |kind: &str, spec| {
        json!({"apiVersion": "kwok.x-k8s.io/v1alpha1", "kind": kind,
            "metadata": {"name": "all"}, "spec": spec})
    };
    let documents = [
        json!({"apiVersion": "config.kwok.x-k8s.io/v1alpha1", "kind": "KwokConfiguration",
            "options": {"nodeIP": "127.0.0.1", "nodePort": port,
                "serverAddress": format!("127.0.0.1:{port}"),
                "tlsCertFile": cluster.join("certificates/apiserver.crt"),
                "tlsPrivateKeyFile": cluster.join("certificates/apiserver.key")}}),
        object(
            "ClusterLogs",
            json!({"logs": [{"logsFile": cluster.join("pod.log"), "follow": true}]}),
        ),
        object(
            "ClusterPortForward",
            json!({"forwards": [{"target": {"address": "127.0.0.1", "port": target}}]}),
        ),
    ];
    std::fs::create_dir_all(cluster.join(".kwok")).expect("the cluster's directory");
    let text = documents.map(|one| one.to_string()).join("\n---\n");
    std::fs::write(cluster.join(".kwok/kwok.yaml"), text).expect("kwok's configuration");
    log(cluster, "started");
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
