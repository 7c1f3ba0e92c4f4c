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
    assert_eq!(changed(json!({"volumeName": "w"})).unwrap_err(), ["spec"]);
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
