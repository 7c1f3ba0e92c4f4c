//! The operator's limits of devices, against what is assigned and promised. The driver only sees
//! pods, which a CronJob lacks between its runs.

use std::collections::BTreeMap;

use krake_agent::queue::amounts_of;
use krake_driver::Workload;
use krake_model::{AppUid, Resources};
use krake_node_catalog::clock::now;
use krake_workload::pods::all_pods;
use krake_workload::requests::{Amounts, beyond_limit};
use serde_json::Value;

use super::Capacity;
use crate::agent::SiteBackend;

/// For so many milliseconds, the additional pods of a rolling update are no finding.
const SURGE_MS: u64 = 30_000;

/// The devices of as many pods of a workload as `needs` has.
fn devices_of(workload: &Workload, needs: &Resources) -> Amounts {
    let count = |one: &Value| {
        all_pods(one)
            .unwrap_or_default()
            .iter()
            .map(|pods| pods.count)
            .sum::<u64>()
    };
    let mut manifests = Vec::from_iter(
        workload
            .components
            .iter()
            .filter(|one| count(one) > 0)
            .cloned(),
    );
    if manifests.len() > 1 && workload.at_once.is_some() {
        // These take turns, and each is checked then.
        manifests.retain(|one| !krake_workload::jobs::has_end(one));
    }
    let mut all = amounts_of(&Resources::ZERO, &manifests);
    if let [only] = &manifests[..] {
        let pods = count(only);
        for amount in all.values_mut() {
            *amount = amount.saturating_mul(needs.pods.min(pods)).div_ceil(pods);
        }
    }
    all
}

impl Capacity {
    /// What each application has of the devices, or has been promised.
    fn devices_taken(&self, backend: &SiteBackend) -> BTreeMap<AppUid, Amounts> {
        let residents = self.residents(backend).into_iter();
        let mut taken =
            BTreeMap::from_iter(residents.map(|one| (one.workload.uid, one.amounts.clone())));
        let promised = backend.reservations.lock().promised();
        for (workload, needs) in promised {
            let known = taken.entry(workload.uid).or_default();
            for (name, amount) in devices_of(&workload, &needs) {
                let most = known.entry(name).or_default();
                *most = amount.max(*most);
            }
        }
        taken
    }

    /// Why a workload would exceed the limit of a device, if the given applications were gone.
    pub(super) fn device_objection(
        &self,
        backend: &SiteBackend,
        workload: &Workload,
        needs: &Resources,
    ) -> impl Fn(&[AppUid]) -> Option<String> + Send + use<> {
        let mut limits = backend.device_limits.clone();
        let wanted = if limits.is_empty() {
            Amounts::new()
        } else {
            devices_of(workload, needs)
        };
        limits.retain(|name, _| wanted.contains_key(name));
        let mut taken = if limits.is_empty() {
            BTreeMap::new()
        } else {
            self.devices_taken(backend)
        };
        taken.remove(&workload.uid);
        move |gone| {
            limits.iter().find_map(|(name, limit)| {
                let others = taken.iter().filter(|(uid, _)| !gone.contains(uid));
                let left = others
                    .filter_map(|(_, one)| one.get(name).copied())
                    .fold(*limit, u64::saturating_sub);
                beyond_limit(name, wanted[name], left, *limit)
            })
        }
    }

    /// The devices of which applications have more than the limit, and what to do.
    pub(crate) async fn device_findings(&self) -> Vec<(String, String)> {
        let (site, mut found) = (&self.context.federation.site, Vec::new());
        let backends = self.context.backends.iter();
        for backend in backends.filter(|one| !one.device_limits.is_empty()) {
            let mut pods = self.power.pod_times(backend).await.unwrap_or_default();
            pods.retain(|pod| pod.to.is_none() && now().millis_since(pod.from) > SURGE_MS);
            for (name, &limit) in &backend.device_limits {
                let residents = self.residents(backend).into_iter();
                let sum = residents
                    .filter_map(|one| one.amounts.get(name).copied())
                    .fold(0, u64::saturating_add);
                let used = pods.iter().flat_map(|pod| &pod.devices);
                let used = used
                    .filter(|(one, _)| one == name)
                    .map(|(_, count)| *count)
                    .fold(0, u64::saturating_add);
                let help = match sum > limit {
                    true => "they keep running. Raise the limit in `[capacity]`, or move them",
                    false => {
                        "a rolling update or an autoscaler has added pods. Ask their users to end that, or set a ResourceQuota at the cluster"
                    }
                };
                let most = sum.max(used);
                found.extend((most > limit).then(|| {
                    (
                        format!(
                            "applications at {site} have {most} {name}, above its limit of {limit}"
                        ),
                        format!("{help}: `krakectl report --site {site}` names them"),
                    )
                }));
            }
        }
        found
    }
}
