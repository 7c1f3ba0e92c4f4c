//! Applications wait for the data of a site that has left, and say when they have started without
//! their data.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on stops")]

use std::time::Duration;

use krake_tests::apps::{add_manifest, app, ctl, ctl_with, kept, node, ready_at, runs_only_at};
use krake_tests::apps::{says, until};
use krake_tests::{Testnet, refused, succeeded, wait_for};
use serde_json::{Value, json};

const SOON: Duration = Duration::from_secs(120);
/// In the embedded clusters, a pod with this annotation never becomes ready.
const FAIL: &str = "testnet.krake.dev/fail";
const LOST: &str = "StartedWithoutData";

fn up() -> Testnet {
    Testnet::small(&["--sites", "3", "--set", "defaults.detect_after=6s"])
}

fn claim(name: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": name},
        "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}})
}

/// An application with a claim of its name.
fn database(name: &str) -> Value {
    let mut database = app(name, "10m", "carbon");
    add_manifest(&mut database, claim(name));
    database
}

fn in_cluster(net: &Testnet, site: &str, plural: &str, name: &str) -> Option<Value> {
    net.site(site)
        .cluster_get(&[plural, name, "-n", "krake-default"])
}

fn claim_at(net: &Testnet, site: &str, name: &str) -> Option<Value> {
    let claim = in_cluster(net, site, "persistentvolumeclaims", name)?;
    Some(claim["metadata"]["uid"].clone())
}

fn has_lost(app: &Value) -> bool {
    app["status"]["conditions"].to_string().contains(LOST)
}

/// Lets a site whose node has left join again, with a new key.
fn join_again(net: &Testnet, site: &str) {
    let token = net.krakectl(&["token", "create", "-o", "json"]);
    let token: Value = serde_json::from_slice(&token.stdout).unwrap();
    let join = ["join", token["token"].as_str().unwrap()];
    succeeded(&net.site(site).node(&join, SOON));
    net.run(&["chaos", "restart", site]);
}

#[test]
fn applications_wait_for_a_site_that_has_left_and_continue_when_it_joins_again() {
    let net = up();
    let mut everywhere = database("all");
    everywhere["spec"]["placement"]["sites"] = json!("all");
    everywhere["spec"]["placement"]["volumes"] = json!("each");
    let mut two = database("two");
    two["spec"]["placement"]["sites"] = json!(2);
    two["spec"]["placement"]["volumes"] = json!("each");
    let mut cache = database("cache");
    cache["spec"]["failover"] = json!({"mode": "prompt"});
    for app in [database("db"), database("old"), everywhere, two, cache] {
        succeeded(&ctl_with(&net, "apply --wait", &app));
    }
    for object in database("plain")["spec"]["source"]["manifests"]
        .as_array()
        .unwrap()
    {
        succeeded(&node(&net).apply(object));
    }
    until(&net, "objects", "has its claim", |app| {
        app["status"]["claims"] == json!(["plain"])
    });
    let names = ["db", "all", "two", "plain"];
    let uids = || {
        let plurals = ["persistentvolumeclaims", "deployments"];
        let uid = |plural, name| {
            in_cluster(&net, "stockholm", plural, name).unwrap()["metadata"]["uid"].take()
        };
        names.map(|name| plurals.map(|plural| uid(plural, name)))
    };
    let before = uids();

    let stockholm = net.site("stockholm");
    let listed = ["default/db", "empty volumes (default/cache)"];
    refused(&stockholm.node(&["leave"], SOON), &listed);
    let said = succeeded(&stockholm.node(&["leave", "--yes", "--no-wait"], SOON));
    assert!(listed.iter().all(|text| said.contains(text)), "{said}");
    assert!(has_lost(&runs_only_at(&net, "cache", "paris")));
    // These clusters run no movers, so the volumes cannot be handed over.
    wait_for(
        "the site waits for the applications with data",
        SOON,
        || {
            let site = stockholm.get(&["sites", "stockholm"])?;
            site["status"]["leaving"]
                .as_str()?
                .contains("default/db")
                .then_some(())
        },
    );
    succeeded(&stockholm.node(&["leave", "--yes", "--force"], SOON));
    for name in ["db", "old", "objects", "all", "two"] {
        says(&net, name, "WaitsForData");
    }
    assert_eq!(claim_at(&net, "paris", "db"), None);
    assert_eq!(claim_at(&net, "dresden", "two"), None);
    succeeded(&ctl(&net, "delete app old --yes --wait"));

    join_again(&net, "stockholm");
    for name in ["db", "objects"] {
        assert!(!has_lost(&runs_only_at(&net, name, "stockholm")));
    }
    ready_at(&net, "all", &["dresden", "paris", "stockholm"]);
    assert!(!has_lost(&ready_at(&net, "two", &["paris", "stockholm"])));
    assert_eq!(uids(), before);
    kept(&net, "cache.stockholm.cache");
    succeeded(&ctl(&net, "move cache --to stockholm --use-kept-volumes"));
    assert!(!has_lost(&runs_only_at(&net, "cache", "stockholm")));
}

#[test]
fn a_removed_site_costs_data_only_at_the_word_of_its_user() {
    let net = up();
    let mut two = database("two");
    two["spec"]["placement"]["sites"] = json!(2);
    two["spec"]["placement"]["volumes"] = json!("each");
    for app in [&database("db"), &database("burnt"), &two] {
        succeeded(&ctl_with(&net, "apply --wait", app));
    }
    net.run(&["chaos", "kill", "stockholm", "--node-only"]);
    succeeded(&ctl(&net, "delete site stockholm --force --yes --wait"));
    says(&net, "db", "move default/db --to SITE --abandon-data");
    succeeded(&ctl(&net, "move db --to paris --abandon-data --wait"));
    let db = runs_only_at(&net, "db", "paris");
    let patch = krake_model::loss::confirmation(&db).unwrap();
    let mut confirmed = database("db");
    confirmed["metadata"]["annotations"] = patch["metadata"]["annotations"].clone();
    succeeded(&node(&net).apply(&confirmed));
    until(&net, "db", "is confirmed", |app| !has_lost(app));

    says(&net, "two", "set default/two --failover immediate");
    succeeded(&ctl(&net, "set default/two --failover immediate"));
    assert!(has_lost(&ready_at(&net, "two", &["dresden", "paris"])));

    // The site joins again with a cluster that has nothing of the application.
    let stockholm = net.site("stockholm");
    let all = stockholm.cluster_get(&["configmaps", "-A"]).unwrap();
    for ledger in all["items"].as_array().unwrap() {
        let (namespace, name) = (
            &ledger["metadata"]["namespace"],
            &ledger["metadata"]["name"],
        );
        if ledger.to_string().contains("burnt") {
            let [namespace, name] = [namespace, name].map(|text| text.as_str().unwrap());
            stockholm
                .delete_in_cluster(&format!("/api/v1/namespaces/{namespace}/configmaps/{name}"));
        }
    }
    stockholm.delete_in_cluster("/api/v1/namespaces/krake-default/persistentvolumeclaims/burnt");
    succeeded(&stockholm.node(&["run"], SOON));
    join_again(&net, "stockholm");
    says(
        &net,
        "burnt",
        "has joined again without the application's data",
    );
    assert_eq!(claim_at(&net, "stockholm", "burnt"), None);
    succeeded(&ctl(&net, "move burnt --to stockholm --abandon-data"));
    runs_only_at(&net, "burnt", "stockholm");
}

#[test]
fn a_failover_starts_the_last_ready_revision_with_its_own_overrides() {
    let net = up();
    let with = |annotations: Value| {
        let mut web = app("web", "10m", "carbon");
        let template = json!({"metadata": {"annotations": annotations}});
        web["spec"]["overrides"] = json!([{"where": ["site != nowhere"],
            "patch": {"kind": "Deployment", "spec": {"template": template}}}]);
        web
    };
    let annotations_at = |site: &str| {
        let web = in_cluster(&net, site, "deployments", "web")?;
        Some(web["spec"]["template"]["metadata"]["annotations"].clone())
    };
    succeeded(&ctl_with(
        &net,
        "apply --wait",
        &with(json!({"version": "1"})),
    ));
    succeeded(&ctl_with(
        &net,
        "apply",
        &with(json!({FAIL: "ImagePullBackOff"})),
    ));
    wait_for("the site has the broken override", SOON, || {
        annotations_at("stockholm")?.get(FAIL).cloned()
    });
    net.run(&["chaos", "kill", "stockholm"]);
    says(&net, "web", "ready at paris; it runs revision 1");
    let running = annotations_at("paris").unwrap();
    assert_eq!(
        (&running["version"], running.get(FAIL)),
        (&json!("1"), None)
    );

    succeeded(&ctl_with(
        &net,
        "apply --wait",
        &with(json!({"version": "3"})),
    ));
    assert_eq!(annotations_at("paris").unwrap()["version"], "3");
}

#[test]
fn an_application_that_is_created_again_waits_for_the_volumes_at_a_dead_site() {
    let net = up();
    let names = ["kept", "dropped", "abandoned"];
    for name in names {
        succeeded(&ctl_with(&net, "apply --wait", &database(name)));
    }
    let before = claim_at(&net, "stockholm", "kept").unwrap();
    net.run(&["chaos", "kill", "stockholm"]);
    succeeded(&ctl(
        &net,
        "delete app kept abandoned --keep-volumes --wait",
    ));
    succeeded(&ctl(&net, "delete app dropped --yes --wait"));
    for name in names {
        succeeded(&ctl_with(&net, "apply", &database(name)));
    }
    runs_only_at(&net, "dropped", "paris");
    for name in ["kept", "abandoned"] {
        says(
            &net,
            name,
            "stockholm keeps the volumes of a deleted application",
        );
    }
    succeeded(&ctl(&net, "move abandoned --to paris --abandon-data"));
    runs_only_at(&net, "abandoned", "paris");
    net.run(&["chaos", "restart", "stockholm"]);
    assert!(!has_lost(&runs_only_at(&net, "kept", "stockholm")));
    assert_eq!(claim_at(&net, "stockholm", "kept"), Some(before));
}
