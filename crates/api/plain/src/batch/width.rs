//! How many pods a quota leaves to a Job. Its site gets it with that `parallelism`.

use std::collections::BTreeMap;

use krake_model::Viewed as _;
use krake_workload::jobs::JobView;
use krake_workload::jobs::peers::{narrowed, takes_turns};
use krake_workload::shipped::{has_ended, origin};
use serde_json::Value;

use super::Placed;
use crate::bundle;

/// The pods of a Job at once.
pub fn of(job: &Value) -> u64 {
    JobView::job(job).map_or(0, JobView::width)
}

/// The fewest pods with which a Job starts. `others` are the objects beside it, and `could_fit`
/// says whether an otherwise empty quota takes it.
///
/// A Job without `completions` gets no further pod after its first success, so it waits for all.
pub fn least(job: &Value, others: &[Value], could_fit: impl Fn(&Value) -> bool) -> u64 {
    let is_divisible = of(job) > 1 && takes_turns(job, others);
    match is_divisible && (job["spec"]["completions"].is_u64() || !could_fit(job)) {
        true => 1,
        false => of(job),
    }
}

/// The widest version of a Job that `fits`, and has at least so many pods. That version itself is
/// not tried.
pub fn widest(job: &Value, least: u64, mut fits: impl FnMut(&Value) -> bool) -> Value {
    let (mut good, mut bad) = (least, of(job) + 1);
    // A full quota is the usual case, and needs only one question.
    let mut next = least + 1;
    while good < next && next < bad {
        *(if fits(&narrowed(job, next)) {
            &mut good
        } else {
            &mut bad
        }) = next;
        next = good.midpoint(bad);
    }
    narrowed(job, good)
}

/// Gives the open Jobs of a namespace the width that they have in the manifests `before`, or the
/// least one. Returns those that want more, by their UIDs.
pub fn lower(
    objects: &mut [Value],
    before: &[Value],
    could_fit: impl Fn(&Value) -> bool,
) -> BTreeMap<String, Value> {
    let (mut wide, sent) = (
        BTreeMap::new(),
        before.iter().filter_map(|one| Some((origin(one)?.0, one))),
    );
    let sent = BTreeMap::from_iter(sent);
    for at in 0..objects.len() {
        let job = &objects[at];
        if Placed::of(job).is_some() && !has_ended(job) {
            let present = sent.get(job.view().uid()).map_or(0, |sent| of(sent));
            let width = present.max(least(job, objects, &could_fit));
            if width < of(job) {
                let narrow = narrowed(job, width);
                wide.insert(
                    narrow.view().uid().to_owned(),
                    std::mem::replace(&mut objects[at], narrow),
                );
            }
        }
    }
    wide
}

/// Widens those Jobs as far as the quota allows, the oldest first. Returns whether one wants more.
pub fn raise(
    objects: &mut [Value],
    wide: &BTreeMap<String, Value>,
    before: &[Value],
    is_within_quota: impl Fn(&[Value]) -> bool,
) -> bool {
    let found = objects
        .iter()
        .enumerate()
        .filter_map(|(at, one)| Some((at, wide.get(one.view().uid())?)));
    let (mut found, mut wants_more) = (Vec::from_iter(found), false);
    found.sort_by_key(|(_, job)| job.view().created());
    for (at, job) in found {
        objects[at] = widest(job, of(&objects[at]), |wider| {
            objects[at] = wider.clone();
            is_within_quota(&bundle::of(&*objects, before))
        });
        wants_more |= of(&objects[at]) < of(job);
    }
    wants_more
}
