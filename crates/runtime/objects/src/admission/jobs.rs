//! Checks the annotations of Jobs, and `ttlAfterFinished`.
//!
//! Only what a write adds is refused, because an earlier version has accepted any annotation.

use std::collections::BTreeMap;

use krake_kube_api::Cause;
use krake_model::Viewed as _;
use krake_model::keys::FINISH_WITHIN;
use krake_model::keys::{REQUIRE, RESUMABLE};
use krake_node_catalog::catalog::Catalog;
use krake_node_catalog::level::Feature;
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

    let why = if !Feature::Work.is_allowed(&federation.catalog) {
        Feature::Work.needs()
    } else if !has_end(object) || is_lasting_pod(object) {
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
fn faults(application: &Value, allows: &dyn Fn(Feature) -> bool) -> BTreeMap<String, Cause> {
    let (mut faults, is_allowed) = (BTreeMap::new(), allows(Feature::WaitingJobs));
    let needs = Feature::WaitingJobs.needs();
    if !is_allowed && !application["spec"]["ttlAfterFinished"].is_null() {
        faults.insert(String::new(), Cause::new("spec.ttlAfterFinished", &needs));
    }
    for possible in Content::of(application).objects(|_| true) {
        let why = match annotations::check(&possible.object)
            .and_then(|()| check_queue(application, &possible.object))
            .and_then(|()| Timing::read(&possible.object))
        {
            Err(why) => why,
            Ok(Some(_)) if !is_allowed => format!("{FINISH_WITHIN} {needs}"),
            Ok(Some(timing)) if timing.is_resumable && !allows(Feature::Pauses) => {
                format!("{RESUMABLE} {}", Feature::Pauses.needs())
            }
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
pub(crate) fn new_fault(catalog: &Catalog, old: &Value, new: &Value) -> Option<Cause> {
    if old["spec"] == new["spec"] {
        return None;
    }
    added(old, new, &|feature| feature.is_allowed(catalog))
}

fn added(old: &Value, new: &Value, allows: &dyn Fn(Feature) -> bool) -> Option<Cause> {
    let mut found = faults(new, allows);
    if !found.is_empty() {
        let known = faults(old, allows);
        found.retain(|key, _| !known.contains_key(key));
    }
    found.into_values().next()
}

#[cfg(test)]
mod tests {
    use krake_model::keys::{DURATION, PREEMPTIBLE, PRIORITY, WITH_NAMESPACE};
    use serde_json::json;

    use super::*;

    fn app(within: &str) -> Value {
        json!({"spec": {"source": {"manifests": [{"apiVersion": "batch/v1", "kind": "Job",
            "metadata": {"name": "train", "annotations": {FINISH_WITHIN: within}}}]}}})
    }

    #[test]
    fn a_resumable_job_needs_level_5() {
        let mut app = app("2h");
        let annotations = &mut app["spec"]["source"]["manifests"][0]["metadata"]["annotations"];
        (annotations[RESUMABLE], annotations[DURATION]) = ("true".into(), "1h".into());
        let at = |level| added(&Value::Null, &app, &|feature| feature.is_allowed_at(level));
        assert!(at(4).unwrap().message.contains("needs level 5") && at(5).is_none());
    }

    #[test]
    fn only_what_a_write_adds_is_refused() {
        let why = |old: &Value, new: &Value, is_allowed: bool| {
            Some(added(old, new, &|_| is_allowed)?.message)
        };
        let (none, good, bad) = (Value::Null, app("1h"), app("soon"));
        assert_eq!(why(&none, &good, true), None);
        assert!(why(&good, &bad, true).unwrap().contains("not a duration"));
        assert!(why(&none, &good, false).unwrap().contains("needs level 3"));
        assert_eq!(why(&bad, &bad, true), None);
        assert_eq!(why(&good, &good, false), None);
        for (key, value) in [
            (PRIORITY, "high"),
            (PREEMPTIBLE, "yes"),
            (WITH_NAMESPACE, "True"),
        ] {
            let mut queued = good.clone();
            queued["spec"]["source"]["manifests"][0]["metadata"]["annotations"][key] = value.into();
            assert!(why(&good, &queued, true).unwrap().starts_with(key));
        }
        let mut expiring = good.clone();
        expiring["spec"]["ttlAfterFinished"] = "1h".into();
        assert!(why(&good, &expiring, false).is_some() && why(&good, &expiring, true).is_none());
    }
}
