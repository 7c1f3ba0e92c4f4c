//! Finds the cluster's guard by its Lease.

use krake_driver::{BackendError, Code};
use krake_model::Viewed as _;
use krake_model::keys::{GUARD_PLACE, NAMESPACE_LABEL};
use krake_workload::pods::spec_in;
use serde_json::{Value, json};

use super::Inner;
use crate::cluster::call;
use crate::leases::{GUARD, GUARD_SILENCE, SYSTEM, guard_api, own_namespace};

/// OpenShift sets this on the projects that users have requested.
const REQUESTER: &str = "openshift.io/requester";

fn renewal(lease: &Value) -> Option<jiff::Timestamp> {
    lease["spec"]["renewTime"].as_str()?.parse().ok()
}

impl Inner {
    async fn guard_lease_in(&self, namespace: &str) -> Result<Value, BackendError> {
        let api = guard_api(&self.cluster, namespace).await?;
        Ok(json!(
            call("looking for the guard", api.get_opt(GUARD)).await?
        ))
    }

    /// The guard's newest Lease, or null. Outside `kube-system`, a Lease counts only in a namespace
    /// that no user has got: it decides which image reads the volumes of all applications.
    async fn guard_lease(&self) -> Result<Value, BackendError> {
        let chosen = self.moving.lock().policy.guard_namespace.clone();
        let is_chosen = chosen.is_some();
        let places = match chosen {
            Some(place) => vec![place],
            None => Vec::from_iter(own_namespace().await.into_iter().chain([GUARD.to_owned()])),
        };
        let mut newest = self.guard_lease_in(SYSTEM).await;
        for place in places {
            let lease = match self.guard_lease_in(&place).await {
                Err(error) if !error.code.is_temporary() => continue,
                lease => lease?,
            };
            if renewal(&lease) > newest.as_ref().ok().and_then(renewal) {
                let namespace = json!(self.read_namespace(&place).await?);
                let of_user = namespace.view().label(NAMESPACE_LABEL).is_some()
                    || !is_chosen && namespace.view().has(REQUESTER);
                if !of_user && !namespace.is_null() {
                    newest = Ok(lease);
                }
            }
        }
        newest
    }

    /// The image of the guard, if it has the mover. The Lease says which Deployment is the guard's,
    /// because any user of the cluster can create one of that name.
    pub(super) async fn guard_image(&self) -> Result<Option<String>, BackendError> {
        let lease = self.guard_lease().await?;
        let Some(place) = lease.view().annotation(GUARD_PLACE) else {
            return Ok(None);
        };
        let api = self.api_of(("apps/v1", "Deployment"), Some(place)).await?;
        let guard = json!(call("looking for the guard's image", api.get_opt(GUARD)).await?);
        let image = spec_in(&guard).and_then(|(_, pod)| pod["containers"][0]["image"].as_str());
        Ok(image.map(str::to_owned))
    }

    /// Checks that a guard watches the cluster. Without one, nothing stops the pods of an exclusive
    /// application when its node fails.
    pub(super) async fn require_guard(&self) -> Result<(), BackendError> {
        let (renewed, now) = (renewal(&self.guard_lease().await?), jiff::Timestamp::now());
        let why = match renewed {
            Some(at) if now.duration_since(at).unsigned_abs() < GUARD_SILENCE => return Ok(()),
            Some(at) => format!("the guard of its cluster has been silent since {at:.0}"),
            None => "its cluster has no guard".to_owned(),
        };
        Err(BackendError::new(
            Code::Busy,
            format!(
                "{why}, which applications with `failover.mode: exclusive` need: see examples/guard.yaml"
            ),
        ))
    }
}
