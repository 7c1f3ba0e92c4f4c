//! Refuses a Helm release with objects that the federation does not take.
//!
//! Helm stores a release as a Secret before it runs a hook or writes an object. So a refusal of
//! that Secret leaves nothing behind. A release that cannot be read passes: each object is checked
//! again when it is written.

use std::io::Read as _;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use flate2::read::GzDecoder;
use itertools::Itertools as _;
use krake_kube_api::service::body::parse;
use krake_kube_api::{ApiError, Registry};
use krake_model::Viewed as _;
use krake_node_catalog::kinds::plain::{OF_DEFINITION, OF_OPERATOR, OF_ROLES};
use krake_plain::bundle::is_release;
use krake_plain::rights::ACCOUNT;
use krake_workload::{list, title};
use serde::Deserialize;
use serde_json::Value;

/// The most bytes of a release that are unpacked.
const BYTES_MAX: u64 = 16 * 1024 * 1024;
/// The most documents that are read of those that may have YAML aliases. Each can expand from a
/// few lines to the parser's whole budget.
const ALIASED_MAX: usize = 32;
/// The most objects that a refusal names.
const NAMED_MAX: usize = 5;

#[derive(Deserialize)]
struct Release {
    manifest: Option<String>,
    hooks: Option<Vec<Hook>>,
}

#[derive(Deserialize)]
struct Hook {
    manifest: String,
    events: Vec<String>,
}

/// What Helm is about to do with a release, or does now: `install`, `upgrade` or `rollback`.
pub fn pending_action(secret: &Value) -> Option<&str> {
    let status = secret.view().label("status")?;
    status
        .strip_prefix("pending-")
        .filter(|_| is_release(secret))
}

/// The YAML of the objects that Helm is about to write, with those of its hooks.
fn pending_manifests(secret: &Value) -> Option<Vec<String>> {
    let action = pending_action(secret)?;
    let encoded = STANDARD.decode(secret["data"]["release"].as_str()?).ok()?;
    let (packed, mut json) = (STANDARD.decode(encoded).ok()?, Vec::new());
    let mut unpacked = GzDecoder::new(&packed[..]).take(BYTES_MAX);
    unpacked.read_to_end(&mut json).ok()?;
    let Release { manifest, hooks } = serde_json::from_slice(&json).ok()?;
    let hooks = hooks.into_iter().flatten();
    let due = hooks.filter(|hook| hook.events.iter().any(|event| event.ends_with(action)));
    let due = due.map(|hook| hook.manifest);
    Some(manifest.into_iter().chain(due).collect())
}

/// Refuses a new Secret with a release that Helm could not finish. `takes` says whether the client
/// can write the CustomResourceDefinition of a name.
pub(crate) fn check(
    registry: &Registry,
    secret: &Value,
    takes: impl Fn(&str) -> bool,
) -> Result<(), ApiError> {
    let Some(manifests) = pending_manifests(secret) else {
        return Ok(());
    };
    let kinds = registry.all();
    let advice = |object: &Value| {
        let is_for_pods = || (list(object, "subjects").iter()).any(|one| one["kind"] == ACCOUNT);
        match (object["apiVersion"].as_str()?, object["kind"].as_str()?) {
            ("rbac.authorization.k8s.io/v1", "ClusterRoleBinding") => {
                is_for_pods().then_some(OF_ROLES)
            }
            ("apiextensions.k8s.io/v1", "CustomResourceDefinition") => {
                (!takes(object.view().try_name()?)).then_some(OF_DEFINITION)
            }
            (version, name) => {
                let mut kinds = kinds.iter();
                registry.advice(kinds.find(|one| one.kind == name && one.api_version() == version)?)
            }
        }
    };
    let documents = manifests.iter().flat_map(|text| text.split("\n---"));
    let (aliased, plain): (Vec<&str>, Vec<&str>) =
        documents.partition(|text| text.contains('&') && text.contains('*'));
    let documents = plain
        .into_iter()
        .chain(aliased.into_iter().take(ALIASED_MAX));
    let objects = documents.filter_map(|text| parse(text.as_bytes()).ok());
    let refused = objects.filter_map(|object| Some((advice(&object)?, title(&object))));
    let mut refused: Vec<(&str, String)> = refused.collect();
    // No value helps with the others if the chart is an operator's.
    refused.sort_by_key(|(advice, _)| (*advice != OF_OPERATOR, *advice));
    let Some((advice, first)) = refused.first() else {
        return Ok(());
    };
    let mut others = refused[1..].iter().map(|(_, title)| title);
    let others = match (others.by_ref().take(NAMED_MAX).join(", "), others.count()) {
        (named, _) if named.is_empty() => named,
        (named, 0) => format!(". Also refused: {named}"),
        (named, more) => format!(". Also refused: {named} and {more} more"),
    };
    Err(ApiError::forbidden(format!(
        "no object of the chart was written, because it has {first}: {advice}{others}"
    )))
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use serde_json::json;

    use super::*;

    const BINDING: &str = "apiVersion: rbac.authorization.k8s.io/v1\nkind: ClusterRoleBinding\nmetadata: {name: all}\nsubjects: [{kind: ServiceAccount}]";
    const WEBHOOK: &str = "apiVersion: admissionregistration.k8s.io/v1\nkind: ValidatingWebhookConfiguration\nmetadata: {name: check}";
    const DEFINITION: &str = "apiVersion: apiextensions.k8s.io/v1\nkind: CustomResourceDefinition\nmetadata: {name: new}";

    fn refusal(status: &str, manifests: &[&str], hook: &str) -> String {
        let manifest = manifests
            .iter()
            .map(|one| format!("---\n# Source: x\n{one}\n"));
        let release = json!({"manifest": manifest.collect::<String>(),
            "hooks": [{"manifest": WEBHOOK, "events": [hook]}]});
        let mut packed = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
        packed.write_all(release.to_string().as_bytes()).unwrap();
        let data = STANDARD.encode(STANDARD.encode(packed.finish().unwrap()));
        let secret = json!({"kind": "Secret", "type": "helm.sh/release.v1",
            "metadata": {"labels": {"status": status}}, "data": {"release": data}});
        let registry = Registry::default();
        for (kind, advice) in krake_node_catalog::kinds::plain::referred() {
            registry.refer(kind, advice);
        }
        let checked = check(&registry, &secret, |name| name == "known");
        checked.err().map(|error| error.message).unwrap_or_default()
    }

    #[test]
    fn a_release_is_refused_for_what_helm_is_about_to_write() {
        let install = |manifests: &[&str], hook| refusal("pending-install", manifests, hook);
        assert!(install(&[BINDING], "test").contains("rbac.namespaced=true"));
        assert!(install(&[DEFINITION], "test").contains("only an administrator"));
        let both = install(&[BINDING], "post-install");
        assert!(both.contains("/check: this kind") && both.ends_with("ClusterRoleBinding/all"));
        let of_users = BINDING.replace(ACCOUNT, "User");
        let known = DEFINITION.replace("new", "known");
        assert_eq!(install(&[&of_users, &known, "{"], "pre-upgrade"), "");
        assert_eq!(refusal("deployed", &[BINDING], "test"), "");
    }
}
