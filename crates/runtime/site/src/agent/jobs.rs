//! Starts the Jobs that wait at this site, when their hour and their turn have come, and pauses the
//! resumable ones in bad hours.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::OnceLock;
use std::time::Duration;

use krake_access::quota::is_uncounted;
use krake_agent::jobs::{Limits, Planner};
use krake_agent::jobs::{Way, Wish};
use krake_agent::machine::PAUSE_MIN;
use krake_agent::orders::Run;
use krake_driver::{BackendError, Code, JobOrder, Observed, TimedJob};
use krake_model::Timestamp;
use krake_model::Viewed as _;
use krake_model::application::Assignment;
use krake_model::continuity::UnreadyState;
use krake_model::decision::Target;
use krake_model::jobs::{JobState, JobStatus};
use krake_model::plain::APP;
use krake_model::{AppKey, AppUid, GroupId};
use krake_node_catalog::catalog::{as_read, put};
use krake_node_catalog::clock::now;
use krake_node_catalog::level;
use krake_node_catalog::records::{self, CopyReport};
use krake_node_objects::plain::jobs::{PLURAL, plain_job, submitted};
use krake_node_objects::quota::Quotas;
use krake_owner::world::World as _;
use krake_placement::decide::SiteState;
use krake_spec::constraint;
use krake_workload::jobs::JobKind;
use krake_workload::jobs::JobSettings;
use krake_workload::jobs::skipping::{Finished, may_skip};
use krake_workload::shipped::{has_ended, origin};
use krake_workload::title;
use parking_lot::Mutex;
use serde_json::Value;
use tracing::{info, warn};

use super::capacity::{Answer, BEYOND_QUOTA, Capacity};
use super::context::{Context, part};
use super::outbox::Outbox;
use super::power::Power;
use super::{CopyKey, SiteBackend};

/// The longest pause while a Job waits. No event tells the agent of a new forecast, or that a user
/// wants the Job to start.
const LOOK_INTERVAL: Duration = Duration::from_secs(3);

/// A running Job that may have waited. It is accounted apart from its application, because only its
/// own hours were shifted.
#[derive(Clone, Copy, Debug)]
pub struct RunningJob {
    /// The identity of its account.
    pub account: AppUid,
    /// For how many milliseconds it has waited.
    pub waited: u64,
}

/// The identity of an account that is no application. It is the same after a restart.
pub(crate) fn account_named(name: &str) -> AppUid {
    let hash = blake3::hash(name.as_bytes());
    AppUid::new(uuid::Uuid::from_bytes(std::array::from_fn(|at| {
        hash.as_bytes()[at]
    })))
}

/// Notes in the status of a held Job what the queue has answered.
fn explain(job: &mut JobStatus, answer: Option<&Answer>, is_plain: bool) {
    (job.cause, job.barred) = match answer {
        Some(Answer::Never(why)) => (Some(why.clone()), true),
        Some(Answer::Waits(what)) => (Some((*what).to_owned()), false),
        _ => (None, false),
    };
    // The next revision of an Application could start a larger Job under this name.
    job.uncounted = is_plain && (job.barred || answer == Some(&BEYOND_QUOTA));
}

/// The time until the site looks at a Job again that waits, or may pause.
fn next_look(job: &JobStatus) -> Option<Duration> {
    let change = match job.state {
        JobState::Waiting => job.start,
        JobState::Started => job.hours.iter().find(|run| run.0 == job.start)?.1,
        JobState::Ended => return None,
    };
    match Duration::from_millis(change.millis_since(now())) {
        Duration::ZERO => Some(LOOK_INTERVAL),
        time => Some(time.min(LOOK_INTERVAL)),
    }
}

part! {
    /// The Jobs at this site that may wait.
    pub struct Jobs {
        uses { context: Context, outbox: Outbox, power: Power, capacity: Capacity }
        state {
            /// Those of each copy that run now.
            running: Mutex<BTreeMap<CopyKey, Vec<TimedJob>>>,
            quotas: OnceLock<Quotas>,
        }
    }
}

impl Jobs {
    /// Notes which new Jobs of an order belong to a rollout. `obeyed` is the assignment before it.
    pub(super) fn note_rollout(&self, obeyed: Option<&Assignment>, run: &Run) {
        let next = &run.assignment;
        if !next.app.is_job() && obeyed.is_none_or(|one| one.epoch < next.epoch) {
            let before = obeyed
                .filter(|one| !one.delete)
                .map_or(&[][..], |one| &one.manifests);
            self.capacity.with_turns(next, |turns| {
                turns.map(|turns| turns.rollouts.note(before, run, now()))
            });
        }
    }

    /// The orders for the Jobs of a copy.
    pub(super) fn orders(&self, run: &Run) -> BTreeMap<String, JobOrder> {
        let may_limit = self.power.may_limit();
        self.capacity.with_turns(&run.assignment, |turns| {
            Limits {
                may_limit,
                turns: turns.as_deref(),
            }
            .orders(run)
        })
    }

    /// The indexes that the plain Jobs of a copy skip. The catalog has them in the shard of the
    /// assignment, so they are at least as new as that.
    pub(super) fn finished(&self, assignment: &Assignment) -> BTreeMap<String, Finished> {
        let (federation, all) = (&self.context.federation, &assignment.manifests);
        let (app, catalog) = (&assignment.app, &federation.catalog);
        let jobs = all
            .iter()
            .filter(|job| app.is_plain() && may_skip(job, all));
        let mut finished = BTreeMap::from_iter(jobs.filter_map(|job| {
            let plain = plain_job(catalog, &app.namespace, job)?;
            Some((title(job), Finished::of(&plain)))
        }));
        let repeats = |one: &Value| one.app_view().repeats_jobs();
        if !finished.is_empty()
            && !app.is_job()
            && federation.application(app, |one| one.application().ok()?.map(repeats))
                != Some(false)
        {
            finished.clear();
        }
        finished
    }

    /// Adds to a plain Job the indexes that it has finished here after the last report. A copy that
    /// is being removed reports no objects.
    pub(super) async fn record_indexes(
        &self,
        backend: &SiteBackend,
        app: &AppKey,
    ) -> Result<(), BackendError> {
        let (catalog, Some(label)) = (&self.context.federation.catalog, app.job()) else {
            return Ok(());
        };
        let key = records::object(PLURAL, &app.namespace, &label);
        let open = || {
            catalog
                .read(&key)
                .filter(|(job, _)| may_skip(job, &[]) && !has_ended(job))
        };
        if open().is_none() {
            return Ok(());
        }
        let (Some(kept), Some((mut job, entry))) = (
            backend.driver.kept_job(&app.namespace, &label).await?,
            open(),
        ) else {
            return Ok(());
        };
        let finished = Finished::of(&kept).with(&job);
        if origin(&kept).map(|(uid, _)| uid) != job.view().try_uid()
            || finished == Finished::of(&job)
        {
            return Ok(());
        }
        finished.write(&mut job["status"]);
        let write = put(&*key, records::write(&job), as_read(Some(&entry)));
        let written = catalog.propose(catalog.group_of(app), vec![write]).await;
        written.map(drop).map_err(|error| {
            let message = format!("its finished indexes are not recorded yet: {error}");
            BackendError::new(Code::Busy, message)
        })
    }

    /// Starts the Jobs of a copy that are due, and reports the copy with its Jobs. Returns the pause
    /// before the next look if one waits.
    pub(super) async fn report(
        &self,
        backend: &SiteBackend,
        run: &Run,
        observed: Option<&Observed>,
        report: CopyReport,
    ) -> Option<Duration> {
        let (jobs, pause) = match observed {
            Some(observed) => self.tend_jobs(backend, run, observed).await,
            None => (Vec::new(), None),
        };
        self.outbox.note(CopyReport { jobs, ..report });
        pause
    }

    async fn tend_jobs(
        &self,
        backend: &SiteBackend,
        run: &Run,
        observed: &Observed,
    ) -> (Vec<JobStatus>, Option<Duration>) {
        let (assignment, key) = (&run.assignment, (run.assignment.uid, backend.name.clone()));
        let running = Vec::from_iter(
            observed
                .jobs
                .iter()
                .filter(|job| job.state == JobState::Started)
                .cloned(),
        );
        match running.is_empty() {
            true => self.running.lock().remove(&key),
            false => self.running.lock().insert(key, running),
        };
        let (mut due, site) = (Vec::new(), OnceLock::new());
        let site = || site.get_or_init(|| self.site(backend));
        let has_queue = backend.has_queue();
        let plan = |is_allowed: &mut dyn FnMut(&TimedJob, &Value) -> bool| match observed
            .jobs
            .is_empty()
        {
            true => Default::default(),
            false => self.plan_jobs((site(), has_queue), run, observed, is_allowed),
        };
        plan(&mut |job, manifest| {
            // A cluster gives whole seconds, and creates the Jobs of one version in any order.
            let created = submitted(&self.context.federation.catalog, &assignment.app, manifest)
                .unwrap_or(job.created);
            due.push((
                TimedJob {
                    created,
                    ..job.clone()
                },
                manifest.clone(),
            ));
            false
        });
        let since = self.queues_runs_since();
        let wishes = self.capacity.with_turns(assignment, |turns| {
            Some(turns?.wishes(assignment, observed, &due, since))
        });
        let mut answers = BTreeMap::new();
        if let Some(wishes) = &wishes {
            let refused = wishes
                .iter()
                .filter_map(|wish| Some((&*wish.name, self.objection(assignment, wish, site)?)));
            answers.extend(refused);
            let asked = Vec::from_iter(
                wishes
                    .iter()
                    .filter(|wish| !answers.contains_key(&*wish.name)),
            );
            let has_quota = self.counting_again(run);
            let given = self
                .capacity
                .take_turns(backend, assignment, &asked, has_quota)
                .await;
            answers.extend(asked.iter().map(|wish| &*wish.name).zip(given));
        }
        let (starting, mut all) = plan(&mut |job, _| {
            answers
                .get(&*job.name)
                .is_none_or(|it| matches!(it, Answer::Go(_)))
        });
        for job in all.iter_mut().filter(|job| job.held) {
            explain(job, answers.get(&*job.name), assignment.app.name == APP);
        }
        let mut pauses = Vec::new();
        for job in &starting {
            if job.state == JobState::Waiting {
                pauses.push(self.pause(backend, assignment, job, &mut all).await);
                continue;
            }
            let pods = answers.get(&*job.name).and_then(Answer::pods);
            pauses.push(
                self.start(backend, assignment, (&job.name, pods), Some(job))
                    .await,
            );
            if pauses.last() != Some(&PAUSE_MIN) {
                all.iter_mut()
                    .filter(|other| *other == job)
                    .for_each(|job| job.state = JobState::Waiting);
            }
        }
        for wish in wishes.iter().flatten() {
            let is_running = wish.has > 0 || wish.is_intruding;
            pauses.push(match &answers[&*wish.name] {
                Answer::Go(pods) if is_running => {
                    self.start(backend, assignment, (&wish.name, Some(*pods)), None)
                        .await
                }
                Answer::Soon if !wish.is_intruding => PAUSE_MIN,
                _ if wish.is_intruding => self.stop(backend, assignment, &wish.name).await,
                _ => LOOK_INTERVAL,
            });
        }
        pauses.extend(all.iter().filter_map(next_look));
        (all, pauses.into_iter().min())
    }

    /// Starts or widens a Job. Returns the pause before the next look.
    async fn start(
        &self,
        backend: &SiteBackend,
        assignment: &Assignment,
        (job, pods): (&str, Option<u64>),
        plan: Option<&JobStatus>,
    ) -> Duration {
        let app = &assignment.app;
        if let Err(error) = backend
            .driver
            .start_job(assignment.uid, job, pods, plan)
            .await
        {
            warn!(%app, job, %error, "a Job that is due could not be started");
            return LOOK_INTERVAL;
        }
        plan.inspect(|plan| info!(%app, "{}", plan.sentence()));
        PAUSE_MIN
    }

    /// Pauses a Job until its better hours. If that fails, `all` keeps showing that it runs.
    async fn pause(
        &self,
        backend: &SiteBackend,
        assignment: &Assignment,
        plan: &JobStatus,
        all: &mut [JobStatus],
    ) -> Duration {
        let (app, job) = (&assignment.app, &plan.name);
        if let Err(error) = backend
            .driver
            .stop_job(assignment.uid, job, Some(plan))
            .await
        {
            warn!(%app, job, %error, "a Job could not be paused");
            let last = self
                .running(&backend.name, assignment.uid, job)
                .and_then(|one| one.started);
            if let Some((shown, last)) = all.iter_mut().find(|one| *one == plan).zip(last) {
                *shown = last;
            }
            return LOOK_INTERVAL;
        }
        info!(%app, "{}", plan.sentence());
        PAUSE_MIN
    }

    /// Stops a run of a CronJob, so that it waits for its turn.
    async fn stop(&self, backend: &SiteBackend, assignment: &Assignment, job: &str) -> Duration {
        let app = &assignment.app;
        if let Err(error) = backend.driver.stop_job(assignment.uid, job, None).await {
            warn!(%app, job, %error, "a run that overlaps an earlier one could not be queued");
            return LOOK_INTERVAL;
        }
        info!(%app, job, "queued, because an earlier run of its CronJob has not ended");
        PAUSE_MIN
    }

    /// When the level last rose. Runs that have overlapped since before an upgrade keep their pods.
    fn queues_runs_since(&self) -> Option<Timestamp> {
        let (_, entry) = self.context.federation.catalog.read(&level::key())?;
        Some(entry.modified.timestamp())
    }

    fn quotas(&self) -> &Quotas {
        self.quotas
            .get_or_init(|| Quotas::new(self.context.federation.catalog.clone()))
    }

    /// Says for one Job after the other whether it has quota. Only those that were barred may lack it.
    fn counting_again(&self, run: &Run) -> impl FnMut(&Wish) -> bool {
        let (federation, app) = (&self.context.federation, &run.assignment.app);
        let has_some = run.jobs.shown.iter().any(|job| job.uncounted);
        let read = || federation.application(app, |one| one.application().ok()?.cloned());
        let mut stored = has_some.then(read).flatten();
        move |wish| {
            let Some(old) = stored.as_mut().filter(|old| is_uncounted(old, &wish.job)) else {
                return true;
            };
            let mut new = old.clone();
            if let Some(jobs) = new["status"]["jobs"].as_array_mut() {
                jobs.retain(|job| job["name"] != wish.name);
            }
            let fits = self
                .quotas()
                .refusal_of_change(app, Some(old), &new)
                .is_none();
            if fits {
                *old = new;
            }
            fits
        }
    }

    /// Why a Job gets no ticket: its own constraints exclude this site, or its quota is used up.
    fn objection<'a>(
        &self,
        assignment: &Assignment,
        wish: &Wish,
        site: impl Fn() -> &'a SiteState,
    ) -> Option<Answer> {
        let (federation, app) = (&self.context.federation, &assignment.app);
        if let Way::Beside(cron, others) = &wish.way {
            // After a restart, the replica may lack the quota until it has heard its leader.
            if federation.catalog.staleness(GroupId::META).age.is_none() {
                return Some(BEYOND_QUOTA);
            }
            let mut stored = federation.application(app, |one| one.application().ok()?.cloned())?;
            // The status may count this run already.
            stored["status"]["daemonPods"][cron] = 0.into();
            let alone = stored.clone();
            stored["status"]["daemonPods"][cron] = (wish.wants * (others + 1)).into();
            let refusal = self.quotas().refusal_of_change(app, Some(&alone), &stored);
            return refusal.map(|_| BEYOND_QUOTA);
        }
        let require = JobSettings::of(&wish.job).require().into_iter();
        require
            .filter(|_| wish.has == 0 && !app.is_job())
            .find_map(|text| {
                let constraint = constraint::parse(text, &federation.definitions()).ok()?;
                constraint.check(&site().labels, &site().metrics).err()?;
                Some(Answer::Never(format!("it requires `{text}`")))
            })
    }

    /// A backend as the federation sees it.
    fn site(&self, backend: &SiteBackend) -> SiteState {
        let federation = &self.context.federation;
        let target = Target {
            node: federation.own,
            site: federation.site.to_string(),
            backend: backend.name.clone(),
        };
        let moment = federation.moment();
        let site = moment.sites().iter().find(|site| site.target == target);
        site.cloned()
            .unwrap_or_else(|| SiteState::unreported(target))
    }

    fn plan_jobs(
        &self,
        (site, has_queue): (&SiteState, bool),
        run: &Run,
        observed: &Observed,
        is_allowed: &mut dyn FnMut(&TimedJob, &Value) -> bool,
    ) -> (Vec<JobStatus>, Vec<JobStatus>) {
        let definitions = &self.context.federation.definitions();
        let is_deferred = |job: &TimedJob| {
            // A move waits for a stopped Job that has completions, so that may start again.
            let mut open = observed.unready.iter();
            let is_awaited = open.any(|one| {
                one.state == UnreadyState::Running && one.name == JobKind::Job.title(&job.name)
            });
            // The next copy gets the Job too.
            let is_passed_on =
                run.is_outgoing && JobKind::CronJob.name_in(&job.component).is_none();
            (run.holds_runs || is_passed_on) && !is_awaited
                || run.continuation.parks(&job.component)
        };
        let planner = Planner {
            assignment: &run.assignment,
            orders: &run.jobs,
            site,
            weights: run
                .weights
                .as_ref()
                .unwrap_or(&definitions.defaults.weights),
            definitions,
            has_queue,
            now: now(),
        };
        planner.plan_all(&observed.jobs, is_deferred, |job, manifest| {
            is_deferred(job) || is_allowed(job, manifest)
        })
    }

    fn running(&self, backend: &str, of: AppUid, name: &str) -> Option<TimedJob> {
        let all = self.running.lock();
        let mut jobs = all.get(&(of, backend.to_owned()))?.iter();
        jobs.find(|job| job.name == name).cloned()
    }

    /// The Job of an application with this name, if it may have waited, and runs now.
    pub fn running_job(&self, backend: &str, of: AppUid, name: &str) -> Option<RunningJob> {
        let job = self.running(backend, of, name)?;
        let started = job.started.as_ref();
        // Each run after a pause has another delay, so it needs an account of its own.
        let resumed = started.filter(|one| one.pauses > 0);
        let run = resumed.map_or(String::new(), |one| format!("/{}", one.pauses));
        Some(RunningJob {
            account: account_named(&format!("{of}/{name}/{}{run}", job.created)),
            waited: started.map_or(0, JobStatus::delay),
        })
    }

    /// Forgets the Jobs of a copy that is gone.
    pub(super) fn forget_jobs(&self, key: &CopyKey) {
        self.running.lock().remove(key);
        self.capacity.forget_copy(key);
    }
}
