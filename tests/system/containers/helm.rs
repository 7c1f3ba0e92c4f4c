//! Both Helms manage a chart with real containers through a node, while a site is lost.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on stops")]

use std::time::Duration;

use krake_tests::helm::Helm;
use krake_tests::{Site, Testnet, succeeded, wait_for};
use serde_json::json;

use crate::web::{BEST, HOME, NEXT};

const SOON: Duration = Duration::from_secs(120);
/// The releases, each in a namespace of its name, with their Helm.
const RELEASES: [(&str, Helm); 2] = [("light", Helm::Three), ("data", Helm::Four)];

/// Runs a command for both releases at once.
fn both(node: &Site, verb: &str, flags: &str) {
    std::thread::scope(|scope| {
        for (name, helm) in RELEASES {
            let flags = flags.replace("PERSISTENT", &(name == "data").to_string());
            let line = format!("{verb} {name} {flags} -n {name}");
            scope.spawn(move || succeeded(&helm.run(node, &line)));
        }
    });
}

fn serves(node: &Site, name: &str, text: &str) {
    let deployment = format!("deploy/{name}");
    wait_for(&format!("{name} serves {text:?}"), SOON, || {
        let page = node.kubectl(&[
            "exec",
            "-n",
            name,
            &deployment,
            "--",
            "cat",
            "/www/index.html",
        ]);
        String::from_utf8_lossy(&page.stdout)
            .contains(text)
            .then_some(())
    });
}

#[test]
fn a_chart_is_installed_upgraded_rolled_back_and_uninstalled() {
    let net = Testnet::up(&["--kube", "containers", "--sites", "3"]);
    let node = net.site(HOME);
    for (name, _) in RELEASES {
        succeeded(
            &node.apply(&json!({"apiVersion": "krake.dev/v1", "kind": "Application",
            "metadata": {"name": "objects", "namespace": name},
            "spec": {"source": {"namespace": {}}, "failover": {"detectAfter": "5s"},
                "placement": {"home": [BEST, NEXT], "reschedule": {"holdFor": "1h"}}}})),
        );
    }
    both(
        node,
        "install",
        "examples/chart --wait --set persistent=PERSISTENT",
    );
    both(node, "test", "--logs");

    net.run(&["chaos", "kill", BEST]);
    serves(node, "light", &format!("Hello from {NEXT}"));
    let jobs = net.site(NEXT).cluster_get(&["jobs", "-A"]).unwrap();
    assert_eq!(jobs["items"], json!([]), "a finished hook runs again");
    net.run(&["chaos", "restart", BEST]);
    // Each start adds a line, so the volume is the same.
    serves(
        node,
        "data",
        &format!("Hello from {BEST}\nHello from {BEST}"),
    );

    both(
        node,
        "upgrade",
        "examples/chart --wait --reuse-values --set greeting=Hej",
    );
    serves(node, "light", "Hej from");
    both(node, "rollback", "1 --wait");
    serves(node, "light", "Hello from");
    both(node, "uninstall", "--wait");
    wait_for("the volume is deleted", SOON, || {
        let claims = net
            .site(BEST)
            .cluster_get(&["persistentvolumeclaims", "-A"])?;
        (claims["items"] == json!([])).then_some(())
    });
}
