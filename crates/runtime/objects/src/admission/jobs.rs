//! Checks the annotations of Jobs.
//!
//! Only what a write adds is refused, because an earlier version has accepted any annotation.

use std::collections::BTreeMap;

use krake_kube_api::Cause;
use krake_model::Viewed as _;
use krake_model::keys::REQUIRE;
use krake_node_federation::federation::Federation;
use krake_spec::constraint;
use krake_workload::annotations;
use krake_workload::jobs::Timing;
use krake_workload::jobs::is_lasting_pod;
use krake_workload::jobs::peers::takes_turns;
use krake_workload::jobs::{JobSettings, JobView, QUEUE_NAME, REQUIRE_MAX, has_end};
use krake_workload::possible::Content;
use krake_workload::title;
use serde_json::Value;

/// Refuses what a site's queue could not keep.
fn check_queue(application: &Value, manifest: &Value) -> Result<(), String> {
    let view = application.app_view();
    if view.is_exclusive() && JobView::of(manifest).is_some_and(JobView::is_queued) {
        Err(format!(
            "`failover.mode: exclusive` does not allow the label {QUEUE_NAME}, because Kueue would resume a Job that has lost its lease: remove one of the two"
        ))
    } else if manifest.view().has(REQUIRE) && !view.is_composed() {
        Err(format!(
            "{REQUIRE} has an effect only on plain objects: use spec.placement.require"
        ))
    } else {
        Ok(())
    }
}

/// The fault in the constraints of a plain object, if a write changes them.
pub(super) fn wrong_constraint(
    federation: &Federation,
    old: Option<&Value>,
    object: &Value,
) -> Option<Cause> {
    let text = object.view().annotation(REQUIRE)?;
    (old.and_then(|old| old.view().annotation(REQUIRE)) != Some(text)).then_some(())?;
    let (all, definitions) = (JobSettings::of(object).require(), federation.definitions());
    let why = if !has_end(object) || is_lasting_pod(object) {
        "has an effect only on work that runs once: use `krakectl set --require`".to_owned()
    } else if old.is_some() && object["spec"]["restartPolicy"] == "Never" {
        "cannot change in a Pod that would fail in a move: create another Pod".to_owned()
    } else if !(1..=REQUIRE_MAX).contains(&all.len()) {
        format!("must have 1 to {REQUIRE_MAX} constraints, such as `country = DE, carbon < 200`")
    } else {
        let wrong = |one: &&str| {
            Some(format!(
                "`{one:.100}`: {}",
                constraint::parse(one, &definitions).err()?
            ))
        };
        all.iter().find_map(wrong)?
    };
    Some(Cause::new(format!("metadata.annotations[{REQUIRE}]"), why))
}

/// The warning for a new Job that would end early if it ran narrower.
pub(super) fn warning(old: Option<&Value>, job: &Value) -> Option<String> {
    let is_queue = takes_turns(job, &[]) && job["spec"]["completions"].is_null();
    (old.is_none() && is_queue && job["spec"]["parallelism"].as_u64() > Some(1)).then(|| {
        format!("{} has no `completions`, so it waits until all its pods fit. If they never can, it runs with fewer, and gets no further pod after its first success", title(job))
    })
}

/// The faults of an Application, by a key that is the same wherever the fault is written.
fn faults(application: &Value) -> BTreeMap<String, Cause> {
    let mut faults = BTreeMap::new();
    for possible in Content::of(application).objects(|_| true) {
        let why = match annotations::check(&possible.object)
            .and_then(|()| check_queue(application, &possible.object))
            .and_then(|()| Timing::read(&possible.object))
        {
            Err(why) => why,
            Ok(timing) => match possible.original.map(Timing::read) {
                // The owner reads the manifests before it has chosen a site.
                Some(Ok(written)) if written != timing => {
                    "the window of a Job cannot differ between sites: set it in the manifest"
                        .to_owned()
                }
                _ => continue,
            },
        };
        let key = format!("{} {why}", title(&possible.object));
        faults.entry(key).or_insert(Cause::new(possible.field, why));
    }
    faults
}

/// The first fault that the Application `new` has, and `old` had not.
pub(crate) fn new_fault(old: &Value, new: &Value) -> Option<Cause> {
    if old["spec"] == new["spec"] {
        return None;
    }
    let mut found = faults(new);
    if !found.is_empty() {
        let known = faults(old);
        found.retain(|key, _| !known.contains_key(key));
    }
    found.into_values().next()
}

#[cfg(test)]
mod tests {
    use krake_model::keys::{FINISH_WITHIN, PREEMPTIBLE, PRIORITY, WITH_NAMESPACE};
    use serde_json::json;

    use super::*;

    fn app(within: &str) -> Value {
        json!({"spec": {"source": {"manifests": [{"apiVersion": "batch/v1", "kind": "Job",
            "metadata": {"name": "train", "annotations": {FINISH_WITHIN: within}}}]}}})
    }

    #[test]
    fn only_what_a_write_adds_is_refused() {
        let why = |old: &Value, new: &Value| Some(new_fault(old, new)?.message);
        let (none, good, bad) = (Value::Null, app("1h"), app("soon"));
        assert_eq!(why(&none, &good), None);
        assert!(why(&good, &bad).unwrap().contains("not a duration"));
        assert_eq!(why(&bad, &bad), None);
        for (key, value) in [
            (PRIORITY, "high"),
            (PREEMPTIBLE, "yes"),
            (WITH_NAMESPACE, "True"),
        ] {
            let mut queued = good.clone();
            queued["spec"]["source"]["manifests"][0]["metadata"]["annotations"][key] = value.into();
            assert!(why(&good, &queued).unwrap().starts_with(key));
        }
    }
}
