//! An Indexed Job whose parts are placed, fail over and end at sites with little capacity.
//!
//! The parts, their Applications and their statuses are those of `krake-plain`. The loops that call
//! it and Kubernetes' controller for Jobs are models.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use krake_driver::{Observed, Phase};
use krake_model::application::{Assignment, CopyState};
use krake_model::assignment::ObjectReport;
use krake_model::continuity::{Unready, UnreadyState};
use krake_model::keys::{DURATION, FINISH_WITHIN, PART};
use krake_model::plain::app_of_job;
use krake_model::{AppUid, Epoch, Steady, Timestamp, Viewed as _};
use krake_placement::pauses::Hours;
use krake_plain::batch::array::{self, Part};
use krake_plain::batch::child::{self, Inheritance, Shared};
use krake_plain::batch::dispatch::{Child, Job, WAITING_OF_CLASS, plan};
use krake_plain::batch::width;
use krake_plain::reflect::{Namespace, SiteCopy, Standing, reflect};
use krake_workload::jobs::Trouble;
use krake_workload::jobs::indexes::Indexes;
use krake_workload::jobs::skipping::Finished;
use krake_workload::shipped::{has_ended, origin};
use krake_workload::{digest, title};
use rand::RngExt as _;
use serde_json::{Value, json};

use crate::catalog::{App, GRACE, resolve};
use crate::checks::{Seen, require};
use crate::cluster::{Cluster, Copy};
use crate::exchanges::CPU_MILLIS;
use crate::faults::Weather;
use crate::{STAGES, Simulation, check_seeds, trace, wall};

const INDEXES: u64 = 150;
/// The sites have capacity for one pod less.
const PARALLELISM: u64 = 6;

/// The user's Job and its parts in the catalog, and what the checks remember of them.
struct Array {
    job: Value,
    parts: BTreeMap<String, Value>,
    /// The Application of each part, and its number in the catalog.
    children: BTreeMap<String, (usize, Value)>,
    inherited: Inheritance,
    /// The indexes that the catalog has ever shown as completed.
    recorded: Indexes,
    /// Those that it showed when each assignment was committed.
    recorded_at: BTreeMap<(AppUid, Epoch), Indexes>,
    /// The indexes that have had a pod, and those whose pod has succeeded.
    started: Indexes,
    succeeded: Indexes,
    is_calm: bool,
}

/// A part in a cluster.
pub(crate) struct Indexed {
    manifest: Value,
    completed: Indexes,
    /// When the pod of each index ends.
    pods: BTreeMap<u64, Steady>,
    began: Steady,
    ended: Option<Steady>,
}

impl Indexed {
    fn is_suspended(&self) -> bool {
        self.manifest["spec"]["suspend"] == true
    }

    /// Ends and starts pods. Returns the indexes that have succeeded, and those that have started.
    fn pass(&mut self, now: Steady) -> [Indexes; 2] {
        let ended = self.pods.extract_if(.., |_, end| now >= *end);
        let succeeded = Indexes::from_iter(ended.map(|(index, _)| index..index + 1));
        self.completed = &self.completed | &succeeded;
        let left = &Indexes::all(&self.manifest) - &self.completed;
        self.ended = self.ended.or(left.is_empty().then_some(now));
        let wanted = left.first(width::of(&self.manifest) * u64::from(!self.is_suspended()));
        self.pods.retain(|index, _| wanted.contains(*index));
        let new = wanted.iter().filter(|index| !self.pods.contains_key(index));
        let started = Indexes::from_iter(new.map(|index| index..index + 1));
        let end = |index| (index, now + Duration::from_secs(5 + index % 7));
        self.pods.extend(started.iter().map(end));
        [succeeded, started]
    }

    /// Adds the part to what the driver observes of its copy.
    pub(crate) fn observe(&self, mut observed: Observed) -> Observed {
        let (name, time) = (title(&self.manifest), |at| wall(at).to_seconds_string());
        (observed.phase, observed.ready, observed.wanted) = (Phase::Ready, 1, 1);
        let mut status = json!({"active": self.pods.len(), "startTime": time(self.began),
            "completedIndexes": self.completed.to_string()});
        if let Some(end) = self.ended {
            status["completionTime"] = time(end).into();
            status["conditions"] = json!([{"type": "Complete", "status": "True"}]);
            observed.completed.insert(digest(&self.manifest));
        } else if self.is_suspended() && self.pods.is_empty() {
            status["conditions"] = json!([{"type": "Suspended", "status": "True"}]);
        } else {
            (observed.phase, observed.works) = (Phase::Progressing, true);
            observed.unready.push(Unready {
                name: name.clone(),
                state: UnreadyState::Running,
                ready: self.pods.len() as u32,
                ..Unready::default()
            });
        }
        let (uid, generation) = origin(&self.manifest).unwrap();
        let report = ObjectReport {
            uid: uid.to_owned(),
            generation,
            status,
            ..ObjectReport::default()
        };
        observed.objects.insert(name, report);
        observed
    }
}

impl Cluster {
    /// Applies a part. As in the driver, a new one needs the indexes from the site's replica.
    pub(crate) fn apply_part(
        &mut self,
        assignment: &Assignment,
        manifest: &Value,
        finished: Option<&Finished>,
        now: Steady,
    ) -> Option<()> {
        let live = self.copies.get_mut(&assignment.uid);
        let live = live.filter(|copy| copy.stopped.is_none());
        let mut part = match live.and_then(|copy| copy.part.take()) {
            Some(part) => part,
            None => Indexed {
                manifest: Value::Null,
                completed: finished?.completed.clone(),
                pods: BTreeMap::new(),
                began: now,
                ended: None,
            },
        };
        part.manifest = manifest.clone();
        let mut copy = Copy::new(assignment);
        copy.part = Some(part);
        self.copies.insert(assignment.uid, copy);
        Some(())
    }
}

fn own(part: &Value) -> Indexes {
    Indexes::read(part.view().annotation(PART).unwrap())
}

impl Array {
    fn check_records(&mut self) -> Result<(), String> {
        let completed = |job| Finished::of(job).completed;
        let parts = self.parts.values();
        let shown = parts.fold(completed(&self.job), |all, part| {
            &all | &(&completed(part) & &own(part))
        });
        let (forgotten, invented) = (&self.recorded - &shown, &shown - &self.succeeded);
        require(forgotten.is_empty(), || {
            format!("lost index: {forgotten} is no longer recorded")
        })?;
        self.recorded = shown;
        require(invented.is_empty(), || {
            format!("lost index: {invented} is recorded, but has not run")
        })
    }
}

impl Simulation {
    /// The application of a part, as the dispatcher sees it.
    fn child(&self, (app, object): &(usize, Value)) -> Value {
        let (mut object, stored) = (object.clone(), &self.app(*app).stored);
        object["status"] = json!(stored.status);
        if stored.deleting {
            object["metadata"]["deletionTimestamp"] = wall(self.now).to_seconds_string().into();
        }
        object
    }

    /// Lets the pods of all parts work, also at sites that are cut off.
    fn run_parts(&mut self, array: &mut Array) -> Result<(), String> {
        let (mut pods, now) = (0, self.now);
        for site in &mut self.sites {
            for (uid, copy) in &mut site.cluster.copies {
                let Some(part) = copy.part.as_mut().filter(|_| copy.stopped.is_none()) else {
                    continue;
                };
                let [succeeded, started] = part.pass(now);
                pods += part.pods.len() as u64;
                let known = array.recorded_at.get(&(*uid, copy.assignment.epoch));
                let again = known.map(|known| known & &started).unwrap_or_default();
                require(again.is_empty(), || {
                    format!("assigned again: {} starts {again} at {now:?}", site.target)
                })?;
                let twice = &array.started & &started;
                require(twice.is_empty() || !array.is_calm, || {
                    format!("runs twice: {twice} at {now:?}")
                })?;
                let name = part.manifest.view().name();
                let is_partly_done = known
                    .zip(array.parts.get(name))
                    .is_some_and(|(known, it)| part.began == now && !(known & &own(it)).is_empty());
                self.checks.saw(Seen::PartContinued, is_partly_done);
                self.checks.saw(Seen::IndexRepeated, !twice.is_empty());
                array.started = &array.started | &started;
                array.succeeded = &array.succeeded | &succeeded;
            }
        }
        require(pods <= PARALLELISM || !array.is_calm, || {
            format!("{pods} pods run at {now:?}")
        })
    }

    /// Writes what this leader has heard of a part into its status.
    fn reflect_part(&self, part: &mut Value, child: Option<usize>) {
        let (mut copies, app) = (Vec::new(), child.map(|app| self.app(app)));
        let status = app.map(|app| &app.stored.status);
        if let Some((assign, epoch)) = app.and_then(|app| app.stored.assign.as_ref()) {
            let phase = krake_model::phase::Phase::of(assign);
            copies.extend(assign.copies.iter().map(|copy| {
                let report = self.owner.observed.get(&(assign.uid, copy.target.node));
                let mut shown = status.into_iter().flat_map(|status| &status.copies);
                let shown = shown.find(|shown| shown.site == copy.target.site);
                SiteCopy {
                    site: &copy.target.site,
                    standing: Standing::of(&phase, copy),
                    state: shown.map_or(CopyState::Pending, |shown| shown.state),
                    objects: report.map(|report| &report.objects),
                    has_newest: report.is_some_and(|report| report.epoch >= *epoch),
                }
            }));
        }
        let ended = Vec::from_iter(status.iter().flat_map(|it| &it.completed_jobs).cloned());
        let namespace = Namespace {
            objects: std::slice::from_ref(part),
            manifests: app.map_or(&[], |app| &app.spec.source.manifests),
            copies: &copies,
            ended: &ended,
            ..Namespace::default()
        };
        if let Some(new) = reflect(namespace, wall(self.now)).written.pop() {
            *part = new;
        }
    }

    /// The time before which the array gets no new part.
    fn rests(&self, job: &Value) -> Option<Timestamp> {
        let ((deadline, left), now) = (array::window(job)?, wall(self.now));
        let hours = Hours {
            site: &self.sites[0].with_forecast(now),
            weights: &[("carbon".to_owned(), 1.0)].into(),
            definitions: &Default::default(),
            now,
        };
        Some(hours.next_run(deadline, left)).filter(|start| *start > now)
    }

    /// Takes the next step of the array.
    fn split(
        &mut self,
        array: &mut Array,
        children: &BTreeMap<&str, &Child>,
    ) -> Result<(), String> {
        if has_ended(&array.job) {
            array.parts.clear();
            return Ok(());
        }
        let parts = Vec::from_iter(array.parts.values().map(|object| {
            let mut part = Part::of(object, &array.job).unwrap();
            if let Some(child) = children.get(part.name()) {
                (part.is_placed, part.is_barred) = (child.is_placed, child.is_barred);
                part.waits_for_site =
                    !array.inherited.fails_over() && child.trouble == Some(Trouble::Lost);
            }
            self.checks.saw(Seen::PartWaitsForSite, part.waits_for_site);
            part
        }));
        let (rests, now) = (self.rests(&array.job), self.now);
        let step = array::next(&array.job, &parts, rests, wall(now));
        let is_resting = rests.is_some() && !array.recorded.is_empty();
        self.checks.saw(Seen::ArrayRests, is_resting);
        array.job = step.job;
        for name in step.removed {
            let part = array.parts.remove(&name).unwrap();
            self.checks.saw(Seen::PartGivenBack, !has_ended(&part));
        }
        for part in step.written {
            let (name, indexes) = (part.view().name().to_owned(), own(&part));
            trace(now, || format!("{name} has {indexes}"));
            if !array.parts.contains_key(&name) {
                let others = array.parts.values().map(own);
                let taken = others.fold(array.recorded.clone(), |all, one| &all | &one);
                require((&taken & &indexes).is_empty(), || {
                    format!("assigned again: {name} gets {indexes} at {now:?}")
                })?;
                require(rests.is_none(), || format!("{name} begins in a bad hour"))?;
            }
            array.parts.insert(name, part);
        }
        Ok(())
    }

    /// Creates, changes and deletes the Applications of the parts.
    fn dispatch(&mut self, array: &mut Array, children: &BTreeMap<&str, &Child>) {
        let parts = array.parts.iter();
        let jobs = Vec::from_iter(parts.map(|(name, part)| (&**name, Job::of(part, 0))));
        let jobs = jobs.iter().map(|(name, job)| (*name, job)).collect();
        let plan = plan(&jobs, children, WAITING_OF_CLASS);
        for name in plan.deleted {
            self.commit(array.children[name].0, |app| app.stored.deleting = true);
        }
        for name in plan.kept.into_iter().chain(plan.created) {
            let old = array.children.get(name);
            let common = (&array.inherited, &Shared::default());
            let new = child::application(&array.parts[name], old.map(|old| &old.1), common);
            if old.is_some_and(|old| old.1 == new) {
                continue;
            }
            let spec = serde_json::from_value(new["spec"].clone()).unwrap();
            let number = old.map_or(self.catalog.len(), |old| old.0);
            if old.is_some() {
                self.commit(number, |app| app.edit(|old| *old = spec));
            } else {
                let mut app = App::new(name, false, json!({}), 1000 + number as u128, None);
                app.stored = resolve(app_of_job("default", name), app.stored.uid, &spec, None);
                app.spec = spec;
                self.catalog.push(vec![app]);
                self.owner.add();
            }
            array.children.insert(name.to_owned(), (number, new));
        }
    }

    /// Runs the pods, and the leader's loops for the array. Each of these may be late.
    fn run_array(&mut self, array: &mut Array) -> Result<(), String> {
        self.run_parts(array)?;
        let count = array.children.len();
        (array.children).retain(|_, (app, _)| self.app(*app).end.is_none());
        if array.children.len() < count {
            self.owner.reconsider();
        }
        for (app, _) in array.children.values() {
            let stored = &self.app(*app).stored;
            if let Some(epoch) = stored.epoch() {
                let known = array.recorded_at.entry((stored.uid, epoch));
                known.or_insert_with(|| array.recorded.clone());
            }
        }
        if self.is_isolated() {
            return Ok(());
        }
        for (name, part) in &mut array.parts {
            if self.random.random_bool(0.3) {
                self.reflect_part(part, array.children.get(name).map(|child| child.0));
            }
        }
        array.check_records()?;
        if self.random.random_bool(0.3) {
            let read = |(name, child): (&String, _)| (name.clone(), Child::of(&self.child(child)));
            let children = Vec::from_iter(array.children.iter().map(read));
            let children = children.iter().map(|(name, one)| (&**name, one)).collect();
            self.split(array, &children)?;
            self.dispatch(array, &children);
        }
        // A part is in the same log as its Application, so a replica has both of one time.
        for (name, (app, _)) in &array.children {
            let finished = array.parts.get(name).map(Finished::of);
            if self.app(*app).finished != finished {
                self.commit(*app, |app| app.finished = finished);
            }
        }
        array.check_records()
    }

    /// The user suspends or resumes the array, or changes its parallelism.
    fn disturb_array(&mut self, array: &mut Array) {
        let spec = &mut array.job["spec"];
        match self.random.random_range(0..400) {
            0 => spec["suspend"] = true.into(),
            1 | 2 => spec["parallelism"] = self.random.random_range(2..=PARALLELISM).into(),
            3..20 => spec["suspend"] = false.into(),
            _ => {}
        }
    }
}

/// Runs an array to its end. Without a `weather`, there is no fault.
fn play(seed: u64, weather: Option<Weather>) -> Result<BTreeSet<Seen>, String> {
    let requests = json!({"cpu": format!("{CPU_MILLIS}m")});
    let pod = json!({"containers": [{"name": "main", "resources": {"requests": requests}}],
        "terminationGracePeriodSeconds": GRACE.as_secs()});
    let mut job = json!({"apiVersion": "batch/v1", "kind": "Job",
        "metadata": {"name": "sweep", "namespace": "default", "uid": uuid::Uuid::max().to_string(),
            "creationTimestamp": Timestamp::default().to_seconds_string()},
        "spec": {"completionMode": "Indexed", "completions": INDEXES, "parallelism": PARALLELISM,
            "template": {"spec": pod}}});
    if seed % 2 == 1 {
        job["metadata"]["annotations"] = json!({FINISH_WITHIN: "600s", DURATION: "300s"});
    }
    let mode = if seed % 5 == 4 { "never" } else { "prompt" };
    let policy = json!({"placement": {"weights": {"carbon": 1.0}}, "failover": {"mode": mode}});
    let mut array = Array {
        job: array::split(&job),
        parts: BTreeMap::new(),
        children: BTreeMap::new(),
        inherited: Inheritance::of(&json!({"spec": policy})),
        recorded: Indexes::default(),
        recorded_at: BTreeMap::new(),
        started: Indexes::default(),
        succeeded: Indexes::default(),
        is_calm: weather.is_none(),
    };
    let apps = vec![App::new("web", false, json!({}), 1, None)];
    let mut all = Simulation::new(seed, weather.unwrap_or(Weather::Blips), apps, None);
    all.has_array = true;
    for (stage, seconds) in STAGES.into_iter().enumerate().take(3) {
        let end = all.now + Duration::from_secs(seconds);
        while all.now < end {
            let is_stormy = stage == 1 && weather.is_some();
            all.tick(is_stormy)?;
            all.run_array(&mut array)?;
            if is_stormy {
                all.disturb_array(&mut array);
            }
            let mut copies = all.sites.iter().flat_map(|it| it.cluster.copies.values());
            let is_gone = array.children.is_empty() && copies.all(|copy| copy.part.is_none());
            if has_ended(&array.job) && is_gone {
                let is_whole =
                    array.job.view().holds("Complete") && array.recorded.len() == INDEXES;
                require(is_whole, || format!("lost index: {}", array.job))?;
                return Ok(all.checks.seen);
            }
        }
        all.end_stage(stage)?;
        array.job["spec"]["suspend"] = false.into();
        all.sites.iter_mut().for_each(|site| site.draining = false);
    }
    let children = array.children.values();
    let children = Vec::from_iter(children.map(|(app, _)| &all.app(*app).stored.status));
    Err(format!(
        "lost index: the array does not end: {} {:?} {children:?}",
        array.job, array.parts
    ))
}

#[test]
fn without_a_fault_each_index_of_an_array_runs_once() {
    check_seeds(2, &[Seen::ArrayRests], |seed| play(seed, None));
}

#[test]
fn no_index_of_an_array_is_lost_and_no_recorded_one_is_assigned_again() {
    let expected = [
        Seen::PartContinued,
        Seen::PartGivenBack,
        Seen::PartWaitsForSite,
        Seen::IndexRepeated,
        Seen::ArrayRests,
    ];
    let weather = |seed| [Weather::Storm, Weather::Storm, Weather::Turnover][seed as usize % 3];
    check_seeds(10, &expected, |seed| play(seed, Some(weather(seed))));
}
