//! A resumable Job, whose sites have changing forecasts and queues.
//!
//! Its window is the owner's, and its starts and pauses are the agent's.

use std::collections::BTreeSet;
use std::sync::Arc;

use krake_agent::jobs::Planner;
use krake_agent::orders::Run;
use krake_driver::TimedJob;
use krake_model::assignment::CopyReport;
use krake_model::forecast::Forecast;
use krake_model::jobs::{JobState, JobStatus};
use krake_model::keys::{DURATION, FINISH_WITHIN, RESUMABLE};
use krake_model::{Steady, Timestamp};
use krake_placement::decide::SiteState;
use krake_placement::pauses::PAUSES_MAX;
use krake_spec::outlook::Outlook;
use rand::RngExt as _;
use serde_json::json;

use crate::catalog::App;
use crate::checks::{Seen, require};
use crate::contents::job;
use crate::faults::Weather;
use crate::site::Site;
use crate::{Mistake, SITES, Simulation, TICK, assert_found, check_seeds, run, wall};

const NAME: &str = "train";
/// The length of an hour, the Job's work and its window, in milliseconds.
const HOUR: i64 = 20_000;
const WORK: i64 = 12 * HOUR;
const WITHIN: i64 = 30 * HOUR;

/// The Job in a site's cluster, and what its plan depends on.
#[derive(Default)]
pub(crate) struct Pauses {
    job: Option<TimedJob>,
    /// The work that is really left, in milliseconds.
    left: i64,
    has_queue: bool,
    /// By how many hours the site's bad hours are shifted.
    shift: i64,
    /// The starts and pauses since the last check.
    changes: Vec<JobStatus>,
    /// The deadline that it first had here, and whether it has paused here.
    deadline: Option<Timestamp>,
    has_paused: bool,
}

impl Pauses {
    pub(crate) fn remove(&mut self) {
        self.job = None;
    }
}

impl Site {
    /// The site with two bad hours in every five.
    pub(crate) fn with_forecast(&self, now: Timestamp) -> SiteState {
        let hour = now.as_millis() / HOUR;
        let carbon = |hour: i64| [100.0, 500.0][usize::from((hour + self.pauses.shift) % 5 > 2)];
        let future =
            (hour + 1..hour + 30).map(|at| (Timestamp::from_millis(at * HOUR), carbon(at)));
        let forecast = Forecast::new(now, HOUR as u32, carbon(hour), &Vec::from_iter(future), &[]);
        let mut outlook = Outlook::default();
        outlook.forecasts.insert("carbon".to_owned(), forecast);
        SiteState {
            metrics: [("carbon".to_owned(), carbon(hour))].into(),
            outlook: Arc::new(outlook),
            ..SiteState::unreported(self.target.clone())
        }
    }

    /// Starts or pauses the Job, and adds it to the report.
    pub(crate) fn tend_resumable(
        &mut self,
        run: &Run,
        report: Option<&mut CopyReport>,
        now: Steady,
        mistake: Option<Mistake>,
    ) {
        let assignment = &run.assignment;
        if assignment.app.name != NAME || !self.cluster.copies.contains_key(&assignment.uid) {
            return;
        }
        let (site, own) = (self.with_forecast(wall(now)), &mut self.pauses);
        let job = own.job.get_or_insert_with(|| {
            own.left = WORK;
            TimedJob {
                name: NAME.to_owned(),
                component: format!("Job/{NAME}"),
                state: JobState::Waiting,
                created: wall(now),
                measured: None,
                is_paused: false,
                started: None,
            }
        });
        let planner = Planner {
            assignment,
            orders: &run.jobs,
            site: &site,
            weights: &[("carbon".to_owned(), 1.0)].into(),
            definitions: &Default::default(),
            has_queue: own.has_queue && mistake != Some(Mistake::IgnoresQueue),
            now: wall(now),
        };
        let (due, all) = planner.plan_all(std::slice::from_ref(job), |_| false, |_, _| true);
        for plan in due {
            job.state = plan.state;
            own.left += i64::from(plan.state == JobState::Waiting) * HOUR / 10;
            job.started = Some(plan.clone());
            own.changes.push(plan);
        }
        if let Some(report) = report {
            report.jobs = all;
        }
    }
}

impl Simulation {
    /// Changes a forecast, or lets a queue come or go.
    pub(crate) fn disturb_pauses(&mut self) {
        if self.app(0).stored.app.name != NAME {
            return;
        }
        let site = &mut self.sites[self.random.random_range(0..SITES)].pauses;
        match self.random.random_range(0..60) {
            0 => site.shift += 1,
            1 => site.has_queue = true,
            2..6 => site.has_queue = false,
            _ => {}
        }
    }

    /// Lets the Jobs work. A pause needs an empty queue and time to spare, and a failover prolongs
    /// no window.
    pub(crate) fn check_pauses(&mut self) -> Result<(), String> {
        let (now, checks) = (wall(self.now), &mut self.checks);
        let all = || self.sites.iter().map(|site| &site.pauses);
        let deadlines = BTreeSet::from_iter(all().filter_map(|site| site.deadline));
        require(deadlines.len() <= 1, || {
            format!("other window: {deadlines:?}")
        })?;
        checks.saw(
            Seen::PauseAfterFailover,
            all().filter(|site| site.has_paused).count() > 1,
        );
        for site in self.sites.iter_mut().map(|site| &mut site.pauses) {
            for plan in std::mem::take(&mut site.changes) {
                site.deadline.get_or_insert(plan.deadline);
                let is_pause = plan.state == JobState::Waiting;
                let why = |what: &str| format!("{what} at {now}: {plan:?}");
                require(plan.pauses <= PAUSES_MAX, || why("too many pauses"))?;
                require(!is_pause || !site.has_queue, || why("pause beside a queue"))?;
                let is_in_time = plan.start.plus_millis(site.left) <= plan.deadline;
                require(is_in_time || !is_pause, || why("late by a pause"))?;
                require(is_in_time || plan.late, || why("late without a warning"))?;
                checks.saw(
                    Seen::ResumedForQueue,
                    !is_pause && plan.pauses > 0 && site.has_queue,
                );
                site.has_paused |= is_pause;
            }
            let Some(job) = &mut site.job else { continue };
            if job.state == JobState::Started {
                site.left -= TICK.as_millis() as i64;
                if site.left <= 0 {
                    job.state = JobState::Ended;
                    checks.saw(Seen::EndAfterPause, site.has_paused);
                }
            }
            let is_over = checks.stage < 3 || job.state == JobState::Ended;
            require(is_over, || format!("never ends: {job:?}"))?;
        }
        Ok(())
    }
}

fn play(seed: u64, mistake: Option<Mistake>) -> Result<BTreeSet<Seen>, String> {
    let mut app = App::new(
        NAME,
        false,
        json!({"migration": {"enabled": true}}),
        1,
        None,
    );
    let mut resumable = job(NAME);
    resumable["metadata"] = json!({"name": NAME, "annotations": {RESUMABLE: "true",
        FINISH_WITHIN: format!("{WITHIN}ms"), DURATION: format!("{WORK}ms")}});
    app.edit(|spec| spec.source.manifests.push(resumable));
    let weather = [Weather::Changes, Weather::Storm][seed as usize % 2];
    run(seed, weather, vec![app], mistake)
}

#[test]
fn a_resumable_job_pauses_only_while_it_can_keep_its_window() {
    let expected = [
        Seen::EndAfterPause,
        Seen::PauseAfterFailover,
        Seen::ResumedForQueue,
    ];
    check_seeds(8, &expected, |seed| play(seed, None));
}

#[test]
fn a_planted_pause_beside_a_queue_is_found() {
    let (mistake, rule) = (Mistake::IgnoresQueue, "pause beside a queue");
    let finds = |seed| play(seed, Some(mistake)).is_err_and(|why| why.starts_with(rule));
    assert_found(mistake, 0, finds);
}
