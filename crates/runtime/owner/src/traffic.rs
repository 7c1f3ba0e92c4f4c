//! Keeps this node's directory of applications and gateways in line with its replica of the
//! catalog.

mod claims;
mod proofs;
mod reading;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use krake_consensus::{Batch, Change};
use krake_model::{AppKey, GroupId};
use krake_node_catalog::controller::{self, ALL, Queue, Reconciler, Requeue};
use krake_node_catalog::level;
use krake_node_catalog::records::{self, APPLICATIONS, ASSIGN, KEYS, WHOLES};
use krake_node_federation::federation::Federation;
use krake_seal::seal::Seal;
use krake_seal::signed::Purpose;
use krake_traffic::routes::Sealed;
use krake_traffic::{Directory, Gateway};
use parking_lot::Mutex;

use self::reading::read;
use crate::controller::Owner;

/// The shortest pause between two updates, in which further changes gather.
const PAUSE: Duration = Duration::from_millis(20);
/// The pause is at least this many times as long as the update took.
const DUTY: u32 = 5;
/// It is also this long for each application of the changed namespaces, up to [`GATHER_MAX`]. An
/// update walks all of them, which a burst would otherwise cause for every few changes.
const GATHER_EACH: Duration = Duration::from_micros(200);
const GATHER_MAX: Duration = Duration::from_millis(250);

struct Router {
    federation: Federation,
    owner: Owner,
    queue: Queue<&'static str>,
    changed: Mutex<Changed>,
    /// `None` before the first update, and after one has panicked. Everything is read again then.
    directory: Mutex<Option<Directory>>,
}

/// Starts the tasks, which run until the process ends.
pub fn start(federation: &Federation, owner: &Owner) {
    let router = Router {
        federation: federation.clone(),
        owner: owner.clone(),
        queue: Queue::default(),
        changed: Mutex::default(),
        directory: Mutex::default(),
    };
    controller::start(&federation.catalog, &Arc::new(router));
    let tasks = &federation.catalog.tasks;
    tasks.spawn("traffic::claims", claims::keep(federation.clone()));
    tasks.spawn("traffic::proofs", proofs::keep(federation.clone()));
}

/// What has to be read again.
#[derive(Default)]
struct Changed {
    all: bool,
    meta: bool,
    apps: BTreeSet<AppKey>,
    /// Those whose encrypted values may name other Services, although their generation is the same.
    noted: BTreeSet<AppKey>,
}

/// The gateways that the holders of each sealed namespace have signed for it.
fn trusted(federation: &Federation) -> Sealed {
    let (all, lost) = (federation.seals.all(), federation.seals.lost());
    if all.is_empty() && lost.is_empty() {
        return Sealed::new();
    }
    let mut gateways = federation.gateways();
    gateways.retain(|name, (target, Gateway { announcement, .. })| {
        let signature = announcement.signature.as_deref().unwrap_or_default();
        let statement = announcement.statement(name);
        let is_signed = Purpose::Gateway.verifies(&target.node, &statement, signature);
        for holding in all.iter().filter(|_| !is_signed) {
            if announcement.sealed.contains(&holding.namespace) {
                holding.report(format_args!(
                    "the gateway {name}, which its node has not signed. A node signs only a gateway that uses its socket"
                ));
            }
        }
        is_signed
    });
    let of = |seal: &Seal| {
        let own = gateways.iter().filter(|(_, (target, one))| {
            seal.has(&target.node) && one.announcement.sealed.contains(seal.namespace())
        });
        let own = own.map(|(name, (_, one))| (name.clone(), one.announcement.key.clone()));
        (seal.namespace().to_owned(), own.collect())
    };
    let held = all.iter().map(|holding| of(&holding.held().seal));
    held.chain(lost.iter().map(|mark| of(&mark.seal))).collect()
}

/// Reads what has changed. Returns the namespaces whose reach may be another one, or `None` if the
/// directory is the same.
fn update(
    federation: &Federation,
    directory: &mut Directory,
    mut changed: Changed,
) -> Option<BTreeSet<String>> {
    let (catalog, mut is_new) = (&federation.catalog, changed.all);
    if changed.all {
        changed.apps.extend(directory.apps().map(|(key, _)| key));
        for group in catalog.shard_groups() {
            changed.apps.extend(
                catalog
                    .list(group, APPLICATIONS)
                    .iter()
                    .filter_map(|(key, _)| records::app_of_key(key)),
            );
        }
    }
    if changed.all || changed.meta {
        let gateways = federation
            .gateways()
            .into_iter()
            .map(|(name, (_, gateway))| (name, gateway));
        let claims = catalog.read_all(&records::claims()).into_iter();
        let claims =
            claims.map(|(key, holder, _)| (key[records::CLAIMS.len()..].to_owned(), holder));
        let (gateways, claims): (BTreeMap<_, _>, BTreeMap<_, _>) =
            (gateways.collect(), claims.collect());
        is_new |= (&gateways, &claims) != (&*directory.gateways, &*directory.claims);
        (directory.gateways, directory.claims) = (Arc::new(gateways), Arc::new(claims));
        let real_names = federation.real_names();
        is_new |= real_names != *directory.real_names;
        directory.real_names = Arc::new(real_names);
        let tenants = federation.tenants();
        is_new |= tenants != *directory.tenants;
        let before = std::mem::replace(&mut directory.tenants, Arc::new(tenants));
        let sealed = trusted(federation);
        // What was read before a namespace was sealed is not signed.
        let is_fresh = |ns: &String| sealed.contains_key(ns) && !directory.sealed.contains_key(ns);
        let is_narrowed =
            |ns: &String| before.constraints.get(ns) != directory.tenants.constraints.get(ns);
        let outdated = directory
            .apps()
            .map(|(key, _)| key)
            .filter(|key| is_fresh(&key.namespace) || is_narrowed(&key.namespace));
        for key in Vec::from_iter(outdated) {
            directory.set(&key, None);
            changed.apps.insert(key);
        }
        is_new |= sealed != *directory.sealed;
        directory.sealed = Arc::new(sealed);
    }
    let (mut namespaces, mut partners) = (BTreeSet::new(), BTreeSet::new());
    for key in changed.apps {
        let known = directory.get(&key).cloned();
        let valid = known.as_deref().filter(|_| !changed.noted.contains(&key));
        let context = (federation, &*directory.tenants);
        let app = federation.application(&key, |it| read(context, &key, it, valid));
        if directory.set(&key, app) {
            partners.extend(known.iter().flat_map(|known| known.partners()).cloned());
            namespaces.insert(key.namespace);
        }
    }
    partners.extend(namespaces.iter().flat_map(|one| directory.partners(one)));
    namespaces.append(&mut partners);
    if is_new {
        namespaces.extend(directory.apps().map(|(key, _)| key.namespace));
    }
    (is_new || !namespaces.is_empty()).then_some(namespaces)
}

/// Works out the reach of a namespace's applications. Returns those for which it has changed.
fn appraise(federation: &Federation, directory: &Directory, namespace: &str) -> Vec<AppKey> {
    let now = directory.reaches(namespace);
    let mut reaches = federation.traffic.reaches.lock();
    let before = reaches.remove(namespace).unwrap_or_default();
    let names = BTreeSet::from_iter(now.keys().chain(before.keys()));
    let changed = names
        .into_iter()
        .filter(|name| before.get(*name) != now.get(*name));
    let changed = changed.map(|name| AppKey::new(namespace, name)).collect();
    if !now.is_empty() {
        reaches.insert(namespace.to_owned(), now);
    }
    changed
}

impl Reconciler for Router {
    type Key = &'static str;
    const NAME: &str = "traffic";
    const PREFIXES: &[&str] = &[
        APPLICATIONS,
        ASSIGN,
        KEYS,
        WHOLES,
        records::GATEWAYS,
        records::CLAIMS,
        records::PROOFS,
        level::KEY,
        "namespaces/",
        "sites/",
    ];

    fn queue(&self) -> &Queue<Self::Key> {
        &self.queue
    }

    fn resync(&self, _: &[GroupId]) {
        self.changed.lock().all = true;
        self.queue.add(ALL);
    }

    fn changed(&self, batch: &Batch) {
        let mut changed = self.changed.lock();
        changed.meta |= batch.group == GroupId::META;
        for Change { key, .. } in &*batch.changes {
            if key.starts_with(KEYS) {
                changed.noted.extend(records::app_of_key(key));
            }
            if [APPLICATIONS, ASSIGN, KEYS, WHOLES]
                .iter()
                .any(|one| key.starts_with(one))
            {
                changed.apps.extend(records::app_of_key(key));
            }
        }
        self.queue.add(ALL);
    }

    async fn triggers(&self) {
        self.federation.seals.on_changes(|| self.resync(&[])).await;
    }

    async fn reconcile(&self, _: &Self::Key) -> anyhow::Result<Requeue> {
        let (federation, begun) = (&self.federation, Instant::now());
        let mut changed = std::mem::take(&mut *self.changed.lock());
        let known = self.directory.lock().take();
        changed.all |= known.is_none();
        let mut directory = known.unwrap_or_default();
        let mut walked = 0;
        if let Some(namespaces) = update(federation, &mut directory, changed) {
            walked = namespaces
                .iter()
                .map(|one| directory.apps_of(one).count() as u32)
                .sum();
            let appraised = namespaces
                .iter()
                .flat_map(|namespace| appraise(federation, &directory, namespace));
            let mut apps = Vec::from_iter(appraised);
            if federation
                .traffic
                .directory
                .send_replace(Some(directory.clone()))
                .is_none()
            {
                // Their statuses have kept the conditions of the last owner.
                apps.extend(directory.apps().map(|(key, _)| key));
            }
            self.owner
                .enqueue(apps.into_iter().filter(|app| self.owner.owns(app)));
        }
        *self.directory.lock() = Some(directory);
        Ok(Requeue {
            after: None,
            rest: (GATHER_EACH * walked)
                .clamp(PAUSE, GATHER_MAX)
                .max(begun.elapsed() * DUTY),
        })
    }
}
