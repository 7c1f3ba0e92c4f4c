//! Compares what a holder has with the catalog. It takes newer seals and wholes, reports what does
//! not match, and writes its own records again for the holders that come later.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use krake_consensus::{Batch, Expect};
use krake_model::{AppKey, GroupId};
use tokio::sync::broadcast::error::RecvError;
use tokio::time::Instant;
use tracing::debug;

use super::{Found, Holding, Seals};
use crate::catalog::{Catalog, PATIENCE, put};
use crate::records::{self, SEALS, WHOLES};

const APPLICATIONS: &str = "applications/";
/// The shortest pause between two looks. It bounds the work that a member can cause.
const PAUSE: Duration = Duration::from_secs(1);
/// How often everything is looked at.
const INTERVAL: Duration = Duration::from_secs(60);

impl Holding {
    /// The applications of which this node or its replica knows.
    fn names(&self, catalog: &Catalog) -> BTreeSet<String> {
        let mut names = BTreeSet::from_iter(self.apps.lock().keys().cloned());
        for kind in [WHOLES, APPLICATIONS] {
            let prefix = format!("{kind}{}/", self.namespace);
            let groups = catalog.shard_groups().into_iter();
            let all = groups.flat_map(|group| catalog.list(group, &prefix));
            names.extend(all.map(|(key, _)| records::object_names(&key).1));
        }
        names
    }

    /// Takes the newest wholes, also of the holders that the recovery key has just replaced. Once a
    /// holder is removed, nothing new counts that it has signed.
    pub(crate) async fn gather(&self, catalog: &Catalog) -> anyhow::Result<()> {
        let groups = catalog.shard_groups();
        catalog.catch_up(&groups).await?;
        let replaced = self.held().seal.replaced();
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
    pub(crate) async fn renew(&self, catalog: &Catalog) -> anyhow::Result<()> {
        for name in self.names(catalog) {
            self.check(catalog, &AppKey::new(&self.namespace, name))
                .await?;
        }
        Ok(())
    }

    /// Writes this node's seal to the catalog.
    pub(crate) async fn publish(&self, catalog: &Catalog) -> anyhow::Result<()> {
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
        if self.follow(catalog).await || self.held().keys.is_none() {
            return Ok(());
        }
        (catalog.catch_up(&[GroupId::META])).await?;
        if !self.follow(catalog).await && !self.is_just_changed(catalog) {
            self.report("the catalog's record of the seal, which is missing or differs");
        }
        self.publish(catalog).await
    }

    /// Whether the catalog has an earlier version of this seal, as it does for a moment after each
    /// change. A seal has none before its first holder has taken it.
    fn is_just_changed(&self, catalog: &Catalog) -> bool {
        let held = self.held();
        let recorded = super::recorded(catalog, &self.namespace);
        let is_earlier = |signed| {
            krake_seal::seal::Seal::read(signed).is_some_and(|seal| held.seal.follows(&seal, None))
        };
        held.since.is_some_and(|since| since.elapsed() < PATIENCE)
            && recorded.is_none_or(is_earlier)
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
            self.report(format_args!(
                "the catalog's whole of {name}, which is missing, older or not signed"
            ));
        }
        let (_, write) = self.sign(self.next(catalog, app)?);
        let (group, command) = (catalog.group_of(app), vec![write]);
        catalog.propose(group, command).await?;
        Ok(())
    }
}

/// What has changed in the namespaces that this node holds.
#[derive(Default)]
struct Changed {
    all: bool,
    apps: BTreeSet<AppKey>,
}

impl Changed {
    fn add(&mut self, seals: &Seals, round: &[Batch]) {
        for batch in round.iter().filter(|_| !seals.is_empty()) {
            self.all |= batch.reset || batch.touches(SEALS);
            let keys = batch.changes.iter().map(|change| &change.key);
            let keys = keys.filter(|key| key.starts_with(WHOLES) || key.starts_with(APPLICATIONS));
            let apps = keys.filter_map(|key| records::app_of_key(key));
            self.apps
                .extend(apps.filter(|app| seals.get(&app.namespace).is_some()));
        }
    }
}

async fn look(seals: &Seals, catalog: &Catalog, mut changed: Changed) {
    for holding in seals.all().into_iter().filter(|_| changed.all) {
        if let Err(error) = holding.check_seal(catalog).await {
            debug!(namespace = holding.namespace, %error, "the seal is checked later");
        }
        let names = holding.names(catalog).into_iter();
        (changed.apps).extend(names.map(|name| AppKey::new(&holding.namespace, name)));
    }
    for app in changed.apps {
        if let Some(holding) = seals.get(&app.namespace)
            && holding.held().keys.is_some()
            && let Err(error) = holding.check(catalog, &app).await
        {
            debug!(%app, %error, "the whole is checked later");
        }
    }
}

/// Runs until the program ends.
pub(crate) async fn keep(seals: Arc<Seals>, catalog: Catalog) {
    let mut rounds = catalog.watch(&[SEALS, WHOLES, APPLICATIONS]);
    let (mut own, mut resync) = (seals.changes(), tokio::time::interval(INTERVAL));
    let (mut changed, mut due) = (Changed::default(), Instant::now());
    loop {
        tokio::select! {
            round = rounds.recv() => match round {
                Ok(round) => changed.add(&seals, &round),
                Err(RecvError::Lagged(_)) => changed.all = true,
                Err(RecvError::Closed) => return,
            },
            _ = own.changed() => changed.all = true,
            _ = resync.tick() => changed.all = true,
            () = tokio::time::sleep_until(due), if changed.all || !changed.apps.is_empty() => {
                look(&seals, &catalog, std::mem::take(&mut changed)).await;
                due = Instant::now() + PAUSE;
            }
        }
    }
}
