//! What a node adds to a stored Job or Pod whenever it shows one, and removes again from a copy.
//!
//! These values are not stored, so no leader sends them to a site, and no digest depends on them.

use krake_model::Viewed as _;
use krake_model::keys::{APP_LABEL, OBJECT, ORIGIN, PART, SITE, SITE_LABEL, SITES, is_reserved};
use krake_workload::shipped::{has_ended, origin};
use serde_json::{Value, json};

use crate::reflect::HASH;

/// The labels with the UID of a pod's Job. The first one selects the pods.
pub const JOB_UIDS: [&str; 2] = ["batch.kubernetes.io/controller-uid", "controller-uid"];
/// The labels with its name.
pub const JOB_NAMES: [&str; 2] = ["batch.kubernetes.io/job-name", "job-name"];
/// The labels and annotations that say where a pod runs.
const MARKS: [(&str, &str); 4] = [
    ("labels", APP_LABEL),
    ("labels", SITE_LABEL),
    ("annotations", ORIGIN),
    ("annotations", OBJECT),
];
const TEMPLATE_LABELS: &str = "/spec/template/metadata/labels";

fn labels_at<'a>(object: &'a Value, at: &str) -> impl Iterator<Item = (&'a String, &'a Value)> {
    (object.pointer(at).and_then(Value::as_object).into_iter()).flatten()
}

/// Gives a Job the labels and the selector that Kubernetes generates, and the label of its site.
pub fn job(job: &mut Value, site: Option<&str>) {
    let mut template =
        Value::from_iter(labels_at(job, TEMPLATE_LABELS).map(|(key, value)| (key, value.clone())));
    let has_none = labels_at(job, "/metadata/labels").next().is_none();
    let is_own = |(key, value): (&String, &Value)| job["metadata"]["labels"][key] == *value;
    let inherits = has_none || template != json!({}) && labels_at(&template, "").all(is_own);
    if job["spec"]["manualSelector"] != true && job["spec"]["template"].is_object() {
        for key in JOB_UIDS {
            template[key] = job.view().uid().into();
        }
        for key in JOB_NAMES {
            template[key] = job.view().name().into();
        }
        job["spec"]["selector"] = json!({"matchLabels": {JOB_UIDS[0]: job.view().uid()}});
        job["spec"]["template"]["metadata"]["labels"] = template.clone();
    }
    for (key, value) in labels_at(&template, "").filter(|(key, _)| inherits && *key != PART) {
        job["metadata"]["labels"][key] = value.clone();
    }
    if let Some(site) = site {
        job["metadata"]["labels"][SITE] = site.into();
    }
}

/// Names the sites of an array that is split. A label could not hold that list.
pub fn array(job: &mut Value, sites: Option<&str>) {
    if let Some(sites) = sites {
        job["metadata"]["annotations"][SITES] = sites.into();
    }
}

/// Prepares a new Job for the catalog. Without labels, it keeps those of its template. The copy of
/// a Job that a node has shown loses the values of that Job.
pub fn new_job(job: &mut Value) {
    let selector = &job["spec"]["selector"]["matchLabels"];
    if job["spec"]["manualSelector"] != true && JOB_UIDS.iter().any(|key| selector[key].is_string())
    {
        job["spec"]
            .as_object_mut()
            .map(|spec| spec.remove("selector"));
        for at in [TEMPLATE_LABELS, "/metadata/labels"] {
            if let Some(Value::Object(labels)) = job.pointer_mut(at) {
                labels.retain(|key, _| !JOB_UIDS.contains(&&**key) && !JOB_NAMES.contains(&&**key));
            }
        }
    }
    let inherited = job
        .pointer(TEMPLATE_LABELS)
        .filter(|all| **all != json!({}));
    let has_none = labels_at(job, "/metadata/labels").next().is_none();
    if let Some(labels) = inherited.filter(|_| has_none).cloned() {
        job["metadata"]["labels"] = labels;
    }
}

/// Prepares a new Pod for the catalog. The copy of a pod that a node has shown loses its site.
pub fn new_pod(pod: &mut Value) {
    if !pod.view().has(ORIGIN) {
        return;
    }
    let marks = MARKS.map(|(part, key)| (format!("/metadata/{part}"), key));
    let of_site =
        ["nodeName", "ephemeralContainers", "priority"].map(|key| ("/spec".to_owned(), key));
    for (at, key) in marks.into_iter().chain(of_site) {
        pod.pointer_mut(&at)
            .and_then(|fields| fields.as_object_mut()?.remove(key));
    }
}

/// Prepares a Service for the catalog. `kubectl expose pod` copies the labels of a shown pod, of
/// which some are missing at its site, or have another value after a move.
///
/// # Errors
/// Why no selector is left.
pub fn service(service: &mut Value) -> Result<(), &'static str> {
    let is_unstable = |key: &str| {
        is_reserved(key)
            || JOB_UIDS.contains(&key)
            || [HASH, "controller-revision-hash"].contains(&key)
    };
    for at in ["/metadata/labels", "/spec/selector"] {
        if let Some(Value::Object(labels)) = service.pointer_mut(at)
            && labels.contains_key(APP_LABEL)
            && labels.contains_key(SITE_LABEL)
        {
            labels.retain(|key, _| !is_unstable(key));
            if labels.is_empty() && at == "/spec/selector" {
                return Err(
                    "the pod has no labels of its own: give it one with `kubectl label pod`",
                );
            }
        }
    }
    Ok(())
}

/// Gives a stored Pod the spec and the marks of the pod that runs it at a site. Its status stays
/// that of its version, unless the site is silent, or the catalog `is_behind`.
pub fn pod(stored: &mut Value, running: &Value, is_behind: bool) {
    let is_applied =
        origin(running).map(|(_, generation)| generation) >= stored.view().generation();
    for (part, key) in MARKS {
        stored["metadata"][part][key] = running["metadata"][part][key].clone();
    }
    if is_applied {
        stored["spec"] = running["spec"].clone();
    } else if let Some(name) = running["spec"].get("nodeName") {
        stored["spec"]["nodeName"] = name.clone();
    }
    // Each ephemeral container has changed the spec at the site.
    let added = krake_workload::list(&stored["spec"], "ephemeralContainers").len() as i64;
    stored["metadata"]["generation"] = (stored.view().generation().unwrap_or(1) + added).into();
    if !has_ended(stored) && (is_behind || running["status"]["phase"] == "Unknown") {
        stored["status"] = running["status"].clone();
    }
}

#[cfg(test)]
mod tests {
    use krake_kube_api::take_back;

    use super::*;

    fn stored_job(labels: &Value) -> Value {
        let mut stored = crate::object("batch/v1", "Job", "train");
        stored["spec"] = json!({"template": {"metadata": {"labels": labels}, "spec": {}}});
        stored
    }

    #[test]
    fn a_job_shows_what_kubernetes_generates_and_stores_none_of_it() {
        for labels in [json!({"team": "blue"}), json!({})] {
            let mut stored = stored_job(&labels);
            new_job(&mut stored);
            let mut shown = stored.clone();
            job(&mut shown, Some("oslo"));
            let template = &shown["spec"]["template"];
            assert_eq!(template.view().label("controller-uid"), Some("Job-train"));
            assert_eq!(
                shown["spec"]["selector"]["matchLabels"][JOB_UIDS[0]],
                "Job-train"
            );
            assert_eq!(shown.view().label("team"), labels["team"].as_str());
            assert_eq!(shown.view().label("job-name"), Some("train"));

            let mut written = shown.clone();
            written["spec"]["suspend"] = true.into();
            take_back(&mut written, &shown, &stored);
            let mut wanted = stored.clone();
            wanted["spec"]["suspend"] = true.into();
            assert_eq!(written, wanted);

            new_job(&mut shown);
            assert_eq!(shown["spec"], stored["spec"]);
        }
    }

    #[test]
    fn a_manual_selector_stays() {
        let mut stored = stored_job(&json!({"controller-uid": "own"}));
        stored["spec"]["manualSelector"] = true.into();
        stored["spec"]["selector"] = json!({"matchLabels": {"controller-uid": "own"}});
        let mut shown = stored.clone();
        new_job(&mut shown);
        job(&mut shown, None);
        assert_eq!(shown["spec"], stored["spec"]);
    }

    #[test]
    fn a_service_for_a_shown_pod_selects_it_at_any_site() {
        let own = json!({"app": "web"});
        let mut labels = own.clone();
        for key in [APP_LABEL, SITE_LABEL, HASH, JOB_UIDS[0]] {
            labels[key] = "shown".into();
        }
        let mut exposed = json!({"metadata": {"labels": labels}, "spec": {"selector": labels}});
        assert!(service(&mut exposed).is_ok());
        assert_eq!(
            exposed,
            json!({"metadata": {"labels": own}, "spec": {"selector": own}})
        );

        let mut bare = json!({"spec": {"selector": {APP_LABEL: "objects", SITE_LABEL: "oslo"}}});
        assert!(service(&mut bare).is_err());
        let mut written = json!({"spec": {"selector": {HASH: "own"}}});
        assert!(service(&mut written).is_ok() && written["spec"]["selector"][HASH] == "own");
    }

    #[test]
    fn a_shown_pod_has_the_status_of_its_version_and_can_be_created_again() {
        let mut stored = crate::object("v1", "Pod", "web");
        (stored["spec"], stored["status"]) = (json!({}), json!({"phase": "Pending"}));
        let mut running = json!({"spec": {"nodeName": "n"}, "status": {"phase": "Running"}});
        for (part, key) in MARKS {
            running["metadata"][part][key] = "set".into();
        }
        for (is_behind, phase) in [(false, "Pending"), (true, "Running")] {
            let mut shown = stored.clone();
            pod(&mut shown, &running, is_behind);
            assert!(shown["status"]["phase"] == phase && shown["spec"]["nodeName"] == "n");
            new_pod(&mut shown);
            assert!(shown["spec"] == stored["spec"] && !shown.to_string().contains("krake.dev"));
        }
    }
}
