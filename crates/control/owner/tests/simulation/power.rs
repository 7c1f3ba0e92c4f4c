//! Jobs at sites with a power limit, which their user suspends and resumes.
//!
//! The orders, their effect on an apply, the plans and the limit's objection are the agent's.

use std::collections::BTreeMap;

use krake_agent::jobs::Turns;
use krake_agent::jobs::{Limits, Planner};
use krake_agent::orders::Run;
use krake_agent::power::{Draw, Schedule, objection};
use krake_driver::{JobOrder, TimedJob};
use krake_model::jobs::JobState;
use krake_model::keys::{DURATION, OBJECT, WAITING};
use krake_model::plain::APP;
use krake_model::{AppUid, Steady, Viewed as _};
use krake_placement::decide::SiteState;
use krake_workload::jobs::{JobKind, JobView, Suspension};
use krake_workload::title;
use rand::RngExt as _;
use serde_json::{Value, json};

use crate::catalog::App;
use crate::checks::Seen;
use crate::cluster::Copy;
use crate::contents::{JOB_TIME, job};
use crate::faults::Weather;
use crate::site::Site;
use crate::{Mistake, SITES, Simulation, assert_found, check_seeds, run, wall};

/// The Jobs that the namespace has at a time. Each draws one watt.
const JOBS: usize = 4;

/// A site's power limit, and the Jobs in its cluster that obey it.
#[derive(Default)]
pub(crate) struct Power {
    limit: usize,
    jobs: BTreeMap<String, Live>,
    /// The Jobs that have begun to run since the last check.
    begun: Vec<String>,
}

struct Live {
    object: Value,
    /// When it ends, once it runs.
    end: Option<Steady>,
}

impl Live {
    fn suspension(&self) -> Option<Suspension> {
        JobView::live(JobKind::Job, &self.object).suspension()
    }

    fn runs(&self, now: Steady) -> bool {
        self.end.is_some_and(|end| now < end)
    }
}

/// Whether this is one of these Jobs. The cluster's other Jobs start with their copy.
pub(crate) fn is_limited(manifest: &Value) -> bool {
    manifest.view().has(DURATION)
}

fn is_suspended(copy: &Copy, name: &str) -> bool {
    let mut all = copy.assignment.manifests.iter();
    all.any(|job| title(job) == name && job["spec"]["suspend"] == true)
}

impl Power {
    /// Writes a Job, and lets it run unless it is suspended.
    fn put(&mut self, object: Value, now: Steady) {
        let name = title(&object);
        let mut end = self.jobs.get(&name).and_then(|live| live.end);
        if object["spec"]["suspend"] == true {
            end = end.filter(|end| *end <= now);
        } else if end.is_none() {
            end = Some(now + JOB_TIME);
            self.begun.push(name.clone());
        }
        self.jobs.insert(name, Live { object, end });
    }

    /// Applies the Jobs of a copy as their orders say.
    pub(crate) fn apply(&mut self, run: &Run, now: Steady, mistake: Option<Mistake>) {
        if run.assignment.app.name != APP {
            return;
        }
        let turns = Turns::default();
        let limits = Limits {
            may_limit: true,
            turns: Some(&turns),
        };
        let (orders, all) = (limits.orders(run), &run.assignment.manifests);
        self.jobs.retain(|name, _| orders.contains_key(name));
        for manifest in all.iter().filter(|manifest| is_limited(manifest)) {
            let (name, mut object) = (title(manifest), manifest.clone());
            let live = self
                .jobs
                .get(&name)
                .map_or(&Value::Null, |live| &live.object);
            let order = match (mistake, live["spec"]["suspend"] == true) {
                (Some(Mistake::HoldsOnlyNewJobs), true) => JobOrder::default(),
                _ => orders[&name],
            };
            if order.suspends(live) {
                object["spec"]["suspend"] = true.into();
                object["metadata"]["labels"] = json!({WAITING: "true"});
            }
            self.put(object, now);
        }
    }

    /// Forgets the Jobs of a copy that is removed.
    pub(crate) fn remove(&mut self, app: &str) {
        self.jobs.retain(|_, _| app != APP);
    }

    fn running(&self, now: Steady) -> usize {
        self.jobs.values().filter(|live| live.runs(now)).count()
    }
}

impl Site {
    /// Starts the Jobs that the limit allows.
    pub(crate) fn start_jobs(&mut self, run: &Run, now: Steady, mistake: Option<Mistake>) {
        if run.assignment.app.name != APP {
            return;
        }
        let is_careless = mistake == Some(Mistake::ResumesAnyJob);
        let waiting = self
            .power
            .jobs
            .iter()
            .filter(|(_, live)| match live.suspension() {
                Some(Suspension::Site) => true,
                other => other.is_some() && is_careless,
            });
        let waiting = Vec::from_iter(waiting.map(|(name, live)| TimedJob {
            name: live.object.view().name().to_owned(),
            component: if is_careless {
                String::new()
            } else {
                name.clone()
            },
            state: JobState::Waiting,
            created: wall(now),
            measured: None,
            is_paused: false,
            started: None,
        }));
        let limit = Schedule {
            present: self.power.limit as f64,
            future: Vec::new(),
        };
        let draw = Draw {
            watts: 1.0,
            until: None,
        };
        let mut draws = vec![draw; self.power.running(now)];
        let planner = Planner {
            assignment: &run.assignment,
            orders: &run.jobs,
            site: &SiteState::unreported(self.target.clone()),
            weights: &BTreeMap::new(),
            definitions: &Default::default(),
            has_queue: false,
            now: wall(now),
        };
        let is_allowed = |_: &TimedJob, _: &Value| {
            let fits = objection(&limit, &draws, draw, wall(now)).is_none();
            draws.extend(fits.then_some(draw));
            fits
        };
        for job in planner.plan_all(&waiting, |_| run.holds_runs, is_allowed).0 {
            let mut object = self.power.jobs[&JobKind::Job.title(&job.name)]
                .object
                .clone();
            (object["spec"]["suspend"], object["metadata"]["labels"]) = (false.into(), json!({}));
            self.power.put(object, now);
        }
    }
}

impl Simulation {
    fn namespace(&self) -> Option<(usize, AppUid)> {
        let app = (0..self.catalog.len()).find(|app| self.app(*app).stored.app.name == APP)?;
        Some((app, self.app(app).stored.uid))
    }

    /// Changes a limit, or lets the user submit, suspend or resume a Job.
    pub(crate) fn disturb_power(&mut self) {
        let Some((app, _)) = self.namespace() else {
            return;
        };
        let (event, number) = (
            self.random.random_range(0..60),
            self.random.random_range(0..JOBS),
        );
        let name = format!("job-{}", self.now.uptime().as_millis());
        let edit = |all: &mut Vec<Value>| match all.get_mut(1 + number) {
            Some(job) if event > 1 => {
                job["spec"]["suspend"] = (job["spec"]["suspend"] != true).into()
            }
            _ => {
                let mut new = job(&name);
                new["metadata"]["annotations"] = json!({OBJECT: name, DURATION: "25s"});
                all.push(new);
                all.drain(1..all.len().saturating_sub(JOBS).max(1));
            }
        };
        match event {
            0 => self.sites[self.random.random_range(0..SITES)].power.limit = number,
            1..4 if !self.app(app).stored.deleting => {
                self.commit(app, |app| app.edit(|spec| edit(&mut spec.source.manifests)));
            }
            _ => {}
        }
    }

    /// No held Job runs, and Krake never resumes what a user has suspended.
    pub(crate) fn check_power(&mut self) -> Result<(), String> {
        let (Some((_, uid)), now) = (self.namespace(), self.now) else {
            return Ok(());
        };
        for Site { power, cluster, .. } in &mut self.sites {
            let (begun, copy) = (std::mem::take(&mut power.begun), cluster.copies.get(&uid));
            for (name, live) in &power.jobs {
                let is_suspended = copy.is_some_and(|copy| is_suspended(copy, name));
                if is_suspended && live.suspension() != Some(Suspension::User) {
                    return Err(format!("resumed Job: {name} at {now:?}"));
                }
                let is_held = live.suspension() == Some(Suspension::Site);
                self.checks.saw(Seen::SuspendedJob, is_suspended);
                self.checks.saw(Seen::HeldJob, is_held);
            }
            if !begun.is_empty() && power.running(now) > power.limit {
                return Err(format!("held Job runs: {begun:?} at {now:?}"));
            }
            self.checks.saw(Seen::StartUnderLimit, !begun.is_empty());
        }
        Ok(())
    }
}

fn play(seed: u64, mistake: Option<Mistake>) -> Result<std::collections::BTreeSet<Seen>, String> {
    let policy = json!({"migration": {"enabled": true}});
    let weather = [Weather::Changes, Weather::Storm][seed as usize % 2];
    run(
        seed,
        weather,
        vec![App::new(APP, false, policy, 1, None)],
        mistake,
    )
}

#[test]
fn no_held_job_runs_and_no_suspended_one_is_resumed() {
    let expected = [Seen::HeldJob, Seen::SuspendedJob, Seen::StartUnderLimit];
    check_seeds(20, &expected, |seed| play(seed, None));
}

#[test]
fn planted_starts_of_jobs_are_found() {
    for (mistake, rule) in [
        (Mistake::HoldsOnlyNewJobs, "held Job runs"),
        (Mistake::ResumesAnyJob, "resumed Job"),
    ] {
        let finds = |seed| play(seed, Some(mistake)).is_err_and(|why| why.starts_with(rule));
        assert_found(mistake, 0, finds);
    }
}
