//! The controller of keyrings. One holder of each key gives it to the allowed sites, takes it from
//! the others, and encrypts what is stored in the clear. The shard's leader deletes unused keys.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, ensure};
use krake_consensus::command::{COMMAND_BYTES_MAX, OPERATIONS_MAX};
use krake_consensus::{Batch, Change, Entry, Expect, Operation};
use krake_model::plain::{APP, app_of};
use krake_model::{AppKey, GroupId, Revision};
use krake_node_catalog::catalog::put;
use krake_node_catalog::clock::now;
use krake_node_catalog::controller::{self, Queue, Reconciler, Requeue};
use krake_node_catalog::{frozen, records};
use krake_node_federation::federation::{Federation, key_owner};
use krake_seal::encryption::{Cipher, readable};
use krake_seal::keyring::{Keyring, Sites};
use krake_spec::residency::Residency;
use krake_workload::encrypted::Known;
use parking_lot::Mutex;
use tokio::time::Instant;
use tracing::info;

use super::holder::keyring_for;
use super::{all_records, constraints, has_readable, known, may_have_secrets};
use super::{recipients, recovery_key, services_of, users};
use crate::stored;

/// How long no record of an application must have changed, and the longest wait for that.
const QUIET: Duration = Duration::from_millis(100);
const WAIT_MAX: Duration = Duration::from_millis(500);
/// The pause after a look at an application. Each status of its Jobs asks for the next one.
const REST: Duration = Duration::from_millis(200);
/// How long a new key waits for the write that has asked for it.
const UNUSED_TIME: Duration = Duration::from_secs(30);
/// The bytes of a command that are left to the keyring.
const KEYRING_BYTES: usize = 256 * 1024;

const SECRETS: &str = "objects/core/secrets/";
const SERVICES: &str = "objects/core/services/";

/// The revisions of the records that needed no change, with the names that were known then.
type Checked = (Arc<Known>, BTreeSet<(String, Revision)>);

struct Keeper {
    federation: Federation,
    queue: Queue<AppKey>,
    checked: Mutex<BTreeMap<AppKey, Checked>>,
    /// By namespace, if this node has checked one of its applications lately.
    known: Mutex<BTreeMap<String, Arc<Known>>>,
}

/// Starts the controller.
pub fn start(federation: &Federation) {
    let keeper = Arc::new(Keeper {
        federation: federation.clone(),
        queue: Queue::default(),
        checked: Mutex::default(),
        known: Mutex::default(),
    });
    controller::start(&federation.catalog, &keeper);
}

/// Whether a record may be that of an application which needs a key.
fn may_need_key(app: &AppKey, entry: &Entry) -> bool {
    app.name == APP || may_have_secrets(entry)
}

/// Whether a change adds or removes a Service.
fn changes_services(change: &Change) -> bool {
    let (key, versions) = (&change.key, [&change.previous, &change.entry]);
    if key.starts_with(SERVICES) {
        return versions.iter().any(|version| version.is_none());
    }
    let names = |version: &Option<Entry>| version.as_ref().map(|entry| services_of(key, entry));
    key.starts_with(records::APPLICATIONS)
        && names(versions[0]).unwrap_or_default() != names(versions[1]).unwrap_or_default()
}

impl Reconciler for Keeper {
    type Key = AppKey;
    const NAME: &str = "keeper";
    const PREFIXES: &[&str] = &[
        records::APPLICATIONS,
        records::ASSIGN,
        records::KEYS,
        records::RECOVERY_KEY,
        SECRETS,
        SERVICES,
        "bundles/",
        "namespaces/",
        "sites/",
    ];
    const AT_ONCE: usize = 4;
    /// Another node takes over in this time, if the acting one has fallen silent.
    const RESYNC: Option<Duration> = Some(Duration::from_secs(20));

    fn queue(&self) -> &Queue<AppKey> {
        &self.queue
    }

    fn resync(&self, _: &[GroupId]) {
        let catalog = &self.federation.catalog;
        if catalog.entry(&records::recovery_key()).is_none() {
            return;
        }
        self.known.lock().clear();
        for group in catalog.shard_groups() {
            let keys = catalog.list(group, records::KEYS).into_iter();
            keys.filter_map(|(key, _)| records::app_of_key(&key))
                .for_each(|app| self.enqueue(app));
            for (key, entry) in catalog.list(group, records::APPLICATIONS) {
                let app = records::app_of_key(&key).filter(|app| !app.is_job());
                app.into_iter()
                    .filter(|app| may_need_key(app, &entry))
                    .for_each(|app| self.enqueue(app));
            }
        }
    }

    fn changed(&self, batch: &Batch) {
        if batch.group == GroupId::META {
            return self.resync(&[]);
        }
        let catalog = &self.federation.catalog;
        let mut namespaces = BTreeSet::new();
        for change in batch.changes.iter() {
            let (key, namespace) = (&change.key, records::object_names(&change.key).0);
            let of_record = records::app_of_key(key).filter(|_| !key.starts_with(records::OBJECTS));
            let app = of_record.or_else(|| key.starts_with(SECRETS).then(|| app_of(&namespace)));
            // Values may name the Services of any application of their namespace.
            if self.known.lock().contains_key(&namespace) && changes_services(change) {
                self.known.lock().remove(&namespace);
                namespaces.insert(namespace);
            }
            let Some(app) = app else { continue };
            let (owner, entry) = (key_owner(&app), change.entry.as_ref());
            if catalog.entry(&records::keyring_key(&owner)).is_some()
                || entry.is_some_and(|entry| may_need_key(&app, entry))
            {
                self.enqueue(owner);
            }
        }
        let checked = self.checked.lock();
        let named = checked
            .keys()
            .filter(|app| namespaces.contains(&app.namespace));
        named.for_each(|app| self.enqueue(app.clone()));
    }

    async fn reconcile(&self, app: &AppKey) -> anyhow::Result<Requeue> {
        let after = self.sync(app).await?;
        Ok(Requeue { after, rest: REST })
    }
}

impl Keeper {
    fn enqueue(&self, app: AppKey) {
        self.queue.debounce(app, Instant::now(), QUIET, WAIT_MAX);
    }

    /// Whether this node is the first one that is heard: of the allowed holders, or else of all.
    fn acts(&self, holders: &Sites, allowed: &Sites) -> bool {
        let heard = self.federation.heard(holders);
        let first = heard.iter().find(|node| allowed.contains_key(node));
        first.or(heard.first()) == Some(&self.federation.own)
    }

    async fn sync(&self, app: &AppKey) -> anyhow::Result<Option<Duration>> {
        let (federation, key) = (&self.federation, records::keyring_key(app));
        let (catalog, group) = (&federation.catalog, federation.catalog.group_of(app));
        let Some(recovery) = recovery_key(federation, &app.namespace) else {
            return Ok(None);
        };
        // Read first: a keyring that is marked as unused admits no later write.
        let found = catalog.find(&key).map_err(anyhow::Error::msg)?;
        if catalog.entry(&records::app_key(app)).is_none() {
            self.checked.lock().remove(app);
            return match found.filter(|_| catalog.leads(group)) {
                Some((ring, entry)) => self.retire(app, ring, &entry).await,
                None => Ok(None),
            };
        }
        let residency = Residency::parse(constraints(catalog, app, None));
        if found.is_none() && residency.is_empty() {
            return Ok(None);
        }
        let allowed = federation.allowed_sites(&residency);
        if !self.acts(
            found.as_ref().map_or(&allowed, |(ring, _)| &ring.holders),
            &allowed,
        ) {
            self.checked.lock().remove(app);
            return Ok(None);
        }
        ensure!(
            frozen::stage_of_objects(catalog, &app.namespace).is_none(),
            "it is frozen"
        );
        let Some((ring, entry)) = found else {
            if has_readable(catalog, app) {
                keyring_for(federation, app, &residency).await?;
            }
            return Ok(None);
        };
        let to = recipients(federation, app, &residency, recovery)?;
        if let Some(next) = ring.next(app, &federation.seals.own.signer, &to, rand::random()) {
            let write = key.put(&next, Expect::Revision(entry.modified));
            catalog.propose(group, vec![write]).await?;
            let holders = itertools::join(BTreeSet::from_iter(next.holders.values()), ", ");
            info!(%app, holders, "the key of the Secrets has other holders");
            return Ok(None);
        }
        self.convert(app, ring, &entry).await.map(|()| None)
    }

    /// Writes one command of records that have to change. Its commit queues the application again.
    /// When none is left, it lets all nodes remove the earlier versions from their disks.
    async fn convert(&self, app: &AppKey, mut ring: Keyring, entry: &Entry) -> anyhow::Result<()> {
        let (federation, catalog) = (&self.federation, &self.federation.catalog);
        let keys = ring.open(app, &federation.seals.own.signer);
        let keys = keys.context("this node cannot open the key")?;
        let known = {
            let mut all = self.known.lock();
            let read = || Arc::new(known(catalog, &app.namespace, &[]));
            Arc::clone(all.entry(app.namespace.clone()).or_insert_with(read))
        };
        let before = self
            .checked
            .lock()
            .get(app)
            .filter(|it| it.0 == known)
            .cloned();
        let (before, mut checked) = (before.unwrap_or_default().1, BTreeSet::new());
        let cipher = Cipher {
            keys: &keys,
            application: &app.name,
            known: &known,
        };
        let (mut operations, mut bytes) = (Vec::<Operation>::new(), 0);
        for entries in all_records(catalog, app) {
            let versions = entries
                .iter()
                .map(|(key, entry)| (key.clone(), entry.modified));
            let versions = BTreeSet::from_iter(versions);
            if versions.is_subset(&before) {
                checked.extend(versions);
                continue;
            }
            let old = stored::parse(&entries)?;
            let mut new = old.clone();
            cipher.convert(&mut new).context("the cipher has failed")?;
            checked.extend(versions.into_iter().filter(|_| old == new));
            for ((key, entry), (old, new)) in entries.into_iter().zip(old.iter().zip(&new)) {
                let value = records::write(new);
                let fits = operations.len() + 1 < OPERATIONS_MAX
                    && bytes + value.len() + KEYRING_BYTES <= COMMAND_BYTES_MAX;
                if old != new && (fits || operations.is_empty()) {
                    ring.needs_purge |= !readable(old).is_empty();
                    bytes += key.len() + value.len();
                    operations.push(put(key, value, Expect::Revision(entry.modified)));
                }
            }
        }
        self.checked.lock().insert(app.clone(), (known, checked));
        let group = catalog.group_of(app);
        if operations.is_empty() {
            if !std::mem::take(&mut ring.needs_purge) {
                return Ok(());
            }
            operations.push(records::purge_key(group).put(&true, Expect::Any));
        }
        // The write of the keyring also tells the directory of traffic to read the notes again.
        ring.used_since.get_or_insert_with(now);
        operations.push(records::keyring_key(app).put(&ring, Expect::Revision(entry.modified)));
        catalog.propose(group, operations).await?;
        Ok(())
    }

    /// Deletes a key without an Application in two steps, so that no write gets in between.
    async fn retire(
        &self,
        app: &AppKey,
        mut ring: Keyring,
        entry: &Entry,
    ) -> anyhow::Result<Option<Duration>> {
        let (catalog, key) = (&self.federation.catalog, records::keyring_key(app));
        let is_used = !all_records(catalog, app).is_empty() || users(catalog, app).len() > 1;
        let is_new = (ring.used_since)
            .is_some_and(|since| Duration::from_millis(now().millis_since(since)) < UNUSED_TIME);
        if is_used || is_new {
            return Ok(Some(UNUSED_TIME));
        }
        let (group, same) = (catalog.group_of(app), Expect::Revision(entry.modified));
        let mut operations = vec![match ring.used_since.take() {
            Some(_) => key.put(&ring, same),
            None => key.delete(same),
        }];
        let purge = || records::purge_key(group).put(&true, Expect::Any);
        operations.extend(ring.needs_purge.then(purge));
        catalog.propose(group, operations).await?;
        Ok(None)
    }
}
