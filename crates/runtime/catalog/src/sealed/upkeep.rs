//! Compares what a holder has with the catalog. It takes newer seals and wholes, reports what does
//! not match, and writes its own records again for the holders that come later.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use krake_consensus::{Batch, Change, Expect};
use krake_model::backoff::Backoff;
use krake_model::{AppKey, GroupId};
use krake_seal::seal::Seal;
use tokio::time::Instant;

use super::{Found, Holding, Seals};
use crate::catalog::{Catalog, PATIENCE, put};
use crate::controller::{self, Queue, Reconciler, Requeue};
use crate::records::{self, APPLICATIONS, SEALS, WHOLES};

/// The shortest pause between two checks of a key. It bounds the work that a member can cause.
const PAUSE: Duration = Duration::from_secs(1);
/// How often everything is checked.
const INTERVAL: Duration = Duration::from_secs(60);

impl Holding {
    /// The applications of which this node or its replica knows.
    pub fn names(&self, catalog: &Catalog) -> BTreeSet<String> {
        let mut names = BTreeSet::from_iter(self.apps.lock().keys().cloned());
        for kind in [WHOLES, APPLICATIONS] {
            let prefix = format!("{kind}{}/", self.namespace);
            let groups = catalog.shard_groups().into_iter();
            let all = groups.flat_map(|group| catalog.list(group, &prefix));
            names.extend(all.map(|(key, _)| records::object_names(&key).1));
        }
        names
    }

    /// Takes the newest wholes, also of the holders that the recovery key or this node has just
    /// replaced. Once a holder is removed, nothing new counts that it has signed.
    pub async fn gather(&self, catalog: &Catalog) -> anyhow::Result<()> {
        let groups = catalog.shard_groups();
        catalog.catch_up(&groups).await?;
        let mut replaced = self.held().seal.replaced();
        replaced.extend(self.held().seal.predecessor(&self.own.signer.id()));
        for name in self.names(catalog) {
            let app = AppKey::new(&self.namespace, &name);
            if let (None, Some(entry)) = self.known(catalog, &app) {
                self.learn(&name, &entry.value, |signer| replaced.contains(signer));
            }
            self.save(&name, |_| ()).await?;
        }
        Ok(())
    }

    /// Signs the wholes of removed holders again. A later holder would not take them.
    pub async fn renew(&self, catalog: &Catalog) -> anyhow::Result<()> {
        for name in self.names(catalog) {
            self.check(catalog, &AppKey::new(&self.namespace, name))
                .await?;
        }
        Ok(())
    }

    /// Writes this node's seal to the catalog.
    pub async fn publish(&self, catalog: &Catalog) -> anyhow::Result<()> {
        let key = records::seal_key(&self.namespace);
        let seen = catalog.get(GroupId::META, &key).map(|entry| entry.modified);
        if !self.follow(catalog).await {
            let record = records::write(self.held().seal.signed());
            let write = put(key, record, seen.map_or(Expect::Absent, Expect::Revision));
            (catalog.propose(GroupId::META, vec![write])).await?;
        }
        Ok(())
    }

    async fn check_seal(&self, catalog: &Catalog) -> anyhow::Result<()> {
        // A change is on this node's disk before the catalog has it.
        let _changing = self.changing.lock().await;
        let held = self.held();
        if held
            .seal
            .tokens()
            .keys()
            .any(|hash| held.token(hash).is_none())
        {
            // This revocation is stored only in this node's file.
            self.take(&held.seal, None).await?;
        }
        if self.follow(catalog).await || self.held().keys.is_none() {
            return Ok(());
        }
        (catalog.catch_up(&[GroupId::META])).await?;
        if !self.follow(catalog).await && !self.is_only_behind(catalog) {
            self.report("the catalog's record of the seal, which is missing or differs");
        }
        self.publish(catalog).await
    }

    /// Whether the catalog has a version of this seal that lacks a change, as it does for a moment
    /// after each one, and after a partition. A seal has none before its first holder has taken it.
    fn is_only_behind(&self, catalog: &Catalog) -> bool {
        let held = self.held();
        match super::recorded(catalog, &self.namespace) {
            Some(signed) => Seal::read(signed)
                .is_some_and(|seal| held.seal.follows(&seal) || held.seal.trusts(&seal, None)),
            None => held.since.is_some_and(|since| since.elapsed() < PATIENCE),
        }
    }

    /// Whether the catalog has the known whole, and a present holder has signed it.
    fn is_published(&self, catalog: &Catalog, app: &AppKey) -> bool {
        let (known, entry) = self.known(catalog, app);
        known.is_none_or(|known| {
            entry.is_some_and(|entry| entry.value == known.record)
                && self.held().seal.has(&known.signer)
        })
    }

    async fn check(&self, catalog: &Catalog, app: &AppKey) -> anyhow::Result<()> {
        let key = records::app_key(app);
        let is_unsigned = || {
            let found = self.view(catalog, app, |view| view.find(&key));
            matches!(found, Found::Unsigned(_))
        };
        let is_ahead = || {
            let apps = self.apps.lock();
            apps.get(&app.name).is_some_and(|app| app.ahead.is_some())
        };
        if is_unsigned() || !self.is_published(catalog, app) || is_ahead() {
            self.catch_up(catalog, app).await?;
            if is_unsigned() {
                self.report_object(&key);
            }
        }
        self.save(&app.name, |_| ()).await?;
        if self.is_published(catalog, app) {
            return Ok(());
        }
        let _turn = self.turn(app, Instant::now() + PATIENCE).await?;
        if let (Some(known), entry) = self.known(catalog, app)
            && entry.is_none_or(|entry| entry.value != known.record)
        {
            let name = &app.name;
            self.report(format_args!("an old or invalid index of {name}"));
        }
        let (_, write) = self.sign(self.next(catalog, app)?);
        let (group, command) = (catalog.group_of(app), vec![write]);
        catalog.propose(group, command).await?;
        Ok(())
    }
}

/// Its keys are applications. One without a name stands for the seal of its namespace.
struct Upkeep {
    seals: Arc<Seals>,
    catalog: Catalog,
    queue: Queue<AppKey>,
}

/// Starts the controller.
pub fn start(seals: &Arc<Seals>, catalog: &Catalog) {
    let upkeep = Upkeep {
        seals: Arc::clone(seals),
        catalog: catalog.clone(),
        queue: Queue::new(Backoff::new(PAUSE, INTERVAL)),
    };
    controller::start(catalog, &Arc::new(upkeep));
}

impl Reconciler for Upkeep {
    type Key = AppKey;
    const NAME: &str = "seals";
    const PREFIXES: &[&str] = &[SEALS, WHOLES, APPLICATIONS];
    const RESYNC: Option<Duration> = Some(INTERVAL);

    fn queue(&self) -> &Queue<Self::Key> {
        &self.queue
    }

    fn resync(&self, _: &[GroupId]) {
        for holding in self.seals.all() {
            self.queue.add(AppKey::new(&holding.namespace, ""));
        }
    }

    fn changed(&self, batch: &Batch) {
        for Change { key, .. } in batch.changes.iter().filter(|_| !self.seals.is_empty()) {
            let is_of_app = key.starts_with(WHOLES) || key.starts_with(APPLICATIONS);
            let seal = key.strip_prefix(SEALS).map(|name| AppKey::new(name, ""));
            let app = seal.or_else(|| records::app_of_key(key).filter(|_| is_of_app));
            self.queue
                .extend(app.filter(|app| self.seals.get(&app.namespace).is_some()));
        }
    }

    async fn triggers(&self) {
        self.seals.on_changes(|| self.resync(&[])).await;
    }

    async fn reconcile(&self, app: &AppKey) -> anyhow::Result<Requeue> {
        match self.seals.get(&app.namespace) {
            Some(holding) if app.name.is_empty() => {
                for name in holding
                    .names(&self.catalog)
                    .into_iter()
                    .filter(|name| !name.is_empty())
                {
                    self.queue.add(AppKey::new(&app.namespace, name));
                }
                holding.check_seal(&self.catalog).await?;
            }
            Some(holding) if holding.held().keys.is_some() => {
                holding.check(&self.catalog, app).await?
            }
            _ => {}
        }
        Ok(Requeue {
            after: None,
            rest: PAUSE,
        })
    }
}
