//! Follows everything that affects an owned application, and starts the work on it.

use std::sync::Arc;
use std::time::Duration;

use futures::future::OptionFuture;
use krake_consensus::{Batch, Change, Entry};
use krake_model::decision::Target;
use krake_model::keys::REQUIRE;
use krake_model::{AppKey, GroupId, Revision, Viewed as _};
use krake_node_catalog::clock::steady_now;
use krake_node_catalog::controller::{self, Queue, Reconciler, Requeue};
use krake_node_catalog::records::{self, APPLICATIONS, CopyReport, ReportedState, app_of_key};
use krake_node_catalog::{level, volumes};
use krake_node_federation::federation::Federation;
use krake_owner::bursts::Load;
use krake_spec::Defaults;
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::Value;
use tokio::sync::{Notify, Semaphore, mpsc};
use tokio::time::Instant;
use tracing::{debug, info};

use super::apps::OwnedApps;
use super::exchange::Trades;
use super::kept::Kept;
use super::lines::Lines;
use super::news::{News, Silence};
use super::writes::write_tombstone;

/// The pause after tombstones could not be written.
const RELEASE_PAUSE: Duration = Duration::from_secs(1);
/// Prefix of the sites' records.
const SITES: &str = "sites/";
/// Prefix of the Namespace objects.
const NAMESPACES: &str = "namespaces/";
/// Prefixes of what defines the metrics and the defaults for applications.
const DEFINITIONS: [&str; 2] = ["metrics/", "placementdefaults/"];
/// How often the owner checks which members are silent.
const SILENCE_INTERVAL: Duration = Duration::from_millis(500);
/// The least time between two searches for applications that doze.
const WAKE_INTERVAL: Duration = Duration::from_secs(1);

/// The owner of the applications in the shards that this node leads. Cheap to clone.
#[derive(Clone)]
pub struct Owner {
    pub(super) inner: Arc<Inner>,
}

pub(super) struct Inner {
    pub(super) federation: Federation,
    pub(super) defaults: Defaults,
    pub(super) agent: krake_node_site::agent::Agent,
    pub(super) apps: Mutex<OwnedApps>,
    pub(super) trades: Mutex<Trades>,
    pub(super) kept: Mutex<Kept>,
    pub(super) lines: Lines,
    pub(super) load: Mutex<Load>,
    /// Limits the tickets that are on their way.
    pub(super) tickets: Semaphore,
    queue: Arc<Queue<AppKey>>,
}

impl std::fmt::Debug for Owner {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Owner").finish_non_exhaustive()
    }
}

impl Owner {
    /// Makes an owner. It decides nothing before [`Owner::start`].
    pub fn new(
        federation: Federation,
        defaults: Defaults,
        agent: krake_node_site::agent::Agent,
    ) -> Self {
        let apps = OwnedApps::default();
        Self {
            inner: Arc::new(Inner {
                federation,
                defaults,
                agent,
                queue: Arc::clone(&apps.queue),
                apps: Mutex::new(apps),
                trades: Mutex::default(),
                kept: Mutex::default(),
                lines: Lines::default(),
                load: Mutex::default(),
                tickets: Semaphore::new(super::tickets::OPEN_MAX),
            }),
        }
    }

    /// Starts the tasks, which run until the program ends. `reports` has the copy reports of sites.
    pub fn start(&self, reports: mpsc::Receiver<CopyReport>) {
        let (inner, own) = (Arc::downgrade(&self.inner), self.inner.federation.own);
        self.inner.agent.capacity.set_local_owner(move |app, call| {
            let owner = inner.upgrade().map(|inner| Self { inner });
            owner.is_some_and(|owner| owner.called(own, app, call))
        });
        controller::start(self.catalog(), &Arc::new(self.clone()));
        let tasks = &self.catalog().tasks;
        let stirred = Arc::new(Notify::new());
        tasks.spawn(
            "owner::wake_when",
            self.clone().wake_when(Arc::clone(&stirred)),
        );
        tasks.spawn(
            "owner::follow_view",
            self.clone().follow_view(Arc::clone(&stirred)),
        );
        tasks.spawn(
            "owner::follow_reports",
            self.clone().follow_reports(reports),
        );
        tasks.spawn(
            "owner::follow_silence",
            self.clone().follow_silence(stirred),
        );
        tasks.spawn("owner::follow_trades", self.clone().follow_trades());
    }

    /// Whether this node owns an application.
    pub fn owns(&self, app: &AppKey) -> bool {
        let catalog = &self.inner.federation.catalog;
        catalog.leads(catalog.group_of(app))
    }

    /// The Raft term of an application's shard.
    pub(super) fn term_of(&self, app: &AppKey) -> u64 {
        let (status, group) = (self.catalog().status(), self.catalog().group_of(app));
        let status = status.borrow();
        status.get(&group).map_or(0, |status| status.term)
    }

    /// The number of applications that this node owns.
    pub fn owned(&self) -> usize {
        self.inner.apps.lock().len()
    }

    /// Notes that all changes of the application up to this revision have been seen.
    pub(super) fn has_seen(&self, app: &AppKey, revision: Revision) {
        self.inner.apps.lock().has_seen(app, revision);
    }

    fn change<T>(&self, change: impl FnOnce(&mut OwnedApps) -> T) -> T {
        change(&mut self.inner.apps.lock())
    }

    /// Queues these applications.
    pub(crate) fn enqueue(&self, apps: impl IntoIterator<Item = AppKey>) {
        self.inner.queue.extend(apps);
    }

    /// Queues all applications of these groups, and tidies up after the sites that have left.
    fn take_over(&self, groups: Vec<GroupId>) {
        for group in &groups {
            let entries = self.catalog().list(*group, APPLICATIONS);
            self.enqueue(entries.iter().filter_map(|(key, _)| app_of_key(key)));
        }
        self.spawn_release(groups);
    }

    async fn follow_view(self, stirred: Arc<Notify>) {
        let mut view = self.inner.federation.network.view();
        let mut news = News::new(Instant::now());
        loop {
            if news.take(view.borrow_and_update().values().map(|seen| &seen.report)) {
                stirred.notify_one();
            }
            let due = news.due(Instant::now(), self.owned());
            if !due.room.is_empty() {
                let has_room = |at: &Target| due.room.contains(&(at.node, at.backend.clone()));
                self.change(|owned| owned.ask_again(has_room));
            }
            if due.all {
                self.change(|owned| owned.decide_all(due.backends));
            }
            let next = OptionFuture::from(news.next().map(tokio::time::sleep_until));
            tokio::select! {
                changed = view.changed() => if changed.is_err() { return },
                Some(()) = next => {}
            }
        }
    }

    async fn follow_silence(self, stirred: Arc<Notify>) {
        let mut interval = tokio::time::interval(SILENCE_INTERVAL);
        interval.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut silence = Silence::default();
        loop {
            interval.tick().await;
            let unheard = self.inner.federation.network.unheard();
            let [silent, back] = silence.take(unheard.into_keys().collect());
            if !back.is_empty() {
                self.change(|owned| owned.ask_again(|at| back.contains(&at.node)));
            }
            let changed = &silent | &back;
            if !changed.is_empty() {
                self.change(|owned| owned.look_at_copies(&changed));
                stirred.notify_one();
            }
        }
    }

    async fn wake_when(self, stirred: Arc<Notify>) {
        loop {
            stirred.notified().await;
            self.change(OwnedApps::wake);
            tokio::time::sleep(WAKE_INTERVAL).await;
        }
    }

    async fn follow_reports(self, mut reports: mpsc::Receiver<CopyReport>) {
        while let Some(report) = reports.recv().await {
            let app = report.app.clone();
            if !self.owns(&app) {
                continue;
            }
            if report.state == ReportedState::Gone {
                tokio::spawn(self.clone().clear_tombstone(report.clone()));
            }
            let memory = self.inner.apps.lock().memory(&app);
            memory.lock().report(report);
            self.enqueue([app]);
        }
    }

    /// Removes a site from a tombstone, because it has removed its copy of a deleted application.
    async fn clear_tombstone(self, report: CopyReport) {
        let catalog = &self.inner.federation.catalog;
        let key = records::tomb_key(&report.app, &report.uid);
        let Some((mut tomb, entry)) = catalog.read(&key) else {
            return;
        };
        tomb.targets.retain(|target| target.node != report.node);
        if let Err(error) = write_tombstone(catalog, &tomb, &entry).await {
            info!(app = %report.app, %error, "a tombstone stays for now");
        }
        // A successor may wait for the volumes there.
        self.change(|owned| owned.decide(&report.app));
    }

    pub(super) fn spawn_release(&self, groups: Vec<GroupId>) {
        if !groups.is_empty() {
            let release = self.clone().release_departed(groups);
            self.catalog().tasks.spawn_once("owner::release", release);
        }
    }

    /// Removes sites that left the federation from all tombstones, and the objects of their
    /// volumes.
    async fn release_departed(self, groups: Vec<GroupId>) {
        let catalog = &self.inner.federation.catalog;
        let departed = catalog.departures();
        let waits = |target: &Target| !departed.contains_key(&target.node);
        for group in groups {
            while !departed.is_empty() && catalog.leads(group) {
                let tombs = catalog.read_all(&records::tombstones().within(group));
                let (mut all_done, mut failed) = (true, false);
                for (_, mut tomb, entry) in tombs {
                    if tomb.targets.iter().all(waits) {
                        continue;
                    }
                    all_done = false;
                    tomb.targets.retain(waits);
                    let written = write_tombstone(catalog, &tomb, &entry).await;
                    if let Err(error) = written {
                        failed = true;
                        info!(app = %tomb.app, %error, "a tombstone stays for now");
                    }
                }
                let kept = volumes::under(
                    catalog,
                    &records::objects(volumes::PLURAL, "").within(group),
                );
                for volume in kept.iter().filter(|volume| !waits(&volume.spec.target)) {
                    all_done = false;
                    failed |= volumes::withdraw(catalog, &volume.spec).await.is_err();
                }
                if all_done {
                    break;
                }
                if failed {
                    tokio::time::sleep(RELEASE_PAUSE).await;
                }
            }
        }
    }
}

impl Reconciler for Owner {
    type Key = AppKey;
    const NAME: &str = "owner";
    const PREFIXES: &[&str] = &[
        SITES,
        APPLICATIONS,
        records::ASSIGN,
        records::VOLUMES,
        records::DEPARTED,
        records::GATEWAYS,
        records::SEALS,
        NAMESPACES,
        level::KEY,
        DEFINITIONS[0],
        DEFINITIONS[1],
    ];
    /// Each application mostly waits for a site or for the catalog.
    const AT_ONCE: usize = 64;

    fn queue(&self) -> &Queue<Self::Key> {
        &self.inner.queue
    }

    fn resync(&self, groups: &[GroupId]) {
        let mut led = Vec::from_iter(self.inner.apps.lock().led().clone());
        match groups.contains(&GroupId::META) {
            true => self.change(|owned| owned.decide_all(true)),
            false => led.retain(|group| groups.contains(group)),
        }
        self.take_over(led);
    }

    fn elected(&self, _: &[GroupId]) {
        let catalog = self.catalog();
        let new = self.change(|owned| {
            // Read under the lock. Otherwise reports for a new group could arrive first, and would be
            // forgotten with the groups that this node does not lead.
            let shards = catalog.shard_groups().into_iter();
            let led = shards.filter(|group| catalog.leads(*group)).collect();
            owned.lead(led, |app| catalog.group_of(app))
        });
        if !new.is_empty() {
            debug!(groups = ?new, "this node owns the applications of these groups");
            self.inner.kept.lock().clear();
        }
        self.take_over(new);
    }

    fn changed(&self, batch: &Batch) {
        if batch.group == GroupId::META {
            if batch.touches(SITES) {
                let keys = batch.changes.iter().map(|change| change.key.as_str());
                let names = keys.filter_map(|key| key.strip_prefix(SITES));
                let names = names.map(ToOwned::to_owned).collect();
                self.change(|owned| {
                    owned.forget(&names);
                    owned.decide_all(true);
                });
            }
            if DEFINITIONS
                .iter()
                .chain([&records::GATEWAYS, &records::SEALS, &level::KEY])
                .any(|prefix| batch.touches(prefix))
                || batch.changes.iter().any(changes_constraints)
            {
                self.change(|owned| owned.decide_all(true));
            }
            if batch.touches(records::DEPARTED) {
                let led = self.inner.apps.lock().led().iter().copied().collect();
                self.spawn_release(led);
            }
            return;
        }
        let kept = batch
            .changes
            .iter()
            .filter(|change| change.key.starts_with(records::VOLUMES));
        for app in kept.filter_map(|change| app_of_key(&change.key)) {
            self.change(|owned| owned.decide(&app));
        }
        let assigned = batch
            .changes
            .iter()
            .filter(|change| change.key.starts_with(records::ASSIGN));
        for app in assigned.filter_map(|change| app_of_key(&change.key)) {
            self.change(|owned| owned.decide_followers(&app));
        }
        let is_news = |app: &AppKey| {
            let owned = self.inner.apps.lock();
            owned.is_news(batch.group, app, batch.revision)
        };
        self.enqueue(touched(batch, is_news));
    }

    async fn reconcile(&self, app: &AppKey) -> anyhow::Result<Requeue> {
        let memory = self.change(|owned| owned.memory(app));
        let looked = self.work_on(app, &memory).await;
        let group = self.catalog().group_of(app);
        let wait = self.change(|owned| owned.done(app, group, looked, steady_now()));
        Ok(wait.into())
    }
}

/// The applications that the owner has to look at after these changes. `is_news` leaves out the
/// owner's own writes.
fn touched(batch: &Batch, is_news: impl Fn(&AppKey) -> bool) -> Vec<AppKey> {
    let changes = batch.changes.iter().filter(|change| {
        change.key.starts_with("applications/") || change.key.starts_with(records::ASSIGN)
    });
    changes
        .filter_map(|change| {
            let app = app_of_key(&change.key)?;
            (is_news(&app) && concerns_owner(change)).then_some(app)
        })
        .collect()
}

/// The fields of an application that its owner reads. The generation stands for the spec. Other
/// metadata, such as labels and most annotations, may change all the time without a reason to look.
#[derive(PartialEq, Deserialize)]
struct WatchedFields {
    metadata: WatchedMetadata,
    #[serde(default)]
    status: Value,
}

/// The metadata among the [`WatchedFields`].
#[derive(Default, PartialEq, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct WatchedMetadata {
    uid: Value,
    generation: Value,
    deletion_timestamp: Value,
    finalizers: Value,
    annotations: WatchedAnnotations,
}

/// The annotations among the [`WatchedFields`].
#[derive(Default, PartialEq, Deserialize)]
#[serde(default)]
struct WatchedAnnotations {
    #[serde(rename = "krake.dev/confirmed-loss")]
    confirmed_loss: Value,
    #[serde(rename = "krake.dev/start-now")]
    start_now: Value,
    #[serde(rename = "krake.dev/priority")]
    priority: Value,
}

/// Whether a change gives a namespace other constraints.
fn changes_constraints(change: &Change) -> bool {
    let text = |entry: Option<&Entry>| {
        let object = records::read::<Value>(&change.key, &entry?.value).ok()?;
        object.view().annotation(REQUIRE).map(str::to_owned)
    };
    change.key.starts_with(NAMESPACES)
        && text(change.previous.as_ref()) != text(change.entry.as_ref())
}

/// Whether a change affects a field that the owner reads.
fn concerns_owner(change: &Change) -> bool {
    let fields = |entry: &Entry| records::read::<WatchedFields>(&change.key, &entry.value).ok();
    let is_same = || {
        let before = fields(change.previous.as_ref()?)?;
        Some(before == fields(change.entry.as_ref()?)?)
    };
    change.key.starts_with(records::ASSIGN) || is_same() != Some(true)
}

#[cfg(test)]
mod tests {
    use krake_consensus::Expect;
    use krake_fixtures::alone;
    use krake_model::keys::FINALIZER;
    use krake_node_catalog::catalog::put;
    use krake_owner::{Memory, Next, coordinate};
    use serde_json::json;

    use super::*;
    use crate::loaded::{Loaded, load};

    fn app() -> Value {
        let manifest = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "a"}});
        json!({
            "metadata": {
                "uid": "00000000-0000-0000-0000-000000000007", "generation": 1,
                "finalizers": [FINALIZER], "annotations": {"value": "0"},
            },
            "spec": {"source": {"manifests": [manifest]}},
            "status": {"phase": "Running"},
        })
    }

    fn change(key: &str, previous: Option<&Value>, now: Option<&Value>) -> Change {
        let entry = |object: &Value| Entry {
            value: records::write(object),
            created: Revision::NONE,
            modified: Revision::NONE,
            incarnation: 0,
            term: 1,
            index: 1,
        };
        Change {
            key: key.to_owned(),
            entry: now.map(entry),
            previous: previous.map(entry),
        }
    }

    /// A change of the application of this name.
    fn changed(name: &str, write: impl FnOnce(&mut Value)) -> Change {
        let mut now = app();
        write(&mut now);
        let key = format!("applications/default/{name}");
        change(&key, Some(&app()), Some(&now))
    }

    #[test]
    fn only_what_an_owner_reads_of_an_application_calls_for_a_look() {
        let changes = [
            changed("annotated", |app| {
                app["metadata"]["annotations"]["value"] = "1".into();
            }),
            changed("labelled", |app| {
                app["metadata"]["labels"] = json!({"tier": "gold"});
            }),
            changed("respecified", |app| {
                app["metadata"]["generation"] = 2.into()
            }),
            changed("another", |app| app["metadata"]["uid"] = "b".into()),
            changed("deleted", |app| {
                app["metadata"]["deletionTimestamp"] = "2026-12-17T00:00:00Z".into();
            }),
            changed("released", |app| app["metadata"]["finalizers"] = json!([])),
            changed("told", |app| app["status"]["phase"] = "Lost".into()),
            change("applications/default/new", None, Some(&app())),
            change("applications/default/gone", Some(&app()), None),
            change("assign/default/assigned", Some(&app()), Some(&app())),
            change("placements/default/placed", None, Some(&app())),
        ];
        let batch = Batch {
            group: GroupId::of_shard(0),
            revision: Revision::NONE,
            reset: false,
            changes: changes.into(),
        };
        let names = |is_news: fn(&AppKey) -> bool| {
            let apps = touched(&batch, is_news).into_iter();
            apps.map(|app| app.name).collect::<Vec<_>>()
        };
        assert_eq!(
            names(|_| true),
            [
                "respecified",
                "another",
                "deleted",
                "released",
                "told",
                "new",
                "gone",
                "assigned"
            ]
        );
        assert_eq!(names(|app| app.name == "told"), ["told"]);
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn commands_of_a_burst_share_entries_and_fail_one_by_one() {
        let directory = tempfile::tempdir().unwrap();
        let catalog = alone(directory.path()).await.catalog;
        let group = GroupId::of_shard(0);
        let write = |number: usize| {
            // Each tenth expects a key that does not exist.
            let expect = match number % 10 {
                0 => Expect::Revision(Revision::from_number(1)),
                _ => Expect::Absent,
            };
            let command = vec![put(format!("kv/{number}"), "1".into(), expect)];
            catalog.gather(
                group,
                krake_node_catalog::catalog::Limit::WithReserve,
                command,
            )
        };
        let results = futures::future::join_all((0..200).map(write)).await;
        for (number, result) in results.iter().enumerate() {
            let stored = catalog.get(group, &format!("kv/{number}"));
            assert_eq!(result.is_ok(), number % 10 != 0, "{number}: {result:?}");
            assert_eq!(
                stored.map(|it| it.modified),
                result.as_ref().ok().map(|it| it.revision)
            );
        }
        let entries =
            std::collections::BTreeSet::from_iter(results.iter().flatten().map(|it| it.index));
        assert!(entries.len() < 90, "{entries:?}");
    }

    /// Writes the application `shop`, and loads it.
    async fn stored(federation: &Federation, object: &Value) -> Loaded {
        let catalog = &federation.catalog;
        let shop = AppKey::new("default", "shop");
        let key = "applications/default/shop";
        let written = put(key, records::write(object), Expect::Any);
        let (group, command) = (catalog.group_of(&shop), vec![written]);
        catalog.propose(group, command).await.unwrap();
        let defaults = krake_fixtures::DEFAULTS;
        load(federation, &defaults, &shop, None).unwrap()
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn what_was_read_is_current_until_somebody_writes_anything_of_it() {
        let directory = tempfile::tempdir().unwrap();
        let federation = alone(directory.path()).await;
        let mut object = app();
        let loaded = stored(&federation, &object).await;
        assert!(loaded.is_current(&federation.catalog));
        object["metadata"]["annotations"]["value"] = "1".into();
        stored(&federation, &object).await;
        assert!(!loaded.is_current(&federation.catalog));
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn what_another_version_has_taken_suits_no_site_and_can_be_deleted() {
        let directory = tempfile::tempdir().unwrap();
        let federation = alone(directory.path()).await;
        for (part, value, wrong) in [
            (
                "placement",
                json!({"require": ["location in DE"]}),
                "spec.placement.require[0]",
            ),
            (
                "failover",
                json!({"patience": "1h"}),
                "spec.failover.patience",
            ),
            ("failover", json!({"mode": "soon"}), "spec"),
        ] {
            let mut object = app();
            object["spec"][part] = value;
            let loaded = stored(&federation, &object).await;
            let told = loaded.app.policy.require[0].to_string();
            let expected = format!("{wrong} is not valid in this version of krake-node (");
            assert!(told.starts_with(&expected), "{told}");
            let manifests = loaded.spec().source.manifests;
            assert_eq!(manifests.len(), 1, "{wrong} says nothing of the rest");
            object["metadata"]["deletionTimestamp"] = "2026-12-17T00:00:00Z".into();
            let deleted = stored(&federation, &object).await;
            let (_, next) = coordinate(
                &deleted.app,
                None,
                &mut Memory::default(),
                &federation.moment(),
            );
            assert!(matches!(next, Next::Finish(None)), "{next:?}");
        }
    }
}
