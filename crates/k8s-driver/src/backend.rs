//! [`KubernetesBackend`]: a cluster behind the driver interface.
//!
//! `copies`, `volumes`, `instances`, `traffic` and `transfers` each implement the trait of that
//! name.

mod abandoned;
mod accounts;
mod adoption;
mod apply;
mod callees;
mod claims;
mod classes;
mod confinement;
mod connection;
mod copies;

mod demand;
mod dependents;
mod directories;
mod dry_run;

mod fingerprint;
mod guarded;
mod hooks;
mod instances;
mod jobs;
mod machines;
mod marks;
mod mirrors;
mod names;
mod namesakes;
mod namespaces;
mod objects;
mod observe;
mod origins;
mod ownership;
mod parking;
mod places;
mod plain;
mod plain_kinds;
mod plain_reports;
mod priorities;
mod probes;
mod projects;
mod quotas;
mod refusals;
mod release;
mod removal;
mod restricted;
mod rewriting;
mod roles;
mod rollouts;
mod seals;
mod sharing;
mod traffic;
mod transfers;
mod unready;
mod vacating;
mod volumes;

mod waves;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use async_trait::async_trait;
use krake_driver::{
    Backend, BackendError, Capabilities, Closing, Code, Enforcement, Inventory, PodTime, Tenancy,
};
use krake_model::keys::{FEDERATION_LABEL, LEDGER_LABEL, SITE_LABEL};
use krake_model::real_names::RealNames;
use krake_model::{AppUid, Epoch, FederationId, Viewed as _};
use krake_workload::requests::Amounts;
use kube::api::{Api, DynamicObject, ListParams, Patch, PatchParams, PostParams};
use kube::core::ApiResource;
use parking_lot::{Mutex, RwLock};
use serde::Deserialize;
use serde_json::Value;
use tokio::sync::{Notify, OnceCell, broadcast, mpsc};
use tracing::{debug, info, warn};

use self::connection::Complaint;
pub(crate) use self::connection::client_of;
use self::demand::Promised;
use self::fingerprint::Fingerprint;
use self::refusals::Podless;
pub use self::seals::sealed_peers;
pub(crate) use self::transfers::TransferPolicy;
use crate::cache::{Cache, Noticed};
use crate::capacity::{Capacity, Changed, Used};
use crate::cluster::{Cluster, call, call_unless};
use crate::egress::Reachable;
use crate::fit::{self, Growth};
use crate::kind_name::KindName;
use crate::kubevirt::{self, Images};
use crate::ledger::{Ledger, ObjectRef};
use crate::rights::RightsPolicy;

/// The field manager of everything that the driver applies.
const MANAGER: &str = "krake";
/// How many objects of one application are applied at the same time.
const AT_ONCE: usize = 8;
/// How long the driver remembers since when an object has been in deletion.
const GOING_KEPT: Duration = Duration::from_secs(24 * 3600);
/// How long a controller may take to write the first status of an object.
const STATUS_TIME: Duration = Duration::from_secs(10);

/// What pods may do on a site's machines: a level of Kubernetes' Pod Security Standards.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum PodSecurity {
    /// No limits: an application can become root on the machines.
    Privileged,
    /// Kubernetes' defaults, without known ways out of a container.
    #[default]
    Baseline,
    /// Only what hardened pods need.
    Restricted,
}

impl PodSecurity {
    fn read(name: &str) -> Option<Self> {
        Self::deserialize(Value::from(name)).ok()
    }

    /// The level's name in Kubernetes.
    const fn name(self) -> &'static str {
        match self {
            Self::Privileged => "privileged",
            Self::Baseline => "baseline",
            Self::Restricted => "restricted",
        }
    }
}

/// How a site uses its cluster.
#[derive(Debug, Clone)]
pub struct Config {
    /// The federation that the site belongs to.
    pub federation: FederationId,
    /// The site's name. The driver only touches objects that it applied for this site.
    pub site: String,
    /// Path of the kubeconfig. `None` means the pod's service account or `~/.kube/config`.
    pub kubeconfig: Option<PathBuf>,
    /// The context to use from the kubeconfig. `None` means its current one.
    pub context: Option<String>,
    /// The site's namespace for a namespace of the federation, as a template with `{namespace}`.
    pub namespace_template: String,
    /// The namespaces that get their real name instead, if the cluster does not have it yet.
    pub real_names: RealNames,
    /// What pods may do in these namespaces.
    pub pod_security: PodSecurity,
    /// Cluster-scoped kinds that applications may bring, see [`KindName`].
    pub cluster_scoped_kinds: Vec<String>,
    /// Kinds that applications may not bring, in the same forms.
    pub denied_kinds: Vec<String>,
    /// The addresses that Services may have in `externalIPs`. `*` stands for all.
    pub allowed_external_ips: Vec<String>,
    /// The priority classes above the default that pods may have. `*` stands for all.
    pub allowed_priority_classes: Vec<String>,
    /// The DeviceClasses that pods may request by their names. `*` stands for all.
    pub allowed_device_classes: Vec<String>,
    /// What closed namespaces may reach besides.
    pub reachable: Reachable,
}

#[derive(Debug, Clone)]
struct Known {
    ledger: Ledger,
    applied: BTreeMap<ObjectRef, Fingerprint>,
    /// Digests of the manifests that were applied.
    manifests: BTreeMap<ObjectRef, String>,
    /// An object has ended or has got data, and the ledger at the cluster does not say so yet.
    has_run: bool,
    applying: bool,
    /// When the deletion of the application was first requested.
    deleting_since: Option<Instant>,
    /// Whether the ledger at the cluster equals `ledger`.
    noted: bool,
    drifted: bool,
    /// How often its Services have been diverted or restored since the last apply that succeeded.
    rewirings: u32,
    /// Until when neighbours may call its pods, after its deletion has turned Services into
    /// mirrors.
    called_until: Option<Instant>,
    /// Objects that were removed during an apply, with their last content.
    gone: Vec<(ObjectRef, Arc<Value>)>,
    was_ready: bool,
    /// When the driver began to apply this version of the application.
    begun_at: Option<Instant>,
    podless: BTreeMap<ObjectRef, Podless>,

    /// The last hook that the watch has shown at its end. The cluster may have removed it since.
    ended_hook: Option<Arc<Value>>,
    /// Set once this process has applied the application as plain objects.
    plain: Option<plain::Plain>,
    /// The Jobs that wait for their turn, and are not applied meanwhile.
    turns: jobs::withheld::Withheld,
}

impl Known {
    /// As it is when its ledger is read, or written.
    const fn at_cluster(ledger: Ledger) -> Self {
        Self {
            ledger,
            applied: BTreeMap::new(),
            manifests: BTreeMap::new(),
            has_run: false,
            applying: false,
            deleting_since: None,
            noted: true,
            drifted: false,
            rewirings: 0,
            called_until: None,
            gone: Vec::new(),
            was_ready: false,
            begun_at: None,
            podless: BTreeMap::new(),

            ended_hook: None,
            plain: None,
            turns: BTreeMap::new(),
        }
    }
}

struct Inner {
    cluster: Cluster,
    config: Config,
    /// The context in use. If the operator names none, it is the kubeconfig's current context at
    /// the start: a later `kubectl config use-context` must not move the site to another cluster.
    context: Option<String>,
    /// A hash of the kubeconfig that this connection was made with.
    credentials: Option<blake3::Hash>,
    /// The newest resource version that the cluster has reported.
    newest: AtomicU64,
    cache: Arc<Cache>,
    known: Mutex<BTreeMap<AppUid, Known>>,
    /// An index of `known`. It is locked after that.
    names: Mutex<names::Names>,
    jobs: jobs::Jobs,
    /// It is locked after `known`.
    departed: Mutex<accounts::Departed>,
    withheld: Mutex<roles::Withheld>,
    /// The parked objects of each application. It is locked after `known`.
    parking: Mutex<BTreeMap<AppUid, parking::Parking>>,
    /// The workloads whose rollouts may be held. It is locked after `known`.
    rollouts: Mutex<BTreeMap<AppUid, rollouts::Rollouts>>,
    /// The finding about each application that has an earlier use of a restricted field.
    tolerated: Mutex<BTreeMap<AppUid, String>>,
    namespaces: Mutex<BTreeSet<String>>,
    places: Mutex<places::Places>,
    confinement: confinement::Confinement,
    /// Since when objects have been seen in deletion, by UID.
    going: Mutex<BTreeMap<String, Instant>>,
    /// Since when each of the driver's namespaces has been without an application.
    empty_since: Mutex<BTreeMap<String, Instant>>,
    /// The namespaces that the site has created, with those of the federation. Pods that other pods
    /// have created may still run there when all applications have left.
    created: Mutex<BTreeMap<String, String>>,
    /// The cluster's identity, if the driver may read it. Set once the ledgers have been read.
    loaded: OnceCell<Option<String>>,
    capacity: std::sync::OnceLock<Arc<Capacity>>,
    /// What the workloads need to which room was promised when the last question came.
    promised: Mutex<BTreeMap<AppUid, Promised>>,
    probed: Mutex<probes::Probed>,
    checking: tokio::sync::Semaphore,
    /// The namespaces in which the driver has, or had, applications.
    used: Used,
    owners: Mutex<instances::Owners>,
    troubled: mpsc::Sender<Changed>,
    /// Whether the driver may patch persistent volumes, and when it has tried that.
    may_rebind: Mutex<Option<(bool, Instant)>>,
    /// When the driver has last looked for volumes that share a directory.
    spared: Mutex<Option<Instant>>,
    /// The claims of the namespace in which an application with custom objects was last observed.
    listed: tokio::sync::Mutex<Option<claims::Listed>>,
    changes: broadcast::Sender<AppUid>,
    mirroring: tokio::sync::Mutex<mirrors::Mirroring>,
    diversions: Mutex<mirrors::Diversions>,
    moving: Mutex<transfers::Moving>,
    answered: Mutex<krake_driver::Answered>,
    /// See [`krake_driver::Traffic::wiring_changed`].
    rewired: Arc<Notify>,
    /// Notified when a claim has changed that is kept, or beside an application.
    claims_changed: Arc<Notify>,
}

/// A Kubernetes cluster that runs applications. Cheap to clone.
#[derive(Clone)]
pub struct KubernetesBackend {
    current: Arc<RwLock<Arc<Inner>>>,
    /// How often the connection was replaced. See [`Inventory::begun`].
    begun: Arc<AtomicU64>,
    complaint: Arc<Mutex<Complaint>>,
    /// Namespaces of the federation whose applications the site admits. Empty means all.
    admitted: Arc<[String]>,
    rights: Arc<RightsPolicy>,
    growth: Option<Arc<Growth>>,
    device_limits: Arc<Mutex<Amounts>>,
    images: Arc<Images>,
}

impl std::fmt::Debug for KubernetesBackend {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("KubernetesBackend").finish_non_exhaustive()
    }
}

impl KubernetesBackend {
    /// Reads the kubeconfig. The cluster need not answer yet.
    ///
    /// # Errors
    /// When the kubeconfig cannot be read or used.
    pub async fn new(config: Config) -> Result<Self, BackendError> {
        let inner = Inner::connect(&config, None, broadcast::channel(4096).0).await?;
        Ok(Self {
            current: Arc::new(RwLock::new(inner)),
            begun: Arc::default(),
            complaint: Arc::default(),
            admitted: Arc::default(),
            rights: Arc::default(),
            growth: None,
            device_limits: Arc::default(),
            images: Arc::default(),
        })
    }

    /// Counts room that the cluster does not have yet, because it adds machines by itself.
    #[must_use]
    pub fn growing_to(self, growth: Option<Growth>) -> Self {
        Self {
            growth: growth.map(Arc::new),
            ..self
        }
    }

    /// Runs virtual machines of these images, if the cluster has KubeVirt.
    #[must_use]
    pub fn offering(self, images: Images) -> Self {
        Self {
            images: Arc::new(images),
            ..self
        }
    }

    /// Admits only applications of these namespaces of the federation. An empty list admits all.
    #[must_use]
    pub fn admitting(self, namespaces: Vec<String>) -> Self {
        Self {
            admitted: namespaces.into(),
            ..self
        }
    }

    /// Admits the Roles and bindings that this policy allows.
    #[must_use]
    pub fn granting(self, rights: RightsPolicy) -> Self {
        Self {
            rights: Arc::new(rights),
            ..self
        }
    }

    /// Tries whether the cluster enforces NetworkPolicies, with pods of this image of `krake-node`.
    pub async fn try_policy(&self, image: Option<String>, time: Duration) -> Enforcement {
        self.inner().try_policy(image, time).await
    }

    fn inner(&self) -> Arc<Inner> {
        Arc::clone(&self.current.read())
    }
}

async fn notice(inner: std::sync::Weak<Inner>, mut receiver: mpsc::Receiver<Noticed>) {
    while let Some(noticed) = receiver.recv().await {
        let Some(inner) = inner.upgrade() else {
            return;
        };
        inner.on_noticed(&noticed);
        inner.confinement.note(&noticed);
        inner.jobs.note(&noticed, || inner.marks());
        if noticed.object.has_kind(krake_workload::jobs::JobKind::Job) && !noticed.is_gone {
            inner.remember_owner(
                noticed.value.view().uid(),
                Some((noticed.uid, format!("Job/{}", noticed.object.name))),
            );
        }
        if mirrors::is_service(&noticed.object) || noticed.object.api_version == kubevirt::VERSION {
            inner.rewired.notify_one();
        }
        // An error only means that there is no receiver.
        let _ = inner.changes.send(noticed.uid);
    }
}

impl Inner {
    fn api(&self, resource: &ApiResource, namespace: Option<&str>) -> Api<DynamicObject> {
        match namespace {
            Some(namespace) => {
                Api::namespaced_with(self.cluster.client.clone(), namespace, resource)
            }
            None => Api::all_with(self.cluster.client.clone(), resource),
        }
    }

    /// Logs kinds of the site's policy that the cluster does not serve: one may be misspelt.
    fn tell_unknown_kinds(&self) {
        let config = &self.config;
        for name in config
            .denied_kinds
            .iter()
            .chain(&config.cluster_scoped_kinds)
        {
            let rule = KindName::read(name);
            if rule.is_ok_and(|rule| !self.cluster.serves(&rule)) {
                warn!(
                    kind = name,
                    "the cluster does not serve this kind, which `denied_kinds` or `cluster_scoped_kinds` names"
                );
            }
        }
    }

    /// Reads the ledgers once, as soon as the cluster answers. Returns the cluster's identity, if
    /// the driver may read it.
    async fn load(&self) -> Result<Option<&str>, BackendError> {
        self.loaded
            .get_or_try_init(|| async {
                let identity = self.read_identity().await?;
                let (resource, _) = self.cluster.resource("v1", "ConfigMap").await?;
                let api = self.api(&resource, None);
                let params = ListParams::default().labels(LEDGER_LABEL);
                let list = call("reading the ledgers", api.list(&params)).await?;
                self.cache.watch(&self.cluster.client, &resource);
                let (mut own, others): (Vec<_>, Vec<_>) =
                    list.items.into_iter().partition(|object| {
                        self.is_own(object.metadata.labels.as_ref())
                    });
                if !others.is_empty() {
                    info!(
                        applications = others.len(),
                        "another site or federation also has applications in this cluster; Krake does not touch them. To list them: kubectl get configmaps -A -l {LEDGER_LABEL} -L {FEDERATION_LABEL},{SITE_LABEL}"
                    );
                }
                // A pod with rights to ConfigMaps can imitate the ledger of another application,
                // but only after that one exists.
                own.sort_by_key(|object| object.metadata.creation_timestamp.clone());
                for object in own {
                    let Ok(value) = serde_json::to_value(&object) else {
                        continue;
                    };
                    let ledger = match Ledger::from_config_map(&value) {
                        Some(ledger) if self.is_for(&ledger.namespace, &ledger.app).await? => ledger,
                        _ => {
                            info!(name = ?object.metadata.name, namespace = ?object.metadata.namespace, "a ConfigMap has the label of ledgers, but not the name, namespace or content of one; it is left alone");
                            continue;
                        }
                    };
                    for object in &ledger.objects {
                        self.watch(object).await;
                    }
                    self.used.lock().insert(ledger.namespace.clone());
                    self.know(ledger);
                }
                self.tell_unknown_kinds();
                Ok(identity)
            })
            .await
            .map(Option::as_deref)
    }

    /// Notes a ledger that the cluster has, unless its application is known.
    fn know(&self, ledger: Ledger) {
        let mut known = self.known.lock();
        let entry = known.entry(ledger.uid).or_insert(Known::at_cluster(ledger));
        self.names.lock().note(&entry.ledger);
    }

    fn forget(&self, uid: AppUid) {
        let known = self.known.lock().remove(&uid);
        self.departed.lock().note(known.map(|known| known.ledger));
        self.names.lock().forget(uid);
    }

    async fn ledger_of(&self, uid: AppUid) -> Result<Option<Ledger>, BackendError> {
        self.load().await?;
        let known = self.known.lock();
        Ok(known.get(&uid).map(|known| known.ledger.clone()))
    }

    async fn watch(&self, object: &ObjectRef) {
        match self
            .cluster
            .resource(&object.api_version, &object.kind)
            .await
        {
            Ok((resource, _)) => self.cache.watch(&self.cluster.client, &resource),
            Err(error) => debug!(%object, %error, "not watched"),
        }
    }

    /// Labels that say which site a ledger belongs to. Ledgers without these labels, from older
    /// versions, count as this site's own.
    fn marks(&self) -> jobs::Marks {
        // The whole id is longer than a label may be.
        let federation = self.config.federation.to_string()[..16].to_owned();
        [
            (FEDERATION_LABEL, federation),
            (SITE_LABEL, self.config.site.clone()),
        ]
    }

    fn is_own(&self, labels: Option<&BTreeMap<String, String>>) -> bool {
        let marked = |key: &str| labels.and_then(|labels| labels.get(key));
        let marks = self.marks();
        marks
            .iter()
            .all(|(key, own)| marked(key).is_none_or(|mark| mark == own))
    }

    /// Whether another site has a copy of the application in this namespace. That site would notice
    /// the removal of this copy and take it for its own.
    async fn is_anothers(&self, uid: AppUid, namespace: &str) -> Result<bool, BackendError> {
        let (resource, _) = self.cluster.resource("v1", "ConfigMap").await?;
        let api = self.api(&resource, Some(namespace));
        let name = Ledger::name(uid);
        let found = call_unless(404, "looking for a ledger", api.get(&name)).await?;
        Ok(found.is_some_and(|found| !self.is_own(found.metadata.labels.as_ref())))
    }

    async fn write_ledger(&self, ledger: &Ledger, new: bool) -> Result<(), BackendError> {
        let what = "writing the ledger";
        let (resource, _) = self.cluster.resource("v1", "ConfigMap").await?;
        let api = self.api(&resource, Some(&ledger.namespace));
        let mut object = ledger.to_config_map();
        for (key, own) in self.marks() {
            object["metadata"]["labels"][key] = own.into();
        }
        // An apply only removes labels that were applied, and that of exclusive applications has to
        // go when they no longer are.
        let is_plain = new && !ledger.exclusive;
        if is_plain && let Ok(object) = serde_json::from_value(object.clone()) {
            // A new ledger has nothing to merge with, so a plain create is enough.
            let params = PostParams {
                field_manager: Some(MANAGER.to_owned()),
                ..PostParams::default()
            };
            let created = call_unless(409, what, api.create(&params, &object)).await?;
            if created.is_some() {
                return Ok(());
            }
        }
        let params = PatchParams::apply(MANAGER).force();
        let name = Ledger::name(ledger.uid);
        call(what, api.patch(&name, &params, &Patch::Apply(&object))).await?;
        Ok(())
    }
}

fn outdated(newest: Epoch, asked: Epoch) -> BackendError {
    BackendError::new(
        Code::Outdated,
        format!(
            "this assignment ({asked}) is outdated: the site has already seen a newer one ({newest})"
        ),
    )
}

#[async_trait]
impl Backend for KubernetesBackend {
    fn kind(&self) -> &'static str {
        "kubernetes"
    }

    fn capabilities(&self) -> Capabilities {
        Capabilities {
            leases: true,
            logs: true,
            shells: true,
            exchanges: true,
        }
    }

    async fn identity(&self) -> Result<Option<String>, BackendError> {
        let inner = &self.inner();
        Ok(inner.load().await?.map(str::to_owned))
    }

    async fn inventory(&self) -> Result<Inventory, BackendError> {
        // The watches do not notice that a cluster no longer answers, so ask it directly.
        let inner = self.living().await?;
        let mut kinds = inner.cluster.kinds().await?;
        kubevirt::add_kinds(&mut kinds, &self.images);
        let growth = self.growth.as_deref();
        inner.load().await?;
        if inner.capacity().lacks_devices() {
            let dynamic = inner.dynamic_resources().await;
            let limits = self.device_limits.lock().clone();
            inner.capacity().set_devices(limits, dynamic);
        }
        let room = inner.capacity().ask(growth, fit::summary).await?;
        Ok(Inventory {
            total: room.total,
            free: room.free,
            largest: room.largest,
            others: room.others,
            kinds,
            real_names: inner.real_names().await?,
            begun: self.begun.load(Ordering::Relaxed),
        })
    }

    fn limit_devices(&self, limits: Amounts) {
        *self.device_limits.lock() = limits;
    }

    async fn missing_rights(&self) -> Vec<String> {
        self.inner().missing_rights().await
    }

    async fn problems(&self) -> Vec<String> {
        let inner = self.inner();
        [
            Vec::from_iter(inner.snapshot_problem().await),
            self.roles_in_use(),
            inner.tolerated_uses(),
            inner.high_priorities().await,
            inner.shared_directories().await,
            inner.kinds_without_rights(),
            inner.machines_at_risk(),
            inner.confinement.problems(),
        ]
        .concat()
    }

    async fn seal_marks(&self) -> Result<BTreeMap<String, String>, BackendError> {
        self.inner().seal_marks().await
    }

    async fn mark_seal(&self, namespace: &str, mark: &str) -> Result<bool, BackendError> {
        self.inner().mark_seal(namespace, mark).await
    }

    async fn isolation_gap(&self) -> Option<String> {
        self.inner().isolation_gap().await
    }

    fn note_tenancy(&self, tenancy: Arc<Tenancy>) {
        *self.inner().confinement.tenancy.lock() = tenancy;
    }

    async fn confine(&self) -> Result<(), BackendError> {
        self.inner().confine().await
    }

    async fn confinement_changed(&self) {
        let changed = Arc::clone(&self.inner().confinement.changed);
        changed.notified().await;
    }

    async fn closing(&self) -> Result<Closing, BackendError> {
        self.what_closing_changes().await
    }

    async fn enforcement(&self) -> Option<Enforcement> {
        Some(self.inner().enforcement().await)
    }

    fn adoption(&self) -> Option<&dyn krake_driver::Adoption> {
        Some(self)
    }

    fn transfers(&self) -> Option<&dyn krake_driver::Transfers> {
        Some(self)
    }

    async fn ping(&self) -> bool {
        self.inner().goes_on().await.is_ok()
    }

    async fn pod_times(&self) -> Result<Option<Vec<PodTime>>, BackendError> {
        self.inner().pod_times().await.map(Some)
    }

    async fn usage_changed(&self) {
        match self.inner().capacity.get() {
            Some(capacity) => capacity.usage_changed().await,
            None => std::future::pending().await,
        }
    }

    async fn connection_lost(&self) {
        match self.inner().capacity.get() {
            Some(capacity) => capacity.watch_broke().await,
            None => std::future::pending().await,
        }
    }
}
