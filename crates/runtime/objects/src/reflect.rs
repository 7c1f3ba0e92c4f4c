//! Writes what sites report into the plain objects of the shards that this node leads.
//! [`krake_plain::reflect`] decides what.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use krake_consensus::{Batch, Entry, Expect, Operation, ProposeError};
use krake_model::application::{CopyState, CopyStatus};
use krake_model::condition::EventReason;
use krake_model::decision::Outcome;
use krake_model::jobs::JobKind;
use krake_model::phase::Phase;
use krake_model::{AppKey, AppView, GroupId, NodeId, Revision, Viewed as _, plain};
use krake_node_catalog::catalog::{self, Catalog, Limit, put};
use krake_node_catalog::clock::now;
use krake_node_catalog::controller::{self, Queue, Reconciler, Requeue};
use krake_node_catalog::custom;
use krake_node_catalog::frozen::{self, Stage};
use krake_node_catalog::kinds::event;
use krake_node_catalog::kinds::views::{self, Placement};
use krake_node_catalog::records::{self, APPLICATIONS, CopyReport, ReportedState};
use krake_owner::status::EventDraft;
use krake_plain::reflect::{Changes, Namespace, SiteCopy, Standing, Warning, reflect};
use krake_workload::custom::group_of;
use krake_workload::needs::kind_of;
use krake_workload::shipped::{has_ended, is_refused, origin};
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::sync::mpsc;

use crate::plain::jobs;
use crate::store::removals;
use crate::warnings::{warning_name, warnings_of, why_barred};

/// The pause after a namespace was written, so that the changes of a rollout share writes.
const WRITE_PAUSE: Duration = Duration::from_secs(1);
/// The pause after a reconciliation that has written nothing.
const IDLE_PAUSE: Duration = Duration::from_millis(100);
/// The most operations in one command, without the records of removals.
const OPERATIONS_MAX: usize = 100;
/// A command takes no further object once it has this many bytes.
const COMMAND_BYTES: usize = 512 * 1024;
/// The most events that a namespace keeps about refusals, and about warnings.
const EVENTS_MAX: usize = 16;
/// Reports that wait for the owner.
const REPORTS_MAX: usize = 64;

/// The last report of each backend that has observed the objects of a namespace.
type Reports = BTreeMap<(NodeId, String), Arc<CopyReport>>;

/// The parts of an Application that say what its sites get, and which copies count.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Application {
    metadata: views::Metadata,
    spec: Value,
    status: Shown,
}

/// Unlike a view, this fails on a copy that it cannot read, so that no wrong status is written.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Shown {
    copies: Vec<CopyStatus>,
    addresses: Vec<String>,
    completed_jobs: Vec<String>,
    failed_jobs: Vec<String>,
    no_site_admits: bool,
}

struct Reflector {
    catalog: Catalog,
    reports: Mutex<BTreeMap<AppKey, Reports>>,
    queue: Queue<AppKey>,
}

/// Starts the reflector. It reads the reports of sites on their way to the owner, which gets them
/// from the returned receiver.
pub fn start(
    catalog: Catalog,
    mut reports: mpsc::Receiver<CopyReport>,
) -> mpsc::Receiver<CopyReport> {
    let reflector = Arc::new(Reflector {
        catalog,
        reports: Mutex::default(),
        queue: Queue::default(),
    });
    let (owner, passed) = mpsc::channel(REPORTS_MAX);
    let reader = Arc::clone(&reflector);
    let tasks = &reflector.catalog.tasks;
    tasks.spawn("reflect::follow_reports", async move {
        while let Some(mut report) = reports.recv().await {
            reader.take_report(&mut report);
            if owner.send(report).await.is_err() {
                return;
            }
        }
    });
    controller::start(&reflector.catalog, &reflector);
    passed
}

impl Reflector {
    fn group(&self, namespace: &str) -> GroupId {
        self.catalog.group_of(&plain::app_of(namespace))
    }

    fn leads(&self, namespace: &str) -> bool {
        self.catalog.leads(self.group(namespace))
    }

    /// Takes the objects out of a report. The owner needs only those that are refused or have failed.
    fn take_report(&self, report: &mut CopyReport) {
        let app = report.app.clone();
        if !app.is_plain() || report.transfer.is_some() || !self.leads(&app.namespace) {
            return;
        }
        let objects = std::mem::take(&mut report.objects);
        let troubled = objects
            .iter()
            .filter(|(_, one)| one.refusal.is_some() || one.has_failed());
        report
            .objects
            .extend(troubled.map(|(name, one)| (name.clone(), one.clone())));
        let mut all = self.reports.lock();
        let own = all.entry(app.clone()).or_default();
        let place = (report.node, report.backend.clone());
        if matches!(report.state, ReportedState::Deleting | ReportedState::Gone) {
            own.remove(&place);
        } else if report.namespace.is_some() {
            // Only a report with a namespace is an observation.
            let report = report.clone();
            own.insert(place, Arc::new(CopyReport { objects, ..report }));
        }
        drop(all);
        self.queue.add(app);
    }
}

/// The Application that runs a plain object, or would run it.
fn app_of(key: &str, entry: &Entry) -> AppKey {
    let (namespace, _) = records::object_names(key);
    match jobs::is_apart(key, entry) {
        true => plain::app_of_job(&namespace, &jobs::label_of(key)),
        false => plain::app_of(&namespace),
    }
}

impl Reconciler for Reflector {
    type Key = AppKey;
    const NAME: &str = "reflector";
    const PREFIXES: &[&str] = &[records::OBJECTS, APPLICATIONS];
    const AT_ONCE: usize = 16;

    fn queue(&self) -> &Queue<Self::Key> {
        &self.queue
    }

    fn resync(&self, groups: &[GroupId]) {
        for group in groups.iter().filter(|group| self.catalog.leads(**group)) {
            for (key, entry) in self.catalog.list(*group, records::OBJECTS) {
                self.queue.add(app_of(&key, &entry));
            }
        }
    }

    fn elected(&self, groups: &[GroupId]) {
        self.reports
            .lock()
            .retain(|app, _| self.leads(&app.namespace));
        self.resync(groups);
    }

    fn changed(&self, batch: &Batch) {
        let is_led = self.catalog.leads(batch.group);
        for change in batch.changes.iter().filter(|_| is_led) {
            if change.key.starts_with(records::OBJECTS) {
                let newest = change.entry.as_ref().or(change.previous.as_ref());
                self.queue
                    .extend(newest.map(|entry| app_of(&change.key, entry)));
            } else if change.key.starts_with(APPLICATIONS) {
                self.queue
                    .extend(records::app_of_key(&change.key).filter(AppKey::is_plain));
            }
        }
    }

    async fn reconcile(&self, app: &AppKey) -> anyhow::Result<Requeue> {
        let namespace = &app.namespace;
        let stage = frozen::stage_of_objects(&self.catalog, namespace);
        if !self.leads(namespace) || stage.is_some_and(|stage| stage != Stage::TakingOver) {
            return Ok(Requeue::default());
        }
        let (group, mut objects, mut revisions) =
            (self.group(namespace), Vec::new(), BTreeMap::new());
        let mut plurals = BTreeMap::new();
        for (plural, key, entry) in self.entries(app) {
            if let Some(object) = catalog::parse::<Value>(&key, &entry) {
                plurals.extend(group_of(&object).map(|_| (kind_of(&object), plural)));
                revisions.insert(key, entry.modified);
                objects.push(object);
            }
        }
        let changes = self.changes(app, &objects).map_err(anyhow::Error::msg)?;
        let again = changes.again;
        let operations = self.operations(app, changes, &revisions, &plurals);
        // The end of a Job makes way for the next one.
        let rest = match operations.is_empty() || app.is_job() {
            true => IDLE_PAUSE,
            false => WRITE_PAUSE,
        };
        let (catalog, mut failed) = (&self.catalog, None);
        for (is_new, command) in commands(operations) {
            let command = removals::with_records(catalog, group, command);
            // A full shard still takes a status, but no further objects.
            let written = match is_new {
                true if krake_node_catalog::shares::refusal(&self.catalog, group, namespace)
                    .is_some() =>
                {
                    continue;
                }
                true => catalog.submit(group, command).await,
                false => catalog.gather(group, Limit::WithReserve, command).await,
            };
            match written {
                Ok(_) | Err(ProposeError::Full { .. }) => {}
                Err(error @ ProposeError::Conflict { .. }) => failed = Some(error.into()),
                Err(error) => return Err(error.into()),
            }
        }
        let after = again.map(|due| Duration::from_millis(due.millis_since(now())));
        failed.map_or(Ok(Requeue { after, rest }), Err)
    }
}

impl Reflector {
    /// The plain objects of an Application, each with its plural and its key.
    fn entries(&self, app: &AppKey) -> Vec<(String, String, Entry)> {
        let (group, mut all) = (self.group(&app.namespace), Vec::new());
        if let Some(name) = app.job() {
            let (plural, key) = (
                JobKind::split(&name).0.plural(),
                jobs::key_of(&app.namespace, &name),
            );
            all.extend(
                self.catalog
                    .get(group, &key)
                    .map(|entry| (plural.to_owned(), key, entry)),
            );
        } else {
            for plural in custom::plain_plurals(&self.catalog, group) {
                let entries = self
                    .catalog
                    .entries(&records::objects(&plural, &app.namespace));
                all.extend(
                    entries
                        .into_iter()
                        .map(|(key, entry)| (plural.clone(), key, entry)),
                );
            }
        }
        all.retain(|(_, key, entry)| jobs::is_apart(key, entry) == app.is_job());
        all
    }

    fn changes(&self, app: &AppKey, objects: &[Value]) -> Result<Changes, String> {
        let found = self.catalog.find(&records::app_key(app).view())?;
        if found.is_none() {
            self.reports.lock().remove(app);
        }
        let Application {
            metadata,
            spec,
            status,
        } = found.map(|(app, _)| app).unwrap_or_default();
        let reports = self.reports.lock().get(app).cloned();
        let mut reports = reports.unwrap_or_default();
        reports.retain(|_, report| metadata.uid == Some(report.uid));
        let members = self.catalog.members();
        let mut assignments = self.catalog.assignments(app)?;
        assignments.retain(|(_, assign, _)| metadata.uid == Some(assign.uid));
        let mut copies = Vec::new();
        for (_, assign, entry) in &assignments {
            let phase = Phase::of(assign);
            for copy in &assign.copies {
                let (site, backend) = (&copy.target.site, &copy.target.backend);
                let member = members.iter().find(|member| member.site.name == *site);
                let report = member.and_then(|one| reports.get(&(one.node, backend.clone())));
                // The status follows the assignment with a delay, and may lack a new copy.
                let mut shown = status.copies.iter();
                let shown = shown.find(|shown| (&shown.site, &shown.backend) == (site, backend));
                copies.push(SiteCopy {
                    site,
                    standing: Standing::of(&phase, copy),
                    state: shown.map_or(CopyState::Pending, |shown| shown.state),
                    objects: report.map(|report| &report.objects),
                    has_newest: report.is_some_and(|report| report.epoch >= entry.epoch()),
                });
            }
        }
        let key = records::placement_key(app);
        // The decision about a Job matters only while it has no site, or a site refuses it.
        let runs = |copy: &SiteCopy<'_>| {
            let mut reported = copy.objects.into_iter().flat_map(BTreeMap::values);
            copy.state != CopyState::Unknown && reported.all(|one| one.refusal.is_none())
        };
        let is_settled = app.is_job()
            && !status.no_site_admits
            && copies.iter().any(|copy| copy.standing == Standing::Counts)
            && copies.iter().all(runs);
        let placement = (!is_settled)
            .then(|| self.catalog.read(&key.view::<Placement>()))
            .flatten();
        let decision = placement.and_then(|(placement, _)| placement.status.decision);
        let decision = decision.filter(|one| metadata.generation == Some(one.generation));
        let refused = objects
            .iter()
            .filter(|one| group_of(one).is_some() && is_refused(one));
        let manifests = AppView::of_spec(&spec).manifests();
        // The Application may still be that of an earlier Job with the same name.
        let job = objects.first().filter(|job| {
            let mut sent = manifests.iter().filter_map(origin);
            app.is_job() && sent.any(|(uid, _)| job.view().uid() == uid)
        });
        let decision = decision.filter(|_| job.is_some() || !app.is_job());
        let failed = decision
            .as_ref()
            .filter(|one| one.outcome == Outcome::Unplaceable);
        let reason = failed.map(|one| one.reason.clone());
        let namespace = Namespace {
            repeats_jobs: AppView::of_spec(&spec).repeats_jobs(),
            ended: &status.completed_jobs,
            failed: &status.failed_jobs,
            candidates: decision.as_ref().map_or(&[], |one| &one.candidates),
            serving: &custom::serving(&self.catalog, &Vec::from_iter(refused.map(kind_of))),
            unsuitable: failed.map_or(&[], |one| &one.candidates),
            objects,
            manifests,
            exposed: krake_workload::list(&spec, "expose"),
            addresses: &status.addresses,
            copies: &copies,
        };
        let mut changes = reflect(namespace, now());
        if app.is_job() {
            // It is no problem that a Job waits for its turn.
            let open = objects.first().filter(|job| !has_ended(job));
            let barred = match decision.is_some() && metadata.deletion_timestamp.is_none() {
                _ if is_settled && job.is_some() => None,
                true => job.zip(reason).filter(|_| status.no_site_admits),
                false => open.and_then(|job| Some((job, why_barred(&self.catalog, app, job)?))),
            };
            changes.warnings = Vec::from_iter(barred.map(|(job, message)| Warning {
                object: job.clone(),
                reason: EventReason::NoSuitableSite,
                message,
            }));
        }
        Ok(changes)
    }

    /// `custom` has the plural of each custom kind among the objects.
    fn operations(
        &self,
        app: &AppKey,
        changes: Changes,
        revisions: &BTreeMap<String, Revision>,
        custom: &BTreeMap<String, String>,
    ) -> Vec<Operation> {
        let place = |object: &Value| {
            let plural = match custom.get(&kind_of(object)) {
                Some(plural) => plural,
                None => plain::kind_named(object["kind"].as_str()?)?.plural,
            };
            let name = object.view().try_name()?;
            let key = records::object_key(plural, &app.namespace, name);
            let read = revisions.get(&key).copied();
            Some((key, read.map_or(Expect::Absent, Expect::Revision)))
        };
        let written = changes.written.into_iter().filter_map(|mut object| {
            let (key, expect) = place(&object)?;
            if object["metadata"].get("uid").is_none() {
                object["metadata"]["uid"] = json!(uuid::Uuid::new_v4());
                object["metadata"]["creationTimestamp"] = now().to_seconds_string().into();
            }
            Some(put(key, records::write(&object), expect))
        });
        let removed = changes.removed.iter().filter_map(place);
        let removed = removed.map(|(key, expect)| Operation::Delete { key, expect });
        let events = self.events(app, changes.events);
        let events = events.into_iter().chain(self.warn(app, changes.warnings));
        written.chain(removed).chain(events).collect()
    }

    /// Keeps one event for each warning, as long as it holds.
    fn warn(&self, app: &AppKey, warnings: Vec<Warning>) -> Vec<Operation> {
        let (mut operations, expect) = (Vec::new(), Expect::Any);
        let begin = warnings_of(app);
        let key = |name: &str| records::object_key("events", &app.namespace, name);
        let known = self
            .catalog
            .read_all(&records::object("events", &app.namespace, &begin).as_prefix());
        let known = known.into_iter().map(|(key, event, _)| (key, event));
        let mut known: BTreeMap<String, Value> = known.collect();
        for one in warnings.into_iter().take(EVENTS_MAX) {
            let name = warning_name(app, &one.object);
            let told = known.remove(&key(&name));
            if told.is_none_or(|told| told["message"] != one.message) {
                let event = event_about(app, &one.object, (one.reason, one.message), &name);
                operations.extend(event.map(|new| put(key(&name), records::write(&new), expect)));
            }
        }
        operations.extend(
            known
                .into_keys()
                .map(|key| Operation::Delete { key, expect }),
        );
        operations
    }

    /// Writes an event for each refusal and preemption, and deletes the oldest ones.
    fn events(&self, app: &AppKey, news: Vec<Warning>) -> Vec<Operation> {
        let (mut operations, expect) = (Vec::new(), Expect::Any);
        let begin = format!("{}.refused-", app.name);
        let key = |name: &str| records::object_key("events", &app.namespace, name);
        for one in news.into_iter().take(EVENTS_MAX) {
            let name = format!("{begin}{}", uuid::Uuid::new_v4().simple());
            let event = event_about(app, &one.object, (one.reason, one.message), &name);
            operations.extend(event.map(|new| put(key(&name), records::write(&new), expect)));
        }
        if !operations.is_empty() {
            let group = self.catalog.group_of(app);
            let mut known = self.catalog.list(group, &key(&begin));
            known.sort_by_key(|(_, entry)| std::cmp::Reverse(entry.created));
            let oldest = known.into_iter().skip(EVENTS_MAX - operations.len());
            operations.extend(oldest.map(|(key, _)| Operation::Delete { key, expect }));
        }
        operations
    }
}

/// A Warning event about a plain object.
fn event_about(
    app: &AppKey,
    object: &Value,
    (reason, message): (EventReason, String),
    name: &str,
) -> Option<Value> {
    let uid = object.view().try_uid()?.parse().ok()?;
    let draft = EventDraft { reason, message };
    let mut event = event(app, uid, &draft, name);
    let about = &mut event["involvedObject"];
    about["apiVersion"] = object["apiVersion"].clone();
    about["kind"] = object["kind"].clone();
    about["name"] = object["metadata"]["name"].clone();
    Some(event)
}

/// Splits operations into commands, and says of each whether it creates objects.
fn commands(operations: Vec<Operation>) -> Vec<(bool, Vec<Operation>)> {
    let creates = |one: &Operation| {
        matches!(
            one,
            Operation::Put {
                expect: Expect::Absent,
                ..
            }
        )
    };
    let (new, others): (Vec<_>, Vec<_>) = operations.into_iter().partition(creates);
    let (mut commands, mut bytes) = (Vec::<(bool, Vec<Operation>)>::new(), 0);
    for operation in new.into_iter().chain(others) {
        let size = match &operation {
            Operation::Put { value, .. } => value.len(),
            _ => 0,
        };
        match commands.last_mut() {
            Some((is_new, last))
                if *is_new == creates(&operation)
                    && last.len() < OPERATIONS_MAX
                    && bytes < COMMAND_BYTES =>
            {
                last.push(operation);
                bytes += size;
            }
            _ => {
                commands.push((creates(&operation), vec![operation]));
                bytes = size;
            }
        }
    }
    commands
}
