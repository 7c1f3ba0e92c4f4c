//! Writes the plain objects of each namespace into its Application, at the leader of their shard.
//! In a sealed namespace each holder does that instead, because the result needs a signature.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use anyhow::Context as _;
use krake_access::quota::is_uncounted;
use krake_consensus::{Batch, Change, Entry, Expect, Operation};
use krake_kube_api::store::revision_of;
use krake_kube_api::{ApiError, Kind};
use krake_model::condition::EventReason;
use krake_model::decision::Outcome;
use krake_model::keys::{CHANGED_BY, FINALIZER, OPTIONAL};
use krake_model::plain::{APP, app_of};
use krake_model::{GroupId, Revision, Viewed as _};
use krake_node_catalog::catalog::{self, Catalog, put};
use krake_node_catalog::clock::now;
use krake_node_catalog::controller::{self, Queue, Reconciler, Requeue};
use krake_node_catalog::kinds::views::Placement;
use krake_node_catalog::kinds::{self};
use krake_node_catalog::records::{self, APPLICATIONS, OBJECTS};
use krake_node_catalog::sealed::{Holding, Seals};
use krake_node_catalog::{custom, frozen};
use krake_node_federation::federation::Federation;
use krake_owner::status::EventDraft;
use krake_plain::batch::width;
use krake_plain::batch::{Placed, choice};
use krake_plain::bundle;
use krake_plain::compose::{self, Contents, Step};
use krake_spec::{Defaults, MANIFEST_BYTES_MAX, PLAIN_OBJECTS_MAX};
use krake_workload::jobs::peers::selects;
use krake_workload::possible::Content;
use krake_workload::restricted;
use krake_workload::shipped::manifest_of;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::time::Instant;

use super::choosing::{self, Arrivals};
use super::{collector, deletion, dispatcher, jobs, removal, sealed};
use crate::store::restored::why_unverified;
use crate::store::{CatalogStore, Writer};
use crate::stored;

/// How long no object must have changed. Clients write the objects of one version one by one.
pub(super) const QUIET: Duration = Duration::from_millis(500);
/// The longest time that a change waits for others.
const WAIT_MAX: Duration = Duration::from_secs(2);
/// The number of objects of a namespace that its Jobs leave free for others.
const FREE_OF_JOBS: usize = 50;
/// The user in the history of the Application.
const USER: &str = "krake:composer";

const NAMESPACES: &str = "namespaces/";
const RIGHTS: [&str; 2] = ["roles/", "rolebindings/"];

struct Composer {
    catalog: Catalog,
    seals: Arc<Seals>,
    store: Arc<CatalogStore>,
    federation: Federation,
    /// By namespace.
    arrivals: Mutex<BTreeMap<String, Arrivals>>,
    queue: Queue<String>,
}

/// Starts the controller, the one for Jobs that are placed by themselves, and the collector.
pub fn start(federation: &Federation, store: &Arc<CatalogStore>, defaults: Defaults) {
    let composer = Arc::new(Composer {
        catalog: federation.catalog.clone(),
        seals: Arc::clone(&federation.seals),
        store: Arc::clone(store),
        federation: federation.clone(),
        arrivals: Mutex::default(),
        queue: Queue::default(),
    });
    controller::start(&federation.catalog, &composer);
    dispatcher::start(federation, store, defaults);
    collector::start(federation, store);
}

/// Whether a change of a plain object is more than a new status.
fn affects_sites(change: &Change) -> bool {
    let mut versions = change.previous.iter().chain(&change.entry);
    if versions.all(|entry| jobs::is_apart(&change.key, entry)) {
        // The first such Job creates the Application, and the last one may end it.
        return change.previous.is_none() || change.entry.is_none();
    }
    let sent = |entry: &Entry| {
        let object: Value = catalog::parse(&change.key, entry)?;
        Some(bundle::is_sent(&object).then(|| manifest_of(&object)))
    };
    change.previous.as_ref().map(sent) != change.entry.as_ref().map(sent)
}

/// Whether a write has failed because of a quota, a limit or a full shard.
fn is_held_back(error: &ApiError) -> bool {
    matches!(error.code, 403 | 413)
}

impl Reconciler for Composer {
    type Key = String;
    const NAME: &str = "composer";
    const PREFIXES: &[&str] = &[
        OBJECTS,
        APPLICATIONS,
        NAMESPACES,
        RIGHTS[0],
        RIGHTS[1],
        custom::PREFIX,
        records::WHOLES,
    ];
    const AT_ONCE: usize = 32;

    fn queue(&self) -> &Queue<Self::Key> {
        &self.queue
    }

    /// A change in the meta group may affect any namespace.
    fn resync(&self, _: &[GroupId]) {
        self.elected(&self.catalog.shard_groups());
        for holding in self.seals.all() {
            self.enqueue(holding.namespace.clone(), QUIET);
        }
    }

    fn elected(&self, groups: &[GroupId]) {
        for group in groups.iter().filter(|group| self.catalog.leads(**group)) {
            self.enqueue_group(*group);
        }
    }

    fn changed(&self, batch: &Batch) {
        let is_led = batch.group == GroupId::META || self.catalog.leads(batch.group);
        if !is_led && self.seals.is_empty() {
            return;
        }
        for change in batch.changes.iter() {
            let (key, (namespace, name)) = (&change.key, records::object_names(&change.key));
            if !is_led && self.holding(&namespace).is_none() {
                continue;
            }
            if key.starts_with(APPLICATIONS) && name == APP {
                self.enqueue(namespace, Duration::ZERO);
            } else if key.starts_with(NAMESPACES) {
                self.enqueue(name, Duration::ZERO);
            } else if key.starts_with(custom::PREFIX) {
                self.enqueue_kind(&name);
            } else if RIGHTS.iter().any(|prefix| key.starts_with(prefix))
                || (key.starts_with(records::WHOLES) && name == APP)
                || (records::is_written(key) && affects_sites(change))
            {
                let note = change
                    .entry
                    .as_ref()
                    .and_then(|entry| jobs::placed(key, entry));
                let mut arrivals = self.arrivals.lock();
                let before = arrivals.get(&namespace).copied();
                let is_written =
                    change.entry.is_some() && (note.is_none() || change.previous.is_none());
                if note == Some(Placed::Undecided) || is_written && before.is_some() {
                    let after = Arrivals::after(before, key, Instant::now());
                    arrivals.insert(namespace.clone(), after);
                }
                self.enqueue(namespace, QUIET);
            }
        }
    }

    async fn triggers(&self) {
        self.seals.on_changes(|| self.resync(&[])).await;
    }

    async fn reconcile(&self, namespace: &String) -> anyhow::Result<Requeue> {
        let mut again = None;
        if self.leads(namespace) || self.holding(namespace).is_some() {
            again = self.sync(namespace).await?;
        }
        if again.is_none() {
            let (mut all, now) = (self.arrivals.lock(), Instant::now());
            all.retain(|other, one| other != namespace || !one.are_over(now));
        }
        Ok(again.into())
    }
}

impl Composer {
    fn leads(&self, namespace: &str) -> bool {
        let group = self.catalog.group_of(&app_of(namespace));
        self.catalog.leads(group)
    }

    /// The holding of a sealed namespace, if this node can sign for it.
    fn holding(&self, namespace: &str) -> Option<Arc<Holding>> {
        (self.seals.get(namespace)).filter(|holding| holding.held().keys.is_some())
    }

    /// Queues a namespace after a pause. If it is queued already, that waits too.
    fn enqueue(&self, namespace: String, pause: Duration) {
        self.queue
            .debounce(namespace, Instant::now(), pause, WAIT_MAX);
    }

    /// Queues all namespaces that have plain objects or their Application in a shard.
    fn enqueue_group(&self, group: GroupId) {
        let mut found = BTreeSet::new();
        for plural in custom::plain_plurals(&self.catalog, group) {
            let prefix = records::kind_prefix(&plural);
            found.extend(self.catalog.namespaces_under(group, &prefix));
        }
        let others = self.catalog.namespaces_under(group, APPLICATIONS);
        found.extend(others.into_iter().filter(|namespace| {
            let key = records::app_key(&app_of(namespace));
            self.catalog.get(group, &key).is_some()
        }));
        for namespace in found {
            self.enqueue(namespace, QUIET);
        }
    }

    /// Queues the namespaces with objects of a custom kind, which may be optional now.
    fn enqueue_kind(&self, kind: &str) {
        let prefix = records::kind_prefix(kind);
        for group in self.catalog.shard_groups() {
            for namespace in self.catalog.namespaces_under(group, &prefix) {
                self.enqueue(namespace, QUIET);
            }
        }
    }

    /// Returns when Jobs that wait are checked again.
    async fn sync(&self, namespace: &str) -> anyhow::Result<Option<Duration>> {
        let catalog = &self.catalog;
        // A frozen namespace may have only some of its objects.
        let is_frozen = || frozen::stage_of_objects(catalog, namespace).is_some();
        anyhow::ensure!(!is_frozen(), "the namespace is frozen");
        let app = app_of(namespace);
        let application = self.seals.read(catalog, &app, |one| {
            one.application().map(Option::<&_>::cloned)
        });
        let mut entries = stored::written(catalog, namespace);
        anyhow::ensure!(!is_frozen(), "the namespace is frozen");
        let mut is_ending = stored::is_ending(catalog, namespace);
        if is_ending {
            // This replica may not know yet that the namespace has gone and was created again.
            let read = catalog.catch_up(&[GroupId::META]);
            read.await?;
            is_ending = stored::is_ending(catalog, namespace);
        }
        // A deletion needs no signature: it stops the copies, and they keep their volumes.
        if !is_ending && self.seals.holders(catalog, namespace).is_some() {
            return self.sync_sealed(namespace).await;
        } else if !self.leads(namespace) {
            return Ok(None);
        }
        let apart = entries.extract_if(.., |(key, entry)| !is_ending && jobs::is_apart(key, entry));
        let mut apart = Vec::from_iter(apart);
        let mut contents = Contents {
            objects: stored::parse(&entries)?,
            rights: stored::rights(catalog, namespace)?,
            application: if is_ending {
                stored::application(catalog, namespace)
            } else {
                application?
            },
            has_other_jobs: !apart.is_empty(),
            is_deleted: is_ending,
        };
        if contents.is_deleted {
            let objects = entries.iter().zip(&contents.objects);
            // No holder signs the steps in between, so a sealed namespace goes as a whole.
            let is_sealed = self.seals.holders(catalog, namespace).is_some();
            let goes_now = compose::goes_now(if is_sealed { &[] } else { &contents.objects });
            let living = objects.filter(|(_, object)| goes_now(object));
            let deletions = living.map(|(stored, object)| deletion(stored, object));
            let mut deletions = deletions.collect::<Result<Vec<_>, _>>()?;
            deletions.extend(sealed::rights(catalog, namespace).iter().map(removal));
            if !deletions.is_empty() {
                return self.propose(namespace, &deletions).await.map(|()| None);
            }
        }
        mark_optional(catalog, &entries, &mut contents.objects);
        let all_apart = apart.clone();
        let read_apart = || stored::parse(&all_apart).unwrap_or_default();
        let own_services = choice::take_own_services(&mut contents.objects, read_apart);
        apart.retain(|(key, entry)| jobs::placed(key, entry) == Some(Placed::Undecided));
        let arrivals = self.arrivals.lock().get(namespace).copied();
        let left = arrivals.map_or(Duration::ZERO, |it| it.until_quiet(Instant::now()));
        let choices = choosing::choose(&self.federation, (namespace, &contents), &apart, arrivals)?;
        // A Job that has changed meanwhile must not hold back the other objects.
        let noted = self.propose(namespace, &choices.notes).await;
        if noted.is_ok() {
            let is_needed =
                |service: &Value| choices.staying.iter().any(|job| selects(service, job));
            contents
                .objects
                .extend(own_services.into_iter().filter(is_needed));
            contents.objects.extend(choices.staying);
        }
        let is_full = self.leave_out_jobs(namespace, &mut contents);
        self.compose(namespace, &contents, None).await?;
        noted?;
        let undecided = (apart.len() > choices.notes.len()).then(|| left.max(QUIET / 2));
        Ok(undecided.or(is_full.then_some(WAIT_MAX)))
    }

    /// Leaves out the Jobs for which the Application has no capacity. Returns whether some wait.
    fn leave_out_jobs(&self, namespace: &str, contents: &mut Contents) -> bool {
        let (quotas, old) = (
            &self.store.quotas,
            contents.application.as_ref().unwrap_or(&Value::Null),
        );
        let has_quota = quotas.apply_to(namespace);
        let is_within_quota = |manifests: &[Value]| {
            let refusal = || {
                let mut new = old.clone();
                new["spec"]["source"] = json!({"namespace": {}, "manifests": manifests});
                quotas.refusal(&app_of(namespace), &new)
            };
            !has_quota || refusal().is_none()
        };
        let (count, most) = (
            contents.objects.len(),
            PLAIN_OBJECTS_MAX.saturating_sub(contents.rights.len() + FREE_OF_JOBS),
        );
        let key = records::placement_key(&app_of(namespace));
        let placement = self.catalog.read(&key.view::<Placement>());
        let decision = placement.and_then(|(placement, _)| placement.status.decision);
        let is_unplaceable = decision.is_some_and(|one| one.outcome == Outcome::Unplaceable);
        let yields = is_unplaceable && choice::yield_to_others(&mut contents.objects, old);
        let (objects, before) = (&mut contents.objects, old.manifests());
        let could_fit = |job: &Value| quotas.refusal_of_job(namespace, job).is_none();
        let mut wide = match has_quota {
            true => width::lower(objects, before, could_fit),
            false => BTreeMap::new(),
        };
        wide.retain(|_, job| !is_uncounted(old, job));
        let waits = choice::leave_out(objects, before, most, is_within_quota)
            | width::raise(objects, &wide, before, is_within_quota);
        contents.has_other_jobs |= contents.objects.len() < count;
        yields || waits
    }

    async fn sync_sealed(&self, namespace: &str) -> anyhow::Result<Option<Duration>> {
        let Some(holding) = self.holding(namespace) else {
            return Ok(None);
        };
        if let Some(mut contents) = sealed::contents(&self.seals, &self.catalog, &holding).await? {
            let is_full = self.leave_out_jobs(namespace, &mut contents);
            self.compose(namespace, &contents, Some(&holding)).await?;
            return Ok(is_full.then_some(WAIT_MAX));
        }
        let why = holding
            .blocking
            .lock()
            .last()
            .map(|key| why_unverified(key));
        match why.zip(stored::application(&self.catalog, namespace)) {
            Some((why, application)) => self
                .tell(namespace, &application, &why)
                .await
                .map(|()| None),
            None => Ok(None),
        }
    }

    async fn compose(
        &self,
        namespace: &str,
        contents: &Contents,
        holding: Option<&Holding>,
    ) -> anyhow::Result<()> {
        if contents.objects.iter().all(krake_plain::is_default_account) {
            let derived = stored::entries(&self.catalog, namespace, |kind| !kind.is_written);
            self.propose(namespace, &Vec::from_iter(derived.iter().map(removal)))
                .await?;
        }
        match compose::next(namespace, contents, &now().to_seconds_string()) {
            Step::Nothing => Ok(()),
            Step::Create(new) => {
                // Without manifests it keeps every limit, and can show why they are held back.
                let mut empty = new.clone();
                empty["spec"]["source"]["manifests"] = json!([]);
                let written = write_application(&self.store, new, None, holding).await;
                if written.as_ref().is_err_and(is_held_back) {
                    write_application(&self.store, empty, None, holding).await?;
                }
                Ok(written?)
            }
            Step::Update(new) => {
                let old = contents.application.as_ref();
                let written = write_application(&self.store, new, old, holding).await;
                if let (Err(error), Some(old)) = (&written, old)
                    && is_held_back(error)
                {
                    self.tell(namespace, old, &error.message).await?;
                }
                Ok(written?)
            }
        }
    }

    /// Says in an event why the sites do not get the newest objects.
    async fn tell(&self, namespace: &str, application: &Value, why: &str) -> anyhow::Result<()> {
        let (app, name) = (app_of(namespace), format!("{APP}.held-back"));
        let key = records::object("events", namespace, &name);
        let draft = EventDraft {
            reason: EventReason::HeldBack,
            message: format!("the sites do not get the newest plain objects: {why}"),
        };
        let told = self.catalog.read(&key);
        if told.is_some_and(|(event, _)| event["message"] == draft.message) {
            return Ok(());
        }
        let uid = application.view().try_uid();
        let uid = uid.and_then(|uid| uid.parse().ok()).context("no UID")?;
        let event = records::write(&kinds::event(&app, uid, &draft, &name));
        self.propose(namespace, &[put(key, event, Expect::Any)])
            .await
    }

    async fn propose(&self, namespace: &str, operations: &[Operation]) -> anyhow::Result<()> {
        super::propose(&self.catalog, namespace, operations).await
    }
}

/// Stores an Application of plain objects as a client would, so with its history and within its
/// quotas.
pub(super) async fn write_application(
    store: &CatalogStore,
    mut new: Value,
    old: Option<&Value>,
    holding: Option<&Holding>,
) -> Result<(), ApiError> {
    static KIND: LazyLock<Kind> = LazyLock::new(kinds::application);
    let (count, bytes) = (new.manifests().len(), Content::of(&new).bytes());
    if count > PLAIN_OBJECTS_MAX || bytes > MANIFEST_BYTES_MAX {
        return Err(ApiError::forbidden(format!(
            "the namespace has {count} objects with {bytes} bytes, which is too much: delete some"
        )));
    }
    if old.is_none() {
        new["metadata"]["uid"] = json!(uuid::Uuid::new_v4());
        new["metadata"]["finalizers"] = json!([FINALIZER]);
    }
    if old.is_none_or(|old| old["spec"] != new["spec"]) {
        new["metadata"]["annotations"][CHANGED_BY] = USER.into();
    }
    restricted::note_earlier(old.unwrap_or(&Value::Null), &mut new, || None);
    let replaces = old.map(|old| Revision::from_number(revision_of(old)));
    let written = match holding {
        Some(own) => {
            store
                .put_signed((own, &KIND, Writer::Composer), new, (replaces, None))
                .await
        }
        None => store.put((&KIND, Writer::Composer), new, replaces).await,
    };
    written.map(drop)
}

/// Passes the annotation of optional kinds on to their objects. Sites never get a definition.
fn mark_optional(catalog: &Catalog, entries: &[(String, Entry)], objects: &mut [Value]) {
    let mut known = BTreeMap::new();
    let is_optional = |kind: &String| {
        custom::outline(catalog, kind).is_some_and(|one| one.annotation(OPTIONAL) == Some("true"))
    };
    for ((key, _), object) in entries.iter().zip(objects) {
        if let Some(kind) = custom::kind_of_key(key)
            && *known.entry(kind).or_insert_with_key(is_optional)
        {
            object["metadata"]["annotations"][OPTIONAL] = "true".into();
        }
    }
}
