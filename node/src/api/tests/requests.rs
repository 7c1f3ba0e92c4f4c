//! What one user does, or could once do, does not reach the others.

use krake_seal::seal::{Draft, Token};
use krake_seal::signed::Signer;

use super::rights::{binding, object};
use super::*;

const OWN: &str = "/apis/krake.dev/v1/namespaces/own/applications";
const BINDINGS: &str = "/apis/rbac.authorization.k8s.io/v1/namespaces/own/rolebindings";

fn with_secret(name: &str, value: &str) -> Value {
    let secret = json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name},
        "stringData": {"password": value}});
    object(
        "Application",
        name,
        &json!({"source": {"manifests": [secret]}}),
    )
}

impl Node {
    async fn watch_with(&self, token: &str) -> Response {
        let request = Request::get(format!("{OWN}?watch=true"));
        let request = request.header(header::AUTHORIZATION, format!("Bearer {token}"));
        let router = router(&self.shared, &Handle::current(), Way::Tcp);
        let answer = router.oneshot(request.body(Body::empty()).unwrap());
        answer.await.unwrap()
    }
}

/// Everything that a watch sends until its end.
async fn rest_of(watch: Response) -> String {
    assert_eq!(watch.status(), 200);
    let all = tokio::time::timeout(LIMIT, watch.into_body().collect()).await;
    String::from_utf8_lossy(&all.expect("it ends").unwrap().to_bytes()).into_owned()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watch_that_shows_secrets_ends_with_the_right_to_them() {
    let node = Node::with_users().await;
    node.create(BINDINGS, &binding("also", "e", "view", true))
        .await;
    let mut watch = node.watch_with(&node.token_of('e')).await;
    node.create(OWN, &with_secret("before", "swordfish")).await;
    let first = watch.body_mut().frame().await.unwrap().unwrap();
    assert!(String::from_utf8_lossy(first.data_ref().unwrap()).contains("swordfish"));
    let rest = tokio::spawn(rest_of(watch));
    let taken = format!("{BINDINGS}/e");
    node.ask(Method::DELETE, &taken, &Value::Null).await;
    node.create(OWN, &with_secret("after", "marlin")).await;
    assert!(!rest.await.unwrap().contains("marlin"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watch_ends_with_its_session_and_with_the_admin_token() {
    let node = Node::with_users().await;
    for token in [&node.token_of('e'), node.token.trim()] {
        let (login, shown) = (Request::post("/v1/session"), json!({"token": token}));
        let session = node.send(Way::Tcp, login, &shown).await.json();
        let session = session["session"].as_str().unwrap();
        let watch = node.watch_with(session).await;
        let logout = Request::delete("/v1/session");
        let logout = logout.header(header::AUTHORIZATION, format!("Bearer {session}"));
        node.send(Way::Tcp, logout, &Value::Null).await;
        rest_of(watch).await;
    }
    let watch = node.watch_with(node.token.trim()).await;
    node.ask(Method::POST, admin_token::PATH, &Value::Null)
        .await;
    rest_of(watch).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_user_gets_only_a_share_of_the_watches() {
    let node = Node::with_users_and(Limits::new(8, 8, 8, 4)).await;
    let mut watches = Vec::new();
    for (user, status) in [('e', 200), ('e', 200), ('e', 429), ('v', 200)] {
        let watch = node.watch_with(&node.token_of(user)).await;
        assert_eq!(watch.status(), status, "{user}");
        watches.push(watch);
    }
    let refusal = watches.remove(2).into_body().collect().await.unwrap();
    assert!(
        String::from_utf8_lossy(&refusal.to_bytes()).contains("its share of this node's watches")
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_tokens_of_a_sealed_namespace_have_one_share() {
    let node = Node::with_users_and(Limits::new(8, 8, 8, 4)).await;
    let (federation, now) = (
        &node.shared.parts.federation,
        krake_node_catalog::clock::now(),
    );
    let (recovery, holder) = (Signer::new(&[9; 32]), federation.seals.own.signer.id());
    let mut draft = Draft::first(&recovery, "own", [0; 32]);
    draft
        .set_holders([("oslo".to_owned(), holder)].into(), [0; 32])
        .unwrap();
    let tokens = [1, 2, 3].map(|number| {
        let text = krake_seal::token::new("own", &holder, [number; 32]);
        let token = Token {
            name: format!("user{number}"),
            role: "admin".to_owned(),
            expires_at: now.plus_millis(600_000),
        };
        draft
            .tokens()
            .insert(krake_access::token::hash(&text), token);
        text
    });
    let added = federation
        .seals
        .add(&federation.catalog, draft.sign(now).unwrap(), [].into());
    added.await.unwrap();
    let mut watches = Vec::new();
    for token in tokens.into_iter().chain([node.token_of('v')]) {
        watches.push(node.watch_with(&token).await);
    }
    assert_eq!(
        Vec::from_iter(watches.iter().map(Response::status)),
        [200, 200, 429, 200]
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn errors_and_warnings_repeat_no_control_characters() {
    let node = Node::start(Limits::default()).await;
    let odd = "a\u{1b}[2J\u{9b}\r";
    let mut app = with_secret(odd, "");
    app["spec"]["placement"] = json!({"spread": {odd: 2}});
    for (path, body) in [(APPS, app.clone()), ("/v1/plan", json!({odd: [app]}))] {
        let answer = node.ask(Method::POST, path, &body).await;
        assert!(
            answer.status.is_client_error() && answer.text.contains("[2J"),
            "{}",
            answer.text
        );
        let as_json = ["\\u001b", "\u{9b}"];
        assert!(
            !as_json.iter().any(|one| answer.text.contains(one)),
            "{}",
            answer.text
        );
    }
    let mut app = with_secret("db", "");
    app[odd] = 1.into();
    let path = format!("{APPS}?fieldValidation=Warn");
    let answer = node.ask(Method::POST, &path, &app).await;
    assert!(answer.header("warning").unwrap().contains("[2J"));
}
