//! The node's HTTP API, for people and programs.
//!
//! It serves the API in Kubernetes' conventions, `/v1/…`, the catalog's own protocol, health and
//! metrics. Clients over TCP need credentials, and a role for each request: see `guard`. On the
//! Unix socket, the file mode decides who may connect.

pub(crate) mod admin_token;
pub(crate) mod adoptions;
pub(crate) mod backup;
mod catalog_protocol;
mod checks;
mod consensus;
mod dashboard;
mod definitions;
mod dependents;
mod faults;
mod gateway_metrics;
mod gateways;
mod guard;
mod headers;
pub(crate) mod health;
mod jobs;
mod json;
mod limits;
pub(crate) mod live_status;
mod manifests;
mod offload;
mod operators;
mod plan;
mod pods;
mod problems;
mod prometheus;
pub(crate) mod public;
mod reachability;
mod recovery_key;
mod request_metrics;
mod revisions;
mod savings;
pub(crate) mod scalers;
mod scope;
mod seals;
mod secrets;
pub mod server;
mod sessions;
mod shares;
mod simulate;
mod site_jobs;
pub(crate) mod site_metrics;
mod stakes;
mod status;
mod tenancy;
#[cfg(test)]
mod tests;
mod tls;
mod tokens;
mod traffic;
mod transfers;
mod turns;
mod undo;
mod users;

use std::collections::BTreeSet;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};

use axum::extract::{Request, State};
use axum::response::Response;
use axum::routing::{MethodRouter, delete, get, post};
use axum::{Extension, Router, middleware};
use http::StatusCode;
use krake_access::identity::ENTRANCE_PATH;
use krake_answers::recovery;
use krake_consensus::Host;
use krake_kube_api::{ApiError, MemoryStore, Service, Waiting};
use krake_model::NodeId;
use krake_model::kinds::CRDS;
use krake_model::plain::is_custom_group;
use krake_node_federation::audit::Trail;
use krake_node_federation::datadir::Identity;
use krake_node_federation::federation::Federation;
use krake_node_federation::membership::departure;
use krake_node_objects::access::Access;
use krake_node_objects::admission::Checks;
use krake_node_objects::store::CatalogStore;
use krake_node_owner::controller::Owner;
use krake_node_site::adoption::Adoptions;
use krake_node_site::agent::Agent;
use krake_node_site::dependents::Dependents;
use krake_node_site::report::Reporter;
use krake_spec::Defaults;
use parking_lot::Mutex;
use serde_json::json;
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;

use self::catalog_protocol::CatalogServer;
use self::dashboard::{Dashboard, events, files, work};
use self::definitions::Definitions;
use self::dependents::Call;
use self::guard::{Admitted, Failures};
use self::headers::Coverage;
use self::json::{Path, ProblemJson, is_ours, refuse, unwritten, written};
use self::limits::Limits;
use self::pods::Streams;
use self::request_metrics::RequestMetrics;
use self::turns::Turns;

/// The parts of a node that the API needs.
#[derive(Clone)]
pub struct ApiParts {
    /// The views by which health is judged.
    pub(crate) views: Arc<health::Views>,
    /// The catalog, the network and the members.
    pub federation: Federation,
    /// The API kinds.
    pub service: Arc<Service>,
    /// The replicas of the catalog, for backups, metrics, operators and `krake-catalog/2`.
    pub host: Host,
    /// The admission of that API.
    pub checks: Arc<Checks>,
    /// The objects of these kinds.
    pub store: Arc<CatalogStore>,
    /// The owner of the applications that this node decides about.
    pub owner: Owner,
    /// This site's agent, which says whether an application fits here.
    pub agent: Agent,
    /// The node's key, which signs invitations.
    pub identity: Arc<Identity>,
    /// The site's reporter, which takes new values of metrics.
    pub reporter: Arc<Reporter>,
    /// Defaults for applications.
    pub defaults: Defaults,
    /// Checks credentials and rights.
    pub access: Access,
    /// The audit trail.
    pub trail: Trail,
    /// The adoptions and releases of this site.
    pub adoptions: Arc<Adoptions>,
    /// The pods, Jobs and claims of all sites.
    pub dependents: Arc<Dependents>,
    /// The file in which a founder has the admin token.
    pub admin_token_file: std::path::PathBuf,
    /// The node's data directory.
    pub data_dir: std::path::PathBuf,
    /// The file with the start and the end of the day that a testnet plays.
    pub day_file: Option<std::path::PathBuf>,
}

impl std::fmt::Debug for ApiParts {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ApiParts").finish_non_exhaustive()
    }
}

/// What all requests share.
struct Shared {
    parts: ApiParts,
    /// Whether a testnet may inject faults.
    faults: bool,
    limits: Limits,
    turns: Turns,
    requests: RequestMetrics,
    coverage: Coverage,
    catalog: CatalogServer,
    definitions: Arc<Definitions>,
    /// Answers for the kinds of which the federation has no objects.
    empty: Arc<Service>,
    streams: Streams,
    dashboard: Dashboard,
    failures: Failures,
    /// Members that a testnet has cut off.
    blocked: Mutex<BTreeSet<NodeId>>,
    /// Whether an earlier version made the certificate.
    has_old_certificate: AtomicBool,
    /// The CA of that certificate.
    loopback_authority: OnceLock<String>,
}

type ApiState = Arc<Shared>;

impl Shared {
    /// Long computations run in the runtime in which this is called, until `stop` is cancelled.
    fn new(parts: ApiParts, faults: bool, limits: Limits, stop: &CancellationToken) -> ApiState {
        let catalog = parts.federation.catalog.clone();
        Arc::new(Self {
            catalog: CatalogServer::new(
                catalog,
                parts.host.clone(),
                limits.refused.clone(),
                Handle::current(),
                stop.clone(),
            ),
            definitions: Definitions::start(&parts),
            empty: Arc::new(Service {
                registry: Arc::clone(&parts.service.registry),
                // Argo CD cannot start a watch from the revision 0.
                store: Arc::new(MemoryStore::new(None, 1, Vec::new())),
                admission: Arc::clone(&parts.service.admission),
                version: parts.service.version.clone(),
                field_validation: parts.service.field_validation,
                waiting: Waiting::default(),
            }),
            streams: Streams::default(),
            dashboard: Dashboard::new(stop.clone()),
            failures: Failures::default(),
            parts,
            faults,
            limits,
            turns: Turns::default(),
            requests: RequestMetrics::default(),
            coverage: Coverage::default(),
            blocked: Mutex::default(),
            has_old_certificate: AtomicBool::new(false),
            loopback_authority: OnceLock::new(),
        })
    }
}

/// How a client is connected.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Way {
    Tcp,
    Socket,
}

const WHY: &str = "/v1/why/{namespace}/{app}";
const REVISIONS: &str = "/v1/revisions/{namespace}/{app}";
const TRAFFIC: &str = "/v1/traffic/{namespace}/{app}";
const SIMULATE: &str = "/v1/simulate";
const LEAVING: &str = "/v1/leaving/{site}";

type Routes = Vec<(&'static str, MethodRouter<ApiState>)>;

/// The routes that need no credentials.
fn open_routes() -> Routes {
    vec![
        ("/livez", get(status::livez)),
        // The older name, which some probes still ask for.
        ("/healthz", get(status::livez)),
        // Flux asks this at each run, to learn whether a server has flow control.
        ("/livez/ping", get(status::livez)),
        ("/readyz", get(status::readyz)),
        (problems::PATH, get(problems::page)),
        (ENTRANCE_PATH, get(users::entrance)),
        ("/ui", get(files::show)),
        ("/ui/", get(files::show)),
        ("/ui/{*path}", get(files::show)),
        ("/v1/session", post(sessions::begin).delete(sessions::end)),
        ("/v1/session/openid", post(sessions::login_page)),
    ]
}

/// The routes that need a role. Those that no role names are for administrators.
fn guarded_routes(way: Way) -> Routes {
    let mut routes = vec![
        ("/v1/status", get(status::show)),
        ("/v1/whoami", get(users::whoami)),
        ("/v1/audit", get(users::audit)),
        ("/v1/plan", post(plan::plan)),
        (SIMULATE, post(simulate::simulate)),
        (WHY, get(plan::why)),
        (REVISIONS, get(revisions::list).post(undo::undo)),
        (TRAFFIC, get(traffic::show)),
        (secrets::removal::PATH, post(secrets::removal::ask)),
        (savings::PATH, get(savings::report)),
        (savings::OF_SITE, get(savings::site)),
        (status::FINISH, post(status::finish_upgrade)),
        (
            seals::PATH,
            get(seals::show).post(seals::create).patch(seals::change),
        ),
        (seals::CHECK, post(seals::check)),
        (seals::RESTORED, post(seals::restored)),
        (operators::PATH, post(operators::set)),
        (
            recovery::PATH,
            get(recovery_key::show).post(recovery_key::set),
        ),
        (recovery::USE, post(recovery_key::apply)),
        (recovery::CHECKS, get(recovery_key::check)),
        (
            "/v1/tokens",
            get(tokens::list_tokens).post(tokens::create_token),
        ),
        ("/v1/session/tickets", post(sessions::ticket)),
        (events::PATH, get(events::stream)),
        (work::LIST, get(work::list)),
        (work::ONE, get(work::show)),
        ("/v1/manifests", post(manifests::read)),
        ("/v1/tokens/{id}", delete(tokens::revoke_token)),
        (LEAVING, delete(cancel_leaving)),
        (site_jobs::PATH, get(site_jobs::list)),
        (stakes::PATH, get(stakes::show)),
        (tenancy::PATH, get(tenancy::closing)),
        ("/v1/checks", get(checks::show)),
        (krake_traffic::routes::PATH, get(gateways::list)),
        (
            gateways::OF_BACKEND,
            post(gateways::poll).delete(gateways::remove),
        ),
        ("/v1/consensus", get(consensus::show_groups)),
        ("/v1/consensus/peers", get(consensus::show_peers)),
        (
            "/v1/consensus/groups/{group}/transfer",
            post(consensus::hand_over),
        ),
        (backup::PATH, get(backup::take)),
        ("/metrics", get(prometheus::show)),
    ];
    if way == Way::Socket {
        routes.extend([
            (admin_token::PATH, post(admin_token::replace)),
            (
                adoptions::PATH,
                get(adoptions::progress).post(adoptions::order),
            ),
            (
                site_metrics::PATH,
                get(site_metrics::show).post(site_metrics::set),
            ),
            ("/v1/testnet/block", post(faults::block)),
            ("/v1/testnet/metric", post(faults::metric)),
            ("/v1/testnet/misbehave", post(faults::misbehave)),
        ]);
    }
    routes
}

fn router(shared: &ApiState, work: &Handle, way: Way) -> Router {
    let with = |routes: Routes| {
        let add = |router: Router<ApiState>, (path, handler)| router.route(path, handler);
        routes.into_iter().fold(Router::new(), add)
    };
    let guarded = with(guarded_routes(way))
        .method_not_allowed_fallback(not_allowed)
        .fallback(kinds)
        .layer(middleware::from_fn_with_state(
            Arc::clone(shared),
            status::refuse_while_paused,
        ))
        .layer(middleware::from_fn(guard::accompany))
        .layer(middleware::from_fn_with_state(
            shared.turns.clone(),
            turns::take,
        ))
        .layer(middleware::from_fn_with_state(
            work.clone(),
            offload::work_on,
        ))
        // Added after the layer above, so that its connections are served where they are read.
        .route(krake_catalog_client::protocol::PATH, get(catalog))
        .layer(middleware::from_fn_with_state(
            shared.limits.clone(),
            limits::limit,
        ))
        .layer(middleware::from_fn_with_state(
            (Arc::clone(shared), way),
            guard::admit,
        ));
    with(open_routes())
        .merge(guarded)
        .layer(middleware::from_fn(files::lead_browsers))
        .layer(middleware::from_fn_with_state(
            Arc::clone(shared),
            headers::add,
        ))
        .with_state(Arc::clone(shared))
}

async fn not_allowed(request: Request) -> Response {
    let (method, path) = (request.method(), request.uri().path());
    let text = format!("{method} is not possible at {path}: the header Allow says what is");
    refuse(path, ApiError::method_not_allowed(text))
}

async fn kinds(
    State(shared): State<ApiState>,
    Extension(admitted): Extension<Arc<Admitted>>,
    mut request: Request,
) -> Response {
    let path = request.uri().path();
    if is_ours(path) {
        return refuse(path, ApiError::no_such_path(path));
    }
    shared.definitions.notice(&admitted, &request);
    scalers::convert(&mut request);
    let mirrors = &shared.parts.dependents;
    let other = match &admitted.asked {
        Some(asked) if dependents::endpoints::is_read(asked) => {
            return dependents::endpoints::answer(&shared, asked, request).await;
        }
        Some(asked) if asked.is_referred => Some(Arc::clone(&shared.empty)),
        // A custom kind may have the plural of one of those below.
        Some(asked) if is_custom_group(&asked.group) => None,
        Some(asked) if asked.resource == CRDS => {
            let answer = definitions::answer(&shared, &admitted, asked, request).await;
            return answer.unwrap_or_else(|error| refuse("", error));
        }
        Some(asked) if let Some(mirror) = mirrors.mirror(&asked.group, &asked.resource) => {
            let call = Call {
                shared: &shared,
                admitted: &admitted,
                asked,
                mirror,
            };
            let answer = call.answer(request).await;
            return answer.unwrap_or_else(|error| refuse("", error));
        }
        Some(asked) if asked.group == krake_model::kinds::EVENTS => {
            dependents::events::rename_fields(&mut request);
            None
        }
        Some(asked) if asked.resource == "events" => {
            dependents::events::selected(&shared, &admitted, asked).await
        }
        _ => None,
    };
    match other {
        Some(other) => other.handle(request).await,
        None => shared.handle(&admitted, request).await,
    }
}

async fn catalog(
    State(shared): State<ApiState>,
    Extension(admitted): Extension<Arc<Admitted>>,
    request: Request,
) -> Response {
    shared.catalog.upgrade(request, admitted.until_refused())
}

async fn cancel_leaving(
    State(shared): State<ApiState>,
    Path(site): Path<String>,
) -> Result<Response, ProblemJson> {
    let kept = departure::keep(&shared.parts.federation.catalog, &site).await;
    match kept.map_err(unwritten)? {
        Some(revision) => Ok(written(revision, json!({"site": site}))),
        None => Err(ProblemJson::new(
            StatusCode::NOT_FOUND,
            "krake::unknown-site",
            format!("there is no site `{site}`"),
        )),
    }
}
