//! Custom resources run where their kind is served, and show what their controller writes.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on stops")]

use std::time::Duration;

use krake_tests::apps::{app, ctl, runs_only_at};
use krake_tests::custom::{definition, object};
use krake_tests::{Site, Testnet, succeeded, wait_for};
use serde_json::{Value, json};

const SOON: Duration = Duration::from_secs(120);

fn has_event(node: &Site, reason: &str, kind: &str) {
    node.watch(
        &["events"],
        &format!("a {kind} has the event {reason}"),
        SOON,
        |events| {
            let is_it =
                |one: &Value| one["reason"] == reason && one["involvedObject"]["kind"] == kind;
            events["items"].as_array()?.iter().any(is_it).then_some(())
        },
    );
}

fn is_ready_at(node: &Site, site: &Site, size: u32) {
    site.reconcile_lever(size);
    node.watch(
        &["levers", "main"],
        "the Lever shows its status",
        SOON,
        |lever| {
            let seen = &lever["status"]["conditions"][0]["observedGeneration"];
            (lever["status"]["site"] == site.name && *seen == lever["metadata"]["generation"])
                .then_some(())
        },
    );
}

#[test]
fn a_custom_object_starts_its_namespace_where_its_kind_is_served_and_moves_with_it() {
    let net = Testnet::small(&["--sites", "3"]);
    let [node, paris] = ["dresden", "paris"].map(|name| net.site(name));
    paris.install_kind("Lever");
    let mut optional = definition("Gauge");
    optional["metadata"]["annotations"] = json!({"krake.dev/optional": "true"});
    succeeded(&node.apply(&optional));
    succeeded(&node.apply(&definition("Lever")));
    succeeded(&node.apply(&object("Gauge", "default", 1)));
    succeeded(&node.apply(&object("Lever", "default", 1)));
    is_ready_at(node, paris, 1);
    succeeded(&node.apply(&object("Lever", "default", 2)));
    is_ready_at(node, paris, 2);
    runs_only_at(&net, "objects", "paris");
    has_event(node, "LeftOut", "Gauge");
    assert_eq!(node.get(&["gauges", "main"]).unwrap().get("status"), None);
    let shipped = paris.cluster_get(&["customresourcedefinitions", "gauges.example.org"]);
    assert_eq!(shipped, None);

    node.install_kind("Gauge");
    node.install_kind("Lever");
    wait_for("the move is possible", SOON, || {
        let moved = ctl(&net, "move objects --to dresden");
        moved.status.success().then_some(())
    });
    is_ready_at(node, node, 2);
    runs_only_at(&net, "objects", "dresden");
    let count = |plural| {
        Some(
            node.cluster_get(&[plural, "-A"])?["items"]
                .as_array()?
                .len(),
        )
    };
    assert_eq!(count("gauges"), Some(1));

    node.delete(&["gauges", "main"]);
    node.delete(&["levers", "main"]);
    node.delete(&["customresourcedefinitions", "levers.example.org"]);
    wait_for("the site has removed the objects", SOON, || {
        (count("levers")? + count("gauges")? == 0).then_some(())
    });
}

#[test]
fn a_running_namespace_follows_a_kind_that_a_site_serves_later() {
    let net = Testnet::small(&["--sites", "3"]);
    let [node, paris] = ["dresden", "paris"].map(|name| net.site(name));
    succeeded(&node.apply(&app("web", "10m", "carbon")["spec"]["source"]["manifests"][0]));
    runs_only_at(&net, "objects", "stockholm");
    succeeded(&node.apply(&definition("Lever")));
    succeeded(&node.apply(&object("Lever", "default", 1)));
    has_event(node, "Refused", "Lever");
    paris.install_kind("Lever");
    is_ready_at(node, paris, 1);
    runs_only_at(&net, "objects", "paris");
}
