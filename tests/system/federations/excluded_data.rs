//! Volumes at a site that a constraint excludes are named until their user has deleted them.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on stops")]

use krake_tests::apps::{add_manifest, app, ctl, node, runs_only_at, says, until};
use krake_tests::{Testnet, succeeded};
use serde_json::json;

#[test]
fn kept_volumes_at_an_excluded_site_break_the_policy_until_the_named_command_has_run() {
    let net = &Testnet::small(&["--sites=2"]);
    let mut db = app("db", "10m", "carbon");
    db["spec"]["migration"] = json!({"enabled": true});
    for name in ["rows", "wal"] {
        let claim = json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": name},
            "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}});
        add_manifest(&mut db, claim);
    }
    succeeded(&node(net).apply(&db));
    until(net, "db", "has its claims", |app| {
        app["status"]["claims"] == json!(["rows", "wal"])
    });
    runs_only_at(net, "db", "stockholm");

    let set = "set db --require country=DE";
    let told = succeeded(&ctl(net, &format!("{set} --dry-run")));
    assert!(
        told.contains("remains at excluded sites (stockholm)"),
        "{told}"
    );
    let delete = "delete volume db.stockholm.rows db.stockholm.wal -n default";
    let command = format!("`krakectl {delete}`");
    for line in [&format!("{set} --wait"), "why db"] {
        let said = succeeded(&ctl(net, line));
        assert!(said.contains(&command), "{said}");
    }
    says(net, "db", "DataAtExcludedSite");
    let found = String::from_utf8(ctl(net, "doctor").stdout).unwrap();
    assert!(found.contains("has data at excluded sites"), "{found}");

    succeeded(&ctl(net, delete));
    let app = says(net, "db", "ConstraintsHold");
    assert_eq!(app["status"].get("excludedData"), None);
    let claim = ["persistentvolumeclaims", "rows", "-n", "krake-default"];
    let left = net.site("stockholm").cluster_get(&claim);
    assert!(left.is_none_or(|left| left["metadata"]["deletionTimestamp"].is_string()));
}
