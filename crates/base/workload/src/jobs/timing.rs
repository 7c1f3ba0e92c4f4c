//! The annotations with which a Job or a CronJob may wait for a better hour.

use std::time::Duration;

use krake_model::keys::{DURATION, FINISH_WITHIN, RESUMABLE};
use krake_model::{Timestamp, Viewed as _};
use serde_json::{Value, json};

use super::{JobKind, JobView, is_batch, is_passive, next_run};

use crate::annotations::{flag, time};
use crate::digest;
use crate::needs::kind_of;
use crate::pods::spec_in;

/// How long a Job counts as running if nothing says so.
const ASSUMED: Duration = Duration::from_secs(3600);

/// How long a Job may wait.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Timing {
    /// The value of [`FINISH_WITHIN`].
    pub within: Duration,
    /// The value of [`DURATION`].
    pub duration: Option<Duration>,
    /// Whether it has [`RESUMABLE`], and all that this needs.
    pub is_resumable: bool,
}

/// Whether a Job may pause.
///
/// # Errors
/// Why its annotation [`RESUMABLE`] has no effect.
fn is_resumable(manifest: &Value) -> Result<bool, String> {
    let (spec, of_runs) = (&manifest["spec"], &manifest["spec"]["jobTemplate"]);
    let templates = [&spec["template"], of_runs, &of_runs["spec"]["template"]];
    let is_set = |object: &Value| flag(object, RESUMABLE) == Ok(Some(true));
    let job = JobView::job(manifest).filter(|job| job.kind == JobKind::Job);
    let why = match job {
        _ if templates.into_iter().any(is_set) => {
            "has no effect in a template: put it in `metadata.annotations` of a Job itself".into()
        }
        _ if !is_set(manifest) => return Ok(false),
        None => "has an effect only on a Job of `batch/v1`, which its site can suspend".into(),
        Some(job) if job.is_queued() => "has no effect on a Job that Kueue suspends".into(),
        Some(job) if job.settings().is_hook() => "has no effect on a hook".into(),
        Some(_) if manifest.view().has(FINISH_WITHIN) && manifest.view().has(DURATION) => {
            return Ok(true);
        }
        Some(_) => format!("needs {FINISH_WITHIN} and {DURATION}, such as 48h and 24h"),
    };
    Err(format!("{RESUMABLE} {why}"))
}

fn is_annotated(object: &Value) -> bool {
    object.view().has(FINISH_WITHIN) || object.view().has(DURATION)
}

/// For how long the pods of these manifests run, if all belong to Jobs with [`DURATION`].
pub fn known_duration(manifests: &[Value]) -> Option<Duration> {
    let with_pods = manifests
        .iter()
        .filter(|one| spec_in(one).is_some() || super::has_end(one));
    let each = with_pods.map(|manifest| JobView::job(manifest)?.settings().duration().ok()?);
    each.collect::<Option<Vec<_>>>()?.into_iter().max()
}

impl Timing {
    /// Reads the annotations of a manifest. `None` if it has neither.
    ///
    /// # Errors
    /// What is wrong with them, and what to write instead.
    pub fn read(manifest: &Value) -> Result<Option<Self>, String> {
        let (spec, of_runs) = (&manifest["spec"], &manifest["spec"]["jobTemplate"]);
        let templates = [&spec["template"], of_runs, &of_runs["spec"]["template"]];
        if templates.into_iter().any(is_annotated) || is_annotated(manifest) && !is_batch(manifest)
        {
            return Err(format!(
                "{FINISH_WITHIN} and {DURATION} have no effect here: put them in `metadata.annotations` of a Job or CronJob itself"
            ));
        }
        is_resumable(manifest)?;
        Self::in_annotations(manifest)
    }

    pub(super) fn in_annotations(object: &Value) -> Result<Option<Self>, String> {
        match (time(object, FINISH_WITHIN)?, time(object, DURATION)?) {
            (None, _) => Ok(None),
            (Some(within), Some(duration)) if duration >= within => Err(format!(
                "{DURATION} ({}) must be shorter than {FINISH_WITHIN} ({})",
                humantime::format_duration(duration),
                humantime::format_duration(within)
            )),
            (Some(within), duration) => Ok(Some(Self {
                within,
                duration,
                is_resumable: is_resumable(object) == Ok(true),
            })),
        }
    }

    /// The timing of a Job or CronJob that may wait. A hook never waits. Neither does a manifest
    /// with wrong values, which an earlier version may have accepted.
    pub fn of(manifest: &Value) -> Option<Self> {
        JobView::of(manifest)?.settings().timing()
    }

    /// How long the Job counts as running in a window of this length. `measured` is the duration of
    /// its last runs. Without any, it is an hour, or half of a shorter window.
    pub fn duration_in(&self, window: Duration, measured: Option<Duration>) -> Duration {
        let known = self.duration.or(measured);
        known.unwrap_or(ASSUMED.min(window / 2))
    }
}

/// A CronJob whose runs may wait.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Schedule {
    timing: Timing,
    /// Its `schedule` and `timeZone`.
    cron_job: Value,
}

impl Schedule {
    /// `None` if anything else runs.
    pub(crate) fn of_all(manifests: &[Value]) -> Option<Vec<Self>> {
        let is_active = |one: &&Value| JobKind::Job.is(one) || !is_passive(&kind_of(one));
        let read = |manifest: &Value| {
            let spec = &manifest["spec"];
            let timing = Timing::of(manifest).filter(|_| JobKind::CronJob.is(manifest))?;
            let times = json!({"schedule": spec["schedule"], "timeZone": spec["timeZone"]});
            let cron_job = json!({"spec": times});
            Some(Self { timing, cron_job })
        };
        manifests.iter().filter(is_active).map(read).collect()
    }

    /// When its next run is created, how much time that has, and how long it takes.
    pub fn next(&self, now: Timestamp) -> Option<(Timestamp, Duration, Duration)> {
        let next = next_run(&self.cron_job, now)?;
        let gap = next_run(&self.cron_job, next)?.millis_since(next);
        let within = self.timing.within.min(Duration::from_millis(gap));
        Some((next, within, self.timing.duration_in(within, None)))
    }
}

/// A Job among the manifests of an application.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JobOutline {
    /// Its label, such as `train` or `Pod/train`.
    pub name: String,
    /// Whether it is a Pod that fails where a Job would start over.
    pub starts_once: bool,
    /// The digest of its manifest.
    pub digest: String,
    /// Whether it is one of Helm's hooks.
    pub is_hook: bool,
    /// Whether its user has suspended it.
    pub is_suspended: bool,
    /// Set if it may wait.
    pub timing: Option<Timing>,
}

impl JobOutline {
    pub(crate) fn of(manifest: &Value) -> Option<Self> {
        let job = JobView::job(manifest)?;
        Some(Self {
            name: job.label(),
            starts_once: job.starts_once(),
            digest: digest(manifest),
            is_hook: job.settings().is_hook(),
            is_suspended: job.is_suspended_by_user(),
            timing: (job.settings().timing()).filter(|_| job.suspension().is_none()),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::hooks::HOOK;

    fn job(within: impl Into<Value>, duration: impl Into<Value>) -> Value {
        json!({"apiVersion": "batch/v1", "kind": "Job", "metadata": {"annotations":
            {FINISH_WITHIN: within.into(), DURATION: duration.into()}}})
    }

    #[test]
    fn wrong_values_are_explained_and_do_not_make_a_job_wait() {
        let mut deployment = job("1h", ());
        deployment["kind"] = "Deployment".into();
        let nested = json!({"apiVersion": "batch/v1", "kind": "CronJob",
            "spec": {"jobTemplate": job("1h", ())}});
        for (manifest, why) in [
            (job("soon", ()), "\"soon\" is not a duration"),
            (job(24, ()), "24 is not a duration"),
            (job("8d", ()), "between 1s and 7d"),
            (job("1h", "0s"), "between 1s and 7d"),
            (job("1h", "60m"), "(1h) must be shorter"),
            (deployment, "no effect here"),
            (nested, "no effect here"),
        ] {
            let error = Timing::read(&manifest).unwrap_err();
            assert!(error.contains(why), "{error}");
            assert_eq!(Timing::of(&manifest), None);
        }
    }

    #[test]
    fn only_a_job_with_a_window_and_a_duration_that_its_site_suspends_is_resumable() {
        let resumable = |mut job: Value| {
            job["metadata"]["annotations"][RESUMABLE] = "true".into();
            job
        };
        let good = resumable(job("48h", "24h"));
        assert!(Timing::read(&good).unwrap().unwrap().is_resumable);
        let [mut cron, mut queued, mut nested] = [good.clone(), good, job("48h", "24h")];
        cron["kind"] = "CronJob".into();
        queued["metadata"]["labels"][crate::jobs::QUEUE_NAME] = "lab".into();
        nested["spec"]["template"] = resumable(json!({}));
        for (manifest, why) in [
            (
                resumable(job("48h", ())),
                "needs krake.dev/finish-within and",
            ),
            (
                resumable(job((), "1h")),
                "needs krake.dev/finish-within and",
            ),
            (cron, "only on a Job"),
            (queued, "Kueue"),
            (nested, "in a template"),
        ] {
            let error = Timing::read(&manifest).unwrap_err();
            assert!(error.contains(why), "{error}");
            assert!(Timing::of(&manifest).is_none_or(|timing| !timing.is_resumable));
        }
    }

    #[test]
    fn hooks_and_suspended_jobs_never_wait() {
        let (mut hook, mut suspended) = (job("1h", ()), job("1h", ()));
        assert!(JobOutline::of(&hook).unwrap().timing.is_some());
        hook["metadata"]["annotations"][HOOK] = "pre-install".into();
        suspended["spec"]["suspend"] = true.into();
        assert_eq!(JobOutline::of(&hook).unwrap().timing, None);
        assert_eq!(JobOutline::of(&suspended).unwrap().timing, None);
    }

    #[test]
    fn the_annotated_duration_comes_before_the_measured_one() {
        let minutes = |count: u64| Duration::from_secs(60 * count);
        let of = |duration: Option<&str>, window, measured: Option<u64>| {
            let timing = Timing::of(&job("24h", duration)).unwrap();
            timing.duration_in(minutes(window), measured.map(minutes))
        };
        assert_eq!(of(Some("2h"), 600, Some(5)), minutes(120));
        assert_eq!(of(None, 600, Some(5)), minutes(5));
        assert_eq!(of(None, 600, None), minutes(60));
        assert_eq!(of(None, 30, None), minutes(15));
    }

    #[test]
    fn a_job_that_waits_for_the_queue_of_its_site_is_not_suspended_and_needs_capacity() {
        let mut queued = job("1h", ());
        queued["spec"] = json!({"suspend": true, "template": {"spec": {"containers": [{}]}}});
        queued["metadata"]["labels"][crate::jobs::QUEUE_NAME] = "lab".into();
        let outline = JobOutline::of(&queued).unwrap();
        assert_eq!((outline.is_suspended, outline.timing), (false, None));
        let cron = |suspend: bool| {
            json!({"apiVersion": "batch/v1", "kind": "CronJob",
                "spec": {"suspend": suspend, "jobTemplate": queued}})
        };
        let pods = |one: Value| crate::needs::needs_of(&[one]).unwrap().resources.pods;
        assert_eq!(
            [queued.clone(), cron(false), cron(true)].map(pods),
            [1, 1, 0]
        );
    }
}
