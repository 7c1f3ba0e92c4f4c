//! The sealed namespaces that this node holds. [`krake_seal`] has the rules.
//!
//! A holder keeps each seal in its data directory, and takes from the catalog only what is signed.

mod files;
mod holding;
mod upkeep;
mod verified;
mod writing;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use krake_model::{AppKey, AppUid};
use krake_seal::seal::{Holders, Seal};
use krake_seal::signed::{Signed, Signer};
use krake_spec::ResolvedPolicy;
use krake_spec::constraint::Constraint;
use parking_lot::RwLock;
use tokio::sync::watch;

use crate::catalog::Catalog;
use crate::records;

pub use self::holding::{Found, Holding, View};
pub use self::upkeep::start;
pub use self::verified::{Refusal, Verified};

/// The most namespaces that a node holds. Any member can bring it one.
const HELD_MAX: usize = 1000;

/// What all holdings of a node share.
#[derive(Debug)]
pub struct Own {
    /// The node's key.
    pub signer: Signer,
    /// Tells that a seal has changed.
    changed: watch::Sender<()>,
}

/// The labels of each backend with those of its site, from the node's configuration.
pub type Labels = BTreeMap<String, BTreeMap<String, String>>;

/// The seals on this node's disk.
#[derive(Debug)]
pub struct Seals {
    /// What all holdings share.
    pub own: Arc<Own>,
    /// They decide which overrides a copy gets.
    pub labels: Labels,
    directory: PathBuf,
    held: RwLock<BTreeMap<String, Arc<Holding>>>,
    /// Held while a namespace is added.
    pub adding: tokio::sync::Mutex<()>,
}

impl Seals {
    /// Reads the seals in a data directory.
    ///
    /// # Errors
    /// When one cannot be read. Without it, the node would trust the catalog again.
    pub fn open(data: &Path, seed: &[u8; 32], labels: Labels) -> anyhow::Result<Self> {
        let own = Arc::new(Own {
            signer: Signer::new(seed),
            changed: watch::Sender::new(()),
        });
        let (directory, mut held) = (data.join("seals"), BTreeMap::new());
        for place in files::namespaces(&directory)? {
            let holding = Holding::read(&own, place)?;
            held.insert(holding.namespace.clone(), Arc::new(holding));
        }
        Ok(Self {
            own,
            labels,
            directory,
            held: RwLock::new(held),
            adding: tokio::sync::Mutex::default(),
        })
    }

    /// The holding of a namespace. A removed holder keeps it, and so still guards its volumes.
    pub fn get(&self, namespace: &str) -> Option<Arc<Holding>> {
        self.held.read().get(namespace).cloned()
    }

    /// All holdings.
    pub fn all(&self) -> Vec<Arc<Holding>> {
        self.held.read().values().cloned().collect()
    }

    /// Whether this node holds no namespace.
    pub fn is_empty(&self) -> bool {
        self.held.read().is_empty()
    }

    /// Notifies about new and changed seals.
    pub fn changes(&self) -> watch::Receiver<()> {
        self.own.changed.subscribe()
    }

    /// Calls `changed` now, and after each such change. Never returns.
    pub async fn on_changes(&self, changed: impl Fn()) {
        let mut changes = self.changes();
        changes.mark_changed();
        while changes.changed().await.is_ok() {
            changed();
        }
    }

    /// Stores the seal of a namespace that this node does not hold yet.
    pub async fn add(&self, seal: Seal) -> anyhow::Result<Arc<Holding>> {
        anyhow::ensure!(
            self.held.read().len() < HELD_MAX,
            "a site holds at most {HELD_MAX} sealed namespaces"
        );
        let place = self.directory.join(seal.namespace());
        let holding = Arc::new(Holding::create(&self.own, place, seal).await?);
        (self.held.write()).insert(holding.namespace.clone(), Arc::clone(&holding));
        self.own.changed.send_replace(());
        Ok(holding)
    }

    /// The holders of a namespace, if it is sealed. Other nodes know them only from the catalog.
    pub fn holders(&self, catalog: &Catalog, namespace: &str) -> Option<Holders> {
        match self.get(namespace) {
            Some(holding) => Some(holding.held().seal.holders().clone()),
            None => Seal::claimed_holders(&recorded(catalog, namespace)?),
        }
    }

    /// The names of those holders. Empty if the namespace is not sealed.
    pub fn sites(&self, catalog: &Catalog, namespace: &str) -> Vec<String> {
        let holders = self.holders(catalog, namespace);
        holders.unwrap_or_default().into_keys().collect()
    }

    /// The sealed application with this identity. Backends know copies by it, so no other
    /// application may use it.
    pub fn app_of(&self, uid: AppUid) -> Option<AppKey> {
        self.held.read().values().find_map(|one| one.app_of(uid))
    }

    /// What holders have refused lately, each with what to do.
    pub fn findings(&self, site: &str) -> Vec<(String, String)> {
        let all = self.all().into_iter().flat_map(|one| one.reports());
        let help = "unless an administrator has deleted something or restored a backup, a member runs a changed program: see docs/trust.md";
        all.map(|what| (format!("{site} has refused {what}"), help.to_owned()))
            .collect()
    }
}

/// The record of a seal in this node's replica.
pub fn recorded(catalog: &Catalog, namespace: &str) -> Option<Signed> {
    let entry = catalog.entry(&records::seal_key(namespace))?;
    serde_json::from_slice(&entry.value).ok()
}

/// Allows only these holders, if there are any. That spares refusals: the holders enforce it.
pub fn confine(policy: &mut ResolvedPolicy, sites: Vec<String>) {
    policy
        .require
        .extend((!sites.is_empty()).then(|| Constraint::Label {
            key: "site".to_owned(),
            wanted: true,
            values: sites,
        }));
}
