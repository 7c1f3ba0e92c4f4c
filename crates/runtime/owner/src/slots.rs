//! Reads the slots of an application, the revisions that they name, and where its neighbours run.

use std::collections::BTreeMap;
use std::sync::Arc;

use krake_consensus::Entry;
use krake_model::several::Bundle;
use krake_model::{AppKey, ApplicationSpec};
use krake_node_catalog::catalog::Catalog;
use krake_node_catalog::records;
use krake_node_federation::federation::Federation;
use krake_owner::slots::{Slots, StoredSlot};
use krake_owner::wishes::nodes_of;
use krake_owner::{RevisionSummary, StoredApp};
use krake_placement::wishes::Neighbours;
use krake_spec::several::bundle_of;
use krake_workload::history::{digest_of, digests_in, is_same, name_of_ready};
use krake_workload::variant::bundle_digest;

/// The slots of an application, as they were read.
pub struct Read {
    /// The slots.
    pub slots: Slots,
    /// The coordinator's record. Every write to a slot also writes this one.
    pub(super) entry: Option<Entry>,
}

/// Whether an application has records of slots: it asks for several sites, or still has them.
pub fn is_coordinated(catalog: &Catalog, app: &StoredApp) -> bool {
    let key = || records::coordination_key(&app.app);
    app.policy
        .several
        .as_ref()
        .is_some_and(|several| several.is_many())
        || catalog.get(catalog.group_of(&app.app), &key()).is_some()
}

/// Where the applications run that `app` wishes to be with, or apart from.
pub fn neighbours(catalog: &Catalog, app: &StoredApp) -> Neighbours {
    let Some(several) = &app.policy.several else {
        return Neighbours::new();
    };
    let nodes = |name: &String| {
        let all = catalog.assignments(&AppKey::new(&app.app.namespace, name));
        let all: Vec<_> = all
            .into_iter()
            .flatten()
            .map(|(_, assign, _)| assign)
            .collect();
        (name.clone(), nodes_of(&all, several.with.contains(name)))
    };
    several.neighbours().map(nodes).collect()
}

/// The revision that was ready last, unless that is the newest one: its number, and its bundle. The
/// flag says whether the bundle has the revision's own overrides, and not those of `spec`.
pub(super) fn last_ready(
    catalog: &Catalog,
    app: &StoredApp,
    spec: &ApplicationSpec,
) -> Option<(u64, Bundle, bool)> {
    let name = app.status.last_ready.as_ref().map(name_of_ready);
    let name = &name.filter(|name| !is_same(name, &app.revision()))?;
    let key = records::history_key(&app.app);
    let (history, _) = catalog.read(&key)?;
    let (digest, overrides) = digests_in(name);
    let exact = overrides.and_then(|_| history.earlier(name));
    let is_other = || digest != digest_of(&spec.source.manifests);
    let revision = exact.or_else(|| history.find(digest).filter(|_| is_other()))?;
    let mut earlier = spec.clone();
    earlier.source.manifests = history.manifests(revision, &spec.source.manifests)?;
    if exact.is_some() {
        earlier.overrides.clone_from(&revision.overrides);
    }
    Some((revision.number, bundle_of(&earlier), exact.is_some()))
}

/// The bundle with a digest, also if it is not stored yet.
pub(super) fn bundle(
    catalog: &Catalog,
    app: &StoredApp,
    spec: &ApplicationSpec,
    digest: &str,
) -> Option<Bundle> {
    let key = records::bundle_key(&app.app, digest);
    let is_it = |bundle: &Bundle| bundle_digest(bundle) == digest;
    let newest = Some(bundle_of(spec)).filter(is_it);
    newest
        .or_else(|| Some(catalog.read(&key)?.0))
        .or_else(|| Some(last_ready(catalog, app, spec)?.1).filter(is_it))
}

/// Reads the slots. `before` is what was read for the same spec, and `spec` gives that spec.
///
/// # Errors
/// When a record cannot be read, so that a copy may run anywhere.
pub fn read(
    federation: &Federation,
    app: &StoredApp,
    spec: impl FnOnce() -> ApplicationSpec,
    before: Option<Read>,
) -> Result<Read, String> {
    let (catalog, definitions) = (&federation.catalog, federation.definitions());
    // Read first, so that a commit in between makes the next write fail.
    let record = catalog.find(&records::coordination_key(&app.app))?;
    let (record, entry): (_, Option<Entry>) = record.unzip();
    let summary = |bundle: &Bundle| Arc::new(RevisionSummary::of(bundle, &definitions));
    let modified = |entry: &Option<Entry>| entry.as_ref().map(|entry| entry.modified);
    let (newest, mut known) = match before {
        Some(before) if entry.is_some() && modified(&before.entry) == modified(&entry) => {
            return Ok(before);
        }
        Some(before) => (before.slots.newest, before.slots.others),
        None => (summary(&bundle_of(&spec())), BTreeMap::new()),
    };
    let mut all: BTreeMap<_, StoredSlot> = BTreeMap::new();
    for (number, assign, entry) in catalog.assignments(&app.app)? {
        all.entry(number).or_default().assign = Some((assign, entry.epoch()));
    }
    for (number, stored, _) in catalog.find_slots(&records::slot_key(&app.app, "").as_prefix())? {
        all.entry(number).or_default().record = stored;
    }
    let mut slots = Slots::new(app, record, all, newest);
    let mut named = slots.bundles();
    named.remove(&slots.newest.bundle);
    for digest in named {
        let revision = match known.remove(&digest) {
            Some(revision) => revision,
            None => {
                let key = records::bundle_key(&app.app, &digest);
                let (bundle, _) = catalog
                    .find(&key)?
                    .ok_or(format!("`{}` is missing", &*key))?;
                summary(&bundle)
            }
        };
        slots.others.insert(digest, revision);
    }
    Ok(Read { slots, entry })
}
