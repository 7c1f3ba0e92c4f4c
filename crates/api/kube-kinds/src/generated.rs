//! The labels and the selector that an API server generates for a Job.

use krake_kube_api::Cause;
use serde_json::{Map, Value};

/// The label by which a generated selector finds the pods.
const UID: &str = "batch.kubernetes.io/controller-uid";
/// The generated labels of a Job's pod template.
pub const JOB_LABELS: [&str; 4] = [
    UID,
    "batch.kubernetes.io/job-name",
    "controller-uid",
    "job-name",
];

fn template_labels(job: &Value) -> &Value {
    &job["spec"]["template"]["metadata"]["labels"]
}

/// Gives a new Job, which has its name and UID, the [`JOB_LABELS`] and a selector, unless it has
/// `manualSelector`. A Job without labels then gets those of its template.
///
/// The values that a Job has from another one are replaced, so that a copy can be created.
pub fn generate_job_labels(job: &mut Value) {
    if job["spec"]["manualSelector"] != true {
        for key in JOB_LABELS {
            let field = if key.ends_with("uid") { "uid" } else { "name" };
            let value = job["metadata"][field].clone();
            for at in ["/metadata/labels", "/spec/selector/matchLabels"] {
                if let Some(copied) = job.pointer_mut(at).and_then(|labels| labels.get_mut(key)) {
                    copied.clone_from(&value);
                }
            }
            job["spec"]["template"]["metadata"]["labels"][key] = value;
        }
        job["spec"]["selector"]["matchLabels"][UID] = job["metadata"]["uid"].clone();
    }
    inherit_labels(job);
}

fn inherit_labels(job: &mut Value) {
    let own = job["metadata"]["labels"].as_object();
    if own.is_none_or(Map::is_empty) && template_labels(job).is_object() {
        job["metadata"]["labels"] = template_labels(job).clone();
    }
}

/// Whether a stored Job has generated labels. An earlier version has not generated them.
fn has_generated(job: &Value) -> bool {
    let label = &template_labels(job)[UID];
    label.is_string() && *label == job["metadata"]["uid"]
}

/// Keeps the generated values that an update leaves out.
pub(crate) fn keep_job_labels(old: &Value, job: &mut Value) {
    if !has_generated(old) {
        return;
    }
    for key in JOB_LABELS {
        if let (None, Some(value)) = (template_labels(job).get(key), template_labels(old).get(key))
        {
            job["spec"]["template"]["metadata"]["labels"][key] = value.clone();
        }
    }
    let selected = |job: &Value| job["spec"]["selector"]["matchLabels"].get(UID).cloned();
    if let (None, Some(uid)) = (selected(job), selected(old)) {
        job["spec"]["selector"]["matchLabels"][UID] = uid;
    }
    if old["metadata"]["labels"].is_object() {
        inherit_labels(job);
    }
}

/// The error if an update changes a generated label.
pub(crate) fn changed_job_labels(old: &Value, job: &Value) -> Option<Cause> {
    let is_changed = |key: &&str| template_labels(old)[key] != template_labels(job)[key];
    let key = JOB_LABELS
        .into_iter()
        .find(is_changed)
        .filter(|_| has_generated(old))?;
    let message = format!("Invalid value: the label {key} is generated; leave it out");
    Some(Cause::new("spec.template.metadata.labels", message))
}
