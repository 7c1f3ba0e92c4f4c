//! The applications and gateways of a federation, as far as traffic depends on them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use krake_model::application::CopyState;
use krake_model::plain::app_of;
use krake_model::real_names::RealNames;
use krake_model::several::SlotNumber;
use krake_model::traffic::Expose;
use krake_model::{AppKey, AppUid, ApplicationSpec, Timestamp};
use krake_spec::constraint::{self, Constraint};
use krake_spec::definitions::Definitions;
use krake_spec::expose::{Entrance, entrances, entrances_anywhere, hosts_of_entries};
use krake_spec::residency::Residency;
use krake_workload::hosts;
use krake_workload::possible::Content;

use crate::doors::Door;
use crate::duty::Duty;
use crate::offering::{Offering, Version};
use crate::routes::{Announcement, Destination, Sealed, Several};
use crate::serving;
use crate::tenants::Tenants;

/// The name of the gateway of a backend, which is also its label in the zone.
pub fn gateway_name(site: &str, backend: &str) -> String {
    match backend {
        "default" => site.to_owned(),
        _ => format!("{site}--{backend}"),
    }
}

/// A gateway of the federation.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Gateway {
    /// What it offers.
    pub announcement: Announcement,
    /// The labels of its backend and site.
    pub labels: BTreeMap<String, String>,
    /// Whether its node has not heard from it for a long time.
    pub is_silent: bool,
    /// Whether it has missed its last polls.
    pub is_stopped: bool,
    /// The namespaces that its backend admits. Empty means all.
    pub admitted: Vec<String>,
}

impl Gateway {
    pub(crate) fn admits(&self, namespace: &str) -> bool {
        self.admitted.is_empty() || self.admitted.iter().any(|one| one == namespace)
    }
}

/// The copy of an application at a backend.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Located {
    /// The name that the backend's gateway has or would have.
    pub gateway: String,
    /// What the copy does for clients.
    pub duty: Duty,
    /// Its state.
    pub state: CopyState,
    /// Which of the application's sites it stands for.
    pub slot: SlotNumber,
    /// What it runs.
    pub version: Version,
}

/// The copies that run one version.
#[derive(Clone, Debug, PartialEq)]
struct Running {
    version: Version,
    offering: Arc<Offering>,
    gateways: Vec<String>,
}

/// An application.
#[derive(Clone, Debug, PartialEq)]
pub struct App {
    /// Its identity.
    pub uid: AppUid,
    /// The generation of its spec.
    pub generation: i64,
    /// When it was created.
    pub(crate) created: Timestamp,
    /// When it got the Services that it did not begin with.
    pub(crate) added: BTreeMap<String, Timestamp>,
    /// What its spec offers, without overrides.
    newest: Arc<Offering>,
    /// The copies that may differ from that.
    running: Vec<Running>,
    /// What its copies offer together, or its spec if it has none.
    pub(crate) offered: Arc<Offering>,
    /// The entrances that overrides give its spec.
    overridden: Vec<Entrance>,
    /// The entries of `spec.expose` whose Service is not installed now.
    pub(crate) awaited: Vec<Expose>,
    /// The hosts of all entries of `spec.expose`, also of those that wait for their object.
    pub(crate) entry_hosts: BTreeSet<String>,
    /// Why entries of `spec.expose` do not fit the plain objects that are installed now.
    pub(crate) unfit: Vec<String>,
    /// The hosts that the objects of its spec name at any site.
    ruled: BTreeSet<String>,
    /// Those of the earlier revisions that a failover or a rollback can start.
    pub ruled_earlier: BTreeSet<String>,
    /// The ways to the receivers of its volumes.
    pub doors: Vec<Door>,
    /// Its constraints on labels, and those of its namespace, if it is exposed.
    require: Option<Vec<Constraint>>,
    /// Those on country and operator, also if it is not.
    pub(crate) residency: Residency,
    /// The application whose policy it inherits, if it is a Job.
    pub(crate) parent: Option<AppKey>,
    /// The backends of all its copies, by the names that their gateways have or would have.
    pub(crate) backends: Vec<String>,
    /// Those that may get connections, in the order in which they are tried.
    pub(crate) serving: Vec<String>,
    /// How many of those share the connections, if it runs at several sites.
    pub(crate) several: Option<Several>,
    /// The backends whose copy is, or has been, ready.
    pub(crate) proven: Vec<String>,
    /// The backends at which it should run.
    pub(crate) active: Vec<String>,
}

impl App {
    /// Reads an application that has no copies. `added` says when it got the Services that it did
    /// not begin with. `tenants` has the constraints of its namespace.
    pub fn new(
        (key, uid, generation): (&AppKey, AppUid, i64),
        (created, added): (Timestamp, BTreeMap<String, Timestamp>),
        spec: &ApplicationSpec,
        (definitions, tenants): (&Definitions, &Tenants),
    ) -> Self {
        let newest = Offering::new(&spec.source.manifests, &spec.expose, &key.namespace);
        let (newest, mut overridden) = (Arc::new(newest), Vec::new());
        if !spec.overrides.is_empty() {
            overridden = entrances_anywhere(spec);
        }
        let own = spec.placement.iter().flat_map(|it| &it.require);
        let own = own.filter_map(|text| constraint::parse(text, definitions).ok());
        let imposed = tenants
            .constraints
            .get(&key.namespace)
            .into_iter()
            .flatten();
        let require = own.chain(imposed.map(|text| constraint::of_namespace(text)));
        let require = Vec::from_iter(require.filter(|it| matches!(it, Constraint::Label { .. })));
        let is_awaited = |entry: &&Expose| {
            entry
                .service
                .as_ref()
                .is_some_and(|name| newest.service(name).is_none())
        };
        let errors = (!spec.source.manifests.is_empty()).then(|| entrances(spec).1);
        // An object that is not installed yet is no problem of the entries that are served.
        let is_missing = |path: &str| path.ends_with(".service") || path.ends_with(".ingress");
        let unfit = (errors.into_iter().flatten())
            .filter(|error| newest.entrances.is_empty() || !is_missing(&error.path));
        let unfit = Vec::from_iter(unfit.map(|it| format!("{}: {}", it.path, it.message)));
        Self {
            uid,
            generation,
            unfit,
            created,
            added,
            awaited: spec.expose.iter().filter(is_awaited).cloned().collect(),
            entry_hosts: hosts_of_entries(spec).collect(),
            offered: Arc::clone(&newest),
            newest,
            running: Vec::new(),
            overridden,
            ruled: hosts::anywhere(&Content::of_spec(spec)),
            ruled_earlier: BTreeSet::new(),
            doors: Vec::new(),
            residency: Residency::of(&require),
            require: (!spec.expose.is_empty()).then_some(require),
            parent: key.is_job().then(|| app_of(&key.namespace)),
            backends: Vec::new(),
            serving: Vec::new(),
            proven: Vec::new(),
            several: None,
            active: Vec::new(),
        }
    }

    /// Groups the copies that do not simply run the spec. `read` is called for new versions.
    fn grouped(
        &self,
        copies: &[Located],
        read: impl Fn(&Version) -> Option<Offering>,
    ) -> Vec<Running> {
        let mut all = Vec::<Running>::new();
        for copy in copies
            .iter()
            .filter(|copy| copy.version != Version::default())
        {
            let (version, gateway) = (&copy.version, copy.gateway.clone());
            if let Some(group) = all.iter_mut().find(|one| one.version == *version) {
                group.gateways.push(gateway);
                continue;
            }
            let shared = |new: Offering| {
                let mut known = all.iter().map(|one| &one.offering).chain([&self.newest]);
                let same = known.find(|known| ***known == new).cloned();
                same.unwrap_or_else(|| Arc::new(new))
            };
            let known = self.running.iter().find(|one| one.version == *version);
            let known = known.map(|one| Arc::clone(&one.offering));
            if let Some(offering) = known.or_else(|| read(version).map(shared)) {
                all.push(Running {
                    version: version.clone(),
                    offering,
                    gateways: vec![gateway],
                });
            }
        }
        all
    }

    /// The application with these copies. `read` says what a version offers.
    #[must_use]
    pub fn with_copies(
        mut self,
        copies: &[Located],
        read: impl Fn(&Version) -> Option<Offering>,
    ) -> Self {
        self.running = self.grouped(copies, read);
        let mut all = copies.iter().map(|copy| self.offering_at(&copy.gateway));
        let mut offered = Arc::clone(all.next().unwrap_or(&self.newest));
        for one in all {
            if *one != offered {
                Arc::make_mut(&mut offered).add(one);
            }
        }
        self.drop_withdrawn(&mut offered, copies);
        let name = |copy: &Located| copy.gateway.clone();
        let has_run = |copy: &Located| matches!(copy.state, CopyState::Ready | CopyState::Degraded);
        let active = copies.iter().filter(|copy| copy.duty == Duty::Serves);
        let (serving, several) = serving::order(copies);
        let proven = copies
            .iter()
            .filter(|copy| has_run(copy) || copy.duty == Duty::Drains);
        Self {
            offered,
            backends: copies.iter().map(name).collect(),
            serving,
            several,
            proven: proven.map(name).collect(),
            active: active.map(name).collect(),
            ..self
        }
    }

    /// Takes back the offers to other namespaces that only copies have which are being removed. At
    /// a lost site, that takes long.
    fn drop_withdrawn(&self, offered: &mut Arc<Offering>, copies: &[Located]) {
        let staying = copies.iter().filter(|copy| copy.duty != Duty::Ends);
        let staying = staying.map(|copy| self.offering_at(&copy.gateway));
        let staying: Vec<&Arc<Offering>> = staying.collect();
        if staying.is_empty() || staying.len() == copies.len() {
            return;
        }
        for service in &mut Arc::make_mut(offered).services {
            let own = || {
                staying
                    .iter()
                    .filter_map(|copy| copy.service(&service.name))
            };
            let is_offered = |caller: &String| own().any(|one| one.offer_to.contains(caller));
            service.offer_to.retain(is_offered);
        }
    }

    /// Since when it has a Service. Of two Services with one name, the older one keeps it.
    pub(crate) fn since(&self, service: &str) -> Timestamp {
        self.added.get(service).copied().unwrap_or(self.created)
    }

    /// Dates a spec that is about to replace `stored`. What it adds is newer than all else.
    pub(crate) fn succeed(&mut self, stored: Option<&Self>) {
        self.created = Timestamp::from_millis(i64::MAX);
        let Some(stored) = stored else { return };
        let names = stored.newest.services.iter().map(|one| &one.name);
        self.added = names
            .map(|name| (name.clone(), stored.since(name)))
            .collect();
    }

    fn offering_at(&self, backend: &str) -> &Arc<Offering> {
        let mut all = self.running.iter();
        let found = all.find(|one| one.gateways.iter().any(|at| at == backend));
        found.map_or(&self.newest, |one| &one.offering)
    }

    /// What its copy at a backend offers, if it has one there.
    pub(crate) fn copy_at(&self, backend: &str) -> Option<&Offering> {
        let has_copy = self.backends.iter().any(|at| at == backend);
        has_copy.then(|| &**self.offering_at(backend))
    }

    /// A destination with those of its copies that have something.
    pub(crate) fn having(&self, has: impl Fn(&Offering) -> bool) -> Destination {
        let has = |at: &&String| has(self.offering_at(at));
        let among = |count: usize| self.serving[..count].iter().filter(has).count();
        Destination {
            copies: self.serving.iter().filter(has).cloned().collect(),
            several: self.several.map(|all| Several {
                equals: among(all.equals),
                ready: among(all.ready),
            }),
            ..Destination::default()
        }
    }

    /// The entrances that its spec has at any site.
    pub(crate) fn wished(&self) -> impl Iterator<Item = &Entrance> {
        self.newest.entrances.iter().chain(&self.overridden)
    }

    /// Whether one of its objects names a host or a wildcard over it, or may come to.
    pub(crate) fn rules(&self, host: &str) -> bool {
        let wildcards = Vec::from_iter(hosts::wildcards_over(host));
        let all = [
            &self.ruled,
            &self.ruled_earlier,
            &self.offered.ingress_hosts,
        ];
        all.iter()
            .any(|named| named.contains(host) || wildcards.iter().any(|one| named.contains(one)))
    }

    /// Whether its constraints allow a gateway to carry its public traffic.
    pub(crate) fn allows(&self, gateway: &Gateway) -> bool {
        let mut require = self.require.iter().flatten();
        require.all(|one| one.check(&gateway.labels, &BTreeMap::new()).is_ok())
    }
}

/// The applications of a namespace by name.
pub(crate) type Apps = BTreeMap<String, Arc<App>>;

/// The applications and gateways of a federation. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct Directory {
    pub(crate) namespaces: BTreeMap<String, Arc<Apps>>,
    /// The gateways by name.
    pub gateways: Arc<BTreeMap<String, Gateway>>,
    /// The namespaces that have their real names at each backend, by the name of its gateway.
    pub real_names: Arc<BTreeMap<String, Arc<RealNames>>>,
    /// The holder of each public host name and port: see [`crate::claims`].
    pub claims: Arc<BTreeMap<String, String>>,
    /// The gateways that sealed namespaces trust.
    pub sealed: Arc<Sealed>,
    /// The settings and proofs of the namespaces.
    pub tenants: Arc<Tenants>,
}

impl Directory {
    /// An application, if it exists.
    pub fn get(&self, key: &AppKey) -> Option<&Arc<App>> {
        self.namespaces.get(&key.namespace)?.get(&key.name)
    }

    /// Adds, replaces or removes an application. Returns whether that changes anything.
    pub fn set(&mut self, key: &AppKey, app: Option<App>) -> bool {
        if self.get(key).map(|known| &**known) == app.as_ref() {
            return false;
        }
        let apps = Arc::make_mut(self.namespaces.entry(key.namespace.clone()).or_default());
        match app {
            Some(app) => apps.insert(key.name.clone(), Arc::new(app)),
            None => apps.remove(&key.name),
        };
        if apps.is_empty() {
            self.namespaces.remove(&key.namespace);
        }
        true
    }

    /// All applications.
    pub fn apps(&self) -> impl Iterator<Item = (AppKey, &App)> {
        self.namespaces.iter().flat_map(|(namespace, apps)| {
            apps.iter()
                .map(move |(name, app)| (AppKey::new(namespace, name), &**app))
        })
    }

    /// The namespaces that the gateway `own` may serve. Sealed ones must trust it.
    pub(crate) fn served_by<'a>(
        &'a self,
        own: &'a str,
    ) -> impl Iterator<Item = (&'a String, &'a Arc<Apps>)> {
        self.namespaces.iter().filter(move |(namespace, _)| {
            (self.sealed.get(*namespace)).is_none_or(|trusted| trusted.contains_key(own))
        })
    }

    /// The zones that gateways are configured with. There are two while operators change the zone.
    pub fn zones(&self) -> BTreeSet<String> {
        let gateways = self.gateways.values();
        gateways
            .filter_map(|gateway| gateway.announcement.zone.clone())
            .collect()
    }

    /// The gateway of a backend, unless it is silent.
    pub(crate) fn working(&self, name: &str) -> Option<&Gateway> {
        self.gateways.get(name).filter(|gateway| !gateway.is_silent)
    }
}
