//! Sites refuse `externalIPs` and system priority classes, except in what 0.6.0 has stored.

use std::time::Duration;

use krake_tests::apps::{add_manifest, app, ctl, ctl_with, node, runs_at, says};
use krake_tests::sealed::Rogue;
use krake_tests::{Testnet, refused, succeeded};
use serde_json::{Value, json};

fn service(name: &str, address: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": name},
        "spec": {"externalIPs": [address], "ports": [{"port": 80}]}})
}

fn web(cpu: &str, address: &str) -> Value {
    let mut web = app("web", cpu, "carbon");
    web["spec"]["source"]["manifests"][0]["spec"]["template"]["spec"]["priorityClassName"] =
        "system-node-critical".into();
    add_manifest(&mut web, service("web", address));
    web
}

#[test]
fn only_new_uses_of_restricted_fields_are_refused() {
    let net = &Testnet::small(&["--sites=3"]);
    assert!(
        succeeded(&ctl_with(net, "apply", &web("10m", "192.0.2.1")))
            .contains("unless its operator")
    );
    says(net, "web", "allowed_priority_classes");

    let (catalog, key) = (Rogue::at(net, "dresden"), "applications/default/web");
    let mut released = catalog.read(key);
    released["metadata"]["annotations"] = json!({});
    catalog.write(
        &json!({"namespace": "default", "name": "web"}),
        key,
        &released,
    );
    succeeded(&ctl_with(net, "apply --wait", &web("20m", "192.0.2.1")));
    runs_at(net, "web", "stockholm");
    refused(
        &ctl(net, "doctor"),
        &[
            "default/web",
            "externalIPs 192.0.2.1",
            "system-node-critical",
        ],
    );
    net.run(&["chaos", "kill", "stockholm"]);
    runs_at(net, "web", "paris");
    succeeded(&ctl_with(net, "apply", &web("20m", "192.0.2.2")));
    says(net, "web", "does not admit externalIPs 192.0.2.2");

    succeeded(&node(net).apply(&app("plain", "10m", "carbon")["spec"]["source"]["manifests"][0]));
    runs_at(net, "objects", "paris");
    succeeded(&node(net).apply(&service("plain", "192.0.2.1")));
    node(net).watch(
        &["services", "plain"],
        "it is refused",
        Duration::from_secs(60),
        |service| {
            service
                .to_string()
                .contains("allowed_external_ips")
                .then_some(())
        },
    );
    assert_eq!(
        net.site("paris")
            .cluster_get(&["services", "plain", "-n", "krake-default"]),
        None
    );
}
