//! Stops all pods of a suspended namespace. The next apply of each application starts them again.

use krake_driver::BackendError;
use krake_model::Viewed as _;
use krake_model::keys::CLOSING_LABEL;
use krake_workload::jobs::JobKind;
use krake_workload::list;
use kube::api::{DeleteParams, ListParams, Patch, PatchParams};
use serde_json::{Value, json};

use super::if_shown;
use crate::backend::{Inner, MANAGER};
use crate::cluster::{call_unless, write};
use crate::leases;
use crate::movers::pods::has_ended;

const QUOTA: (&str, &str) = ("v1", "ResourceQuota");
/// The quota that keeps operators and leftover controllers from starting pods.
const NAME: &str = "krake-suspended";

impl Inner {
    pub(super) fn has_pods_in(&self, place: &str) -> bool {
        let prefix = format!("{place}/");
        let has = self.capacity().with_addresses(|pods, _| {
            (pods.range(prefix.clone()..).next()).is_some_and(|(key, _)| key.starts_with(&prefix))
        });
        has == Some(true)
    }

    pub(super) async fn suspend(&self, place: &str) -> Result<(), BackendError> {
        let mut ledgers = Vec::from_iter(self.known.lock().values().map(|it| it.ledger.clone()));
        ledgers.retain(|ledger| ledger.namespace == place);
        for ledger in &ledgers {
            leases::stop(&self.cluster, ledger.uid, place, &ledger.objects).await?;
            leases::skip_runs(&self.cluster, (ledger.uid, place), &ledger.objects).await?;
        }
        let quota = json!({"apiVersion": QUOTA.0, "kind": QUOTA.1,
            "metadata": {"name": NAME, "labels": {CLOSING_LABEL: "true"}},
            "spec": {"hard": {"pods": "0"}}});
        let written = async {
            let (api, params) = (
                self.api_of(QUOTA, Some(place)).await?,
                PatchParams::apply(MANAGER),
            );
            write(
                NAME,
                api.patch(NAME, &params.force(), &Patch::Apply(&quota)),
            )
            .await
            .map(drop)
        };
        if_shown(written.await)?;
        // A suspended Job ends its pods itself, and then counts no failure for them.
        let is_suspended = |owner: &Value| {
            let mut objects = ledgers.iter().flat_map(|ledger| &ledger.objects);
            objects.any(|it| {
                it.has_kind(JobKind::Job) && owner["kind"] == *it.kind && owner["name"] == *it.name
            })
        };
        let api = self.core("Pod", Some(place)).await?;
        for pod in self
            .values(("v1", "Pod"), Some(place), &ListParams::default())
            .await?
        {
            let owners = list(&pod["metadata"], "ownerReferences");
            if !has_ended(&pod) && !pod.view().is_deleted() && !owners.iter().any(is_suspended) {
                let params = DeleteParams::default();
                call_unless(
                    404,
                    "stopping a pod",
                    api.delete(pod.view().name(), &params),
                )
                .await?;
            }
        }
        Ok(())
    }

    pub(super) async fn end_suspension(&self, place: &str) -> Result<(), BackendError> {
        let removed = async {
            let api = self.api_of(QUOTA, Some(place)).await?;
            call_unless(404, NAME, api.delete(NAME, &DeleteParams::background()))
                .await
                .map(drop)
        };
        if_shown(removed.await)
    }
}
