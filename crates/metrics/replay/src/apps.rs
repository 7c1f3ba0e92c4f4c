//! One application in a replay: its copies, and the runs of its Jobs.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use anyhow::anyhow;
use krake_model::application::{CopyRole, CopyState, CopyStatus, LastReady};
use krake_model::assignment::{Assigned, AssignedCopy};
use krake_model::decision::Target;
use krake_model::jobs::JobStatus;
use krake_model::several::SlotNumber;
use krake_model::{AppKey, AppUid, ApplicationSpec, Epoch, Resources, Timestamp, Viewed as _};
use krake_owner::slots::{Slots, preview};
use krake_owner::what_if::{self, Fate, Supposed};
use krake_owner::world::World as _;
use krake_owner::{RevisionSummary, StoredApp};
use krake_placement::appraisal::allowed_places;
use krake_placement::pauses::Hours;
use krake_placement::waiting::Waiting;
use krake_placement::window::{Window, best_start};
use krake_placement::wishes::Neighbours;
use krake_savings::{Run, Size};
use krake_spec::several::bundle_of;
use krake_spec::{Defaults, validate};
use krake_workload::hooks::HOOK;
use krake_workload::jobs::{JobKind, JobView, Timing, is_batch, next_run, runs_once};
use krake_workload::needs::needs_of;
use serde_json::Value;
use uuid::Uuid;

use crate::grid::Grid;
use crate::{HOUR, Replay};

/// No wait of the owner matters in steps of an hour.
const DEFAULTS: Defaults = Defaults {
    detect_after: Duration::from_secs(60),
    ready_timeout: Duration::from_secs(60),
    overlap: Duration::ZERO,
    reschedule_interval: Duration::from_secs(60),
    hold_for: Duration::ZERO,
    max_metric_age: Duration::from_secs(60),
};
/// How long a Job runs that has no annotations.
const DURATION: Duration = Duration::from_secs(3600);

/// The runs of all applications.
pub(crate) struct Accounts {
    pub(crate) runs: Vec<Run>,
    until: Timestamp,
}

impl Accounts {
    pub(crate) const fn new(until: Timestamp) -> Self {
        Self {
            runs: Vec::new(),
            until,
        }
    }
}

/// A Job or a CronJob. An application that has only Jobs is one task.
struct Task {
    size: Size,
    timing: Option<Timing>,
    /// The CronJob, if it is one.
    schedule: Option<Value>,
    /// The next submission.
    next: Option<Timestamp>,
    waiting: Vec<Window>,
}

/// A resumable Job that has started.
struct Resumable {
    size: Size,
    window: Window,
    target: Target,
    /// The plan of its last hour.
    last: JobStatus,
    is_running: bool,
}

/// A copy of an application, with the position of its run in the accounts.
struct Copy {
    target: Target,
    needs: Resources,
    run: usize,
}

/// An application that is played.
pub(crate) struct Played {
    app: StoredApp,
    slots: Option<Slots>,
    /// What runs all the time, without Jobs.
    steady: Size,
    tasks: Vec<Task>,
    resumable: Vec<Resumable>,
    copies: BTreeMap<SlotNumber, Copy>,
    every: Duration,
    /// When its last Job ends. It does not move before.
    busy_until: Timestamp,
    /// The hours in which no site could run it, and the last reason.
    unplaced: (usize, String),
}

fn size_of(manifests: &[Value]) -> Size {
    Size::of(
        &needs_of(manifests).unwrap_or_default().resources,
        manifests,
    )
}

fn millis(time: Duration) -> i64 {
    time.as_millis() as i64
}

impl Played {
    pub(crate) fn new(
        replay: &Replay,
        number: usize,
        key: &AppKey,
        spec: &ApplicationSpec,
    ) -> anyhow::Result<Self> {
        let resolved = validate(spec, &key.namespace, &replay.definitions, &DEFAULTS);
        let resolved = resolved.map_err(|errors| {
            let errors = errors
                .iter()
                .map(|one| format!("{}: {}", one.path, one.message));
            anyhow!("{key} is invalid: {}", Vec::from_iter(errors).join("; "))
        })?;
        let uid = AppUid::new(Uuid::from_u64_pair(0, number as u64));
        let mut app = StoredApp::new(key.clone(), uid, spec, resolved);
        app.may_wait = replay.waits;
        let manifests = spec.source.manifests.iter().cloned();
        let manifests = manifests.filter(|one| !one.view().has(HOOK));
        let (mut jobs, others): (Vec<Value>, Vec<Value>) = manifests.partition(is_batch);
        jobs.retain(|job| {
            JobView::of(job).is_some_and(|job| job.suspension().is_none() && !job.is_paused())
        });
        let task = |jobs: &[Value]| {
            let timings: Option<Vec<Timing>> = jobs.iter().map(Timing::of).collect();
            let timing = timings.into_iter().flatten().reduce(|one, other| Timing {
                within: one.within.min(other.within),
                duration: one.duration.max(other.duration),
                is_resumable: one.is_resumable && other.is_resumable,
            });
            Task {
                size: size_of(jobs),
                timing,
                schedule: jobs.first().filter(|job| JobKind::CronJob.is(job)).cloned(),
                next: None,
                waiting: Vec::new(),
            }
        };
        let together = if runs_once(&app.needs) {
            jobs.len().max(1)
        } else {
            1
        };
        let tasks = jobs.chunks(together).map(task).collect();
        let is_several = app.policy.several.as_ref().is_some_and(|one| one.is_many());
        let newest = || Arc::new(RevisionSummary::of(&bundle_of(spec), &replay.definitions));
        Ok(Self {
            slots: is_several.then(|| Slots::new(&app, None, BTreeMap::new(), newest())),
            app,
            steady: size_of(&others),
            tasks,
            resumable: Vec::new(),
            copies: BTreeMap::new(),
            every: replay.every,
            busy_until: Timestamp::default(),
            unplaced: (0, String::new()),
        })
    }

    pub(crate) fn kinds(&self) -> &BTreeSet<String> {
        &self.app.needs.kinds
    }

    /// Where the other applications of its namespace run, if it has wishes.
    pub(crate) fn neighbours(&self, all: &[Self]) -> Neighbours {
        let others = all.iter().filter(|other| {
            self.app.policy.several.is_some() && other.app.app.namespace == self.app.app.namespace
        });
        let nodes = |other: &Self| other.copies.values().map(|copy| copy.target.node).collect();
        others
            .map(|other| (other.app.app.name.clone(), nodes(other)))
            .collect()
    }

    /// What the report does not show of it.
    pub(crate) fn note(&self) -> Option<String> {
        let (hours, why) = &self.unplaced;
        (*hours > 0).then(|| format!("{} had no site in {hours} hours: {why}", self.app.app))
    }

    /// Plays the present hour of the grid.
    pub(crate) fn play(
        &mut self,
        grid: &mut Grid,
        neighbours: Neighbours,
        accounts: &mut Accounts,
    ) {
        self.app.neighbours = neighbours;
        let is_busy =
            grid.now() < self.busy_until || self.tasks.iter().any(|task| !task.waiting.is_empty());
        if !runs_once(&self.app.needs) && (self.copies.is_empty() || !is_busy) {
            self.decide(grid, accounts);
        }
        let mut tasks = std::mem::take(&mut self.tasks);
        for task in &mut tasks {
            self.submit(task, grid, accounts);
            let mut waiting = std::mem::take(&mut task.waiting);
            waiting.retain(|window| !self.start(task.size.clone(), window, grid, accounts));
            task.waiting = waiting;
        }
        self.tasks = tasks;
        let mut resumable = std::mem::take(&mut self.resumable);
        resumable.retain_mut(|job| self.resume(job, grid, accounts));
        self.resumable = resumable;
        if self.copies.is_empty() && !runs_once(&self.app.needs) {
            self.unplaced.0 += 1;
        }
    }

    fn decide(&mut self, grid: &mut Grid, accounts: &mut Accounts) {
        let Some(slots) = &self.slots else {
            match Supposed::new(grid).decide(&self.app) {
                Fate::Moves(to, _) => self.place(0, to, self.app.needs.resources, grid, accounts),
                _ if self.copies.is_empty() => self.unplaced.1 = what_if::reason(&self.app, grid),
                Fate::Stays | Fate::Stops(_) => {}
            }
            return;
        };
        for decision in preview(&self.app, slots, grid, &BTreeMap::new()).decisions {
            let slot = decision.slot.unwrap_or_default();
            match decision.chosen {
                None => self.unplaced.1 = decision.reason,
                chosen if chosen == decision.previous => {}
                Some(to) => self.place(slot, to, decision.needs, grid, accounts),
            }
        }
    }

    /// Moves the copy of a slot, or creates it.
    fn place(
        &mut self,
        slot: SlotNumber,
        target: Target,
        needs: Resources,
        grid: &mut Grid,
        accounts: &mut Accounts,
    ) {
        let now = grid.now();
        let before = self.copies.remove(&slot);
        let mut first = None;
        if let Some(before) = &before {
            grid.shift(Some(&before.target), None, &before.needs);
            let run = &mut accounts.runs[before.run];
            (run.to, first) = (Some(now.as_millis()), Some(run.first.clone()));
        }
        grid.shift(None, Some(&target), &needs);
        let part = needs.pods as f64 / self.app.needs.resources.pods.max(1) as f64;
        let part = part.min(1.0);
        let run = self.run(&target, self.steady.times(part), now, grid);
        accounts.runs.push(Run {
            slot,
            first: first.unwrap_or(run.first.clone()),
            ..run
        });
        let mut assigned = Assigned::empty(self.app.uid, self.app.app.clone(), self.app.generation);
        assigned.copies.push(AssignedCopy {
            target: target.clone(),
            role: CopyRole::Active,
            since: now,
        });
        // The owner moves only a copy that has been ready, and has no data.
        let shown = CopyStatus {
            site: target.site.clone(),
            backend: target.backend.clone(),
            namespace: None,
            role: CopyRole::Active,
            state: CopyState::Ready,
            ready: format!("{0}/{0}", needs.pods),
            message: None,
            cause: None,
            warnings: Vec::new(),
            served: Vec::new(),
            services: BTreeMap::new(),
            since: now,
            epoch: Epoch::default(),
            slot: None,
        };
        let ready = LastReady {
            revision: self.app.outline.digest.clone(),
            overrides: None,
            site: target.to_string(),
        };
        let assign = Some((assigned, Epoch::default()));
        let (stored, status) = match &mut self.slots {
            Some(slots) => {
                let slot = slots.slots.entry(slot).or_default();
                (&mut slot.assign, &mut slot.record.status)
            }
            None => (&mut self.app.assign, &mut self.app.status),
        };
        (*stored, status.copies, status.last_ready) = (assign, vec![shown], Some(ready));
        let run = accounts.runs.len() - 1;
        self.copies.insert(slot, Copy { target, needs, run });
    }

    fn run(&self, target: &Target, size: Size, from: Timestamp, grid: &Grid) -> Run {
        let place = target.to_string();
        Run {
            uid: self.app.uid,
            app: self.app.app.clone(),
            slot: 0,
            from: from.as_millis(),
            to: None,
            size,
            allowed: allowed_places(&self.app.policy, &self.app.needs, grid.sites(), &place),
            first: place.clone(),
            place,
            continues: false,
            failover: false,
            waited: 0,
            of_jobs: false,
        }
    }

    /// Submits the Jobs of a task that are due in the present hour. One whose window would end after
    /// the replay is left out, so that the same Jobs run whether or not they wait.
    fn submit(&self, task: &mut Task, grid: &Grid, accounts: &Accounts) {
        let (now, is_first) = (grid.now(), grid.now() == grid.period().0);
        let after = |time: Timestamp| match &task.schedule {
            Some(cron_job) => next_run(cron_job, time),
            None => runs_once(&self.app.needs).then(|| time.plus_millis(millis(self.every))),
        };
        if is_first {
            let scheduled = task.schedule.is_some().then(|| after(now.plus_millis(-1)));
            task.next = scheduled.unwrap_or(Some(now));
        }
        while let Some(submitted) = task.next.filter(|next| *next < now.plus_millis(HOUR)) {
            task.next = after(submitted);
            let next_run = task.next.filter(|_| task.schedule.is_some());
            let gap = next_run.map(|next| Duration::from_millis(next.millis_since(submitted)));
            let within = task.timing.map_or(DURATION, |timing| timing.within);
            let within = gap.map_or(within, |gap| gap.min(within));
            let duration = task
                .timing
                .map_or(within, |timing| timing.duration_in(within, None));
            if submitted.plus_millis(millis(within)) <= accounts.until {
                let within = if self.app.may_wait { within } else { duration };
                let is_resumable =
                    self.app.may_wait && task.timing.is_some_and(|it| it.is_resumable);
                let seed = (submitted.as_millis() as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32;
                task.waiting.push(Window {
                    submitted,
                    deadline: submitted.plus_millis(millis(within)),
                    duration,
                    // A replay looks at a resumable Job only at full hours.
                    seed: if is_resumable { 0 } else { seed },
                    is_resumable,
                });
            }
        }
    }

    /// Plays the present hour of a resumable Job. Returns whether it has work left.
    fn resume(&mut self, job: &mut Resumable, grid: &Grid, accounts: &mut Accounts) -> bool {
        let Some(site) = grid.sites().iter().find(|site| site.target == job.target) else {
            return false;
        };
        let (now, next) = (
            grid.now().max(job.window.submitted),
            grid.now().plus_millis(HOUR),
        );
        let hours = Hours {
            site,
            weights: &self.app.policy.weights,
            definitions: grid.definitions(),
            now,
        };
        job.last = hours.replan(&job.window, &job.last, job.is_running, false);
        job.is_running = job.last.start <= now;
        let end = job.last.hours.last().map_or(now, |run| run.1);
        self.busy_until = self.busy_until.max(end.min(next.plus_millis(1)));
        if job.is_running {
            accounts.runs.push(Run {
                uid: AppUid::new(Uuid::from_u64_pair(1, accounts.runs.len() as u64)),
                to: Some(end.min(next).as_millis()),
                waited: job.last.delay(),
                ..self.run(&job.target, job.size.clone(), now, grid)
            });
        }
        end > next
    }

    /// Starts a Job if its time lies in the present hour. Returns whether it waits no longer.
    fn start(&mut self, size: Size, window: &Window, grid: &Grid, accounts: &mut Accounts) -> bool {
        let now = grid.now().max(window.submitted);
        let start = match self.copies.values().next() {
            Some(copy) => {
                let site = grid
                    .sites()
                    .iter()
                    .filter(|site| site.target == copy.target);
                let weights = &self.app.policy.weights;
                best_start(
                    &Vec::from_iter(site),
                    weights,
                    grid.definitions(),
                    window,
                    now,
                )
            }
            None if runs_once(&self.app.needs) => what_if::start(&self.app, grid, window, now),
            None => return true,
        };
        let Some(start) = start else {
            self.unplaced = (self.unplaced.0 + 1, what_if::reason(&self.app, grid));
            return true;
        };
        if start.at >= grid.now().plus_millis(HOUR) {
            return false;
        }
        let from = start.at.max(now);
        if window.is_resumable {
            let waiting = Waiting {
                name: "",
                window: *window,
                shown: &[],
                start_now: "",
            };
            self.resumable.push(Resumable {
                size,
                window: *window,
                last: waiting.at(&start.target.site, from),
                target: start.target,
                is_running: true,
            });
            return true;
        }
        self.busy_until = self
            .busy_until
            .max(from.plus_millis(millis(window.duration)));
        accounts.runs.push(Run {
            uid: AppUid::new(Uuid::from_u64_pair(1, accounts.runs.len() as u64)),
            to: Some(from.as_millis() + millis(window.duration)),
            waited: from.millis_since(window.submitted),
            ..self.run(&start.target, size, from, grid)
        });
        true
    }
}
