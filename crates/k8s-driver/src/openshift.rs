//! Reads what OpenShift writes: the status of Routes, its additions to objects, and its refusals.

use krake_workload::list;
use serde_json::{Map, Value};

use crate::ledger::ObjectRef;
use crate::readiness::Health;

/// The API group of Routes.
pub(crate) const ROUTES: &str = "route.openshift.io";
/// The annotation of a Route whose host the platform has chosen.
const GENERATED: &str = "openshift.io/host.generated";
/// Annotations that the platform adds.
const FILLED: [&str; 6] = [
    GENERATED,
    "openshift.io/internal-registry-pull-secret-ref",
    "openshift.io/owning-component",
    "openshift.io/description",
    "service.alpha.openshift.io/serving-cert-signed-by",
    "service.beta.openshift.io/serving-cert-signed-by",
];
/// Annotations and labels that ask for certificates in a ConfigMap, with the key that gets them.
const INJECTED: [(&str, &str, &str); 2] = [
    (
        "metadata.annotations",
        "service.beta.openshift.io/inject-cabundle",
        "service-ca.crt",
    ),
    (
        "metadata.labels",
        "config.openshift.io/inject-trusted-cabundle",
        "ca-bundle.crt",
    ),
];
/// The beginning of the message for a pod that no security context constraint allows.
pub(crate) const NO_CONSTRAINT: &str = "unable to validate against any security context constraint";

pub(crate) fn is_route(object: &ObjectRef) -> bool {
    object.kind == "Route" && object.api_version.split('/').next() == Some(ROUTES)
}

/// Whether an object has the fields of a Route. The items of a list do not name their kind.
pub(crate) fn looks_like_route(object: &Value) -> bool {
    object["spec"]["to"]["kind"] == "Service" && object["spec"]["wildcardPolicy"].is_string()
}

/// The routers' entries in the status of a Route, each with its `Admitted` condition.
fn verdicts(route: &Value) -> impl Iterator<Item = (&Value, &Value)> {
    list(&route["status"], "ingress")
        .iter()
        .filter_map(|entry| {
            let mut conditions = list(entry, "conditions").iter();
            Some((entry, conditions.find(|one| one["type"] == "Admitted")?))
        })
}

/// The addresses of a Route as `host:port`, one for each router that has admitted it.
pub(crate) fn addresses(route: &Value) -> impl Iterator<Item = String> {
    let port = if route["spec"]["tls"].is_object() {
        443
    } else {
        80
    };
    let admitted = verdicts(route).filter(|(_, verdict)| verdict["status"] == "True");
    admitted.filter_map(move |(entry, _)| Some(format!("{}:{port}", entry["host"].as_str()?)))
}

/// A Route is ready when a router has admitted it.
pub(crate) fn health(route: &Value) -> Health {
    if addresses(route).next().is_some() {
        return Health::done();
    }
    match verdicts(route).find(|(_, verdict)| verdict["status"] == "False") {
        Some((_, verdict)) => {
            let why = verdict["message"].as_str().or(verdict["reason"].as_str());
            Health {
                broken: true,
                ..Health::waiting(format!(
                    "the router refuses it: {}",
                    why.unwrap_or("no reason is given")
                ))
            }
        }
        None => Health::waiting("no router has admitted it yet"),
    }
}

/// Whether a reference in a service account names a Secret that the platform has created for it.
pub(crate) fn is_platform_secret(account: &str, reference: &Value) -> bool {
    let rest = reference["name"]
        .as_str()
        .and_then(|name| name.strip_prefix(account));
    rest.is_some_and(|rest| rest.starts_with("-dockercfg-") || rest.starts_with("-token-"))
}

/// Removes the platform's additions from the content of the object `name`. The content has its
/// labels and annotations under `metadata.labels` and `metadata.annotations`.
pub(crate) fn drop_filled(name: &str, content: &mut Map<String, Value>) {
    let is_set = |content: &Map<String, Value>, part: &str, key: &str| {
        content.get(part).is_some_and(|words| words[key] == "true")
    };
    let remove = |content: &mut Map<String, Value>, part: &str, key: &str| {
        if let Some(Value::Object(fields)) = content.get_mut(part) {
            fields.remove(key);
        }
    };
    if is_set(content, "metadata.annotations", GENERATED) {
        remove(content, "spec", "host");
    }
    for (part, wish, key) in INJECTED {
        if is_set(content, part, wish) {
            remove(content, "data", key);
        }
    }
    for key in FILLED {
        remove(content, "metadata.annotations", key);
    }
    for key in ["secrets", "imagePullSecrets"] {
        if let Some(Value::Array(references)) = content.get_mut(key) {
            references.retain(|one| !is_platform_secret(name, one));
        }
    }
    content.retain(|_, value| {
        !(value.as_array().is_some_and(Vec::is_empty)
            || value.as_object().is_some_and(Map::is_empty))
    });
}

/// Shortens the refusal of a pod to the constraints that the pod may use, and says what helps.
pub(crate) fn explain(refusal: String) -> String {
    let Some((before, reasons)) = refusal.split_once(NO_CONSTRAINT) else {
        return refusal;
    };
    let reasons = reasons.trim_start_matches([':', ' ']);
    let inner = reasons
        .strip_prefix('[')
        .and_then(|rest| rest.strip_suffix(']'));
    let mut reasons: Vec<&str> = inner.unwrap_or(reasons).split(", ").collect();
    reasons.retain(|reason| !reason.contains("not usable by user or serviceaccount"));
    format!(
        "{before}no security context constraint allows them ({}); change their securityContext, or ask the site's operator to grant a constraint to their service account",
        reasons.join(", ")
    )
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_the_routers_that_admit_a_route_give_it_an_address() {
        let entry = |host: &str, status: &str| json!({"host": host, "conditions": [{"type": "Admitted", "status": status, "reason": "HostAlreadyClaimed"}]});
        let route = |entries: Value| json!({"spec": {"tls": {}}, "status": {"ingress": entries}});
        let both = route(json!([entry("a", "False"), entry("b", "True")]));
        assert_eq!(Vec::from_iter(addresses(&both)), ["b:443"]);
        assert!(health(&both).is_ready() && !health(&route(json!([]))).is_ready());
        let refused = health(&route(json!([entry("a", "False")])));
        assert_eq!(
            refused.message.unwrap(),
            "the router refuses it: HostAlreadyClaimed"
        );
    }

    #[test]
    fn a_refusal_names_only_the_constraints_that_the_pod_may_use() {
        let unusable = r#"provider "anyuid": Forbidden: not usable by user or serviceaccount"#;
        let why = "provider restricted-v2: runAsUser: must be in the ranges: [1000, 1009]";
        let told = explain(format!(
            "web: {NO_CONSTRAINT}: [{unusable}, {why}, {unusable}]"
        ));
        assert!(
            told.starts_with(&format!(
                "web: no security context constraint allows them ({why}); "
            )),
            "{told}"
        );
        assert_eq!(explain("other".to_owned()), "other");
    }
}
