//! What the API accepts and refuses of custom kinds and their definitions.

use super::plain::core;
use super::*;

pub(super) const CRDS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
const NONE: &Value = &Value::Null;

pub(super) fn definition(plural: &str, kind: &str) -> Value {
    let spec = json!({"type": "object", "properties": {"size": {"type": "integer"}}});
    let schema = json!({"openAPIV3Schema": {"type": "object", "properties": {"spec": spec}}});
    let version = |name: &str| json!({"name": name, "served": true, "storage": name == "v1", "schema": schema});
    json!({"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "metadata": {"name": format!("{plural}.example.org")},
        "spec": {"group": "example.org", "scope": "Namespaced",
            "names": {"plural": plural, "kind": kind}, "versions": [version("v1"), version("v2")]}})
}

pub(super) fn object(kind: &str, name: &str) -> Value {
    json!({"apiVersion": "example.org/v1", "kind": kind, "metadata": {"name": name}, "spec": {"size": 1}})
}

pub(super) fn path(namespace: &str, plural: &str) -> String {
    format!("/apis/example.org/v1/namespaces/{namespace}/{plural}")
}

impl Node {
    async fn merge(&self, path: &str, patch: &Value) -> Answered {
        let request = Request::patch(path).header("content-type", "application/merge-patch+json");
        self.send(Way::Socket, request, patch).await
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_custom_kind_with_the_names_of_another_shares_nothing_with_it() {
    let node = Node::with_users().await;
    for (plural, kind) in [
        ("issuers", "Issuer"),
        ("applications", "Application"),
        ("sites", "Site"),
        ("volumes", "Volume"),
        ("pods", "Pod"),
        ("services", "Service"),
        ("roles", "Role"),
        ("resourcequotas", "ResourceQuota"),
    ] {
        node.create(CRDS, &definition(plural, kind)).await;
        let (own, new) = (path("own", plural), object(kind, "mine"));
        for (user, path, status) in [
            ('v', &own, 403),
            ('a', &path("other", plural), 403),
            ('e', &own, 201),
        ] {
            let answer = node.ask_as(user, "POST", path, &new).await;
            assert_eq!(answer.status, status, "{plural}: {}", answer.text);
        }
        let listed = node.ask_as('v', "GET", &own, NONE).await.json();
        assert_eq!(listed["items"].as_array().unwrap().len(), 1, "{listed}");
        assert_eq!(listed["items"][0].get("status"), None, "{listed}");
        assert_eq!(node.ask_as('n', "GET", &own, NONE).await.status, 403);
        let one = format!("{own}/mine");
        assert_eq!(node.ask_as('e', "DELETE", &one, NONE).await.status, 200);
        assert_eq!(node.get(&one).await.status, 404, "{plural}");
    }
    node.create(&path("own", "issuers"), &object("Issuer", "mine"))
        .await;
    let ours = node.get("/apis/krake.dev/v1/issuers").await.json();
    assert_eq!(ours["items"], json!([]));
    let groups = node.get("/apis").await.json()["groups"].take();
    assert_eq!(
        groups.as_array().unwrap().last().unwrap()["name"],
        "example.org"
    );
    let audit = node.get("/v1/audit").await.text;
    assert!(audit.contains("issuers.example.org"), "{audit}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_an_administrator_changes_a_definition_and_not_while_it_has_objects() {
    let node = Node::with_users().await;
    let (levers, one) = (
        definition("levers", "Lever"),
        format!("{CRDS}/levers.example.org"),
    );
    let unknown = node.ask_as('a', "POST", CRDS, &levers).await;
    assert!(unknown.status == 403 && unknown.text.contains("--skip-crds"));
    node.create(CRDS, &levers).await;
    let namesake = definition("handles", "Lever");
    node.refuses(Method::POST, CRDS, &namesake, "defines the kind")
        .await;

    let (before, mut changed) = (node.get(&one).await.text, levers.clone());
    changed["spec"]["names"]["shortNames"] = json!(["lv"]);
    for (method, path) in [
        ("POST", CRDS),
        ("PUT", &one),
        ("PATCH", &one),
        ("DELETE", &one),
    ] {
        let answer = node.ask_as('a', method, path, &changed).await;
        assert!(answer.status.is_success(), "{}", answer.text);
        assert!(answer.header("warning").unwrap().contains("stays as it is"));
    }
    assert_eq!(node.ask_as('a', "DELETE", CRDS, NONE).await.status, 403);
    assert_eq!(node.get(&one).await.text, before);

    node.create(&path("own", "levers"), &object("Lever", "a"))
        .await;
    node.refuses(Method::DELETE, &one, NONE, "such as own/a")
        .await;
    let mut patch = json!({"spec": changed["spec"]});
    assert!(
        node.merge(&one, &patch)
            .await
            .text
            .contains("such as own/a")
    );
    patch["metadata"]["annotations"]["krake.dev/compatible"] = "true".into();
    let answer = node.merge(&one, &patch).await;
    assert_eq!(answer.status, 200);
    assert_eq!(
        answer.json()["metadata"]["annotations"]["krake.dev/compatible"],
        Value::Null
    );
    patch["spec"]["versions"][1]["served"] = false.into();
    assert!(
        node.merge(&one, &patch)
            .await
            .text
            .contains("the version v2")
    );

    let in_v2 = "/apis/example.org/v2/namespaces/own/levers/a";
    let grown = node.merge(in_v2, &json!({"spec": {"size": 2}})).await;
    assert_eq!(
        grown.json()["apiVersion"],
        "example.org/v2",
        "{}",
        grown.text
    );
    let strict = format!("{in_v2}?fieldValidation=Strict");
    let typo = node.merge(&strict, &json!({"spec": {"sise": 2}})).await;
    assert!(typo.text.contains("did you mean `size`"), "{}", typo.text);
    assert_eq!(node.ask(Method::DELETE, in_v2, NONE).await.status, 200);
    assert_eq!(node.ask(Method::DELETE, &one, NONE).await.status, 200);
    assert_eq!(node.get(&path("own", "levers")).await.status, 404);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_quota_counts_custom_objects_and_those_of_a_whole_cluster_are_refused() {
    let node = Node::with_users().await;
    let hard = json!({"hard": {"count/levers.example.org": "1", "pods": "9"}});
    let quota = core("ResourceQuota", "few", "spec", &hard);
    let quotas = "/api/v1/namespaces/own/resourcequotas";
    node.refuses(Method::POST, quotas, &quota, "no such kind")
        .await;
    node.create(CRDS, &definition("levers", "Lever")).await;
    node.create(quotas, &quota).await;
    let levers = path("own", "levers");
    let first = node.ask(Method::POST, &levers, &object("Lever", "a")).await;
    assert!(
        first
            .header("warning")
            .unwrap()
            .contains("does not count pods")
    );
    node.refuses(
        Method::POST,
        &levers,
        &object("Lever", "b"),
        "exceeded quota",
    )
    .await;

    let mut wide = definition("pumps", "Pump");
    wide["spec"]["scope"] = "Cluster".into();
    node.create(CRDS, &wide).await;
    let pumps = "/apis/example.org/v1/pumps";
    node.refuses(Method::POST, pumps, &object("Pump", "a"), "whole cluster")
        .await;
    assert_eq!(node.get(pumps).await.json()["items"], json!([]));
}
