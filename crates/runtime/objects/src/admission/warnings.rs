//! Warnings about manifests that are accepted, but may not do what their user expects.

mod restarts;

use std::collections::BTreeSet;

use krake_kube_api::{Cause, Kind};
use krake_model::keys::OPTIONAL;
use krake_model::{AppKey, Viewed as _};
use krake_node_catalog::kinds::{resource, spec_of};
use krake_node_catalog::{custom, volumes};
use krake_spec::is_cluster_scoped;
use krake_workload::custom::is_marked_optional;
use krake_workload::data::Claims;
use krake_workload::machines::ignored_user_data;
use krake_workload::priority::{self, Priority};
use krake_workload::restricted::{self, is_system_class};
use krake_workload::title;
use serde_json::{Value, json};

use super::{Checks, Class, definitions, full_names, ingresses, moves, plain, several, traffic};

/// The largest number of warnings about one application.
const WARNINGS_MAX: usize = 20;

fn list<'a>(value: &'a Value, key: &str) -> impl Iterator<Item = &'a Value> {
    value[key].as_array().into_iter().flatten()
}

impl Checks {
    /// The warnings about an object that was written.
    pub(super) async fn warn(
        &self,
        kind: &Kind,
        old: Option<&Value>,
        object: &Value,
    ) -> Vec<Cause> {
        let federation = &self.federation;
        let (mut warnings, mut of_spec) = (Vec::new(), Vec::new());
        match Class::of(kind) {
            Class::Application => {
                warnings = of_write(old, object);
                if old.is_none_or(|old| old["spec"] != object["spec"]) {
                    of_spec = self.about_sites(old, object).await;
                    of_spec.extend(crate::secrets::warnings(federation, old, object));
                    let before = old.map_or(&[][..], |old| old.manifests());
                    let known = |job: &Value| before.iter().find(|one| title(one) == title(job));
                    let jobs = object.manifests().iter();
                    let queues = jobs.filter_map(|job| super::jobs::warning(known(job), job));
                    of_spec.extend(queues.take(WARNINGS_MAX));
                }
            }
            Class::Plain => {
                warnings = plain::warnings(federation, object);
                of_spec.extend(super::jobs::warning(old, object));
                warnings.extend(traffic::of_object(federation, object));
                warnings.extend(traffic::of_service(federation, old, object));
                warnings.extend(ingresses::unpublished(federation, old, object).await);
            }
            Class::Custom => {
                warnings = plain::warnings(federation, object);
                warnings.extend(ingresses::unpublished(federation, old, object).await);
                let known = custom::outline(self.catalog(), &resource(kind));
                let is_optional = known.is_some_and(|one| one.annotation(OPTIONAL) == Some("true"));
                if old.is_none() && !is_optional && !is_marked_optional(object) {
                    let spec = json!({"source": {"manifests": [object]}});
                    let application = json!({"metadata": object["metadata"], "spec": spec});
                    of_spec = self.store.quotas.uncounted(&application);
                }
            }
            Class::Definition => of_spec.extend(definitions::warning(object)),
            Class::Namespace => {
                warnings = super::tenancy::warnings(old, object);
                warnings.extend(super::policy::of_namespace(federation, old, object));
            }
            _ => {}
        }
        of_spec.extend(of_restricted(old.unwrap_or(&Value::Null), object));
        of_spec.extend(of_priorities(old.unwrap_or(&Value::Null), object));
        of_spec.extend(super::sealed::warnings(self.catalog(), object));
        of_spec.extend(crate::secrets::findings::warning(
            self.catalog(),
            old,
            object,
        ));
        warnings.extend(of_spec.into_iter().map(|text| Cause::new("spec", text)));
        warnings
    }

    /// The warnings about an application that depend on the sites and on its neighbours.
    async fn about_sites(&self, old: Option<&Value>, object: &Value) -> Vec<String> {
        let (federation, manifests) = (&self.federation, object.manifests());
        let (namespace, name) = plain::names(object);
        let app = &AppKey::new(namespace, name);
        let mut about_traffic = traffic::warnings(federation, app, object);
        about_traffic.extend(several::warnings(federation, app, old, object));
        let lacking = || full_names::expected(federation, app, &spec_of(object).0);
        let about_names = full_names::warnings(federation, namespace, manifests, lacking);
        let sites = (self.find_claims)(app.clone(), Claims::of(manifests)).await;
        let kept = volumes::kept_in(self.catalog(), namespace);
        [
            moves::warnings(old, object, &sites, &kept),
            about_traffic,
            about_names,
            traffic::awaited(object),
            self.store.quotas.uncounted(object),
        ]
        .concat()
    }
}

/// Warnings about the restricted fields that a write adds. Only the sites know what they allow.
fn of_restricted(old: &Value, object: &Value) -> Vec<String> {
    let [before, after] = [old, object]
        .map(|one| BTreeSet::from_iter(restricted::uses(one).iter().map(ToString::to_string)));
    let new = after.difference(&before).take(WARNINGS_MAX);
    new.map(|one| format!("{one} affects other namespaces, so a site refuses it unless its operator has allowed it")).collect()
}

/// Warnings about the priority classes that a write adds. Only the sites know their values.
fn of_priorities(old: &Value, object: &Value) -> Vec<String> {
    let [before, after] =
        [old, object].map(|one| BTreeSet::from_iter(priority::all(one).into_iter().map(|it| it.1)));
    let new = after.difference(&before);
    let new = new.filter(|one| matches!(one, Priority::Class(name) if !is_system_class(name)));
    new.take(WARNINGS_MAX).map(|one| format!("a site leaves {one} out if that is above its cluster's default priority, unless its operator has allowed the class")).collect()
}

/// The warnings for a write of an application that follow from the object alone.
pub fn of_write(old: Option<&Value>, object: &Value) -> Vec<Cause> {
    let effects = of_effects(old, object).into_iter();
    let effects = effects.map(|message| Cause::new("spec", message));
    effects
        .chain(of_manifests(object.manifests()))
        .take(WARNINGS_MAX)
        .collect()
}

/// Warnings about what a write does to pods and machines. A plan has them, too.
pub fn of_effects(old: Option<&Value>, object: &Value) -> Vec<String> {
    let restarts = old
        .into_iter()
        .flat_map(|old| restarts::of_change(old, object));
    let ignored = object
        .manifests()
        .iter()
        .enumerate()
        .filter_map(|(index, manifest)| {
            let why = ignored_user_data(manifest)?;
            Some(format!(
                "spec.source.manifests[{index}].spec.userData: {why}"
            ))
        });
    restarts.chain(ignored).take(WARNINGS_MAX).collect()
}

/// Warnings about the manifests of an application.
fn of_manifests(manifests: &[Value]) -> Vec<Cause> {
    let mut warnings = Vec::new();
    for (index, manifest) in manifests.iter().enumerate() {
        let path = format!("spec.source.manifests[{index}]");
        let text = |key: &str| manifest[key].as_str().unwrap_or_default();
        let kind = text("kind");
        if is_cluster_scoped(text("apiVersion"), kind) {
            let message = format!(
                "{path}: {kind} belongs to a whole cluster: only sites whose operators admit this kind run the application"
            );
            warnings.push(Cause::new(path.clone(), message));
        }
        if let Some((place, pod)) = krake_workload::pods::spec_in(manifest) {
            of_pod(
                &mut warnings,
                &format!("{path}{}", place.replace('/', ".")),
                pod,
            );
        }
        if warnings.len() >= WARNINGS_MAX {
            break;
        }
    }
    warnings.truncate(WARNINGS_MAX);
    warnings
}

/// Adds the warnings that Kubernetes gives about names that a list has twice.
fn of_pod(warnings: &mut Vec<Cause>, path: &str, pod: &Value) {
    let mut warn = |field: String, message: &str| {
        let message = format!("{field}: {message}");
        warnings.push(Cause::new(field, message));
    };
    let mut seen = BTreeSet::new();
    for (index, alias) in list(pod, "hostAliases").enumerate() {
        if !seen.insert(alias["ip"].to_string()) {
            let message = format!("duplicate ip {}", alias["ip"]);
            warn(format!("{path}.hostAliases[{index}].ip"), &message);
        }
    }
    for kind in ["initContainers", "containers"] {
        for (container, found) in list(pod, kind).enumerate() {
            let path = format!("{path}.{kind}[{container}]");
            let mut seen = BTreeSet::new();
            for (index, variable) in list(found, "env").enumerate() {
                let name = &variable["name"];
                if !seen.insert(name.to_string()) {
                    let message = format!(
                        "hides previous definition of {name}, which may be dropped when using apply"
                    );
                    warn(format!("{path}.env[{index}]"), &message);
                }
            }
            let mut seen = Vec::new();
            for (index, port) in list(found, "ports").enumerate() {
                let protocol = port["protocol"].as_str().unwrap_or("TCP");
                let key = (&port["containerPort"], protocol);
                match seen.iter().position(|one| *one == key) {
                    Some(first) => {
                        let message =
                            format!("duplicate port definition with {path}.ports[{first}]");
                        warn(format!("{path}.ports[{index}]"), &message);
                    }
                    None if seen.len() < WARNINGS_MAX => seen.push(key),
                    None => {}
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn names_that_a_list_has_twice_are_told_as_kubernetes_does() {
        let container = json!({"name": "main",
            "env": [{"name": "LEVEL", "value": "info"}, {"name": "REGION"}, {"name": "LEVEL", "value": "debug"}],
            "ports": [{"containerPort": 80}, {"containerPort": 80, "protocol": "UDP"}, {"containerPort": 80, "name": "http"}]});
        let pod = json!({"containers": [container], "hostAliases": [{"ip": "10.0.0.1"}, {"ip": "10.0.0.1"}]});
        let job = json!({"apiVersion": "batch/v1", "kind": "CronJob",
            "spec": {"jobTemplate": {"spec": {"template": {"spec": pod}}}}});
        let role = json!({"apiVersion": "rbac.authorization.k8s.io/v1", "kind": "ClusterRole"});
        let told = of_manifests(&[json!({"kind": "ConfigMap"}), job, role]);
        let told: Vec<&str> = told.iter().map(|cause| cause.message.as_str()).collect();
        let pod = "spec.source.manifests[1].spec.jobTemplate.spec.template.spec";
        assert_eq!(
            told,
            [
                format!("{pod}.hostAliases[1].ip: duplicate ip \"10.0.0.1\""),
                format!("{pod}.containers[0].env[2]: hides previous definition of \"LEVEL\", which may be dropped when using apply"),
                format!("{pod}.containers[0].ports[2]: duplicate port definition with {pod}.containers[0].ports[0]"),
                "spec.source.manifests[2]: ClusterRole belongs to a whole cluster: only sites whose operators admit this kind run the application".to_owned(),
            ]
        );
    }

    #[test]
    fn there_are_never_many_warnings() {
        let variables = vec![json!({"name": "A"}); 5000];
        let pod = json!({"kind": "Pod", "spec": {"containers": [{"env": variables}]}});
        assert_eq!(of_manifests(&vec![pod; 30]).len(), WARNINGS_MAX);
    }
}
