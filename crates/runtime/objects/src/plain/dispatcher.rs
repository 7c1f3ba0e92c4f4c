//! Gives Jobs that are placed by themselves their Applications, at the leader of their shard.
//! [`krake_plain::batch::dispatch`] decides which.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use futures::future::join_all;
use krake_consensus::{Batch, Entry};
use krake_model::jobs::JobKind;
use krake_model::keys::SUMMARY;
use krake_model::plain::{APP, JOB_PREFIX, app_of, app_of_job, kind_named};
use krake_model::{AppKey, GroupId, Revision, Viewed as _};
use krake_node_catalog::catalog::Catalog;
use krake_node_catalog::clock::now;
use krake_node_catalog::controller::{self, Queue, Reconciler, Requeue};
use krake_node_catalog::records::{self, APPLICATIONS, ASSIGN, OBJECTS, RecordError};
use krake_node_catalog::{frozen, shares};
use krake_node_federation::federation::Federation;
use krake_plain::batch::barred::Barred;
use krake_plain::batch::child::{self, Inheritance, Shared};
use krake_plain::batch::dispatch::site_of_pods;
use krake_plain::batch::dispatch::{Child, Job, Role, WAITING_OF_CLASS, plan, summary};
use krake_plain::batch::width;
use krake_plain::batch::{Placed, Tie};
use krake_spec::Defaults;
use krake_workload::jobs::JobView;
use krake_workload::jobs::SHARED;
use krake_workload::jobs::peers::narrowed;
use krake_workload::jobs::peers::takes_turns;
use krake_workload::shipped::{has_ended, origin};
use parking_lot::Mutex;
use serde_json::Value;

use super::arrays::Arrays;
use super::composer::write_application;
use super::jobs;
use crate::store::CatalogStore;
use crate::stored;
use crate::warnings::why_barred;

/// For how long a hook that waits for the quota holds back other Jobs. Helm waits as long by default.
const HOOK_FIRST_MS: u64 = 300_000;

/// The pause after a reconciliation, in which further changes gather.
const PAUSE: Duration = Duration::from_millis(50);
/// How often a namespace with open Jobs is checked without a change. Its quota may have grown, and
/// its Services may resolve at other sites.
const INTERVAL: Duration = Duration::from_secs(2);

/// What was read of stored objects, by key, each with its revision.
type Read<T> = BTreeMap<String, (Revision, T)>;

/// What Jobs inherit from the Application of their namespace, and its summary of them.
type Policy = Read<(Inheritance, Option<String>)>;

/// What the last reconciliation of a namespace has read.
#[derive(Default)]
struct Known {
    /// Each with its label. `None` for a Job that is not placed by itself.
    jobs: Read<Option<(String, Job)>>,
    children: Read<Child>,
    policy: Policy,
    /// What Applications are made of, and the revisions of the shared objects.
    common: (Inheritance, Shared, Vec<Revision>),
    /// The revisions of each Job and of its Application with which these were last compared.
    compared: BTreeMap<String, [Revision; 2]>,
    barred: Barred,
}

struct Dispatcher {
    federation: Federation,
    store: Arc<CatalogStore>,
    defaults: Defaults,
    known: Mutex<BTreeMap<String, Known>>,
    /// The keys of the Jobs that have changed since a namespace was read. A namespace without an entry
    /// is read whole.
    changed: Mutex<BTreeMap<String, BTreeSet<String>>>,
    queue: Queue<String>,
}

/// Starts the controller.
pub(super) fn start(federation: &Federation, store: &Arc<CatalogStore>, defaults: Defaults) {
    let dispatcher = Dispatcher {
        federation: federation.clone(),
        store: Arc::clone(store),
        defaults,
        known: Mutex::default(),
        changed: Mutex::default(),
        queue: Queue::default(),
    };
    controller::start(&federation.catalog, &Arc::new(dispatcher));
}

/// Brings `known` in line with the stored entries, and reads only those that have changed.
fn refresh<T>(
    known: &mut Read<T>,
    entries: Vec<(String, Entry)>,
    read: impl Fn(&Value, &Entry) -> T,
) -> Result<(), RecordError> {
    known.retain(|key, _| entries.binary_search_by(|one| one.0.cmp(key)).is_ok());
    add(known, entries, read)
}

/// Reads the entries that are new to `known`.
fn add<T>(
    known: &mut Read<T>,
    entries: Vec<(String, Entry)>,
    read: impl Fn(&Value, &Entry) -> T,
) -> Result<(), RecordError> {
    for (key, entry) in entries {
        if known
            .get(&key)
            .is_none_or(|(revision, _)| *revision != entry.modified)
        {
            let object = records::read(&key, &entry.value)?;
            known.insert(key, (entry.modified, read(&object, &entry)));
        }
    }
    Ok(())
}

fn is_dispatched(placed: Option<Placed>) -> bool {
    matches!(placed, Some(Placed::Alone | Placed::Split))
}

fn last_part(key: &str) -> &str {
    key.rsplit('/').next().unwrap_or(key)
}

impl Reconciler for Dispatcher {
    type Key = String;
    const NAME: &str = "dispatcher";
    const PREFIXES: &[&str] = &[OBJECTS, APPLICATIONS, ASSIGN];
    const AT_ONCE: usize = 16;

    fn queue(&self) -> &Queue<Self::Key> {
        &self.queue
    }

    fn resync(&self, groups: &[GroupId]) {
        self.changed.lock().clear();
        let catalog = self.catalog();
        for group in groups.iter().filter(|group| catalog.leads(**group)) {
            for prefix in JobKind::ONCE.map(|kind| records::kind_prefix(kind.plural())) {
                self.queue.extend(catalog.namespaces_under(*group, &prefix));
            }
            let others = catalog.namespaces_under(*group, APPLICATIONS).into_iter();
            self.queue
                .extend(others.filter(|one| stored::job_application(catalog, one).is_some()));
        }
    }

    fn elected(&self, groups: &[GroupId]) {
        self.known
            .lock()
            .retain(|namespace, _| self.leads(namespace));
        self.resync(groups);
    }

    fn changed(&self, batch: &Batch) {
        let is_led = self.catalog().leads(batch.group);
        for change in batch.changes.iter().filter(|_| is_led) {
            let (key, (namespace, name)) = (&change.key, records::object_names(&change.key));
            if let Some(changed) = self.changed.lock().get_mut(&namespace) {
                changed.extend(jobs::kind_of(key).map(|_| key.clone()));
            }
            let is_application = key.starts_with(APPLICATIONS);
            let mut versions = change.entry.iter().chain(&change.previous);
            if (is_application || key.starts_with(ASSIGN)) && name.starts_with(JOB_PREFIX)
                || versions.any(|entry| is_dispatched(jobs::placed(key, entry)))
                || (is_application && name == APP || key.starts_with(OBJECTS))
                    && self.known.lock().contains_key(&namespace)
            {
                self.queue.add(namespace);
            }
        }
    }

    async fn reconcile(&self, namespace: &String) -> anyhow::Result<Requeue> {
        if !self.leads(namespace) {
            return Ok(Requeue::default());
        }
        let is_frozen = frozen::stage_of_objects(self.catalog(), namespace).is_some();
        anyhow::ensure!(!is_frozen, "the namespace is frozen");
        let mut known = std::mem::take(self.known.lock().entry(namespace.clone()).or_default());
        let done = self.sync(namespace, &mut known).await;
        let mut jobs = known.jobs.values().filter_map(|(_, job)| job.as_ref());
        let is_open = !known.children.is_empty()
            || jobs.any(|(_, job)| !job.is_over || job.role == Role::Part);
        if !is_open || done.is_err() {
            self.changed.lock().remove(namespace);
        }
        match is_open {
            true => self.known.lock().insert(namespace.clone(), known),
            false => self.known.lock().remove(namespace),
        };
        done.map(|()| Requeue {
            after: is_open.then_some(INTERVAL),
            rest: PAUSE,
        })
    }
}

impl Dispatcher {
    const fn catalog(&self) -> &Catalog {
        &self.federation.catalog
    }

    fn leads(&self, namespace: &str) -> bool {
        self.catalog()
            .leads(self.catalog().group_of(&app_of(namespace)))
    }

    /// Reads what has changed. Returns whether it is known where the namespace's Services resolve.
    fn read(&self, namespace: &str, known: &mut Known) -> Result<bool, RecordError> {
        let (catalog, app) = (self.catalog(), app_of(namespace));
        let list = |plural: &str, begin: &str| {
            catalog.list(
                catalog.group_of(&app),
                &records::object_key(plural, namespace, begin),
            )
        };
        refresh(
            &mut known.children,
            list("applications", JOB_PREFIX),
            |one, _| Child::of(one),
        )?;
        // A busy owner holds back the first status, and the next Jobs must not wait for that.
        for (key, (_, child)) in known
            .children
            .iter_mut()
            .filter(|(_, (_, one))| !one.shows_copy)
        {
            child.is_placed =
                !jobs::is_unassigned(catalog, &AppKey::new(namespace, last_part(key)));
        }
        let read = |job: &Value, entry: &Entry| {
            let view = JobView::job(job).filter(|_| is_dispatched(Placed::of(job)))?;
            Some((view.label(), Job::of(job, entry.created.number())))
        };
        let changed = self
            .changed
            .lock()
            .insert(namespace.to_owned(), BTreeSet::new());
        match changed.filter(|_| !known.jobs.is_empty()) {
            None => refresh(&mut known.jobs, jobs::entries(catalog, namespace), read)?,
            Some(keys) => {
                for key in keys {
                    known.jobs.remove(&key);
                    let entry = catalog.get(catalog.group_of(&app), &key);
                    add(
                        &mut known.jobs,
                        Vec::from_iter(entry.map(|entry| (key, entry))),
                        read,
                    )?;
                }
            }
        }
        let mut own = list("applications", APP);
        own.retain(|(key, _)| last_part(key) == APP);
        refresh(&mut known.policy, own, |one, _| {
            let summary = one.view().annotation(SUMMARY);
            (Inheritance::of(one), summary.map(str::to_owned))
        })?;
        let policy = known
            .policy
            .values()
            .next()
            .map(|(_, (policy, _))| policy.clone());
        let mut inherited = policy.unwrap_or_else(|| Inheritance::of(&Value::Null));
        let Some((sites, all)) =
            jobs::resolving(&self.federation, namespace, inherited.home.as_deref())
        else {
            return Ok(false);
        };
        // If the Services resolve together at no site, the Job cannot need all of them.
        inherited.resolving = (1..all).contains(&sites.len()).then_some(sites);
        let kinds = SHARED.into_iter().filter_map(kind_named);
        let shared = Vec::from_iter(kinds.flat_map(|kind| list(kind.plural, "")));
        let revisions = Vec::from_iter(shared.iter().map(|(_, entry)| entry.modified));
        if (&inherited, &revisions) != (&known.common.0, &known.common.2) {
            let objects = stored::parse(&shared)?;
            let shared = Shared::new(objects.iter().zip(revisions.iter().map(|one| one.number())));
            known.common = (inherited, shared, revisions);
            known.compared.clear();
        }
        Ok(true)
    }

    async fn sync(&self, namespace: &str, known: &mut Known) -> anyhow::Result<()> {
        let (catalog, is_complete) = (self.catalog(), self.read(namespace, known)?);
        let name = |key: &str| {
            AppKey::new(namespace, last_part(key))
                .job()
                .unwrap_or_default()
        };
        let names = Vec::from_iter(known.children.keys().map(|key| name(key)));
        let children = names.iter().zip(known.children.values());
        let children = BTreeMap::from_iter(children.map(|(name, (_, one))| (&**name, one)));
        let jobs = known
            .jobs
            .values()
            .filter_map(|(_, job)| job.as_ref().map(|(label, job)| (&**label, job)));
        // A crowded shard gets no more of this namespace than it needs to work off its Jobs.
        let refusal = shares::refusal(catalog, catalog.group_of(&app_of(namespace)), namespace);
        let jobs = jobs.collect();
        known.barred.note(&jobs, &children);
        let is_newest = krake_node_catalog::level::is_newest(catalog);
        let summary = summary(&jobs, &children, &known.barred, is_newest);
        let summarized = self.summarize(namespace, summary, &known.policy).await;
        let mut plan = plan(&jobs, &children, refusal.map_or(WAITING_OF_CLASS, |_| 1));
        let deletions = join_all(plan.deleted.iter().map(|name| self.delete(namespace, name)));
        if !is_complete {
            deletions.await;
            anyhow::bail!("it is not known yet where the Services of the namespace resolve");
        }
        let arrays = Arrays {
            federation: &self.federation,
            defaults: &self.defaults,
            namespace,
            inherited: &known.common.0,
        };
        let tended = arrays.sync(&jobs, &children, &mut plan).await;
        let revisions = |name: &str| {
            let job = known.jobs.get(&jobs::key_of(namespace, name))?;
            let child = known
                .children
                .get(&*records::app_key(&app_of_job(namespace, name)))?;
            Some((name.to_owned(), [job.0, child.0]))
        };
        let open = plan.kept.iter().filter(|name| !jobs[*name].is_over);
        let mut compared = BTreeMap::from_iter(open.filter_map(|name| revisions(name)));
        let is_narrow = |name: &str| children[name].width < jobs[name].width;
        let changed = compared
            .iter()
            .filter(|(name, now)| known.compared.get(*name) != Some(now) || is_narrow(name));
        let changed = Vec::from_iter(changed.map(|(name, _)| name.clone()));
        let (barred, has_quota) = (&mut known.barred, self.store.quotas.apply_to(namespace));
        let is_wanted = has_quota
            && !barred.is_empty()
            && (compared
                .keys()
                .any(|name| is_narrow(name) && children[&**name].is_placed)
                || self.has_left_out(namespace, |_, _| true));
        plan.created.sort_by_key(|name| barred.rank(jobs[name]));
        plan.created
            .retain(|name| !is_wanted || barred.rank(jobs[name]).is_none());
        let common = (&known.common.0, &known.common.1);
        let mut with_pods = known.common.0.clone();
        with_pods.site = site_of_pods(&children)
            .map(str::to_owned)
            .or(with_pods.site);
        let updates = join_all(
            changed
                .iter()
                .map(|name| self.update(&arrays, name, common)),
        );
        let creations = self.create(namespace, &plan.created, (&with_pods, common.1));
        let (deleted, (updated, created)) = tokio::join!(deletions, async {
            match has_quota {
                // A Job that runs narrower gets freed quota before the next one does.
                true => (updates.await, creations.await),
                false => tokio::join!(updates, creations),
            }
        });
        for (name, _) in changed
            .iter()
            .zip(&updated)
            .filter(|(_, done)| done.is_err())
        {
            compared.remove(name);
        }
        known.compared = compared;
        let blocked = created.as_ref().ok().and_then(|name| jobs.get((*name)?));
        if is_wanted || blocked.is_some_and(|job| !barred.keep_from(job, now())) {
            for name in plan.kept.iter().filter(|name| children[*name].is_barred) {
                if self.may_yield(namespace, name) {
                    self.delete(namespace, name).await?;
                    barred.note_yield(jobs[name], now());
                }
            }
        }
        deleted
            .into_iter()
            .chain(updated)
            .chain([created.map(drop), summarized, tended])
            .collect()
    }

    /// Lets the Application of the namespace show the state of these Jobs.
    async fn summarize(
        &self,
        namespace: &str,
        summary: Option<String>,
        shown: &Policy,
    ) -> anyhow::Result<()> {
        if shown.values().all(|(_, (_, shown))| *shown == summary) {
            return Ok(());
        }
        let old = stored::application(self.catalog(), namespace).context("it was deleted")?;
        let mut new = old.clone();
        krake_plain::reflect::annotate(&mut new, SUMMARY, summary);
        Ok(write_application(&self.store, new, Some(&old), None).await?)
    }

    /// Whether a Job that no site can run still has no site, and has the event that tells its user why.
    fn may_yield(&self, namespace: &str, name: &str) -> bool {
        let (catalog, app) = (self.catalog(), app_of_job(namespace, name));
        jobs::is_unassigned(catalog, &app)
            && self
                .job(namespace, name)
                .is_some_and(|job| why_barred(catalog, &app, &job).is_some())
    }

    /// Whether such a Job stays with its namespace, and waits for the quota.
    fn has_left_out(&self, namespace: &str, is_such: impl Fn(&Tie, &Entry) -> bool) -> bool {
        let mut tied = jobs::entries(self.catalog(), namespace);
        tied.retain(|(key, entry)| {
            matches!(jobs::placed(key, entry), Some(Placed::Stays(tie, _)) if is_such(&tie, entry))
        });
        let mut tied = stored::parse(&tied).unwrap_or_default();
        tied.retain(|job| !has_ended(job) && !job.view().is_deleted());
        if tied.is_empty() {
            return false;
        }
        let application = stored::application(self.catalog(), namespace).unwrap_or_default();
        let sent = Vec::from_iter(application.manifests().iter().filter_map(origin));
        tied.iter()
            .any(|job| sent.iter().all(|(uid, _)| *uid != job.view().uid()))
    }

    /// The stored Job, unless it has changed into one that must not start.
    fn job(&self, namespace: &str, name: &str) -> Option<Value> {
        let key = jobs::key_of(namespace, name);
        let entry = self
            .catalog()
            .get(self.catalog().group_of(&app_of(namespace)), &key)?;
        let job: Value = records::read(&key, &entry.value).ok()?;
        (Placed::of(&job) == Some(Placed::Alone) && !Job::of(&job, 0).is_over).then_some(job)
    }

    /// Returns the first Job that has to wait for the quota.
    async fn create<'a>(
        &self,
        namespace: &str,
        names: &[&'a str],
        common: (&Inheritance, &Shared),
    ) -> anyhow::Result<Option<&'a str>> {
        let quotas = &self.store.quotas;
        let write = async |new: Value| write_application(&self.store, new, None, None).await;
        let jobs = names
            .iter()
            .filter_map(|name| Some((*name, self.job(namespace, name)?)));
        let (jobs, of) = (Vec::from_iter(jobs), |job: &Value| {
            child::application(job, None, common)
        });
        if !quotas.apply_to(namespace) {
            let written = join_all(jobs.iter().map(|(_, job)| write(of(job)))).await;
            written.into_iter().collect::<Result<(), _>>()?;
            return Ok(None);
        }
        let goes_first = |tie: &Tie, entry: &Entry| {
            *tie == Tie::Hook && now().millis_since(entry.created.timestamp()) < HOOK_FIRST_MS
        };
        if !jobs.is_empty() && self.has_left_out(namespace, goes_first) {
            return Ok(None);
        }
        for (name, job) in jobs {
            let app = app_of_job(namespace, name);
            let fits = |job: &Value| quotas.refusal(&app, &of(job)).is_none();
            let could_fit = |job: &Value| quotas.refusal_of_job(namespace, job).is_none();
            let least = narrowed(&job, width::least(&job, of(&job).manifests(), could_fit));
            if fits(&least) {
                write(of(&width::widest(&job, width::of(&least), fits))).await?;
            } else if could_fit(&least) {
                // Smaller Jobs would otherwise overtake it without end.
                return Ok(Some(name));
            }
        }
        Ok(None)
    }

    async fn update(
        &self,
        arrays: &Arrays<'_>,
        name: &str,
        common: (&Inheritance, &Shared),
    ) -> anyhow::Result<()> {
        let namespace = arrays.namespace;
        let old = stored::application_named(self.catalog(), &app_of_job(namespace, name));
        let (job, old) = self
            .job(namespace, name)
            .zip(old)
            .context("the Job has changed")?;
        let (quotas, app, before) = (
            &self.store.quotas,
            app_of_job(namespace, name),
            Child::of(&old),
        );
        let of = |job: &Value| child::application(job, Some(&old), common);
        let new = match quotas.apply_to(namespace) && takes_turns(&job, old.manifests()) {
            true => of(&width::widest(&job, before.width.max(1), |job| {
                quotas.refusal(&app, &of(job)).is_none()
            })),
            false => of(&job),
        };
        let wanted = Child::of(&new).width;
        if new != old
            && job.view().uid() == before.job
            && !(wanted > before.width && arrays.outgrow(name, &before, wanted).await?)
        {
            write_application(&self.store, new, Some(&old), None).await?;
        }
        Ok(())
    }

    async fn delete(&self, namespace: &str, name: &str) -> anyhow::Result<()> {
        let old = stored::application_named(self.catalog(), &app_of_job(namespace, name));
        if let Some(old) = old.filter(|old| !old.view().is_deleted()) {
            let mut new = old.clone();
            new["metadata"]["deletionTimestamp"] = now().to_seconds_string().into();
            krake_plain::raise_generation(&mut new);
            write_application(&self.store, new, Some(&old), None).await?;
        }
        Ok(())
    }
}
