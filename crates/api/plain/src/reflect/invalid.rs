//! Ends a Job that can never start, because its sites call it invalid. Workflow tools would wait
//! for it forever.

use krake_model::decision::Filter;
use krake_model::keys::SITE;
use krake_model::{Timestamp, Viewed as _};
use krake_workload::shipped::{has_ended, origin};
use serde_json::{Value, json};

use super::Namespace;
use super::copies::{SiteCopy, Standing};
use super::status::{condition, put_condition};
use crate::batch::{Placed, is_apart};

/// The reason of the condition `Failed` of such a Job.
const REASON: &str = "Invalid";
/// Words with which a policy refuses a Job, or an earlier Job of its name is in the way.
const PASSING: [&str; 3] = ["denied the request", "denied request", "field is immutable"];

/// Whether a Job has failed in this way. It needs no site and no quota any more.
pub fn is_invalid(job: &Value) -> bool {
    Placed::of(job).is_some()
        && condition(&job["status"], "Failed").is_some_and(|one| one["reason"] == REASON)
}

/// The reason in a site's refusal, if it calls this Job invalid.
fn reason<'a>(refusal: &'a str, job: &Value) -> Option<&'a str> {
    let words = format!("Job.batch \"{}\" is invalid: ", job.view().name());
    let is_passing = PASSING.iter().any(|words| refusal.contains(words));
    Some(refusal.split_once(&words).filter(|_| !is_passing)?.1)
}

/// The reason for which the API server of a live site calls this Job invalid.
fn verdict<'a>(copy: &SiteCopy<'a>, job: &Value) -> Option<&'a str> {
    let report = copy
        .report(job)
        .filter(|_| copy.is_live(Standing::Counts))?;
    let refusal = report
        .refusal
        .as_ref()
        .filter(|_| report.status.is_null())?;
    reason(refusal, job)
}

/// The first site with its verdict, if each site that has the Job has given one.
fn by_all<'a>(job: &Value, copies: &[SiteCopy<'a>]) -> Option<(&'a str, &'a str)> {
    let having = copies.iter().filter(|one| one.standing != Standing::Ends);
    let verdicts = having.map(|copy| Some((copy.site, verdict(copy, job)?)));
    verdicts.collect::<Option<Vec<_>>>()?.first().copied()
}

/// The same for a Job that is placed by itself, once its owner has tried each allowed site.
fn by_allowed<'a>(job: &Value, namespace: Namespace<'a>) -> Option<(&'a str, &'a str)> {
    let last = by_all(job, namespace.copies);
    let allowed = namespace.candidates.iter().filter(|site| {
        let mut rejections = site.rejections.iter();
        !rejections.any(|one| matches!(one.filter, Filter::Label | Filter::Kind))
    });
    let verdicts = allowed.map(|site| {
        let (mut rejections, site) = (site.rejections.iter(), &*site.target.site);
        let earlier = rejections.find_map(|one| Some((site, reason(&one.message, job)?)));
        earlier.or(last.filter(|(at, _)| *at == site))
    });
    verdicts.collect::<Option<Vec<_>>>()?.first().copied()
}

/// Fails a Job that has never started, if all its sites call it invalid.
pub(super) fn fail(job: &mut Value, namespace: Namespace<'_>, now: Timestamp) {
    let own = (job.view().uid(), job.view().generation().unwrap_or(0));
    let is_sent = namespace
        .manifests
        .iter()
        .any(|one| origin(one) == Some(own));
    let has_started = !job["status"]["startTime"].is_null() || job.view().has(SITE);
    if !is_sent || has_started || has_ended(job) || Placed::of(job).is_none() {
        return;
    }
    let verdict = match is_apart(job) {
        true => by_allowed(job, namespace),
        false => by_all(job, namespace.copies),
    };
    let Some((site, why)) = verdict else {
        return;
    };
    let message = format!("{site} refuses it as invalid: {why}. Create a corrected Job");
    let now = now.to_seconds_string();
    for name in ["FailureTarget", "Failed"] {
        let new = json!({"type": name, "status": "True", "reason": REASON, "message": message,
            "lastProbeTime": now, "lastTransitionTime": now});
        put_condition(&mut job["status"], new);
    }
}
