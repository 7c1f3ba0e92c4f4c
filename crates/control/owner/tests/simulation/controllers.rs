//! A model of the controllers that remember: a StatefulSet that may hold a rollout, and a CronJob.
//!
//! The invariant is that a new copy continues the old one. While no site is lost, no singleton runs
//! twice, each scheduled time runs once, and a Job that has ended does not run again. A held pod
//! keeps its version even then.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use krake_agent::orders::Run;
use krake_driver::{Observed, Phase};
use krake_model::application::MigrationStrategy;
use krake_model::continuity::{Unready, UnreadyState};
use krake_model::controllers::{HeldRollout, RolloutStep, Schedule};
use krake_model::{Steady, Timestamp};
use krake_workload::rollouts::{is_holdable, steps};
use serde_json::{Value, json};

use crate::catalog::{App, GRACE};
use crate::checks::{Seen, require};
use crate::contents::{JOB_TIME, job};
use crate::faults::Weather;
use crate::{Mistake, STAGES, Simulation, assert_found, run, run_seeds, wall};

const SET: &str = "StatefulSet/leader";
const CRON_JOB: &str = "CronJob/tick";
const PERIOD_MS: i64 = 60_000;
const RUN_TIME: Duration = Duration::from_secs(20);
/// How long the owner may take to learn of a start or an end.
const REPORT_TIME: Duration = Duration::from_secs(5);

fn template(image: &str) -> Value {
    json!({"spec": {"containers": [{"name": "main", "image": image}],
        "terminationGracePeriodSeconds": GRACE.as_secs()}})
}

/// Gives the StatefulSet the image of a new version, and returns the objects of this model.
pub(crate) fn kept(manifests: &[Value], image: &str) -> Vec<Value> {
    let is_own = |one: &&Value| {
        ["leader", "tick", "setup"]
            .iter()
            .any(|name| one["metadata"]["name"] == *name)
    };
    let mut own = Vec::from_iter(manifests.iter().filter(is_own).cloned());
    for set in own.iter_mut().filter(|one| one["kind"] == "StatefulSet") {
        set["spec"]["template"] = template(image);
    }
    own
}

fn apps(mistake: Option<Mistake>) -> Vec<App> {
    let set = |strategy: Value| {
        json!({"apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": {"name": "leader"},
            "spec": {"template": template("first"), "updateStrategy": strategy}})
    };
    let cron_job = json!({"apiVersion": "batch/v1", "kind": "CronJob", "metadata": {"name": "tick"},
        "spec": {"schedule": "* * * * *", "concurrencyPolicy": "Forbid",
            "jobTemplate": {"spec": {"template": template("tick")}}}});
    let held = set(json!({"rollingUpdate": {"partition": 1}}));
    let all = [
        ("canary", json!("surge"), vec![held]),
        (
            "leader",
            json!("surge"),
            vec![set(json!({})), cron_job.clone()],
        ),
        ("reports", Value::Null, vec![cron_job.clone(), job("setup")]),
        ("billing", json!("recreate"), vec![cron_job, job("setup")]),
    ];
    let app = |((name, strategy, more), number)| {
        let spec = json!({"migration": {"strategy": strategy}});
        let mut app = App::new(name, false, spec, number, mistake);
        app.edit(|spec| spec.source.manifests.extend::<Vec<Value>>(more));
        app
    };
    all.into_iter().zip(1..).map(app).collect()
}

struct StatefulSet {
    /// The template of its pod, and that of its manifest.
    templates: [Value; 2],
    is_held: bool,
    stopped: Option<Steady>,
}

struct CronJob {
    schedule: Schedule,
    is_suspended: bool,
}

/// The objects of one copy.
#[derive(Default)]
pub(crate) struct Controllers {
    set: Option<StatefulSet>,
    cron_job: Option<CronJob>,
    /// The scheduled time and the start of each run.
    runs: Vec<(Timestamp, Steady)>,
    parked: BTreeSet<String>,
    /// Whether it has been the only copy, outside a move.
    has_settled: bool,
}

impl Controllers {
    pub(crate) fn apply(&mut self, order: &Run, now: Steady, mistake: Option<Mistake>) {
        let mut given = order.continuation.clone();
        match mistake {
            Some(Mistake::IgnoresParking) => given.parked = None,
            Some(Mistake::ForgetsSchedules) => given.schedules.clear(),
            Some(Mistake::ForgetsRollouts) => given.rollouts.clear(),
            _ => {}
        }
        self.has_settled |= order.continuation.parked.is_none();
        self.parked = order.continuation.parked.clone().unwrap_or_default();
        let find = |kind| {
            order
                .assignment
                .manifests
                .iter()
                .find(|one| one["kind"] == kind)
        };
        if let Some(set) = self.set.as_mut().filter(|_| given.parks(SET)) {
            set.stopped.get_or_insert(now);
        } else if let Some(manifest) = find("StatefulSet").filter(|_| !given.parks(SET)) {
            let (own, is_held) = (&manifest["spec"]["template"], is_holdable(manifest));
            let running = self
                .set
                .take()
                .filter(|set| is_held && set.stopped.is_none());
            let earlier = given
                .rollouts
                .get(SET)
                .and_then(|it| steps(manifest, it).pop());
            let earlier = earlier.map(|(step, _)| step["spec"]["template"].clone());
            let pod = running.map(|set| set.templates[0].clone()).or(earlier);
            self.set = Some(StatefulSet {
                templates: [pod.unwrap_or_else(|| own.clone()), own.clone()],
                is_held,
                stopped: None,
            });
        }
        if let Some(cron_job) = self.cron_job.as_mut().filter(|_| given.parks(CRON_JOB)) {
            cron_job.is_suspended = true;
        } else if find("CronJob").is_some() && !given.parks(CRON_JOB) {
            let own = self.cron_job.take().map(|cron_job| cron_job.schedule);
            let known = given
                .schedules
                .get(CRON_JOB)
                .copied()
                .into_iter()
                .chain(own);
            let schedule = known.max_by_key(Schedule::progress).unwrap_or(Schedule {
                until: wall(now),
                ..Schedule::default()
            });
            self.cron_job = Some(CronJob {
                schedule,
                is_suspended: false,
            });
        }
    }

    /// Starts the latest time that is due.
    pub(crate) fn pass(&mut self, now: Steady) {
        let due = Timestamp::from_millis(wall(now).as_millis() / PERIOD_MS * PERIOD_MS);
        let is_free = !self.has_run(now);
        if let Some(cron_job) = self
            .cron_job
            .as_mut()
            .filter(|it| is_free && !it.is_suspended)
            && due > cron_job.schedule.until
        {
            (cron_job.schedule.until, cron_job.schedule.has_run) = (due, true);
            self.runs.push((due, now));
        }
    }

    fn has_run(&self, now: Steady) -> bool {
        self.runs
            .last()
            .is_some_and(|(_, start)| now < *start + RUN_TIME)
    }

    fn has_pod(&self, now: Steady) -> bool {
        let mut set = self.set.iter();
        set.any(|set| set.stopped.is_none_or(|at| now < at + GRACE))
    }

    pub(crate) fn observe(&self, now: Steady, observed: &mut Observed) {
        let is_quiet = |title: &&String| *title != SET || !self.has_pod(now);
        observed.parked = self.parked.iter().filter(is_quiet).cloned().collect();
        if self.parked.contains(SET) {
            (observed.phase, observed.works) = (Phase::Progressing, false);
            observed.unready.push(Unready {
                name: SET.to_owned(),
                ..Unready::default()
            });
        }
        if let Some(set) = self
            .set
            .as_ref()
            .filter(|set| set.is_held && set.stopped.is_none())
        {
            let [pod, own] = set.templates.clone();
            let rollout = HeldRollout {
                differs: pod != own,
                steps: vec![RolloutStep {
                    template: usize::from(pod != own),
                    pods: Some(1),
                }],
                templates: vec![own, pod],
                manifest: String::new(),
            };
            observed.rollouts.insert(SET.to_owned(), rollout);
        }
        if let Some(cron_job) = &self.cron_job {
            let schedule = Schedule {
                is_running: self.has_run(now),
                ..cron_job.schedule
            };
            observed.schedules.insert(CRON_JOB.to_owned(), schedule);
            observed
                .unready
                .extend(schedule.is_running.then(|| Unready {
                    name: CRON_JOB.to_owned(),
                    state: UnreadyState::Running,
                    ready: 1,
                    ..Unready::default()
                }));
        }
    }
}

/// The runs of one application: the site and the start of the last one for each scheduled time, and
/// whether a move had to stop it.
pub(crate) type Runs = BTreeMap<Timestamp, (usize, Steady, bool)>;

impl Simulation {
    pub(crate) fn check_controllers(&mut self, at: usize) -> Result<(), String> {
        let (now, app) = (self.now, self.catalog[at].last().unwrap());
        let name = &app.stored.app;
        let copies = self.sites.iter().enumerate();
        let copies =
            copies.filter_map(|(site, it)| Some((site, it.cluster.copies.get(&app.stored.uid)?)));
        let copies = Vec::from_iter(copies.filter(|(_, copy)| copy.runs(now)));
        for set in copies
            .iter()
            .filter_map(|(_, copy)| copy.controllers.set.as_ref())
        {
            require(
                !set.is_held || set.templates[0] == template("first"),
                || format!("spread canary: {name} at {now:?}"),
            )?;
        }
        if !matches!(self.weather, Weather::Blips | Weather::Changes) {
            return Ok(());
        }
        let count = |has: fn(&Controllers, Steady) -> bool| {
            copies
                .iter()
                .filter(|(_, copy)| has(&copy.controllers, now))
                .count()
        };
        require(
            count(Controllers::has_pod) < 2 && count(Controllers::has_run) < 2,
            || format!("two singletons: {name} at {now:?}"),
        )?;
        let (runs, mut seen) = (self.checks.runs.entry(at).or_default(), Vec::new());
        for (site, copy) in copies {
            let mut setups = copy
                .jobs
                .iter()
                .filter(|(job, _)| job["metadata"]["name"] == "setup");
            let first_end = Steady::default() + Duration::from_secs(STAGES[0]) + JOB_TIME;
            require(setups.all(|(_, end)| *end < first_end), || {
                format!("repeated setup: {name} at {now:?}")
            })?;
            let own = &copy.controllers;
            seen.extend(
                own.set
                    .iter()
                    .any(|set| set.stopped.is_some())
                    .then_some(Seen::Parked),
            );
            let Some((due, start)) = own.runs.last().copied() else {
                continue;
            };
            // A copy that has failed goes at once. So does one that cannot take a new version.
            let is_hasty = !own.has_settled
                || app.stored.policy.migration_strategy == MigrationStrategy::Recreate
                    && copy.assignment.manifests[0] != app.spec.source.manifests[0];
            let is_stopped = is_hasty
                && copy
                    .stopped
                    .is_some_and(|at| at < start + RUN_TIME + REPORT_TIME);
            let before = runs.get(&due).copied();
            if before.is_some_and(|(_, known, _)| known > start) {
                continue;
            }
            let is_first = before
                .is_none_or(|(at, known, may_repeat)| may_repeat || (at, known) == (site, start));
            require(is_first, || {
                format!("repeated run: {due:?} of {name} at {now:?}")
            })?;
            runs.insert(
                due,
                (
                    site,
                    start,
                    is_stopped || before.is_some_and(|it| it == (site, start, true)),
                ),
            );
            seen.extend((wall(start) > due.plus_millis(1000)).then_some(Seen::LateRun));
        }
        // Without other singletons, the schedule never pauses for a whole period.
        let times = runs
            .last_key_value()
            .map_or(0, |(last, _)| last.as_millis() / PERIOD_MS);
        let is_complete =
            runs.len() as i64 == times && wall(now).as_millis() / PERIOD_MS <= times + 1;
        require(is_complete || name.name != "reports", || {
            format!("missed run: {name} at {now:?}")
        })?;
        self.checks.seen.extend(seen);
        Ok(())
    }
}

#[test]
fn a_new_copy_continues_the_old_one() {
    run_seeds(
        15,
        Weather::of,
        || apps(None),
        &[Seen::Parked, Seen::LateRun],
    );
}

#[test]
fn planted_mistakes_that_break_a_promise_are_found() {
    for (mistake, harms) in [
        (Mistake::IgnoresParking, ["two singletons", "repeated run"]),
        (Mistake::ForgetsSchedules, ["missed run", "missed run"]),
        (Mistake::ForgetsRollouts, ["spread canary", "spread canary"]),
        (Mistake::RepeatsJobs, ["repeated setup", "repeated setup"]),
    ] {
        let finds = |seed| {
            let result = run(seed, Weather::Changes, apps(Some(mistake)), Some(mistake));
            result.is_err_and(|why| harms.iter().any(|harm| why.starts_with(harm)))
        };
        assert_found(mistake, 0, finds);
    }
}
