//! `krake-node setup` prepares a real cluster, and its sites found and join a federation.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on stops")]

use std::path::Path;
use std::process::{Child, Command, Output, Stdio};
use std::time::Duration;

use krake_testnet::kube::{Capacity, RealCluster};
use krake_testnet::ports;
use krake_tests::apps::app;
use krake_tests::terminal::Terminal;
use krake_tests::{kubectl, program, refused, run_within, succeeded, wait_for};
use serde_json::{Value, json};

const SOON: Duration = Duration::from_secs(60);

/// Runs a program with the words of a line.
fn run(program: &Path, directory: &Path, line: &str) -> Output {
    let mut command = Command::new(program);
    run_within(command.current_dir(directory).args(line.split(' ')), SOON)
}

/// The flags for a site whose files are in the current directory.
fn flags(name: &str) -> String {
    format!("setup --config {name}.toml --data-dir {name} --set api.listen=[]")
}

/// A node that ends with the test.
struct Node(Child);

impl Drop for Node {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// GKE Autopilot forbids that.
fn a_guard_works_without_writing_to_kube_system(directory: &Path) {
    let admin = |line: &str| {
        run(
            kubectl(),
            directory,
            &format!("--kubeconfig cluster/kubeconfig {line}"),
        )
    };
    for line in [
        "create clusterrole reader --verb get,list --resource leases,configmaps",
        "create clusterrolebinding reader --clusterrole reader --serviceaccount krake-guard:limited",
        "-n krake-guard create serviceaccount limited",
        "-n krake-guard create rolebinding own --clusterrole cluster-admin --serviceaccount krake-guard:limited",
    ] {
        succeeded(&admin(line));
    }
    let mut config: Value =
        serde_json::from_slice(&admin("config view --flatten -o json").stdout).unwrap();
    let token = String::from_utf8(admin("-n krake-guard create token limited").stdout).unwrap();
    config["users"][0]["user"] = json!({"token": token.trim()});
    std::fs::write(directory.join("guard.kubeconfig"), config.to_string()).unwrap();
    let mut guard = Command::new(program("krake-node"));
    guard
        .args(["guard", "--kubeconfig"])
        .arg(directory.join("guard.kubeconfig"));
    let _guard = Node(guard.stderr(Stdio::null()).spawn().unwrap());

    wait_for("the guard has a Lease", SOON, || {
        admin("-n krake-guard get lease krake-guard")
            .status
            .success()
            .then_some(())
    });
    let mut db = app("db", "10m", "latency");
    db["spec"]["failover"] = json!({"mode": "exclusive"});
    std::fs::write(directory.join("db.json"), db.to_string()).unwrap();
    for line in ["apply -f db.json --wait", "delete app db --wait"] {
        let line = format!(
            "--server unix://{}/oslo/api.sock {line}",
            directory.display()
        );
        succeeded(&run(&program("krakectl"), directory, &line));
    }
    refused(
        &admin("-n kube-system get lease krake-guard"),
        &["not found"],
    );
}

/// Answers the questions as an operator would, with some mistakes.
fn found_on_a_terminal(directory: &Path, port: u16, gateway: u16) {
    let command = format!(
        "env -C '{}' '{}' {} --set federation.shards=1",
        directory.display(),
        program("krake-node").display(),
        flags("oslo")
    );
    let admin = directory.join("cluster/kubeconfig");
    let mut terminal = Terminal::start(&command, &[("KUBECONFIG", &admin)]);
    for (shown, answer) in [
        ("Invitation", "new"),
        ("Name of the federation [krake]", ""),
        ("one organisation [no]", ""),
        ("Name of this site", "Oslo"),
        ("is not a site name", "oslo"),
        ("Organisation", "example.org"),
        ("City", "Oslo"),
        ("Country", "NO"),
        ("Place on the map", "59.91,10.75"),
        ("Zone", "NO1"),
        ("Provider, or none", "none"),
        ("Address", &format!("127.0.0.1:{port}")),
        ("Backend", ""),
        ("site's network [no]", "yes"),
        ("cluster/kubeconfig]", ""),
        ("Image of the guard", "guard:1"),
        ("Real names", ""),
        ("Run a gateway [no]", "yes"),
        ("other gateways", &format!("127.0.0.1:{gateway}")),
        ("that pods reach [127.0.0.1]", ""),
        ("Public DNS zone", ""),
        ("Continue?", ""),
    ] {
        terminal.wait_for(&[shown]);
        terminal.press(&format!("{answer}\n"));
    }
    terminal.wait_for(&[
        "federation krake created",
        "start the gateway",
        "status --wait",
    ]);
}

#[tokio::test(flavor = "multi_thread")]
async fn setup_gives_a_node_its_rights_and_makes_it_a_member() {
    let scratch = tempfile::tempdir().unwrap();
    let dir = scratch.path();
    let cluster = RealCluster::start(&dir.join("cluster"), "site", &Capacity::default())
        .await
        .unwrap();
    let ports = ports::allocate(dir, 3).unwrap();
    let kube = |file: &str, line: &str| run(kubectl(), dir, &format!("--kubeconfig {file} {line}"));
    let admin = |line: &str| succeeded(&kube("cluster/kubeconfig", line));
    let setup = |line: &str| {
        let address = format!("--address 127.0.0.1:{}", ports[1]);
        let line = format!("{} {address} --yes {line}", flags("bergen"));
        run(&program("krake-node"), dir, &line)
    };

    // A role that the operator has written is not replaced.
    admin("create clusterrole krake-pods --verb get --resource pods");
    let line = "--found x --name bergen --kubeconfig cluster/kubeconfig";
    refused(&setup(line), &["ClusterRole krake-pods", "another version"]);
    assert!(!admin("get namespaces").contains("krake"));
    admin("delete clusterrole krake-pods");

    found_on_a_terminal(dir, ports[0], ports[2]);
    let may = |line: &str| kube("oslo.kubeconfig", &format!("auth can-i -A {line}"));
    succeeded(&may("create deployments"));
    succeeded(&may("get pods --subresource log"));
    refused(&may("delete nodes"), &["no"]);
    assert!(admin("-n krake-guard get deployments -o wide").contains("guard:1"));

    let mut node = Command::new(program("krake-node"));
    node.args(["run", "--config"]).arg(dir.join("oslo.toml"));
    let _node = Node(node.stderr(Stdio::null()).spawn().unwrap());
    let ctl = |line: &str| {
        let server = format!("--server unix://{}/oslo/api.sock", dir.display());
        run(&program("krakectl"), dir, &format!("{server} {line}"))
    };
    wait_for("the node answers", SOON, || {
        ctl("status").status.success().then_some(())
    });
    let web = app("web", "10m", "latency").to_string();
    std::fs::write(dir.join("web.json"), web).unwrap();
    succeeded(&ctl("apply -f web.json --wait"));
    a_guard_works_without_writing_to_kube_system(dir);
    crate::chart_roles::are_granted(dir, ctl);

    // The second site has no administrator, only an account.
    let token = ctl("token create --site bergen").stdout;
    std::fs::write(dir.join("token"), token).unwrap();
    let line = "--join @token --kubeconfig oslo.kubeconfig";
    admin("delete clusterrolebinding krake");
    wait_for("the account has lost its rights", SOON, || {
        (!may("list nodes").status.success()).then_some(())
    });
    refused(&setup(line), &["no administrator", "list nodes"]);
    assert!(!dir.join("bergen.toml").exists());
    admin("create clusterrolebinding krake --clusterrole krake --serviceaccount krake:krake-node");
    wait_for("the account has its rights", SOON, || {
        may("list nodes").status.success().then_some(())
    });
    let said = succeeded(&setup(line));
    assert!(
        said.contains("joined federation krake as site bergen"),
        "{said}"
    );
    assert!(said.contains("NetworkPolicies were not tried"), "{said}");
    let written = |name: &str| std::fs::read_to_string(dir.join(name)).unwrap();
    assert!(written("bergen.toml").contains("pod_rights = \"strict\""));
    assert!(!written("oslo.toml").contains("pod_rights"));
    assert!(written("oslo.toml").contains("open = true"));
    for file in ["oslo.toml", "bergen.toml"] {
        assert!(written(file).contains("real_names = true"), "{file}");
    }
    succeeded(&kube("bergen.kubeconfig", "get nodes"));
    cluster.stop().await;
}
