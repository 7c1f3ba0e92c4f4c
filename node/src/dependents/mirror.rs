//! The pods of all sites, in one place.
//!
//! The catalog has only the pods that users have created. When a user asks, this node collects the
//! pods of the namespace from the sites with its applications, and mirrors both in memory, where
//! lists and watches find them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::body::Body;
use futures::future::join_all;
use http::{Request, Response};
use hyper_util::rt::TokioIo;
use krake_consensus::Entry;
use krake_kube_api::store::revision_of;
use krake_kube_api::{ApiError, Freshness, Kind, MemoryStore, Scope, Store as _};
use krake_model::{AppKey, NodeId};
use krake_workload::shipped::{OBJECT, has_ended};
use parking_lot::Mutex;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::clock::now;
use crate::federation::Federation;
use crate::kinds::access::{APP_LABEL, SITE_LABEL, pod};
use crate::records::{self, ASSIGN, Assigned};
use crate::site::pods::{Listed, SitePods, shown_names};

/// The annotation of a mirrored pod with its [`Origin`].
const ORIGIN: &str = "krake.dev/origin";
/// How long a site may take to list its pods.
const LIST_TIME: Duration = Duration::from_secs(5);
/// The largest size of such a list, in bytes.
const LIST_BYTES_MAX: usize = 64 * 1024 * 1024;
/// How long the pods of a namespace are kept after the last request for them.
const KEPT_TIME: Duration = Duration::from_secs(300);
/// Changes that are kept for watches.
const EVENTS_MAX: usize = 1000;

/// Where a pod really is.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Origin {
    /// The node of its site.
    pub node: NodeId,
    /// Its site.
    pub site: String,
    /// Its backend.
    pub backend: String,
    /// Its name there.
    pub name: String,
}

impl Origin {
    /// The origin of a mirrored pod.
    pub fn of(pod: &Value) -> Option<Self> {
        serde_json::from_str(pod["metadata"]["annotations"][ORIGIN].as_str()?).ok()
    }
}

/// When the sites were last asked, and which of them did not answer.
type Collected = Option<(Instant, Vec<String>)>;

/// The mirror of pods at one node.
#[derive(Debug)]
pub struct Pods {
    federation: Federation,
    own: SitePods,
    kind: Kind,
    /// The mirrored pods.
    pub store: Arc<MemoryStore>,
    /// By namespace; `None` stands for all. One request at a time asks the sites.
    collected: Mutex<BTreeMap<Option<String>, Arc<tokio::sync::Mutex<Collected>>>>,
}

/// A pod as users see it: in its namespace of the federation, with its application and site.
fn shown(mut pod: Value, app: &AppKey, origin: &Origin) -> Value {
    (pod["apiVersion"], pod["kind"]) = ("v1".into(), "Pod".into());
    let metadata = &mut pod["metadata"];
    metadata["namespace"] = app.namespace.as_str().into();
    metadata["labels"][APP_LABEL] = app.name.as_str().into();
    metadata["labels"][SITE_LABEL] = origin.site.as_str().into();
    metadata["annotations"][ORIGIN] = json!(origin).to_string().into();
    pod
}

fn text(pod: &Value, field: &str) -> String {
    pod["metadata"][field]
        .as_str()
        .unwrap_or_default()
        .to_owned()
}

/// Gives each pod a name that no other pod of its namespace has.
fn named(pods: Vec<(Origin, Value)>) -> BTreeMap<(String, String), Value> {
    let choices = |origin: &Origin, pod: &Value| {
        let names = shown_names(&origin.name, &origin.site, &origin.backend);
        names.map(|name| (text(pod, "namespace"), name))
    };
    let mut wanted = BTreeMap::<(String, String), usize>::new();
    for key in pods.iter().flat_map(|(origin, pod)| choices(origin, pod)) {
        *wanted.entry(key).or_default() += 1;
    }
    let named = pods.into_iter().map(|(origin, mut pod)| {
        let [first, second, last] = choices(&origin, &pod);
        let key = [first, second]
            .into_iter()
            .find(|key| wanted[key] == 1)
            .unwrap_or(last);
        pod["metadata"]["name"] = key.1.as_str().into();
        (key, pod)
    });
    named.collect()
}

/// Adds a pod of the catalog. If a site runs it, both are one pod, with the site's spec and status.
fn join(pods: &mut BTreeMap<(String, String), Value>, mut stored: Value) {
    let key = (text(&stored, "namespace"), text(&stored, "name"));
    let uid = text(&stored, "uid");
    let is_it = |pod: &Value| pod["metadata"]["annotations"][OBJECT] == uid;
    let mut namesakes = pods.range(key.clone()..);
    let found = namesakes.find(|((namespace, _), pod)| *namespace == key.0 && is_it(pod));
    let found = found.map(|(key, _)| key.clone());
    if let Some(mut running) = found.and_then(|key| pods.remove(&key)) {
        let (own, theirs) = (&mut stored["metadata"], &running["metadata"]);
        for (part, key) in [
            ("labels", APP_LABEL),
            ("labels", SITE_LABEL),
            ("annotations", ORIGIN),
        ] {
            own[part][key] = theirs[part][key].clone();
        }
        // While its site does not answer, the next look finds it in the mirror by this.
        own["annotations"][OBJECT] = uid.into();
        stored["spec"] = running["spec"].take();
        if !has_ended(&stored) {
            stored["status"] = running["status"].take();
        }
    }
    pods.insert(key, stored);
}

impl Pods {
    /// Makes an empty mirror. `own` serves the pods of this node's site.
    pub fn new(federation: Federation, own: SitePods) -> Self {
        // Revisions of another node, or of an earlier start, must not be taken for this mirror's.
        let revision = now().as_millis().unsigned_abs() << 20;
        Self {
            federation,
            own,
            kind: pod(),
            store: Arc::new(MemoryStore::new(None, revision, Vec::new()).with_events(EVENTS_MAX)),
            collected: Mutex::default(),
        }
    }

    /// Sends a request to the pods of a site.
    ///
    /// # Errors
    /// Why its node cannot be reached.
    pub async fn ask(
        &self,
        node: NodeId,
        request: Request<Body>,
    ) -> Result<Response<Body>, String> {
        let tunnel = if node == self.federation.own {
            let (near, far) = tokio::io::duplex(256 * 1024);
            tokio::spawn(self.own.clone().serve(far));
            near
        } else {
            self.federation.network.tunnel(node).await?
        };
        let opened = hyper::client::conn::http1::handshake(TokioIo::new(tunnel)).await;
        let (mut sender, connection) = opened.map_err(|error| error.to_string())?;
        tokio::spawn(connection.with_upgrades());
        let answer = sender.send_request(request).await;
        Ok(answer.map_err(|error| error.to_string())?.map(Body::new))
    }

    async fn list_at(&self, node: NodeId, namespace: Option<&str>) -> Result<Listed, String> {
        let query = serde_urlencoded::to_string([("namespace", namespace)]).unwrap_or_default();
        self.read_at(node, &format!("/pods?{query}")).await
    }

    async fn read_at<T: DeserializeOwned>(&self, node: NodeId, path: &str) -> Result<T, String> {
        let request = Request::get(path).body(Body::empty());
        let work = async {
            let answer = self
                .ask(node, request.map_err(|error| error.to_string())?)
                .await?;
            let bytes = axum::body::to_bytes(answer.into_body(), LIST_BYTES_MAX).await;
            let bytes = bytes.map_err(|error| error.to_string())?;
            serde_json::from_slice(&bytes).map_err(|error| error.to_string())
        };
        let listed = tokio::time::timeout(LIST_TIME, work).await;
        listed.unwrap_or_else(|_| Err("it does not answer in time".to_owned()))
    }

    /// The sites with applications of a namespace.
    fn sites(&self, namespace: Option<&str>) -> BTreeMap<NodeId, String> {
        let catalog = &self.federation.catalog;
        let prefix = namespace.map_or_else(|| ASSIGN.to_owned(), |name| format!("{ASSIGN}{name}/"));
        let groups = catalog.shard_groups().into_iter();
        let assigned = groups.flat_map(|group| catalog.read_all::<Assigned>(group, &prefix));
        let copies = assigned.flat_map(|(_, record, _)| record.copies);
        copies
            .map(|copy| (copy.target.node, copy.target.site))
            .collect()
    }

    /// The pods in the catalog, with their revisions.
    fn stored(&self, namespace: Option<&str>) -> Vec<(String, Value, Entry)> {
        let catalog = &self.federation.catalog;
        let prefix = records::object_key("pods", namespace.unwrap_or_default(), "");
        let groups = catalog.shard_groups().into_iter();
        groups
            .flat_map(|group| catalog.read_all(group, &prefix))
            .collect()
    }

    /// A value that stays the same while the pods of a namespace, or of all, do. It costs the
    /// clusters nothing. `None` if a site cannot tell.
    pub async fn version(&self, namespace: Option<&str>) -> Option<Value> {
        let sites = self.sites(namespace);
        let asked = sites.keys().map(|node| self.read_at(*node, "/versions"));
        let answers = join_all(asked).await.into_iter();
        let versions: Vec<Vec<u64>> = answers.collect::<Result<_, _>>().ok()?;
        let stored = self.stored(namespace).into_iter();
        let stored: Vec<u64> = stored.map(|(.., entry)| entry.modified.number()).collect();
        Some(json!([Vec::from_iter(sites.values()), versions, stored]))
    }

    /// The mirrored pods of a namespace, and the mirror's revision.
    ///
    /// # Errors
    /// Those of the store.
    pub async fn mirrored(
        &self,
        namespace: Option<&str>,
    ) -> Result<(Vec<Arc<Value>>, u64), ApiError> {
        let scope = Scope {
            namespace,
            ..Scope::default()
        };
        let listing = self.store.list(&self.kind, scope, Freshness::Any).await?;
        Ok((listing.objects().collect(), listing.revision))
    }

    /// Makes the mirror of a namespace, or of all, at least as new as `since`. Returns warnings
    /// about sites that do not answer.
    ///
    /// # Errors
    /// Those of the store.
    pub async fn refresh(
        &self,
        namespace: Option<&str>,
        since: Instant,
    ) -> Result<Vec<String>, ApiError> {
        let turn = Arc::clone(
            self.collected
                .lock()
                .entry(namespace.map(str::to_owned))
                .or_default(),
        );
        let mut collected = turn.lock().await;
        if let Some((_, warnings)) = collected.as_ref().filter(|(at, _)| *at >= since) {
            return Ok(warnings.clone());
        }
        let (begun, sites) = (Instant::now(), self.sites(namespace));
        let answers = join_all(sites.keys().map(|node| self.list_at(*node, namespace))).await;
        let (before, _) = self.mirrored(namespace).await?;
        let (mut pods, mut warnings) = (Vec::new(), Vec::new());
        for ((node, site), answer) in sites.into_iter().zip(answers) {
            let (found, failed) = match answer {
                Ok(listed) => (listed.pods, listed.failed),
                Err(why) => (Vec::new(), vec![(String::new(), why)]),
            };
            for (backend, app, pod) in found {
                let origin = Origin {
                    node,
                    site: site.clone(),
                    backend,
                    name: text(&pod, "name"),
                };
                let pod = shown(pod, &app, &origin);
                pods.push((origin, pod));
            }
            for (backend, why) in failed {
                warnings.push(format!("the pods at {site} are not known: {why}"));
                // A pod that cannot be seen is not gone.
                pods.extend(before.iter().filter_map(|pod| {
                    let origin = Origin::of(pod).filter(|origin| {
                        origin.node == node && (backend.is_empty() || origin.backend == backend)
                    })?;
                    let mut pod = Value::clone(pod);
                    pod["status"]["phase"] = "Unknown".into();
                    Some((origin, pod))
                }));
            }
        }
        let mut pods = named(pods);
        for (_, stored, _) in self.stored(namespace) {
            join(&mut pods, stored);
        }
        self.replace(before, pods).await;
        *collected = Some((begun, warnings.clone()));
        Ok(warnings)
    }

    /// Writes the differences. A write fails only if a request for all namespaces has just mirrored
    /// the same pod.
    async fn replace(&self, before: Vec<Arc<Value>>, mut now: BTreeMap<(String, String), Value>) {
        for old in before {
            let (key, revision) = (
                (text(&old, "namespace"), text(&old, "name")),
                revision_of(&old),
            );
            // A watch must see the end of a pod, also if another one has its name by now.
            let is_same = |new: &Value| new["metadata"]["uid"] == old["metadata"]["uid"];
            let same = now.get(&key).is_some_and(is_same).then(|| now.remove(&key));
            let Some(mut new) = same.flatten() else {
                let _ = self
                    .store
                    .remove(&self.kind, Some(&key.0), &key.1, revision)
                    .await;
                continue;
            };
            new["metadata"]["resourceVersion"] = old["metadata"]["resourceVersion"].clone();
            if new != *old {
                let _ = self.store.update(&self.kind, new, revision).await;
            }
        }
        for new in now.into_values() {
            let _ = self.store.create(&self.kind, new).await;
        }
    }

    /// Forgets the pods that no user asks for any more. Runs until the program ends.
    pub async fn forget(self: Arc<Self>) {
        loop {
            tokio::time::sleep(KEPT_TIME).await;
            let asked: BTreeSet<Option<String>> = {
                let mut collected = self.collected.lock();
                collected.retain(|_, turn| match turn.try_lock() {
                    Ok(last) => last
                        .as_ref()
                        .is_some_and(|(at, _)| at.elapsed() < KEPT_TIME),
                    Err(_) => true,
                });
                collected.keys().cloned().collect()
            };
            if let (false, Ok((mut pods, _))) = (asked.contains(&None), self.mirrored(None).await) {
                pods.retain(|pod| !asked.contains(&Some(text(pod, "namespace"))));
                self.replace(pods, BTreeMap::new()).await;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing::node;

    #[test]
    fn pods_with_the_same_name_get_that_of_their_site() {
        let pod = |text: &str| {
            let [namespace, name, site, backend] = text.split(' ').collect::<Vec<_>>()[..] else {
                panic!("{text}");
            };
            let (name, site, backend) = (name.to_owned(), site.to_owned(), backend.to_owned());
            let origin = Origin {
                node: node(1),
                site,
                backend,
                name,
            };
            let pod = shown(json!({}), &AppKey::new(namespace, "shop"), &origin);
            assert_eq!(Origin::of(&pod).as_ref(), Some(&origin));
            (origin, pod)
        };
        let pods = [
            "a web-0 oslo x",
            "a web-0 lund x",
            "a web-0 lund y",
            "a web-1 oslo x",
            "b web-0 oslo x",
        ];
        let names: Vec<String> = named(pods.map(pod).into())
            .into_keys()
            .map(|(_, name)| name)
            .collect();
        assert_eq!(
            names,
            [
                "web-0.lund.x",
                "web-0.lund.y",
                "web-0.oslo",
                "web-1",
                "web-0"
            ]
        );
    }
}
