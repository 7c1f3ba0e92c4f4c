//! The differential test compares the checks with those of a real API server. These tests cover
//! what depends on values that a cluster has assigned.

use std::collections::BTreeSet;

use serde_json::json;

use super::*;

fn written(kind: &str, old: Option<&Value>, spec: &Value) -> Result<Value, Vec<String>> {
    let kind = find(kind).unwrap();
    let mut object = json!({"metadata": {"name": "a"}, "spec": spec});
    krake_kube_api::types::normalize(kind.schema.as_ref().unwrap(), &mut object, "").unwrap();
    match admit(&kind, old, &mut object) {
        Ok(()) => Ok(object),
        Err(error) => Err(error.causes.into_iter().map(|cause| cause.field).collect()),
    }
}

#[test]
fn names_are_unique_and_only_kinds_with_replicas_scale() {
    let mut seen = BTreeSet::new();
    for kind in all() {
        for name in kind.short_names.iter().chain([&kind.plural]) {
            assert!(seen.insert(name.clone()), "{name}");
        }
        let scales = ["Deployment", "ReplicaSet", "StatefulSet"].contains(&kind.kind.as_str());
        assert_eq!(kind.scales(), scales, "{}", kind.kind);
    }
}

#[test]
fn an_empty_object_of_any_kind_gets_an_answer() {
    for kind in all() {
        let mut object = json!({"metadata": {"name": "a"}});
        let _ = admit(&kind, None, &mut object);
        let _ = admit(&kind, Some(&json!({})), &mut object);
    }
}

#[test]
fn a_service_keeps_what_was_assigned_as_long_as_its_type_has_it() {
    let old = json!({"spec": {"type": "LoadBalancer", "clusterIP": "10.0.0.1",
        "externalTrafficPolicy": "Local", "ports": [{"port": 80, "nodePort": 30_080}]}});
    let changed = |spec: Value| written("Service", Some(&old), &spec);
    let service = changed(json!({"type": "NodePort", "ports": [{"port": 81}]})).unwrap();
    assert_eq!(service["spec"]["ports"][0]["nodePort"], 30_080);
    assert_eq!(service["spec"]["clusterIP"], "10.0.0.1");
    let mut spec = old["spec"].clone();
    spec["type"] = "ClusterIP".into();
    let service = changed(spec.clone()).unwrap().to_string();
    assert!(!service.contains("nodePort") && !service.contains("externalTrafficPolicy"));
    spec["clusterIP"] = "None".into();
    assert_eq!(changed(spec).unwrap_err(), ["spec.clusterIP"]);
}

#[test]
fn a_bound_claim_may_only_ask_for_another_size() {
    let old = json!({"spec": {"volumeName": "v", "resources": {"requests": {"storage": "1Gi"}}}});
    let changed = |spec: Value| written("PersistentVolumeClaim", Some(&old), &spec);
    let larger = changed(json!({"resources": {"requests": {"storage": "2Gi"}}}));
    assert_eq!(larger.unwrap()["spec"]["volumeName"], "v");
    assert_eq!(
        changed(json!({"volumeName": "w"})).unwrap_err(),
        ["spec.resources", "spec"]
    );
}

#[test]
fn selectors_read_as_in_kubernetes() {
    use object::selects;
    let labels = json!({"app": "web", "tier": "a"});
    assert!(selects(&json!({"matchLabels": {"app": "web"}}), &labels));
    assert!(!selects(&json!({"matchLabels": {"app": "x"}}), &labels));
    let term = |operator: &str| json!({"matchExpressions": [{"key": "tier", "operator": operator, "values": ["a", "b"]}]});
    assert!(selects(&term("In"), &labels) && selects(&term("Exists"), &labels));
    assert!(!selects(&term("NotIn"), &labels) && !selects(&term("DoesNotExist"), &labels));
}

#[test]
fn the_name_of_a_job_must_fit_in_a_label() {
    let object = json!({"metadata": {"name": "a".repeat(64)}});
    assert_eq!(checks::check("Job", &object)[0].field, "metadata.name");
}

/// A valid Job with a merge patch on its spec.
fn job(patch: &Value) -> Value {
    let pod = json!({"restartPolicy": "Never", "containers": [{"name": "c", "image": "i"}]});
    let mut spec = json!({"template": {"spec": pod}});
    json_patch::merge(&mut spec, patch);
    spec
}

fn with_resources(resources: &Value) -> Value {
    let container = json!({"name": "c", "image": "i", "resources": resources});
    json!({"template": {"spec": {"containers": [container]}}})
}

fn failure_policy(rule: &Value) -> Value {
    json!({"podFailurePolicy": {"rules": [rule]}})
}

#[test]
fn a_job_that_no_cluster_takes_is_refused_also_as_a_template() {
    const RESOURCES: &str = "template.spec.containers[0].resources";
    let codes = |action: &str, codes: Value| {
        failure_policy(&json!({"action": action, "onExitCodes": codes}))
    };
    let good = json!({"operator": "In", "values": [1, 42]});
    let mut restarting = codes("FailJob", good.clone());
    restarting["template"] = json!({"spec": {"restartPolicy": "OnFailure"}});
    let mut replacing = codes("FailJob", good.clone());
    replacing["podReplacementPolicy"] = "TerminatingOrFailed".into();
    let success = |rule: Value| json!({"completionMode": "Indexed", "completions": 5, "successPolicy": {"rules": [rule]}});
    let cases = json!([
        [with_resources(&json!({"requests": {"cpu": 2}, "limits": {"cpu": 1}})), format!("{RESOURCES}.requests")],
        [with_resources(&json!({"requests": {"cpu": -1}})), format!("{RESOURCES}.requests[cpu]")],
        [with_resources(&json!({"requests": {"a.org/gpu": 1}})), format!("{RESOURCES}.limits")],
        [with_resources(&json!({"requests": {"memory": "1G"}, "limits": {"memory": "1Gi"}})), null],
        [with_resources(&json!({"limits": {"a.org/gpu": 1}})), null],
        [{"backoffLimit": -1}, "backoffLimit"],
        [{"completionMode": "indexed"}, "completionMode"],
        [{"completionMode": "Indexed", "parallelism": 2}, "completions"],
        [{"backoffLimitPerIndex": 1}, "backoffLimitPerIndex"],
        [{"completionMode": "Indexed", "completions": 2, "maxFailedIndexes": 1}, "backoffLimitPerIndex"],
        [{"completionMode": "Indexed", "completions": 2, "backoffLimitPerIndex": 1, "maxFailedIndexes": 3}, "maxFailedIndexes"],
        [{"selector": {"matchLabels": {"app": "a"}}}, "selector"],
        [restarting, "template.spec.restartPolicy"],
        [replacing, "podReplacementPolicy"],
        [codes("FailJob", good.clone()), null],
        [codes("FailIndex", good), "podFailurePolicy.rules[0].action"],
        [codes("Ignore", json!({"operator": "In", "values": [2, 1]})), "podFailurePolicy.rules[0].onExitCodes.values"],
        [failure_policy(&json!({"action": "Ignore"})), "podFailurePolicy.rules[0]"],
        [failure_policy(&json!({"action": "Ignore", "onPodConditions": [{"type": "DisruptionTarget"}]})), null],
        [{"successPolicy": {"rules": [{"succeededCount": 1}]}}, "successPolicy"],
        [success(json!({"succeededIndexes": "0,2-4", "succeededCount": 4})), null],
        [success(json!({"succeededIndexes": "0,2-4", "succeededCount": 5})), "successPolicy.rules[0].succeededCount"],
        [success(json!({"succeededIndexes": "2-5"})), "successPolicy.rules[0].succeededIndexes"],
    ]);
    for case in cases.as_array().unwrap() {
        let spec = job(&case[0]);
        let cron = json!({"schedule": "@daily", "jobTemplate": {"spec": spec}});
        for (kind, spec, root) in [
            ("Job", spec, "spec"),
            ("CronJob", cron, "spec.jobTemplate.spec"),
        ] {
            let wanted = case[1]
                .as_str()
                .map(|field| vec![format!("{root}.{field}")]);
            assert_eq!(written(kind, None, &spec).err(), wanted, "{kind} {case}");
        }
    }
}

#[test]
fn an_invalid_job_that_is_stored_can_be_changed_in_other_fields() {
    let mut spec = job(&json!({"backoffLimitPerIndex": 1, "activeDeadlineSeconds": -1}));
    let old = json!({"metadata": {"name": "a"}, "spec": spec});
    spec["suspend"] = true.into();
    assert!(written("Job", Some(&old), &spec).is_ok());
    spec["activeDeadlineSeconds"] = (-2).into();
    assert_eq!(
        written("Job", Some(&old), &spec).unwrap_err(),
        ["spec.activeDeadlineSeconds"]
    );
}

#[test]
fn a_job_keeps_its_policies_and_changes_completions_only_with_parallelism() {
    let rule = |status: &str| {
        failure_policy(
            &json!({"action": "Ignore", "onPodConditions": [{"type": "A", "status": status}]}),
        )
    };
    let mut spec = job(&json!({"completionMode": "Indexed", "completions": 4, "parallelism": 2}));
    json_patch::merge(&mut spec, &rule(""));
    let old = written("Job", None, &spec).unwrap();
    for (patch, wanted) in [
        (json!({"completions": 3}), Some("spec.completions")),
        (json!({"completions": 3, "parallelism": 3}), None),
        (json!({"parallelism": 1}), None),
        (rule("True"), None),
        (rule("False"), Some("spec.podFailurePolicy")),
        (
            json!({"successPolicy": {"rules": [{"succeededCount": 1}]}}),
            Some("spec.successPolicy"),
        ),
    ] {
        let mut spec = spec.clone();
        json_patch::merge(&mut spec, &patch);
        let wanted = wanted.map(|field| vec![field.to_owned()]);
        assert_eq!(written("Job", Some(&old), &spec).err(), wanted, "{patch}");
    }
}

#[test]
fn a_new_job_gets_labels_and_a_selector_which_an_update_may_leave_out() {
    let mut spec =
        job(&json!({"suspend": true, "template": {"metadata": {"labels": {"team": "blue"}}}}));
    let mut old = written("Job", None, &spec).unwrap();
    assert_eq!(old["spec"].get("selector"), None);
    old["metadata"]["uid"] = "u".into();
    generate_job_labels(&mut old);
    let labels = json!({"team": "blue", "job-name": "a", "batch.kubernetes.io/job-name": "a",
        "controller-uid": "u", "batch.kubernetes.io/controller-uid": "u"});
    assert_eq!(old["spec"]["template"]["metadata"]["labels"], labels);
    assert_eq!(old["metadata"]["labels"], labels);
    let selector = json!({"matchLabels": {"batch.kubernetes.io/controller-uid": "u"}});
    assert_eq!(old["spec"]["selector"], selector);

    let replaced = written("Job", Some(&old), &spec).unwrap();
    assert_eq!(replaced["spec"], old["spec"]);
    assert_eq!(replaced["metadata"]["labels"], labels);
    spec["template"]["metadata"]["labels"]["job-name"] = "b".into();
    assert_eq!(
        written("Job", Some(&old), &spec).unwrap_err(),
        ["spec.template.metadata.labels"]
    );

    let mut copy = old.clone();
    copy["metadata"]["uid"] = "v".into();
    generate_job_labels(&mut copy);
    assert_eq!(copy.to_string(), old.to_string().replace("\"u\"", "\"v\""));
    let mut manual =
        json!({"metadata": {"name": "a", "uid": "u"}, "spec": {"manualSelector": true}});
    generate_job_labels(&mut manual);
    assert_eq!(manual["spec"], json!({"manualSelector": true}));
}

#[test]
fn a_job_without_pods_is_not_shown_as_running() {
    use krake_kube_api::table::{Include, of_one};
    let kind = crate::all()
        .into_iter()
        .find(|kind| kind.kind == "Job")
        .unwrap();
    let shown = [0, 1].map(|active| {
        let job = json!({"status": {"succeeded": 12, "active": active}});
        of_one(&kind, &job, Include::None)["rows"][0]["cells"][1].take()
    });
    assert_eq!(shown, ["Waiting", "Running"]);
}
