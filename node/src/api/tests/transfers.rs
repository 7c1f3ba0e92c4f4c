//! What the API accepts and refuses of moves with data, standbys and quotas for storage.

use super::plain::core;
use super::rights::object;
use super::*;

const QUOTAS: &str = "/api/v1/namespaces/default/resourcequotas";
const CLAIMS: &str = "/api/v1/namespaces/default/persistentvolumeclaims";

fn claim(size: &str, mode: &str) -> Value {
    let spec = json!({"accessModes": ["ReadWriteOnce"], "volumeMode": mode, "resources": {"requests": {"storage": size}}});
    core("PersistentVolumeClaim", "rows", "spec", &spec)
}

fn db(mut spec: Value) -> Value {
    spec["source"] = json!({"manifests": [claim("2Gi", "Filesystem")]});
    object("Application", "db", &spec)
}

fn quota() -> Value {
    core(
        "ResourceQuota",
        "most",
        "spec",
        &json!({"hard": {"requests.storage": "3Gi"}}),
    )
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_setting_for_copies_is_accepted() {
    let node = Node::with_users().await;
    for (path, object) in [
        (APPS, db(json!({"standby": {}}))),
        (APPS, db(json!({"migration": {"data": "never"}}))),
        (APPS, db(json!({"migration": {"maxDowntime": "9s"}}))),
        (
            APPS,
            db(json!({"placement": {"pin": {"site": "oslo", "volumes": "copy"}}})),
        ),
        (
            APPS,
            db(json!({"placement": {"pin": {"site": "oslo", "volumes": "standby"}}})),
        ),
        (QUOTAS, quota()),
    ] {
        node.create(&format!("{path}?dryRun=All"), &object).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_plain_claim_must_suit_the_standby_and_counts_twice() {
    let node = Node::with_users().await;
    let spec = json!({"source": {"namespace": {}}, "standby": {}});
    node.create(APPS, &object("Application", "objects", &spec))
        .await;
    node.create(QUOTAS, &quota()).await;
    node.refuses(Method::POST, CLAIMS, &claim("1Gi", "Block"), "block volume")
        .await;
    node.refuses(
        Method::POST,
        CLAIMS,
        &claim("2Gi", "Filesystem"),
        "requests.storage=4Gi",
    )
    .await;
    node.create(CLAIMS, &claim("1Gi", "Filesystem")).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_plan_and_a_write_say_what_a_standby_does_to_the_pods() {
    let node = Node::with_users().await;
    let db = db(json!({"standby": {}, "failover": {"mode": "exclusive"}}));
    let plan = node
        .ask(Method::POST, "/v1/plan", &json!({"applications": [db]}))
        .await;
    let written = node
        .ask(Method::POST, APPS, &self::db(json!({"standby": {}})))
        .await;
    for text in [
        plan.json()["warnings"].to_string(),
        format!("{:?}", written.headers),
    ] {
        for part in [
            "2.0 GiB",
            "sidecar",
            "process namespace",
            "restarts the pods once",
        ] {
            assert!(
                text.contains(part) && !text.contains("empty volumes"),
                "{text}"
            );
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_plan_refuses_the_change_that_a_write_refuses() {
    let node = Node::with_users().await;
    let with = |image: &str| {
        let spec = json!({"cpu": 1, "memory": "1Gi", "disk": "9Gi", "image": image});
        let manifests = [object("VirtualMachine", "box", &spec)];
        object(
            "Application",
            "db",
            &json!({"source": {"manifests": manifests}}),
        )
    };
    node.create(APPS, &with("first")).await;
    let (catalog, app) = (
        &node.shared.parts.federation.catalog,
        AppKey::new("default", "db"),
    );
    let (group, key) = (catalog.group_of(&app), records::app_key(&app));
    let (mut stored, _) = node.record(group, &key).await;
    stored["status"] = json!({"claims": ["box-0"]});
    let command = vec![key.put(&stored, Expect::Present)];
    catalog.propose(group, command).await.unwrap();
    let path = format!("{APPS}/db");
    stored = node.get(&path).await.json();
    stored["spec"] = with("second")["spec"].take();
    let (plan, why) = (
        json!({"applications": [stored]}),
        "rebuilt for another image",
    );
    node.refuses(Method::PUT, &path, &stored, why).await;
    node.refuses(Method::POST, "/v1/plan", &plan, why).await;
}
