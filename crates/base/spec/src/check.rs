//! The checks and limits of the fields of a spec.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use krake_model::application::{ApplicationSpec, FailoverMode, MigrationStrategy, Source};
use krake_model::metric::MetricDefinition;
use krake_workload::encrypted::is_encrypted;
use krake_workload::machines;
use krake_workload::needs;
use serde_json::Value;

use crate::cluster_scope::NAMESPACE;
use crate::constraint::{self, Constraint};
use crate::definitions::{Definitions, METRICS_MAX};
use crate::home::Home;
use crate::place::Place;

/// The largest number of manifests of an application.
pub const MANIFESTS_MAX: usize = 200;
/// The largest number of plain objects of a namespace.
pub const PLAIN_OBJECTS_MAX: usize = 500;
/// The largest size of an application's manifests together, in bytes of JSON.
pub const MANIFEST_BYTES_MAX: usize = 1024 * 1024;
/// The largest number of constraints of an application. Every decision checks each of them for each
/// site.
pub const REQUIRE_MAX: usize = 100;
/// The largest number of entries of `spec.placement.home`.
pub const HOME_MAX: usize = 20;
/// The largest number of entries of `spec.placement.near`.
pub const NEAR_MAX: usize = 10;
/// The largest number of errors that are reported for one spec.
pub const ERRORS_MAX: usize = 20;
/// The longest duration that a spec may set: one week.
const DURATION_MAX: Duration = Duration::from_secs(7 * 24 * 3600);

/// One error in a spec.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FieldError {
    /// The field, such as `spec.placement.require[0]`.
    pub path: String,
    /// What is wrong and what to do.
    pub message: String,
}

/// Limits the number of errors and adds how many more there are. A program that submits nonsense
/// must not get megabytes back.
pub(crate) fn shortened(mut errors: Vec<FieldError>) -> Vec<FieldError> {
    let more = errors.len().saturating_sub(ERRORS_MAX);
    errors.truncate(ERRORS_MAX);
    if more > 0 {
        errors.push(FieldError {
            path: "spec".to_owned(),
            message: format!("{more} more fields are wrong; fix these first"),
        });
    }
    errors
}

/// Whether Kubernetes accepts `name` for an object of `group`. It must be a DNS-1123 subdomain (RFC
/// 1123 §2.1). Objects of RBAC may have any name that can be part of a path.
fn is_object_name(group: &str, name: &str) -> bool {
    if name.len() > 253 {
        return false;
    }
    if group == "rbac.authorization.k8s.io" {
        let odd = |c: char| c.is_control() || c == '/' || c == '%';
        return !matches!(name, "." | "..") && !name.contains(odd);
    }
    let inner = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-';
    name.split('.').all(|label| {
        !label.is_empty()
            && label.chars().all(inner)
            && !label.starts_with('-')
            && !label.ends_with('-')
    })
}

pub(crate) struct Check {
    pub(crate) errors: Vec<FieldError>,
}

const fn kind_of_value(value: &Value) -> &'static str {
    match value {
        Value::Null => "null",
        Value::Bool(_) => "true or false",
        Value::Number(_) => "a number",
        Value::String(_) => "a string",
        Value::Array(_) => "a list",
        Value::Object(_) => "a map",
    }
}

/// The metrics that an application names in its weights and constraints.
pub fn metrics_of(
    spec: &ApplicationSpec,
    definitions: &BTreeMap<String, MetricDefinition>,
) -> BTreeSet<String> {
    let placement = spec.placement.clone().unwrap_or_default();
    let require = placement.require.iter();
    let compared = require.filter_map(|text| match constraint::parse(text, definitions) {
        Ok(Constraint::Metric { name, .. }) => Some(name),
        _ => None,
    });
    let weighted = placement.weights.unwrap_or_default().into_keys();
    weighted.chain(compared).collect()
}

/// Checks the weights of metrics. `path` is the field that holds them.
pub(crate) fn check_weights(
    path: &str,
    weights: &BTreeMap<String, f64>,
    metrics: &BTreeMap<String, MetricDefinition>,
) -> Vec<FieldError> {
    let error = |path: String, message: String| FieldError { path, message };
    if weights.len() > METRICS_MAX.max(metrics.len()) {
        let message = format!(
            "has {} weights, but the federation defines {} metrics; remove the others",
            weights.len(),
            metrics.len()
        );
        return vec![error(path.to_owned(), message)];
    }
    let wrong = weights.iter().filter_map(|(name, weight)| {
        let path = format!("{path}.{name}");
        if !metrics.contains_key(name) {
            return Some(error(path, constraint::unknown_metric(name, metrics)));
        }
        // `{:?}` prints 1e308 as it is, not with 308 zeros.
        let message = format!("the weight {weight:?} must be between 0 and 1000000");
        (!(0.0..=1e6).contains(weight)).then(|| error(path, message))
    });
    let mut errors: Vec<FieldError> = wrong.collect();
    if weights.values().sum::<f64>() <= 0.0 {
        errors.push(error(
            path.to_owned(),
            "at least one weight must be above 0; leave weights out for the default".to_owned(),
        ));
    }
    errors
}

impl Check {
    pub(crate) fn error(&mut self, path: impl Into<String>, message: impl Into<String>) {
        self.errors.push(FieldError {
            path: path.into(),
            message: message.into(),
        });
    }

    pub(crate) fn duration(
        &mut self,
        path: &str,
        text: Option<String>,
        default: Duration,
        least_seconds: u64,
    ) -> Duration {
        let Some(text) = text else {
            return default;
        };
        let least = Duration::from_secs(least_seconds);
        match humantime::parse_duration(&text) {
            Ok(duration) if duration >= least && duration <= DURATION_MAX => duration,
            Ok(_) => {
                self.error(
                    path,
                    format!("`{text}` must be between {least_seconds}s and 7d"),
                );
                default
            }
            Err(error) => {
                let message = format!(
                    "`{text}` is not a duration ({error}); write for example 90s, 15m or 1h"
                );
                self.error(path, message);
                default
            }
        }
    }

    /// An exclusive application never runs twice, so the old copy always ends first. Everything
    /// that has pods must be of a kind that can be stopped without being deleted.
    pub(crate) fn strategy(
        &mut self,
        spec: &ApplicationSpec,
        asked: Option<MigrationStrategy>,
    ) -> MigrationStrategy {
        let mode = spec.failover.as_ref().and_then(|failover| failover.mode);
        let mut keeping = machines::all(&spec.source.manifests).filter(|one| one.keeps_disk);
        if let Some(machine) = keeping.next() {
            self.stays(spec, &machine.title());
            return MigrationStrategy::Recreate;
        }
        if mode != Some(FailoverMode::Exclusive) {
            return asked.unwrap_or_default();
        }
        if asked == Some(MigrationStrategy::Surge) {
            self.error(
                "spec.migration.strategy",
                "`surge` runs two copies for a moment, which `failover.mode: exclusive` excludes; leave it out",
            );
        }
        for (index, manifest) in spec.source.manifests.iter().enumerate() {
            let kind = needs::kind_of(manifest);
            let is_custom = manifest["apiVersion"]
                .as_str()
                .is_some_and(krake_workload::is_custom);
            let scales_up = kind.ends_with("/HorizontalPodAutoscaler")
                && manifest.pointer("/spec/minReplicas") == Some(&Value::from(0));
            let path = format!("spec.source.manifests[{index}]");
            if is_custom && !krake_workload::is_monitor(manifest) {
                self.error(path, format!(
                    "`failover.mode: exclusive` does not allow {kind}: its operator may run pods that cannot be stopped; put it into another application"
                ));
            } else if machines::is_machine(manifest) {
                self.error(path, "`failover.mode: exclusive` does not allow virtual machines: no guard stops them when their site is cut off");
            } else if scales_up {
                self.error(path, "`failover.mode: exclusive` does not allow minReplicas: 0, with which the autoscaler would start stopped pods");
            }
        }
        MigrationStrategy::Recreate
    }

    /// Refuses the settings that would start a machine with data twice, or without its disk.
    fn stays(&mut self, spec: &ApplicationSpec, machine: &str) {
        let migration = spec.migration.clone().unwrap_or_default();
        let mode = spec.failover.as_ref().and_then(|failover| failover.mode);
        for (path, is_set) in [
            ("spec.migration.enabled", migration.enabled == Some(true)),
            (
                "spec.migration.strategy",
                migration.strategy == Some(MigrationStrategy::Surge),
            ),
            (
                "spec.failover.mode",
                mode.is_some_and(|mode| mode != FailoverMode::Never),
            ),
        ] {
            if is_set {
                self.error(path, format!(
                    "the disk of {machine} is data, so it moves only by `krakectl move NAMESPACE/APP --to SITE --abandon-data`. Leave this field out, or set `keep: false` if the disk may be lost"
                ));
            }
        }
    }

    pub(crate) fn require(
        &mut self,
        texts: &[String],
        definitions: &Definitions,
    ) -> Vec<Constraint> {
        let path = "spec.placement.require";
        if texts.len() > REQUIRE_MAX {
            let message = format!(
                "an application has at most {REQUIRE_MAX} constraints, not {}; write `LABEL in (X, Y)` for several values of one label",
                texts.len()
            );
            self.error(path, message);
        }
        let mut require = Vec::new();
        for (index, text) in texts.iter().take(REQUIRE_MAX).enumerate() {
            match constraint::parse(text, definitions) {
                Ok(constraint) => require.push(constraint),
                Err(error) => self.error(format!("{path}[{index}]"), error.to_string()),
            }
        }
        require
    }

    pub(crate) fn home(
        &mut self,
        entries: &[String],
        definitions: &BTreeMap<String, MetricDefinition>,
    ) -> Vec<Home> {
        let path = "spec.placement.home";
        if entries.len() > HOME_MAX {
            let message = format!(
                "an application has at most {HOME_MAX} homes, not {}; write `LABEL in (X, Y)` for several sites",
                entries.len()
            );
            self.error(path, message);
        }
        let mut homes = Vec::new();
        for (index, text) in entries.iter().take(HOME_MAX).enumerate() {
            match Home::parse(text, definitions) {
                Ok(home) => homes.push(home),
                Err(message) => self.error(format!("{path}[{index}]"), message),
            }
        }
        homes
    }

    pub(crate) fn near(&mut self, entries: &[String]) -> Vec<Place> {
        let path = "spec.placement.near";
        if entries.len() > NEAR_MAX {
            let many = entries.len();
            self.error(
                path,
                format!("an application has at most {NEAR_MAX} places, not {many}"),
            );
        }
        let mut places = Vec::new();
        for (index, text) in entries.iter().take(NEAR_MAX).enumerate() {
            match Place::parse(text) {
                Ok(place) => places.push(place),
                Err(message) => self.error(format!("{path}[{index}]"), message),
            }
        }
        places
    }

    pub(crate) fn stickiness(&mut self, value: f64) -> f64 {
        if !(0.0..=1.0).contains(&value) {
            self.error(
                "spec.placement.stickiness",
                format!("{value} must be between 0 and 1"),
            );
        }
        value
    }

    pub(crate) fn manifests(&mut self, source: &Source, namespace: &str) {
        let (path, manifests) = ("spec.source.manifests", &source.manifests);
        let (least, most) = match source.namespace {
            Some(_) => (0, PLAIN_OBJECTS_MAX),
            None => (1, MANIFESTS_MAX),
        };
        if !(least..=most).contains(&manifests.len()) {
            let message = format!(
                "an application has {least} to {most} manifests, not {}",
                manifests.len()
            );
            self.error(path, message);
        }
        let bytes: usize = manifests.iter().map(|m| m.to_string().len()).sum();
        // Encrypted values are longer, and were checked in the clear.
        if bytes > MANIFEST_BYTES_MAX && !manifests.iter().any(is_encrypted) {
            self.error(
                path,
                format!(
                    "the manifests have {bytes} bytes together, the limit is {MANIFEST_BYTES_MAX}"
                ),
            );
        }
        let mut seen = BTreeSet::new();
        for (index, manifest) in manifests.iter().enumerate() {
            self.manifest(&format!("{path}[{index}]"), manifest, &mut seen);
        }
        self.namespaces(manifests, namespace);
    }

    /// Checks that the manifests are in the application's namespace. Mostly all of them name the
    /// same other one, which is one error.
    fn namespaces(&mut self, manifests: &[Value], namespace: &str) {
        let mut others: BTreeMap<String, Vec<usize>> = BTreeMap::new();
        for (index, manifest) in manifests.iter().enumerate() {
            let named = manifest.pointer("/metadata/namespace");
            if let Some(other) = named.filter(|named| named.as_str() != Some(namespace)) {
                others.entry(other.to_string()).or_default().push(index);
            }
        }
        for (other, at) in others {
            let here = match at.len() {
                1 => String::new(),
                2 => ", as in another manifest".to_owned(),
                count => format!(", as in {} other manifests", count - 1),
            };
            self.error(
                format!("spec.source.manifests[{}].metadata.namespace", at[0]),
                format!("is {other}{here}, but the application is in `{namespace}`; leave it out, or set the same one in `metadata.namespace` of the Application"),
            );
        }
    }

    fn manifest(&mut self, path: &str, manifest: &Value, seen: &mut BTreeSet<(String, String)>) {
        if !manifest.is_object() {
            self.error(
                path,
                "a manifest is a Kubernetes object with apiVersion, kind and metadata.name",
            );
            return;
        }
        let text = |pointer: &str| {
            manifest
                .pointer(pointer)
                .and_then(Value::as_str)
                .unwrap_or("")
        };
        let (api, kind, name) = (text("/apiVersion"), text("/kind"), text("/metadata/name"));
        for (field, pointer, example) in [
            ("apiVersion", "/apiVersion", "apiVersion: apps/v1"),
            ("kind", "/kind", "kind: Deployment"),
            ("metadata.name", "/metadata/name", "metadata: {name: web}"),
        ] {
            let field_path = format!("{path}.{field}");
            match manifest.pointer(pointer) {
                Some(Value::String(text)) if !text.is_empty() => {}
                None | Some(Value::Null | Value::String(_)) => {
                    self.error(field_path, format!("is required, such as `{example}`"))
                }
                Some(other) => self.error(
                    field_path,
                    format!(
                        "must be a string, not {}; put it in quotes",
                        kind_of_value(other)
                    ),
                ),
            }
        }
        for (field, text) in [("apiVersion", api), ("kind", kind)] {
            if text.contains(char::is_control) {
                self.error(format!("{path}.{field}"), "must have no control characters");
            }
        }
        let group = api.split_once('/').map_or("", |(group, _)| group);
        if !name.is_empty() && !is_object_name(group, name) {
            self.error(
                format!("{path}.metadata.name"),
                "must be a name that Kubernetes accepts: 1 to 253 lower-case letters, digits, `-` and `.`, with a letter or digit at both ends",
            );
        }
        if (group, kind) == ("", NAMESPACE) {
            self.error(
                path,
                "a Namespace belongs to a whole cluster. Leave it out: each site creates the namespace of an application itself",
            );
        }
        if kind.ends_with("List") && manifest.get("items").is_some() {
            self.error(
                path,
                "a list is not one object; write its items as manifests",
            );
        }
        if !name.is_empty() && !seen.insert((format!("{group}/{kind}"), name.to_owned())) {
            self.error(
                path,
                format!("{kind} `{name}` appears twice; leave one out, or rename it"),
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use krake_model::metric::default_weights;
    use serde_json::json;

    use super::*;
    use crate::{Defaults, cluster_kinds, resolve, validate};

    fn defaults() -> Defaults {
        Defaults {
            detect_after: Duration::from_secs(15),
            ready_timeout: Duration::from_secs(300),
            overlap: Duration::ZERO,
            reschedule_interval: Duration::from_secs(60),
            hold_for: Duration::from_secs(300),
            max_metric_age: Duration::from_secs(900),
        }
    }

    fn errors(spec: Value) -> Vec<FieldError> {
        let spec: ApplicationSpec = serde_json::from_value(spec).unwrap();
        validate(&spec, "shop", &Definitions::default(), &defaults())
            .err()
            .unwrap_or_default()
    }

    fn manifest(name: &str) -> Value {
        json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}})
    }

    #[test]
    fn a_plain_spec_is_good_and_gets_the_defaults() {
        let spec: ApplicationSpec =
            serde_json::from_value(json!({"source": {"manifests": [manifest("a")]}})).unwrap();
        let (policy, _) = validate(&spec, "shop", &Definitions::default(), &defaults()).unwrap();
        assert_eq!(policy.detect_after, Duration::from_secs(15));
        assert_eq!(policy.weights, default_weights());
        assert_eq!(policy.failover_mode, FailoverMode::Prompt);
    }

    #[test]
    fn the_overlap_of_an_exposed_ingress_begins_when_its_controller_gets_clients() {
        let ingress = json!({"apiVersion": "networking.k8s.io/v1", "kind": "Ingress",
            "metadata": {"name": "door"}, "spec": {"rules": [{"host": "a.example.org"}]}});
        for (expose, seconds) in [(json!([]), 2), (json!([{"ingress": "door"}]), 6)] {
            let spec = json!({"source": {"manifests": [ingress]}, "expose": expose,
                "migration": {"overlap": "2s"}});
            let spec: ApplicationSpec = serde_json::from_value(spec).unwrap();
            let (policy, _) =
                validate(&spec, "shop", &Definitions::default(), &defaults()).unwrap();
            assert_eq!(policy.overlap, Duration::from_secs(seconds));
        }
    }

    #[test]
    fn the_places_metrics_and_cluster_kinds_of_a_spec_are_known() {
        let of_cluster =
            |kind| json!({"apiVersion": "v1", "kind": kind, "metadata": {"name": "b"}});
        let manifests = [
            manifest("a"),
            of_cluster("Namespace"),
            of_cluster("PersistentVolume"),
        ];
        let placement = json!({"near": ["PT"], "weights": {"carbon": 1}, "require": ["pue < 2"]});
        let spec = json!({"source": {"manifests": manifests}, "placement": placement});
        let spec: ApplicationSpec = serde_json::from_value(spec).unwrap();
        let definitions = Definitions::default();
        let (policy, ..) = resolve(&spec, "shop", &definitions, &defaults());
        assert_eq!(policy.near, [Place::parse("PT").unwrap()]);
        let metrics = ["carbon", "pue"].map(str::to_owned);
        assert_eq!(metrics_of(&spec, &definitions), metrics.into());
        let found = cluster_kinds(&spec);
        assert!(matches!(&found[..], [one] if one.message.starts_with("PersistentVolume belongs")));
    }

    #[test]
    fn with_volumes_an_app_waits_for_its_site_unless_its_user_says_otherwise() {
        let mode = |field: &str, value: Value| {
            let claim = json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "data"}});
            let mut spec = json!({"source": {"manifests": [claim]}});
            spec[field] = value;
            let spec: ApplicationSpec = serde_json::from_value(spec).unwrap();
            let resolved = validate(&spec, "shop", &Definitions::default(), &defaults());
            resolved.unwrap().0.failover_mode
        };
        let (never, prompt) = (FailoverMode::Never, FailoverMode::Prompt);
        assert_eq!(mode("failover", json!({"detectAfter": "5s"})), never);
        assert_eq!(mode("failover", json!({"mode": "prompt"})), prompt);
        assert_eq!(mode("migration", json!({"enabled": false})), never);
        assert_eq!(mode("migration", json!({"enabled": true})), prompt);
    }

    #[test]
    fn an_exclusive_application_moves_after_its_old_copy_and_has_only_kinds_that_can_stop() {
        let with = |manifest: Value, migration: Value| {
            let spec = json!({"source": {"manifests": [manifest]}, "migration": migration,
                "failover": {"mode": "exclusive"}});
            let spec: ApplicationSpec = serde_json::from_value(spec).unwrap();
            validate(&spec, "shop", &Definitions::default(), &defaults())
        };
        let (policy, _) = with(manifest("a"), json!({})).unwrap();
        assert_eq!(policy.migration_strategy, MigrationStrategy::Recreate);
        assert_eq!(policy.failover_mode, FailoverMode::Exclusive);
        let wrong = |manifest: Value, migration: Value| {
            let errors = with(manifest, migration).unwrap_err();
            errors
                .into_iter()
                .map(|error| error.path)
                .collect::<Vec<_>>()
        };
        let surge = wrong(manifest("a"), json!({"strategy": "surge"}));
        assert_eq!(surge, ["spec.migration.strategy"]);
        let of = |api: &str, kind: &str| json!({"apiVersion": api, "kind": kind, "metadata": {"name": "a"}, "spec": {"minReplicas": 0}});
        for (api, kind) in [
            ("postgresql.cnpg.io/v1", "Cluster"),
            ("autoscaling/v2", "HorizontalPodAutoscaler"),
        ] {
            assert_eq!(
                wrong(of(api, kind), json!({})),
                ["spec.source.manifests[0]"]
            );
        }
        assert!(with(of("networking.k8s.io/v1", "Ingress"), json!({})).is_ok());
    }

    #[test]
    fn every_error_is_found_with_its_path() {
        let found = errors(json!({
            "source": {"manifests": [
                manifest("a"), manifest("a"), {"kind": "ConfigMap"}, 7,
                {"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "n"}},
                {"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "s", "namespace": "other"}}
            ]},
            "placement": {
                "require": ["country in (DE", "carbn < 4"],
                "home": ["dresden", "Elbe Cloud"],
                "weights": {"carbon": -1.0, "prize": 1.0},
                "stickiness": 7.0,
                "maxMetricAge": "soon"
            },
            "failover": {"detectAfter": "1s"}
        }));
        let paths: BTreeSet<&str> = found.iter().map(|error| error.path.as_str()).collect();
        for path in [
            "spec.source.manifests[1]",
            "spec.source.manifests[2].apiVersion",
            "spec.source.manifests[2].metadata.name",
            "spec.source.manifests[3]",
            "spec.source.manifests[4]",
            "spec.source.manifests[5].metadata.namespace",
            "spec.placement.require[0]",
            "spec.placement.require[1]",
            "spec.placement.home[1]",
            "spec.placement.weights.carbon",
            "spec.placement.weights.prize",
            "spec.placement.stickiness",
            "spec.placement.maxMetricAge",
            "spec.failover.detectAfter",
        ] {
            assert!(paths.contains(path), "{path} in {found:#?}");
        }
    }

    #[test]
    fn another_namespace_is_one_error_for_all_manifests() {
        let within = |namespace: &str, name: &str| json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name, "namespace": namespace}});
        let manifests: Vec<Value> = (0..28)
            .map(|n| within("bakery", &format!("a{n}")))
            .collect();
        let found = errors(json!({"source": {"manifests": manifests}}));
        assert_eq!(found.len(), 1, "{found:#?}");
        assert_eq!(found[0].path, "spec.source.manifests[0].metadata.namespace");
        assert!(
            found[0].message.contains("27 other manifests"),
            "{found:#?}"
        );
        let found = errors(json!({"source": {"manifests": [within("shop", "a")]}}));
        assert_eq!(found, []);
    }

    #[test]
    fn names_that_kubernetes_would_refuse_are_refused() {
        let named = |api: &str, name: Value| {
            let manifest = json!({"apiVersion": api, "kind": "Any", "metadata": {"name": name}});
            errors(json!({"source": {"manifests": [manifest]}}))
        };
        let rbac = "rbac.authorization.k8s.io/v1";
        for (api, name) in [("v1", "a.b-c.9"), (rbac, "system:Node")] {
            assert_eq!(named(api, name.into()), [], "{name}");
        }
        for (api, name) in [
            ("v1", json!("Settings")),
            ("v1", json!("a\u{1b}[31m")),
            ("v1", json!("a..b")),
            ("v1", json!("-a")),
            ("v1", json!("a".repeat(254))),
            ("v1", json!(5)),
            (rbac, json!("a/b")),
            (rbac, json!("..")),
        ] {
            let found = named(api, name.clone());
            assert_eq!(found.len(), 1, "{name}: {found:?}");
            assert_eq!(found[0].path, "spec.source.manifests[0].metadata.name");
        }
    }

    #[test]
    fn the_list_of_errors_and_of_constraints_is_bounded() {
        let found = errors(json!({"source": {"manifests": vec![json!({}); 20_000]}}));
        assert_eq!(found.len(), ERRORS_MAX + 1);
        assert!(
            found[ERRORS_MAX].message.contains("59981 more"),
            "{found:?}"
        );
        let found = errors(json!({
            "source": {"manifests": [manifest("a")]},
            "placement": {"require": vec!["carbon < 5"; REQUIRE_MAX + 1]},
        }));
        assert_eq!(found.len(), 1, "{found:?}");
        assert!(found[0].message.contains("not 101"), "{found:?}");
        let found = errors(json!({
            "source": {"manifests": [manifest("a")]},
            "placement": {"home": vec!["dresden"; HOME_MAX + 1]},
        }));
        assert_eq!(found.len(), 1, "{found:?}");
        assert!(found[0].message.contains("not 21"), "{found:?}");
    }
}
