//! Reads an application from the catalog.

use std::sync::Arc;

use krake_consensus::Entry;
use krake_model::keys::FINALIZER;
use krake_model::{AppKey, ApplicationSpec, GroupId, Revision, Timestamp, Viewed as _, plain};
use krake_node_catalog::catalog::{self, Catalog};
use krake_node_catalog::kinds::views::Placement;
use krake_node_catalog::kinds::{spec_of, unsupported};
use krake_node_catalog::level;
use krake_node_catalog::{records, volumes};
use krake_node_federation::federation::Federation;
use krake_owner::slots::Slots;
use krake_owner::{RevisionSummary, StoredApp};
use krake_spec::constraint::{self, Constraint};
use krake_spec::definitions::Definitions;
use krake_spec::{Defaults, resolve};
use krake_workload::jobs::JobSettings;
use krake_workload::services::named_hosts;
use krake_workload::shipped::has_ended;
use krake_workload::title;
use serde::Deserialize;
use serde_json::Value;
use tracing::warn;

use super::slots;

/// The usual size of the records of a slot.
const SLOT_BYTES: usize = 8 * 1024;

/// An application with the catalog entries that it was read from. A parsed object takes many times
/// the memory of its text, so the entries are parsed again for each write.
pub(super) struct Loaded {
    pub(super) app: StoredApp,
    pub(super) entry: Entry,
    pub(super) assign: Option<Entry>,
    pub(super) placement: Option<Entry>,
    /// Its slots, if it runs at several sites.
    pub(super) several: Option<slots::Read>,
    /// It is deleted, no copy is left, and only finalizers of other programs keep the object.
    pub(super) is_released: bool,
    /// What the policy was resolved with.
    definitions: Arc<Definitions>,
    /// The constraints that it has from its namespace.
    imposed: Vec<Constraint>,
}

impl Loaded {
    /// Reads all other records. `None`: an assignment cannot be read, so the application may run
    /// anywhere.
    fn read_rest(self, federation: &Federation, group: GroupId) -> Option<Self> {
        let mut loaded = self.read_first_slot(federation, group)?;
        loaded.app.shown_running = shown_running(&federation.catalog, &loaded.app);
        loaded.app.neighbours = slots::neighbours(&federation.catalog, &loaded.app);
        let before = loaded.several.take();
        if slots::is_coordinated(&federation.catalog, &loaded.app) {
            let read = slots::read(federation, &loaded.app, || loaded.spec(), before);
            let app = &loaded.app.app;
            let read =
                read.inspect_err(|error| warn!(%app, error, "the application stays as it is"));
            loaded.several = Some(read.ok()?);
        }
        Some(loaded)
    }

    /// Reads the volumes and the reach, and the assignment and the placement if they have changed.
    fn read_first_slot(mut self, federation: &Federation, group: GroupId) -> Option<Self> {
        let (app, catalog) = (&self.app.app, &federation.catalog);
        self.app.reach = federation.traffic.reach(app);
        // The dispatcher gives a Job only the sites at which its calls work.
        if let Some(directory) = federation
            .traffic
            .directory
            .borrow()
            .as_ref()
            .filter(|_| !app.is_job())
        {
            let named = || named_hosts(self.object().manifests(), &app.namespace);
            self.app.barred = directory.barred(app, named);
        }
        let named = &self.app.outline.named_namespaces;
        self.app.callees = federation.traffic.offering(&app.namespace, named);
        self.app.unlisted = volumes::unlisted(catalog, app, &self.app.outline.claims);
        self.app.kept = volumes::usable(catalog, app);
        self.app.discarded = volumes::discarded(catalog, app);
        self.app.unowned = volumes::unowned(catalog, &app.namespace);
        self.app.is_upgraded = level::is_newest(catalog);
        let assign_key = records::assign_key(app);
        let placement = catalog.entry(&records::placement_key(app));
        let revision = |entry: Option<&Entry>| entry.map(|entry| entry.modified);
        if revision(catalog.get(group, &assign_key).as_ref()) == revision(self.assign.as_ref())
            && revision(placement.as_ref()) == revision(self.placement.as_ref())
        {
            return Some(self);
        }
        let assign = catalog.find(&assign_key);
        let assign = assign
            .inspect_err(|error| warn!(%app, error, "the application stays as it is"))
            .ok()?;
        if revision(placement.as_ref()) != revision(self.placement.as_ref()) {
            self.placement = placement;
            self.app.decision = self.placement().status.decision;
        }
        self.assign = assign.as_ref().map(|(_, entry)| entry.clone());
        self.app.assign = assign.map(|(assign, entry)| (assign, entry.epoch()));
        Some(self)
    }

    /// The Application object.
    pub(super) fn object(&self) -> Value {
        serde_json::from_slice(&self.entry.value).unwrap_or_default()
    }

    /// The Application's spec.
    pub(super) fn spec(&self) -> ApplicationSpec {
        spec_of(&self.object()).0
    }

    /// The Placement object, or an empty one.
    pub(super) fn placement(&self) -> Placement {
        let read = |entry: &Entry| serde_json::from_slice(&entry.value).ok();
        self.placement.as_ref().and_then(read).unwrap_or_default()
    }

    /// The size of its entries in the catalog.
    pub(super) fn bytes(&self) -> usize {
        let slots = self
            .several
            .as_ref()
            .map_or(0, |several| several.slots.slots.len());
        self.entries().map(|entry| entry.value.len()).sum::<usize>() + slots * SLOT_BYTES
    }

    fn entries(&self) -> impl Iterator<Item = &Entry> {
        self.assign
            .iter()
            .chain(&self.placement)
            .chain(self.several.iter().flat_map(|several| &several.entry))
            .chain([&self.entry])
    }

    /// Whether the application was not written since it was read.
    pub(super) fn is_current(&self, catalog: &Catalog) -> bool {
        let app = &self.app.app;
        let newest = catalog.entry(&records::app_key(app));
        newest.is_some_and(|newest| newest.modified == self.entry.modified)
    }

    /// The newest revision among its entries.
    pub(super) fn revision(&self) -> Revision {
        self.entries()
            .map(|entry| entry.modified)
            .fold(Revision::NONE, Revision::max)
    }
}

fn read(
    federation: &Federation,
    app: &AppKey,
    object: &Value,
    spec: &ApplicationSpec,
    resolved: Resolved,
) -> Option<StoredApp> {
    let metadata = object.view();
    let mut stored = StoredApp::new(app.clone(), metadata.uid().parse().ok()?, spec, resolved);
    stored.generation = metadata.generation().unwrap_or(1);
    stored.deleting = metadata.is_deleted();
    stored.created = metadata.created().unwrap_or_default();
    stored.keeps_volumes = object.app_view().keeps_volumes();
    stored.start_now = object.app_view().start_now().to_owned();
    stored.priority = JobSettings::of(object)
        .priority()
        .unwrap_or(stored.priority);
    stored.confirmed = krake_model::loss::confirmed(object);
    stored.confirmed_capture = krake_model::loss::confirmed_capture(object);
    stored.status = object
        .app_view()
        .status()
        .ok()
        .flatten()
        .unwrap_or_default();
    if spec.standby.is_some() {
        stored.written = revision_times(&federation.catalog, app, spec);
    }
    if spec.source.namespace.is_some() {
        // One object that never becomes ready would make a failover undo the changes of all others.
        return Some(stored);
    }
    let ready = slots::last_ready(&federation.catalog, &stored, spec);
    stored.earlier = ready.map(|(number, bundle, is_exact)| {
        let is_bundled = is_exact && !(bundle.overrides.is_empty() && spec.overrides.is_empty());
        Arc::new(RevisionSummary::earlier(
            number,
            &bundle,
            is_bundled,
            &federation.definitions(),
        ))
    });
    Some(stored)
}

/// The plain Jobs and Pods that do not show an end, while the application's volumes are copied.
fn shown_running(catalog: &Catalog, app: &StoredApp) -> Vec<String> {
    let is_moving = app.app.name == plain::APP && app.status.transfer.is_some();
    let plurals = ["jobs", "pods"].into_iter().filter(|_| is_moving);
    let all = plurals.flat_map(|plural| {
        let prefix = records::objects(plural, &app.app.namespace);
        catalog.read_all(&prefix)
    });
    all.filter(|(_, one, _)| !has_ended(one))
        .map(|(_, one, _)| title(&one))
        .collect()
}

/// The revisions of an application, or of the Helm releases among its plain objects.
fn revision_times(
    catalog: &Catalog,
    app: &AppKey,
    spec: &ApplicationSpec,
) -> Vec<(String, Timestamp)> {
    let time = |at: &Value| Timestamp::deserialize(at).ok();
    if spec.source.namespace.is_none() {
        let history = catalog.read(&records::history_key(app));
        let all = history
            .into_iter()
            .flat_map(|(history, _)| history.revisions);
        let named = |one: krake_workload::history::Revision| {
            Some((
                format!("revision {}", one.number),
                time(&one.origin.created_at.into())?,
            ))
        };
        return all.filter_map(named).collect();
    }
    let prefix = records::objects("secrets", &app.namespace).join("sh.helm.release.v1.");
    let secrets = catalog.read_all(&prefix).into_iter();
    let releases = secrets.filter_map(|(key, secret, _)| {
        let (release, number) = key.strip_prefix(&prefix.text)?.rsplit_once(".v")?;
        let name = format!("revision {number} of the release {release}");
        Some((name, time(&secret["metadata"]["creationTimestamp"])?))
    });
    releases.collect()
}

type Resolved = (krake_spec::ResolvedPolicy, krake_workload::needs::Needs);

/// Reads everything that is stored about an application. An unchanged object is taken from
/// `before`. `None`: it does not exist, or is damaged.
pub(super) fn load(
    federation: &Federation,
    defaults: &Defaults,
    app: &AppKey,
    before: Option<Loaded>,
) -> Option<Loaded> {
    let catalog = &federation.catalog;
    let (group, key) = (catalog.group_of(app), records::app_key(app));
    let entry = catalog.get(group, &key)?;
    let definitions = federation.definitions();
    let imposed = federation.imposed(&app.namespace);
    let is_unchanged = |before: &Loaded| {
        before.entry.modified == entry.modified
            && before.imposed == imposed
            && Arc::ptr_eq(&before.definitions, &definitions)
    };
    // Most writes of an Application leave its Placement as it is.
    let (placement, decision) = match before {
        Some(before) if is_unchanged(&before) => return before.read_rest(federation, group),
        Some(before) => (before.placement, before.app.decision),
        None => (None, None),
    };
    let object: Value = catalog::parse(&key, &entry)?;
    let (spec, unread) = spec_of(&object);
    // No site is chosen for the plain objects of a namespace before the composer knows their pods.
    let is_empty = spec.source.namespace.is_some() && spec.source.manifests.is_empty();
    let is_placed = || {
        catalog.entry(&records::assign_key(app)).is_some()
            || catalog.entry(&records::coordination_key(app)).is_some()
    };
    if is_empty && !object.view().is_deleted() && !is_placed() {
        return None;
    }
    let (mut policy, needs, errors) = resolve(&spec, &app.namespace, &definitions, defaults);
    if let Some(error) = unread.or_else(|| errors.into_iter().next()) {
        // An API server of another version has accepted this spec. No site suits it, so the
        // application stays where it runs, shows the reason, and can be deleted.
        policy
            .require
            .insert(0, Constraint::Unsupported(unsupported(&error)));
    }
    constraint::narrow(&mut policy.require, &imposed);
    let mut app = read(federation, app, &object, &spec, (policy, needs))?;
    app.decision = decision;
    let is_released = app.deleting && !object.view().has_finalizer(FINALIZER);
    Loaded {
        app,
        entry,
        assign: None,
        placement,
        several: None,
        is_released,
        definitions,
        imposed,
    }
    .read_rest(federation, group)
}

/// An application as its owner sees it, its slots if it has several, and its manifests.
pub fn stored(
    federation: &Federation,
    defaults: &Defaults,
    app: &AppKey,
) -> Option<(StoredApp, Option<Slots>, Vec<Value>)> {
    let loaded = load(federation, defaults, app, None)?;
    let manifests = loaded.spec().source.manifests;
    Some((loaded.app, loaded.several.map(|read| read.slots), manifests))
}
