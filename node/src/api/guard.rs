//! The one place where requests are admitted: who asks, whether it may, and the audit record.

mod namespaces;

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use async_trait::async_trait;
use axum::body::Body;
use axum::extract::{MatchedPath, Request, State};
use axum::middleware::Next;
use axum::response::Response;
use futures::StreamExt as _;
use http::{HeaderMap, Method, StatusCode, header};
use krake_access::audit::{Record, Verdict};
use krake_access::identity::operator_of;
use krake_access::rbac::{self, Wanted};
use krake_access::roles;
use krake_kube_api::serve::Peer;
use krake_kube_api::service::asked::{Asked, Hide, Permit};
use krake_kube_api::{ApiError, Rights};
use krake_model::jobs::JobKind;
use krake_model::plain::{app_of_job, is_custom_group};
use krake_node_catalog::kinds::GROUP;
use krake_node_catalog::kinds::access::{CLUSTER_ROLE_BINDINGS, CLUSTER_ROLES, ROLE_BINDINGS};
use krake_node_catalog::kinds::plain::OF_ROLES;
use krake_node_federation::audit;
use krake_node_objects::access::{Caller, Proof};
use krake_node_objects::admission::rbac::reading_secrets;
use krake_node_site::pods::right_to;
use krake_workload::secrets;
use parking_lot::Mutex;

use super::dashboard::{events, work};
use super::dependents::endpoints;
use super::json::refuse;
use super::{
    ApiState, LEAVING, REVISIONS, Shared, TRAFFIC, WHY, Way, backup, definitions, operators, seals,
    undo,
};

/// Wrong credentials that an address may show within [`WINDOW`] before its refusals are slowed.
const FAILURES_FREE: u32 = 60;
const WINDOW: Duration = Duration::from_secs(60);
/// How long each further refusal takes.
const DELAY: Duration = Duration::from_secs(1);
/// The most addresses whose failures are counted.
const ADDRESSES_MAX: usize = 10_000;

/// A request that has passed. It is an extension of the request, in an [`Arc`].
pub(super) struct Admitted {
    pub(super) caller: Arc<Caller>,
    /// The right that it has needed.
    pub(super) wanted: Wanted,
    /// The right to read Secrets, if the answer shows those of applications.
    secrets: Option<Wanted>,
    /// What it asks for, if it is for objects.
    pub(super) asked: Option<Asked>,
    /// Its audit record, without the result.
    pub(super) audit: Record,
}

impl Admitted {
    /// The rights on which its answer depends.
    fn rights(&self) -> Vec<Wanted> {
        self.secrets.iter().chain([&self.wanted]).cloned().collect()
    }

    /// Waits until its caller has lost one of them, or has logged out.
    pub(super) async fn until_refused(self: Arc<Self>) {
        let each = |right| Box::pin(Arc::clone(&self.caller).until_refused(right));
        futures::future::select_all(self.rights().into_iter().map(each)).await;
    }
}

#[async_trait]
impl Permit for Admitted {
    async fn holds(&self) -> bool {
        self.caller.still_may(&self.rights()).await
    }
}

/// The failed logins of each address, since a time.
#[derive(Default)]
pub(super) struct Failures(Mutex<Option<(Instant, HashMap<IpAddr, u32>)>>);

impl Failures {
    /// Counts a failure. Returns whether the address has had too many.
    fn is_one_too_many(&self, address: IpAddr, now: Instant) -> bool {
        let mut known = self.0.lock();
        known.take_if(|(since, _)| now.duration_since(*since) >= WINDOW);
        let (_, counts) = known.get_or_insert_with(|| (now, HashMap::new()));
        if counts.len() >= ADDRESSES_MAX && !counts.contains_key(&address) {
            return true;
        }
        let count = counts.entry(address).or_default();
        *count = count.saturating_add(1);
        *count > FAILURES_FREE
    }
}

/// The bearer token of a request, or nothing. The scheme has no case (RFC 9110, 11.1).
pub(super) fn bearer(headers: &HeaderMap) -> &str {
    let value = headers
        .get(header::AUTHORIZATION)
        .and_then(|value| value.to_str().ok());
    match value.and_then(|value| value.split_once(' ')) {
        Some((scheme, token)) if scheme.eq_ignore_ascii_case("bearer") => token.trim(),
        _ => "",
    }
}

/// What a request asks for, if it is for objects. An undo asks for a patch of its Application.
fn asked_by(shared: &Shared, request: &Request) -> Option<Asked> {
    let (service, route) = (&shared.parts.service, request.extensions().get());
    match (request.method(), route.map(MatchedPath::as_str)) {
        (&Method::POST, Some(REVISIONS)) => {
            service.asked(&Method::PATCH, &undo::patched(request.uri())?)
        }
        (method, _) => service.asked(method, request.uri()),
    }
}

/// The right that a request for objects needs.
fn right_for(asked: &Asked) -> Wanted {
    // There are no such objects, and the advice is for everybody who may ask what there is.
    if asked.is_referred && !endpoints::is_read(asked) {
        return Wanted::new("get", "", "/api");
    }
    let name = asked
        .name
        .as_deref()
        .or(asked.fields.name())
        .unwrap_or_default();
    let namespace = match asked.resource.as_str() {
        // As in Kubernetes, a role in a namespace can give rights to the Namespace itself.
        "namespaces" if asked.name.is_some() && asked.group.is_empty() => name,
        _ => asked.namespace.as_deref().unwrap_or_default(),
    };
    let wanted = |resource: &str| Wanted::new(&asked.verb, &asked.group, resource);
    let wanted = match (asked.resource.as_str(), asked.subresource.as_str()) {
        (resource, "") => wanted(resource),
        (resource, part) if !asked.group.is_empty() => wanted(&format!("{resource}/{part}")),
        ("pods", "status") if asked.verb == "get" => wanted("pods"),
        // A shell is created, also if its WebSocket begins with GET.
        ("pods", part) if let Some(right) = right_to(part) => right,
        (resource, part) => wanted(&format!("{resource}/{part}")),
    };
    wanted.of(namespace, name)
}

/// The right that a request for one of the node's own paths needs.
fn right_for_path(request: &Request) -> Wanted {
    let path = match request.uri().path() {
        "/version/" => "/version",
        path => path,
    };
    let part = |index: usize| {
        let part = path.split('/').nth(index).unwrap_or_default();
        percent_encoding::percent_decode_str(part).decode_utf8_lossy()
    };
    match request
        .extensions()
        .get::<MatchedPath>()
        .map(MatchedPath::as_str)
    {
        Some(WHY | REVISIONS | TRAFFIC) => {
            Wanted::new("get", GROUP, "applications").of(&part(3), &part(4))
        }
        Some(super::secrets::removal::PATH) => {
            Wanted::new("patch", GROUP, "applications").of(&part(3), &part(4))
        }
        Some(work::LIST) => work::listing(JobKind::Job, &part(3)),
        Some(work::ONE) => {
            let app = app_of_job(&part(3), &part(4));
            Wanted::new("get", GROUP, "applications").of(&app.namespace, &app.name)
        }
        Some(seals::PATH) if request.method().is_safe() => {
            Wanted::new("get", "", "namespaces").of(&part(3), &part(3))
        }
        Some(seals::PATH | seals::CHECK | seals::RESTORED) => {
            Wanted::new("create", rbac::GROUP, ROLE_BINDINGS).of(&part(3), "")
        }
        Some(LEAVING | super::stakes::PATH | super::tenancy::PATH) => {
            Wanted::new("patch", GROUP, "sites").of("", &part(3))
        }
        _ if request.method() == Method::HEAD => Wanted::new("get", "", path),
        _ => Wanted::new(&request.method().as_str().to_lowercase(), "", path),
    }
}

/// The other right with which a site's operator may list the applications and volumes at that site.
fn right_of_operator(asked: &Asked) -> Option<Wanted> {
    let fields: &[&str] = match (&*asked.group, &*asked.resource) {
        (GROUP, "applications") => &roles::FIELDS_OF_SITE,
        (GROUP, "volumes") => &["spec.site"],
        _ => return None,
    };
    let site = fields
        .iter()
        .find_map(|field| asked.fields.required(field))?;
    Some(Wanted::new(&asked.verb, GROUP, roles::APPLICATIONS_OF_SITE).of("", site))
}

/// Whether a request changes something that not every socket may change.
fn acts_beyond_its_node(wanted: &Wanted) -> bool {
    !["get", "list", "watch"].contains(&wanted.verb.as_str()) && !roles::is_of_every_socket(wanted)
}

fn is_for_apps(asked: Option<&Asked>) -> bool {
    asked.is_some_and(|asked| asked.group == GROUP && asked.resource == "applications")
}

/// Whether a request that succeeds is recorded, although it writes nothing to the catalog.
fn is_notable(Wanted { verb, resource, .. }: &Wanted) -> bool {
    [backup::PATH, krake_catalog_client::protocol::PATH].contains(&resource.as_str())
        || verb == "post"
            && ["/v1/consensus/", "/v1/upgrade/", "/v1/recovery-key/"]
                .iter()
                .any(|path| resource.starts_with(path))
}

fn record(shared: &Shared, peer: &Peer, caller: Option<&Caller>, wanted: &Wanted) -> Record {
    let address = peer.address.map(|address| address.to_string());
    Record {
        user: caller
            .map(|caller| caller.principal.name.clone())
            .unwrap_or_default(),
        credential: caller
            .map(|caller| caller.proof.to_string())
            .unwrap_or_default(),
        site: shared.parts.federation.site.to_string(),
        address: address
            .or(peer.uid.map(|uid| format!("uid {uid}")))
            .unwrap_or_default(),
        verb: wanted.verb.clone(),
        resource: match is_custom_group(&wanted.group) {
            true => format!("{}.{}", wanted.resource, wanted.group),
            false => wanted.resource.clone(),
        },
        namespace: wanted.namespace.clone(),
        name: wanted.name.clone(),
        ..Record::default()
    }
}

pub(super) fn refusal(record: Record, detail: String) -> Record {
    Record {
        verdict: Verdict::Refused,
        detail,
        ..record
    }
}

/// Records a failed login, or slows its answer after too many. `why` is `None` if the client has
/// shown no credentials.
pub(super) async fn note_failure(shared: &Shared, peer: &Peer, wanted: &Wanted, why: Option<&str>) {
    let address = peer.remote().or(peer.address.map(|address| address.ip()));
    // A request without credentials from this machine is a probe, not a login.
    let address = address.filter(|_| why.is_some() || peer.remote().is_some());
    if address.is_some_and(|one| shared.failures.is_one_too_many(one, Instant::now())) {
        tokio::time::sleep(DELAY).await;
    } else {
        let detail = format!("401 {}", why.unwrap_or("no credentials"));
        let record = record(shared, peer, None, wanted);
        shared.parts.trail.note(refusal(record, detail));
    }
}

/// Refuses a request that a browser makes for a page of another origin.
pub(super) fn require_same_origin(headers: &HeaderMap) -> Result<(), ApiError> {
    match headers.get("sec-fetch-site") {
        Some(site) if site != "same-origin" && site != "none" => Err(ApiError::forbidden(
            "a page of another origin has made this request: open /ui/ at this node",
        )),
        _ => Ok(()),
    }
}

/// Lets a request pass if its caller has the right to it. At the socket, the file mode has admitted
/// the site's operator already, and a token counts only where that may not be enough.
pub(super) async fn admit(
    State((shared, way)): State<(ApiState, Way)>,
    mut request: Request,
    next: Next,
) -> Response {
    let (parts, uri) = (&shared.parts, request.uri().clone());
    let peer = request
        .extensions()
        .get::<Arc<Peer>>()
        .cloned()
        .unwrap_or_default();
    let asked = asked_by(&shared, &request);
    let mut wanted = asked
        .as_ref()
        .map_or_else(|| right_for_path(&request), right_for);
    let token = bearer(request.headers());
    let is_attempt = !token.is_empty() || !peer.certificates.is_empty();
    if way == Way::Socket
        && acts_beyond_its_node(&wanted)
        && let Err(error) = parts.access.await_state().await
    {
        return refuse(uri.path(), error);
    }
    let needs_login = || {
        parts
            .access
            .directory()
            .limits(&operator_of(&parts.federation.site))
            || uri.path() == operators::PATH
            || krake_seal::token::read(token).is_some()
    };
    let caller = match way {
        Way::Socket if token.is_empty() || !needs_login() => {
            Ok(parts.access.operator(operator_of(&parts.federation.site)))
        }
        _ => parts.access.authenticate(token, &peer.certificates).await,
    };
    let caller = match caller {
        Ok(caller) => Arc::new(caller),
        Err(error) if !matches!(error.code, 401 | 403) => return refuse(uri.path(), error),
        Err(error) => {
            let why = is_attempt.then_some(error.message.as_str());
            note_failure(&shared, &peer, &wanted, why).await;
            return refuse(uri.path(), error);
        }
    };
    let other = asked.as_ref().and_then(right_of_operator);
    if let Some(other) = other.filter(|other| !caller.may(&wanted) && caller.may(other)) {
        wanted = other;
    }
    let audit = record(&shared, &peer, Some(&caller), &wanted);
    let secrets = is_for_apps(asked.as_ref()).then(|| reading_secrets(&wanted.namespace));
    let admitted = Arc::new(Admitted {
        secrets: secrets.filter(|right| caller.may(right)),
        caller,
        wanted,
        asked,
        audit,
    });
    if let Some(response) = namespaces::answer(&admitted, &mut request).await {
        return response;
    }
    let response = match allow(&admitted, &mut request) {
        Ok(()) => next.run(request).await,
        Err(error) => refuse(uri.path(), error),
    };
    let status = response.status();
    if status == StatusCode::FORBIDDEN {
        (parts.trail).note(refusal(admitted.audit.clone(), status.to_string()));
    } else if status.as_u16() < 400 && is_notable(&admitted.wanted) {
        parts.trail.note(admitted.audit.clone());
    }
    // These answers go on with what is written later.
    let is_long =
        admitted.wanted.verb == "watch" || [backup::PATH, events::PATH].contains(&uri.path());
    if !is_long || !status.is_success() {
        return response;
    }
    let refused = admitted.until_refused();
    response.map(|body| Body::from_stream(body.into_data_stream().take_until(refused)))
}

/// Tells a user what to do about a cluster role. kubectl and Helm read one before they write it.
fn with_advice(mut error: ApiError, wanted: &Wanted) -> ApiError {
    let is_of_cluster = [CLUSTER_ROLES, CLUSTER_ROLE_BINDINGS].contains(&wanted.resource.as_str());
    let may_install = matches!(wanted.verb.as_str(), "get" | "create" | "patch");
    if wanted.group == rbac::GROUP && is_of_cluster && may_install {
        error.message = format!("{}. In a federation, {OF_ROLES}", error.message);
    }
    error
}

/// Checks the right, and tells the handlers who asks.
fn allow(admitted: &Arc<Admitted>, request: &mut Request) -> Result<(), ApiError> {
    let (caller, wanted) = (&admitted.caller, &admitted.wanted);
    if request
        .headers()
        .keys()
        .any(|name| name.as_str().starts_with("impersonate-"))
    {
        return Err(ApiError::forbidden(
            "requests cannot be made as another one: leave --as and --as-group out",
        ));
    }
    // A browser shows its client certificate by itself, whichever page makes the request.
    let headers = request.headers();
    let acts = !request.method().is_safe() || headers.contains_key(header::UPGRADE);
    if acts && caller.proof != Proof::Socket && bearer(headers).is_empty() {
        require_same_origin(headers)?;
    }
    if !admitted.asked.as_ref().is_some_and(definitions::is_write) {
        caller
            .require(wanted)
            .map_err(|error| with_advice(error, wanted))?;
    }
    let extensions = request.extensions_mut();
    if is_for_apps(admitted.asked.as_ref()) && admitted.secrets.is_none() {
        extensions.insert(Hide(Arc::new(secrets::hide)));
    }
    extensions.insert(Arc::clone(caller) as Arc<dyn Rights>);
    extensions.insert(Arc::clone(admitted) as Arc<dyn Permit>);
    extensions.insert(Arc::clone(admitted));
    Ok(())
}

/// Makes the caller and the audit record known to the admission and the store. This must run in the
/// task that works on the request.
pub(super) async fn accompany(request: Request, next: Next) -> Response {
    let Some(admitted) = request.extensions().get::<Arc<Admitted>>().cloned() else {
        return refuse(
            request.uri().path(),
            ApiError::internal("the request was not admitted"),
        );
    };
    let work = Arc::clone(&admitted.caller).during(next.run(request));
    audit::during(admitted.audit.clone(), work).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_with_many_failures_is_slowed_for_a_while_and_others_are_not() {
        let (failures, now) = (Failures::default(), Instant::now());
        let fails = |last: u8, at| failures.is_one_too_many([192, 0, 2, last].into(), at);
        assert!((0..FAILURES_FREE).all(|_| !fails(1, now)));
        assert!(fails(1, now) && !fails(2, now));
        assert!(!fails(1, now + WINDOW));
    }
}
