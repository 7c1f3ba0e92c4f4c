//! The objects of its namespace that a Job needs at its site.

use std::collections::BTreeMap;

use krake_workload::list;
use krake_workload::pods::all_pods;
use serde_json::Value;

use crate::DEFAULT_ACCOUNT;
use crate::rights::ACCOUNT;

const CONFIG_MAP: &str = "ConfigMap";
const SECRET: &str = "Secret";
/// The ConfigMap that every cluster creates in each namespace.
const OF_CLUSTER: &str = "kube-root-ca.crt";

/// The ServiceAccount of a pod.
pub(super) fn account(pod: &Value) -> &str {
    let names = ["serviceAccountName", "serviceAccount"].map(|field| pod[field].as_str());
    let mut names = names.into_iter().flatten();
    names
        .find(|name| !name.is_empty())
        .unwrap_or(DEFAULT_ACCOUNT)
}

/// The objects that a Job names, as `Kind/name`, each with whether its pods start without it.
/// `find` returns a plain object of the namespace by that title.
pub fn of<'a>(job: &Value, find: impl Fn(&str) -> Option<&'a Value>) -> BTreeMap<String, bool> {
    let mut all = BTreeMap::new();
    for pods in all_pods(job).unwrap_or_default() {
        of_pod(&pods.template["spec"], &find, &mut all);
    }
    all
}

fn of_pod<'a>(
    pod: &Value,
    find: impl Fn(&str) -> Option<&'a Value>,
    all: &mut BTreeMap<String, bool>,
) {
    let own = format!("{ACCOUNT}/{}", account(pod));
    let mut add = |kind: &str, reference: &Value, field: &str| {
        if let Some(name) = reference[field].as_str().filter(|name| !name.is_empty()) {
            let is_optional = reference["optional"] == true || name == OF_CLUSTER;
            *all.entry(format!("{kind}/{name}")).or_insert(true) &= is_optional;
        }
    };
    for volume in list(pod, "volumes") {
        add(CONFIG_MAP, &volume["configMap"], "name");
        add(SECRET, &volume["secret"], "secretName");
        for source in list(&volume["projected"], "sources") {
            add(CONFIG_MAP, &source["configMap"], "name");
            add(SECRET, &source["secret"], "name");
        }
    }
    for container in [list(pod, "initContainers"), list(pod, "containers")].concat() {
        for source in list(&container, "envFrom") {
            add(CONFIG_MAP, &source["configMapRef"], "name");
            add(SECRET, &source["secretRef"], "name");
        }
        for variable in list(&container, "env") {
            add(
                CONFIG_MAP,
                &variable["valueFrom"]["configMapKeyRef"],
                "name",
            );
            add(SECRET, &variable["valueFrom"]["secretKeyRef"], "name");
        }
    }
    for claim in list(pod, "resourceClaims") {
        add("ResourceClaim", claim, "resourceClaimName");
        add("ResourceClaimTemplate", claim, "resourceClaimTemplateName");
    }
    for user in find(&own).into_iter().chain([pod]) {
        for secret in list(user, "imagePullSecrets") {
            add(SECRET, secret, "name");
        }
    }
    all.insert(own, account(pod) == DEFAULT_ACCOUNT);
}
