//! Requests to a node that is alone in its federation.

mod admission;
mod apart;
mod custom;
mod dashboard;
mod operators;
mod owners;
mod plain;
mod plans;
mod recovery_key;
mod requests;
mod rights;
mod shares;
mod transfers;
mod undo;

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::bail;
use axum::body::Body;
use futures::StreamExt as _;
use http::{HeaderMap, Method, header};
use http_body_util::BodyExt as _;
use krake_config::Config;
use krake_consensus::Expect;
use krake_fixtures::{LIMIT, until};
use krake_model::application::CopyRole;
use krake_model::assignment::{Assigned, AssignedCopy};
use krake_model::decision::Target;
use krake_model::keys::FORCED;
use krake_model::{AppKey, GroupId, Resources, Revision};
use krake_node_catalog::catalog::put;
use krake_node_catalog::records::{self, Home, Key};
use krake_node_federation::datadir::DataDir;
use krake_node_objects::store::CatalogStore;
use krake_node_site::agent::Agent;
use krake_node_site::ledger::Ledger;
use krake_node_site::pods::SitePods;
use serde_json::Value;
use tokio::net::UnixListener;
use tokio::sync::mpsc;
use tower::ServiceExt as _;

use super::*;
use crate::api::health::Views;
use crate::commands::leave::{Ask, leave};
use crate::run;

const APPS: &str = "/apis/krake.dev/v1/namespaces/default/applications";

struct Node {
    shared: ApiState,
    token: String,
    _directory: tempfile::TempDir,
}

struct Answered {
    status: StatusCode,
    headers: HeaderMap,
    text: String,
}

impl Answered {
    fn header(&self, name: &str) -> Option<&str> {
        self.headers.get(name).map(|value| value.to_str().unwrap())
    }

    fn json(&self) -> Value {
        serde_json::from_str(&self.text).unwrap_or_else(|_| panic!("not JSON: {}", self.text))
    }

    /// It is a problem of this kind, and so an answer to `/v1`.
    fn is_problem(&self, status: u16, code: &str) {
        assert_eq!(self.status, status, "{}", self.text);
        assert_eq!(
            self.header("content-type"),
            Some("application/problem+json")
        );
        let problem = self.json();
        assert_eq!(
            (&problem["status"], &problem["code"]),
            (&json!(status), &json!(code))
        );
    }

    /// It is a `Status`, as clients of Kubernetes need it.
    fn is_status(&self, status: u16, reason: &str) {
        assert_eq!(self.status, status, "{}", self.text);
        let found = self.json();
        assert_eq!(
            (&found["kind"], &found["reason"]),
            (&json!("Status"), &json!(reason))
        );
    }
}

impl Node {
    async fn start(limits: Limits) -> Self {
        let directory = tempfile::tempdir().unwrap();
        let (federation, host) = krake_fixtures::alone_with_host(directory.path()).await;
        let data = DataDir::open_existing(&directory.path().join("data")).unwrap();
        let identity = Arc::new(data.identity(rand::random).unwrap());
        let agent = Agent::new(
            federation.clone(),
            &[1; 32],
            Vec::new(),
            Ledger::open(&data.path().join("site.redb")).unwrap(),
            Resources::ZERO,
            &Config::default(),
            mpsc::channel(1).0,
        );
        let defaults = run::defaults(&Config::default());
        let views = Views::new(&federation, defaults.ready_timeout);
        let store = CatalogStore::new(federation.catalog.clone(), Arc::<Views>::clone(&views));
        let id = federation.genesis.federation_id().unwrap().to_string();
        let access = Access::start(federation.catalog.clone(), &id, &federation.seals);
        let own = SitePods::new("oslo".into(), Vec::new(), BTreeSet::new(), access.clone());
        let checks = run::checks(&federation, &store, &agent, &defaults);
        let service = run::service(&checks);
        let parts = ApiParts {
            views,
            host,
            admin_token_file: data.admin_token_file(),
            data_dir: data.path().to_owned(),
            day_file: None,
            adoptions: krake_node_site::adoption::Adoptions::new(
                &federation,
                &agent,
                &service,
                &store,
            ),
            access,
            trail: Trail::new(federation.catalog.clone()),
            dependents: Arc::new(Dependents::new(federation.clone(), own)),
            service,
            checks,
            store,
            owner: Owner::new(federation.clone(), defaults.clone(), agent.clone()),
            agent: agent.clone(),
            identity: Arc::clone(&identity),
            reporter: Reporter::new(federation.clone(), agent, identity, 2, &Config::default()),
            federation,
            defaults,
        };
        Self {
            shared: Shared::new(parts, false, limits, &CancellationToken::new()),
            token: std::fs::read_to_string(data.path().join("admin.token")).unwrap(),
            _directory: directory,
        }
    }

    async fn send(&self, way: Way, request: http::request::Builder, body: &Value) -> Answered {
        let body = match body {
            Value::Null => Body::empty(),
            body => Body::from(body.to_string()),
        };
        let router = router(&self.shared, &Handle::current(), way);
        let answer = router.oneshot(request.body(body).unwrap()).await.unwrap();
        let (parts, body) = answer.into_parts();
        let bytes = body.collect().await.unwrap().to_bytes();
        Answered {
            status: parts.status,
            headers: parts.headers,
            text: String::from_utf8_lossy(&bytes).into_owned(),
        }
    }

    /// Through the socket, as the site's operator.
    async fn ask(&self, method: Method, path: &str, body: &Value) -> Answered {
        let request = Request::builder().method(method).uri(path);
        self.send(Way::Socket, request, body).await
    }

    /// A record as it is now, and the revision that it has.
    async fn record(&self, group: GroupId, key: &str) -> (Value, Revision) {
        let catalog = &self.shared.parts.federation.catalog;
        catalog.catch_up(&[group]).await.unwrap();
        let (record, entry) = catalog.read(&Key::new(Home::Group(group), key)).unwrap();
        (record, entry.modified)
    }

    async fn get(&self, path: &str) -> Answered {
        self.ask(Method::GET, path, &Value::Null).await
    }

    /// Over TCP, with this token.
    async fn get_with(&self, token: &str, path: &str) -> Answered {
        let token = format!("Bearer {token}");
        let request = Request::get(path).header(header::AUTHORIZATION, token);
        self.send(Way::Tcp, request, &Value::Null).await
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn errors_are_problems_under_v1_and_a_status_elsewhere() {
    let node = Node::start(Limits::default()).await;
    let denied = node.get_with("wrong", "/v1/status").await;
    denied.is_problem(401, "krake::unauthorized");
    for path in [APPS, "/version", "/v1/catalog"] {
        let denied = node.get_with("wrong", path).await;
        denied.is_status(401, "Unauthorized");
    }
    let token = node.token.trim();
    assert_eq!(node.get_with(token, "/v1/status").await.status, 200);
    for path in ["/v1", "/v1/nothing", "/v1/admin-token"] {
        let nothing = node.get_with(token, path).await;
        nothing.is_problem(404, "krake::not-found");
    }
    node.get("/v2").await.is_status(404, "NotFound");
    let unreadable = node.get("/v1/why/default/%ff").await;
    unreadable.is_problem(400, "krake::invalid");
    let wrong = node.ask(Method::PUT, "/v1/status", &Value::Null).await;
    wrong.is_problem(405, "krake::method-not-allowed");
    assert_eq!(wrong.header("allow"), Some("GET,HEAD"));

    // Anybody may read what it means.
    let page = wrong.json()["type"].as_str().unwrap().to_owned();
    let page = node.get_with("", &page).await;
    assert_eq!(page.status, 200);
    assert!(
        page.text.contains("The header Allow names"),
        "{}",
        page.text
    );
    let unknown = node.get_with("", "/docs/problems/none").await;
    assert_eq!(unknown.status, 404);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_answer_says_whose_it_is_and_how_many_members_that_one_hears() {
    let node = Node::start(Limits::default()).await;
    let network = &node.shared.parts.federation.network;
    let peer = |number| krake_gossip::Peer {
        node: number,
        addresses: Vec::new(),
    };
    let own = node.shared.parts.federation.own;
    for path in ["/livez", APPS, "/v1/nothing"] {
        let answer = node.get(path).await;
        assert_eq!(answer.header("krake-served-by"), Some("oslo"));
        assert_eq!(answer.header("krake-coverage"), Some("1/1"));
    }
    // One that never speaks counts as heard until it has been silent for long.
    let silent = krake_model::NodeId::from_bytes([7; 32]);
    network.set_members(vec![peer(own), peer(silent)]).await;
    until("a member is missed", async || {
        let answer = node.get("/livez").await;
        (answer.header("krake-coverage") == Some("1/2")).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn decisions_and_invitations_are_read_as_new_as_asked() {
    let node = Node::start(Limits::default()).await;
    let manifest =
        json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "settings"}});
    let app = json!({
        "apiVersion": "krake.dev/v1", "kind": "Application", "metadata": {"name": "shop"},
        "spec": {"source": {"manifests": [manifest]}},
    });
    let made = node.ask(Method::POST, APPS, &app).await;
    assert_eq!(made.status, 201, "{}", made.text);
    let revision = made.header("krake-revision").unwrap();
    let why = "/v1/why/default/shop";
    let catalog = &node.shared.parts.federation.catalog;
    for stands in [true, false] {
        if !stands {
            catalog.stop().await;
        }
        for path in [why, "/v1/tokens"] {
            let newest = node.get(path).await;
            if stands {
                assert_eq!(newest.status, 200, "{}", newest.text);
                assert_eq!(newest.header("krake-age-ms"), None);
            } else {
                newest.is_problem(503, "krake::unavailable");
                let detail = newest.json()["detail"].to_string();
                assert!(detail.contains("consistency=local"), "{detail}");
            }
            let wrong = node.get(&format!("{path}?consistency=eventual")).await;
            wrong.is_problem(400, "krake::invalid");
            let local = node.get(&format!("{path}?consistency=local")).await;
            assert_eq!(local.status, 200, "{}", local.text);
            assert!(local.header("krake-age-ms").is_some());
            assert!(local.header("krake-index").is_some());
        }
        let seen = format!("{why}?consistency=session&resourceVersion={revision}");
        let seen = node.get(&seen).await;
        assert_eq!(seen.status, 200, "{}", seen.text);
        assert!(seen.header("krake-age-ms").is_some());
        let why = seen.json();
        assert_eq!(why["decision"], Value::Null);
        assert_eq!(why["now"]["outcome"], "Unplaceable", "{why}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn who_writes_an_invitation_is_told_since_which_revision_it_is_so() {
    let node = Node::start(Limits::default()).await;
    let nothing = Value::Null;
    let state_since = async |written: &Answered| {
        assert_eq!(written.status, 200, "{}", written.text);
        let revision = written.header("krake-revision").unwrap();
        let path = format!("/v1/tokens?consistency=session&resourceVersion={revision}");
        node.get(&path).await.json()["tokens"][0]["state"].clone()
    };
    let made = node.ask(Method::POST, "/v1/tokens", &json!({})).await;
    assert_eq!(state_since(&made).await, "open");
    let path = format!("/v1/tokens/{}", made.json()["id"].as_str().unwrap());
    // At once: of those that have read the same only one can write.
    let revocations = (0..20).map(|_| node.ask(Method::DELETE, &path, &nothing));
    for revoked in futures::future::join_all(revocations).await {
        assert_eq!(state_since(&revoked).await, "revoked");
    }
    let replaced = node.ask(Method::POST, admin_token::PATH, &nothing).await;
    assert!(replaced.header("krake-revision").is_some());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn that_no_site_fits_is_written_with_the_decision() {
    let node = Node::start(Limits::default()).await;
    node.shared.parts.owner.start(mpsc::channel(1).1);
    let manifest =
        json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "settings"}});
    let app = json!({
        "apiVersion": "krake.dev/v1", "kind": "Application", "metadata": {"name": "shop"},
        "spec": {"placement": {"require": ["site is nowhere"]}, "source": {"manifests": [manifest]}},
    });
    let made = node.ask(Method::POST, APPS, &app).await;
    assert_eq!(made.status, 201, "{}", made.text);
    let revision = made.header("krake-revision").unwrap();
    let watch = Request::get(format!("{APPS}?watch=true&resourceVersion={revision}"));
    let router = router(&node.shared, &Handle::current(), Way::Socket);
    let answer = router.oneshot(watch.body(Body::empty()).unwrap()).await;
    let mut events = answer.unwrap().into_body().into_data_stream();
    let event = tokio::time::timeout(LIMIT, events.next()).await.unwrap();
    let event: Value = serde_json::from_slice(&event.unwrap().unwrap()).unwrap();
    let status = &event["object"]["status"];
    assert_eq!(status["phase"], "Unplaceable", "{event}");
    assert!(status["decision"].is_string(), "{event}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_is_only_as_new_as_asked_says_how_old_it_may_be() {
    let node = Node::start(Limits::default()).await;
    let catalog = &node.shared.parts.federation.catalog;
    let revision = catalog.revision(GroupId::META).number();
    let sites = "/apis/krake.dev/v1/sites";
    for path in [sites, &format!("{sites}/oslo")] {
        let newest = node.get(path).await;
        assert_eq!(newest.status, 200, "{}", newest.text);
        assert_eq!(newest.header("krake-age-ms"), None);
        let seen = format!("{path}?consistency=session&resourceVersion={revision}");
        let seen = node.get(&seen).await;
        assert_eq!(seen.status, 200, "{}", seen.text);
        let number = |name| seen.header(name).unwrap().parse::<u64>().unwrap();
        assert!(number("krake-age-ms") < 60_000 && number("krake-index") > 0);
    }
    // Of what is in several logs, none has a place.
    let all = node.get(&format!("{APPS}?consistency=local")).await;
    assert!(all.header("krake-age-ms").is_some());
    assert_eq!(all.header("krake-index"), None);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn requests_are_counted_by_what_they_are_about() {
    let node = Node::start(Limits::default()).await;
    for name in ["a", "b"] {
        assert_eq!(
            node.get(&format!("/v1/why/default/{name}")).await.status,
            404
        );
        assert_eq!(node.get(&format!("{APPS}/{name}")).await.status, 404);
    }
    let metrics = node.get("/metrics").await;
    for route in ["/v1/why/{namespace}/{app}", "applications"] {
        let labels = format!("{{method=\"GET\",route=\"{route}\",code=\"404\"}} 2\n");
        for name in ["requests_total", "request_duration_seconds_count"] {
            let sample = format!("krake_http_{name}{labels}");
            assert!(metrics.text.contains(&sample), "{sample}: {}", metrics.text);
        }
    }
    let status = node.get("/v1/status").await.json();
    assert!(status["catalogAgeSeconds"].as_f64().unwrap() < 60.0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_operator_tells_what_the_site_is_like_all_of_it_or_nothing() {
    let node = Node::start(Limits::default()).await;
    tokio::spawn(Arc::clone(&node.shared.parts.reporter).run());
    let tell = async |metrics| {
        let told = json!({"metrics": metrics});
        node.ask(Method::POST, "/v1/metrics", &told).await
    };
    let told = tell(json!({"carbon": 80, "price": -0.02})).await;
    assert_eq!(told.status, 200, "{}", told.text);
    let told = tell(json!({"carbon": 412.5, "price": 0.11})).await;
    assert_eq!(told.status, 200, "{}", told.text);
    let wrong = json!({"carbon": 1, "carbn": 1, "price": 110, "pue": 150, "erf": "much"});
    let refused = tell(wrong).await;
    refused.is_problem(422, "krake::invalid-metrics");
    let errors = refused.json()["errors"].clone();
    let errors = errors.as_array().unwrap().iter();
    let fields: Vec<&str> = errors.filter_map(|one| one["field"].as_str()).collect();
    assert_eq!(
        fields,
        [
            "metrics.carbn",
            "metrics.erf",
            "metrics.price",
            "metrics.pue"
        ]
    );
    // Told later than what was refused.
    assert_eq!(tell(json!({"pue": 1.25})).await.status, 200);
    let shown = until("a report with all of it", async || {
        let text = node.get("/metrics").await.text;
        let is_told = text.contains("krake_site_pue_ratio{site=\"oslo\"} 1.25\n");
        is_told.then_some(text)
    })
    .await;
    for sample in [
        "carbon_intensity_grams_per_kilowatt_hour{site=\"oslo\"} 412.5\n",
        "price_per_kilowatt_hour{site=\"oslo\",currency=\"EUR\"} 0.11\n",
    ] {
        assert!(shown.contains(&format!("krake_site_{sample}")), "{shown}");
    }
    // Only on the machine itself, by its operator.
    let elsewhere = node.get_with(node.token.trim(), "/v1/metrics").await;
    elsewhere.is_problem(404, "krake::not-found");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn who_takes_a_site_out_is_asked_where_data_would_be_lost() {
    let node = Node::start(Limits::default()).await;
    let directory = tempfile::tempdir().unwrap();
    let mut config = Config::default();
    config.site.name = "oslo".to_owned();
    config.node.data_dir = directory.path().to_owned();
    let listener = UnixListener::bind(config.socket_path()).unwrap();
    let router = router(&node.shared, &Handle::current(), Way::Socket);
    tokio::spawn(async move { axum::serve(listener, router).await });
    let catalog = &node.shared.parts.federation.catalog;
    let run = async |name: &str, kind: &str| {
        let manifest = json!({"apiVersion": "v1", "kind": kind, "metadata": {"name": name}});
        let app = json!({
            "apiVersion": "krake.dev/v1", "kind": "Application", "metadata": {"name": name},
            "spec": {"source": {"manifests": [manifest]}},
        });
        let made = node.ask(Method::POST, APPS, &app).await;
        assert_eq!(made.status, 201, "{}", made.text);
        let key = records::object_key("applications", "default", name);
        let group = catalog.group_of(&AppKey::new("default", name));
        let (app, _) = node.record(group, &key).await;
        let uid = app["metadata"]["uid"].as_str().unwrap().parse().unwrap();
        let mut assign = Assigned::empty(uid, AppKey::new("default", name), 1);
        assign.copies.push(AssignedCopy {
            target: Target {
                node: node.shared.parts.federation.own,
                site: "oslo".to_owned(),
                backend: "default".to_owned(),
            },
            role: CopyRole::Active,
            since: krake_node_catalog::clock::now(),
        });
        let command = vec![records::assign_key(&assign.app).put(&assign, Expect::Any)];
        catalog.propose(group, command).await.unwrap();
    };
    // This one cannot leave anyway.
    let last = "the last site cannot leave";
    let refuses = async |force: bool, ask: Option<Ask>, text: &str| {
        let left = leave(&config, force, false, ask, |_| ()).await;
        let error = left.unwrap_err().to_string();
        assert!(error.contains(text), "{error}");
    };
    let disagree: Ask = |effect| bail!("nobody agrees that {effect}");
    let agree: Ask = |_| Ok(());
    run("web", "ConfigMap").await;
    refuses(false, Some(disagree), last).await;
    run("db", "PersistentVolumeClaim").await;
    refuses(
        false,
        Some(disagree),
        "--force (default/db)\n  default/db: ",
    )
    .await;
    refuses(true, Some(disagree), "without this data (default/db)").await;
    refuses(false, Some(agree), last).await;
    refuses(false, None, last).await;
    let key = records::object_key("sites", "", "oslo");
    let change = async |field: &str, value: Value| {
        let (mut site, _) = node.record(GroupId::META, &key).await;
        site["metadata"][field] = value;
        let changed = put(key.clone(), records::write(&site), Expect::Present);
        let command = vec![changed];
        let written = catalog.propose(GroupId::META, command).await;
        written.unwrap();
    };
    // A repeated command asks no question, because "no" would change nothing.
    change("deletionTimestamp", "2026-12-17T00:00:00Z".into()).await;
    refuses(false, Some(disagree), last).await;
    refuses(true, Some(disagree), "oslo is leaving already").await;
    change("annotations", json!({FORCED: "true"})).await;
    refuses(true, Some(disagree), last).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_site_whose_leaving_is_called_off_is_as_it_was() {
    let node = Node::start(Limits::default()).await;
    let federation = &node.shared.parts.federation;
    let catalog = &federation.catalog;
    let key = records::object_key("sites", "", "oslo");
    let (before, revision) = node.record(GroupId::META, &key).await;
    let mut site = before.clone();
    site["metadata"]["deletionTimestamp"] = "2026-12-17T00:00:00Z".into();
    let noted = records::Leaving {
        waits: "still there: its vote in 1 group".to_owned(),
        gives_votes: true,
    };
    let leaving = records::leaving_key(&federation.own);
    let unchanged = Expect::Revision(revision);
    let command = vec![
        put(key.clone(), records::write(&site), unchanged),
        leaving.put(&noted, Expect::Absent),
    ];
    let begun = catalog.propose(GroupId::META, command).await;
    begun.unwrap();
    let call_off = async |site: &str| {
        let path = format!("/v1/leaving/{site}");
        node.ask(Method::DELETE, &path, &Value::Null).await
    };
    // Also when it is asked for again.
    for _ in 0..2 {
        let kept = call_off("oslo").await;
        assert_eq!(kept.status, 200, "{}", kept.text);
        let (after, _) = node.record(GroupId::META, &key).await;
        assert_eq!(after, before);
        assert!(catalog.giving_votes().is_empty());
    }
    let unknown = call_off("bergen").await;
    unknown.is_problem(404, "krake::unknown-site");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn who_asks_too_much_is_told_so_in_the_form_of_the_path() {
    let node = Node::start(Limits::new(0, 0, 0, 0)).await;
    let refused = node.get("/v1/tokens").await;
    refused.is_problem(429, "krake::too-many-requests");
    assert_eq!(refused.header("retry-after"), Some("1"));
    let refused = node.get(APPS).await;
    refused.is_status(429, "TooManyRequests");
    assert_eq!(refused.header("retry-after"), Some("1"));
}
