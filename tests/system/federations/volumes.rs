//! Data stays: claims are kept when applications change, move and are deleted.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on stops")]

use std::time::Duration;

use krake_tests::apps::{app, ctl, ctl_with, kept, node, runs_only_at, says, until};
use krake_tests::terminal::Terminal;
use krake_tests::{Testnet, program, refused, succeeded, wait_for};
use serde_json::{Value, json};

const SOON: Duration = Duration::from_secs(60);
const CLAIMS: &str = "/api/v1/namespaces/krake-default/persistentvolumeclaims";

fn claim(name: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": name},
        "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}})
}

fn with(name: &str, objects: &[Value]) -> Value {
    let mut app = app(name, "10m", "carbon");
    app["spec"]["source"]["manifests"]
        .as_array_mut()
        .unwrap()
        .extend_from_slice(objects);
    app
}

/// The UID of a claim in a site's cluster.
fn uid_at(net: &Testnet, site: &str, claim: &str) -> Option<Value> {
    let claim =
        net.site(site)
            .cluster_get(&["persistentvolumeclaims", claim, "-n", "krake-default"]);
    claim.map(|claim| claim["metadata"]["uid"].clone())
}

/// Keeps a site from setting a claim aside, as if its node lacked the permission.
fn forbid_changes_to_volume(net: &Testnet, site: &str, claim: &str) {
    let name = format!(
        "pvc-{}",
        uid_at(net, site, claim).unwrap().as_str().unwrap()
    );
    let volume = json!({"apiVersion": "v1", "kind": "PersistentVolume",
        "metadata": {"name": name, "annotations": {"testnet.krake.dev/fail": "Forbidden"}}});
    let path = format!("/api/v1/persistentvolumes/{name}");
    net.site(site).cluster_put(&path, &volume);
}

fn is_gone(net: &Testnet, volume: &str) {
    wait_for(&format!("{volume} is gone"), SOON, || {
        node(net).get(&["volumes", volume]).is_none().then_some(())
    });
}

fn a_claim_that_a_version_lacks_is_kept_and_comes_back(net: &Testnet) {
    succeeded(&ctl_with(
        net,
        "apply --wait",
        &with("wiki", &[claim("pages")]),
    ));
    let pages = uid_at(net, "stockholm", "pages").unwrap();
    let renamed = with("wiki", &[claim("texts")]);
    for line in ["plan", "apply --wait"] {
        let said = succeeded(&ctl_with(net, line, &renamed));
        assert!(said.contains("no longer has the claim pages"), "{said}");
    }
    assert_eq!(kept(net, "wiki.stockholm.pages")["reason"], "Removed");
    let table = succeeded(&ctl(net, "get volumes"));
    assert!(
        ["wiki", "stockholm", "1Gi", "Removed", "END"]
            .iter()
            .all(|word| table.contains(word)),
        "{table}"
    );
    succeeded(&ctl(net, "rollout undo wiki"));
    is_gone(net, "wiki.stockholm.pages");
    assert_eq!(uid_at(net, "stockholm", "pages"), Some(pages));
    kept(net, "wiki.stockholm.texts");
    succeeded(&ctl(net, "delete volume wiki.stockholm.texts --wait"));
    assert_eq!(uid_at(net, "stockholm", "texts"), None);
}

fn a_move_with_data_needs_the_word_of_its_user(net: &Testnet) {
    let flags = ["--copy-data", "--abandon-data", "--use-kept-volumes"];
    let pages = uid_at(net, "stockholm", "pages");
    refused(&ctl(net, "move wiki --to paris"), &flags);
    refused(
        &ctl(net, "move wiki --to pariss --abandon-data"),
        &["there is no site"],
    );
    refused(
        &ctl(net, "move wiki --to paris --use-kept-volumes"),
        &["keeps no volume"],
    );
    succeeded(&ctl(net, "move wiki --to paris --abandon-data --wait"));
    assert_eq!(kept(net, "wiki.stockholm.pages")["reason"], "Moved");
    forbid_changes_to_volume(net, "paris", "pages");
    succeeded(&ctl(
        net,
        "move wiki --to stockholm --use-kept-volumes --wait",
    ));
    assert_eq!(uid_at(net, "stockholm", "pages"), pages);
    kept(net, "wiki.paris.pages");
    refused(
        &ctl(net, "move wiki --to paris --abandon-data --wait"),
        &flags[1..],
    );
    refused(&ctl(net, "doctor"), &["patch persistentvolumes"]);
    succeeded(&ctl(net, "move wiki --auto"));
    let said = succeeded(&ctl(net, "site drain stockholm --timeout 1h"));
    assert!(
        said.contains("their data or their spec keeps them: default/wiki"),
        "{said}"
    );
    succeeded(&ctl(net, "site uncordon stockholm"));
}

fn a_deletion_asks_and_can_keep_the_volumes_for_a_new_application(net: &Testnet) {
    let mut helm = claim("backups");
    helm["metadata"]["annotations"] = json!({"helm.sh/resource-policy": "keep"});
    let mut shop = with("shop", &[claim("orders"), helm]);
    shop["metadata"]["namespace"] = "team".into();
    succeeded(&ctl_with(net, "apply --wait", &shop));
    let (site, krakectl) = (node(net), program("krakectl"));
    let line = format!(
        "{} -s {} -n team delete app shop",
        krakectl.display(),
        site.api
    );
    let mut terminal = Terminal::start(&line, &[("KRAKE_TOKEN_FILE", &site.token_file)]);
    terminal.wait_for(&["the claim orders of shop", "[y/N]"]);
    terminal.press("n\n");
    terminal.wait_for(&["nothing was changed"]);
    succeeded(&ctl(net, "-n team delete app shop --keep-volumes --wait"));
    refused(&ctl(net, "delete namespace team"), &["has kept volumes"]);

    shop["spec"]["placement"]["home"] = json!(["paris"]);
    succeeded(&ctl_with(net, "apply --wait", &shop));
    let why = succeeded(&ctl(net, "why team/shop"));
    assert!(
        why.contains("stockholm keeps the volumes of a deleted application"),
        "{why}"
    );
    succeeded(&ctl(net, "-n team delete app shop --wait"));
    let volumes = site.get(&["volumes", "-n", "team"]).unwrap();
    let [volume] = &volumes["items"].as_array().unwrap()[..] else {
        panic!("{volumes}")
    };
    assert_eq!(
        (&volume["spec"]["claim"], volume["spec"].get("until")),
        (&json!("backups"), None)
    );
    let claims = net
        .site("stockholm")
        .cluster_get(&["persistentvolumeclaims", "-n", "team"]);
    assert_eq!(claims.unwrap()["items"].as_array().unwrap().len(), 1);
}

fn an_application_goes_to_a_claim_that_it_only_names(net: &Testnet) {
    let mut reader = app("reader", "10m", "carbon");
    let volumes = json!([{"name": "data", "persistentVolumeClaim": {"claimName": "archive"}}]);
    reader["spec"]["source"]["manifests"][0]["spec"]["template"]["spec"]["volumes"] = volumes;
    let said = succeeded(&ctl_with(net, "apply --dry-run", &reader));
    assert!(
        said.contains("no manifest creates the claim archive"),
        "{said}"
    );
    net.site("paris")
        .cluster_put(&format!("{CLAIMS}/archive"), &claim("archive"));
    assert!(!succeeded(&ctl_with(net, "apply --wait", &reader)).contains("warning"));
    runs_only_at(net, "reader", "paris");
    succeeded(&ctl(net, "delete app reader --wait"));
    assert!(uid_at(net, "paris", "archive").is_some());
}

#[test]
fn volumes_are_kept_when_applications_change_move_and_are_deleted() {
    let net = Testnet::small(&["--sites", "3"]);
    a_claim_that_a_version_lacks_is_kept_and_comes_back(&net);
    a_move_with_data_needs_the_word_of_its_user(&net);
    a_deletion_asks_and_can_keep_the_volumes_for_a_new_application(&net);
    an_application_goes_to_a_claim_that_it_only_names(&net);
}

fn the_claim_of_an_operator_is_data(net: &Testnet) {
    let schema = json!({"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}});
    let definition = json!({"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "metadata": {"name": "databases.example.org"},
        "spec": {"group": "example.org", "scope": "Namespaced", "names": {"kind": "Database", "plural": "databases"},
            "versions": [{"name": "v1", "served": true, "storage": true, "schema": schema}]}});
    for site in net.sites() {
        site.cluster_put(
            "/apis/apiextensions.k8s.io/v1/customresourcedefinitions/databases.example.org",
            &definition,
        );
    }
    let mut database =
        json!({"apiVersion": "example.org/v1", "kind": "Database", "metadata": {"name": "ledger"}});
    let mut ledger = with("ledger", &[database.clone()]);
    ledger["spec"]["placement"]["require"] = json!(["site is stockholm"]);
    succeeded(&node(net).apply(&ledger));
    runs_only_at(net, "ledger", "stockholm");
    let (site, path) = (
        net.site("stockholm"),
        "/apis/example.org/v1/namespaces/krake-default/databases/ledger",
    );
    let mut owned = claim("ledger-1");
    let uid = site.cluster_put(path, &database)["metadata"]["uid"].take();
    owned["metadata"]["ownerReferences"] =
        json!([{"apiVersion": "example.org/v1", "kind": "Database", "name": "ledger", "uid": uid}]);
    site.cluster_put(&format!("{CLAIMS}/ledger-1"), &owned);
    says(net, "ledger", "ledger-1");
    database["status"] = json!({"phase": "Creating"});
    site.cluster_put(path, &database);
    says(net, "ledger", "its phase is Creating");
    database["status"] = json!({"phase": "Running"});
    site.cluster_put(path, &database);

    ledger["spec"]["placement"]["require"] = json!(["site is paris"]);
    succeeded(&node(net).apply(&ledger));
    says(net, "ledger", "it stays");
    succeeded(&ctl(net, "move ledger --to paris --abandon-data --wait"));
    assert_eq!(
        kept(net, "ledger.stockholm.ledger-1")["source"],
        "Database/ledger"
    );
    assert!(uid_at(net, "stockholm", "ledger-1").is_some());
}

#[test]
fn the_data_of_operators_and_of_failovers_is_kept_until_its_announced_end() {
    let net = Testnet::small(&[
        "--sites",
        "3",
        "--set",
        "defaults.detect_after=4s",
        "--set",
        "backends.keep_volumes_for=16s",
    ]);
    the_claim_of_an_operator_is_data(&net);
    let mut cache = with("cache", &[claim("cache")]);
    cache["spec"]["failover"] = json!({"mode": "prompt"});
    assert!(succeeded(&ctl_with(&net, "apply --wait", &cache)).contains("with empty volumes"));
    let before = uid_at(&net, "stockholm", "cache");
    net.run(&["chaos", "kill", "stockholm", "--node-only"]);
    says(&net, "cache", "ready at paris");
    net.run(&["chaos", "restart", "stockholm"]);
    assert_eq!(kept(&net, "cache.stockholm.cache")["reason"], "Moved");
    assert_eq!(uid_at(&net, "stockholm", "cache"), before);
    is_gone(&net, "cache.stockholm.cache");
    assert!(succeeded(&ctl(&net, "describe app cache")).contains("VolumeExpiring"));
    assert_eq!(uid_at(&net, "stockholm", "cache"), None);
}

#[test]
fn by_default_the_only_copy_gets_an_end_only_when_its_loss_is_confirmed() {
    let net = &Testnet::small(&["--sites=2"]);
    let (cache, name) = (with("cache", &[claim("cache")]), "cache.stockholm.cache");
    succeeded(&ctl_with(net, "apply --wait", &cache));
    succeeded(&ctl(net, "move cache --to dresden --abandon-data --wait"));
    assert_eq!(kept(net, name).get("until"), None);
    wait_for("doctor shows the volume", SOON, || {
        let said = String::from_utf8(ctl(net, "doctor").stdout).ok()?;
        (said.contains("do not expire: 1 at stockholm")).then_some(())
    });
    let listed = succeeded(&ctl(net, "get volumes -A -l krake.dev/site=stockholm"));
    assert!(
        listed.contains(name) && listed.contains("never"),
        "{listed}"
    );
    says(net, "cache", "began with empty volumes");
    succeeded(&ctl(net, "confirm cache"));
    wait_for("the volume has an end", SOON, || {
        kept(net, name).get("until").map(drop)
    });
}

#[test]
fn claims_that_no_manifest_has_hold_a_namespace_and_a_drain_names_them() {
    let net = &Testnet::small(&["--sites=2"]);
    let mut set = app("db", "10m", "carbon")["spec"]["source"]["manifests"][0].take();
    (set["kind"], set["spec"]["volumeClaimTemplates"]) =
        (json!("StatefulSet"), json!([claim("data")]));
    let (installed, removed) = (with("shop", &[set]), with("shop", &[]));
    for version in [&installed, &removed] {
        succeeded(&ctl_with(net, "apply --wait", version));
    }
    let stays_for = |app: &str, claim: &str| {
        kept(net, claim);
        let name = claim.rsplit('.').next().unwrap();
        wait_for(&format!("{app} stays for {name}"), SOON, || {
            succeeded(&ctl(net, &format!("why {app}")))
                .contains(&format!("claim {name}"))
                .then_some(())
        });
    };
    stays_for("shop", "shop.stockholm.data-db-0");
    let plan = succeeded(&ctl_with(net, "plan -o json", &removed));
    assert!(plan.contains(r#""basis": "Anchor""#), "{plan}");
    succeeded(&ctl_with(net, "apply --wait", &with("hub", &[])));
    net.site("stockholm")
        .cluster_put(&format!("{CLAIMS}/notebook"), &claim("notebook"));
    stays_for("hub", "objects.stockholm.notebook");
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "user1"},
        "spec": {"containers": [{"name": "main", "image": "notebook"}]}});
    net.site("stockholm").cluster_put(
        &format!("{}/user1", CLAIMS.replace("persistentvolumeclaims", "pods")),
        &pod,
    );
    assert!(succeeded(&ctl(net, "get pods")).contains("user1"));
    net.site("stockholm")
        .cluster_put(&format!("{CLAIMS}/scratch"), &claim("scratch"));
    kept(net, "objects.stockholm.scratch");
    succeeded(&ctl(net, "delete volume objects.stockholm.scratch --wait"));
    assert_eq!(uid_at(net, "stockholm", "scratch"), None);

    let drained = ctl(net, "site drain stockholm");
    succeeded(&drained);
    let said = String::from_utf8_lossy(&drained.stderr);
    assert!(
        said.contains("default/notebook") && said.contains("default/data-db-0"),
        "{said}"
    );
    succeeded(&ctl_with(net, "apply --wait", &installed));
    says(net, "shop", "data-db-0 began with empty volumes at dresden");
    succeeded(&ctl(net, "confirm shop"));
    until(net, "shop", "has no loss", |app| {
        !app.to_string().contains("StartedWithoutData")
    });
}
