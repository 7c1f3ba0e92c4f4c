use krake_workload::shipped::{has_ended, manifest_of};
use serde_json::json;

use super::*;
use crate::object;

fn managed(mut object: Value, managers: &[(&str, Value)]) -> Value {
    let entry = |(name, fields): &(&str, Value)| json!({"manager": name, "fieldsV1": fields});
    object["metadata"]["managedFields"] = managers.iter().map(entry).collect();
    object
}

/// The plain object, and the manifest that its site gets.
fn adopted(found: &Value) -> (Value, Value) {
    let mut object = written(found);
    complete(&mut object, found);
    let manifest = manifest_of(&object);
    (object, manifest)
}

#[test]
fn only_what_users_have_written_for_their_pods_is_adopted() {
    let rbac = "rbac.authorization.k8s.io/v1";
    let binding = |name: &str, subject: Value| {
        let mut binding = object(rbac, "RoleBinding", name);
        binding["roleRef"] = json!({"kind": "Role", "name": name});
        binding["subjects"] = json!([subject]);
        binding
    };
    let account = |namespace: &str| json!({"kind": "ServiceAccount", "namespace": namespace});
    let mut set = object("apps/v1", "StatefulSet", "db");
    set["spec"]["volumeClaimTemplates"] = json!([{"metadata": {"name": "data"}}]);
    let mut pod = object("v1", "Pod", "db-0");
    pod["metadata"]["ownerReferences"] = json!([{"kind": "StatefulSet"}]);
    let mut marked = object("example.org/v1", "Lever", "marked");
    marked["metadata"]["labels"][STAY] = "true".into();
    let default = object("v1", "ServiceAccount", "default");
    let changed = managed(default.clone(), &[("kubectl-patch", json!({}))]);
    let cases = [
        (set, Fate::Adopted),
        (pod, Fate::Follows),
        (object("v1", CLAIM, "data-db-0"), Fate::Follows),
        (object("v1", CLAIM, "data-old-0"), Fate::Adopted),
        (object("v1", "ConfigMap", "kube-root-ca.crt"), Fate::Follows),
        (default, Fate::Follows),
        (changed, Fate::Adopted),
        (object("v1", "ResourceQuota", "most"), Fate::Stays),
        (object("example.org/v1", "Lever", "a"), Fate::Adopted),
        (marked, Fate::Stays),
        (binding("pods", account("shop")), Fate::Adopted),
        (object(rbac, "Role", "pods"), Fate::Adopted),
        (binding("scraper", account("monitoring")), Fate::Stays),
        (binding("people", json!({"kind": "User"})), Fate::Stays),
        (object(rbac, "Role", "people"), Fate::Stays),
    ];
    let all = Vec::from_iter(cases.iter().map(|(object, _)| object.clone()));
    for (object, expected) in &cases {
        assert_eq!(fate(object, &all), *expected, "{}", title(object));
    }
}

#[test]
fn a_service_shows_its_address_and_another_site_gets_only_the_port_that_its_user_chose() {
    let mut service = object("v1", "Service", "web");
    service["spec"] = json!({"clusterIP": "10.0.0.7", "clusterIPs": ["10.0.0.7"],
        "ipFamilies": ["IPv4"],
        "ports": [{"port": 80, "nodePort": 30080}, {"port": 81, "nodePort": 31999}]});
    let port = json!({r#"k:{"port":80,"protocol":"TCP"}"#: {"f:nodePort": {}}});
    let service = managed(service, &[("helm", json!({"f:spec": {"f:ports": port}}))]);
    let (object, manifest) = adopted(&service);
    assert_eq!(object["spec"]["clusterIP"], "10.0.0.7");
    assert_eq!(object["metadata"]["uid"], service["metadata"]["uid"]);
    assert_eq!(
        manifest["spec"],
        json!({"ports": [{"port": 80, "nodePort": 30080}, {"port": 81}]})
    );
}

#[test]
fn what_controllers_have_written_stays_in_their_cluster() {
    let mut claim = object("v1", CLAIM, "data");
    claim["metadata"]["annotations"] =
        json!({"pv.kubernetes.io/bind-completed": "yes", "seen": "1", "own": "1"});
    claim["spec"] = json!({"volumeName": "pv-1"});
    let note = |key: &str| json!({"f:metadata": {"f:annotations": {key: {}}}});
    let managers = [("helm", note("f:own")), ("k3s", note("f:seen"))];
    let (object, manifest) = adopted(&managed(claim, &managers));
    let annotations = manifest["metadata"]["annotations"].as_object().unwrap();
    let others = annotations.keys().filter(|key| !key.starts_with("krake."));
    assert_eq!(Vec::from_iter(others), ["own"]);
    assert_eq!(manifest["spec"], json!({}));
    assert_eq!(list(&object["metadata"], "managedFields").len(), 1);
}

#[test]
fn a_job_keeps_its_end_and_gets_its_time_to_live_back() {
    let mut job = object("batch/v1", "Job", "migrate");
    job["metadata"]["annotations"] = json!({"meta.helm.sh/release-namespace": "shop"});
    job["spec"] = json!({"selector": {}, "ttlSecondsAfterFinished": 9,
        "template": {"metadata": {"labels": {"controller-uid": "u", "app": "a"}}}});
    job["status"] = json!({"conditions": [{"type": "Complete", "status": "True"}]});
    let (object, manifest) = adopted(&job);
    assert!(has_ended(&object));
    assert_eq!(
        manifest["spec"],
        json!({"template": {"metadata": {"labels": {"app": "a"}}}})
    );
    let patch = handed_back(&object, "krake-shop");
    assert_eq!(patch["spec"], json!({"ttlSecondsAfterFinished": 9}));
    let annotations = &patch["metadata"]["annotations"];
    assert_eq!(annotations["meta.helm.sh/release-namespace"], "krake-shop");
}

#[test]
fn the_token_of_an_account_stays_at_its_site() {
    let mut secret = object("v1", "Secret", "ci");
    secret["type"] = "kubernetes.io/service-account-token".into();
    secret["data"] = json!({"token": "c2VjcmV0"});
    assert_eq!(written(&secret).get("data"), None);
}
