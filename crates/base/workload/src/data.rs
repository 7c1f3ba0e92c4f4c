//! The claims of an application: those that its manifests create, and those that they only name.

pub mod copying;
pub mod deletion;

use std::collections::{BTreeMap, BTreeSet};

use krake_model::Viewed as _;
use krake_model::application::FailoverMode;
use krake_model::transfer::DataMigration;
use serde_json::Value;

use crate::jobs::{JobKind, JobView, has_end};
use crate::needs::kind_of;
use crate::pods::spec_in;
use crate::shipped::is_shipped;
use crate::{is_custom, list, machines, title};

/// The kind of claims.
pub const CLAIM: &str = "PersistentVolumeClaim";
/// Helm does not delete an object whose annotation of this name is `keep`.
pub const HELM_POLICY: &str = "helm.sh/resource-policy";

/// Where the manifests of an application have their data.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Claims {
    /// The claims among the manifests.
    pub declared: BTreeSet<String>,
    /// The names of the claims of StatefulSets, without the number of the pod.
    pub templates: BTreeSet<String>,
    /// The claims that JobSets create, and whether each outlasts its JobSet.
    pub of_job_sets: BTreeMap<String, bool>,
    /// The claims that pods mount, and that no manifest creates.
    pub named: BTreeSet<String>,
    /// Custom objects, as `Kind/name`. Their operators may create claims.
    pub custom: BTreeSet<String>,
    /// The virtual machines and stacks whose disks are data, as `Kind/name`.
    pub machines: BTreeSet<String>,
}

/// Whether the volumes of an Application follow it by themselves.
pub fn follows(app: &Value) -> bool {
    matches!(
        app.app_view().data_migration(),
        Ok(Some(DataMigration::Copy))
    )
}

/// [`krake_model::ApplicationSpec::guards_data`] for an Application in JSON.
pub fn guards_data(app: &Value) -> bool {
    follows(app) || app.app_view().has_standby()
}

/// Whether a spec with this `migration.enabled` and `failover.mode` lets an application leave its
/// volumes behind.
pub fn allows_empty_volumes(migrates: Option<bool>, mode: Option<FailoverMode>) -> bool {
    migrates == Some(true) || mode == Some(FailoverMode::Prompt)
}

/// Whether `claim` is `template` with the number of a pod behind it.
pub fn is_numbered(claim: &str, template: &str) -> bool {
    let number = claim.strip_prefix(template);
    number.is_some_and(|number| number.parse::<u32>().is_ok())
}

/// The names of the claims of a StatefulSet, without the number of the pod.
pub fn templates_of(set: &Value) -> impl Iterator<Item = String> {
    let name = set.view().name();
    let templates = list(&set["spec"], "volumeClaimTemplates").iter();
    templates.map(move |template| {
        let template = template.view().name();
        // No valid name is longer, and each template gets a copy.
        format!("{template}-{name:.253}-")
    })
}

/// The claims that a JobSet creates from its `volumeClaimPolicies`, and whether each outlasts it.
pub fn of_job_set(manifest: &Value) -> impl Iterator<Item = (String, bool)> {
    let policies = list(&manifest["spec"], "volumeClaimPolicies").iter();
    let policies = policies.filter(|_| JobKind::JobSet.is(manifest));
    policies.flat_map(move |policy| {
        let is_retained = policy["retentionPolicy"]["whenDeleted"] == "Retain";
        list(policy, "templates").iter().map(move |template| {
            let (template, name) = (template.view().name(), manifest.view().name());
            (format!("{template}-{name:.253}"), is_retained)
        })
    })
}

/// The claims that a pod mounts.
pub fn mounted_by(pod: &Value) -> impl Iterator<Item = &str> {
    let volumes = list(pod, "volumes").iter();
    volumes.filter_map(|volume| volume["persistentVolumeClaim"]["claimName"].as_str())
}

/// The sources of volumes that are the same at every site.
const PORTABLE: [&str; 8] = [
    "configMap",
    "downwardAPI",
    "emptyDir",
    "ephemeral",
    "image",
    "name",
    "projected",
    "secret",
];

/// Whether a volume of a pod has data that exists only at one site.
pub fn is_local(volume: &Value) -> bool {
    let mut sources = volume.as_object().into_iter().flatten();
    sources.any(|(key, _)| !PORTABLE.contains(&key.as_str()))
}

impl Claims {
    /// Reads manifests.
    pub fn of(manifests: &[Value]) -> Self {
        let mut claims = Self::default();
        for manifest in manifests {
            let name = manifest.view().name();
            match kind_of(manifest).as_str() {
                "v1/PersistentVolumeClaim" => drop(claims.declared.insert(name.to_owned())),
                "apps/v1/StatefulSet" => claims.templates.extend(templates_of(manifest)),
                _ if has_end(manifest) && is_shipped(manifest) => {}
                _ if manifest["apiVersion"].as_str().is_some_and(is_custom) => {
                    claims.custom.insert(title(manifest));
                }
                _ => {}
            }
            claims.of_job_sets.extend(of_job_set(manifest));
            let mounted = spec_in(manifest)
                .into_iter()
                .flat_map(|(_, pod)| mounted_by(pod));
            claims.named.extend(mounted.map(str::to_owned));
            let of_operator =
                JobView::of(manifest).filter(|job| job.kind.is_custom() && is_shipped(manifest));
            for pods in of_operator
                .and_then(|job| job.pods().ok())
                .unwrap_or_default()
            {
                claims
                    .named
                    .extend(mounted_by(&pods.template["spec"]).map(str::to_owned));
            }
        }
        let keeping = machines::all(manifests).filter(|machine| machine.keeps_disk);
        claims.machines.extend(keeping.map(|one| one.title()));
        let named = std::mem::take(&mut claims.named).into_iter();
        claims.named = named.filter(|name| !claims.creates(name, "")).collect();
        claims
    }

    /// Whether the manifests show that the application has data.
    pub fn has_data(&self) -> bool {
        let all = [&self.declared, &self.templates, &self.named, &self.machines];
        all.iter().any(|names| !names.is_empty()) || !self.of_job_sets.is_empty()
    }

    /// Whether a claim goes with its JobSet, so that the next JobSet of that name starts on a new one.
    pub fn is_always_new(&self, claim: &str) -> bool {
        self.of_job_sets.get(claim) == Some(&false)
    }

    /// Whether the manifests would create a claim of this name. `source` is the object that
    /// created it before, as `Kind/name`.
    pub fn creates(&self, claim: &str, source: &str) -> bool {
        self.declared.contains(claim)
            || self.of_job_sets.contains_key(claim)
            || self.custom.contains(source)
            || self.machines.iter().any(|title| {
                // KubeVirt has one object for each replica.
                title == source || is_numbered(source, &format!("{title}-"))
            })
            || claim.rfind('-').is_some_and(|at| {
                let template = &claim[..=at];
                self.templates.contains(template) && is_numbered(claim, template)
            })
    }

    /// The claims that a later version does not create any more. Those of a StatefulSet end in `*`.
    pub fn dropped_by(&self, later: &Self) -> Vec<String> {
        let declared = self.declared.iter().filter(|name| !later.creates(name, ""));
        let templates = self.templates.difference(&later.templates);
        declared
            .cloned()
            .chain(templates.map(|name| format!("{name}*")))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn claims() -> Claims {
        let volumes = ["logs", "shared", "data-db-0"]
            .map(|name| json!({"persistentVolumeClaim": {"claimName": name}}));
        Claims::of(&[
            json!({"apiVersion": "v1", "kind": CLAIM, "metadata": {"name": "logs"}}),
            json!({"apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": {"name": "db"},
                "spec": {"volumeClaimTemplates": [{"metadata": {"name": "data"}}]}}),
            json!({"apiVersion": "v1", "kind": "Pod",
                "spec": {"containers": [], "volumes": volumes}}),
            json!({"apiVersion": "example.org/v1", "kind": "Database", "metadata": {"name": "d"}}),
        ])
    }

    #[test]
    fn claims_are_created_by_manifests_statefulsets_and_operators_or_only_named() {
        let claims = claims();
        assert_eq!(claims.named, ["shared".to_owned()].into());
        for (claim, source, is_created) in [
            ("logs", "", true),
            ("data-db-12", "", true),
            ("data-db-replica-0", "", false),
            ("d-1", "Database/d", true),
            ("e-1", "Database/e", false),
            ("shared", "", false),
        ] {
            assert_eq!(claims.creates(claim, source), is_created, "{claim}");
        }
    }

    #[test]
    fn the_claims_of_a_job_set_are_data_that_cannot_be_copied() {
        let templates = |name: &str| json!([{"metadata": {"name": name}}]);
        let set = json!({"apiVersion": JobKind::JobSet.api_version(), "kind": "JobSet",
            "metadata": {"name": "train"},
            "spec": {"volumeClaimPolicies": [{"templates": templates("scratch")},
                {"templates": templates("model"), "retentionPolicy": {"whenDeleted": "Retain"}}]}});
        let claims = Claims::of(std::slice::from_ref(&set));
        assert!(claims.has_data() && claims.creates("model-train", ""));
        assert!(claims.is_always_new("scratch-train") && !claims.is_always_new("model-train"));
        let why = copying::obstacle_in(&set).unwrap();
        assert!(
            why.starts_with("the claim scratch-train cannot be copied"),
            "{why}"
        );
        let data = deletion::data_of(&json!({"spec": {"source": {"manifests": [set]}}}));
        let data = Vec::from_iter(data.iter().map(|one| (&*one.name, one.outlasts)));
        assert_eq!(data, [("model-train", true), ("scratch-train", false)]);
    }

    #[test]
    fn a_later_version_drops_the_claims_that_it_does_not_create() {
        assert_eq!(
            claims().dropped_by(&Claims::default()),
            ["logs", "data-db-*"]
        );
        assert_eq!(claims().dropped_by(&claims()), [""; 0]);
    }

    #[test]
    fn only_a_migration_or_a_prompt_failover_allows_empty_volumes() {
        use FailoverMode::{Exclusive, Never, Prompt};
        for (migrates, mode, expected) in [
            (None, None, false),
            (Some(false), None, false),
            (None, Some(Never), false),
            (None, Some(Exclusive), false),
            (Some(true), None, true),
            (None, Some(Prompt), true),
            (Some(true), Some(Exclusive), true),
        ] {
            assert_eq!(
                allows_empty_volumes(migrates, mode),
                expected,
                "{migrates:?} {mode:?}"
            );
        }
    }
}
