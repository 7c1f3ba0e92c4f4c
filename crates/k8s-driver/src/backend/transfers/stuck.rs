//! Explains why the old copy does not end, while a transfer waits for that.

use std::time::{Duration, Instant};

use krake_model::{Timestamp, Viewed as _};
use krake_workload::list;
use kube::api::{ListParams, ObjectMeta};
use serde::Deserialize as _;
use serde_json::Value;

use super::{PODS, seconds_since};
use crate::backend::Inner;
use crate::backend::instances::labelled;
use crate::backend::removal::STUCK_AFTER;
use crate::ledger::Ledger;
use crate::movers::pods::is_mover;

/// Most pods have ended after this time, and need no explanation.
const USUAL_TIME: Duration = Duration::from_secs(2);
/// So many seconds after its grace period, a pod is stuck even if its Kubernetes node is ready.
const OVERDUE_SECONDS: i64 = 10;

impl Inner {
    /// Names a pod that does not end, the end of the wait, and how to shorten that safely. `begun`
    /// is when the removal began.
    pub(in crate::backend) async fn stuck_pod(
        &self,
        ledger: &Ledger,
        begun: Instant,
    ) -> Option<String> {
        if begun.elapsed() < USUAL_TIME || !self.moving.lock().awaits_removal(ledger.uid) {
            return None;
        }
        let place = &ledger.namespace;
        let pods = self
            .values(PODS, Some(place), &ListParams::default())
            .await
            .ok()?;
        for pod in &pods {
            let node = pod["spec"]["nodeName"].as_str();
            let Some(node) = node.filter(|_| pod.view().is_deleted() && !is_mover(pod)) else {
                continue;
            };
            let metadata = ObjectMeta::deserialize(&pod["metadata"]).ok()?;
            let root = self.root_of(&metadata).await.ok()?.map(|(uid, _)| uid);
            let state = if root.or_else(|| labelled(&metadata)) != Some(ledger.uid) {
                continue;
            } else if self.is_down(node).await {
                "is not ready"
            } else if seconds_since(pod, "deletionTimestamp") > Some(OVERDUE_SECONDS) {
                "does not confirm its end"
            } else {
                continue;
            };
            let grace = pod["spec"]["terminationGracePeriodSeconds"]
                .as_u64()
                .unwrap_or(0);
            let wait = STUCK_AFTER + Duration::from_secs(grace);
            let now = Timestamp::from_millis(jiff::Timestamp::now().as_millisecond());
            let end = now.plus_millis(wait.as_millis() as i64 - begun.elapsed().as_millis() as i64);
            let name = pod.view().name();
            return Some(format!(
                "pod `{name}`, which may still write: its Kubernetes node `{node}` {state}. The wait ends at about {}. To shorten it, the site's operator makes sure that this node is powered off, and runs `kubectl delete pod {name} -n {place} --force --grace-period=0` in that cluster",
                end.to_seconds_string()
            ));
        }
        None
    }

    async fn is_down(&self, node: &str) -> bool {
        let params = ListParams::default().fields(&format!("metadata.name={node}"));
        let is_ready = |one: &Value| one["type"] == "Ready" && one["status"] == "True";
        let found = self.values(("v1", "Node"), None, &params).await;
        found.is_ok_and(|all| {
            !all.iter()
                .flat_map(|one| list(&one["status"], "conditions"))
                .any(is_ready)
        })
    }
}
