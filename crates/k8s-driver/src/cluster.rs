//! The cluster's API: discovers its kinds, and translates its errors for the driver.

use std::future::Future;
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use krake_driver::{BackendError, Code};
use kube::Client;
use kube::core::ApiResource;
use parking_lot::RwLock;

use crate::discovery::{self, Kinds};
use crate::kind_name::KindName;
use crate::ledger::ObjectRef;

/// How long one call may take.
pub(crate) const CALL_TIME: Duration = Duration::from_secs(10);
/// How long a write may take. It may wait for webhooks of up to 30 s each; after that the cluster
/// ignores a slow one or names it in an error.
const WRITE_TIME: Duration = Duration::from_secs(35);
/// How long the list of kinds is used before it is read again.
const KINDS_AGE: Duration = Duration::from_secs(15);
/// How often the list of kinds is read again, at most, to look for an unknown kind.
const MISS_AGE: Duration = Duration::from_secs(2);

/// Parts of messages with which an API server refuses an object that is valid, but not for this
/// cluster. A webhook or a policy refuses it, or it asks for something that is taken or not
/// offered. The status code is mostly 400 or 422, as for invalid objects.
const REFUSALS: [&str; 6] = [
    "denied the request",
    "denied request",
    "is already allocated",
    "is not in the valid range",
    "not configured on this cluster",
    "this cluster is not configured",
];

/// What to do when a cluster refuses a Role or a binding with rights that the node lacks.
const NOT_HELD: &str = "the site's node can only grant permissions that it has. The site's operator can apply the newest examples/cluster-role.yaml, or add the permissions below to the node's ClusterRole. ";

/// A client, with the kinds that it has discovered.
pub(crate) struct Cluster {
    pub(crate) client: Client,
    kinds: RwLock<Kinds>,
    /// The minor version of Kubernetes, and when it was read.
    minor: RwLock<Option<(u32, Instant)>>,
}

/// A request to the cluster. Its future is boxed at once, because the compiler would otherwise
/// check the client's deep future for `Send` again in each caller of a caller.
pub(crate) trait Request<'a, T>:
    Future<Output = Result<T, kube::Error>> + Send + 'a
{
}
impl<'a, T, F: Future<Output = Result<T, kube::Error>> + Send + 'a> Request<'a, T> for F {}

type Answer<'a, T> = BoxFuture<'a, Result<T, BackendError>>;

/// Runs a call within its time limit and translates its error.
pub(crate) fn call<'a, T: 'a>(what: &'a str, work: impl Request<'a, T>) -> Answer<'a, T> {
    within(CALL_TIME, what, work)
}

/// Like [`call`], with the longer time limit of a call that changes objects.
pub(crate) fn write<'a, T: 'a>(what: &'a str, work: impl Request<'a, T>) -> Answer<'a, T> {
    within(WRITE_TIME, what, work)
}

pub(crate) fn within<'a, T: 'a>(
    limit: Duration,
    what: &'a str,
    work: impl Request<'a, T>,
) -> Answer<'a, T> {
    Box::pin(limited(limit, what, Box::pin(work)))
}

async fn limited<T>(
    limit: Duration,
    what: &str,
    work: BoxFuture<'_, Result<T, kube::Error>>,
) -> Result<T, BackendError> {
    match tokio::time::timeout(limit, work).await {
        Err(_) => Err(BackendError::new(
            Code::Unreachable,
            format!(
                "{what}: the cluster gave no answer within {} s",
                limit.as_secs()
            ),
        )),
        Ok(Err(error)) => Err(translate(what, &error)),
        Ok(Ok(value)) => Ok(value),
    }
}

/// Like [`call`], but returns `None` if the cluster answers with the status `code`.
pub(crate) fn call_unless<'a, T: 'a>(
    code: u16,
    what: &'a str,
    work: impl Request<'a, T>,
) -> Answer<'a, Option<T>> {
    call(what, unless(code, Box::pin(work)))
}

async fn unless<T>(
    code: u16,
    work: BoxFuture<'_, Result<T, kube::Error>>,
) -> Result<Option<T>, kube::Error> {
    match work.await {
        Err(error) if status_code(&error) == Some(code) => Ok(None),
        answer => answer.map(Some),
    }
}

pub(crate) const fn status_code(error: &kube::Error) -> Option<u16> {
    match error {
        kube::Error::Api(status) => Some(status.code),
        _ => None,
    }
}

fn translate(what: &str, error: &kube::Error) -> BackendError {
    let kube::Error::Api(status) = error else {
        return BackendError::new(
            Code::Unreachable,
            format!("{what}: the cluster cannot be reached: {}", deepest(error)),
        );
    };
    let code = match status.code {
        403 if status.message.contains("exceeded quota") => Code::NoCapacity,
        401 => Code::Unreachable,
        // The namespace is being removed. A new one can be created after that.
        403 if status.message.contains("because it is being terminated") => Code::Busy,
        403 => Code::Forbidden,
        // The answer of server-side apply to a manifest that does not match its schema.
        500 if status
            .message
            .contains("failed to create typed patch object") =>
        {
            Code::Invalid
        }
        404 | 409 | 429 | 500..=599 => Code::Busy,
        _ if REFUSALS.iter().any(|words| status.message.contains(*words)) => Code::Forbidden,
        _ => Code::Invalid,
    };
    // The advice comes first, because the list of rights can be longer than a report.
    let advice = match status.message.contains("permissions not currently held") {
        true => NOT_HELD,
        false => "",
    };
    BackendError::new(code, format!("{what}: {advice}{}", status.message))
}

/// The innermost cause says what happened; the outer ones only say where.
fn deepest(error: &dyn std::error::Error) -> String {
    let mut inner = error;
    while let Some(source) = inner.source() {
        inner = source;
    }
    inner.to_string()
}

impl Cluster {
    pub(crate) fn new(client: Client) -> Self {
        Self {
            client,
            kinds: RwLock::default(),
            minor: RwLock::default(),
        }
    }

    /// The API of the Jobs in a namespace.
    pub(crate) async fn jobs(
        &self,
        place: &str,
    ) -> Result<kube::Api<kube::api::DynamicObject>, BackendError> {
        let (resource, _) = self
            .resource("batch/v1", krake_workload::jobs::JobKind::Job.name())
            .await?;
        Ok(kube::Api::namespaced_with(
            self.client.clone(),
            place,
            &resource,
        ))
    }

    /// Reads the kinds of all groups. If the cluster is busy, the kinds that are known stay in use.
    async fn discover(&self) -> Result<(), BackendError> {
        let read = discovery::read(&self.client, &self.kinds).await;
        let mut kinds = self.kinds.write();
        match read {
            Ok(read) => *kinds = read,
            Err(error) if error.code == Code::Busy && !kinds.known.is_empty() => {
                kinds.read_at = Some(Instant::now());
            }
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Whether the kinds of some API groups are unknown, because their servers do not answer.
    pub(crate) fn misses_kinds(&self) -> bool {
        !self.kinds.read().unread.is_empty()
    }

    /// Call this after kinds were added: the next unknown kind is looked up at once.
    pub(crate) fn look_again(&self) {
        self.kinds.write().read_at = None;
    }

    /// Forgets a kind that the cluster no longer seems to serve. The next use looks it up again.
    pub(crate) fn forget(&self, api_version: &str, kind: &str) {
        let mut kinds = self.kinds.write();
        kinds
            .known
            .remove(&(api_version.to_owned(), kind.to_owned()));
        kinds.read_at = None;
    }

    fn age(&self) -> Option<Duration> {
        self.kinds.read().read_at.map(|at| at.elapsed())
    }

    /// Returns all kinds, as `group/version/Kind`.
    pub(crate) async fn kinds(&self) -> Result<Vec<String>, BackendError> {
        if self.age().is_none_or(|age| age > KINDS_AGE) {
            self.discover().await?;
        }
        let kinds = self.kinds.read();
        Ok(kinds
            .known
            .keys()
            .map(|(api, kind)| format!("{api}/{kind}"))
            .collect())
    }

    /// Like [`Cluster::resource`], without asking the cluster again.
    pub(crate) fn known(&self, api_version: &str, kind: &str) -> Option<(ApiResource, bool)> {
        let key = (api_version.to_owned(), kind.to_owned());
        self.kinds.read().known.get(&key).cloned()
    }

    /// The minor version of Kubernetes. It is 0 if the cluster does not tell.
    pub(crate) async fn minor(&self) -> Result<u32, BackendError> {
        let known = *self.minor.read();
        if let Some((minor, _)) = known.filter(|(_, at)| at.elapsed() < KINDS_AGE) {
            return Ok(minor);
        }
        let minor = match call("reading the version", self.client.apiserver_version()).await {
            // Managed clusters write `34+`.
            Ok(version) => version.minor.trim_end_matches('+').parse().unwrap_or(0),
            Err(error) if error.code.is_temporary() => return Err(error),
            Err(_) => 0,
        };
        *self.minor.write() = Some((minor, Instant::now()));
        Ok(minor)
    }

    /// Whether the cluster serves such a kind.
    pub(crate) fn serves(&self, name: &KindName) -> bool {
        let kinds = self.kinds.read();
        let mut known = kinds.known.iter();
        known.any(|((version, kind), (resource, _))| name.is(version, kind, Some(&resource.plural)))
    }

    /// Whether one of `names` is this kind.
    pub(crate) fn is_among(&self, names: &[String], object: &ObjectRef) -> bool {
        let (version, kind) = (&object.api_version, &object.kind);
        let known = self.known(version, kind);
        let plural = known.as_ref().map(|(resource, _)| resource.plural.as_str());
        let mut names = names.iter().filter_map(|name| KindName::read(name).ok());
        names.any(|name| name.is(version, kind, plural))
    }

    /// Finds the same kind in another version of its group: an object outlives the version in which
    /// it was written.
    pub(crate) fn other_version(&self, object: &ObjectRef) -> Option<(ApiResource, bool)> {
        let kinds = self.kinds.read();
        let mut served = kinds.known.iter();
        let same = served.find(|((version, kind), _)| {
            let other = ObjectRef {
                api_version: version.clone(),
                kind: kind.clone(),
                name: object.name.clone(),
            };
            other.is(object)
        });
        same.map(|(_, found)| found.clone())
    }

    /// Whether objects of a kind have a status subresource.
    pub(crate) fn has_status(&self, api_version: &str, kind: &str) -> bool {
        let key = (api_version.to_owned(), kind.to_owned());
        self.kinds.read().with_status.contains(&key)
    }

    /// Whether the cluster stores objects of a kind.
    pub(crate) fn is_stored(&self, api_version: &str, kind: &str) -> bool {
        let key = (api_version.to_owned(), kind.to_owned());
        self.kinds.read().stored.contains(&key)
    }

    /// Returns the API resource of a kind, and whether its objects are in namespaces.
    pub(crate) async fn resource(
        &self,
        api_version: &str,
        kind: &str,
    ) -> Result<(ApiResource, bool), BackendError> {
        if let Some(found) = self.known(api_version, kind) {
            return Ok(found);
        }
        if self.age().is_none_or(|age| age > MISS_AGE) {
            self.discover().await?;
        }
        if let Some(found) = self.known(api_version, kind) {
            return Ok(found);
        }
        if self.kinds.read().unread.contains(api_version) {
            return Err(BackendError::new(
                Code::Busy,
                format!(
                    "the cluster cannot tell at the moment whether it serves {api_version} {kind}"
                ),
            ));
        }
        Err(BackendError::new(
            Code::Unsupported,
            format!("the cluster does not serve {api_version} {kind}"),
        ))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn what_only_this_cluster_refuses_is_not_wrong() {
        // These are the texts of Kubernetes 1.35.
        for (status, message, code) in [
            (
                422,
                r#"Service "web" is invalid: spec.ports[0].nodePort: Invalid value: 30080: provided port is already allocated"#,
                Code::Forbidden,
            ),
            (
                422,
                r#"Service "web" is invalid: spec.ports[0].nodePort: Invalid value: 80: provided port is not in the valid range. The range of valid ports is 30000-32767"#,
                Code::Forbidden,
            ),
            (
                422,
                r#"Service "web" is invalid: spec.ipFamilies[0]: Invalid value: "IPv6": not configured on this cluster"#,
                Code::Forbidden,
            ),
            (
                422,
                r#"Service "web" is invalid: spec.ipFamilyPolicy: Invalid value: "RequireDualStack": this cluster is not configured for dual-stack services"#,
                Code::Forbidden,
            ),
            (
                400,
                r#"admission webhook "validate.nginx.ingress.kubernetes.io" denied the request: host "shop.example.org" and path "/" is already defined in ingress other/web"#,
                Code::Forbidden,
            ),
            (
                422,
                r#"ingresses.networking.k8s.io "web" is forbidden: ValidatingAdmissionPolicy 'hosts' with binding 'all' denied request: this host is not ours"#,
                Code::Forbidden,
            ),
            (
                403,
                r#"pods "web" is forbidden: exceeded quota: pods, requested: pods=1, used: pods=0, limited: pods=0"#,
                Code::NoCapacity,
            ),
            (
                422,
                r#"Deployment.apps "web" is invalid: spec.template.spec.containers[0].image: Required value"#,
                Code::Invalid,
            ),
        ] {
            let answer = json!({"code": status, "message": message});
            let error = kube::Error::Api(serde_json::from_value(answer).unwrap());
            assert_eq!(translate("web", &error).code, code, "{message}");
        }
    }
}
