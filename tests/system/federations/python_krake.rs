//! An application of the Python Krake is applied as it was printed, and its site leaves the fields
//! that its observer schema lacks to the cluster.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on stops")]

use std::time::Duration;

use krake_tests::apps::{app, ctl};
use krake_tests::{Testnet, refused, succeeded, wait_for};
use serde_json::{Value, json};

const SOON: Duration = Duration::from_secs(120);
const PRINTED: &str = include_str!("python-apps.yaml");
const TILL: &str = "/apis/apps/v1/namespaces/krake-default/deployments/till";

fn ignoring(fields: &str) -> Value {
    let mut app = app("web", "10m", "carbon");
    app["spec"]["source"]["manifests"][0]["metadata"]["annotations"] =
        json!({"krake.dev/ignore-fields": fields});
    app
}

#[test]
fn fields_outside_the_observer_schema_are_set_once() {
    let net = Testnet::small(&["--sites", "1"]);
    let site = &net.sites()[0];
    let file = net.directory().join("apps.yaml");
    let apply = |text: &str| {
        std::fs::write(&file, text).unwrap();
        succeeded(&ctl(&net, &format!("apply --wait -f {}", file.display())))
    };
    let runs = |image: &str| {
        wait_for(&format!("the cluster has {image}"), SOON, || {
            let till = site.cluster_get(&["deployments", "till", "-n", "krake-default"])?;
            let container = &till["spec"]["template"]["spec"]["containers"][0];
            (container["image"] == image)
                .then(|| (till["spec"]["replicas"].clone(), container.clone()))
        })
    };

    assert!(apply(PRINTED).contains("its hooks are left out"));
    let stored = site.get(&["applications", "till-1"]).unwrap();
    assert_eq!(
        stored["spec"]["placement"]["require"][0],
        "location is not XX"
    );
    assert!(stored["spec"]["migration"].is_null());
    assert!(!stored.to_string().contains("only-for-the-old-api"));
    let (replicas, container) = runs("till:1");
    assert_eq!(replicas, 1);
    let values = [0, 1].map(|at| &container["env"][at]["value"]);
    assert_eq!(values, ["1234e56", "01099"]);

    let pod = json!({"containers": [{"name": "till", "image": "by-hand:1"}]});
    let by_hand = json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "till"},
        "spec": {"replicas": 3, "template": {"spec": pod}}});
    site.cluster_put(TILL, &by_hand);
    assert_eq!(runs("till:1").0, 3, "after a repair");
    apply(&PRINTED.replace("till:1", "till:2"));
    assert_eq!(runs("till:2").0, 3, "after a new version");

    refused(&site.apply(&ignoring("metadata.name")), &["/metadata/name"]);
    let quota = json!({"apiVersion": "v1", "kind": "ResourceQuota", "metadata": {"name": "all"},
        "spec": {"hard": {"pods": "10"}}});
    succeeded(&site.apply(&quota));
    refused(&site.apply(&ignoring("spec.replicas")), &["has a quota"]);
    apply(&PRINTED.replace("till:1", "till:3"));
}
