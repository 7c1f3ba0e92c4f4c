//! Follows everything that affects an owned application, and starts the work on it.

use std::sync::Arc;
use std::time::Duration;

use futures::future::OptionFuture;
use krake_consensus::{Batch, Change, Entry};
use krake_model::decision::Target;
use krake_model::{AppKey, GroupId, Revision};
use krake_spec::Defaults;
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::Value;
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::{Notify, mpsc};
use tokio::time::Instant;
use tracing::{debug, info};

use super::apps::OwnedApps;
use super::exchange::Trades;
use super::kept::Kept;
use super::news::{News, Silence};
use super::writes::write_tombstone;
use crate::clock::steady_now;
use crate::federation::Federation;
use crate::records::{self, CopyReport, ReportedState, app_of_key};
use crate::tasks::Tasks;
use crate::{volumes, work_queue};

/// Applications that are worked on at once. Each mostly waits for a site or for the catalog, so
/// there may be many more than processors.
const AT_ONCE: usize = 64;
/// The pause after tombstones could not be written.
const RELEASE_PAUSE: Duration = Duration::from_secs(1);
/// Prefix of the sites' records.
const SITES: &str = "sites/";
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
    pub(super) agent: crate::site::agent::Agent,
    pub(super) apps: Mutex<OwnedApps>,
    pub(super) trades: Mutex<Trades>,
    pub(super) kept: Mutex<Kept>,
    wake: Notify,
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
        agent: crate::site::agent::Agent,
    ) -> Self {
        Self {
            inner: Arc::new(Inner {
                federation,
                defaults,
                agent,
                apps: Mutex::default(),
                trades: Mutex::default(),
                kept: Mutex::default(),
                wake: Notify::new(),
            }),
        }
    }

    /// Starts the tasks, which run until the program ends. `reports` has the copy reports of sites.
    pub fn start(&self, tasks: &Tasks, reports: mpsc::Receiver<CopyReport>) {
        tasks.spawn("owner::follow_catalog", self.clone().follow_catalog());
        tasks.spawn("owner::follow_leadership", self.clone().follow_leadership());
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
        tasks.spawn("owner::dispatch", self.clone().dispatch());
    }

    /// Whether this node owns an application.
    pub fn owns(&self, app: &AppKey) -> bool {
        let catalog = &self.inner.federation.catalog;
        catalog.leads(catalog.group_of(app))
    }

    /// The number of applications that this node owns.
    pub fn owned(&self) -> usize {
        self.inner.apps.lock().len()
    }

    /// Notes that all changes of the application up to this revision have been seen.
    pub(super) fn has_seen(&self, app: &AppKey, revision: Revision) {
        self.inner.apps.lock().has_seen(app, revision);
    }

    /// Changes the queue, and wakes the task that works through it.
    fn change<T>(&self, change: impl FnOnce(&mut OwnedApps) -> T) -> T {
        let done = change(&mut self.inner.apps.lock());
        self.inner.wake.notify_one();
        done
    }

    pub(crate) fn look_at(&self, apps: impl IntoIterator<Item = AppKey>) {
        let mut apps = apps.into_iter().peekable();
        if apps.peek().is_some() {
            self.change(|owned| apps.for_each(|app| owned.look_at(app)));
        }
    }

    async fn follow_catalog(self) {
        let catalog = &self.inner.federation.catalog;
        let others = [
            SITES,
            "applications/",
            records::ASSIGN,
            records::VOLUMES,
            records::DEPARTED,
            records::GATEWAYS,
            records::SEALS,
        ];
        let mut batches = catalog.watch(&[&others[..], &DEFINITIONS].concat());
        loop {
            match batches.recv().await {
                Ok(round) => round.iter().for_each(|batch| self.take(batch)),
                Err(RecvError::Lagged(_)) => {
                    // A site's record may be among what was missed.
                    self.change(|owned| owned.decide_all(true));
                    let led = self.inner.apps.lock().led().clone();
                    for group in &led {
                        self.look_at(self.apps_of(*group));
                    }
                    self.spawn_release(led.into_iter().collect());
                }
                Err(RecvError::Closed) => return,
            }
        }
    }

    fn take(&self, batch: &Batch) {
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
                .chain([&records::GATEWAYS, &records::SEALS])
                .any(|prefix| batch.touches(prefix))
            {
                self.change(|owned| owned.decide_all(true));
            }
            if batch.reset || batch.touches(records::DEPARTED) {
                let led = self.inner.apps.lock().led().iter().copied().collect();
                self.spawn_release(led);
            }
            return;
        }
        if batch.reset {
            return self.look_at(self.apps_of(batch.group));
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
        self.look_at(touched(batch, is_news));
    }

    fn apps_of(&self, group: GroupId) -> Vec<AppKey> {
        let entries = self.inner.federation.catalog.list(group, "applications/");
        entries
            .iter()
            .filter_map(|(key, _)| app_of_key(key))
            .collect()
    }

    async fn follow_leadership(self) {
        let mut status = self.inner.federation.catalog.status();
        loop {
            let catalog = &self.inner.federation.catalog;
            let new = self.change(|owned| {
                // Read under the lock. Otherwise reports for a new group could arrive first, and
                // would be forgotten with the groups that this node does not lead.
                let led = status
                    .borrow_and_update()
                    .values()
                    .filter(|group| group.leads && group.group != GroupId::META)
                    .map(|group| group.group)
                    .collect();
                owned.lead(led, |app| catalog.group_of(app))
            });
            if !new.is_empty() {
                self.inner.kept.lock().clear();
            }
            for group in &new {
                debug!(%group, "this node owns the applications of the group");
                self.look_at(self.apps_of(*group));
            }
            self.spawn_release(new);
            if status.changed().await.is_err() {
                return;
            }
        }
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
            self.look_at([app]);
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
    }

    pub(super) fn spawn_release(&self, groups: Vec<GroupId>) {
        if !groups.is_empty() {
            tokio::spawn(self.clone().release_departed(groups));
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

    async fn dispatch(self) {
        let next = || self.inner.apps.lock().next(Instant::now());
        let work = |(app, memory)| {
            let owner = self.clone();
            async move {
                let looked = owner.work_on(&app, &memory).await;
                let group = owner.inner.federation.catalog.group_of(&app);
                owner.change(|owned| owned.done(&app, group, looked, steady_now(), Instant::now()));
            }
        };
        work_queue::dispatch(AT_ONCE, &self.inner.wake, next, work).await;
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
    use krake_config::Config;
    use krake_consensus::Expect;
    use krake_owner::{Memory, Next, coordinate};
    use serde_json::json;

    use super::*;
    use crate::catalog::put;
    use crate::kinds::FINALIZER;
    use crate::owner::loaded::{Loaded, load};
    use crate::run;
    use crate::testing::alone;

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

    /// Writes the application `shop`, and loads it.
    async fn stored(federation: &Federation, object: &Value) -> Loaded {
        let catalog = &federation.catalog;
        let shop = AppKey::new("default", "shop");
        let key = "applications/default/shop";
        let written = put(key, records::write(object), Expect::Any);
        let (group, command) = (catalog.group_of(&shop), vec![written]);
        catalog.propose(group, command).await.unwrap();
        let defaults = run::defaults(&Config::default());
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
