//! Starts the runs that a CronJob has missed while Krake kept it suspended.
//!
//! Kubernetes' controller only makes up for the latest one. So if there are several, the site
//! starts them as that controller would, before it resumes the CronJob. That includes the latest
//! one: the controller is slow to recover if its record of a start conflicts with the resume.
//!
//! Runs that must not overlap start one by one.

use krake_driver::{BackendError, Code};
use krake_model::keys::STOPPED;
use krake_model::{AppUid, Timestamp, Viewed as _};
use krake_workload::jobs::next_run;
use krake_workload::list;
use krake_workload::moving::allows_overlap;
use kube::api::{Api, DynamicObject, Patch, PostParams};
use serde::Deserialize as _;
use serde_json::{Value, json};
use tracing::warn;

use super::waiting::as_starter;
use crate::backend::Inner;
use crate::cluster::{call, call_unless, write};
use crate::leases::SKIPPING;
use crate::ledger::ObjectRef;

/// With more missed times, only the latest one runs. Kubernetes calls that many "too many".
const MISSED_MAX: usize = 100;
/// The controller sees a resumed CronJob within so many milliseconds.
const RESUME_MS: u64 = 5000;
const MINUTE_MS: u64 = 60_000;

/// A scheduled time that has passed without a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Missed {
    due: Timestamp,
    /// The milliseconds until the next one.
    period: u64,
}

/// The missed times that may still start.
fn missed(cron: &Value, now: Timestamp) -> Vec<Missed> {
    let last = Timestamp::deserialize(&cron["status"]["lastScheduleTime"]).ok();
    let next = |time: &Timestamp| next_run(cron, *time).filter(|next| next > time);
    let first = last.or(cron.view().created()).as_ref().and_then(next);
    let times = std::iter::successors(first, next).take_while(|due| *due <= now);
    let runs = times.map_while(|due| {
        let period = next(&due)?.millis_since(due);
        Some(Missed { due, period })
    });
    let mut runs = Vec::from_iter(runs.take(MISSED_MAX + 1));
    let (count, deadline) = (runs.len(), cron["spec"]["startingDeadlineSeconds"].as_u64());
    runs.retain(|run| {
        count <= MISSED_MAX
            && cron.view().annotation(STOPPED) != Some(SKIPPING)
            && deadline.is_none_or(|seconds| now.millis_since(run.due) / 1000 < seconds)
    });
    runs
}

/// The Job of a missed time.
fn job_of(cron: &Value, run: Missed) -> Value {
    let unit = if run.period < MINUTE_MS { 1000 } else { 60_000 };
    let (template, name) = (&cron["spec"]["jobTemplate"], cron.view().name());
    let mut annotations = template["metadata"]["annotations"].clone();
    annotations["batch.kubernetes.io/cronjob-scheduled-timestamp"] =
        run.due.to_seconds_string().into();
    let owner = json!({"apiVersion": "batch/v1", "kind": "CronJob", "name": name,
        "uid": cron.view().uid(), "controller": true});
    json!({"apiVersion": "batch/v1", "kind": "Job", "spec": template["spec"],
        "metadata": {"name": format!("{name}-{}", run.due.as_millis() / unit),
            "labels": template["metadata"]["labels"], "annotations": annotations,
            "ownerReferences": [owner]}})
}

/// What a suspended CronJob needs next.
#[derive(Debug, PartialEq, Eq)]
struct Plan {
    starts: Vec<Missed>,
    /// Until when it stays suspended for a run that has not ended.
    waits_until: Option<Timestamp>,
}

/// `waits_until` is from the last plan. If a run outlasts its period, one cluster would skip times,
/// too, and the backlog would never end.
fn plan(cron: &Value, waits_until: Option<Timestamp>, now: Timestamp) -> Plan {
    let mut starts = missed(cron, now);
    // A single time is the controller's, unless the next one is so near that it would be skipped.
    let would_be_skipped = |run: &Missed| now.millis_since(run.due) + RESUME_MS >= run.period;
    if waits_until.is_none() && !starts.iter().any(would_be_skipped) {
        starts.clear();
    }
    let end = (starts.first()).map(|run| now.plus_millis(run.period as i64));
    let (count, waits_until) = if allows_overlap(cron) {
        (MISSED_MAX, None)
    } else if waits_until.is_some_and(|until| until <= now) {
        (0, None)
    } else if list(&cron["status"], "active").is_empty() {
        (1, end)
    } else {
        (0, waits_until.or(end))
    };
    starts.truncate(count);
    Plan {
        starts,
        waits_until,
    }
}

impl Inner {
    /// Starts the missed runs of a suspended CronJob, as far as they may start now.
    pub(in crate::backend) async fn make_up(
        &self,
        uid: AppUid,
        (api, object): (&Api<DynamicObject>, &ObjectRef),
        cron: &Value,
    ) -> Result<(), BackendError> {
        let key = (uid, object.clone());
        let before = self.jobs.behind.lock().get(&key).copied();
        let mut plan = plan(cron, before, crate::meter::now());
        match self.start_runs((api, object), cron, &plan.starts).await {
            Err(error) if error.code == Code::Unreachable => return Err(error),
            Err(error) => {
                warn!(%object, %error, "its missed runs cannot start, except for the latest one");
                plan.waits_until = None;
            }
            Ok(()) => {}
        }
        let mut behind = self.jobs.behind.lock();
        behind.remove(&key);
        behind.extend(plan.waits_until.map(|until| (key, until)));
        Ok(())
    }

    async fn start_runs(
        &self,
        (api, object): (&Api<DynamicObject>, &ObjectRef),
        cron: &Value,
        runs: &[Missed],
    ) -> Result<(), BackendError> {
        let place = cron["metadata"]["namespace"].as_str().unwrap_or_default();
        let (what, mut active) = (
            format!("starting a run of {object}"),
            list(&cron["status"], "active").to_vec(),
        );
        for run in runs {
            let (jobs, job) = (self.cluster.jobs(place).await?, job_of(cron, *run));
            let name = job.view().name();
            let job = DynamicObject::deserialize(&job)
                .map_err(|error| BackendError::new(Code::Invalid, error.to_string()))?;
            let created =
                call_unless(409, &what, jobs.create(&PostParams::default(), &job)).await?;
            let job = match created {
                Some(job) => job,
                None => call(&what, jobs.get(name)).await?,
            };
            active.retain(|other| other["name"] != name);
            active.push(
                json!({"apiVersion": "batch/v1", "kind": "Job", "name": name,
                "namespace": place, "uid": job.metadata.uid}),
            );
            let status = Patch::Merge(json!({"status": {
                "lastScheduleTime": run.due.to_seconds_string(), "active": active}}));
            write(
                &what,
                api.patch_status(&object.name, &as_starter(), &status),
            )
            .await?;
        }
        Ok(())
    }

    /// Whether a CronJob stays suspended because it has further runs to make up for.
    pub(in crate::backend) fn is_behind(&self, uid: AppUid, object: &ObjectRef) -> bool {
        self.jobs.behind.lock().contains_key(&(uid, object.clone()))
    }

    /// Whether a CronJob of an application has waited for such a run long enough.
    pub(in crate::backend) fn may_catch_up(&self, uid: AppUid, place: &str) -> bool {
        let behind = self.jobs.behind.lock();
        let mut own = behind.iter().filter(|((app, _), _)| *app == uid);
        own.any(|((_, object), until)| {
            let cron = self.cache.get(uid, object, place);
            *until <= crate::meter::now()
                || cron.is_some_and(|cron| list(&cron["status"], "active").is_empty())
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(second: i64) -> Timestamp {
        Timestamp::from_millis(second * 1000)
    }

    /// A CronJob for each minute, whose last run was in minute 10.
    fn cron(policy: &str) -> Value {
        json!({"metadata": {"name": "bill", "uid": "u"}, "status": {"lastScheduleTime": at(600)},
            "spec": {"schedule": "* * * * *", "concurrencyPolicy": policy, "jobTemplate": {}}})
    }

    fn minutes(runs: &[Missed]) -> Vec<i64> {
        Vec::from_iter(runs.iter().map(|run| run.due.as_millis() / 60_000))
    }

    #[test]
    fn a_single_time_is_left_to_the_controller_unless_the_next_one_is_near() {
        let mut cron = cron("Allow");
        for (second, expected) in [
            (630, &[][..]),
            (690, &[]),
            (718, &[11]),
            (810, &[11, 12, 13]),
            (630 + 101 * 60, &[]),
        ] {
            let found = plan(&cron, None, at(second));
            assert_eq!(minutes(&found.starts), expected, "{second}");
            assert_eq!(found.waits_until, None);
        }
        cron["spec"]["startingDeadlineSeconds"] = 100.into();
        let in_time = missed(&cron, at(810));
        assert_eq!(minutes(&in_time), [12, 13]);
        let job = job_of(&cron, in_time[0]);
        assert!(job.view().name() == "bill-12" && job.view().is_owned_by(&cron));
    }

    #[test]
    fn the_runs_that_a_suspended_namespace_has_missed_are_left_to_the_controller() {
        for policy in ["Allow", "Forbid"] {
            let mut cron = cron(policy);
            cron["metadata"]["annotations"][STOPPED] = SKIPPING.into();
            let found = plan(&cron, None, at(810));
            assert_eq!((minutes(&found.starts), found.waits_until), (vec![], None));
        }
    }

    #[test]
    fn runs_that_must_not_overlap_start_in_turn_until_one_outlasts_its_period() {
        for policy in ["Forbid", "Replace"] {
            let mut cron = cron(policy);
            let next = |cron: &Value, until: Option<i64>, now| {
                let plan = plan(cron, until.map(at), at(now));
                (minutes(&plan.starts), plan.waits_until)
            };
            assert_eq!(next(&cron, None, 810), (vec![11], Some(at(870))));
            cron["status"] = json!({"lastScheduleTime": at(660), "active": [{}]});
            assert_eq!(next(&cron, Some(870), 815), (vec![], Some(at(870))));
            assert_eq!(next(&cron, Some(870), 870), (vec![], None));
            cron["status"] = json!({"lastScheduleTime": at(660)});
            assert_eq!(next(&cron, Some(870), 815), (vec![12], Some(at(875))));
            cron["status"] = json!({"lastScheduleTime": at(720)});
            assert_eq!(next(&cron, Some(875), 820), (vec![13], Some(at(880))));
            cron["status"] = json!({"lastScheduleTime": at(780)});
            assert_eq!(next(&cron, Some(880), 825), (vec![], None));
        }
    }
}
