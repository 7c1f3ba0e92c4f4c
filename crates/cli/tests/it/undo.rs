//! `rollout undo`, which the node carries out.

use std::sync::Arc;

use axum::Json;
use axum::body::Body;
use axum::extract::Request;
use axum::http::StatusCode;
use axum::routing::{MethodRouter, get};
use serde_json::{Value, json};

use super::federation::{self, Federation, Krakectl, Node, app};

const UNDO: &[&str] = &["rollout", "undo", "shop"];
const DONE: &str = "application.krake.dev/shop rolled back to revision 1\n";

fn manifests(value: &str) -> Value {
    json!([{"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "shop"}, "data": {"key": value}}])
}

/// The history of `shop`, whose revisions have these values.
fn history(values: &[&str]) -> Json<Value> {
    let revisions = values.iter().zip(1..).map(|(value, number)| {
        json!({"number": number, "createdAt": "", "changedBy": "", "changeCause": "", "hidden": false,
            "lastReady": false, "manifests": manifests(value), "overrides": [], "expose": []})
    });
    Json(json!({"revisions": Vec::from_iter(revisions)}))
}

fn listing() -> MethodRouter {
    get(async || history(&["old", "value"]))
}

/// A node that has `shop`, and answers at the path of its history in this way.
fn node(federation: &Federation, revisions: MethodRouter) -> (Node, Krakectl) {
    let path = "/v1/revisions/default/shop";
    let node = federation.serve("oslo", |router| router.route(path, revisions));
    let krakectl = Krakectl::new(&[&node.address]);
    krakectl.feed(&["apply", "-f", "-"], &app("shop")).ok();
    (node, krakectl)
}

fn stored(federation: &Federation) -> Value {
    federation.app("shop").unwrap()["spec"]["source"]["manifests"].clone()
}

#[test]
fn the_node_undoes_and_krakectl_writes_nothing() {
    let federation = Federation::new();
    let undoes = async |Json(body): Json<Value>| assert_eq!(body, json!({"revision": 1}));
    let (_node, krakectl) = node(&federation, listing().post(undoes));
    assert_eq!(krakectl.run(UNDO).ok().stdout, DONE);
    assert_eq!(stored(&federation), manifests("value"));
}

#[test]
fn a_refusal_of_the_node_is_final() {
    let federation = Federation::new();
    let refuses = async || {
        (
            StatusCode::FORBIDDEN,
            Json(json!({"code": "krake::forbidden"})),
        )
    };
    let (_node, krakectl) = node(&federation, listing().post(refuses));
    krakectl.run(UNDO).failed(5, "forbidden");
    assert_eq!(stored(&federation), manifests("value"));
}

#[test]
fn an_undo_whose_answer_was_lost_is_not_done_twice() {
    let federation = Federation::new();
    let (undone, service) = (
        Arc::new(std::sync::OnceLock::new()),
        Arc::clone(&federation.service),
    );
    let seen = Arc::clone(&undone);
    let lists = async move || match seen.get() {
        None => history(&["old", "value"]),
        Some(()) => history(&["old", "value", "old"]),
    };
    let undoes = async move |Json(body): Json<Value>| {
        if undone.set(()).is_err() {
            let is_conditional = body["metadata"]["resourceVersion"].is_string();
            return [StatusCode::NOT_FOUND, StatusCode::CONFLICT][usize::from(is_conditional)];
        }
        let patch = json!({"spec": {"source": {"manifests": manifests("old")}}});
        let request = Request::patch("/apis/krake.dev/v1/namespaces/default/applications/shop")
            .header("content-type", "application/merge-patch+json");
        let request = request.body(Body::from(patch.to_string())).unwrap();
        service.handle(request).await.status()
    };
    let (node, krakectl) = node(&federation, get(lists).post(undoes));
    let losing = federation::loses_one_answer(&node.address, "POST");
    assert_eq!(
        Krakectl::new(&[&losing, &node.address])
            .run(UNDO)
            .ok()
            .stdout,
        DONE
    );
    assert_eq!(stored(&federation), manifests("old"));
    krakectl.feed(&["apply", "-f", "-"], &app("shop")).ok();
}
