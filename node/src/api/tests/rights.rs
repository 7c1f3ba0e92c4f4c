//! Every route and kind, for every built-in role, on own and on others' objects.

use std::collections::BTreeSet;

use jsonwebtoken::{Algorithm, EncodingKey, Header};
use krake_access::token;
use krake_node_catalog::kinds;

use super::*;

const RBAC: &str = "/apis/rbac.authorization.k8s.io/v1";
const KRAKE: &str = "/apis/krake.dev/v1";
const NEVER: &str = "2100-01-01T00:00:00Z";
/// A letter for each user, and its role: in the namespace `own`, or else everywhere.
const USERS: [(char, &str, bool); 6] = [
    ('n', "basic-user", false),
    ('v', "view", true),
    ('e', "edit", true),
    ('a', "admin", true),
    ('s', "site-operator:own", false),
    ('f', "federation-admin", false),
];
const ALL: &str = "nveasf";

/// Each route, a method, and who may use it for what is named `own`. For other names, only `f` may.
pub(super) const ROUTES: &[(&str, &str, &str)] = &[
    ("/livez", "GET", ALL),
    ("/livez/ping", "GET", ALL),
    ("/healthz", "GET", ALL),
    ("/readyz", "GET", ALL),
    (problems::PATH, "GET", ALL),
    (ENTRANCE_PATH, "GET", ALL),
    ("/ui", "GET", ALL),
    ("/ui/", "GET", ALL),
    ("/ui/{*path}", "GET", ALL),
    ("/v1/session", "POST", ALL),
    ("/v1/session", "DELETE", ALL),
    ("/v1/session/openid", "POST", ALL),
    ("/v1/session/tickets", "POST", ALL),
    (events::PATH, "HEAD", ALL),
    ("/v1/manifests", "POST", ALL),
    ("/v1/status", "GET", ALL),
    ("/v1/whoami", "GET", ALL),
    ("/v1/plan", "POST", ALL),
    ("/v1/simulate", "POST", ALL),
    (WHY, "GET", "veaf"),
    (work::LIST, "GET", "veaf"),
    (work::ONE, "GET", "veaf"),
    (REVISIONS, "GET", "veaf"),
    (REVISIONS, "POST", "eaf"),
    (TRAFFIC, "GET", "veaf"),
    (crate::api::secrets::removal::PATH, "POST", "eaf"),
    // The site of `s` does not exist here, so that user may list no applications.
    (savings::PATH, "GET", "veaf"),
    (site_jobs::PATH, "GET", ALL),
    (savings::OF_SITE, "GET", ALL),
    (seals::PATH, "GET", "veaf"),
    (seals::PATH, "POST", "af"),
    (seals::PATH, "PATCH", "af"),
    (seals::CHECK, "POST", "af"),
    (seals::RESTORED, "POST", "af"),
    ("/v1/upgrade/finish", "POST", "f"),
    ("/v1/operators", "POST", "f"),
    ("/v1/recovery-key", "GET", "f"),
    ("/v1/recovery-key", "POST", "f"),
    ("/v1/recovery-key/use", "POST", "f"),
    ("/v1/checks/secrets", "GET", ALL),
    (LEAVING, "DELETE", "sf"),
    (crate::api::stakes::PATH, "GET", "sf"),
    (crate::api::tenancy::PATH, "GET", "sf"),
    ("/v1/checks", "GET", "sf"),
    ("/v1/consensus", "GET", "sf"),
    ("/v1/consensus/peers", "GET", "sf"),
    ("/metrics", "GET", "sf"),
    ("/v1/gateways", "GET", "f"),
    ("/v1/gateways/{backend}", "POST", "f"),
    ("/v1/gateways/{backend}", "DELETE", "f"),
    ("/v1/audit", "GET", "f"),
    ("/v1/tokens", "GET", "f"),
    ("/v1/tokens", "POST", "f"),
    ("/v1/tokens/{id}", "DELETE", "f"),
    ("/v1/consensus/groups/{group}/transfer", "POST", "f"),
    (backup::PATH, "GET", "f"),
    (krake_catalog_client::protocol::PATH, "GET", "f"),
];

/// Each kind, and who may list, get, create, and change or delete its objects in or named `own`.
const KINDS: [(&str, [&str; 4]); 36] = [
    ("volumes", ["veaf", "veaf", "eaf", "eaf"]),
    ("applications", ["veaf", "veaf", "eaf", "eaf"]),
    ("placements", ["veaf", "veaf", "f", "f"]),
    ("events", ["veaf", "veaf", "f", "f"]),
    ("pods", ["veaf", "veaf", "eaf", "eaf"]),
    ("configmaps", ["veaf", "veaf", "eaf", "eaf"]),
    ("persistentvolumeclaims", ["veaf", "veaf", "eaf", "eaf"]),
    ("secrets", ["eaf"; 4]),
    ("podtemplates", ["veaf", "veaf", "eaf", "eaf"]),
    ("services", ["veaf", "veaf", "eaf", "eaf"]),
    ("serviceaccounts", ["veaf", "veaf", "eaf", "eaf"]),
    ("daemonsets", ["veaf", "veaf", "eaf", "eaf"]),
    ("deployments", ["veaf", "veaf", "eaf", "eaf"]),
    ("statefulsets", ["veaf", "veaf", "eaf", "eaf"]),
    ("horizontalpodautoscalers", ["veaf", "veaf", "eaf", "eaf"]),
    ("cronjobs", ["veaf", "veaf", "eaf", "eaf"]),
    ("jobs", ["veaf", "veaf", "eaf", "eaf"]),
    ("ingresses", ["veaf", "veaf", "eaf", "eaf"]),
    ("networkpolicies", ["veaf", "veaf", "eaf", "eaf"]),
    ("poddisruptionbudgets", ["veaf", "veaf", "eaf", "eaf"]),
    ("replicasets", ["veaf", "veaf", "f", "f"]),
    ("controllerrevisions", ["veaf", "veaf", "f", "f"]),
    ("resourcequotas", ["veaf", "veaf", "f", "f"]),
    ("limitranges", ["veaf", "veaf", "f", "f"]),
    ("roles", ["af"; 4]),
    ("rolebindings", ["af"; 4]),
    ("namespaces", ["f", "veaf", "f", "f"]),
    ("sites", [ALL, ALL, "f", "sf"]),
    ("nodes", [ALL, ALL, "f", "f"]),
    ("metrics", [ALL, ALL, "f", "f"]),
    ("placementdefaults", [ALL, ALL, "f", "f"]),
    ("customresourcedefinitions", [ALL, ALL, "f", "f"]),
    ("users", ["f"; 4]),
    ("issuers", ["f"; 4]),
    ("clusterroles", ["f"; 4]),
    ("clusterrolebindings", ["f"; 4]),
];

pub(super) fn binding(name: &str, user: &str, role: &str, is_namespaced: bool) -> Value {
    let kind = ["ClusterRoleBinding", "RoleBinding"][usize::from(is_namespaced)];
    json!({"apiVersion": "rbac.authorization.k8s.io/v1", "kind": kind, "metadata": {"name": name},
        "roleRef": {"kind": "ClusterRole", "name": role},
        "subjects": [{"kind": "User", "name": user}]})
}

pub(super) fn object(kind: &str, name: &str, spec: &Value) -> Value {
    json!({"apiVersion": "krake.dev/v1", "kind": kind, "metadata": {"name": name}, "spec": spec})
}

impl Node {
    pub(super) fn token_of(&self, user: char) -> String {
        let id = self.shared.parts.federation.genesis.federation_id();
        token::new(&id.unwrap().to_string(), [user as u8; _])
    }

    pub(super) async fn create(&self, path: &str, object: &Value) {
        let answer = self.ask(Method::POST, path, object).await;
        assert_eq!(answer.status, 201, "{}", answer.text);
    }

    pub(super) async fn ask_as(
        &self,
        user: char,
        method: &str,
        path: &str,
        body: &Value,
    ) -> Answered {
        let token = format!("bearer {}", self.token_of(user));
        let request = Request::builder().method(method).uri(path);
        self.send(Way::Tcp, request.header(header::AUTHORIZATION, token), body)
            .await
    }

    pub(super) async fn with_users() -> Self {
        Self::with_users_and(Limits::default()).await
    }

    pub(super) async fn with_users_and(limits: Limits) -> Self {
        let node = Self::start(limits).await;
        for (user, role, is_namespaced) in USERS {
            let (name, hash) = (user.to_string(), token::hash(&node.token_of(user)));
            let spec = json!({"tokens": [{"hash": hash, "expiresAt": NEVER}]});
            node.create(&format!("{KRAKE}/users"), &object("User", &name, &spec))
                .await;
            let path = ["clusterrolebindings", "namespaces/own/rolebindings"];
            let path = format!("{RBAC}/{}", path[usize::from(is_namespaced)]);
            node.create(&path, &binding(&name, &name, role, is_namespaced))
                .await;
        }
        node.until_answer(&node.token_of('f'), "/v1/audit", 200)
            .await;
        node
    }

    pub(super) async fn until_answer(&self, token: &str, path: &str, status: u16) -> Answered {
        let waited = async {
            loop {
                match self.get_with(token, path).await {
                    answer if answer.status == status => return answer,
                    _ => tokio::time::sleep(Duration::from_millis(10)).await,
                }
            }
        };
        tokio::time::timeout(LIMIT, waited).await.expect(path)
    }

    /// The letters of the users whom the rights let pass.
    async fn who_may(&self, method: &str, path: &str) -> String {
        let mut allowed = String::new();
        for (user, ..) in USERS {
            let answer = self.ask_as(user, method, path, &Value::Null).await;
            assert_ne!(answer.status, 401, "{}", answer.text);
            if !(answer.status == 403 && answer.text.contains(&format!("User \\\"{user}\\\""))) {
                allowed.push(user);
            }
        }
        allowed
    }
}

/// Who may do it with the objects of others, given who may with own ones.
fn on_others(own: &str) -> &str {
    if own == ALL { ALL } else { "f" }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_route_has_a_row_and_lets_pass_whom_it_names() {
    let served = open_routes().into_iter().chain(guarded_routes(Way::Tcp));
    let served = served.map(|(path, _)| path);
    let served: BTreeSet<_> = served
        .chain([krake_catalog_client::protocol::PATH])
        .collect();
    assert_eq!(served, ROUTES.iter().map(|row| row.0).collect());
    let node = Node::with_users().await;
    for (route, method, allowed) in ROUTES.iter().copied() {
        for (name, allowed) in [("own", allowed), ("other", on_others(allowed))] {
            let parts = route.split('/');
            let parts = parts.map(|part| if part.starts_with('{') { name } else { part });
            let path = parts.collect::<Vec<_>>().join("/");
            if name == "own" || path != route {
                assert_eq!(
                    node.who_may(method, &path).await,
                    allowed,
                    "{method} {path}"
                );
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_kind_has_a_row_and_lets_pass_whom_it_names() {
    let node = Node::with_users().await;
    let mut bases = vec![(String::new(), "/api/v1".to_owned())];
    let described = krake_model::kinds::KINDS.iter().map(|kind| kind.group);
    let described: BTreeSet<&str> = described.collect();
    for group in node.get("/apis").await.json()["groups"].as_array().unwrap() {
        let name = group["name"].as_str().unwrap();
        let version = group["preferredVersion"]["groupVersion"].as_str().unwrap();
        if described.contains(name) {
            bases.push((name.to_owned(), format!("/apis/{version}")));
        }
    }
    let mut untested: BTreeSet<&str> = KINDS.iter().map(|row| row.0).collect();
    for (group, base) in &bases {
        let base = base.as_str();
        for kind in node.get(base).await.json()["resources"].as_array().unwrap() {
            let plural = kind["name"].as_str().unwrap();
            if plural.contains('/') {
                continue;
            }
            if kinds::plain::referred().any(|(one, _)| one.group == *group && one.plural == plural)
            {
                let path = format!("{base}/{plural}");
                let listed = node.ask_as('n', "GET", &path, &Value::Null).await;
                match plural.starts_with("endpoint") {
                    true => listed.is_status(403, "Forbidden"),
                    false => assert_eq!(listed.json()["items"], json!([]), "{}", listed.text),
                }
                let answer = node.ask_as('n', "POST", &path, &Value::Null).await;
                assert!(answer.text.contains("krakectl apply"), "{}", answer.text);
                continue;
            }
            untested.remove(plural);
            let row = KINDS.iter().find(|row| row.0 == plural);
            let [list, get, create, change] = row.unwrap_or_else(|| panic!("no row: {plural}")).1;
            for name in ["own", "other"] {
                let all = match kind["namespaced"] == true {
                    true => format!("{base}/namespaces/{name}/{plural}"),
                    false => format!("{base}/{plural}"),
                };
                let one = format!("{all}/{name}");
                for (method, path, allowed) in [
                    ("GET", &all, list),
                    ("GET", &format!("{all}?watch=true&resourceVersion=x"), list),
                    ("GET", &one, get),
                    ("POST", &all, create),
                    ("PUT", &one, change),
                    ("PATCH", &one, change),
                    ("DELETE", &one, change),
                ] {
                    if plural == "pods" && path.contains("watch") {
                        continue;
                    }
                    // An administrator passes this right on to pods. The node refuses the write.
                    let tells = plural == "events"
                        && !base.contains("krake.dev")
                        && ["POST", "PUT", "PATCH"].contains(&method);
                    let allowed = if tells { "af" } else { allowed };
                    let allowed = if name == "own" {
                        allowed
                    } else {
                        on_others(allowed)
                    };
                    assert_eq!(node.who_may(method, path).await, allowed, "{method} {path}");
                }
            }
            // A selector does not turn a list of all namespaces into one that is allowed.
            if kind["namespaced"] == true {
                let path = format!("{base}/{plural}?fieldSelector=metadata.namespace%3Down");
                assert_eq!(node.who_may("GET", &path).await, "f", "{path}");
            }
        }
    }
    assert!(untested.is_empty(), "not served: {untested:?}");
    let shell = ["exec", "attach", "portforward"].map(|part| (part, "eaf"));
    for (part, allowed) in shell.into_iter().chain([("log", "veaf")]) {
        for (name, allowed) in [("own", allowed), ("other", "f")] {
            let path = format!("/api/v1/namespaces/{name}/pods/web/{part}");
            assert_eq!(node.who_may("GET", &path).await, allowed, "{path}");
        }
    }
    for (site, allowed) in [("own", "sf"), ("other", "f")] {
        let path = format!("{KRAKE}/applications?fieldSelector=status.copies.site%3D{site}");
        assert_eq!(node.who_may("GET", &path).await, allowed, "{path}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn secrets_need_their_own_right_and_the_audit_says_who_wrote() {
    let node = Node::with_users().await;
    let apps = format!("{KRAKE}/namespaces/own/applications");
    let secret = json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "db"},
        "stringData": {"password": "swordfish"}});
    let mut app = object(
        "Application",
        "db",
        &json!({"source": {"manifests": [secret]}}),
    );
    let copy = "kubectl.kubernetes.io/last-applied-configuration";
    app["metadata"]["annotations"] = json!({copy: app.to_string()});
    assert_eq!(node.ask_as('v', "POST", &apps, &app).await.status, 403);
    let created = node.ask_as('e', "POST", &apps, &app).await;
    let annotations = &created.json()["metadata"]["annotations"];
    assert_eq!(annotations["krake.dev/created-by"], "e", "{}", created.text);
    let watch = format!("{apps}?watch=true&timeoutSeconds=1");
    for path in [
        &apps,
        &format!("{apps}/db"),
        &format!("{apps}/db/status"),
        &watch,
    ] {
        let seen = node.ask_as('v', "GET", path, &Value::Null).await.text;
        assert!(
            seen.contains("password") && !seen.contains("swordfish"),
            "{seen}"
        );
    }
    let seen = node.ask_as('e', "GET", &apps, &Value::Null).await.text;
    assert!(seen.contains("swordfish"), "{seen}");

    node.shared.parts.trail.flush().await;
    for (query, user) in [("user=e", "e"), ("verdict=refused&user=v", "v")] {
        let path = format!("/v1/audit?namespace=own&{query}");
        let record = &node.get(&path).await.json()["records"][0];
        let told = ["user", "verb", "resource", "site"].map(|field| record[field].clone());
        assert_eq!(told, [user, "create", "applications", "oslo"]);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_report_has_only_the_namespaces_that_its_user_may_list() {
    let node = Node::with_users().await;
    let from = krake_node_catalog::clock::now().as_millis() - 600_000;
    let day = json!({"place": "oslo", "start": from - from % 86_400_000, "hour": 3_600_000,
        "watts": {}, "spans": [[from, from + 300_000]], "metrics": {}});
    let run = |namespace: &str, number| {
        let run = json!({"uid": uuid::Uuid::from_u128(number), "place": "oslo", "first": "oslo",
            "app": {"namespace": namespace, "name": "shop"}, "from": from, "size": {}});
        (
            format!("{}{namespace}/shop/0/oslo", records::SAVINGS_RUNS),
            run,
        )
    };
    let day = (format!("{}oslo/0", records::SAVINGS_DAYS), day);
    let writes = [day, run("own", 1), run("other", 2)];
    let writes = writes.map(|(key, value)| put(key, records::write(&value), Expect::Any));
    let catalog = &node.shared.parts.federation.catalog;
    let written = catalog.propose(GroupId::of_shard(0), writes.into());
    written.await.unwrap();
    for (user, sees) in [('n', [false; 2]), ('v', [true, false]), ('f', [true; 2])] {
        for path in ["/v1/report", "/v1/report?format=csv"] {
            let text = node.ask_as(user, "GET", path, &Value::Null).await.text;
            let seen = ["own/shop", "other/shop"].map(|app| text.contains(app));
            assert_eq!(seen, sees, "{user}: {text}");
        }
    }
    assert_eq!(
        node.who_may("GET", "/v1/report?namespace=own").await,
        "veaf"
    );
    assert_eq!(node.who_may("GET", "/v1/report?namespace=other").await, "f");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nobody_gives_a_right_that_they_do_not_have() {
    let node = Node::with_users().await;
    let bindings = format!("{RBAC}/namespaces/own/rolebindings");
    for (role, status) in [("edit", 201), ("federation-admin", 403), ("later", 403)] {
        let asked = binding(role, "n", role, true);
        let answer = node.ask_as('a', "POST", &bindings, &asked).await;
        assert_eq!(answer.status, status, "{}", answer.text);
    }
    let role = json!({"apiVersion": "rbac.authorization.k8s.io/v1", "kind": "Role",
        "metadata": {"name": "more"},
        "rules": [{"apiGroups": [""], "resources": ["resourcequotas"], "verbs": ["delete"]}]});
    let roles = format!("{RBAC}/namespaces/own/roles");
    let answer = node.ask_as('a', "POST", &roles, &role).await;
    assert!(
        answer.text.contains("cannot give a right"),
        "{}",
        answer.text
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn bad_tokens_are_told_apart_and_a_revoked_one_ends_its_watch() {
    let node = Node::with_users().await;
    let spec = json!({"tokens": [
        {"hash": token::hash(&node.token_of('x')), "expiresAt": "2020-01-01T00:00:00Z"}]});
    node.create(&format!("{KRAKE}/users"), &object("User", "x", &spec))
        .await;
    let watch = format!("{KRAKE}/namespaces/own/applications?watch=true");
    let request = Request::get(watch);
    let request = request.header(
        header::AUTHORIZATION,
        format!("Bearer {}", node.token_of('v')),
    );
    let router = router(&node.shared, &Handle::current(), Way::Tcp);
    let watch = router.oneshot(request.body(Body::empty()).unwrap()).await;
    let user = format!("{KRAKE}/users/v");
    assert_eq!(
        node.ask(Method::DELETE, &user, &Value::Null).await.status,
        200
    );
    let ended = tokio::time::timeout(LIMIT, watch.unwrap().into_body().collect());
    ended.await.unwrap().unwrap();
    for (token, why) in [
        (node.token_of('v'), "revoked"),
        (node.token_of('x'), "expired at 2020"),
        (node.token_of('e')[..30].to_owned(), "damaged"),
        (token::new(&"0".repeat(32), [1; _]), "another federation"),
    ] {
        let answer = node.until_answer(&token, "/v1/whoami", 401).await;
        assert!(answer.text.contains(why), "{}", answer.text);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_paths_that_client_libraries_use_need_no_further_right() {
    let node = Node::with_users().await;
    assert_eq!(
        node.ask_as('n', "GET", "/version/", &Value::Null)
            .await
            .status,
        200
    );
    let status = "/api/v1/namespaces/own/pods/web/status";
    assert_eq!(node.who_may("GET", status).await, "veaf");
    assert_eq!(
        node.ask_as('v', "GET", status, &Value::Null).await.status,
        404
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_id_token_needs_the_right_issuer_audience_key_and_time_but_no_running_provider() {
    use base64::Engine as _;

    let node = Node::start(Limits::default()).await;
    let key = || rcgen::KeyPair::generate_for(&rcgen::PKCS_ED25519).unwrap();
    let (own, other) = (key(), key());
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let public = base64::prelude::BASE64_URL_SAFE_NO_PAD.encode(own.public_key_raw());
    let answer = json!({"issuer": url, "jwks_uri": format!("{url}/keys"),
        "keys": [{"kty": "OKP", "crv": "Ed25519", "kid": "one", "x": public}]});
    let provider = Router::new().fallback(async move || axum::Json(answer));
    let provider = tokio::spawn(axum::serve(listener, provider).into_future());
    let spec = json!({"oidc": {"url": url, "clientId": "krake", "groupsClaim": "realm.roles"}});
    node.create(
        &format!("{KRAKE}/issuers"),
        &object("Issuer", "campus", &spec),
    )
    .await;
    let token = |key: &rcgen::KeyPair, claim: &str, value: Value| {
        let mut claims =
            json!({"iss": url, "aud": "krake", "sub": "anna", "exp": 4_000_000_000_u64});
        claims[claim] = value;
        let header = Header {
            kid: Some("one".to_owned()),
            ..Header::new(Algorithm::EdDSA)
        };
        let key = EncodingKey::from_ed_der(&key.serialize_der());
        jsonwebtoken::encode(&header, &claims, &key).unwrap()
    };
    let good = token(&own, "realm", json!({"roles": ["lab"]}));
    let unbound = node.until_answer(&good, "/v1/status", 403).await;
    assert!(unbound.text.contains("has no role"), "{}", unbound.text);
    for user in ["anna", "ben"] {
        let bound = binding(user, &format!("campus:{user}"), "basic-user", false);
        node.create(
            "/apis/rbac.authorization.k8s.io/v1/clusterrolebindings",
            &bound,
        )
        .await;
    }
    let seen = node.until_answer(&good, "/v1/whoami", 200).await.json();
    assert_eq!(
        [&seen["name"], &seen["groups"][0]],
        ["campus:anna", "campus:lab"]
    );
    let checks = async || node.get("/v1/checks").await.text;
    assert!(!checks().await.contains("issuer campus"));
    provider.abort();
    until("doctor names the issuer", async || {
        checks().await.contains("issuer campus").then_some(())
    })
    .await;
    let unseen = token(&own, "sub", json!("ben"));
    assert_eq!(node.get_with(&unseen, "/v1/whoami").await.status, 200);
    for (bad, why) in [
        (
            token(&own, "iss", json!("https://elsewhere.invalid")),
            "elsewhere.invalid",
        ),
        (token(&own, "aud", json!("other")), "krake"),
        (token(&own, "exp", json!(1000)), "expired"),
        (token(&other, "sub", json!("anna")), "has not signed"),
    ] {
        let answer = node.get_with(&bad, "/v1/whoami").await;
        assert!(
            answer.status == 401 && answer.text.contains(why),
            "{}",
            answer.text
        );
    }
}
