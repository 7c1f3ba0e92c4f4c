//! A Role that sites refuse stops a new application, but none that runs, not even at a failover.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on stops")]

use std::time::Duration;

use krake_testnet::state::{Directory, State};
use krake_tests::apps::{add_manifest, app, ctl, node, runs_at, says};
use krake_tests::{Testnet, succeeded, wait_for};
use serde_json::{Value, json};

const SOON: Duration = Duration::from_secs(120);

fn with_role(name: &str) -> Value {
    let mut app = app(name, "10m", "carbon");
    let role = json!({"apiVersion": "rbac.authorization.k8s.io/v1", "kind": "Role",
        "metadata": {"name": name},
        "rules": [{"apiGroups": [""], "resources": ["namespaces"], "verbs": ["patch"]}]});
    add_manifest(&mut app, role);
    app
}

/// Restarts the node of stockholm with this `pod_rights`.
fn allow(net: &Testnet, rights: &str) {
    let path = net.site("stockholm").kubeconfig.display();
    let backends = format!("[{{kubeconfig = '{path}', pod_rights = '{rights}'}}]");
    let set = |state: &mut State| {
        state.settings.insert("backends".to_owned(), backends);
        Ok(())
    };
    Directory::new(net.directory())
        .unwrap()
        .update(set)
        .unwrap();
    net.run(&["chaos", "kill", "stockholm", "--node-only"]);
    net.run(&["chaos", "restart", "stockholm"]);
}

fn has_role(net: &Testnet, site: &str) -> bool {
    let found = ["roles", "old", "-n", "krake-default"];
    net.site(site).cluster_get(&found).is_some()
}

#[test]
fn a_refused_role_is_named_where_it_runs_and_left_out_at_a_failover() {
    let net = Testnet::small(&["--sites", "3"]);
    allow(&net, "any");
    succeeded(&node(&net).apply(&with_role("old")));
    runs_at(&net, "old", "stockholm");
    allow(&net, "baseline");
    wait_for("doctor names it", SOON, || {
        let output = ctl(&net, "doctor");
        let said = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        said.contains("default/old keeps running").then_some(())
    });
    runs_at(&net, "old", "stockholm");
    assert!(has_role(&net, "stockholm"));

    succeeded(&node(&net).apply(&with_role("new")));
    says(&net, "new", "Unplaceable");
    says(&net, "new", "patch namespaces");

    net.run(&["chaos", "kill", "stockholm"]);
    runs_at(&net, "old", "paris");
    assert!(!has_role(&net, "paris"));
    says(
        &net,
        "old",
        "ready at paris: it runs without refused rights",
    );
    node(&net).watch(&["events"], "an event warns", SOON, |events| {
        let is_it = |one: &Value| one["type"] == "Warning" && one["reason"] == "Refused";
        events["items"].as_array()?.iter().any(is_it).then_some(())
    });
}
