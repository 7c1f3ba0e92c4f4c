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
use krake_seal::custody::Custody;
use krake_seal::recovery::{Mark, accept_command};
use krake_seal::seal::{Holders, Seal};
use krake_seal::signed::{Signed, Signer};
use parking_lot::RwLock;
use tokio::sync::watch;

use crate::catalog::Catalog;
use crate::records;

pub use self::holding::{Found, Holding, View, title_of};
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
    /// The marks in each backend, of the namespaces that this node did not hold when it read them.
    marks: RwLock<BTreeMap<String, Vec<Mark>>>,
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
            marks: RwLock::default(),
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
    pub async fn add(
        &self,
        catalog: &Catalog,
        seal: Seal,
        custody: BTreeMap<String, Custody>,
    ) -> anyhow::Result<Arc<Holding>> {
        anyhow::ensure!(
            self.held.read().len() < HELD_MAX,
            "a site holds at most {HELD_MAX} sealed namespaces"
        );
        let place = self.directory.join(seal.namespace());
        let holding = Arc::new(Holding::create(&self.own, place, seal, custody).await?);
        // Without a quorum, it learns the indexes when another holder has signed them again.
        if holding.held().seal.step() > 1 {
            let _ = holding.gather(catalog).await;
        }
        (self.held.write()).insert(holding.namespace.clone(), Arc::clone(&holding));
        self.own.changed.send_replace(());
        Ok(holding)
    }

    /// Notes the marks that a backend has of namespaces that this node does not hold.
    pub fn note_marks(&self, backend: &str, marks: Vec<Mark>) {
        let count = marks.len();
        let before = self.marks.write().insert(backend.to_owned(), marks);
        if before.unwrap_or_default().len() != count {
            self.own.changed.send_replace(());
        }
    }

    /// The marks of the seals that this node has lost.
    pub fn lost(&self) -> Vec<Mark> {
        let marks = self.marks.read();
        let all = marks.values().flatten();
        all.filter(|mark| self.get(mark.seal.namespace()).is_none())
            .cloned()
            .collect()
    }

    /// The mark of a namespace, if this node has lost its seal.
    pub fn mark(&self, namespace: &str) -> Option<Mark> {
        let marks = self.marks.read();
        let found = marks
            .values()
            .flatten()
            .find(|mark| mark.seal.namespace() == namespace);
        found.filter(|_| self.get(namespace).is_none()).cloned()
    }

    /// The holders of a namespace, if it is sealed. Other nodes know them only from the catalog.
    pub fn holders(&self, catalog: &Catalog, namespace: &str) -> Option<Holders> {
        match self.get(namespace) {
            Some(holding) => Some(holding.held().seal.holders().clone()),
            None => recorded(catalog, namespace)
                .and_then(|signed| Seal::claimed_holders(&signed))
                .or_else(|| Some(self.mark(namespace)?.seal.holders().clone())),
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
        let of = |holding: Arc<Holding>| {
            let help = format!(
                "after a restore, or a deletion by an administrator, an admin of the namespace runs {}, which also ends this finding. Without such a cause, a member may run a changed binary: see docs/trust.md",
                accept_command(&holding.namespace)
            );
            let (namespace, what) = (&holding.namespace, holding.reports()?);
            Some((
                format!("{site} has refused in the sealed namespace {namespace}: {what}"),
                help,
            ))
        };
        self.all().into_iter().filter_map(of).collect()
    }
}

/// The record of a seal in this node's replica.
pub fn recorded(catalog: &Catalog, namespace: &str) -> Option<Signed> {
    let entry = catalog.entry(&records::seal_key(namespace))?;
    serde_json::from_slice(&entry.value).ok()
}
