//! The applications and gateways of a federation, as far as traffic depends on them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use krake_model::application::{CopyRole, CopyState};
use krake_model::several::SlotNumber;
use krake_model::{AppKey, AppUid, ApplicationSpec};
use krake_placement::constraint::{self, Constraint};
use krake_placement::definitions::Definitions;
use krake_placement::expose::{Entrance, entrances};
use krake_workload::services::{self, Policy, Service};

use crate::routes::{Announcement, Several};
use crate::serving;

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
}

/// The copy of an application at a backend.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Located {
    /// The name that the backend's gateway has or would have.
    pub gateway: String,
    /// The purpose of the copy.
    pub role: CopyRole,
    /// Its state.
    pub state: CopyState,
    /// Which of the application's sites it stands for.
    pub slot: SlotNumber,
}

/// An application.
#[derive(Clone, Debug, PartialEq)]
pub struct App {
    /// Its identity.
    pub uid: AppUid,
    /// The generation of its spec.
    pub generation: i64,
    /// When it was created. Of two applications that expose one name, the older one has it.
    pub(crate) created: String,
    pub(crate) services: Vec<Service>,
    pub(crate) policies: Vec<Policy>,
    /// The hosts that its manifests name, without its own Services.
    pub(crate) named: BTreeSet<String>,
    /// The Services that its Ingresses lead to.
    pub(crate) routed: BTreeSet<String>,
    /// The hosts of its Ingresses, exposed or not.
    pub(crate) ingress_hosts: BTreeSet<String>,
    pub(crate) entrances: Vec<Entrance>,
    /// Its constraints on labels, if it is exposed.
    pub(crate) require: Vec<Constraint>,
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
    /// Reads an application that has no copies.
    pub fn new(
        (key, uid, generation): (&AppKey, AppUid, i64),
        created: &str,
        spec: &ApplicationSpec,
        definitions: &Definitions,
    ) -> Self {
        let manifests = &spec.source.manifests;
        let services = services::services(manifests);
        let mut named = services::named_hosts(manifests, &key.namespace);
        let [ingress_hosts, routed] = services::ingress_ends(manifests);
        named.extend(routed.iter().cloned());
        named.retain(|host| services.iter().all(|own| own.name != *host));
        let placement = spec.placement.iter().filter(|_| !spec.expose.is_empty());
        let require = placement.flat_map(|placement| &placement.require);
        let require = require.filter_map(|text| constraint::parse(text, definitions).ok());
        Self {
            uid,
            generation,
            created: created.to_owned(),
            services,
            policies: services::policies(manifests),
            named,
            routed,
            ingress_hosts,
            entrances: entrances(spec).0,
            require: require
                .filter(|one| matches!(one, Constraint::Label { .. }))
                .collect(),
            backends: Vec::new(),
            serving: Vec::new(),
            proven: Vec::new(),
            several: None,
            active: Vec::new(),
        }
    }

    /// The application with these copies.
    #[must_use]
    pub fn with_copies(self, copies: &[Located]) -> Self {
        let name = |copy: &Located| copy.gateway.clone();
        let has_run = |copy: &Located| matches!(copy.state, CopyState::Ready | CopyState::Degraded);
        let active = copies.iter().filter(|copy| copy.role == CopyRole::Active);
        let (serving, several) = serving::order(copies);
        let proven = copies
            .iter()
            .filter(|copy| has_run(copy) || copy.role == CopyRole::Outgoing);
        Self {
            backends: copies.iter().map(name).collect(),
            serving,
            several,
            proven: proven.map(name).collect(),
            active: active.map(name).collect(),
            ..self
        }
    }

    /// The backends whose copies share its connections. Empty if it runs at one site.
    pub(crate) fn equals(&self) -> &[String] {
        &self.serving[..self.several.map_or(0, |several| several.equals)]
    }

    /// The host names of its user.
    pub fn hosts(&self) -> impl Iterator<Item = &String> {
        self.entrances.iter().flat_map(|entrance| &entrance.hosts)
    }

    /// Whether its constraints allow a gateway to carry its public traffic.
    pub(crate) fn allows(&self, gateway: &Gateway) -> bool {
        let mut require = self.require.iter();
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
    /// The holder of each public host name and port: see [`crate::claims`].
    pub claims: Arc<BTreeMap<String, String>>,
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
