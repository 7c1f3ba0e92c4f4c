//! What goes with an owner, and with a namespace.

use krake_model::plain::app_of;
use krake_node_objects::plain::composer;
use krake_node_objects::{namespaces, reflect};

use super::custom::{self, CRDS};
use super::plain::core;
use super::*;

const MAPS: &str = "/api/v1/namespaces/own/configmaps";
const CLAIMS: &str = "/api/v1/namespaces/own/persistentvolumeclaims";
const PODS: &str = "/api/v1/namespaces/own/pods";

fn map(name: &str) -> Value {
    core("ConfigMap", name, "data", &json!({}))
}

impl Node {
    fn start_controllers(&self) {
        let (parts, catalog) = (&self.shared.parts, &self.shared.parts.federation.catalog);
        composer::start(&parts.federation, &parts.store, parts.defaults.clone());
        reflect::start(catalog.clone(), mpsc::channel(1).1);
        tokio::spawn(namespaces::keep(catalog.clone()));
    }

    /// Creates an object with these owners, and returns the reference to it.
    async fn owned(&self, path: &str, mut object: Value, owners: &[&Value]) -> Value {
        object["metadata"]["ownerReferences"] = json!(owners);
        let made = self.ask(Method::POST, path, &object).await;
        assert_eq!(made.status, 201, "{}", made.text);
        let own = made.json()["metadata"].take();
        json!({"apiVersion": object["apiVersion"], "kind": object["kind"],
            "name": own["name"], "uid": own["uid"]})
    }

    async fn deletes(&self, path: &str, policy: &str) {
        let options = json!({"propagationPolicy": policy});
        let answer = self.ask(Method::DELETE, path, &options).await;
        assert!(answer.status.is_success(), "{}", answer.text);
    }

    async fn until_gone(&self, path: &str) {
        until(path, async || {
            (self.get(path).await.status == 404).then_some(())
        })
        .await;
    }

    /// The owners of a ConfigMap that must still exist, once the collector is done.
    async fn owners_of(&self, name: &str) -> Value {
        let catalog = &self.shared.parts.federation.catalog;
        let left = || catalog.list(catalog.group_of(&app_of("own")), records::REMOVED);
        until("the records are gone", async || {
            left().is_empty().then_some(())
        })
        .await;
        let found = self.get(&format!("{MAPS}/{name}")).await;
        assert_eq!(found.status, 200, "{name}");
        found.json()["metadata"]["ownerReferences"].take()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dependents_go_with_their_last_owner_also_under_a_later_leader() {
    let node = Node::with_users().await;
    node.create(CRDS, &custom::definition("levers", "Lever"))
        .await;
    let levers = custom::path("own", "levers");
    let first = node.owned(MAPS, map("first"), &[]).await;
    let second = node.owned(MAPS, map("second"), &[]).await;
    let lever = node
        .owned(&levers, custom::object("Lever", "a"), &[&first])
        .await;
    node.owned(MAPS, map("of-lever"), &[&lever]).await;
    node.owned(MAPS, map("shared"), &[&first, &second]).await;
    let spec =
        json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}});
    let claim = core("PersistentVolumeClaim", "data", "spec", &spec);
    node.owned(CLAIMS, claim, &[&first]).await;
    node.deletes(&format!("{MAPS}/first"), "Background").await;

    node.start_controllers();
    node.until_gone(&format!("{MAPS}/of-lever")).await;
    node.until_gone(&format!("{CLAIMS}/data")).await;
    assert_eq!(node.owners_of("shared").await, json!([second]));
    node.deletes(&format!("{MAPS}/second"), "Orphan").await;
    node.until_gone(&format!("{MAPS}/second")).await;
    assert_eq!(node.owners_of("shared").await, Value::Null);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_circle_goes_in_the_foreground_and_a_secret_with_the_ttl_of_its_job() {
    let node = Node::with_users().await;
    node.start_controllers();
    let a = node.owned(MAPS, map("a"), &[]).await;
    let b = node.owned(MAPS, map("b"), &[&a]).await;
    let (path, mut closed) = (format!("{MAPS}/a"), map("a"));
    closed["metadata"]["ownerReferences"] = json!([b]);
    assert_eq!(node.ask(Method::PUT, &path, &closed).await.status, 200);
    node.deletes(&path, "Foreground").await;
    node.until_gone(&format!("{MAPS}/b")).await;

    let pod = json!({"restartPolicy": "Never", "containers": [{"name": "c", "image": "a"}]});
    let job = json!({"apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": "run"},
        "spec": {"ttlSecondsAfterFinished": 0, "template": {"spec": pod}}});
    let job = node
        .owned("/apis/batch/v1/namespaces/own/jobs", job, &[])
        .await;
    let secrets = "/api/v1/namespaces/own/secrets";
    node.owned(secrets, core("Secret", "env", "data", &json!({})), &[&job])
        .await;
    let catalog = &node.shared.parts.federation.catalog;
    let (group, key) = (
        catalog.group_of(&app_of("own")),
        records::object_key("jobs", "own", "run"),
    );
    let (mut stored, _) = node.record(group, &key).await;
    stored["status"] = json!({"conditions": [
        {"type": "Complete", "status": "True", "lastTransitionTime": "2020-01-01T00:00:00Z"}]});
    let ended = put(key, records::write(&stored), Expect::Any);
    catalog.propose(group, vec![ended]).await.unwrap();
    node.until_gone(&format!("{secrets}/env")).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_namespace_loses_its_pods_first_and_takes_its_quotas_along() {
    let node = Node::with_users().await;
    let [pods, maps] = [PODS, MAPS].map(|path| path.replace("own", "lab"));
    let (lab, quotas) = (
        "/api/v1/namespaces/lab",
        "/api/v1/namespaces/lab/resourcequotas",
    );
    node.create(
        "/api/v1/namespaces",
        &core("Namespace", "lab", "spec", &json!({})),
    )
    .await;
    let quota = core(
        "ResourceQuota",
        "few",
        "spec",
        &json!({"hard": {"pods": 5}}),
    );
    node.create(quotas, &quota).await;
    let mut pod = core(
        "Pod",
        "held",
        "spec",
        &json!({"containers": [{"name": "c", "image": "a"}]}),
    );
    pod["metadata"]["finalizers"] = json!(["example.org/hold"]);
    let made = node.ask(Method::POST, &pods, &pod).await.json();
    assert_eq!(made["spec"]["terminationGracePeriodSeconds"], 30, "{made}");
    node.create(&maps, &map("settings")).await;
    node.deletes(lab, "Background").await;
    node.start_controllers();

    let catalog = &node.shared.parts.federation.catalog;
    let (group, key) = (
        catalog.group_of(&app_of("lab")),
        records::object_key("pods", "lab", "held"),
    );
    until("the pod is deleted, and the namespace waits", async || {
        let is_deleted =
            node.record(group, &key).await.0["metadata"]["deletionTimestamp"].is_string();
        let waits = node
            .get(lab)
            .await
            .text
            .contains("NamespaceContentRemaining");
        (is_deleted && waits).then_some(())
    })
    .await;
    assert_eq!(node.get(&format!("{maps}/settings")).await.status, 200);
    node.shared.parts.owner.start(mpsc::channel(1).1);
    let expect = Expect::Any;
    let removal = krake_consensus::Operation::Delete { key, expect };
    catalog.propose(group, vec![removal]).await.unwrap();
    node.until_gone(lab).await;
    assert_eq!(node.get(quotas).await.json()["items"], json!([]));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn helm_passes_the_namespace_of_an_editor_and_writes_nothing() {
    let node = Node::with_users().await;
    let helm = async |user, method: &str, name: &str, labels: Value| {
        let path = match method {
            "POST" => "/api/v1/namespaces".to_owned(),
            _ => format!("/api/v1/namespaces/{name}?fieldManager=helm"),
        };
        let request = (Request::builder().method(method).uri(path))
            .header(
                header::AUTHORIZATION,
                format!("Bearer {}", node.token_of(user)),
            )
            .header(header::USER_AGENT, "Helm/4.0.0");
        let body = json!({"apiVersion": "v1", "kind": "Namespace", "spec": {}, "status": {},
            "metadata": {"name": name, "labels": labels, "creationTimestamp": null}});
        node.send(Way::Tcp, request, &body).await.status
    };
    for (method, passed) in [("POST", 409), ("PATCH", 200)] {
        for (user, name, label, status) in [
            ('e', "own", "name", passed),
            ('e', "own", "team", 403),
            ('e', "other", "name", 403),
            ('v', "own", "name", 403),
        ] {
            let found = helm(user, method, name, json!({label: name})).await;
            assert_eq!(found, status, "{method} {user} {name} {label}");
        }
    }
    assert_eq!(node.get("/api/v1/namespaces/own").await.status, 404);
}
