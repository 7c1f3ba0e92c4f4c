//! An application with a standby that has been refreshed.
//!
//! The released nodes have written all its records, claims and pods. The volumes have no files, and
//! the capture time comes from [`movers`].

use krake_mover::control::{Captures, Status};
use krake_tests::apps::{add_manifest, app, ctl, node, runs_only_at, says};
use krake_tests::{Testnet, succeeded, wait_for};
use serde_json::{Value, json};

use super::{SOON, movers, now};

/// The name of the application and of its claim.
const NAME: &str = "ledger";
/// The site of the application, and that of its standby.
const SITES: [&str; 2] = ["dresden", "stockholm"];

pub(super) fn add(net: &Testnet) {
    let mut status = Status::default();
    let captures = Captures {
        committed: Some(now()),
        prepared: None,
    };
    status.captures.insert(NAME.to_owned(), captures);
    status.guards = true;
    for site in SITES {
        movers::simulate(net, site, &status);
    }
    let mut app = app(NAME, "100m", "carbon");
    let spec = &mut app["spec"];
    spec["placement"] = json!({"require": ["site != paris"], "pin": {"site": SITES[0]}});
    spec["standby"] = json!({"every": "1h"});
    let pod = &mut spec["source"]["manifests"][0]["spec"]["template"]["spec"];
    pod["volumes"] = json!([{"name": "data", "persistentVolumeClaim": {"claimName": NAME}}]);
    pod["containers"][0]["volumeMounts"] = json!([{"name": "data", "mountPath": "/data"}]);
    let claim = json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": NAME},
        "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}});
    add_manifest(&mut app, claim);
    succeeded(&node(net).apply(&app));
    says(net, NAME, "Refreshed");
}

fn claim(net: &Testnet, site: &str) -> Option<Value> {
    let claim =
        net.site(site)
            .cluster_get(&["persistentvolumeclaims", NAME, "-n", "krake-default"])?;
    let (metadata, annotations) = (&claim["metadata"], &claim["metadata"]["annotations"]);
    Some(json!({
        "uid": metadata["uid"],
        "deleted": metadata["deletionTimestamp"],
        "transfer": annotations["krake.dev/transfer"],
        "captured": annotations["krake.dev/captured"],
    }))
}

/// The standby in the status, and the claims at both sites with the driver's annotations.
pub(super) fn shown(net: &Testnet) -> Option<Value> {
    let app = node(net).get(&["applications", NAME])?;
    let claims = [claim(net, SITES[0])?, claim(net, SITES[1])?];
    Some(json!({"status": app["status"]["standby"], "claims": claims}))
}

/// Starts the application from its standby, on the stored claim and with the stored capture.
pub(super) fn can_be_used(net: &Testnet, stored: &Value) {
    let captured_at = &stored["status"]["capturedAt"];
    let status =
        json!({"isDone": true, "guards": true, "captures": {NAME: {"committed": captured_at}}});
    movers::simulate(net, SITES[1], &serde_json::from_value(status).unwrap());
    wait_for("the standby's site is back", SOON, || {
        let moved = ctl(net, &format!("move {NAME} --use-standby --yes"));
        moved.status.success().then_some(())
    });
    let app = runs_only_at(net, NAME, SITES[1]);
    assert_eq!(app["status"]["dataFrom"], *captured_at);
    assert_eq!(
        claim(net, SITES[1]).unwrap()["uid"],
        stored["claims"][1]["uid"]
    );
}
