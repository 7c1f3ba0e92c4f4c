//! The dashboard's files, sessions and stream.

use std::collections::BTreeSet;

use axum::body::BodyDataStream;

use super::rights::{binding, object};
use super::*;

const KRAKE: &str = "/apis/krake.dev/v1";
const BINDINGS: &str = "/apis/rbac.authorization.k8s.io/v1/namespaces/other/rolebindings";

struct Events {
    body: BodyDataStream,
    id: String,
}

impl Events {
    async fn next(&mut self) -> Option<Value> {
        let mut text = Vec::new();
        while !text.ends_with(b"\n\n") {
            let part = tokio::time::timeout(LIMIT, self.body.next()).await.unwrap();
            text.extend(part?.unwrap());
        }
        let text = String::from_utf8(text).unwrap();
        let (id, data) = text
            .strip_prefix("id: ")
            .unwrap()
            .split_once("\ndata: ")
            .unwrap();
        id.clone_into(&mut self.id);
        Some(serde_json::from_str(data).unwrap())
    }

    /// The next event with this part.
    async fn with(&mut self, part: &str) -> Value {
        let found = async {
            loop {
                match self.next().await.unwrap() {
                    event if event.get(part).is_some() => return event,
                    _ => {}
                }
            }
        };
        tokio::time::timeout(LIMIT, found).await.expect(part)
    }
}

fn names(list: &Value) -> Vec<&str> {
    let items = list.as_array().unwrap().iter();
    items.map(|item| item["name"].as_str().unwrap()).collect()
}

impl Node {
    async fn log_in(&self, shown: &Value) -> Answered {
        self.send(Way::Tcp, Request::post("/v1/session"), shown)
            .await
    }

    async fn session(&self, shown: &Value) -> String {
        let answer = self.log_in(shown).await;
        answer.json()["session"]
            .as_str()
            .expect(&answer.text)
            .to_owned()
    }

    async fn open_events(&self, token: &str, last: &str) -> Response {
        let request = Request::get(events::PATH)
            .header(header::AUTHORIZATION, format!("Bearer {token}"))
            .header("last-event-id", last);
        let router = router(&self.shared, &Handle::current(), Way::Tcp);
        router
            .oneshot(request.body(Body::empty()).unwrap())
            .await
            .unwrap()
    }

    async fn events(&self, token: &str, last: &str) -> Events {
        let answer = self.open_events(token, last).await;
        assert_eq!(answer.status(), 200);
        Events {
            body: answer.into_body().into_data_stream(),
            id: String::new(),
        }
    }

    /// Stores an application with a copy at a site, or deletes it, as its owner would.
    async fn store(&self, namespace: &str, name: &str, site: Option<&str>) {
        let (catalog, app) = (
            &self.shared.parts.federation.catalog,
            AppKey::new(namespace, name),
        );
        let key = records::app_key(&app);
        let write = match site {
            Some(site) => {
                let object = json!({"metadata": {"namespace": namespace, "name": name},
                    "status": {"copies": [{"site": site, "role": "active"}]}});
                key.put(&object, Expect::Any)
            }
            None => key.delete(Expect::Any),
        };
        let group = catalog.group_of(&app);
        catalog.propose(group, vec![write]).await.unwrap();
        catalog.catch_up(&[group]).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn browsers_get_the_files_and_other_clients_get_what_they_ask_for() {
    let node = Node::start(Limits::default()).await;
    let get = async |path: &str, name: &str, value: &str| {
        let request = Request::get(path).header(name, value);
        node.send(Way::Tcp, request, &Value::Null).await
    };
    for path in ["/", "/ui"] {
        let led = get(path, "accept", "text/html,*/*;q=0.8").await;
        assert_eq!(led.header("location"), Some("/ui/"));
    }
    get("/", "accept", "*/*")
        .await
        .is_status(401, "Unauthorized");
    let page = get("/ui/", "accept-encoding", "gzip;q=0").await;
    assert!(page.text.starts_with("<!doctype html>"), "{}", page.text);
    let policy = page.header("content-security-policy").unwrap();
    assert!(policy.contains("default-src 'none'") && !policy.contains("unsafe"));
    for view in ["/ui/apps/default/shop.v2", "/ui/../../Cargo.toml"] {
        assert_eq!(get(view, "accept", "*/*").await.text, page.text);
    }
    let packed = get("/ui/", "accept-encoding", "br, gzip").await;
    assert_eq!(packed.header("content-encoding"), Some("gzip"));
    let known = get("/ui/", "if-none-match", page.header("etag").unwrap()).await;
    assert_eq!((known.status.as_u16(), &*known.text), (304, ""));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_session_has_the_rights_of_its_token_and_ends_with_it() {
    let node = Node::with_users().await;
    for token in ["wrong", ""] {
        node.log_in(&json!({"token": token}))
            .await
            .is_problem(401, "krake::unauthorized");
    }
    node.log_in(&json!({"token": "x".repeat(40_000)}))
        .await
        .is_problem(413, "krake::too-large");
    let shown = json!({"token": node.token_of('v')});
    let foreign = Request::post("/v1/session").header("sec-fetch-site", "cross-site");
    node.send(Way::Tcp, foreign, &shown)
        .await
        .is_problem(403, "krake::forbidden");

    let (session, other) = (node.session(&shown).await, node.session(&shown).await);
    for (namespace, status) in [("own", 200), ("other", 403)] {
        let path = format!("{KRAKE}/namespaces/{namespace}/applications");
        assert_eq!(node.get_with(&session, &path).await.status, status);
    }
    assert_eq!(node.log_in(&json!({"token": session})).await.status, 401);
    assert_eq!(node.log_in(&json!({"ticket": session})).await.status, 401);
    let with = |request: http::request::Builder| {
        let request = request.header(header::AUTHORIZATION, format!("Bearer {other}"));
        node.send(Way::Tcp, request, &Value::Null)
    };
    assert_eq!(with(Request::post("/v1/session/tickets")).await.status, 403);
    assert_eq!(with(Request::delete("/v1/session")).await.status, 204);
    assert_eq!(with(Request::get("/v1/whoami")).await.status, 401);

    let mut events = node.events(&session, "").await;
    assert_eq!(
        events.with("user").await["user"],
        json!({"name": "v", "edit": [], "sites": [], "list": ["own"],
            "limits": "your permissions cover only the applications and Jobs in the namespace own"})
    );
    node.ask(Method::DELETE, &format!("{KRAKE}/users/v"), &Value::Null)
        .await;
    let ended = async { while events.next().await.is_some() {} };
    tokio::time::timeout(LIMIT, ended).await.unwrap();
    assert_eq!(node.get_with(&session, "/v1/whoami").await.status, 401);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_ticket_begins_one_session_of_its_maker() {
    let node = Node::with_users().await;
    let path = "/v1/session/tickets";
    for (made, user) in [
        (
            node.ask(Method::POST, path, &Value::Null).await,
            "krake:operator:oslo",
        ),
        (node.ask_as('e', "POST", path, &Value::Null).await, "e"),
    ] {
        let made = made.json();
        let ticket = made["path"]
            .as_str()
            .unwrap()
            .strip_prefix("/ui/#ticket=")
            .unwrap();
        assert_eq!(node.get_with(ticket, "/v1/whoami").await.status, 401);
        let session = node.session(&json!({"ticket": ticket})).await;
        assert_eq!(
            node.get_with(&session, "/v1/whoami").await.json()["name"],
            user
        );
        assert_eq!(node.log_in(&json!({"ticket": ticket})).await.status, 401);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_stream_has_what_its_user_may_list_and_resumes() {
    let (node, token) = (Node::with_users().await, |node: &Node| node.token_of('v'));
    node.store("own", "old", Some("oslo")).await;
    node.store("other", "hidden", Some("oslo")).await;
    node.store("other", "gone", Some("oslo")).await;
    let mut events = node.events(&token(&node), "").await;
    let first = events.next().await.unwrap();
    assert_eq!(
        (&first["reset"], names(&first["applications"])),
        (&json!(true), vec!["old"])
    );

    node.store("other", "gone", None).await;
    node.store("own", "old", None).await;
    node.store("own", "new", Some("oslo")).await;
    let last = events.id.clone();
    assert_eq!(
        names(&events.with("applications").await["applications"]),
        ["new"]
    );
    let mut events = node.events(&token(&node), &last).await;
    let resumed = events.next().await.unwrap();
    assert_eq!(resumed["reset"], false);
    assert_eq!(names(&resumed["applications"]), ["new"]);
    assert_eq!(names(&resumed["removedApplications"]), ["old"]);
    assert!(events.next().await.unwrap().get("applications").is_none());

    node.create(BINDINGS, &binding("more", "v", "edit", true))
        .await;
    let again = events.with("applications").await;
    assert_eq!(
        (&again["reset"], &again["user"]["edit"]),
        (&json!(true), &json!(["other"]))
    );
    assert_eq!(names(&again["applications"]), ["hidden", "new"]);
    let unknown = node
        .events(&token(&node), "of-another-node")
        .await
        .next()
        .await;
    assert_eq!(unknown.unwrap()["reset"], true);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_operator_of_a_site_sees_the_applications_while_they_are_there() {
    let node = Node::with_users().await;
    let site = object("Site", "own", &json!({"node": NodeId::from_bytes([7; 32])}));
    let site = put(
        records::object_key("sites", "", "own"),
        records::write(&site),
        Expect::Any,
    );
    let catalog = &node.shared.parts.federation.catalog;
    catalog.propose(GroupId::META, vec![site]).await.unwrap();
    catalog.catch_up(&[GroupId::META]).await.unwrap();
    node.store("other", "here", Some("own")).await;
    node.store("other", "elsewhere", Some("oslo")).await;
    let mut events = node.events(&node.token_of('s'), "").await;
    let first = events.next().await.unwrap();
    assert_eq!(names(&first["applications"]), ["here"]);
    assert_eq!(first["user"]["sites"], json!(["own"]));
    node.store("other", "elsewhere", None).await;
    node.store("other", "here", Some("oslo")).await;
    let left = events.with("removedApplications").await;
    assert_eq!(names(&left["removedApplications"]), ["here"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_stream_says_which_data_is_there_is_lost_or_stays_at_a_drained_site() {
    let node = Node::with_users().await;
    let catalog = &node.shared.parts.federation.catalog;
    let app = AppKey::new("other", "db");
    let loss = json!({"type": "StartedWithoutData", "status": "True", "message": "oslo had it"});
    let db = json!({"metadata": {"namespace": "other", "name": "db"}, "status": {"phase": "Running",
        "claims": ["rows"], "conditions": [loss], "copies": [{"site": "own", "role": "active"}]}});
    let site = object(
        "Site",
        "own",
        &json!({"node": NodeId::from_bytes([7; 32]), "draining": true}),
    );
    for (group, key, object) in [
        (GroupId::META, records::object_key("sites", "", "own"), site),
        (catalog.group_of(&app), records::app_key(&app).into(), db),
    ] {
        let write = vec![put(key, records::write(&object), Expect::Any)];
        catalog.propose(group, write).await.unwrap();
        catalog.catch_up(&[group]).await.unwrap();
    }
    let mut events = node.events(&node.token_of('s'), "").await;
    let first = events.next().await.unwrap();
    let row = &first["applications"][0];
    assert_eq!(
        [&row["phase"], &row["loss"]],
        ["StartedWithoutData", "oslo had it"]
    );
    assert_eq!(
        row["data"],
        json!([{"medium": "claim", "name": "rows", "outlasts": false}])
    );
    let findings = first["findings"].to_string();
    for text in [
        "other/db has started without its data",
        "stop with it: other/db",
    ] {
        assert!(findings.contains(text), "{findings}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn of_ten_thousand_applications_only_the_changed_one_is_sent_again() {
    let node = Node::start(Limits::default()).await;
    let catalog = &node.shared.parts.federation.catalog;
    let mut writes: BTreeMap<GroupId, Vec<_>> = BTreeMap::new();
    for app in (0..10_000).map(|number| AppKey::new("many", format!("app-{number}"))) {
        let write = put(records::app_key(&app), "{}".into(), Expect::Any);
        writes
            .entry(catalog.group_of(&app))
            .or_default()
            .push(write);
    }
    for (group, writes) in writes {
        for part in writes.chunks(100) {
            let command = part.to_vec();
            catalog.propose(group, command).await.unwrap();
        }
        catalog.catch_up(&[group]).await.unwrap();
    }
    let mut events = node.events(node.token.trim(), "").await;
    assert_eq!(
        names(&events.next().await.unwrap()["applications"]).len(),
        10_000
    );
    node.store("many", "app-7", Some("oslo")).await;
    assert_eq!(
        names(&events.with("applications").await["applications"]),
        ["app-7"]
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_user_has_a_limited_number_of_streams() {
    let node = Node::with_users().await;
    let (token, mut open) = (node.token_of('v'), Vec::new());
    for _ in 0..events::OF_USER_MAX {
        open.push(node.events(&token, "").await);
    }
    assert_eq!(node.open_events(&token, "").await.status(), 429);
    node.events(&node.token_of('e'), "").await;
    // Another task makes the events, and gives the place back when it ends.
    open.pop();
    until("the closed stream is free", async || {
        (node.open_events(&token, "").await.status() == 200).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn manifests_are_read_and_other_kinds_are_refused() {
    let node = Node::start(Limits::default()).await;
    let read = async |text: &str| {
        let body = json!({"text": text, "namespace": "team"});
        node.ask(Method::POST, "/v1/manifests", &body).await
    };
    let app = "apiVersion: krake.dev/v1\nkind: Application\nmetadata: {name: a";
    let two = read(&format!(
        "---\n{app}}}\n---\n{app}, namespace: own}}\n---\n"
    ))
    .await
    .json();
    let namespaces = [0, 1].map(|one| two["applications"][one]["metadata"]["namespace"].clone());
    assert_eq!(namespaces, ["team", "own"]);
    let text = "{apiVersion: v1, kind: Namespace, metadata: {name: own}}\n---\n{kind: List, items: [{kind: Service, metadata: {namespace: own}}]}";
    let body = json!({"text": text, "namespace": "team", "name": "till"});
    let plain = node.ask(Method::POST, "/v1/manifests", &body).await.json();
    let till = &plain["applications"][0];
    assert_eq!(
        till["metadata"],
        json!({"name": "till", "namespace": "own"})
    );
    let service = json!({"kind": "Service", "metadata": {"namespace": "own"}});
    assert_eq!(till["spec"]["source"]["manifests"], json!([service]));
    read(app).await.is_problem(400, "krake::invalid");
    for text in [
        "",
        "word",
        "kind: Pod",
        "{apiVersion: krake.dev/v1, kind: Application, metadata: 1}",
    ] {
        read(text)
            .await
            .is_problem(422, "krake::invalid-application");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_user_gets_the_kinds_of_jobs_that_it_may_list() {
    const RBAC: &str = "/apis/rbac.authorization.k8s.io/v1";
    let node = Node::with_users().await;
    let spec = json!({"restartPolicy": "Never", "containers": [{"name": "c", "image": "busybox"}]});
    let job = json!({"apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": "a.b"},
        "spec": {"template": {"spec": spec}}});
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "a.b"}, "spec": spec});
    node.create("/apis/batch/v1/namespaces/own/jobs", &job)
        .await;
    node.create("/apis/batch/v1/namespaces/other/jobs", &job)
        .await;
    node.create("/api/v1/namespaces/own/pods", &pod).await;
    let role = json!({"apiVersion": "rbac.authorization.k8s.io/v1", "kind": "ClusterRole",
        "metadata": {"name": "jobs"},
        "rules": [{"verbs": ["list"], "apiGroups": ["batch"], "resources": ["jobs"]}]});
    node.create(&format!("{RBAC}/clusterroles"), &role).await;
    let bindings = format!("{RBAC}/namespaces/own/rolebindings");
    node.create(&bindings, &binding("n-jobs", "n", "jobs", true))
        .await;

    let (limited, viewer) = (node.token_of('n'), node.token_of('v'));
    let listed = node.until_answer(&limited, "/v1/jobs/own", 200).await;
    assert_eq!(names(&listed.json()), ["a.b"]);
    let listed = node.get_with(&viewer, "/v1/jobs/own").await.json();
    assert_eq!(
        BTreeSet::from_iter(names(&listed)),
        ["Pod/a.b", "a.b"].into()
    );

    let path = "/v1/jobs/own/Pod%2Fa.b";
    assert_eq!(node.get_with(&limited, path).await.status, 403);
    let details = node.get_with(&viewer, path).await.json();
    assert_eq!(details["why"]["state"], "waits");
    assert_eq!(details["pods"], "fieldSelector=metadata.name%3Da.b");
    let missing = node.get_with(&viewer, "/v1/jobs/own/none").await;
    missing.is_problem(404, "krake::not-found");
}
