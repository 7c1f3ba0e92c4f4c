//! A plan says what its writes would do, and an answer says what its caller may not list.

use krake_model::NodeId;

use super::apart::{app, apps};
use super::plain::{core, deployment};
use super::rights::object;
use super::*;

fn web(name: &str, replicas: u32) -> Value {
    let mut web = app(name, &[deployment(name, replicas)]);
    web["metadata"]["namespace"] = "own".into();
    web
}

impl Node {
    async fn plan_of(&self, applications: &[Value]) -> Answered {
        let body = json!({"applications": applications});
        self.ask(Method::POST, "/v1/plan", &body).await
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_applications_of_a_plan_share_their_quota() {
    let node = Node::start(Limits::default()).await;
    let quota = core(
        "ResourceQuota",
        "few",
        "spec",
        &json!({"hard": {"pods": "3"}}),
    );
    node.create("/api/v1/namespaces/own/resourcequotas", &quota)
        .await;
    node.create(&apps("own"), &web("old", 1)).await;
    let fitting = node.plan_of(&[web("old", 2), web("new", 1)]).await;
    assert_eq!(fitting.status, 200, "{}", fitting.text);
    let refused = node.plan_of(&[web("old", 2), web("new", 2)]).await;
    refused.is_problem(403, "krake::forbidden");
    let detail = refused.json()["detail"].to_string();
    assert!(
        detail.contains("own/new") && detail.contains("exceeded quota"),
        "{detail}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_plan_names_a_misspelt_field_of_a_manifest() {
    let node = Node::start(Limits::default()).await;
    let mut typo = web("web", 1);
    let correct = node.plan_of(std::slice::from_ref(&typo)).await;
    assert_eq!(correct.status, 200, "{}", correct.text);
    assert!(!correct.text.contains("unknown field"), "{}", correct.text);
    typo["spec"]["source"]["manifests"][0]["spec"]["replicaz"] = 2.into();
    let warnings = node.plan_of(&[typo]).await.json()["warnings"].to_string();
    assert!(
        warnings.contains("spec.replicaz") && warnings.contains("`replicas`"),
        "{warnings}"
    );
}

/// The dashboard relies on this for an application that its plan has shown as new.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_apply_with_an_impossible_version_creates_and_never_replaces() {
    let node = Node::start(Limits::default()).await;
    for (replicas, status) in [(1, 201), (2, 409)] {
        let mut web = web("web", replicas);
        web["metadata"]["resourceVersion"] = "1".into();
        let request = Request::patch(format!("{}/web?fieldManager=krakectl", apps("own")))
            .header(header::CONTENT_TYPE, "application/apply-patch+yaml");
        let answer = node.send(Way::Socket, request, &web).await;
        assert_eq!(answer.status, status, "{}", answer.text);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_simulation_and_a_report_say_which_permission_is_missing() {
    let node = Node::with_users().await;
    let site = object("Site", "own", &json!({"node": NodeId::from_bytes([7; 32])}));
    let key = records::object_key("sites", "", "own");
    let write = vec![put(key, records::write(&site), Expect::Any)];
    let catalog = &node.shared.parts.federation.catalog;
    catalog.propose(GroupId::META, write).await.unwrap();
    catalog.catch_up(&[GroupId::META]).await.unwrap();
    for (method, path, body) in [
        ("POST", "/v1/simulate", json!({})),
        ("GET", "/v1/report", Value::Null),
    ] {
        let ask = async |user| node.ask_as(user, method, path, &body).await;
        ask('n').await.is_problem(403, "krake::forbidden");
        for (user, limit) in [('v', "in the namespace own"), ('s', "at the site own")] {
            let answer = ask(user).await;
            let warning = answer.header("warning").unwrap_or_default();
            assert!(warning.contains(limit), "{user} {path}: {}", answer.text);
        }
        let whole = ask('f').await;
        assert_eq!(
            (whole.status.as_u16(), whole.header("warning")),
            (200, None)
        );
    }
}
