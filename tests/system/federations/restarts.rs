//! `plan` and `apply` say when a change of policy restarts pods, and only then.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on stops")]

use std::time::Duration;

use krake_tests::apps::{app, ctl_with};
use krake_tests::{Testnet, succeeded, wait_for};
use serde_json::json;

#[test]
fn a_policy_that_changes_the_template_of_pods_is_announced() {
    let net = Testnet::small(&["--sites", "1"]);
    let plain = app("shop", "10m", "carbon");
    succeeded(&ctl_with(&net, "apply --wait", &plain));
    let template = || {
        let get = ["deployments", "shop", "-n", "krake-default"];
        net.sites()[0].cluster_get(&get).unwrap()["spec"]["template"].take()
    };
    let override_ = json!({"where": ["country = DE"], "patch": {"kind": "Deployment", "metadata": {"labels": {"a": "b"}}}});
    for (policy, restarts) in [
        (json!({"failover": {"mode": "prompt"}}), false),
        (json!({"failover": {"mode": "exclusive"}}), true),
        (
            json!({"failover": {"mode": "exclusive"}, "migration": {"enabled": false}}),
            false,
        ),
        (json!({}), true),
        (json!({"placement": {"sites": 1}}), true),
        (json!({"placement": {"sites": "all"}}), false),
        (json!({"overrides": [override_]}), false),
        (json!({}), true),
    ] {
        let (before, mut changed) = (template(), plain.clone());
        let fields = policy.as_object().cloned().unwrap();
        changed["spec"].as_object_mut().unwrap().extend(fields);
        for line in ["plan", "apply --wait"] {
            let said = succeeded(&ctl_with(&net, line, &changed));
            let warns = said.contains("restarts all pods of Deployment/shop");
            assert_eq!(warns, restarts, "{line} {policy}: {said}");
        }
        let what = format!("with {policy}, the template has changed: {restarts}");
        wait_for(&what, Duration::from_secs(60), || {
            ((template() != before) == restarts).then_some(())
        });
    }
}
