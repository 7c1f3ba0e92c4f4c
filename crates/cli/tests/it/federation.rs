//! Nodes for tests: the node's own kinds and checks on a store in memory, several servers on one
//! store as the nodes of one federation, and servers that misbehave.

use std::io::{Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::Path;
use std::process::{Child, Command, Output, Stdio};
use std::sync::Arc;
use std::time::Duration;

use axum::body::{Body, to_bytes};
use axum::extract::{Request, State};
use axum::http::Uri;
use axum::middleware::Next;
use axum::response::Response;
use axum::routing::{delete, get, post};
use axum::{Json, Router};
use krake_consensus::ReadError;
use krake_kube_api::Waiting;
use krake_kube_api::service::FieldValidation;
use krake_kube_api::{
    Admission, ApiError, Cause, Freshness, Hold, Kind, MemoryStore, Registry, Service,
};
use krake_model::stakes::{Emptying, Outcome, Stake, Stakes};
use krake_model::{GroupId, Viewed as _};
use krake_node::admission::schema::Rules;
use krake_node::admission::{Class, deletion, warnings};
use krake_spec::Defaults;
use krake_workload::list;
use serde_json::{Value, json};

/// The token that the nodes accept.
pub const TOKEN: &str = "test-token";

/// A store that any number of nodes serve.
pub struct Federation {
    pub service: Arc<Service>,
    pub store: Arc<MemoryStore>,
    runtime: tokio::runtime::Runtime,
}

/// One server. Its connections break when it is dropped.
pub struct Node {
    pub address: String,
    runtime: Option<tokio::runtime::Runtime>,
}

impl Drop for Node {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

#[derive(Clone)]
struct Shared {
    service: Arc<Service>,
    name: &'static str,
}

/// The checks of a node that need no catalog.
struct WithoutCatalog;

#[async_trait::async_trait]
impl Admission for WithoutCatalog {
    async fn admit(
        &self,
        kind: &Kind,
        old: Option<&Value>,
        object: &mut Value,
        _: &str,
        _: bool,
    ) -> Result<(), ApiError> {
        let minute = Duration::from_secs(60);
        let defaults = &Defaults {
            detect_after: minute,
            ready_timeout: minute,
            overlap: minute,
            reschedule_interval: minute,
            hold_for: minute,
            max_metric_age: minute,
        };
        let rules = Rules {
            definitions: Arc::default(),
            defaults,
        };
        rules.check(Class::of(kind), old, object)
    }

    async fn warnings(&self, _: &Kind, old: Option<&Value>, object: &Value) -> Vec<Cause> {
        warnings::of_write(old, object)
    }

    fn hold(&self, kind: &Kind, object: &Value, options: &Value) -> Result<Hold, ApiError> {
        deletion::hold(Class::of(kind), object, options)
    }
}

impl Federation {
    pub fn new() -> Self {
        let store = Arc::<MemoryStore>::default();
        let service = Service {
            registry: Arc::new(Registry::new(krake_node::kinds::all())),
            store: Arc::<MemoryStore>::clone(&store),
            admission: Arc::new(WithoutCatalog),
            version: json!({"major": "1", "minor": "33", "gitVersion": "v1.33.0+krake-test"}),
            field_validation: FieldValidation::Strict,
            waiting: Waiting::default(),
        };
        Self {
            service: Arc::new(service),
            store,
            runtime: runtime(),
        }
    }

    pub fn node(&self, name: &'static str) -> Node {
        self.serve(name, |router| router)
    }

    /// A node that is cut off from the others: it only knows its old data.
    pub fn cut_off(&self, name: &'static str) -> Node {
        self.serve(name, |router| {
            router.layer(axum::middleware::from_fn(without_majority))
        })
    }

    /// A node whose routes `change` has altered.
    pub fn serve(&self, name: &'static str, change: impl FnOnce(Router) -> Router) -> Node {
        let runtime = runtime();
        let shared = Shared {
            service: Arc::clone(&self.service),
            name,
        };
        let router = change(router(shared, true));
        let listener = runtime
            .block_on(tokio::net::TcpListener::bind("127.0.0.1:0"))
            .unwrap();
        let address = format!("http://{}", listener.local_addr().unwrap());
        runtime.spawn(async move { axum::serve(listener, router).await });
        Node {
            address,
            runtime: Some(runtime),
        }
    }

    pub fn socket(&self, path: &Path) -> Node {
        let runtime = runtime();
        let shared = Shared {
            service: Arc::clone(&self.service),
            name: "socket",
        };
        let listener = {
            let _guard = runtime.enter();
            tokio::net::UnixListener::bind(path).unwrap()
        };
        runtime.spawn(async move { axum::serve(listener, router(shared, false)).await });
        Node {
            address: format!("unix://{}", path.display()),
            runtime: Some(runtime),
        }
    }

    /// Writes an object on behalf of the federation.
    pub fn put(&self, plural: &str, object: Value) {
        let kind = self.service.registry.find("krake.dev", "v1", plural);
        let store = Arc::clone(&self.service.store);
        self.runtime
            .block_on(store.create(&kind.unwrap(), object))
            .unwrap();
    }

    pub fn app(&self, name: &str) -> Option<Value> {
        let kind = self
            .service
            .registry
            .find("krake.dev", "v1", "applications");
        let kind = kind.unwrap();
        let work = self
            .service
            .store
            .get(&kind, Some("default"), name, Freshness::Latest);
        self.runtime
            .block_on(work)
            .ok()
            .map(|object| (*object).clone())
    }

    /// Writes an application's status, as the owner of its shard does.
    pub fn set_status(&self, name: &str, phase: &str, ready: &str) {
        let mut object = self.app(name).unwrap();
        let generation = object["metadata"]["generation"].clone();
        let is_ready = if phase == "Running" { "True" } else { "False" };
        object["status"] = json!({
            "observedGeneration": generation, "phase": phase,
            "conditions": [
                {"type": "Ready", "status": is_ready, "reason": phase, "message": "as the test says", "lastTransitionTime": "2026-01-01T00:00:00Z"},
                {"type": "Placed", "status": if phase == "Unplaceable" { "False" } else { "True" }, "reason": phase, "message": "0 of 2 sites fit", "lastTransitionTime": "2026-01-01T00:00:00Z"},
            ],
            "copies": [{"site": "dresden", "backend": "default", "role": "active", "state": "Ready", "ready": ready,
                "since": "2026-01-01T00:00:00Z", "epoch": {"incarnation": 0, "term": 1, "index": 1}}],
        });
        self.replace(object);
    }

    /// Removes an application, as the federation does when no site has a copy any more.
    pub fn finish_deletion(&self, name: &str) {
        let object = self.app(name).unwrap();
        let kind = self
            .service
            .registry
            .find("krake.dev", "v1", "applications");
        let revision = krake_kube_api::store::revision_of(&object);
        let store = Arc::clone(&self.service.store);
        self.runtime
            .block_on(store.remove(&kind.unwrap(), Some("default"), name, revision))
            .unwrap();
    }

    pub fn replace(&self, object: Value) {
        let kind = self
            .service
            .registry
            .find("krake.dev", "v1", "applications");
        let revision = krake_kube_api::store::revision_of(&object);
        let store = Arc::clone(&self.service.store);
        self.runtime
            .block_on(store.update(&kind.unwrap(), object, revision))
            .unwrap();
    }

    /// Waits until `check` returns a value.
    pub fn until<T>(&self, mut check: impl FnMut(&Self) -> Option<T>) -> T {
        let begun = std::time::Instant::now();
        let mut newest = self.store.log().newest();
        loop {
            if let Some(found) = check(self) {
                return found;
            }
            assert!(
                begun.elapsed() < Duration::from_secs(20),
                "it never came to be"
            );
            self.runtime.block_on(async {
                let _ = tokio::time::timeout(Duration::from_millis(100), newest.changed()).await;
            });
        }
    }
}

/// Answers as a node whose groups have no majority: only local reads succeed.
async fn without_majority(request: Request, next: Next) -> Response {
    let query = request.uri().query().unwrap_or_default();
    // The node knows the existing kinds without a majority.
    let objects = request.uri().path().starts_with("/apis/krake.dev/v1/");
    if objects && !query.contains("consistency=local") {
        let group = GroupId::META;
        let refused = krake_node::store::read_error(&ReadError::Timeout { group });
        return krake_kube_api::service::failure(&refused).map(Body::new);
    }
    let mut answer = next.run(request).await;
    let age = http::HeaderValue::from_static("4200");
    answer.headers_mut().insert("krake-age-ms", age);
    let coverage = http::HeaderValue::from_static("1/2");
    answer.headers_mut().insert("krake-coverage", coverage);
    answer
}

fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_multi_thread()
        .worker_threads(1)
        .enable_all()
        .build()
        .unwrap()
}

fn router(shared: Shared, with_token: bool) -> Router {
    let api = Router::new()
        .route("/v1/status", get(status))
        .route("/v1/consensus/peers", get(peers))
        .route("/v1/plan", post(plan))
        .route("/v1/why/{namespace}/{app}", get(why))
        .route("/v1/stakes/{site}", get(stakes))
        .route("/v1/leaving/{site}", delete(call_off))
        .route("/v1/tokens", get(tokens).post(create_token))
        .route("/v1/tokens/{id}", delete(revoke))
        .fallback(
            |State(shared): State<Shared>, request: Request| async move {
                shared.service.handle(request).await
            },
        );
    let api = if with_token {
        api.layer(axum::middleware::from_fn(authorize))
    } else {
        api
    };
    Router::new()
        .route("/livez", get(|| async { "ok\n" }))
        .merge(api)
        .layer(axum::middleware::from_fn_with_state(shared.clone(), stamp))
        .with_state(shared)
}

async fn stamp(State(shared): State<Shared>, request: Request, next: Next) -> Response {
    let mut response = next.run(request).await;
    let name = shared.name.parse().unwrap();
    response.headers_mut().insert("krake-served-by", name);
    response
}

async fn authorize(request: Request, next: Next) -> Response<Body> {
    let token = request.headers().get("authorization");
    if token.is_some_and(|token| *token == format!("Bearer {TOKEN}")) {
        return next.run(request).await;
    }
    let error =
        krake_kube_api::ApiError::new(401, "Unauthorized", "this is no token of the federation");
    krake_kube_api::service::respond(401, &error.to_status())
}

async fn is_cordoned(service: &Service, site: &str) -> bool {
    let kind = service.registry.find("krake.dev", "v1", "sites").unwrap();
    let site = service.store.get(&kind, None, site, Freshness::Latest);
    site.await
        .is_ok_and(|site| krake_node::kinds::is_cordoned(&site))
}

async fn call_off(
    State(shared): State<Shared>,
    axum::extract::Path(site): axum::extract::Path<String>,
) -> Json<Value> {
    let service = &shared.service;
    let kind = service.registry.find("krake.dev", "v1", "sites").unwrap();
    let found = service.store.get(&kind, None, &site, Freshness::Latest);
    let mut site = (*found.await.unwrap()).clone();
    let metadata = site["metadata"].as_object_mut().unwrap();
    metadata.remove("deletionTimestamp");
    let revision = krake_kube_api::store::revision_of(&site);
    let kept = service.store.update(&kind, site, revision).await.unwrap();
    Json((*kept).clone())
}

async fn status(State(shared): State<Shared>) -> Json<Value> {
    let lost = matches!(shared.name, "lonely" | "isolated");
    // Of two sites one votes: the one that is not cordoned, unless both are.
    let (service, mut voters) = (&shared.service, ["dresden", "paris"]);
    if is_cordoned(service, voters[0]).await && !is_cordoned(service, voters[1]).await {
        voters.reverse();
    }
    let [voter, learner] = voters;
    let mut status = json!({
        "federation": {"name": "test", "id": "f-1", "shards": 1}, "servedBy": shared.name, "isolated": shared.name == "isolated",
        "sites": [{"name": "dresden", "node": "a", "state": "Alive", "addresses": []},
            {"name": "paris", "node": "b", "state": if lost { "Lost" } else { "Alive" }, "addresses": []}],
        "groups": [{"group": "meta", "leader": voter, "term": 1, "voters": [voter], "learners": [learner]},
            {"group": "shard-0", "leader": "dresden", "term": 1, "voters": ["dresden"], "learners": []}],
    });
    // All of three sites vote.
    if shared.name == "lisbon" {
        let third = json!({"name": "lisbon", "node": "c", "state": "Alive", "addresses": []});
        status["sites"].as_array_mut().unwrap().push(third);
        status["groups"][0]["voters"] = json!(["dresden", "paris", "lisbon"]);
        status["groups"][0]["learners"] = json!([]);
    }
    Json(status)
}

/// The applications at a site. Their specs say what becomes of their claims.
async fn stakes(State(shared): State<Shared>, uri: Uri) -> Json<Stakes> {
    let site = uri.path().rsplit('/').next().unwrap();
    let how = match uri.query().is_some_and(|query| query.contains("drain")) {
        true => Emptying::Drain,
        false => Emptying::Force,
    };
    let all = Request::get("/apis/krake.dev/v1/applications").body(Body::empty());
    let all = shared.service.handle(all.unwrap()).await.into_body();
    let all: Value = serde_json::from_slice(&to_bytes(all, usize::MAX).await.unwrap()).unwrap();
    let stakes = list(&all, "items").iter().filter_map(|app| {
        let (status, migration) = (&app["status"], &app["spec"]["migration"]);
        let mut copies = list(status, "copies").iter();
        (status["transfer"]["from"] == site || copies.any(|copy| copy["site"] == site))
            .then_some(())?;
        let has_data = krake_workload::needs::has_data(app);
        let outcome = match how {
            _ if !has_data => Outcome::Moves,
            _ if migration["data"] == "copy" => Outcome::Copied,
            _ if migration["enabled"] == true => Outcome::StartsEmpty,
            Emptying::Drain => Outcome::Stays,
            _ => Outcome::StaysBehind,
        };
        let stake = Stake {
            has_data,
            ..Stake::new(&app.app_view().key(), outcome, "it is still there")
        };
        krake_answers::stakes::with_status(stake, app, site, how)
    });
    Json(Stakes {
        stakes: stakes.collect(),
    })
}

async fn peers(State(shared): State<Shared>) -> Json<Value> {
    let peer = |site: &str, connected: bool| {
        json!({"site": site, "node": site, "replica": 1, "state": "Alive", "connected": connected,
            "addresses": ["/ip4/203.0.113.7/tcp/7444"], "leads": 0, "votes": 1, "follows": 0,
            "reluctant": shared.name == "lonely"})
    };
    let peers = [
        peer("dresden", true),
        peer("paris", shared.name != "lonely"),
    ];
    Json(json!({"servedBy": shared.name, "peers": peers}))
}

fn record(name: &str, namespace: &str, trigger: &str, fits: bool) -> Value {
    let node = krake_model::NodeId::from_bytes([7; 32]);
    let target = |site: &str| json!({"node": node, "site": site, "backend": "default"});
    let none = json!({"cpuMillis": 0, "memoryBytes": 0, "pods": 0});
    json!({
        "id": "d-12345678", "app": {"namespace": namespace, "name": name}, "generation": 1,
        "decidedAt": "2026-01-01T09:41:02.000Z", "decidedBy": "dresden", "trigger": trigger,
        "outcome": if fits { "Placed" } else { "Unplaceable" },
        "chosen": if fits { target("dresden") } else { Value::Null }, "previous": null,
        "reason": if fits { "dresden has the best score" } else { "0 of 2 sites fit" },
        "weights": {"carbon": 0.5, "price": 0.0, "latency": 0.5}, "stickiness": 0.1,
        "needs": {"cpuMillis": 500, "memoryBytes": 67_108_864, "pods": 2}, "requiredKinds": ["apps/v1/Deployment"],
        "candidates": [
            {"target": target("dresden"), "verdict": if fits { "Chosen" } else { "Filtered" },
             "score": if fits { json!(0.875) } else { Value::Null }, "stickiness": 0.0,
             "terms": [{"metric": "carbon", "raw": 120.0, "normalized": 0.88, "weight": 0.5},
                {"metric": "latency", "raw": null, "normalized": 0.0, "weight": 0.5}],
             "rejections": if fits { json!([]) } else { json!([{"filter": "Capacity", "message": "needs 2 cpu, 1 is free"}]) },
             "reportAgeMs": 900, "free": none},
            {"target": target("paris"), "verdict": "Filtered", "score": null, "stickiness": 0.0, "terms": [],
             "rejections": [{"filter": "Metric", "message": "`carbon <= 400`: carbon is 612"}, {"filter": "Cordoned", "message": "its operator takes no new apps"}],
             "reportAgeMs": 250_000, "free": none},
        ],
    })
}

async fn plan(Json(body): Json<Value>) -> Json<Value> {
    let decisions: Vec<Value> = body["applications"]
        .as_array()
        .unwrap()
        .iter()
        .map(|app| {
            let name = app["metadata"]["name"].as_str().unwrap();
            let namespace = app["metadata"]["namespace"].as_str().unwrap();
            let mut record = record(name, namespace, "Plan", name != "huge");
            if name == "settled" {
                record["outcome"] = "Kept".into();
            }
            record
        })
        .collect();
    Json(json!({"decisions": decisions}))
}

async fn why(
    axum::extract::Path((namespace, app)): axum::extract::Path<(String, String)>,
    axum::extract::RawQuery(query): axum::extract::RawQuery,
) -> Response {
    if app == "missing" {
        let problem =
            json!({"status": 404, "code": "krake::not-found", "detail": "there is no application"});
        return krake_kube_api::service::respond(404, &problem);
    }
    let asked = query.unwrap_or_else(|| "it was better".to_owned());
    let history = json!([{"id": "d-0", "decidedAt": "2026-01-01T08:00:00.000Z", "outcome": "Placed", "chosen": "paris", "previous": null, "reason": asked}]);
    let copies = json!([{"site": "dresden", "backend": "default", "namespace": "krake-default", "role": "active", "state": "Ready", "ready": "2/2",
        "since": "2026-01-01T09:41:03.000Z", "epoch": {"incarnation": 0, "term": 1, "index": 4}}]);
    let mut answer = json!({"decision": record(&app, &namespace, "SpecChanged", true), "history": history, "copies": copies});
    if app == "settled" {
        answer["now"] = record(&app, &namespace, "Plan", true);
        answer["now"]["reason"] = "dresden stays: paris is no better".into();
    }
    krake_kube_api::service::respond(200, &answer)
}

async fn tokens() -> Json<Value> {
    Json(
        json!({"tokens": [{"id": "ab12", "state": "open", "expiresAt": "2026-01-01T10:00:00.000Z", "issuer": "dresden"}]}),
    )
}

async fn create_token(Json(body): Json<Value>) -> Json<Value> {
    assert_eq!(body["ttlSeconds"], 7200);
    Json(json!({"token": "krake-join-xyz", "id": "ab12", "expiresAt": "2026-01-01T10:00:00.000Z"}))
}

async fn revoke(axum::extract::Path(id): axum::extract::Path<String>) -> Response {
    let code = if id == "ab12" { 200 } else { 404 };
    krake_kube_api::service::respond(
        code,
        &json!({"detail": "there is no token", "code": "krake::not-found"}),
    )
}

/// An address that refuses connections. The port stays reserved, so that no other test gets it.
pub fn refusing() -> String {
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let address = format!("http://{}", socket.local_addr().unwrap());
    std::mem::forget(socket);
    address
}

/// A server that accepts connections and never answers, like a stopped process.
pub fn silent() -> (String, TcpListener) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    (
        format!("http://{}", listener.local_addr().unwrap()),
        listener,
    )
}

/// Forwards each request to `to`. For one request that begins with `method`, the answer is dropped
/// and the connection closed: the request was carried out, but the client cannot know.
pub fn loses_one_answer(to: &str, method: &'static str) -> String {
    loses_one(to, method, true, || {})
}

/// Like [`loses_one_answer`], but the request itself may be lost as well. `meanwhile` happens
/// before the client learns that there is no answer.
pub fn loses_one(
    to: &str,
    method: &'static str,
    carried_out: bool,
    meanwhile: impl FnOnce() + Send + 'static,
) -> String {
    let to: SocketAddr = to.trim_start_matches("http://").parse().unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = format!("http://{}", listener.local_addr().unwrap());
    std::thread::spawn(move || {
        let mut meanwhile = Some(meanwhile);
        for client in listener.incoming() {
            let Ok(mut client) = client else { return };
            let mut request = Vec::new();
            let mut buffer = [0; 65536];
            // One request per connection. Its body arrives with it or shortly after.
            while !complete(&request) {
                match client.read(&mut buffer) {
                    Ok(0) | Err(_) => break,
                    Ok(read) => request.extend_from_slice(&buffer[..read]),
                }
            }
            let text = String::from_utf8_lossy(&request).into_owned();
            let lost = meanwhile.take_if(|_| text.starts_with(method));
            let mut answer = Vec::new();
            if lost.is_none() || carried_out {
                let mut server = TcpStream::connect(to).unwrap();
                let closing = text.replacen("\r\n", "\r\nconnection: close\r\n", 1);
                server.write_all(closing.as_bytes()).unwrap();
                let _ = server.read_to_end(&mut answer);
            }
            match lost {
                Some(meanwhile) => meanwhile(),
                None => drop(client.write_all(&answer)),
            }
        }
    });
    address
}

fn complete(request: &[u8]) -> bool {
    let text = String::from_utf8_lossy(request);
    let Some((head, body)) = text.split_once("\r\n\r\n") else {
        return false;
    };
    let length = head.lines().find_map(|line| {
        let (name, value) = line.split_once(':')?;
        name.eq_ignore_ascii_case("content-length")
            .then(|| value.trim().parse().ok())?
    });
    body.len() >= length.unwrap_or(0)
}

/// A server that is alive and answers nothing else, like a node that is cut off and waits for a
/// majority.
pub fn lives_but_waits() -> Node {
    let runtime = runtime();
    let listener = runtime
        .block_on(tokio::net::TcpListener::bind("127.0.0.1:0"))
        .unwrap();
    let address = format!("http://{}", listener.local_addr().unwrap());
    let router = Router::new()
        .route("/livez", get(|| async { "ok\n" }))
        .fallback(|| async { std::future::pending::<()>().await });
    runtime.spawn(async move { axum::serve(listener, router).await });
    Node {
        address,
        runtime: Some(runtime),
    }
}

/// A server that answers 503 once and then nothing, like a node that waits for a majority again.
pub fn refuses_then_waits() -> Node {
    let runtime = runtime();
    let listener = runtime
        .block_on(tokio::net::TcpListener::bind("127.0.0.1:0"))
        .unwrap();
    let address = format!("http://{}", listener.local_addr().unwrap());
    let refused = Arc::new(std::sync::atomic::AtomicBool::new(false));
    let answer = move || {
        let first = !refused.swap(true, std::sync::atomic::Ordering::SeqCst);
        async move {
            if !first {
                std::future::pending::<()>().await;
            }
            let error = krake_kube_api::ApiError::unavailable("no majority");
            krake_kube_api::service::respond(503, &error.to_status())
        }
    };
    let router = Router::new()
        .route("/livez", get(|| async { "ok\n" }))
        .fallback(answer);
    runtime.spawn(async move { axum::serve(listener, router).await });
    Node {
        address,
        runtime: Some(runtime),
    }
}

/// A server that answers 503 to everything.
pub fn busy() -> Node {
    let runtime = runtime();
    let listener = runtime
        .block_on(tokio::net::TcpListener::bind("127.0.0.1:0"))
        .unwrap();
    let address = format!("http://{}", listener.local_addr().unwrap());
    let answer = || async {
        let error = krake_kube_api::ApiError::unavailable("shard-3 has no leader");
        krake_kube_api::service::respond(503, &error.to_status())
    };
    runtime.spawn(async move { axum::serve(listener, Router::new().fallback(answer)).await });
    Node {
        address,
        runtime: Some(runtime),
    }
}

/// `krakectl` with an empty environment.
pub struct Krakectl {
    pub directory: tempfile::TempDir,
    pub servers: String,
}

/// The result of a finished program.
#[derive(Debug)]
pub struct Ended {
    pub code: i32,
    pub stdout: String,
    pub stderr: String,
}

impl From<Output> for Ended {
    fn from(output: Output) -> Self {
        Self {
            code: output.status.code().unwrap_or(-1),
            stdout: String::from_utf8(output.stdout).unwrap(),
            stderr: String::from_utf8(output.stderr).unwrap(),
        }
    }
}

impl Krakectl {
    pub fn new(servers: &[&str]) -> Self {
        Self {
            directory: tempfile::tempdir().unwrap(),
            servers: servers.join(","),
        }
    }

    pub fn write(&self, name: &str, text: &str) {
        std::fs::write(self.directory.path().join(name), text).unwrap();
    }

    pub fn command(&self, arguments: &[&str]) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_krakectl"));
        command
            .args(arguments)
            .env_clear()
            .env("HOME", self.directory.path())
            .env("LANG", "C.UTF-8")
            .env("KRAKE_TOKEN", TOKEN)
            .current_dir(self.directory.path())
            .stdin(Stdio::null());
        if !self.servers.is_empty() {
            command.env("KRAKE_SERVER", &self.servers);
        }
        command
    }

    pub fn run(&self, arguments: &[&str]) -> Ended {
        self.command(arguments).output().unwrap().into()
    }

    /// Runs with `input` on stdin.
    pub fn feed(&self, arguments: &[&str], input: &str) -> Ended {
        let mut child = self
            .command(arguments)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        let mut stdin = child.stdin.take().unwrap();
        // A program that refuses the input early closes stdin.
        let _ = stdin.write_all(input.as_bytes());
        drop(stdin);
        child.wait_with_output().unwrap().into()
    }

    /// Starts the program without waiting for it.
    pub fn start(&self, arguments: &[&str]) -> Child {
        self.command(arguments)
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap()
    }
}

/// Time limit for a line or the end of a program: a lost event must fail the test, not hang it.
const PATIENCE: Duration = Duration::from_secs(90);

/// The lines of a running program, each within a time limit.
pub struct Lines(std::sync::mpsc::Receiver<String>);

impl Lines {
    pub fn of(output: impl Read + Send + 'static) -> Self {
        let (sender, receiver) = std::sync::mpsc::sync_channel(1000);
        std::thread::spawn(move || {
            let lines = std::io::BufRead::lines(std::io::BufReader::new(output));
            for line in lines.map_while(Result::ok) {
                if sender.send(line).is_err() {
                    return;
                }
            }
        });
        Self(receiver)
    }

    /// The next line.
    #[track_caller]
    pub fn next(&self) -> String {
        self.0.recv_timeout(PATIENCE).expect("another line")
    }

    /// All remaining lines.
    pub fn rest(self) -> Vec<String> {
        let mut lines = Vec::new();
        loop {
            match self.0.recv_timeout(PATIENCE) {
                Ok(line) => lines.push(line),
                Err(std::sync::mpsc::RecvTimeoutError::Disconnected) => return lines,
                Err(error) => panic!("it does not end ({error}) after {lines:?}"),
            }
        }
    }
}

impl Ended {
    /// Waits for the end of a program, within a time limit.
    pub fn of(child: Child) -> Self {
        let id = nix::unistd::Pid::from_raw(child.id().cast_signed());
        let (sender, receiver) = std::sync::mpsc::sync_channel(1);
        std::thread::spawn(move || sender.send(child.wait_with_output()));
        match receiver.recv_timeout(PATIENCE) {
            Ok(output) => output.unwrap().into(),
            Err(error) => {
                let _ = nix::sys::signal::kill(id, nix::sys::signal::SIGKILL);
                panic!("krakectl does not end: {error}");
            }
        }
    }

    #[track_caller]
    pub fn ok(self) -> Self {
        assert_eq!(self.code, 0, "{self:?}");
        self
    }

    /// Asserts that the program failed with `code` and named `slug`.
    #[track_caller]
    pub fn failed(self, code: i32, slug: &str) -> Self {
        assert_eq!(self.code, code, "{}\n{}", self.stdout, self.stderr);
        let slug = format!("[krake::{slug}]");
        assert!(
            self.stderr.contains(&slug),
            "{slug} is not in:\n{}",
            self.stderr
        );
        self
    }
}

/// The manifest of an application.
pub fn app(name: &str) -> String {
    format!(
        "apiVersion: krake.dev/v1
kind: Application
metadata:
  name: {name}
  labels: {{team: web}}
spec:
  source:
    manifests:
      - apiVersion: v1
        kind: ConfigMap
        metadata: {{name: {name}}}
        data: {{key: value}}
  placement:
    require:
      - carbon <= 400
"
    )
}
