//! Checks a workload against the ResourceQuotas that the site's operator has put in its namespace.

use std::collections::BTreeMap;
use std::sync::Arc;

use krake_driver::{BackendError, Code, Workload};
use krake_workload::list;
use krake_workload::pods::pods_of;
use krake_workload::requests::{CPU, PODS, Requests, amounts};
use krake_workload::scalers::scalers_of;
use kube::ResourceExt as _;
use serde_json::{Value, json};

use super::Inner;
use super::classes::claims_of;
use crate::fit::shown;
use crate::kubevirt::launcher;

/// Amounts by the keys of a quota, as [`key_of`] writes them.
type Taken = BTreeMap<String, u64>;

/// One spelling for the keys that mean the same.
fn key_of(key: &str) -> &str {
    let key = key.strip_prefix("count/").unwrap_or(key);
    key.strip_prefix("requests.").unwrap_or(key)
}

/// Reads an amount of a quota, in the unit of [`Requests`].
fn amount(key: &str, quantity: &Value) -> u64 {
    let name = key.strip_prefix("limits.").unwrap_or(key);
    amounts(Some(&json!({name: quantity}))).into_values().sum()
}

/// A pod's spec with the limits in place of the requests.
fn at_limits(spec: &Value) -> Value {
    let limits = |one: &Value| json!({"restartPolicy": one["restartPolicy"], "resources": {"limits": one["resources"]["limits"]}});
    let mut at_limits = limits(spec);
    for key in ["containers", "initContainers"] {
        at_limits[key] = list(spec, key).iter().map(limits).collect();
    }
    at_limits
}

/// Adds what objects take for as long as they exist. Jobs can wait for their share.
fn add(taken: &mut Taken, manifests: &[Value]) {
    let mut take = |key: String, amount: u64| {
        let sum = taken.entry(key).or_default();
        *sum = sum.saturating_add(amount);
    };
    for manifest in manifests {
        let kind = manifest["kind"].as_str().unwrap_or_default();
        let launcher = launcher(manifest);
        let pods = pods_of(launcher.as_ref().unwrap_or(manifest))
            .ok()
            .flatten();
        let least = scalers_of(manifest, manifests).map(|scaler| scaler.least);
        let count = least.fold(pods.as_ref().map_or(1, |pods| pods.count), u64::max);
        if matches!(kind, "Job" | "CronJob") {
            continue;
        }
        if let Some(spec) = pods.map(|pods| &pods.template["spec"]) {
            for (name, one) in Requests::of(spec, &Value::Null).amounts {
                take(name.to_string(), one.saturating_mul(count));
            }
            for (name, one) in Requests::of(&at_limits(spec), &Value::Null).amounts {
                take(format!("limits.{name}"), one.saturating_mul(count));
            }
        }
        for (_, claim) in claims_of(manifest) {
            let size = amount("storage", &claim["resources"]["requests"]["storage"]);
            take("storage".to_owned(), size.saturating_mul(count));
            take("persistentvolumeclaims".to_owned(), count);
        }
        if matches!(kind, "ConfigMap" | "Secret" | "Service") {
            take(format!("{}s", kind.to_lowercase()), 1);
        }
        if manifest["spec"]["type"] == "LoadBalancer" {
            take("services.loadbalancers".to_owned(), 1);
        }
    }
}

impl Inner {
    /// Notes the quotas of a namespace. Those with scopes are left to the probes.
    pub(super) async fn read_quotas(&self, namespace: &str) {
        // A request for a kind that the cluster lacks would read all of its kinds again.
        if self.cluster.known("v1", "ResourceQuota").is_none() {
            return;
        }
        let mut quotas = self
            .list_all("v1", "ResourceQuota", Some(namespace))
            .await
            .unwrap_or_default();
        quotas.retain(|quota| {
            ["scopes", "scopeSelector"]
                .iter()
                .all(|key| quota.data["spec"][key].is_null())
        });
        let known = &mut self.probed.lock().quotas;
        match quotas.is_empty() {
            true => known.remove(namespace),
            false => known.insert(namespace.to_owned(), quotas),
        };
    }

    /// Refuses a new copy that exceeds a quota, together with those that are about to start.
    pub(super) fn check_quotas(
        &self,
        workload: &Workload,
        promised: &[Arc<Workload>],
    ) -> Result<(), BackendError> {
        let namespace = self.place_of(workload);
        let is_new = |workload: &Workload| !self.known.lock().contains_key(&workload.uid);
        let quotas = self.probed.lock().quotas.get(&namespace).cloned();
        let Some(quotas) = quotas.filter(|_| is_new(workload)) else {
            return Ok(());
        };
        let (mut own, mut others) = (Taken::new(), Taken::new());
        add(&mut own, &self.admitted(workload));
        // Claims that are here count as used already, and the copy may get them back.
        let mut bound = self.capacity().volumes(&namespace).into_iter();
        if bound.any(|(claim, _)| crate::fit::uses(&workload.components, &claim)) {
            own.retain(|key, _| !["storage", "persistentvolumeclaims"].contains(&key.as_str()));
        }
        for other in promised {
            if other.uid != workload.uid
                && other.app.namespace == workload.app.namespace
                && is_new(other)
            {
                add(&mut others, &self.admitted(other));
            }
        }
        for quota in &quotas {
            for (written, hard) in quota.data["spec"]["hard"].as_object().into_iter().flatten() {
                let key = key_of(written);
                let of = |taken: &Taken| taken.get(key).copied().unwrap_or(0);
                let used =
                    amount(key, &quota.data["status"]["used"][written]).saturating_add(of(&others));
                let left = amount(key, hard).saturating_sub(used);
                if of(&own) > left {
                    let unit = key.strip_prefix("limits.").unwrap_or(key);
                    let [needs, left] = [of(&own), left].map(|one| match unit {
                        CPU | PODS | "memory" | "storage" | "ephemeral-storage" => shown(unit, one),
                        _ => one.to_string(),
                    });
                    let message = format!(
                        "the cluster's ResourceQuota `{}` limits {written}: the application needs {needs}, and the quota has {left} left",
                        quota.name_any()
                    );
                    return Err(BackendError::new(Code::Forbidden, message));
                }
            }
        }
        Ok(())
    }
}
