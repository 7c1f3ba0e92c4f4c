//! The sending side of a transfer.

use std::collections::BTreeMap;

use krake_driver::BackendError;
use krake_model::Timestamp;
use krake_model::command::Action;
use krake_model::transfer::{Shape, Stage, TransferReport};
use krake_mover::control::{DATA_PORT, Order, PAUSE_PORT, Task};
use kube::api::ObjectMeta;
use serde::Deserialize as _;

use super::round::Round;
use crate::backend::instances::labelled;
use crate::movers::pods::address_of;
use crate::movers::volumes::{
    first_user, has_restarted, of_custom_kind, shapes, source_of, starts, users, writers,
};
use crate::movers::{ARRIVED, MANUAL, busy, is_deleted, name_of, refused, report, sidecar};

/// The volumes of an application, and what keeps the stage from being done.
type Survey = (BTreeMap<String, Shape>, Option<BackendError>);

impl Round<'_> {
    pub(super) async fn send(&self) -> Result<TransferReport, BackendError> {
        let (order, transfer) = (self.order, &self.order.transfer);
        let (volumes, mut obstacle) = match self.survey().await {
            Err(error) if !error.code.is_temporary() => {
                // They would go on with their last order.
                self.remove_movers(|_| true).await?;
                return Err(error);
            }
            survey => survey?,
        };
        let mut pods = users(&self.pods, |claim| {
            volumes.contains_key(claim) || transfer.volumes.contains_key(claim)
        });
        let mut task = report::task(transfer, !pods.is_empty());
        if let Some(pod) = pods.first().filter(|_| transfer.stage == Stage::Final) {
            let name = name_of(pod);
            obstacle = Some(busy(format!("pod `{name}` still mounts the volumes")));
        }
        // A capture without one of the volumes would not have every write before its time.
        if task == Task::Refresh && !volumes.keys().eq(transfer.volumes.keys()) {
            task = Task::Wait;
        }
        // A new claim is empty, and the standby may have the only data.
        let replaced = transfer.volumes.iter().find(|(name, old)| {
            transfer.refresh.is_some()
                && !old.id.is_empty()
                && volumes.get(*name).is_some_and(|new| new.id != old.id)
        });
        if let Some((claim, _)) = replaced {
            task = Task::Wait;
            obstacle = Some(busy(format!(
                "a new volume has replaced that of claim `{claim}`. {} goes back to the old data; to give that up, remove `spec.standby` and add it again",
                order.workload.app.command(Action::UseStandby)
            )));
        }
        pods.retain(|pod| transfer.refresh.is_some() && !writers(&pod["spec"], &[]).is_empty());
        if !transfer.volumes.is_empty() {
            self.open_network(&pods).await;
        }
        let usable = Vec::from_iter(
            self.claims
                .iter()
                .filter(|one| volumes.contains_key(name_of(one)) && !is_deleted(one)),
        );
        let parts = self.run_movers(&usable).await.unwrap_or_else(|error| {
            obstacle = Some(error);
            Vec::new()
        });
        let arrived_at = usable
            .iter()
            .filter_map(|claim| {
                Timestamp::deserialize(&claim["metadata"]["annotations"][ARRIVED]).ok()
            })
            .max();
        let order_of = |part: &str| {
            let mut own = Order {
                receiver: order.doors.get(part).copied(),
                alarm: transfer.alarm.clone(),
                starts: transfer.refresh.map(|_| starts(&pods)),
                arrived_at,
                succeeds: transfer.succeeds.clone().filter(|left| {
                    transfer.alarm.is_some() || has_restarted(&pods, left, arrived_at)
                }),
                ..self.order_for(task)
            };
            if let Some((_, others)) = parts.split_first().filter(|(first, _)| first.0 == part) {
                let others = others
                    .iter()
                    .map(|(_, pod)| address_of((*pod.as_ref().ok()?)?, DATA_PORT));
                own.followers = others.collect();
                // A pod without the sidecar is listed too, so that no pause succeeds without it.
                own.sidecars = pods
                    .iter()
                    .filter_map(|pod| address_of(pod, PAUSE_PORT))
                    .collect();
                own.pause_token.clone_from(&order.workload.pause_token);
            }
            own
        };
        let answers = self.ask_all(&parts, order_of).await;
        let mut report = report::sum(&transfer.id, &answers, obstacle);
        if transfer.stage == Stage::Standby {
            self.ask_for_sidecars();
            if let Some(problem) = &mut report.problem
                && answers.iter().all(Result::is_ok)
                && let Some(pod) = pods.iter().find(|pod| sidecar::of(pod).is_none())
            {
                problem.message += &format!(
                    "; pod `{}` has no sidecar to pause it: see {MANUAL}",
                    name_of(pod)
                );
            }
        }
        report.volumes = volumes;
        Ok(report)
    }

    async fn survey(&self) -> Result<Survey, BackendError> {
        let (workload, stage) = (&self.order.workload, self.order.transfer.stage);
        let mut volumes = shapes(self.order, &self.claims)?;
        let mut obstacle = volumes
            .is_empty()
            .then(|| busy("the application has no bound claim at this site"));
        if !matches!(stage, Stage::Standby | Stage::Fencing | Stage::Precopy) {
            return Ok((volumes, obstacle));
        }
        // The claim of a new replica is empty until its pod starts, and must not hold up the
        // others.
        let known = &self.order.transfer.volumes;
        if stage != Stage::Precopy && !known.is_empty() {
            volumes.retain(|name, _| {
                known.contains_key(name) || first_user(&self.pods, name).is_none()
            });
        }
        let is_created = |claim: &str| source_of(&workload.components, claim).is_some();
        let related = self.inner.data_of_operators(workload.uid).await?;
        if let Some(claim) = related.iter().find(|claim| !is_created(claim)) {
            return Err(of_custom_kind(claim));
        }
        for claim in self
            .claims
            .iter()
            .filter(|one| is_deleted(one))
            .map(name_of)
        {
            if is_created(claim) && !users(&self.pods, |one| one == claim).is_empty() {
                // The receiver must not drop a volume that the application still writes.
                let shape = self.order.transfer.volumes.get(claim);
                volumes.extend(shape.map(|shape| (claim.to_owned(), shape.clone())));
                obstacle = Some(busy(format!(
                    "claim `{claim}` is in use but being deleted, so no mover can mount it"
                )));
            }
        }
        for pod in users(&self.pods, |claim| volumes.contains_key(claim)) {
            let metadata = ObjectMeta::deserialize(&pod["metadata"]).unwrap_or_default();
            let (root, name) = (self.inner.root_of(&metadata).await?, name_of(pod));
            match root.map(|(uid, _)| uid).or_else(|| labelled(&metadata)) {
                _ if is_deleted(pod) => {}
                Some(uid) if uid != workload.uid => {
                    return Err(refused(format!(
                        "pod `{name}` of another application mounts the volumes, and would go on writing the old ones; put both into one application"
                    )));
                }
                None if stage == Stage::Precopy => {
                    obstacle = Some(busy(format!(
                        "pod `{name}` mounts the volumes, and would not stop with the application; delete it"
                    )));
                }
                _ => {}
            }
        }
        Ok((volumes, obstacle))
    }
}
