//! Programs that people use with Kubernetes work with a node as they are.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on stops")]

use std::process::Command;
use std::time::Duration;

use krake_testnet::packages::{conda, installed_or_conda};
use krake_testnet::progress::Progress;
use krake_tests::terminal::Terminal;
use krake_tests::{Site, Testnet, kubectls, refused, succeeded, wait_for};
use serde_json::json;

const SOON: Duration = Duration::from_secs(60);

fn can(program: &std::path::Path, node: &Site) {
    let ask = |arguments: &[&str]| node.kubectl_of(program, &[&["auth"], arguments].concat());
    succeeded(&ask(&["can-i", "create", "applications"]));
    succeeded(&ask(&["can-i", "*", "*"]));
    refused(&ask(&["can-i", "create", "endpoints"]), &["krakectl apply"]);
    refused(&ask(&["can-i", "create", "sites"]), &["by joining"]);
    refused(
        &ask(&["can-i", "delete", "nodes.krake.dev"]),
        &["can only be read"],
    );
    let list = succeeded(&ask(&["can-i", "--list"]));
    assert!(list.contains("applications.krake.dev"), "{list}");
    let own = succeeded(&ask(&["whoami"]));
    assert!(own.contains("krake:admin"), "{own}");
}

fn kubectl_gets_advice(node: &Site) {
    let plain = json!({"apiVersion": "v1", "kind": "Endpoints",
        "metadata": {"name": "plain", "namespace": "default"}});
    refused(
        &node.kubectl_apply(&plain),
        &["krakectl apply --name NAME -f FILE"],
    );
    let other = node.kubectl(&["get", "applications", "--as", "nobody"]);
    refused(&other, &["cannot be made as another one"]);
    succeeded(&node.kubectl(&["get", "--raw", "/healthz"]));
}

fn namespaces(net: &Testnet) {
    let (node, other) = (&net.sites()[0], &net.sites()[1]);
    wait_for("the namespace of the application is there", SOON, || {
        let got = other.kubectl(&["get", "namespace", "bakery"]);
        got.status.success().then_some(())
    });
    refused(
        &node.kubectl(&["delete", "namespace", "bakery"]),
        &["such as shop"],
    );
    refused(
        &node.kubectl(&["delete", "namespace", "default"]),
        &["cannot be deleted"],
    );
    succeeded(&node.kubectl(&["create", "namespace", "team-a"]));
    refused(
        &node.kubectl(&["create", "namespace", "team-a"]),
        &["already exists"],
    );
    let labelled = json!({"apiVersion": "v1", "kind": "Namespace",
        "metadata": {"name": "team-a", "labels": {"team": "a"}}});
    succeeded(&node.kubectl_apply(&labelled));
    let described = succeeded(&node.kubectl(&["describe", "namespace", "team-a"]));
    assert!(
        described.contains("team=a") && described.contains("Active"),
        "{described}"
    );
    succeeded(&node.kubectl(&["delete", "namespace", "team-a"]));
}

fn k9s_shows_all(node: &Site) {
    let settings = tempfile::tempdir().unwrap();
    // Otherwise k9s asks the internet for its newest version.
    let config = "k9s: {skipLatestRevCheck: true, ui: {logoless: true}}";
    std::fs::write(settings.path().join("config.yaml"), config).unwrap();
    let k9s = conda("k9s", &["k9s=0.50.18"], &Progress::default()).unwrap();
    let command = format!(
        "{} --command applications",
        k9s.program("k9s").unwrap().display()
    );
    let environment = [
        ("K9S_CONFIG_DIR", settings.path()),
        ("HOME", settings.path()),
        ("KUBECONFIG", &node.api_kubeconfig),
    ];
    let mut k9s = Terminal::start(&command, &environment);
    k9s.wait_for(&["applications(", "<0> all"]);
    k9s.press("0");
    k9s.wait_for(&["applications(all)", "bakery", "shop", "Running"]);
    k9s.press("d");
    k9s.wait_for(&["Describe(bakery/shop)", "krake.dev/v1"]);
    k9s.press("\u{1b}");
    k9s.wait_for(&["applications(all)"]);
    k9s.press(":sites\r");
    k9s.wait_for(&["sites(all)", &node.name, "Alive"]);
    k9s.press("d");
    k9s.wait_for(&["Describe(-/", "Kind:         Site"]);
}

/// Python 3.13 and newer check certificates strictly by default.
fn python_accepts_the_certificate(node: &Site) {
    const ASK: &str = "import ssl, sys, urllib.request as request
trust = ssl.create_default_context(cafile=sys.argv[1])
trust.verify_flags |= ssl.VERIFY_X509_STRICT
print(request.urlopen(sys.argv[2], context=trust).status)";
    let python = installed_or_conda("python3", "python", &Progress::default());
    let mut python = Command::new(python.unwrap());
    python
        .args(["-c", ASK])
        .arg(node.data_dir.join("ca.crt"))
        .arg(format!("https://{}/livez", node.api_address()))
        .env("no_proxy", "*");
    succeeded(&python.output().expect("python3 can be started"));
}

#[test]
fn kubectl_auth_k9s_and_python_work_with_a_node() {
    let net = Testnet::small(&["--sites", "2"]);
    let node = &net.sites()[0];
    python_accepts_the_certificate(node);
    let settings = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "shop"}});
    let app = json!({"apiVersion": "krake.dev/v1", "kind": "Application",
        "metadata": {"name": "shop", "namespace": "bakery"},
        "spec": {"source": {"manifests": [settings]}}});
    succeeded(&node.kubectl_apply(&app));
    for program in kubectls() {
        can(&program, node);
    }
    kubectl_gets_advice(node);
    namespaces(&net);
    k9s_shows_all(node);
}
