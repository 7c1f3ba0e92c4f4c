//! Reads which kinds a cluster serves.
//!
//! A cluster answers for all of its API groups at once. Versions of Kubernetes before 1.27 have to
//! be asked for each group. An extension API whose server is down makes the kinds of its group
//! unknown, and nothing else.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use futures::stream::{self, StreamExt};
use http::Request;
use http::header::ACCEPT;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{APIGroupList, APIResourceList, APIVersions};
use krake_driver::{BackendError, Code};
use kube::Client;
use kube::client::{APIGroupDiscovery, APIGroupDiscoveryList, APIResourceDiscovery};
use kube::core::ApiResource;
use parking_lot::RwLock;
use serde::Deserialize;
use serde_json::Value;
use tracing::debug;

use crate::cluster::{CALL_TIME, call, status_code, within};

const WHAT: &str = "reading the kinds";
/// The answers for all groups that the driver reads, in the order of preference.
const ACCEPTED: &str = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList,\
    application/json;g=apidiscovery.k8s.io;v=v2beta1;as=APIGroupDiscoveryList,application/json";
/// How many group versions are asked for their kinds at the same time.
const GROUPS_AT_ONCE: usize = 8;
/// How long the answer for a group may take that an extension API server may serve. That one may
/// hang.
const GROUP_TIME: Duration = Duration::from_secs(5);
/// The freshness of a group whose own server does not answer.
const STALE: &str = "Stale";

/// The kinds that a cluster serves.
#[derive(Debug, Default)]
pub(crate) struct Kinds {
    /// By `apiVersion` and kind, with whether its objects are in namespaces.
    pub(crate) known: BTreeMap<(String, String), (ApiResource, bool)>,
    /// Kinds whose objects have a status subresource.
    pub(crate) with_status: BTreeSet<(String, String)>,
    /// Kinds whose objects can be listed and deleted. The others are questions or views.
    pub(crate) stored: BTreeSet<(String, String)>,
    /// Group versions whose kinds could not be read. Their kinds are unknown, not absent.
    pub(crate) unread: BTreeSet<String>,
    pub(crate) read_at: Option<Instant>,
}

impl Kinds {
    fn insert(
        &mut self,
        api_version: &str,
        (kind, plural): (String, String),
        namespaced: bool,
        verbs: &[String],
    ) {
        let (group, version) = api_version.split_once('/').unwrap_or(("", api_version));
        let resource = ApiResource {
            group: group.to_owned(),
            version: version.to_owned(),
            api_version: api_version.to_owned(),
            kind: kind.clone(),
            plural,
        };
        let key = (api_version.to_owned(), kind);
        if ["list", "delete"]
            .iter()
            .all(|verb| verbs.iter().any(|own| own == verb))
        {
            self.stored.insert(key.clone());
        }
        self.known.insert(key, (resource, namespaced));
    }

    fn add(&mut self, api_version: &str, list: APIResourceList) {
        for found in list.resources {
            // Subresources are not kinds.
            match found.name.split_once('/') {
                Some((_, "status")) => {
                    let key = (api_version.to_owned(), found.kind);
                    self.with_status.insert(key);
                }
                Some(_) => {}
                None => self.insert(
                    api_version,
                    (found.kind, found.name),
                    found.namespaced,
                    &found.verbs,
                ),
            }
        }
    }

    /// Adds a group from an answer for all groups.
    fn add_group(&mut self, group: APIGroupDiscovery, before: &Self) {
        let name = group.metadata.and_then(|metadata| metadata.name);
        let name = name.unwrap_or_default();
        for found in group.versions {
            let version = found.version.unwrap_or_default();
            let api_version = match name.as_str() {
                "" => version,
                name => format!("{name}/{version}"),
            };
            if found.freshness.as_deref() == Some(STALE) {
                self.miss(&api_version, before);
            }
            for resource in found.resources {
                self.add_resource(&api_version, resource);
            }
        }
    }

    fn add_resource(&mut self, api_version: &str, found: APIResourceDiscovery) {
        let kind = found.response_kind.and_then(|kind| kind.kind);
        let (Some(kind), Some(plural)) = (kind, found.resource) else {
            return;
        };
        let mut parts = found.subresources.iter();
        if parts.any(|part| part.subresource.as_deref() == Some("status")) {
            let key = (api_version.to_owned(), kind.clone());
            self.with_status.insert(key);
        }
        let namespaced = found.scope.as_deref() == Some("Namespaced");
        self.insert(api_version, (kind, plural), namespaced, &found.verbs);
    }

    /// Notes that a group version could not be read, and keeps what was known about it.
    fn miss(&mut self, api_version: &str, before: &Self) {
        let known = before.known.iter();
        let same = known.filter(|((version, _), _)| version == api_version);
        self.known
            .extend(same.map(|(key, found)| (key.clone(), found.clone())));
        let with_status = before.with_status.iter();
        let same = with_status.filter(|(version, _)| version == api_version);
        self.with_status.extend(same.cloned());
        self.unread.insert(api_version.to_owned());
    }
}

/// What a cluster answers when it is asked for its groups.
enum Groups {
    /// All groups with their kinds.
    Whole(Vec<APIGroupDiscovery>),
    /// Only the group versions.
    Named(Vec<String>),
}

async fn groups(client: &Client, path: &str) -> Result<Groups, BackendError> {
    let request = Request::get(path).header(ACCEPT, ACCEPTED).body(Vec::new());
    let request = request.map_err(|error| BackendError::new(Code::Invalid, error.to_string()))?;
    let answer: Value = call(WHAT, client.request(request)).await?;
    let read = if answer["kind"] == "APIGroupDiscoveryList" {
        APIGroupDiscoveryList::deserialize(&answer).map(|list| Groups::Whole(list.items))
    } else if answer["groups"].is_array() {
        APIGroupList::deserialize(&answer).map(|list| {
            let versions = list.groups.into_iter().flat_map(|group| group.versions);
            Groups::Named(versions.map(|version| version.group_version).collect())
        })
    } else {
        APIVersions::deserialize(&answer).map(|list| Groups::Named(list.versions))
    };
    read.map_err(|error| BackendError::new(Code::Unreachable, format!("{WHAT}: {error}")))
}

/// Reads the kinds of all groups.
///
/// # Errors
/// When the cluster does not say which groups it has, or does not answer for its own kinds.
pub(crate) async fn read(client: &Client, before: &RwLock<Kinds>) -> Result<Kinds, BackendError> {
    let mut kinds = Kinds::default();
    let mut named = Vec::new();
    for (path, is_core) in [("/api", true), ("/apis", false)] {
        match groups(client, path).await? {
            Groups::Whole(groups) => {
                let before = before.read();
                for group in groups {
                    kinds.add_group(group, &before);
                }
            }
            Groups::Named(versions) => {
                named.extend(versions.into_iter().map(|version| (version, is_core)));
            }
        }
    }
    let lists: Vec<_> = stream::iter(named)
        .map(|(version, is_core)| async move {
            let list = if is_core {
                call(WHAT, client.list_core_api_resources(&version)).await
            } else {
                let list = async {
                    match client.list_api_group_resources(&version).await {
                        // The group has disappeared in the meantime.
                        Err(error) if status_code(&error) == Some(404) => {
                            Ok(APIResourceList::default())
                        }
                        list => list,
                    }
                };
                // Groups without a domain, such as `apps`, are Kubernetes' own.
                let limit = if version.contains('.') {
                    GROUP_TIME
                } else {
                    CALL_TIME
                };
                within(limit, WHAT, list).await
            };
            (version, is_core, list)
        })
        .buffer_unordered(GROUPS_AT_ONCE)
        .collect()
        .await;
    for (version, is_core, list) in lists {
        match list {
            Ok(list) => kinds.add(&version, list),
            Err(error) if is_core => return Err(error),
            Err(error) => {
                debug!(version, %error, "the kinds of a group are not known");
                kinds.miss(&version, &before.read());
            }
        }
    }
    kinds.read_at = Some(Instant::now());
    Ok(kinds)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::Ordering;

    use super::*;
    use crate::testing::{Fault, Objects};

    async fn read_from(cluster: &Arc<Objects>, before: &RwLock<Kinds>) -> Kinds {
        let address = cluster.serve().await;
        let server = format!("http://{address}").parse().unwrap();
        let client = crate::client::client(kube::Config::new(server), None).unwrap();
        read(&client, before).await.unwrap()
    }

    fn key(api_version: &str, kind: &str) -> (String, String) {
        (api_version.to_owned(), kind.to_owned())
    }

    #[tokio::test]
    async fn an_extension_api_that_is_down_hides_only_its_own_kinds() {
        let cluster = Arc::<Objects>::default();
        let before = RwLock::new(read_from(&cluster, &RwLock::default()).await);
        for fault in [
            Fault {
                code: 503,
                ..Fault::default()
            },
            Fault {
                code: 503,
                delay: CALL_TIME,
                ..Fault::default()
            },
        ] {
            let path = "/apis/example.org/v1".to_owned();
            cluster.faults.lock().insert(path, vec![fault; 2]);
            let mut begun = Instant::now();
            // A driver that has never seen the group does not know its kinds.
            let kinds = read_from(&cluster, &RwLock::default()).await;
            assert!(kinds.known.contains_key(&key("apps/v1", "Deployment")));
            assert!(!kinds.known.contains_key(&key("example.org/v1", "Lever")));
            assert!(kinds.unread.contains("example.org/v1"));
            assert!(begun.elapsed() < CALL_TIME, "{:?}", begun.elapsed());
            begun = Instant::now();
            let kinds = read_from(&cluster, &before).await;
            assert!(kinds.known.contains_key(&key("example.org/v1", "Lever")));
            assert!(kinds.unread.contains("example.org/v1"));
            assert!(begun.elapsed() < CALL_TIME, "{:?}", begun.elapsed());
        }
    }

    #[tokio::test]
    async fn a_newer_cluster_is_asked_once_for_all_groups() {
        let cluster = Arc::<Objects>::default();
        let before = RwLock::new(read_from(&cluster, &RwLock::default()).await);
        cluster.is_new.store(true, Ordering::Relaxed);
        cluster.asked.lock().clear();
        let kinds = read_from(&cluster, &before).await;
        assert_eq!(*cluster.asked.lock(), ["/api", "/apis", "/api/v1"]);
        let deployments = &kinds.known[&key("apps/v1", "Deployment")];
        assert_eq!(
            (deployments.0.plural.as_str(), deployments.1),
            ("deployments", true)
        );
        assert!(kinds.with_status.contains(&key("apps/v1", "Deployment")));
        assert!(
            kinds.known.contains_key(&key("example.org/v1", "Lever")),
            "it was known"
        );
        assert_eq!(kinds.unread, ["example.org/v1".to_owned()].into());
    }
}
