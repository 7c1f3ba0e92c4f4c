//! A broken pod of a StatefulSet goes: after a rollback by itself, and at its user's word.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on stops")]

use std::time::Duration;

use krake_tests::apps::{app, ctl, ctl_with, node, ready_at, says};
use krake_tests::{Testnet, refused, succeeded, wait_for};
use serde_json::{Value, json};

const SOON: Duration = Duration::from_secs(120);

fn cache(is_broken: bool) -> Value {
    let mut app = app("cache", "10m", "carbon");
    app["spec"]["placement"]["sites"] = 2.into();
    app["spec"]["migration"] = json!({"readyTimeout": "15s"});
    let set = &mut app["spec"]["source"]["manifests"][0];
    set["kind"] = "StatefulSet".into();
    if is_broken {
        set["spec"]["template"]["metadata"]["annotations"] =
            json!({"testnet.krake.dev/fail": "CrashLoopBackOff"});
    }
    app
}

fn uid_at(net: &Testnet, site: &str) -> Option<Value> {
    let pod = net
        .site(site)
        .cluster_get(&["pods", "cache-0", "-n", "krake-default"]);
    Some(pod?["metadata"]["uid"].take())
}

fn a_user_deletes_one_pod(net: &Testnet) {
    let [paris, stockholm] = ["paris", "stockholm"].map(|site| uid_at(net, site).unwrap());
    succeeded(&node(net).force_delete(&["pods", "cache-0.paris"]));
    wait_for("the pod is replaced", SOON, || {
        uid_at(net, "paris").filter(|uid| *uid != paris)
    });
    assert_eq!(uid_at(net, "stockholm"), Some(stockholm));
    let audit = succeeded(&node(net).raw("/v1/audit"));
    assert!(audit.contains(paris.as_str().unwrap()), "{audit}");
    refused(&node(net).force_delete(&["pods", "cache-1"]), &["NotFound"]);
}

#[test]
fn a_rollback_replaces_the_broken_pod_and_a_user_deletes_any() {
    let net = Testnet::small(&["--sites", "3"]);
    succeeded(&ctl_with(&net, "apply --wait", &cache(false)));
    ready_at(&net, "cache", &["paris", "stockholm"]);
    succeeded(&ctl_with(&net, "apply", &cache(true)));
    says(&net, "cache", "RolledBack");
    ready_at(&net, "cache", &["paris", "stockholm"]);
    succeeded(&ctl(&net, "rollout undo cache"));
    a_user_deletes_one_pod(&net);
}
