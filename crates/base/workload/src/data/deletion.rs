//! What the deletion of an application does to its data. `krakectl` and the dashboard show this
//! before they delete one.

use std::collections::BTreeMap;

use krake_model::Viewed as _;
use krake_model::keys::KEEP_VOLUMES;
use serde::Serialize;
use serde_json::Value;

use super::{CLAIM, Claims, HELM_POLICY, is_numbered, of_job_set, templates_of};
use crate::{list, machines};

/// Where data is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, schemars::JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum Medium {
    /// In the volume of a claim.
    Claim,
    /// On the disk of a machine, or on those of a stack.
    Disk,
}

/// Data that belongs to an application.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, schemars::JsonSchema)]
pub struct Data {
    /// Where it is.
    pub medium: Medium,
    /// The name of the claim, the machine or the stack.
    pub name: String,
    /// Whether it stays as a kept volume when the application is deleted.
    pub outlasts: bool,
}

/// The data of an Application. Its site may not have reported all of it yet, so the manifests
/// count, too. Claims that they only name belong to others.
pub fn data_of(app: &Value) -> Vec<Data> {
    let manifests = app.manifests();
    let named = Claims::of(manifests).named;
    let reported = list(&app["status"], "claims").iter();
    let reported = reported.filter_map(Value::as_str).map(str::to_owned);
    let own = reported.filter(|claim| !named.contains(claim));
    // Whether each claim outlasts the application.
    let mut claims: BTreeMap<String, bool> = own.map(|claim| (claim, false)).collect();
    let mut disks = Vec::new();
    for machine in machines::all(manifests).filter(|machine| machine.keeps_disk) {
        let stack = machine.is_stack().then(|| machine.name.clone());
        for name in machine.instances().chain(stack) {
            // Sites report a disk among the claims. KubeVirt has it in a claim of this name.
            claims.remove(&format!("{name}-disk"));
            claims.remove(&name);
            disks.push((Medium::Disk, name, false));
        }
    }
    for manifest in manifests {
        add_claims(&mut claims, manifest);
    }
    let keeps_all = app.view().is_marked(KEEP_VOLUMES);
    let claims = claims.into_iter();
    let claims = claims.map(|(name, outlasts)| (Medium::Claim, name, outlasts));
    let data = |(medium, name, outlasts)| Data {
        medium,
        name,
        outlasts: keeps_all || outlasts,
    };
    disks.into_iter().chain(claims).map(data).collect()
}

/// Notes the claims that a manifest creates, and whether Helm or Kubernetes would keep them.
fn add_claims(claims: &mut BTreeMap<String, bool>, manifest: &Value) {
    let is_kept_by_helm = |claim: &Value| claim["metadata"]["annotations"][HELM_POLICY] == "keep";
    if let Some(name) = manifest.view().try_name()
        && manifest["kind"] == CLAIM
    {
        claims.insert(name.to_owned(), is_kept_by_helm(manifest));
    }
    claims.extend(of_job_set(manifest));
    let spec = &manifest["spec"];
    if manifest["apiVersion"] != "apps/v1" || manifest["kind"] != "StatefulSet" {
        return;
    }
    let is_retained = spec["persistentVolumeClaimRetentionPolicy"]["whenDeleted"] != "Delete";
    for (prefix, template) in templates_of(manifest).zip(list(spec, "volumeClaimTemplates")) {
        let is_kept = is_retained || is_kept_by_helm(template);
        let mut is_reported = false;
        for (_, outlasts) in claims
            .iter_mut()
            .filter(|(claim, _)| is_numbered(claim, &prefix))
        {
            (*outlasts, is_reported) = (is_kept, true);
        }
        if !is_reported && !is_kept {
            claims.insert(format!("{prefix}*"), false);
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn disks_and_claims_go_with_their_application_unless_a_rule_keeps_them() {
        let claim = |name: &str, policy: &str| {
            json!({"apiVersion": "v1", "kind": CLAIM,
                "metadata": {"name": name, "annotations": {HELM_POLICY: policy}}})
        };
        let set = |name: &str, policy: &str| {
            json!({"apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": {"name": name},
                "spec": {"volumeClaimTemplates": [{"metadata": {"name": "data"}}],
                    "persistentVolumeClaimRetentionPolicy": {"whenDeleted": policy}}})
        };
        let machine = |name: &str, keep: bool| {
            json!({"apiVersion": "krake.dev/v1", "kind": "VirtualMachine", "metadata": {"name": name},
                "spec": {"cpu": 1, "memory": "1Gi", "disk": {"size": "9Gi", "keep": keep}, "image": "a"}})
        };
        let pod = json!({"apiVersion": "v1", "kind": "Pod", "spec": {"containers": [],
            "volumes": [{"persistentVolumeClaim": {"claimName": "shared"}}]}});
        let manifests = [
            claim("logs", ""),
            claim("pages", "keep"),
            set("db", "Retain"),
            set("cache", "Delete"),
            set("new", "Delete"),
            machine("box", true),
            machine("worker", false),
            pod,
        ];
        let reported = [
            "box-0-disk",
            "data-db-0",
            "data-cache-0",
            "shared",
            "of-an-operator",
        ];
        let mut app =
            json!({"spec": {"source": {"manifests": manifests}}, "status": {"claims": reported}});
        let data = data_of(&app);
        let found = data
            .iter()
            .map(|one| (one.medium, &*one.name, one.outlasts));
        assert_eq!(
            Vec::from_iter(found),
            [
                (Medium::Disk, "box-0", false),
                (Medium::Claim, "data-cache-0", false),
                (Medium::Claim, "data-db-0", true),
                (Medium::Claim, "data-new-*", false),
                (Medium::Claim, "logs", false),
                (Medium::Claim, "of-an-operator", false),
                (Medium::Claim, "pages", true),
            ]
        );
        app["metadata"] = json!({"annotations": {KEEP_VOLUMES: "true"}});
        assert!(data_of(&app).iter().all(|one| one.outlasts));
    }
}
