//! Lets a CronJob continue its schedule in another cluster.
//!
//! Kubernetes' controller starts the latest time after `status.lastScheduleTime`. So the CronJob is
//! created suspended, gets that field, and is then resumed. The annotation [`SCHEDULE`] tells this
//! value from one that the controller has written.

use std::collections::BTreeMap;

use krake_driver::{BackendError, Workload};
use krake_model::controllers::Schedule;
use krake_model::jobs::JobState;
use krake_model::keys::{SCHEDULE, STOPPED};
use krake_model::{Timestamp, Viewed as _};
use krake_workload::jobs::{JobEnd, JobKind};
use krake_workload::list;
use kube::api::{Api, DynamicObject, Patch, PatchParams};
use serde::Deserialize as _;
use serde_json::{Value, json};

use super::of_kind;
use super::waiting::{as_starter, pause};
use crate::backend::{Inner, MANAGER};
use crate::cluster::{call, write};
use crate::leases::{self, is_waiting};
use crate::ledger::{Ledger, ObjectRef};
use crate::movers::noted;

/// The name of a run ends with its time in minutes. A number beyond this one is in seconds.
const MINUTES_MAX: i64 = 1_000_000_000;

/// A scheduled run of a CronJob.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Run {
    due: Timestamp,
    pub(crate) is_running: bool,
    /// Whether it waits for its hour or its turn, and so has not started.
    waits: bool,
}

/// The scheduled time in the name of a run. `None` for a Job that a user has started.
fn due_of(cron: &Value, run: &str) -> Option<Timestamp> {
    let number = run.strip_prefix(cron.view().name())?.strip_prefix('-')?;
    let number: i64 = number.parse().ok()?;
    let unit = if number > MINUTES_MAX { 1000 } else { 60_000 };
    let due = Timestamp::from_millis(number.checked_mul(unit)?);
    (due <= crate::meter::now().plus_millis(60_000)).then_some(due)
}

/// The runs of a CronJob among the Jobs of its namespace.
pub(crate) fn listed_runs(cron: &Value, jobs: &[Value]) -> Vec<Run> {
    let run = |job: &Value| {
        let waits = is_waiting(job);
        Some(Run {
            due: due_of(cron, job.view().name())?,
            is_running: !waits && JobEnd::in_status(&job["status"]).is_none(),
            waits,
        })
    };
    let own = jobs.iter().filter(|job| job.view().is_owned_by(cron));
    own.filter_map(run).collect()
}

fn time(cron: &Value, field: &str) -> Option<Timestamp> {
    Timestamp::deserialize(&cron["status"][field]).ok()
}

/// The state that a CronJob was given, while it has had no run in this cluster.
pub(crate) fn inherited(cron: &Value) -> Option<Schedule> {
    let given: Schedule = noted(cron, SCHEDULE)?;
    (time(cron, "lastScheduleTime") == Some(given.until)).then_some(given)
}

/// How far a CronJob is.
fn schedule_of(cron: &Value, runs: &[Run]) -> Schedule {
    let (last, created) = (time(cron, "lastScheduleTime"), cron.view().created());
    let mut schedule = inherited(cron).unwrap_or_else(|| Schedule {
        until: last.or(created).unwrap_or_default(),
        has_run: last.is_some(),
        restarts: noted::<Schedule>(cron, SCHEDULE).map_or(0, |given| given.restarts),
        ..Schedule::default()
    });
    let latest = runs.iter().max_by_key(|run| run.due);
    if let Some(run) = latest.filter(|run| run.due >= schedule.until) {
        let back = if run.waits { Schedule::TICK_MS } else { 0 };
        (schedule.until, schedule.has_run) = (run.due.plus_millis(-back), true);
    }
    Schedule {
        succeeded: time(cron, "lastSuccessfulTime"),
        is_running: runs.iter().any(|run| run.is_running),
        is_stopped: cron.view().has(STOPPED),
        ..schedule
    }
}

/// The state that a CronJob has to get, if it lacks what another copy has `recorded`.
fn lacking(cron: &Value, recorded: &Schedule) -> Option<Schedule> {
    let (own, last) = (schedule_of(cron, &[]), time(cron, "lastScheduleTime"));
    let is_new = last.is_none() && recorded.until < own.until;
    // A run that another copy has stopped is not repeated after a later one.
    let later = last.filter(|last| *last > recorded.until.plus_millis(Schedule::TICK_MS));
    (is_new || recorded.progress() > own.progress()).then(|| Schedule {
        until: later.unwrap_or(recorded.until),
        succeeded: recorded.succeeded.max(own.succeeded),
        is_running: false,
        is_stopped: false,
        ..*recorded
    })
}

/// Gives a CronJob what it lacks.
async fn catch_up(
    (api, object): (&Api<DynamicObject>, &ObjectRef),
    cron: &Value,
    recorded: &Schedule,
) -> Result<(), BackendError> {
    let Some(next) = lacking(cron, recorded) else {
        return Ok(());
    };
    let (what, params) = (object.to_string(), as_starter());
    let status = Patch::Merge(json!({"status": {
        "lastScheduleTime": next.until.to_seconds_string(),
        "lastSuccessfulTime": next.succeeded.map(Timestamp::to_seconds_string)}}));
    write(&what, api.patch_status(&object.name, &params, &status)).await?;
    let note = json!({"metadata": {"annotations": {SCHEDULE: json!(next).to_string()}}});
    write(&what, api.patch(&object.name, &params, &Patch::Merge(note))).await?;
    Ok(())
}

impl Inner {
    /// Creates a CronJob that another copy has had, suspended and with its state. The apply of
    /// `manifest` resumes it.
    pub(in crate::backend) async fn create_with_schedule(
        &self,
        workload: &Workload,
        (api, object): (&Api<DynamicObject>, &ObjectRef),
        manifest: &Value,
    ) -> Result<(), BackendError> {
        let place = manifest["metadata"]["namespace"]
            .as_str()
            .unwrap_or_default();
        let recorded = workload.schedules.get(&object.title());
        let is_absent = || self.cache.get(workload.uid, object, place).is_none();
        let Some(recorded) = recorded.filter(|_| object.has_kind(JobKind::CronJob) && is_absent())
        else {
            return Ok(());
        };
        let what = object.to_string();
        let mut live = json!(call(&what, api.get_opt(&object.name)).await?);
        if live.is_null() {
            let mut first = manifest.clone();
            pause(&mut first);
            let (params, patch) = (PatchParams::apply(MANAGER).force(), Patch::Apply(&first));
            live = json!(write(&what, api.patch(&object.name, &params, &patch)).await?);
        }
        catch_up((api, object), &live, recorded).await?;
        // The record is outdated if this copy has had the CronJob, and another client deleted it.
        let has_had = (self.known.lock().get(&workload.uid))
            .is_some_and(|known| known.applied.contains_key(object));
        let will_resume = live.view().has(STOPPED) && manifest["spec"]["suspend"] != true;
        if recorded.is_stopped && will_resume && !has_had {
            let live = json!(call(&what, api.get(&object.name)).await?);
            self.make_up(workload.uid, (api, object), &live).await?;
        }
        Ok(())
    }

    /// Tells the CronJobs that exist here of the runs in other copies.
    pub(in crate::backend) async fn continue_schedules(
        &self,
        workload: &Workload,
        place: &str,
    ) -> Result<(), BackendError> {
        for (title, recorded) in &workload.schedules {
            let name = JobKind::CronJob.name_in(title).unwrap_or_default();
            let object = ObjectRef::of_job(JobKind::CronJob, name);
            let cached = self.cache.get(workload.uid, &object, place);
            if !workload.parked.contains(title)
                && cached.is_none_or(|cron| lacking(&cron, recorded).is_some())
                && let Some((api, cron)) =
                    leases::find(&self.cluster, workload.uid, place, &object).await?
            {
                catch_up((&api, &object), &cron, recorded).await?;
            }
        }
        Ok(())
    }

    /// How far the CronJobs of an application are.
    pub(in crate::backend) fn schedules(
        &self,
        ledger: &Ledger,
        timed: &[krake_driver::TimedJob],
    ) -> BTreeMap<String, Schedule> {
        let active = |cron: &Value| {
            let names = list(&cron["status"], "active").iter();
            let run = |name: &str| {
                let mut jobs = timed.iter();
                let waits = jobs.any(|job| job.name == name && job.state == JobState::Waiting);
                Some(Run {
                    due: due_of(cron, name)?,
                    is_running: !waits,
                    waits,
                })
            };
            Vec::from_iter(names.filter_map(|job| run(job["name"].as_str()?)))
        };
        let crons = of_kind(&self.cache, ledger, JobKind::CronJob);
        let all = crons.map(|(object, cron)| {
            let runs = self.parked_runs(ledger.uid, object);
            let runs = runs.unwrap_or_else(|| active(&cron));
            (object.title(), schedule_of(&cron, &runs))
        });
        all.collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(minute: i64) -> Timestamp {
        Timestamp::from_millis(minute * 60_000)
    }

    /// A CronJob from minute 10.
    fn cron(last: Option<Timestamp>, given: Option<Schedule>) -> Value {
        let given = given.map(|given| json!(given).to_string());
        json!({"metadata": {"name": "c", "uid": "u", "creationTimestamp": at(10),
            "annotations": {SCHEDULE: given}}, "status": {"lastScheduleTime": last}})
    }

    fn ran(minute: i64) -> Schedule {
        Schedule {
            until: at(minute),
            has_run: true,
            ..Schedule::default()
        }
    }

    #[test]
    fn a_new_cron_job_gets_the_recorded_state_once_and_reports_it_back() {
        let never = Schedule {
            has_run: false,
            ..ran(5)
        };
        for recorded in [never, ran(5), ran(5).restarted(), ran(12)] {
            assert_eq!(lacking(&cron(None, None), &recorded), Some(recorded));
            let given = cron(Some(recorded.until), Some(recorded));
            assert_eq!(schedule_of(&given, &[]), recorded);
            assert_eq!(lacking(&given, &recorded), None);
            let later = cron(Some(at(13)), Some(recorded));
            assert!(schedule_of(&later, &[]).progress() > recorded.progress());
            assert_eq!(lacking(&later, &recorded), None);
        }
        let own = cron(None, None);
        assert_eq!(lacking(&own, &schedule_of(&own, &[])), None);
    }

    #[test]
    fn a_stopped_run_is_due_again_unless_a_later_one_has_started() {
        let stopped = ran(11).restarted();
        let until = |last| {
            lacking(&cron(Some(at(last)), None), &stopped)
                .unwrap()
                .until
        };
        assert_eq!((until(11), until(12)), (stopped.until, at(12)));
    }

    #[test]
    fn a_listed_run_counts_unless_it_waits_or_was_started_by_hand() {
        let cron = cron(Some(at(11)), None);
        let job = |name: &str, waits: bool| {
            json!({"metadata": {"name": name, "ownerReferences": [{"uid": "u"}],
                "labels": {krake_model::keys::WAITING: waits.to_string()}},
                "spec": {"suspend": waits}})
        };
        let of = |job: Value| {
            let schedule = schedule_of(&cron, &listed_runs(&cron, &[job]));
            (schedule.until, schedule.is_running)
        };
        assert_eq!(of(job("c-12", false)), (at(12), true));
        assert_eq!(of(job("c-11", true)), (at(11).plus_millis(-1000), false));
        assert_eq!(of(job("c-manual", false)), (at(11), false));
    }
}
