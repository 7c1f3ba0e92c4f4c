//! The pods of applications, for their users: lists, events, logs, shells and ports.
//!
//! A namespace may also have pods of others. A pod belongs to an application if one of its owners,
//! or else the pod itself, has the application's label. In a namespace that Krake has created, the
//! other pods are listed too, because a hub may have created them. They have no shell.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use async_trait::async_trait;
use http_body_util::BodyExt as _;
use krake_driver::{
    Alteration, Answer, BackendError, Code, Dependent, DependentKind, Instance, Instances,
};
use krake_model::keys::{NAMESPACE_LABEL, TRANSFER, UID_LABEL};
use krake_model::plain::app_of;
use krake_model::{AppKey, AppUid};
use kube::ResourceExt as _;
use kube::api::{ListParams, ObjectMeta};
use serde::Deserialize as _;
use serde_json::{Value, json};

use super::adoption::adopted;
use super::places::if_allowed;
use super::projects::created_for;
use super::{Inner, KubernetesBackend};
use crate::cluster::{call, call_unless};
use crate::kubevirt::{INSTANCE, console_of};
use crate::movers::sidecar::{DEFAULT_CONTAINER, sole_neighbour};

/// The most owners above a pod, as in operator's object, Deployment, ReplicaSet.
const OWNERS_MAX: usize = 4;
/// The most owners whose application is remembered.
const REMEMBERED_MAX: usize = 10_000;

/// An application, and its object as `Kind/name`.
type Root = (AppUid, String);
/// The objects of applications above owners of pods and claims, by the owner's UID.
pub(super) type Owners = BTreeMap<String, Option<Root>>;

/// The names of applications, and their namespaces in the cluster.
type Apps = BTreeMap<AppUid, (AppKey, String)>;

pub(super) fn labelled(metadata: &ObjectMeta) -> Option<AppUid> {
    metadata.labels.as_ref()?.get(UID_LABEL)?.parse().ok()
}

/// Whether a pod without an application is neither a mover nor the rest of a removed workload.
fn is_stray(pod: &ObjectMeta) -> bool {
    let is_mover = pod
        .labels
        .as_ref()
        .is_some_and(|all| all.contains_key(TRANSFER));
    !is_mover && (pod.deletion_timestamp.is_none() || pod.owner_references.is_none())
}

impl Inner {
    /// Some applications of a namespace of the federation, or of all. `has` gets the UID of each,
    /// and its namespace in the cluster.
    async fn apps_in(
        &self,
        namespace: Option<&str>,
        mut has: impl FnMut(AppUid, &str) -> bool + Clone,
    ) -> Result<Apps, BackendError> {
        let is_here = |app: &AppKey| namespace.is_none_or(|name| app.namespace == name);
        let mut has_ended = has.clone();
        self.load().await?;
        let (mut apps, mut places) = (Apps::new(), BTreeMap::new());
        for (uid, (app, place)) in self
            .jobs
            .ended_apps(|uid, app, place| is_here(app) && has_ended(uid, place))
        {
            let key = (place.clone(), app.namespace.clone());
            if !places.contains_key(&key) {
                places.insert(key.clone(), self.is_for(&place, &app).await?);
            }
            apps.extend(places[&key].then_some((uid, (app, place))));
        }
        let known = self.known.lock();
        let ledgers = known.values().map(|known| &known.ledger);
        let ledgers = ledgers.filter(|one| is_here(&one.app) && has(one.uid, &one.namespace));
        apps.extend(ledgers.map(|one| (one.uid, (one.app.clone(), one.namespace.clone()))));
        Ok(apps)
    }

    /// Notes the object of an application above an owner, so that a list of pods need not read it.
    pub(super) fn remember_owner(&self, uid: &str, root: Option<Root>) {
        let mut owners = self.owners.lock();
        if owners.len() >= REMEMBERED_MAX {
            owners.clear();
        }
        owners.insert(uid.to_owned(), root);
    }

    /// The object of an application that owns a pod or a claim, also indirectly.
    pub(super) async fn root_of(&self, pod: &ObjectMeta) -> Result<Option<Root>, BackendError> {
        let owner_of = |object: &ObjectMeta| {
            let mut owners = object.owner_references.iter().flatten();
            owners.find(|owner| owner.kind != "Namespace").cloned()
        };
        let Some(first) = owner_of(pod) else {
            return Ok(None);
        };
        if let Some(known) = self.owners.lock().get(&first.uid) {
            return Ok(known.clone());
        }
        let (mut next, mut found) = (Some(first.clone()), None);
        for _ in 0..OWNERS_MAX {
            let Some(owner) = next.take() else { break };
            let read = async {
                let (resource, _) = self
                    .cluster
                    .resource(&owner.api_version, &owner.kind)
                    .await?;
                let api = self.api(&resource, pod.namespace.as_deref());
                call_unless(
                    404,
                    "reading the owner of a pod",
                    api.get_metadata(&owner.name),
                )
                .await
            };
            let object = match read.await {
                Err(error) if error.code.is_temporary() => return Err(error),
                Ok(Some(object)) if object.metadata.uid.as_ref() == Some(&owner.uid) => object,
                // The owner is gone, or of a kind that the driver may not read.
                _ => return Ok(None),
            };
            found = labelled(&object.metadata)
                .map(|uid| (uid, format!("{}/{}", owner.kind, owner.name)));
            next = owner_of(&object.metadata).filter(|_| found.is_none());
        }
        self.remember_owner(&first.uid, found.clone());
        Ok(found)
    }

    /// Whether Krake has created a namespace of the cluster.
    pub(super) async fn has_created(&self, place: &str) -> Result<bool, BackendError> {
        let found = match self.read_namespace(place).await {
            Err(error) if error.code == Code::Forbidden => None,
            found => found?,
        };
        Ok(found.is_some_and(|it| created_for(&it).is_some() && adopted(&it).is_none()))
    }

    /// The namespaces of the cluster that can have pods to list, with those of the federation.
    async fn places_with_pods(
        &self,
        apps: &Apps,
        namespace: Option<&str>,
    ) -> Result<BTreeMap<String, String>, BackendError> {
        let used = apps.values();
        let mut places =
            BTreeMap::from_iter(used.map(|(app, place)| (place.clone(), app.namespace.clone())));
        let selector = match namespace {
            Some(_) if !places.is_empty() => return Ok(places),
            Some(of) => format!("{NAMESPACE_LABEL}={of}"),
            None => NAMESPACE_LABEL.to_owned(),
        };
        // Pods that other pods have created stay when the applications leave.
        for left in if_allowed(self.labelled_namespaces(&selector).await)? {
            let of = created_for(&left).filter(|of| namespace.is_none_or(|name| name == *of));
            if let Some(of) = of.filter(|_| self.is_own(Some(left.labels()))) {
                places.insert(left.name_any(), of.to_owned());
            }
        }
        Ok(places)
    }

    async fn pods(
        &self,
        namespace: Option<&str>,
        (name, labels): (Option<&str>, Option<&str>),
    ) -> Result<Vec<Instance>, BackendError> {
        // There may be thousands, and one for each place is enough to find the places.
        let mut seen = std::collections::BTreeSet::new();
        let is_first = move |_, place: &str| !seen.contains(place) && seen.insert(place.to_owned());
        let apps = self.apps_in(namespace, is_first).await?;
        let (resource, _) = self.cluster.resource("v1", "Pod").await?;
        let places = self.places_with_pods(&apps, namespace).await?;
        let mut pods = Vec::new();
        for (place, of) in &places {
            let api = self.api(&resource, Some(place));
            let found = match name {
                Some(name) => Vec::from_iter(call("reading a pod", api.get_opt(name)).await?),
                None => {
                    let mut cached = ListParams::default().match_any();
                    cached.label_selector = labels.map(str::to_owned);
                    call("listing pods", api.list(&cached)).await?.items
                }
            };
            let mut roots = Vec::new();
            for pod in &found {
                // The driver may not read the owners of a machine's pod.
                let is_machine = pod
                    .owner_references()
                    .iter()
                    .any(|one| one.kind == INSTANCE);
                roots.push(match labelled(&pod.metadata) {
                    Some(uid) if is_machine => Some(uid),
                    own => self
                        .root_of(&pod.metadata)
                        .await?
                        .map(|(uid, _)| uid)
                        .or(own),
                });
            }
            let wanted = std::collections::BTreeSet::from_iter(roots.iter().flatten().copied());
            let apps = self
                .apps_in(namespace, |uid, _| wanted.contains(&uid))
                .await?;
            let mut is_created = None;
            for (mut pod, app) in found.into_iter().zip(roots) {
                let is_stray = app.is_none() && is_stray(&pod.metadata);
                if is_stray && is_created.is_none() {
                    is_created = Some(self.has_created(place).await?);
                }
                let app = app.and_then(|uid| apps.get(&uid));
                let app = app.filter(|(_, own)| own == place).map(|it| it.0.clone());
                let host = || (is_stray && is_created == Some(true)).then(|| app_of(of));
                if let Some(app) = app.or_else(host) {
                    pod.metadata.managed_fields = None;
                    if let Some(console) = console_of(&pod.data["spec"]) {
                        pod.annotations_mut()
                            .insert(DEFAULT_CONTAINER.to_owned(), console.to_owned());
                    }
                    let pod = json!(pod);
                    pods.push(Instance { app, pod });
                }
            }
        }
        Ok(pods)
    }

    /// Checks that a manifest has created a pod. The site's operator may have started another one,
    /// with more privileges than users get.
    pub(super) async fn require_own(&self, pod: &Value) -> Result<(), BackendError> {
        let metadata = ObjectMeta::deserialize(&pod["metadata"]).unwrap_or_default();
        if labelled(&metadata).is_some() || self.root_of(&metadata).await?.is_some() {
            return Ok(());
        }
        let why = "no manifest of the namespace has created this pod, so only its log can be read";
        Err(BackendError::new(Code::Forbidden, why))
    }

    async fn reach(
        &self,
        instance: &Instance,
        part: &str,
        request: http::Request<()>,
    ) -> Result<Answer, BackendError> {
        let text = |field: &str| {
            let found = instance.pod["metadata"].get(field);
            found.and_then(Value::as_str).unwrap_or_default()
        };
        if !["log", "events"].contains(&part) {
            self.require_own(&instance.pod).await?;
        }
        let (base, (mut head, ())) = (
            format!("/api/v1/namespaces/{}", text("namespace")),
            request.into_parts(),
        );
        let uri = match part {
            "events" => format!(
                "{base}/events?fieldSelector=involvedObject.uid%3D{}",
                text("uid")
            ),
            _ => {
                let query = head.uri.query().unwrap_or_default();
                let is_named = query.split('&').any(|pair| pair.starts_with("container="));
                let console = console_of(&instance.pod["spec"]).filter(|_| part == "log");
                let console = console
                    .or(sole_neighbour(&instance.pod).filter(|_| part != "portforward"))
                    .filter(|_| !is_named)
                    .map(|name| format!("container={name}&"))
                    .unwrap_or_default();
                format!("{base}/pods/{}/{part}?{console}{query}", text("name"))
            }
        };
        let uri = uri.parse();
        head.uri = uri.map_err(|error| BackendError::new(Code::Invalid, format!("{error}")))?;
        let request = http::Request::from_parts(head, kube::client::Body::empty());
        let answer = call("reaching a pod", self.cluster.client.send(request)).await?;
        Ok(answer.map(|body| body.map_err(Into::into).boxed_unsync()))
    }
}

#[async_trait]
impl Instances for KubernetesBackend {
    async fn list_instances(
        &self,
        namespace: Option<&str>,
        name: Option<&str>,
    ) -> Result<Vec<Instance>, BackendError> {
        self.inner().pods(namespace, (name, None)).await
    }

    async fn select_instances(
        &self,
        namespace: Option<&str>,
        labels: &str,
    ) -> Result<Vec<Instance>, BackendError> {
        self.inner().pods(namespace, (None, Some(labels))).await
    }

    fn instances_version(&self) -> Option<u64> {
        let changes = self.inner().capacity.get()?.changes()?;
        Some(self.begun.load(Ordering::Relaxed) << 48 | changes)
    }

    async fn proxy(
        &self,
        instance: &Instance,
        part: &str,
        request: http::Request<()>,
    ) -> Result<Answer, BackendError> {
        self.inner().reach(instance, part, request).await
    }

    async fn list_dependents(
        &self,
        kind: DependentKind,
        namespace: Option<&str>,
    ) -> Result<Vec<Dependent>, BackendError> {
        match kind {
            DependentKind::Pod => Ok(Vec::new()),
            DependentKind::Job => self.inner().owned_jobs(namespace).await,
            DependentKind::Claim => self.inner().controlled_claims(namespace).await,
        }
    }

    async fn alter_dependent(
        &self,
        object: (DependentKind, &Value),
        alteration: &Alteration,
        is_dry_run: bool,
    ) -> Result<Option<Value>, BackendError> {
        self.inner().alter(object, alteration, is_dry_run).await
    }

    async fn kept_job(&self, namespace: &str, name: &str) -> Result<Option<Value>, BackendError> {
        self.inner().kept_job(namespace, name).await
    }

    async fn list_events(
        &self,
        namespace: &str,
        kind_and_name: (&str, &str),
    ) -> Result<Vec<Value>, BackendError> {
        self.inner().events_about(namespace, kind_and_name).await
    }
}
