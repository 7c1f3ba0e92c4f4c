//! A socket that is limited to its own site.

use super::rights::ROUTES;
use super::*;

const SITES: &str = "/apis/krake.dev/v1/sites";

impl Node {
    async fn at_socket(&self, token: &str, method: &str, path: &str, body: &Value) -> Answered {
        let request = Request::builder().method(method).uri(path);
        let request = request.header(header::AUTHORIZATION, format!("Bearer {token}"));
        self.send(Way::Socket, request, body).await
    }

    async fn limit(&self, token: &str, limited: bool) -> Answered {
        let body = json!({"limited": limited});
        self.at_socket(token, "POST", "/v1/operators", &body).await
    }

    async fn is_refused(&self, method: &str, path: &str) -> bool {
        let answer = self.at_socket("", method, path, &Value::Null).await;
        answer.status == 403 && answer.text.contains("limits each socket")
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_limited_socket_has_the_rights_to_its_site_and_to_its_node() {
    let node = Node::with_users().await;
    assert_eq!(node.limit(&node.token_of('f'), true).await.status, 200);
    let of_node = ["/v1/gateways", "/v1/gateways/{backend}", backup::PATH];
    for (route, method, allowed) in ROUTES.iter().copied() {
        let parts = route.split('/');
        let parts = parts.map(|part| if part.starts_with('{') { "oslo" } else { part });
        let path = parts.collect::<Vec<_>>().join("/");
        // Unlike the site of the user `s`, that of the socket exists, and so has a report.
        let may = allowed.contains('s') || of_node.contains(&route) || route == savings::PATH;
        assert_eq!(
            node.is_refused(method, &path).await,
            !may,
            "{method} {path}"
        );
    }
    let at = |field: &str, site: &str| {
        format!("/apis/krake.dev/v1/applications?fieldSelector=status.{field}%3D{site}")
    };
    for (method, path, may) in [
        ("POST", "/v1/admin-token", false),
        ("POST", "/v1/adoptions/shop", false),
        ("POST", "/v1/metrics", true),
        ("PATCH", &format!("{SITES}/oslo"), true),
        ("PATCH", &format!("{SITES}/lund"), false),
        ("DELETE", &format!("{SITES}/lund"), false),
        ("GET", &at("copies.site", "oslo"), true),
        ("GET", &at("standby.site", "oslo"), true),
        ("GET", &at("transfer.from", "oslo"), true),
        ("GET", &at("standby.site", "lund"), false),
        (
            "GET",
            "/apis/krake.dev/v1/volumes?fieldSelector=spec.site%3Doslo",
            true,
        ),
        (
            "GET",
            "/apis/krake.dev/v1/volumes?fieldSelector=spec.site%3Dlund",
            false,
        ),
        ("GET", APPS, false),
        ("POST", APPS, false),
        ("POST", "/apis/krake.dev/v1/users", false),
        ("GET", "/api/v1/namespaces/default/secrets", false),
        ("GET", "/api/v1/namespaces/default/pods/web/exec", false),
    ] {
        assert_eq!(node.is_refused(method, path).await, !may, "{method} {path}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_limit_needs_a_login_and_takes_the_rights_of_open_watches_and_sessions() {
    let node = Node::with_users().await;
    assert!(
        node.limit("", true)
            .await
            .text
            .contains("administrator's login")
    );
    assert_eq!(node.limit(&node.token_of('s'), true).await.status, 403);
    // Without the limit, a token at the socket does not count.
    assert_eq!(
        node.at_socket("old", "GET", APPS, &Value::Null)
            .await
            .status,
        200
    );
    let access = &node.shared.parts.access;
    let operator = access.operator("krake:operator:oslo".to_owned()).principal;
    let session = access.begin_session(krake_login::sessions::Credential::Operator(operator));
    let session = session.await.unwrap();
    assert_eq!(node.get_with(&session, APPS).await.status, 200);
    let watch = Request::get(format!("{APPS}?watch=true")).body(Body::empty());
    let router = router(&node.shared, &Handle::current(), Way::Socket);
    let watch = router.oneshot(watch.unwrap()).await.unwrap();
    assert!(!node.get("/v1/checks").await.text.contains("admin.token"));

    let limited = node.limit(node.token.trim(), true).await;
    assert_eq!(
        limited.json()["administrators"],
        json!(["f"]),
        "{}",
        limited.text
    );
    let ended = tokio::time::timeout(LIMIT, watch.into_body().collect());
    ended.await.unwrap().unwrap();
    assert_eq!(node.get_with(&session, APPS).await.status, 403);
    assert_eq!(node.limit("", false).await.status, 403);
    assert!(node.get("/v1/checks").await.text.contains("admin.token"));
    let admin = node.token_of('f');
    let replaced = node
        .at_socket(&admin, "POST", "/v1/admin-token", &Value::Null)
        .await;
    assert_eq!(replaced.status, 200, "{}", replaced.text);
    access.catch_up().await;
    assert!(!node.get("/v1/checks").await.text.contains("admin.token"));

    assert_eq!(node.limit(&admin, false).await.status, 200);
    assert_eq!(node.get(APPS).await.status, 200);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn by_default_only_the_socket_of_the_founder_has_all_permissions() {
    let node = Node::with_users().await;
    let directory = node.shared.parts.access.directory();
    let is_limited = |site| directory.limits(&krake_access::identity::operator_of(site));
    assert_eq!((is_limited("oslo"), is_limited("bergen")), (false, true));
    assert!(!node.is_refused("GET", "/v1/tokens").await);
}
