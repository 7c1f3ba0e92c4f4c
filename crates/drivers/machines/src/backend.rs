//! [`Machines`]: a platform behind the driver interface.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};

use async_trait::async_trait;
use krake_driver::{Backend, BackendError, Capabilities, Closing, Inventory, Tenancy};
use krake_model::{AppUid, FederationId, Resources};
use krake_workload::machines::{API_VERSION, IMAGE_PREFIX, MACHINE, STACK};
use parking_lot::Mutex;
use tokio::sync::{OnceCell, OwnedMutexGuard};

use crate::cache::{Cache, Entry};
use crate::judge::Marked;
use crate::platform::Platform;

/// The site that uses a backend.
#[derive(Debug, Clone)]
pub struct Site {
    /// Its federation.
    pub federation: FederationId,
    /// Its name.
    pub name: String,
    /// The name of the backend.
    pub backend: String,
    /// The namespaces whose applications it admits. An empty list admits all.
    pub namespaces: Vec<String>,
}

impl Site {
    /// The beginning of the names of this backend's units. Other sites may share its project.
    pub fn prefix(&self) -> String {
        let own = format!("{}/{}/{}", self.federation, self.name, self.backend);
        format!("krake-{}-", &blake3::hash(own.as_bytes()).to_hex()[..8])
    }

    /// The beginning of the names of the units that were created for an application.
    pub(crate) fn stem(&self, uid: AppUid) -> String {
        format!(
            "{}{}-",
            self.prefix(),
            &blake3::hash(uid.as_uuid().as_bytes()).to_hex()[..10]
        )
    }
}

/// A backend that runs virtual machines.
pub struct Machines {
    pub(crate) site: Site,
    pub(crate) cache: Arc<Cache>,
    pub(crate) tenancy: Mutex<Arc<Tenancy>>,
    identity: OnceCell<String>,
    /// The room that workloads take, with the flavours of the backend, by their manifests.
    pub(crate) sizes: Mutex<BTreeMap<String, Resources>>,
    /// The contents of the builds whose marks lack them. A node applies each copy when it starts.
    pub(crate) contents: Mutex<BTreeMap<String, String>>,
    turns: Mutex<BTreeMap<String, Weak<tokio::sync::Mutex<()>>>>,
}

impl std::fmt::Debug for Machines {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Machines")
            .field("site", &self.site)
            .finish_non_exhaustive()
    }
}

pub(crate) fn copy_of(units: &BTreeMap<String, Entry>, uid: AppUid) -> Option<Marked<'_>> {
    units
        .values()
        .filter_map(Entry::copy)
        .find(|copy| copy.mark.uid == uid)
}

impl Machines {
    /// Starts to follow a platform. It must be called in a Tokio runtime.
    pub fn new(platform: impl Platform, site: Site) -> Self {
        Self {
            cache: Cache::follow(Arc::new(platform), site.prefix()),
            site,
            tenancy: Mutex::default(),
            identity: OnceCell::new(),
            sizes: Mutex::default(),
            contents: Mutex::default(),
            turns: Mutex::default(),
        }
    }

    /// Waits until no other call works on a unit.
    pub(crate) async fn turn(&self, name: &str) -> OwnedMutexGuard<()> {
        let turn = {
            let mut turns = self.turns.lock();
            turns.retain(|_, turn| turn.strong_count() > 0);
            let turn = turns.get(name).and_then(Weak::upgrade).unwrap_or_default();
            turns.insert(name.to_owned(), Arc::downgrade(&turn));
            turn
        };
        turn.lock_owned().await
    }
}

#[async_trait]
impl Backend for Machines {
    fn kind(&self) -> &'static str {
        self.cache.platform.kind()
    }

    fn capabilities(&self) -> Capabilities {
        Capabilities {
            logs: self.cache.platform.has_console(),
            ..Capabilities::default()
        }
    }

    async fn identity(&self) -> Result<Option<String>, BackendError> {
        let identity = self
            .identity
            .get_or_try_init(|| self.cache.platform.identity())
            .await?;
        Ok(Some(identity.clone()))
    }

    async fn inventory(&self) -> Result<Inventory, BackendError> {
        let room = self.cache.platform.room().await?;
        self.cache.look(|_| ()).await?;
        let kinds = [MACHINE]
            .into_iter()
            .chain(room.takes_stacks.then_some(STACK));
        let kinds = kinds.map(|kind| format!("{API_VERSION}/{kind}"));
        let kinds: BTreeSet<String> = kinds
            .chain(
                room.images
                    .iter()
                    .map(|image| format!("{IMAGE_PREFIX}{image}")),
            )
            .collect();
        let (total, free, largest) = (room.total, room.free, room.largest);
        Ok(Inventory {
            total,
            free,
            largest,
            kinds: kinds.into_iter().collect(),
            ..Inventory::default()
        })
    }

    async fn ping(&self) -> bool {
        self.cache.look(|_| ()).await.is_ok()
    }

    async fn problems(&self) -> Vec<String> {
        let (platform, closes) = (&self.cache.platform, self.tenancy.lock().closes);
        let choice = platform.why_guests_choose().filter(|_| closes);
        let mut problems = platform.problems().await;
        problems.extend(
            choice.map(|why| format!("it takes no new machines of closed namespaces: {why}")),
        );
        problems
    }

    fn note_tenancy(&self, tenancy: Arc<Tenancy>) {
        *self.tenancy.lock() = tenancy;
    }

    async fn confine(&self) -> Result<(), BackendError> {
        self.confine_all().await
    }

    async fn confinement_changed(&self) {
        self.cache.readdressed.notified().await;
    }

    async fn closing(&self) -> Result<Closing, BackendError> {
        self.cache.look(|units| self.closing_of(units)).await
    }
}
