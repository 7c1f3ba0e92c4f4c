//! Sealed namespaces with honest members, after ordinary accidents.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on stops")]

use std::time::Duration;

use http::Method;
use krake_tests::apps::{add_manifest, app, ctl, node, serving_at};
use krake_tests::sealed::{Rogue, User, all_vote, holders, lose_disk, restore};
use krake_tests::{Testnet, refused, succeeded, wait_for};
use serde_json::{Value, json};

const SOON: Duration = Duration::from_secs(90);
const FIRST: &str = "stockholm";
const SECOND: &str = "paris";
const SECRETS: &str = "/api/v1/namespaces/shop/secrets";

fn seal(net: &Testnet, user: &User, namespace: &str, sites: &[&str]) -> std::process::Output {
    user.ctl(&format!(
        "seal {namespace} --to {} --recovery-file {namespace}",
        holders(net, sites)
    ))
}

/// Applies an application with a claim, and returns the claim's UID.
fn database(net: &Testnet, user: &User, namespace: &str, name: &str, cpu: &str) -> Value {
    let mut db = serving_at(app(name, cpu, "carbon"), FIRST);
    db["metadata"]["namespace"] = namespace.into();
    let claim = json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": name},
        "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}});
    add_manifest(&mut db, claim);
    db["spec"]["source"]["manifests"][0]["metadata"]["annotations"] = json!({"secret-hash": "1"});
    user.file("app.json", db.to_string());
    let said = succeeded(&user.ctl(&format!("-n {namespace} apply -f app.json")));
    assert!(said.contains("secret-hash looks like a hash"), "{said}");
    until(net, namespace, name, "the spec is applied at its site");
    wait_for("the mark has it", SOON, || {
        let mark = at_first(net, "configmaps", namespace, "krake-seal-stockholm")?;
        mark["data"]["mark"]
            .as_str()?
            .contains(&format!(r#"\"{name}\":"#))
            .then_some(())
    });
    at_first(net, "persistentvolumeclaims", namespace, name).unwrap()["metadata"]["uid"].take()
}

fn at_first(net: &Testnet, plural: &str, namespace: &str, name: &str) -> Option<Value> {
    net.site(FIRST)
        .cluster_get(&[plural, name, "-n", namespace])
}

/// Waits until the status of the newest spec has a text, and is not that of a start.
fn until(net: &Testnet, namespace: &str, name: &str, text: &str) {
    node(net).watch(
        &["applications", name, "-n", namespace],
        text,
        SOON,
        |app| {
            let status = &app["status"];
            let is_current = status["observedGeneration"] == app["metadata"]["generation"]
                && status["phase"] != "Progressing";
            (is_current && status.to_string().contains(text)).then_some(())
        },
    );
}

#[test]
fn a_holder_that_has_lost_its_disk_changes_nothing_and_gets_its_volumes_back() {
    let net = &Testnet::small(&["--sites=3"]);
    let user = &User::at(node(net));
    for namespace in ["shop", "saved", "bare"] {
        succeeded(&seal(net, user, namespace, &[FIRST, SECOND]));
    }
    succeeded(&seal(net, user, "alone", &[FIRST]));
    let saved = net.site(FIRST).data_dir.join("seals/saved/seal.json");
    let copy = std::fs::read(&saved).unwrap();
    let apps = [
        ("shop", "db"),
        ("shop", "deleted"),
        ("saved", "db"),
        ("bare", "db"),
        ("alone", "db"),
    ];
    let claims = |cpu| apps.map(|(namespace, name)| database(net, user, namespace, name, cpu));
    let before = claims("10m");
    database(net, user, "shop", "moved", "10m");

    lose_disk(net, FIRST, &["node.key", "membership"]);
    std::fs::create_dir_all(saved.parent().unwrap()).unwrap();
    std::fs::write(&saved, copy).unwrap();
    net.site(FIRST)
        .delete_in_cluster("/api/v1/namespaces/bare/configmaps/krake-seal-stockholm");
    net.run(&["chaos", "restart", FIRST]);
    all_vote(net);
    succeeded(&ctl(net, "-n shop delete app deleted --yes"));
    succeeded(&user.ctl("move shop/moved --to paris --abandon-data --yes"));
    until(
        net,
        "shop",
        "deleted",
        "is being removed at stockholm (this site has lost the seal",
    );
    assert!(at_first(net, "deployments", "shop", "deleted").is_some());

    // The mark alone guards the namespace, whatever a member does to the catalog.
    let rogue = Rogue::at(net, "dresden");
    let record = rogue.read("seals/alone");
    rogue.write(&Value::Null, "seals/alone", &Value::Null);
    succeeded(&ctl(net, "-n alone delete app db --yes"));
    until(
        net,
        "alone",
        "db",
        "is being removed at stockholm (this site has lost the seal",
    );
    rogue.write(&Value::Null, "seals/alone", &record);

    for (namespace, name) in [("shop", "deleted"), ("alone", "db")] {
        user.follows_doctor(net, namespace, "--to");
        wait_for("the deletion ends", SOON, || {
            rogue
                .read(&format!("applications/{namespace}/{name}"))
                .is_null()
                .then_some(())
        });
    }
    refused(
        &user.ctl("seal bare --to paris,stockholm"),
        &["no mark", "--force"],
    );
    succeeded(&user.ctl("seal bare --to paris,stockholm --force"));
    assert_eq!(claims("20m"), before);
    until(net, "shop", "moved", "ready at paris");
    wait_for("its old volume is kept", SOON, || {
        succeeded(&user.ctl("-n shop get volumes"))
            .contains("moved.stockholm")
            .then_some(())
    });

    succeeded(&user.ctl("-n saved delete app db --keep-volumes --wait"));
    let line = format!("seal saved --to paris,{}", holders(net, &["dresden"]));
    refused(
        &user.ctl(&line),
        &["kept volume", "--force", "nothing was changed"],
    );
    assert!(!succeeded(&user.ctl("seal saved")).contains("dresden"));
}

fn the_recovery_key_is_never_lost(net: &Testnet, user: &User) {
    net.run(&["chaos", "kill", FIRST, "--node-only"]);
    refused(
        &seal(net, user, "shop", &[FIRST, SECOND]),
        &["stockholm does not answer", "nothing was changed"],
    );
    net.run(&["chaos", "restart", FIRST]);
    all_vote(net);
    let file = user.file("shop", "another key");
    refused(
        &seal(net, user, "shop", &[FIRST, SECOND]),
        &["nothing was sealed"],
    );
    refused(&user.ctl("seal shop"), &["is not sealed"]);
    assert_eq!(std::fs::read_to_string(&file).unwrap(), "another key");
    std::fs::remove_file(&file).unwrap();
    succeeded(&seal(net, user, "shop", &[FIRST, SECOND]));
    let key = std::fs::read_to_string(&file).unwrap();
    assert!(key.starts_with("krake-recovery-"));
    let line = format!(
        "seal shop --to paris,{FIRST}={} --recovery-file shop",
        holders(net, &[FIRST])
    );
    assert!(succeeded(&user.ctl(&line)).contains("no recovery key"));
    assert_eq!(std::fs::read_to_string(&file).unwrap(), key);
}

fn a_revocation_outlasts_a_partition(net: &Testnet, user: &User) {
    let at = |site: &str, line: &str| {
        let server = net.site(site).api_address();
        user.ctl(&format!("{line} --server https://{server}"))
    };
    succeeded(&user.ctl("seal shop --token carl --role edit"));
    net.run(&["chaos", "partition", "paris:dresden,stockholm"]);
    assert!(succeeded(&at(FIRST, "seal shop --revoke carl")).contains("only later: paris"));
    assert!(
        succeeded(&at(SECOND, "seal shop --token dora --role view"))
            .contains("only later: stockholm")
    );
    net.run(&["chaos", "heal"]);
    for site in [FIRST, SECOND] {
        wait_for("both changes count", SOON, || {
            let listed = succeeded(&at(site, "seal shop"));
            (listed.contains("dora") && !listed.contains("carl")).then_some(())
        });
    }
    all_vote(net);
}

fn a_deleted_namespace_is_used_again(net: &Testnet, user: &User) {
    let deploy = |name: &str| {
        let web = app(name, "10m", "carbon")["spec"]["source"]["manifests"][0].take();
        succeeded(&user.request(
            Method::POST,
            "/apis/apps/v1/namespaces/shop/deployments",
            Some(&web),
        ));
    };
    let secret = json!({"metadata": {"name": "login"}, "stringData": {"password": "a"}});
    user.kubeconfig("shop");
    succeeded(&user.request(Method::POST, SECRETS, Some(&secret)));
    deploy("old");
    until(net, "shop", "objects", "ready at");
    wait_for("the namespace has an object", SOON, || {
        node(net).get(&["namespaces", "shop"])
    });
    succeeded(&node(net).request(Method::DELETE, "/api/v1/namespaces/shop", None));
    wait_for("it is gone", SOON, || {
        node(net)
            .get(&["namespaces", "shop"])
            .is_none()
            .then_some(())
    });
    for path in [SECRETS, &format!("{SECRETS}/login")] {
        refused(
            &user.request(Method::GET, path, None),
            &["secrets/login cannot be verified", "--accept"],
        );
    }
    deploy("new");
    let settings = json!({"apiVersion": "krake.dev/v1", "kind": "Application",
        "metadata": {"name": "objects"}, "spec": {"source": {"namespace": {}}}});
    user.file("app.json", settings.to_string());
    wait_for("a write says what holds it back", SOON, || {
        let said = succeeded(&user.ctl("-n shop apply -f app.json --dry-run=server"));
        said.contains("held back from the sites").then_some(())
    });
    assert!(succeeded(&user.ctl("seal shop --accept")).contains("secrets/login"));
    until(net, "shop", "objects", "ready at");
    refused(&node(net).raw(SECRETS), &["sealed"]);
}

fn an_unverified_application_is_not_deleted(net: &Testnet, user: &User) {
    let (rogue, key) = (Rogue::at(net, "dresden"), "applications/shop/db");
    database(net, user, "shop", "db", "10m");
    let earlier = rogue.read(key);
    database(net, user, "shop", "db", "20m");
    rogue.write(&json!({"namespace": "shop", "name": "db"}), key, &earlier);
    let path = "/apis/krake.dev/v1/namespaces/shop/applications/db";
    refused(&user.request(Method::DELETE, path, None), &["--accept"]);
    succeeded(&user.ctl("seal shop --accept"));
    succeeded(&user.ctl("-n shop delete app db --yes --wait"));
    assert_eq!(at_first(net, "deployments", "shop", "db"), None);
}

fn replicas_from_the_catalog_stay_within_signed_limits(net: &Testnet, user: &User) {
    succeeded(&seal(net, user, "scaled", &[FIRST]));
    user.kubeconfig("scaled");
    // It fits nowhere, so no site reports another number.
    let mut web = app("web", "9999", "carbon")["spec"]["source"]["manifests"][0].take();
    web["metadata"]["annotations"] = json!({"krake.dev/ignore-fields": "spec.replicas"});
    let (all, key) = (
        "/apis/apps/v1/namespaces/scaled/deployments",
        "objects/apps/deployments/scaled/web",
    );
    succeeded(&user.request(Method::POST, all, Some(&web)));
    let rogue = Rogue::at(net, "dresden");
    let mut forged = wait_for("dresden has it", SOON, || {
        Some(rogue.read(key)).filter(Value::is_object)
    });
    forged["spec"]["replicas"] = 99.into();
    rogue.write(
        &json!({"namespace": "scaled", "name": "objects"}),
        key,
        &forged,
    );
    let replicas = || {
        let shown = user
            .request(Method::GET, &format!("{all}/web"), None)
            .stdout;
        serde_json::from_slice::<Value>(&shown).unwrap()["spec"]["replicas"].take()
    };
    assert_eq!(replicas(), 1);
    let scaler = json!({"metadata": {"name": "web"}, "spec": {"maxReplicas": 3,
        "scaleTargetRef": {"apiVersion": "apps/v1", "kind": "Deployment", "name": "web"}}});
    succeeded(&user.request(
        Method::POST,
        "/apis/autoscaling/v2/namespaces/scaled/horizontalpodautoscalers",
        Some(&scaler),
    ));
    assert_eq!(replicas(), 3);
}

#[test]
fn a_seal_outlasts_a_failed_command_a_partition_and_a_deletion() {
    let net = &Testnet::small(&["--sites=3"]);
    let user = &User::at(node(net));
    the_recovery_key_is_never_lost(net, user);
    a_revocation_outlasts_a_partition(net, user);
    a_deleted_namespace_is_used_again(net, user);
    an_unverified_application_is_not_deleted(net, user);
    replicas_from_the_catalog_stay_within_signed_limits(net, user);
}

#[test]
fn an_application_that_is_newer_than_the_backup_gets_its_volume_back() {
    let net = &Testnet::small(&["--sites=3"]);
    let (user, backup) = (
        &User::at(node(net)),
        net.directory().join("backup").display().to_string(),
    );
    succeeded(&seal(net, user, "shop", &[FIRST, SECOND]));
    succeeded(&node(net).node(&["backup", &backup], SOON));
    let claim = database(net, user, "shop", "db", "10m");
    let stored = user.ctl("-n shop get app db -o json").stdout;
    restore(net, &backup);
    wait_for("doctor names it", SOON, || {
        let said = String::from_utf8(ctl(net, "doctor").stdout).ok()?;
        said.contains("shop/db runs at stockholm unknown")
            .then_some(())
    });
    let mut db: Value = serde_json::from_slice(&stored).unwrap();
    (db["metadata"], db["status"]) = (json!({"name": "db"}), Value::Null);
    db["spec"]["placement"]["pin"]["site"] = SECOND.into();
    user.file("app.json", db.to_string());
    succeeded(&user.ctl("-n shop apply -f app.json"));
    let says = |text: &str| {
        node(net).watch(&["applications", "db", "-n", "shop"], text, SOON, |app| {
            app["status"].to_string().contains(text).then_some(())
        })
    };
    says("`krakectl move shop/db --to stockholm --use-kept-volumes`");
    let patch = json!({"spec": {"placement": {"pin": {"volumes": "kept", "requestedAt": "2030-01-01T00:00:00Z"}}}});
    user.kubeconfig("shop");
    succeeded(&user.request(
        Method::PATCH,
        "/apis/krake.dev/v1/namespaces/shop/applications/db",
        Some(&patch),
    ));
    says("paris keeps no volume");
    wait_for("its volume is kept", SOON, || {
        succeeded(&user.ctl("-n shop get volumes"))
            .contains("db.stockholm")
            .then_some(())
    });
    succeeded(&user.ctl("move shop/db --to stockholm --use-kept-volumes --wait --timeout 40s"));
    assert_eq!(
        at_first(net, "persistentvolumeclaims", "shop", "db").unwrap()["metadata"]["uid"],
        claim
    );
}

#[test]
fn an_application_that_a_restore_brings_back_waits_at_its_kept_volume() {
    let net = &Testnet::small(&["--sites=3"]);
    let (user, backup) = (
        &User::at(node(net)),
        net.directory().join("backup").display().to_string(),
    );
    succeeded(&seal(net, user, "shop", &[FIRST, SECOND]));
    let claim = database(net, user, "shop", "db", "10m");
    succeeded(&user.ctl("move shop/db --auto"));
    until(net, "shop", "db", "\"claims\"");
    succeeded(&node(net).node(&["backup", &backup], SOON));
    succeeded(&user.ctl("-n shop delete app db --keep-volumes --wait"));
    restore(net, &backup);
    until(net, "shop", "db", "cannot run at stockholm");
    user.follows_doctor(net, "shop", "--accept");
    until(net, "shop", "db", "ready at stockholm");
    let shown = succeeded(&user.ctl("-n shop describe app db"));
    assert!(!shown.contains("empty"), "{shown}");
    assert_eq!(
        at_first(net, "persistentvolumeclaims", "shop", "db").unwrap()["metadata"]["uid"],
        claim
    );
}
