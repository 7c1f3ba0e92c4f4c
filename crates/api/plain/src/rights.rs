//! Roles and bindings for ServiceAccounts. They go to the sites, and give no right in the
//! federation.

use std::collections::BTreeSet;

use krake_model::Viewed as _;
use krake_workload::list;
use krake_workload::shipped::manifest_of;
use serde_json::Value;

/// The kind of subjects that exist only at the sites.
pub const ACCOUNT: &str = "ServiceAccount";

/// Whether all subjects of a binding are ServiceAccounts.
pub fn is_for_accounts(binding: &Value) -> bool {
    let subjects = list(binding, "subjects");
    !subjects.is_empty() && subjects.iter().all(|one| one["kind"] == ACCOUNT)
}

/// The manifests of the bindings for ServiceAccounts, and of the Roles that they name.
pub fn manifests(roles: &[Value], bindings: &[Value]) -> Vec<Value> {
    let bindings = bindings.iter();
    let bindings = bindings.filter(|one| is_for_accounts(one) && !one.view().is_deleted());
    let references = bindings.clone().map(|binding| &binding["roleRef"]);
    let references = references.filter(|role| role["kind"] == "Role");
    let named: BTreeSet<_> = references.map(|role| role["name"].as_str()).collect();
    let is_named = |role: &&Value| named.contains(&role.view().try_name());
    let roles = roles.iter().filter(is_named).map(manifest_of);
    roles.chain(bindings.map(binding)).collect()
}

/// A site may have another name for the namespace. A subject without one is in that of its binding.
fn binding(binding: &Value) -> Value {
    let mut manifest = manifest_of(binding);
    let subjects = manifest["subjects"].as_array_mut().into_iter().flatten();
    for subject in subjects.filter_map(Value::as_object_mut) {
        subject.remove("namespace");
    }
    manifest
}

#[cfg(test)]
mod tests {
    use krake_workload::title;
    use serde_json::json;

    use super::*;
    use crate::object;

    #[test]
    fn only_the_rights_of_accounts_go_to_the_sites() {
        let group = "rbac.authorization.k8s.io/v1";
        let roles = ["pods", "people"].map(|name| object(group, "Role", name));
        let bindings = [("pods", ACCOUNT), ("people", "User")].map(|(name, kind)| {
            let mut binding = object(group, "RoleBinding", name);
            binding["roleRef"] = json!({"kind": "Role", "name": name});
            binding["subjects"] = json!([{"kind": kind, "name": "web", "namespace": "shop"}]);
            binding
        });
        let sent = manifests(&roles, &bindings);
        let titles: Vec<String> = sent.iter().map(title).collect();
        assert_eq!(titles, ["Role/pods", "RoleBinding/pods"]);
        assert_eq!(
            sent[1]["subjects"],
            json!([{"kind": ACCOUNT, "name": "web"}])
        );
    }
}
