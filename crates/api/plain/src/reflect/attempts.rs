//! What a Job keeps from one attempt to the next: its finished indexes, its sites, and its running
//! time.

use krake_model::keys::{RUN_TIME, SITE, SITES};
use krake_model::{Timestamp, Viewed as _};
use krake_workload::jobs::JobView;
use krake_workload::jobs::indexes::Indexes;
use krake_workload::jobs::skipping::{Finished, may_skip};
use krake_workload::shipped::has_ended;
use serde_json::{Value, json};

use super::status::{condition, number, put_condition};
use super::{Namespace, annotate, remove};
use crate::batch::{Placed, is_apart};

/// The message of the condition `Failed`. It tells this end from one that a site has reported.
const OVERDUE: &str = "Job was active longer than specified deadline, in all its attempts together";

/// Adds the indexes that were recorded before to those that the site reports.
pub(super) fn keep_indexes(job: &mut Value, stored: &Value, namespace: Namespace<'_>) {
    if namespace.repeats_jobs || has_ended(stored) || !may_skip(stored, namespace.manifests) {
        return;
    }
    let mut finished = Finished::of(stored);
    // The site of a Job may be lost before it has reported the last ones.
    if job.view().holds("Complete") && job["spec"]["successPolicy"].is_null() {
        finished.completed = Indexes::all(job);
    }
    let finished = finished.with(job);
    if !finished.is_empty() {
        finished.write(&mut job["status"]);
    }
}

/// Adds the site of a Job that is placed by itself to those that keep its pods.
pub(super) fn note_site(job: &mut Value) {
    let noted = job.view().annotation(SITES).into_iter();
    let mut all = Vec::from_iter(noted.flat_map(|sites| sites.split(',')));
    let site = job.view().annotation(SITE);
    if let Some(new) = site.filter(|site| is_apart(job) && !has_ended(job) && !all.contains(site)) {
        all.push(new);
        let all = all.join(",");
        annotate(job, SITES, Some(all));
    }
}

/// Whether [`keep_deadline`] has failed a Job. Its site does not know that, and has to stop it.
pub fn is_overdue(job: &Value) -> bool {
    condition(&job["status"], "Failed").is_some_and(|one| one["message"] == OVERDUE)
}

/// Sums the time in which a plain Job has had active pods, and fails it at `activeDeadlineSeconds`.
/// Returns when that is due.
pub fn keep_deadline(job: &mut Value, now: Timestamp) -> Option<Timestamp> {
    let is_ending = |end: &str| job.view().holds(end);
    if has_ended(job) || is_ending("FailureTarget") || is_ending("SuccessCriteriaMet") {
        return None;
    }
    // Kubernetes also starts the time again when a user resumes the Job.
    let is_reset = JobView::of(job)?.is_suspended_by_user();
    let Some(limit) = job["spec"]["activeDeadlineSeconds"]
        .as_i64()
        .filter(|_| !is_reset)
    else {
        annotate(job, RUN_TIME, None);
        return None;
    };
    let note = job.view().annotation(RUN_TIME).unwrap_or_default();
    let mut numbers = note.split(' ').map(|number| number.parse::<i64>().ok());
    let before = numbers.next().flatten().unwrap_or(0);
    let since = numbers.next().flatten().map(Timestamp::from_millis);
    if number(&job["status"], "active") == 0 {
        let sum = before.saturating_add_unsigned(now.millis_since(since?));
        annotate(job, RUN_TIME, Some(sum.to_string()));
        return None;
    }
    let since = since.unwrap_or(now);
    annotate(
        job,
        RUN_TIME,
        Some(format!("{before} {}", since.as_millis())),
    );
    // The cluster ends a first attempt itself, and then keeps the logs of its pods.
    if before == 0 && Placed::of(job) != Some(Placed::Split) {
        return None;
    }
    let due = since.plus_millis(limit.saturating_mul(1000).saturating_sub(before));
    if now < due {
        return Some(due);
    }
    let (status, now) = (&mut job["status"], now.to_seconds_string());
    for key in ["active", "ready", "terminating"] {
        remove(status, key);
    }
    for name in ["FailureTarget", "Failed"] {
        let new = json!({"type": name, "status": "True", "reason": "DeadlineExceeded",
            "message": OVERDUE, "lastProbeTime": now, "lastTransitionTime": now});
        put_condition(status, new);
    }
    None
}

#[cfg(test)]
mod tests {
    use krake_workload::shipped::manifest_of;

    use super::*;
    use crate::{bundle, object};

    fn job() -> Value {
        let mut job = object("batch/v1", "Job", "a");
        job["spec"] = json!({"completionMode": "Indexed", "completions": 9,
            "activeDeadlineSeconds": 60, "template": {"spec": {}}});
        job
    }

    /// Shows so many active pods at this second. Returns the second of the deadline.
    fn at(job: &mut Value, second: i64, active: u64) -> Option<i64> {
        job["status"]["active"] = active.into();
        let due = keep_deadline(job, Timestamp::from_millis(second * 1000));
        due.map(|due| due.as_millis() / 1000)
    }

    #[test]
    fn the_deadline_sums_the_attempts_until_a_user_resumes_the_job() {
        let mut job = job();
        let sent = manifest_of(&job);
        let steps = [(0, 0), (10, 1), (30, 0), (500, 2), (510, 0), (900, 1)];
        let due = steps.map(|(second, active)| at(&mut job, second, active));
        assert_eq!(due, [None, None, None, Some(540), None, Some(930)]);
        assert_eq!(manifest_of(&job), sent);
        let mut resumed = job.clone();
        at(&mut job, 930, 1);
        assert!(has_ended(&job) && !bundle::is_sent(&job), "{job}");

        resumed["spec"]["suspend"] = true.into();
        at(&mut resumed, 920, 1);
        resumed["spec"]["suspend"] = false.into();
        Placed::Split.note(&mut resumed);
        assert_eq!(at(&mut resumed, 1000, 1), Some(1060));
    }

    #[test]
    fn recorded_indexes_only_grow_unless_each_site_runs_the_job() {
        let mut stored = job();
        stored["status"] = json!({"succeeded": 3, "completedIndexes": "0-2", "failedIndexes": "3"});
        let shown = |repeats_jobs, status: Value| {
            let (mut job, mut namespace) = (job(), Namespace::default());
            (job["status"], namespace.repeats_jobs) = (status, repeats_jobs);
            keep_indexes(&mut job, &stored, namespace);
            job["status"].take()
        };
        assert_eq!(shown(false, json!({})), stored["status"]);
        let reported = json!({"succeeded": 1, "completedIndexes": "5"});
        let both = json!({"succeeded": 4, "completedIndexes": "0-2,5", "failedIndexes": "3"});
        assert_eq!(shown(false, reported.clone()), both);
        assert_eq!(shown(true, reported.clone()), reported);
    }
}
