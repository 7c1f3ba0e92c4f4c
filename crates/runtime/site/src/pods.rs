//! Serves the pods and the other dependents of this site to the nodes of the federation, as HTTP
//! through a tunnel.
//!
//! `/PLURAL` lists them, and `/versions` changes when they may have changed.
//! `/pods/BACKEND/NAMESPACE/NAME/PART` reaches a pod, if the principal in the request has the right
//! to and the site's operator allows it. `/PLURAL/BACKEND/NAMESPACE/NAME` deletes or changes an
//! object, and `/events/NAMESPACE/KIND/NAME` has its events.

mod dependents;

use std::collections::BTreeSet;
use std::sync::Arc;

use axum::body::Body;
use axum::extract::{Path, Request, State};
use axum::response::Response;
use axum::routing::{any, get};
use axum::{Json, Router};
use http::{HeaderMap, HeaderValue, StatusCode};
use hyper::body::Incoming;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use hyper_util::service::TowerToHyperService;
use krake_access::identity::Principal;
use krake_access::rbac::Wanted;
use krake_driver::{Backend, BackendError, Code};
use krake_kube_api::ApiError;
use krake_kube_api::service::failure;
use krake_model::NodeId;
use krake_model::keys::{MACHINE_LABEL, UID_LABEL};
use krake_node_objects::access::sealed::users_of;
use krake_node_objects::access::{Access, forbidden};
use krake_workload::list as items;
use serde_json::Value;
use tokio::io::{
    AsyncRead, AsyncWrite, AsyncWriteExt as _, BufReader, DuplexStream, copy_buf, split,
};
use tower::ServiceExt as _;
use tracing::info;

use super::agent::SiteBackend;

pub use self::dependents::{Listed, Order};

/// The header with the principal, as JSON in hexadecimal digits.
pub const PRINCIPAL: &str = "krake-principal";
/// The header with the node at the other end of the tunnel. This node writes it.
const ASKER: &str = "krake-asker";
/// The parts of a pod that let a user into it.
pub const SHELLS: [&str; 3] = ["exec", "attach", "portforward"];
/// The size of the buffers with which bytes are passed on.
const BUFFER_BYTES: usize = 64 * 1024;
/// How long a client may take to close a connection after its server has.
const LINGER: std::time::Duration = std::time::Duration::from_secs(5);

/// Checks that a controller would replace a pod without a loss, or that another pod has created it.
///
/// # Errors
/// Why users cannot delete it, and what they can do instead.
pub fn require_controller(pod: &Value) -> Result<(), ApiError> {
    let metadata = &pod["metadata"];
    let mut owners = items(metadata, "ownerReferences").iter();
    let controller = owners.find(|owner| owner["controller"] == true);
    let is_machine = controller.map_or_else(
        || metadata["labels"][MACHINE_LABEL].is_string(),
        |owner| owner["kind"] == "VirtualMachineInstance",
    );
    let name = metadata["name"].as_str().unwrap_or_default();
    let why = match controller {
        _ if is_machine => "is a virtual machine, which cannot be deleted as a pod",
        None if metadata["labels"][UID_LABEL].is_string() => {
            "has no controller, and is a manifest of its Application"
        }
        _ => return Ok(()),
    };
    Err(ApiError::method_not_allowed(format!(
        "`{name}` {why}: change or delete the Application"
    )))
}

/// The names under which users may see an object. The first one that no other has is shown.
pub fn shown_names(name: &str, site: &str, backend: &str) -> [String; 3] {
    [
        name.to_owned(),
        format!("{name}.{site}"),
        format!("{name}.{site}.{backend}"),
    ]
}

/// The right that a part of a pod needs. `None` if pods have no such part.
pub fn right_to(part: &str) -> Option<Wanted> {
    match part {
        "events" => Some(Wanted::new("list", "", "events")),
        "log" => Some(Wanted::new("get", "", "pods/log")),
        _ if SHELLS.contains(&part) => Some(Wanted::new("create", "", &format!("pods/{part}"))),
        _ => None,
    }
}

/// The headers that negotiate a stream. No others go on, least of all the user's credentials.
pub fn negotiating(headers: &HeaderMap) -> HeaderMap {
    let passed = headers.iter().filter(|(name, _)| {
        matches!(
            name.as_str(),
            "connection" | "upgrade" | "x-stream-protocol-version"
        ) || name.as_str().starts_with("sec-websocket-")
    });
    passed
        .map(|(name, value)| (name.clone(), value.clone()))
        .collect()
}

/// Passes an answer on to a client. After a switch of protocols, it carries bytes in both
/// directions until `end`.
pub fn relay(
    client: Option<OnUpgrade>,
    mut answer: Response,
    end: impl Future<Output = ()> + Send + 'static,
) -> Response {
    let server = answer.extensions_mut().remove::<OnUpgrade>();
    if let (Some(client), Some(server), StatusCode::SWITCHING_PROTOCOLS) =
        (client, server, answer.status())
    {
        let carry = async {
            let (client, server) = tokio::try_join!(client, server).ok()?;
            carry(TokioIo::new(client), TokioIo::new(server)).await;
            Some(())
        };
        tokio::spawn(async move {
            tokio::select! {
                _ = carry => {}
                () = end => {}
            }
        });
    }
    answer
}

/// Carries bytes in both directions. When the server stops reading, all that it has written still
/// reaches the client, such as the exit code of a command.
async fn carry(client: impl AsyncRead + AsyncWrite, server: impl AsyncRead + AsyncWrite) {
    let ((from_client, mut to_client), (from_server, mut to_server)) =
        (split(client), split(server));
    let up = async {
        let mut from_client = BufReader::with_capacity(BUFFER_BYTES, from_client);
        let _ = copy_buf(&mut from_client, &mut to_server).await;
        let _ = to_server.shutdown().await;
        // Closing a connection with unread bytes resets it, and drops those that are on their way.
        let _ = copy_buf(&mut from_client, &mut tokio::io::sink()).await;
    };
    let down = async {
        let mut from_server = BufReader::with_capacity(BUFFER_BYTES, from_server);
        let _ = copy_buf(&mut from_server, &mut to_client).await;
        let _ = to_client.shutdown().await;
    };
    tokio::pin!(up, down);
    tokio::select! {
        () = &mut up => down.await,
        () = &mut down => drop(tokio::time::timeout(LINGER, up).await),
    }
}

struct Site {
    name: Arc<str>,
    backends: Vec<Arc<SiteBackend>>,
    /// The backends whose operator refuses shells.
    closed: BTreeSet<String>,
    access: Access,
}

/// The server for the pods of this site. Cheap to clone.
#[derive(Debug, Clone)]
pub struct SitePods(Router);

impl SitePods {
    /// Makes the server. `closed` has the names of the backends that refuse shells.
    pub fn new(
        name: Arc<str>,
        backends: Vec<Arc<SiteBackend>>,
        closed: BTreeSet<String>,
        access: Access,
    ) -> Self {
        let site = Site {
            name,
            backends,
            closed,
            access,
        };
        let reach = async |State(site): State<Arc<Site>>, Path(path), request| {
            let reached = site.reach(path, request).await;
            reached.unwrap_or_else(|error| failure(&error))
        };
        let router = dependents::routes()
            .route("/versions", get(versions))
            .route("/pods/{backend}/{namespace}/{name}/{part}", any(reach));
        Self(router.with_state(Arc::new(site)))
    }

    /// Answers the request in a tunnel from a node.
    pub async fn serve(self, from: NodeId, tunnel: DuplexStream) {
        let Ok(from) = HeaderValue::from_str(&from.to_string()) else {
            return;
        };
        let service = self
            .0
            .map_request(move |mut request: http::Request<Incoming>| {
                request.headers_mut().insert(ASKER, from.clone());
                request
            });
        let (tunnel, service) = (TokioIo::new(tunnel), TowerToHyperService::new(service));
        let talk = hyper::server::conn::http1::Builder::new().serve_connection(tunnel, service);
        // The other node notices a broken tunnel itself.
        let _ = talk.with_upgrades().await;
    }
}

async fn versions(State(site): State<Arc<Site>>) -> Json<Option<Vec<u64>>> {
    let backends = site.backends.iter();
    Json(backends.map(|one| one.driver.instances_version()).collect())
}

impl Site {
    /// The principal of a request, if it has this right to an object under one of its names.
    fn authorize(
        &self,
        headers: &HeaderMap,
        right: Option<Wanted>,
        [backend, namespace, name]: [&str; 3],
    ) -> Result<Principal, ApiError> {
        let principal = headers
            .get(PRINCIPAL)
            .and_then(|text| hex::decode(text).ok());
        let principal = principal.and_then(|json| serde_json::from_slice::<Principal>(&json).ok());
        let (Some(principal), Some(right)) = (principal, right) else {
            return Err(ApiError::bad_request(
                "the request names no user, or no part of a pod",
            ));
        };
        if let Some(holding) = self.access.seals.get(namespace) {
            // Only a holder can have checked a token of the namespace.
            let asker = headers
                .get(ASKER)
                .and_then(|text| text.to_str().ok()?.parse().ok());
            let is_holder = asker.is_some_and(|node: NodeId| holding.held().seal.has(&node));
            if is_holder && principal.name.starts_with(&users_of(namespace)) {
                return Ok(principal);
            }
            if right.resource != "events" {
                let asker = asker.map(|node| node.to_string()).unwrap_or_default();
                holding.report(format_args!(
                    "a request of node {asker} to {}",
                    right.of(namespace, "")
                ));
            }
            return Err(ApiError::forbidden(format!(
                "the namespace {namespace} is sealed: this needs one of its own tokens, at a holder"
            )));
        }
        if self.access.seals.mark(namespace).is_some()
            || principal.name.starts_with(&users_of(namespace))
        {
            return Err(ApiError::forbidden(format!(
                "the namespace {namespace} is sealed, and this site has lost its seal: see `krakectl doctor`"
            )));
        }
        let directory = self.access.directory();
        let wanted =
            shown_names(name, &self.name, backend).map(|name| right.clone().of(namespace, &name));
        if !wanted
            .iter()
            .any(|wanted| directory.allows(&principal, wanted))
        {
            return Err(forbidden(&principal, &wanted[0]));
        }
        Ok(principal)
    }

    fn require_shells(&self, backend: &str) -> Result<(), ApiError> {
        match self.closed.contains(backend) {
            true => Err(ApiError::forbidden(format!(
                "the operator of {} allows no shells and no forwarded ports; logs can be read",
                self.name
            ))),
            false => Ok(()),
        }
    }

    fn driver(&self, backend: &str) -> Option<&dyn Backend> {
        let mut backends = self.backends.iter();
        Some(&*backends.find(|one| one.name == backend)?.driver)
    }

    fn failed(&self, error: &BackendError) -> ApiError {
        let text = format!("{}: {error}", self.name);
        match error.code {
            Code::Forbidden | Code::NoCapacity | Code::Unsupported => ApiError::forbidden(text),
            Code::Invalid => ApiError::new(422, "Invalid", text),
            _ => ApiError::unavailable(text),
        }
    }

    async fn reach(
        &self,
        (backend, namespace, name, part): (String, String, String, String),
        mut request: Request,
    ) -> Result<Response, ApiError> {
        let site = &self.name;
        let pod = [&*backend, &namespace, &name];
        let principal = self.authorize(request.headers(), right_to(&part), pod)?;
        let is_shell = SHELLS.contains(&&*part);
        if is_shell {
            self.require_shells(&backend)?;
        }
        let failed = |error: BackendError| self.failed(&error);
        let missing = || ApiError::not_found("", "pods", &name);
        let driver = self.driver(&backend).ok_or_else(missing)?;
        let can = driver.capabilities();
        if is_shell && !can.shells {
            return Err(failed(driver.lacks("shells and forwarded ports")));
        }
        if part == "log" && !can.logs {
            // No right would help, so this is not forbidden.
            let lack = driver.lacks("logs");
            let text = format!("{site}: {lack}; its operator can open the machine's console");
            return Err(ApiError::bad_request(text));
        }
        let pods = driver
            .list_instances(Some(&namespace), Some(&name))
            .await
            .map_err(failed)?;
        let pod = pods.first().ok_or_else(missing)?;
        if is_shell {
            info!(user = ?principal.name, namespace, pod = name, part, "a user enters a pod");
        }
        let mut passed = http::Request::new(());
        *passed.method_mut() = request.method().clone();
        *passed.uri_mut() = request.uri().clone();
        *passed.headers_mut() = negotiating(request.headers());
        let answer = driver.proxy(pod, &part, passed).await.map_err(failed)?;
        if answer.status() == StatusCode::FORBIDDEN || answer.status() == StatusCode::UNAUTHORIZED {
            return Err(ApiError::forbidden(format!(
                "the cluster of {site} does not allow pods/{part} to its node; the site's operator can add this right"
            )));
        }
        let client = request.extensions_mut().remove::<OnUpgrade>();
        Ok(relay(client, answer.map(Body::new), std::future::pending()))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn manifests_and_machines_cannot_be_deleted_as_pods() {
        let why = |metadata: Value| {
            let checked = require_controller(&json!({"metadata": metadata}));
            checked.err().map(|error| error.message).unwrap_or_default()
        };
        let of = |kind: &str| json!({"ownerReferences": [{"kind": kind, "controller": true}]});
        assert_eq!(why(of("StatefulSet")), "");
        assert_eq!(why(json!({})), "");
        assert!(why(json!({"labels": {"krake.dev/app-uid": "u"}})).contains("no controller"));
        let of_cloud = json!({"labels": {"krake.dev/machine": "db"}});
        for machine in [of("VirtualMachineInstance"), of_cloud] {
            assert!(why(machine).contains("virtual machine"));
        }
    }

    #[tokio::test]
    async fn the_last_bytes_of_a_server_arrive_while_its_client_still_writes() {
        use tokio::io::{AsyncReadExt as _, duplex};

        let ((mut client, near), (far, mut server)) = (duplex(8), duplex(64));
        server.write_all(b"the command ended with 7").await.unwrap();
        drop(server);
        tokio::spawn(carry(near, far));
        client.write_all(&[0; 999]).await.unwrap();
        let mut said = String::new();
        client.read_to_string(&mut said).await.unwrap();
        assert_eq!(said, "the command ended with 7");
    }
}
