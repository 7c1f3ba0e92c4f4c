//! The site of a Job, and the status of a Job that no site reports on.

use krake_model::keys::SITE;
use krake_model::{Timestamp, Viewed as _};
use krake_workload::jobs::JobView;
use krake_workload::jobs::{JobSettings, Progress};
use krake_workload::shipped::has_ended;
use serde_json::{Value, json};

use super::copies::{Seen, Standing};
use super::status::{condition, put_condition};
use super::{Namespace, annotate, remove};
use crate::batch::is_apart;

/// Notes where a Job runs. After its end, that site keeps its pods.
pub(super) fn show_site(job: &mut Value, stored: &Value, namespace: Namespace<'_>) {
    if has_ended(stored) && stored.view().has(SITE) {
        return;
    }
    let having = |standing| {
        let mut live = namespace.copies.iter().filter(|one| one.is_live(standing));
        live.find(|one| one.report(stored).is_some_and(|it| it.refusal.is_none()))
    };
    let is_placed = || {
        namespace
            .copies
            .iter()
            .any(|one| one.standing != Standing::Ends)
    };
    match having(Standing::Counts).or_else(|| having(Standing::StandsIn)) {
        Some(copy) => annotate(job, SITE, Some(copy.site.to_owned())),
        None if is_apart(job) && !has_ended(job) && !is_placed() => annotate(job, SITE, None),
        None => {}
    }
}

/// Says that a Job has been preempted. Nothing else takes an open Job from its site before it has
/// another one.
pub(super) fn preemption(stored: &Value, job: &Value, namespace: Namespace<'_>) -> Option<String> {
    let annotations = &stored["metadata"]["annotations"];
    let (site, copies) = (annotations[SITE].as_str()?, namespace.copies);
    let is_withdrawn =
        !copies.is_empty() && copies.iter().all(|one| one.standing == Standing::Ends);
    let is_open = !has_ended(job)
        && !stored.view().is_deleted()
        && !JobView::of(job).is_some_and(JobView::starts_once);
    (is_withdrawn && is_open && is_apart(stored) && JobSettings::of(stored).is_preemptible()).then(|| {
        format!("{site} has stopped it for a lost service, for a Job with a higher priority, or for its power limit; it waits again")
    })
}

/// Does what a cluster would do for a Job that is placed by itself, and that no live site has.
pub(super) fn show_absent(job: &mut Value, seen: &Seen<'_>, now: Timestamp) {
    if !is_apart(job) || has_ended(job) || !seen.live.is_empty() {
        return;
    }
    let mut status = job["status"].clone();
    let (was, is) = (
        condition(&status, "Suspended").is_some_and(|one| one["status"] == "True"),
        Progress::of_plain(job) == Progress::Suspended,
    );
    if was != is {
        let (holds, reason) = if is {
            ("True", "JobSuspended")
        } else {
            ("False", "JobResumed")
        };
        let new = json!({"type": "Suspended", "status": holds, "reason": reason,
            "lastTransitionTime": now.to_seconds_string()});
        put_condition(&mut status, new);
    }
    remove(&mut status, "active");
    if !status.is_null() {
        job["status"] = status;
    }
}
