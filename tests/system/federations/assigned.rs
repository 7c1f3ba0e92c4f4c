//! A Service shows the addresses that its site has assigned, and no annotation that says so.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on stops")]

use std::time::Duration;

use krake_tests::apps::app;
use krake_tests::{Testnet, succeeded, wait_for};
use serde_json::{Value, json};

const SOON: Duration = Duration::from_secs(120);

#[test]
fn a_changed_service_does_not_take_the_addresses_of_its_site_for_its_own() {
    let net = Testnet::small(&["--sites", "1"]);
    let node = &net.sites()[0];
    let mut web = app("web", "10m", "carbon")["spec"]["source"]["manifests"][0].take();
    let requests = "/spec/template/spec/containers/0/resources/requests";
    web.pointer_mut(requests).unwrap()["ephemeral-storage"] = "50Mi".into();
    let mut service = json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "web"},
        "spec": {"type": "LoadBalancer", "selector": {"app": "web"}, "ports": [{"port": 80}]}});
    succeeded(&node.apply(&web));
    succeeded(&node.apply(&service));
    let shown = wait_for("the load balancer has an address", SOON, || {
        let shown = node.get(&["services"])?["items"][0].take();
        let has_address = shown["status"]["loadBalancer"]["ingress"][0]["ip"].is_string();
        has_address.then_some(shown)
    });
    assert!(shown["spec"]["clusterIP"].is_string(), "{shown}");
    assert!(shown["metadata"]["annotations"].is_null(), "{shown}");

    service["metadata"]["labels"] = json!({"tier": "front"});
    let answer: Value = serde_json::from_slice(&node.apply(&service).stdout).unwrap();
    assert_eq!(answer["spec"], shown["spec"]);
    assert!(answer["metadata"]["annotations"].is_null(), "{answer}");
    let sent = node.watch(
        &["applications", "objects"],
        "the sites get the label",
        SOON,
        |objects| {
            let mut manifests = objects["spec"]["source"]["manifests"].as_array()?.iter();
            let sent = manifests.find(|one| one["metadata"]["labels"]["tier"] == "front");
            sent.cloned()
        },
    );
    assert!(sent["spec"]["clusterIP"].is_null(), "{sent}");
    assert!(sent["spec"]["ports"][0]["nodePort"].is_null(), "{sent}");
}
