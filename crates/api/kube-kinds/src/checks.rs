//! Checks the names, selectors and resources in an object.

mod jobs;
mod values;

use std::collections::BTreeSet;

use krake_kube_api::types::millis;
use krake_kube_api::{Cause, is_domain_label, is_key, is_word};
use serde_json::{Map, Value};

use crate::object::{field_at, list, name, number, pod_spec_at, selects, text};

/// The longest label of a domain name, in bytes.
const LABEL_MAX: usize = 63;
/// The longest name of a `CronJob`. Its Jobs have 11 more characters.
const CRON_JOB_MAX: usize = 52;
/// The longest key of a `ConfigMap` or `Secret`.
const DATA_KEY_MAX: usize = 253;

/// Returns everything that is wrong in an object.
pub(crate) fn check(kind: &str, object: &Value) -> Vec<Cause> {
    let mut checks = Checks {
        object,
        causes: Vec::new(),
    };
    checks.name(kind);
    if let Some(at) = pod_spec_at(kind) {
        checks.pod(kind, at);
    }
    match kind {
        "Deployment" | "StatefulSet" => {
            checks.workload();
            checks.strategy();
        }
        "ReplicaSet" | "DaemonSet" => checks.workload(),
        "Job" => checks.job(),
        "CronJob" => checks.cron_job(),
        "PodDisruptionBudget" => checks.budget(),
        "HorizontalPodAutoscaler" => checks.autoscaler(),
        "PersistentVolumeClaim" => checks.claim(),
        "Ingress" => checks.ingress(),
        "NetworkPolicy" => checks.selector("/spec/podSelector"),
        "Service" => checks.service(),
        "ConfigMap" | "Secret" => checks.data_keys(),
        _ => {}
    }
    checks.causes
}

struct Checks<'a> {
    object: &'a Value,
    causes: Vec<Cause>,
}

impl<'a> Checks<'a> {
    fn invalid(&mut self, field: impl Into<String>, value: &str, rule: &str) {
        let message = format!("Invalid value: \"{value}\": {rule}");
        self.causes.push(Cause::new(field, message));
    }

    fn at(&self, at: &str) -> &'a Value {
        self.object.pointer(at).unwrap_or(&Value::Null)
    }

    /// Refuses the value at a pointer if there is one, and if it breaks a rule.
    fn refuse_if(&mut self, is_broken: bool, at: &str, rule: &str) {
        match self.at(at) {
            _ if !is_broken => {}
            Value::Null => {}
            Value::String(text) => self.invalid(field_at(at), text, rule),
            Value::Array(_) | Value::Object(_) => {
                let message = format!("Invalid value: {rule}");
                self.causes.push(Cause::new(field_at(at), message));
            }
            other => self.invalid(field_at(at), &other.to_string(), rule),
        }
    }

    /// Requires a value at a pointer under a condition.
    fn require_if(&mut self, is_needed: bool, at: &str, why: &str) {
        if is_needed && self.at(at).is_null() {
            let cause = Cause::new(field_at(at), format!("Required value: {why}"));
            self.causes.push(cause.because("FieldValueRequired"));
        }
    }

    fn one_of(&mut self, at: &str, words: &[&str]) {
        let is_other = !words.contains(&text(self.object, at));
        self.refuse_if(is_other, at, &format!("must be {}", words.join(" or ")));
    }

    /// Checks the number at a pointer, if there is one.
    fn within(&mut self, at: &str, least: i64, most: i64) {
        let (found, rule) = match number(self.object, at) {
            Some(found) if found < least => (found, format!("must be at least {least}")),
            Some(found) if found > most => (found, format!("must be at most {most}")),
            _ => return,
        };
        self.invalid(field_at(at), &found.to_string(), &rule);
    }

    fn entries(&self, at: &str) -> impl Iterator<Item = (&'a String, &'a Value)> + use<'a> {
        let map = self.object.pointer(at).and_then(Value::as_object);
        map.into_iter().flat_map(Map::iter)
    }

    /// Checks that a name is a label of a domain name.
    fn label(&mut self, field: &str, name: &str) {
        if name.is_empty() {
            self.causes.push(Cause::required(field));
        } else if name.len() > LABEL_MAX || !is_domain_label(name) {
            let rule = "must be a lowercase RFC 1123 label: at most 63 letters, digits and `-`, \
                        with a letter or digit at both ends";
            self.invalid(field, name, rule);
        }
    }

    /// Checks the kinds whose names are more limited than those of all others.
    fn name(&mut self, kind: &str) {
        const FIELD: &str = "metadata.name";
        let name = name(self.object);
        match kind {
            "Service" if name.starts_with(|c: char| c.is_ascii_digit()) => {
                self.invalid(FIELD, name, "must start with a letter");
            }
            "Namespace" | "Service" | "StatefulSet" => self.label(FIELD, name),
            "CronJob" if name.len() > CRON_JOB_MAX => {
                self.invalid(FIELD, name, "must have at most 52 characters");
            }
            "Job" if name.len() > LABEL_MAX && self.object["spec"]["manualSelector"] != true => {
                self.invalid(FIELD, name, "must have at most 63 characters");
            }
            _ => {}
        }
    }

    fn labels(&mut self, at: &str, field: &str) {
        for (key, value) in self.entries(at) {
            let value = value.as_str().unwrap_or_default();
            if !is_key(key) {
                self.invalid(field, key, "is not a valid label key");
            }
            if !value.is_empty() && !is_word(value) {
                let rule = "a label value has at most 63 letters, digits, `-`, `_` and `.`, with \
                            a letter or digit at both ends";
                self.invalid(field, value, rule);
            }
        }
    }

    fn selector(&mut self, at: &str) {
        let labels = format!("{at}/matchLabels");
        self.labels(&labels, &field_at(&labels));
        let at = format!("{at}/matchExpressions");
        for (index, term) in list(self.object, &at).iter().enumerate() {
            let field = |name: &str| format!("{}[{index}].{name}", field_at(&at));
            if !is_key(text(term, "/key")) {
                self.invalid(field("key"), text(term, "/key"), "is not a valid label key");
            }
            match (text(term, "/operator"), list(term, "/values")) {
                ("In" | "NotIn", []) => self.causes.push(Cause::required(field("values"))),
                ("In" | "NotIn", _) | ("Exists" | "DoesNotExist", []) => {}
                ("Exists" | "DoesNotExist", _) => {
                    let message = "Forbidden: this operator takes no values";
                    let cause = Cause::new(field("values"), message);
                    self.causes.push(cause.because("FieldValueForbidden"));
                }
                (other, _) => {
                    let rule = "must be In, NotIn, Exists or DoesNotExist";
                    self.invalid(field("operator"), other, rule);
                }
            }
        }
    }

    /// Checks an object that selects the pods of its template.
    fn workload(&mut self) {
        let spec = &self.object["spec"];
        self.within("/spec/replicas", 0, i64::MAX);
        let before = self.causes.len();
        self.selector("/spec/selector");
        let selector = &spec["selector"];
        if selector.is_null() {
            self.causes.push(Cause::required("spec.selector"));
        } else if selector.as_object().is_some_and(Map::is_empty) {
            let message = "Invalid value: an empty selector would select all pods";
            self.causes.push(Cause::new("spec.selector", message));
        } else if self.causes.len() == before
            && !selects(selector, &spec["template"]["metadata"]["labels"])
        {
            let message = "Invalid value: `selector` does not match template `labels`";
            let cause = Cause::new("spec.template.metadata.labels", message);
            self.causes.push(cause);
        }
    }

    /// An apply that changes the strategy leaves the defaults of the old one, which have no owner.
    fn strategy(&mut self) {
        for field in ["strategy", "updateStrategy"] {
            let strategy = &self.object["spec"][field];
            let other = if field == "strategy" {
                "Recreate"
            } else {
                "OnDelete"
            };
            let is_known = strategy["type"] == "RollingUpdate" || strategy["type"] == other;
            let rule = format!("its type must be RollingUpdate or {other}");
            self.refuse_if(!is_known, &format!("/spec/{field}"), &rule);
            if strategy.get("rollingUpdate").is_some() && strategy["type"] != "RollingUpdate" {
                let message = "Forbidden: only the type RollingUpdate has this field; remove it \
                               with `kubectl patch` or `kubectl edit` as you change the type";
                let cause = Cause::new(format!("spec.{field}.rollingUpdate"), message);
                self.causes.push(cause.because("FieldValueForbidden"));
            }
        }
    }

    /// Checks that the items of a list have names that are not yet in `names`, and adds them.
    fn unique_names(&mut self, at: &str, names: &mut BTreeSet<&'a str>) {
        for (index, item) in list(self.object, at).iter().enumerate() {
            let (field, name) = (
                format!("{}[{index}].name", field_at(at)),
                text(item, "/name"),
            );
            self.label(&field, name);
            if !names.insert(name) {
                let cause = Cause::new(field, format!("Duplicate value: \"{name}\""));
                self.causes.push(cause.because("FieldValueDuplicate"));
            }
        }
    }

    fn pod(&mut self, kind: &str, at: &str) {
        let (object, field) = (self.object, field_at(at));
        if let Some(template) = at.strip_suffix("/spec").filter(|at| !at.is_empty()) {
            let labels = format!("{}.labels", field_at(template));
            self.labels(&format!("{template}/metadata/labels"), &labels);
        }
        if list(object, &format!("{at}/containers")).is_empty() {
            self.causes
                .push(Cause::required(format!("{field}.containers")));
        }
        let restarts = text(object, &format!("{at}/restartPolicy"));
        if matches!(kind, "Job" | "CronJob") && !matches!(restarts, "Never" | "OnFailure") {
            let message = "Required value: must be \"OnFailure\" or \"Never\"";
            let cause = Cause::new(format!("{field}.restartPolicy"), message);
            self.causes.push(cause.because("FieldValueRequired"));
        }
        let policies: &[&str] = match kind {
            "Pod" => &["Always", "OnFailure", "Never"],
            "Job" | "CronJob" => &[restarts],
            _ => &["Always"],
        };
        self.one_of(&format!("{at}/restartPolicy"), policies);
        self.within(&format!("{at}/activeDeadlineSeconds"), 1, i32::MAX.into());
        self.resources(&field, object.pointer(at).unwrap_or(&Value::Null));
        let (mut volumes, mut names) = (BTreeSet::new(), BTreeSet::new());
        self.unique_names(&format!("{at}/volumes"), &mut volumes);
        let claims = list(object, "/spec/volumeClaimTemplates");
        volumes.extend(claims.iter().map(name));
        for containers in ["containers", "initContainers"] {
            let at = format!("{at}/{containers}");
            self.unique_names(&at, &mut names);
            for (index, container) in list(object, &at).iter().enumerate() {
                self.container(
                    &format!("{field}.{containers}[{index}]"),
                    container,
                    &volumes,
                );
                self.container_values(&format!("{at}/{index}"));
            }
        }
    }

    fn container(&mut self, field: &str, container: &Value, volumes: &BTreeSet<&str>) {
        if text(container, "/image").is_empty() {
            self.causes.push(Cause::required(format!("{field}.image")));
        }
        self.resources(field, container);
        for (index, mount) in list(container, "/volumeMounts").iter().enumerate() {
            let wanted = text(mount, "/name");
            if !volumes.contains(wanted) {
                let field = format!("{field}.volumeMounts[{index}].name");
                let cause = Cause::new(field, format!("Not found: \"{wanted}\""));
                self.causes.push(cause.because("FieldValueNotFound"));
            }
        }
    }

    /// Checks the requests and limits of a container or a pod.
    fn resources(&mut self, field: &str, owner: &Value) {
        let resources = &owner["resources"];
        for part in ["limits", "requests"] {
            for (name, amount) in resources[part].as_object().into_iter().flatten() {
                let (Some(amount), limit) = (amount.as_str(), &resources["limits"][name]) else {
                    continue;
                };
                let at = format!("{field}.resources.{part}");
                if millis(amount).is_some_and(i128::is_negative) {
                    self.invalid(format!("{at}[{name}]"), amount, "must be at least 0");
                }
                // A Kubernetes node cannot overcommit devices and huge pages.
                let is_exact = name.starts_with("hugepages-")
                    || (name.contains('/') && !name.contains("kubernetes.io/"));
                if is_exact && limit.is_null() {
                    let message =
                        format!("Required value: {name} needs a limit that equals its request");
                    let cause = Cause::new(format!("{field}.resources.limits"), message);
                    self.causes.push(cause.because("FieldValueRequired"));
                }
                let limit = limit.as_str().unwrap_or_default();
                let rule = match millis(amount).zip(millis(limit)) {
                    Some((amount, limit)) if is_exact && amount != limit => "must equal",
                    Some((amount, limit)) if amount > limit => "must be at most",
                    _ => continue,
                };
                self.invalid(at, amount, &format!("{rule} the {name} limit of {limit}"));
            }
        }
    }

    fn service(&mut self) {
        self.labels("/spec/selector", "spec.selector");
        let spec = &self.object["spec"];
        let has_address = spec["type"] != "ExternalName" && spec["clusterIP"] != "None";
        if has_address && list(spec, "/ports").is_empty() {
            self.causes.push(Cause::required("spec.ports"));
        }
        self.service_values();
    }

    /// The keys become the names of files.
    fn data_keys(&mut self) {
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-_.".contains(c);
        for (key, _) in self.entries("/data").chain(self.entries("/binaryData")) {
            let is_name = !matches!(key.as_str(), "" | ".") && !key.starts_with("..");
            if !is_name || key.len() > DATA_KEY_MAX || !key.chars().all(is_allowed) {
                let rule = "a key is a file name of at most 253 letters, digits, `-`, `_` and `.`";
                self.invalid(format!("data[{key}]"), key, rule);
            }
        }
    }
}
