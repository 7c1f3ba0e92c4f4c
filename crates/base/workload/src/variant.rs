//! The manifests of one site of an application: with its overrides, its share of the pods, and its
//! name.

mod budgets;

use std::collections::BTreeSet;

use krake_model::Viewed as _;
use krake_model::keys::SOURCE;
use krake_model::several::{Bundle, Override, Variant};
use serde_json::{Value, json};

use crate::encrypted::{digests, is_encrypted};
use crate::history::digest_of;
use crate::jobs::{is_single, may_end};
use crate::needs::kind_of;
use crate::pods::pods_of;
use crate::{digest, list, patch, title};

/// The variable in which containers find the name of their site.
pub const SITE: &str = "KRAKE_SITE";

/// The digest of a bundle.
pub fn bundle_digest(bundle: &Bundle) -> String {
    let manifests = digest_of(&bundle.manifests);
    digest(&json!([manifests, bundle.overrides, bundle.jobs_once]))
}

/// Whether the pods of this manifest can be divided between sites.
pub fn is_divisible(manifest: &Value) -> bool {
    let kinds = [
        "apps/v1/Deployment",
        "apps/v1/ReplicaSet",
        "v1/ReplicationController",
    ];
    kinds.contains(&&*kind_of(manifest))
}

/// The digest that a manifest has in its application, before [`render`].
pub fn source_digest(manifest: &Value) -> String {
    let noted = manifest.view().annotation(SOURCE);
    noted.map_or_else(|| digest(manifest), str::to_owned)
}

/// The manifests without the objects that have these digests in their application.
pub fn without_ended(manifests: &[Value], ended: &BTreeSet<String>) -> Vec<Value> {
    let is_open =
        |work: &&Value| ended.is_empty() || !may_end(work) || !ended.contains(&source_digest(work));
    manifests.iter().filter(is_open).cloned().collect()
}

/// The manifests that `site` applies.
pub fn render(
    manifests: &[Value],
    overrides: &[Override],
    variant: &Variant,
    site: &str,
) -> Vec<Value> {
    let own = manifests
        .iter()
        .filter(|one| !(variant.without_jobs && is_single(one)));
    let render = |source: &Value| {
        let mut manifest = source.clone();
        for entry in variant.overrides.iter().filter_map(|at| overrides.get(*at)) {
            patch::apply(&mut manifest, &entry.patch);
        }
        let share = variant
            .shares
            .get(&title(source))
            .filter(|_| is_divisible(source));
        if let (Some(share), Some(Value::Object(spec))) = (share, manifest.get_mut("spec")) {
            spec.insert("replicas".to_owned(), json!(share));
        }
        if !variant.shares.is_empty() {
            budgets::divide(&mut manifest, manifests, &variant.shares);
        }
        name_site(&mut manifest, site);
        let metadata = &manifest["metadata"];
        let annotations = &metadata["annotations"];
        let takes_note = metadata.is_object() && (annotations.is_null() || annotations.is_object());
        // A patch that changes no value may still bring its note.
        let differs = || !is_encrypted(source) || digests(&manifest).0 != digests(source).0;
        if takes_note && manifest != *source && differs() {
            manifest["metadata"]["annotations"][SOURCE] = digest(source).into();
        }
        manifest
    };
    own.map(render).collect()
}

/// Gives a template from another site the name of the site that `own` was rendered for.
pub(crate) fn rename_site(manifest: &mut Value, own: &Value) {
    let containers = list(&own["spec"]["template"]["spec"], "containers").iter();
    let mut variables = containers.flat_map(|container| list(container, "env"));
    let Some(named) = variables.find(|variable| variable["name"] == SITE) else {
        return;
    };
    for key in ["containers", "initContainers"] {
        let containers = manifest.pointer_mut(&format!("/spec/template/spec/{key}"));
        let containers = containers.and_then(Value::as_array_mut).into_iter();
        let variables = containers
            .flatten()
            .filter_map(|container| container.get_mut("env")?.as_array_mut());
        for variable in variables
            .flatten()
            .filter(|variable| variable["name"] == SITE)
        {
            variable.clone_from(named);
        }
    }
}

/// The variable comes first, so that other variables can refer to it.
fn name_site(manifest: &mut Value, site: &str) {
    let Ok(Some(pods)) = pods_of(manifest) else {
        return;
    };
    for path in ["containers", "initContainers"].map(|key| format!("{}/spec/{key}", pods.pointer)) {
        let containers = manifest.pointer_mut(&path).and_then(Value::as_array_mut);
        for container in containers
            .into_iter()
            .flatten()
            .filter(|one| one.is_object())
        {
            let mut env = list(container, "env").to_vec();
            if env.iter().all(|variable| variable["name"] != SITE) {
                env.insert(0, json!({"name": SITE, "value": site}));
                container["env"] = env.into();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_site_gets_its_overrides_its_share_and_its_name() {
        let template = json!({"spec": {"containers": [{"name": "main", "image": "web"}]}});
        let manifests = [
            json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "web"},
                "spec": {"replicas": 6, "template": template}}),
            json!({"apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": "once"}}),
            json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "same"}}),
        ];
        let overrides = ["de/web", "fr/web"].map(|image| Override {
            sites: Vec::new(),
            patch: json!({"kind": "Deployment",
                "spec": {"template": {"spec": {"containers": [{"name": "main", "image": image}]}}}}),
        });
        let variant = Variant {
            bundle: None,
            overrides: vec![0],
            shares: [("Deployment/web".to_owned(), 2)].into(),
            without_jobs: true,
        };
        let rendered = render(&manifests, &overrides, &variant, "dresden");
        let env = json!([{"name": "KRAKE_SITE", "value": "dresden"}]);
        let pod = json!({"containers": [{"name": "main", "image": "de/web", "env": env}]});
        assert_eq!(
            rendered[0]["spec"],
            json!({"replicas": 2, "template": {"spec": pod}})
        );
        assert_eq!(source_digest(&rendered[0]), digest(&manifests[0]));
        assert_eq!(rendered[1..], manifests[2..]);
    }
}
