//! The history of rollouts, as clients look for it: ReplicaSets of Deployments, and
//! ControllerRevisions of StatefulSets and DaemonSets. No site gets these objects.

use krake_model::Viewed as _;
use krake_model::keys::REFUSED;
use krake_workload::digest;
use krake_workload::history::REVISIONS_MAX;
use krake_workload::shipped::REVISION;
use serde_json::{Value, json};

use super::status::number;
use super::{Changes, annotate, kind};

/// The label that tells the ReplicaSets of a Deployment apart.
pub const HASH: &str = "pod-template-hash";

pub(crate) fn revision_of(derived: &Value) -> u64 {
    let noted = derived.view().annotation(REVISION);
    let noted = noted.and_then(|text| text.parse().ok());
    noted.unwrap_or_else(|| number(derived, "revision"))
}

/// Brings the `history` of an object in line with its template and its status.
pub(super) fn keep(owner: &mut Value, mut history: Vec<&Value>, changes: &mut Changes) {
    let is_deployment = match kind(owner) {
        "Deployment" => true,
        "StatefulSet" | "DaemonSet" => false,
        _ => return,
    };
    if owner["spec"]["paused"] == true && !history.is_empty() {
        return;
    }
    // An object that is created again under its name must not meet the history of the earlier one.
    let hash = digest(&json!([
        owner["metadata"]["uid"],
        owner["spec"]["template"]
    ]));
    let hash = &hash[..10];
    let name = format!("{:.242}-{hash}", owner.view().name());
    history.sort_by_key(|one| std::cmp::Reverse(revision_of(one)));
    let last = history.first().map_or(0, |one| revision_of(one));
    let place = history.iter().position(|one| one.view().name() == name);
    let revision = if place == Some(0) { last } else { last + 1 };
    let stored = place.map(|place| history.remove(place));
    let (new_pods, old_pods) = pods(owner);
    if is_deployment {
        annotate(owner, REVISION, Some(revision.to_string()));
    }
    let mut newest = json!({"apiVersion": "apps/v1", "metadata": metadata(owner, &name, stored)});
    let mut template = owner["spec"]["template"].clone();
    if is_deployment {
        let mut selector = owner["spec"]["selector"].clone();
        selector["matchLabels"][HASH] = hash.into();
        template["metadata"]["labels"][HASH] = hash.into();
        newest["kind"] = "ReplicaSet".into();
        newest["metadata"]["labels"][HASH] = hash.into();
        newest["spec"] = json!({"selector": selector, "template": template});
        count(&mut newest, new_pods);
        // During a rollout, the newest ReplicaSet wants only the pods that it has got so far.
        let wanted = number(&owner["spec"], "replicas");
        if old_pods[0] == 0 || !is_observed(owner) || new_pods[0] > wanted {
            newest["spec"]["replicas"] = owner["spec"]["replicas"].clone();
        }
    } else {
        template["$patch"] = "replace".into();
        newest["kind"] = "ControllerRevision".into();
        newest["revision"] = revision.into();
        newest["data"] = json!({"spec": {"template": template}});
    }
    if stored != Some(&newest) {
        changes.written.push(newest);
    }
    let limit = owner["spec"]["revisionHistoryLimit"].as_u64();
    let limit = limit.map_or(REVISIONS_MAX, |limit| REVISIONS_MAX.min(limit as usize));
    for (age, stored) in history.into_iter().enumerate() {
        let mut earlier = stored.clone();
        if age >= limit {
            changes.removed.push(earlier);
        } else if is_deployment {
            count(&mut earlier, if age == 0 { old_pods } else { [0; 3] });
            changes
                .written
                .extend((earlier != *stored).then_some(earlier));
        }
    }
}

fn is_observed(deployment: &Value) -> bool {
    deployment["status"]["observedGeneration"] == deployment["metadata"]["generation"]
}

/// The numbers of all, ready and available pods with the newest template, and with earlier ones.
/// A status does not say which pods are ready, so the earlier ones are taken to be.
fn pods(deployment: &Value) -> ([u64; 3], [u64; 3]) {
    let status = &deployment["status"];
    let all = ["replicas", "readyReplicas", "availableReplicas"].map(|key| number(status, key));
    let old = match is_observed(deployment) {
        true => all[0].saturating_sub(number(status, "updatedReplicas")),
        false => u64::MAX,
    };
    (
        all.map(|pods| pods.saturating_sub(old)),
        all.map(|pods| pods.min(old)),
    )
}

fn count(set: &mut Value, [pods, ready, available]: [u64; 3]) {
    set["spec"]["replicas"] = pods.into();
    set["status"] = json!({"replicas": pods, "fullyLabeledReplicas": pods, "readyReplicas": ready,
        "availableReplicas": available, "observedGeneration": 1});
}

/// `rollout undo` takes the annotations of the owner from here.
fn metadata(owner: &Value, name: &str, stored: Option<&Value>) -> Value {
    let own = &owner["metadata"];
    let mut annotations = own["annotations"].as_object().cloned().unwrap_or_default();
    annotations.remove(REFUSED);
    annotations.remove("kubectl.kubernetes.io/last-applied-configuration");
    let labels = owner["spec"]["template"]["metadata"]["labels"].as_object();
    let mut metadata = json!({"name": name, "namespace": own["namespace"], "generation": 1,
        "labels": labels.cloned().unwrap_or_default(), "annotations": annotations,
        "ownerReferences": [{"apiVersion": "apps/v1", "kind": owner["kind"], "name": own["name"],
            "uid": own["uid"], "controller": true, "blockOwnerDeletion": true}]});
    for key in ["uid", "creationTimestamp"] {
        if let Some(value) = stored.and_then(|stored| stored["metadata"].get(key)) {
            metadata[key] = value.clone();
        }
    }
    metadata
}
