//! The PodDisruptionBudget of a site that has only a share of the pods.
//!
//! A site cannot ask the others before an eviction. So each one allows as many disruptions as the
//! whole budget does: with a part of that, most sites could never drain a Kubernetes node.

use std::collections::BTreeMap;

use serde_json::Value;

use super::is_divisible;
use crate::needs::kind_of;
use crate::services::{labels_in, matches};
use crate::title;

/// Rewrites a manifest if it is a budget for divided pods. `shares` are those of its site.
pub(super) fn divide(budget: &mut Value, manifests: &[Value], shares: &BTreeMap<String, u32>) {
    // A budget without a selector has no pods.
    if kind_of(budget) != "policy/v1/PodDisruptionBudget" || !budget["spec"]["selector"].is_object()
    {
        return;
    }
    let (mut whole, mut here) = (0_u64, 0_u64);
    for workload in manifests.iter().filter(|manifest| is_divisible(manifest)) {
        let labels = labels_in(&workload["spec"]["template"]["metadata"]["labels"]);
        if matches(&budget["spec"]["selector"], &labels) {
            let pods = workload["spec"]["replicas"].as_u64().unwrap_or(1);
            let share = shares
                .get(&title(workload))
                .map_or(pods, |share| (*share).into());
            (whole, here) = (whole.saturating_add(pods), here.saturating_add(share));
        }
    }
    let elsewhere = whole.saturating_sub(here);
    for (field, without) in [("minAvailable", elsewhere), ("maxUnavailable", 0)] {
        if let Some(pods) = pods_in(&budget["spec"][field], whole).filter(|_| elsewhere > 0) {
            budget["spec"][field] = pods.saturating_sub(without).into();
        }
    }
}

/// The pods that a limit stands for. Kubernetes rounds a percentage up.
fn pods_in(limit: &Value, whole: u64) -> Option<u64> {
    limit.as_u64().or_else(|| {
        let percent: u64 = limit.as_str()?.strip_suffix('%')?.parse().ok()?;
        Some(percent.saturating_mul(whole).div_ceil(100))
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_site_allows_as_many_disruptions_as_the_whole_budget() {
        let deployment = |name: &str| {
            json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": name},
                "spec": {"replicas": 10, "template": {"metadata": {"labels": {"app": name}}}}})
        };
        let manifests = ["web", "api"].map(deployment);
        let shares = ["Deployment/web", "Deployment/api"].map(|title| (title.to_owned(), 4));
        let web = json!({"matchLabels": {"app": "web"}});
        let other = json!({"matchLabels": {"app": "other"}});
        for (selector, field, written, at_site) in [
            (&web, "minAvailable", json!(9), json!(3)),
            (&web, "minAvailable", json!(2), json!(0)),
            (&web, "minAvailable", json!("75%"), json!(2)),
            (&web, "minAvailable", json!("100%"), json!(4)),
            (&web, "maxUnavailable", json!(2), json!(2)),
            (&web, "maxUnavailable", json!("25%"), json!(3)),
            (&json!({}), "minAvailable", json!(19), json!(7)),
            (&other, "minAvailable", json!("50%"), json!("50%")),
        ] {
            let mut budget = json!({"apiVersion": "policy/v1", "kind": "PodDisruptionBudget",
                "spec": {"selector": selector, field: written}});
            divide(&mut budget, &manifests, &BTreeMap::from(shares.clone()));
            assert_eq!(
                budget["spec"],
                json!({"selector": selector, field: at_site})
            );
        }
    }
}
