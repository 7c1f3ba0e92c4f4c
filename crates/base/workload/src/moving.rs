//! What manifests say about moves: which objects must not run twice, and which forbid a disruption.

use std::collections::BTreeSet;

use serde_json::Value;

use crate::jobs::{JobKind, is_lasting_pod, operated};
use crate::machines::is_machine;
use crate::pods::{all_pods, pods_of};
use crate::{rollouts, title};

/// The annotations of a pod with which autoscalers spare its Kubernetes node.
const AGAINST_EVICTION: [&str; 3] = [
    "cluster-autoscaler.kubernetes.io/safe-to-evict",
    "karpenter.sh/do-not-disrupt",
    "karpenter.sh/do-not-evict",
];

/// The facts about one revision that decide whether it moves, and how.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Moving {
    /// The titles of the workloads that have pods, and that must not run twice.
    pub singletons: BTreeSet<String>,
    /// The titles of its CronJobs.
    pub cron_jobs: BTreeSet<String>,
    /// The titles of the schedules of unknown operators.
    pub schedules: BTreeSet<String>,
    /// The titles of the workloads whose pods may keep an earlier template.
    pub holdable: BTreeSet<String>,
    /// The objects that forbid a disruption.
    pub vetoes: Vec<Veto>,
    /// Whether a StatefulSet starts its pods one after the other.
    pub is_ordered: bool,
    /// Whether it has pods or machines that keep running.
    pub serves: bool,
}

/// An object that forbids a disruption.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Veto {
    /// Its kind and name.
    pub title: String,
    /// The field or the annotation that says so.
    pub setting: &'static str,
    /// Whether it is work with an end, so that the veto counts only while it runs.
    pub is_work: bool,
}

impl Moving {
    /// Reads manifests.
    pub fn of(manifests: &[Value]) -> Self {
        let titles = |is_meant: fn(&Value) -> bool| {
            let meant = manifests.iter().filter(|manifest| is_meant(manifest));
            meant.map(title).collect()
        };
        let is_ordered = |set: &Value| {
            set["kind"] == "StatefulSet" && set["spec"]["podManagementPolicy"] != "Parallel"
        };
        Self {
            singletons: titles(|manifest| is_singleton(manifest) && keeps_running(manifest)),
            cron_jobs: titles(|manifest| JobKind::CronJob.is(manifest)),
            schedules: titles(operated::is_schedule),
            holdable: titles(rollouts::is_holdable),
            vetoes: manifests.iter().filter_map(veto).collect(),
            is_ordered: manifests.iter().any(is_ordered),
            serves: (manifests.iter())
                .any(|manifest| keeps_running(manifest) || is_machine(manifest)),
        }
    }
}

/// Whether a cluster ends the pods of this workload before it starts their successors.
fn is_singleton(manifest: &Value) -> bool {
    manifest["apiVersion"] == "apps/v1"
        && (manifest["kind"] == "StatefulSet"
            || manifest["kind"] == "Deployment"
                && manifest["spec"]["strategy"]["type"] == "Recreate")
}

/// Whether a CronJob may start a run beside an earlier one.
pub fn allows_overlap(cron_job: &Value) -> bool {
    let policy = cron_job["spec"]["concurrencyPolicy"].as_str();
    !matches!(policy, Some("Forbid" | "Replace"))
}

/// Whether an object has pods without an end.
fn keeps_running(manifest: &Value) -> bool {
    let has_pods = pods_of(manifest).is_ok_and(|pods| pods.is_some_and(|pods| pods.count > 0));
    has_pods && (JobKind::of(manifest).is_none() || is_lasting_pod(manifest))
}

fn veto(manifest: &Value) -> Option<Veto> {
    let spec = &manifest["spec"];
    let setting = if manifest["kind"] != "PodDisruptionBudget" {
        let pods = all_pods(manifest).ok()?;
        let mut templates = pods.iter().filter(|pods| pods.count > 0);
        templates.find_map(|pods| annotation_against_eviction(pods.template))?
    } else if spec["maxUnavailable"] == 0 || spec["maxUnavailable"] == "0%" {
        "maxUnavailable"
    } else {
        (spec["minAvailable"] == "100%").then_some("minAvailable")?
    };
    Some(Veto {
        title: title(manifest),
        setting,
        is_work: JobKind::of(manifest).is_some() && !is_lasting_pod(manifest),
    })
}

/// Karpenter also takes a duration instead of `"true"`.
fn annotation_against_eviction(template: &Value) -> Option<&'static str> {
    AGAINST_EVICTION.into_iter().find(|key| {
        let value = template["metadata"]["annotations"][key].as_str();
        value.is_some_and(|value| (value == "false") == key.ends_with("safe-to-evict"))
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn workload(kind: &str, mut spec: Value, annotations: &Value) -> Value {
        spec["template"] =
            json!({"metadata": {"annotations": annotations}, "spec": {"containers": []}});
        let version = if kind == "Job" { "batch/v1" } else { "apps/v1" };
        json!({"apiVersion": version, "kind": kind, "metadata": {"name": "a"}, "spec": spec})
    }

    #[test]
    fn only_workloads_with_pods_that_never_overlap_are_singletons() {
        for (kind, spec, is_singleton) in [
            ("StatefulSet", json!({}), true),
            ("StatefulSet", json!({"replicas": 0}), false),
            (
                "Deployment",
                json!({"strategy": {"type": "Recreate"}}),
                true,
            ),
            ("Deployment", json!({}), false),
            ("DaemonSet", json!({}), false),
        ] {
            let found = Moving::of(&[workload(kind, spec.clone(), &Value::Null)]);
            assert_eq!(!found.singletons.is_empty(), is_singleton, "{kind} {spec}");
        }
    }

    #[test]
    fn budgets_and_annotations_forbid_a_disruption_and_an_empty_dir_does_not() {
        let setting = |manifest: Value| veto(&manifest).map(|veto| (veto.setting, veto.is_work));
        for (spec, field) in [
            (json!({"maxUnavailable": 0}), Some("maxUnavailable")),
            (json!({"maxUnavailable": "0%"}), Some("maxUnavailable")),
            (json!({"minAvailable": "100%"}), Some("minAvailable")),
            (json!({"maxUnavailable": 1}), None),
            (json!({"minAvailable": 1}), None),
        ] {
            let budget = json!({"kind": "PodDisruptionBudget", "spec": spec});
            assert_eq!(setting(budget), field.map(|field| (field, false)));
        }
        let [safe, disrupt, _] = AGAINST_EVICTION;
        for (kind, key, value, expected) in [
            ("Deployment", safe, "false", Some((safe, false))),
            ("Deployment", safe, "true", None),
            ("Deployment", disrupt, "true", Some((disrupt, false))),
            ("Deployment", disrupt, "false", None),
            ("Job", disrupt, "30m", Some((disrupt, true))),
        ] {
            let manifest = workload(kind, json!({}), &json!({key: value}));
            assert_eq!(setting(manifest), expected, "{kind} {key}={value}");
        }
        let mut scratch = workload("Deployment", json!({}), &Value::Null);
        scratch["spec"]["template"]["spec"]["volumes"] = json!([{"name": "a", "emptyDir": {}}]);
        assert_eq!(setting(scratch), None);
    }
}
