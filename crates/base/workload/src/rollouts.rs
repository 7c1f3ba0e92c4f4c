//! Rollouts that a user holds: which templates the pods have, and how another cluster gets the same.
//!
//! A new cluster would give all pods the present template, and a paused Deployment none. So it gets
//! the workload in steps, each with the template of some of its pods.

use std::collections::BTreeMap;

use krake_model::Viewed as _;
use krake_model::controllers::{HeldRollout, RolloutStep};
use serde_json::{Value, json};

use crate::data::{mounted_by, templates_of};
use crate::list;
use crate::shipped::REVISION;
use crate::variant::{rename_site, source_digest};

/// The label of a pod that names its ControllerRevision.
const REVISION_LABEL: &str = "controller-revision-hash";
/// The field with which a StatefulSet may delete claims.
const RETENTION: &str = "persistentVolumeClaimRetentionPolicy";
/// The most pods of a StatefulSet whose versions are told apart.
const PODS_MAX: u64 = 10_000;

/// Whether the pods of a workload may keep an earlier template for as long as its user wants.
pub fn is_holdable(workload: &Value) -> bool {
    let (spec, strategy) = (&workload["spec"], &workload["spec"]["updateStrategy"]);
    match workload.view().kind() {
        _ if !matches!(workload["apiVersion"].as_str(), Some("apps/v1" | "v1")) => false,
        (_, "Deployment") => spec["paused"] == true,
        (_, "StatefulSet" | "DaemonSet") => {
            strategy["type"] == "OnDelete" || partition(workload) > 0
        }
        (_, kind) => matches!(kind, "ReplicaSet" | "ReplicationController"),
    }
}

fn partition(set: &Value) -> u64 {
    let partition = &set["spec"]["updateStrategy"]["rollingUpdate"]["partition"];
    partition.as_u64().unwrap_or(0)
}

fn count(workload: &Value, field: &str) -> u64 {
    workload["status"][field].as_u64().unwrap_or(0)
}

fn replicas(workload: &Value) -> u64 {
    workload["spec"]["replicas"].as_u64().unwrap_or(1)
}

/// Whether the status of a workload shows pods of an earlier template.
pub fn has_older_pods(workload: &Value) -> bool {
    count(workload, "replicas") > count(workload, "updatedReplicas")
        || count(workload, "currentNumberScheduled") > count(workload, "updatedNumberScheduled")
}

/// The objects that a workload owns in its cluster.
#[derive(Debug, Default)]
pub struct Owned {
    /// Its ReplicaSets or ControllerRevisions.
    pub revisions: Vec<Value>,
    /// Its pods. A Deployment has none of its own.
    pub pods: Vec<Value>,
}

/// Reads the rollout of a workload in its cluster.
pub fn read(live: &Value, owned: &Owned) -> HeldRollout {
    let own = &live["spec"]["template"];
    let (differs, steps) = match live.view().kind().1 {
        "StatefulSet" => (has_older_pods(live), of_stateful_set(live, owned)),
        "Deployment" | "DaemonSet" => {
            let template = rolled_out(owned);
            (
                has_older_pods(live),
                template.map(|template| vec![(template, None)]),
            )
        }
        _ => (owned.pods.iter().any(|pod| differs_from(pod, own)), None),
    };
    let mut rollout = HeldRollout {
        differs,
        ..HeldRollout::default()
    };
    let Some(steps) = steps else {
        return rollout;
    };
    rollout.templates.push(cleaned(own));
    for (template, pods) in steps {
        let (template, all) = (cleaned(template), &mut rollout.templates);
        let template = all
            .iter()
            .position(|known| *known == template)
            .unwrap_or_else(|| {
                all.push(template);
                all.len() - 1
            });
        rollout.steps.push(RolloutStep { template, pods });
    }
    rollout
}

/// The template in a ReplicaSet or a ControllerRevision.
fn template_in(revision: &Value) -> &Value {
    &revision.get("data").unwrap_or(revision)["spec"]["template"]
}

/// A template without the additions of its controller.
fn cleaned(template: &Value) -> Value {
    let mut template = template.clone();
    for (parent, key) in [
        ("", "$patch"),
        ("/metadata", "creationTimestamp"),
        ("/metadata/labels", "pod-template-hash"),
    ] {
        if let Some(Value::Object(fields)) = template.pointer_mut(parent) {
            fields.remove(key);
        }
    }
    template
}

/// The last template that all pods of a Deployment or a DaemonSet had. If they mount claims, it is
/// the newest one that any pod has, because an older version may be unable to read the data.
fn rolled_out(owned: &Owned) -> Option<&Value> {
    let number = |revision: &&Value| {
        let noted = revision.view().annotation(REVISION);
        (noted.and_then(|text| text.parse().ok())).or(revision["revision"].as_u64())
    };
    let is_used = |revision: &&Value| match revision.view().label(REVISION_LABEL) {
        Some(hash) => (owned.pods.iter()).any(|pod| pod.view().label(REVISION_LABEL) == Some(hash)),
        None => replicas(revision) > 0,
    };
    let used = owned.revisions.iter().filter(is_used);
    let mounts = |revision: &Value| mounted_by(&template_in(revision)["spec"]).next().is_some();
    let chosen = match used.clone().any(mounts) {
        true => used.max_by_key(number),
        false => used.min_by_key(number),
    };
    let newest = || owned.revisions.iter().max_by_key(number);
    chosen.or_else(newest).map(template_in)
}

/// Each run of pods with one template is a step. With a partition, a step without pods comes first:
/// it tells the controller which template a replacement below the partition gets.
fn of_stateful_set<'a>(live: &'a Value, owned: &'a Owned) -> Option<Vec<(&'a Value, Option<u64>)>> {
    let revision = |field: &str| live["status"][field].as_str();
    let (current, update) = (revision("currentRevision")?, revision("updateRevision")?);
    let template = |name: &str| {
        let mut revisions = owned.revisions.iter();
        let earlier = revisions.find(|revision| revision.view().name() == name);
        (name == update)
            .then_some(&live["spec"]["template"])
            .or(earlier.map(template_in))
    };
    let mut versions = BTreeMap::new();
    for pod in &owned.pods {
        versions.insert(pod.view().name(), pod.view().label(REVISION_LABEL));
    }
    let (first, partition) = (live["spec"]["ordinals"]["start"].as_u64(), partition(live));
    let mut steps = Vec::new();
    if partition > 0 {
        steps.push((template(current)?, Some(0)));
    }
    let mut last = None;
    for at in 0..replicas(live).min(PODS_MAX) {
        let name = format!("{}-{}", live.view().name(), first.unwrap_or(0) + at);
        let due = if at < partition { current } else { update };
        let version = versions.get(&*name).copied().flatten().unwrap_or(due);
        if last.replace(version) == Some(version) {
            steps.pop();
        }
        steps.push((template(version)?, Some(at + 1)));
    }
    Some(steps)
}

/// Whether a pod of a ReplicaSet runs something else than the template says. The cluster keeps no
/// earlier template of it, and its admission may have added to the pod.
fn differs_from(pod: &Value, template: &Value) -> bool {
    list(&template["spec"], "containers").iter().any(|wanted| {
        let mut containers = list(&pod["spec"], "containers").iter();
        containers
            .find(|found| found["name"] == wanted["name"])
            .is_none_or(|found| {
                let has = |variable| list(found, "env").contains(variable);
                ["image", "command", "args"]
                    .iter()
                    .any(|key| found[key] != wanted[key])
                    || !list(wanted, "env").iter().all(has)
            })
    })
}

/// The manifests of the steps that come before `manifest`, each with its number of pods.
pub fn steps(manifest: &Value, rollout: &HeldRollout) -> Vec<(Value, Option<u64>)> {
    let is_same = rollout.manifest == source_digest(manifest);
    let is_present = |step: &RolloutStep| is_same && step.template == 0;
    let is_needless = manifest["kind"] != "Deployment" && rollout.steps.iter().all(is_present);
    if is_needless || !is_holdable(manifest) {
        return Vec::new();
    }
    let step = |step: &RolloutStep| {
        let mut earlier = manifest.clone();
        if !is_present(step) {
            let template = rollout.templates.get(step.template);
            earlier["spec"]["template"] = template.filter(|template| template.is_object())?.clone();
            rename_site(&mut earlier, manifest);
        }
        Some((earlier, step.pods))
    };
    let all: Option<Vec<_>> = rollout.steps.iter().map(step).collect();
    all.unwrap_or_default()
}

/// Lets the manifest of a step create its pods, and replace none. The workload ends with `wanted`.
pub fn start_step(manifest: &mut Value, pods: Option<u64>, wanted: u64) {
    let has_claims = templates_of(manifest).next().is_some();
    let kind = manifest.view().kind().1.to_owned();
    let spec = &mut manifest["spec"];
    match &*kind {
        "Deployment" => (spec["paused"], spec["replicas"]) = (false.into(), wanted.into()),
        "StatefulSet" => {
            spec["replicas"] = pods.unwrap_or(wanted).min(wanted).into();
            // Only a rolling update makes its template the current revision.
            spec["updateStrategy"] = match pods {
                Some(0) => json!({"type": "RollingUpdate", "rollingUpdate": {"partition": 0}}),
                _ => json!({"type": "OnDelete"}),
            };
            if has_claims && spec[RETENTION]["whenScaled"] == "Delete" {
                spec[RETENTION]["whenScaled"] = "Retain".into();
            }
        }
        _ => {}
    }
}

/// Whether the controller has created the pods of a step.
pub fn has_taken_step(live: &Value) -> bool {
    let status = &live["status"];
    status["observedGeneration"].as_i64() >= live.view().generation()
        && match live.view().kind().1 {
            "Deployment" => count(live, "updatedReplicas") >= replicas(live),
            "DaemonSet" => {
                count(live, "currentNumberScheduled") >= count(live, "desiredNumberScheduled")
            }
            _ if live["spec"]["updateStrategy"]["type"] == "OnDelete" => {
                count(live, "replicas") >= replicas(live)
            }
            _ => status["currentRevision"] == status["updateRevision"],
        }
}

#[cfg(test)]
mod tests;
