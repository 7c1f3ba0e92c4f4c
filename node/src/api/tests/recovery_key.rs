//! The recovery key of the federation, and the findings while there is none.

use krake_answers::recovery::{CHECKS, PATH};
use krake_seal::signed::Signer;

use super::rights::object;
use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn users_see_their_own_unencrypted_secrets_until_there_is_a_key() {
    let node = Node::with_users().await;
    let seen = async |user| node.ask_as(user, "GET", CHECKS, &Value::Null).await;
    let (of_admin, of_user) = (seen('f').await.json(), seen('v').await.json());
    assert_eq!(of_admin["findings"], json!([]));
    assert!(of_admin["notes"][0].is_string() && of_user["notes"][0].is_null());

    let secret = json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "db"},
        "stringData": {"password": "swordfish"}});
    for (namespace, name, require) in [
        ("own", "db", "country = DE"),
        ("own", "free", "tier = gold"),
        ("other", "db", "operator = elbe"),
    ] {
        let spec = json!({"placement": {"require": [require]}, "source": {"manifests": [secret]}});
        let mut app = object("Application", name, &spec);
        app["spec"]["source"]["manifests"][0]["metadata"]["name"] = name.into();
        let path = format!("/apis/krake.dev/v1/namespaces/{namespace}/applications");
        node.create(&path, &app).await;
    }
    let named = async |user| seen(user).await.json()["findings"][0]["applications"].clone();
    assert_eq!(named('f').await, json!(["other/db", "own/db"]));
    assert_eq!(named('v').await, json!(["own/db"]));
    assert_eq!(named('n').await, Value::Null);

    let key = json!({"id": Signer::new(&[1; 32]).id()});
    assert_eq!(node.ask_as('f', "POST", PATH, &key).await.status, 200);
    assert_eq!(node.get(PATH).await.json(), key);
    assert_eq!(named('f').await, Value::Null);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_key_replaces_only_the_one_that_its_request_names() {
    let node = Node::with_users().await;
    let [first, second] = [1, 2].map(|seed| Signer::new(&[seed; 32]).id());
    let (own, weak) = (
        node.shared.parts.federation.own,
        NodeId::from_bytes([0; 32]),
    );
    for (id, replaces, status) in [
        (own, None, 400),
        (weak, None, 400),
        (first, None, 200),
        (first, None, 200),
        (second, None, 409),
        (second, Some(first), 200),
    ] {
        let body = json!({"id": id, "replaces": replaces});
        let answer = node.ask_as('f', "POST", PATH, &body).await;
        assert_eq!(answer.status, status, "{body}: {}", answer.text);
    }
}
