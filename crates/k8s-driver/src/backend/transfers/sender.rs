//! The sending side of a transfer.

use std::collections::BTreeMap;

use krake_driver::BackendError;
use krake_model::command::Action;
use krake_model::keys::ARRIVED;
use krake_model::transfer::{Alarm, Shape, Stage, TransferReport};
use krake_model::{Timestamp, Viewed as _};
use krake_mover::control::{DATA_PORT, Order, PAUSE_PORT, Proof, Status, Task};
use kube::api::ObjectMeta;
use serde::Deserialize as _;
use serde_json::Value;

use super::round::Round;
use crate::backend::instances::labelled;
use crate::movers::pods::address_of;
use crate::movers::report::Answer;
use crate::movers::snapshots::Class;
use crate::movers::volumes::{
    first_user, has_restarted, is_exclusive, of_custom_kind, shapes, source_of, starts, users,
    writers,
};
use crate::movers::{MANUAL, busy, refused, report, sidecar};

/// The volumes of an application, and what keeps the stage from being done.
type Survey = (BTreeMap<String, Shape>, Option<BackendError>);

/// What the senders of a transfer read.
enum Source<'a> {
    /// The claims themselves.
    Volumes { pauses: bool },
    /// Clones of the only claim.
    Snapshots(Class, &'a Value),
    /// Nothing, until the application has stopped.
    Later,
}

impl Source<'_> {
    /// The least time between two snapshots, if there is one.
    fn spacing(&self) -> Option<std::time::Duration> {
        match self {
            Self::Snapshots(class, _) => Some(class.spacing).filter(|one| !one.is_zero()),
            _ => None,
        }
    }
}

impl Round<'_> {
    pub(super) async fn send(&self) -> Result<TransferReport, BackendError> {
        let (order, transfer) = (self.order, &self.order.transfer);
        let (volumes, mut obstacle) = match self.survey().await {
            Err(error) if !error.code.is_temporary() => {
                // They would go on with their last order.
                self.stop_sending().await?;
                return Err(error);
            }
            survey => survey?,
        };
        let mut pods = users(&self.pods, |claim| {
            volumes.contains_key(claim) || transfer.volumes.contains_key(claim)
        });
        let mut task = report::task(transfer, !pods.is_empty());
        if let Some(pod) = pods.first().filter(|_| transfer.stage == Stage::Final) {
            let name = pod.view().name();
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
        let usable = Vec::from_iter(
            self.claims
                .iter()
                .filter(|one| volumes.contains_key(one.view().name()) && !one.view().is_deleted()),
        );
        let (source, fallback) = self
            .source(&usable, volumes.len(), !pods.is_empty())
            .await?;
        let doubt = self.doubt(&usable);
        let held = doubt.as_ref().filter(|doubt| !transfer.accepts(doubt));
        let refreshes = task == Task::Refresh;
        let proof = match held {
            Some(_) if refreshes || task == Task::Precopy => Some(Proof::Pending),
            _ => order.captured_at.map(|_| Proof::Given),
        };
        if let Some(doubt) = held {
            task = Task::Wait;
            obstacle = self.obstacle_of(doubt).or(obstacle);
        }
        let pauses = matches!(source, Source::Volumes { pauses: true });
        pods.retain(|pod| transfer.refresh.is_some() && !writers(&pod["spec"], &[]).is_empty());
        if !transfer.volumes.is_empty() {
            self.open_network(if pauses { &pods } else { &[] }).await;
        }
        let order_of = |part: &str| Order {
            proof: transfer.refresh.and(proof),
            ..self.sender_order(part, task, &usable, &pods)
        };
        let spacing = source.spacing();
        let answers = match source {
            Source::Snapshots(class, claim) if refreshes => {
                vec![
                    self.refresh(&class, claim, order_of(claim.view().name()))
                        .await,
                ]
            }
            Source::Volumes { .. } => {
                self.drop_snapshots().await?;
                let answers = self.read_volumes(&usable, pauses.then_some(&pods), order_of);
                answers.await.unwrap_or_else(|error| {
                    obstacle = Some(error);
                    Vec::new()
                })
            }
            Source::Snapshots(..) | Source::Later => {
                self.stop_sending().await?;
                vec![Ok(Some(Status {
                    is_done: transfer.stage == Stage::Precopy,
                    guards: true,
                    ..Status::default()
                }))]
            }
        };
        let mut report = report::sum(&transfer.id, &answers, obstacle);
        if transfer.stage == Stage::Standby && pauses {
            let has_answers = answers.iter().all(Result::is_ok);
            self.report_pauses(&mut report, &pods, has_answers, fallback)
                .await?;
        }
        report.spacing_millis = spacing.map(|one| one.as_millis() as u64);
        (report.volumes, report.doubt) = (volumes, doubt);
        Ok(report)
    }

    /// Requests the sidecars of a standby that pauses its pods, and reports missing ones.
    /// `fallback` says why it takes no snapshots.
    async fn report_pauses(
        &self,
        report: &mut TransferReport,
        pods: &[&Value],
        has_answers: bool,
        fallback: Option<String>,
    ) -> Result<(), BackendError> {
        self.ask_for_sidecars();
        self.inner.look_at_sidecars(self.order.workload.uid).await;
        if let Some(problem) = report.problem.as_mut().filter(|_| has_answers) {
            problem.message.extend(self.lacking_sidecar(pods).await?);
        }
        // A rollout adds no sidecar before a mover has proven its image.
        let awaits_rollout = pods.iter().any(|pod| sidecar::of(pod).is_none())
            && self
                .remembered(|one| one.proven_image.as_ref().map(drop))
                .is_some();
        let next = match awaits_rollout {
            true => {
                ". The pods get the sidecar for that with their next rollout, such as `kubectl rollout restart`"
            }
            false => "",
        };
        report.fallback =
            fallback.map(|why| format!("refreshes pause its pods, because {why}{next}"));
        if let Some((problem, fallback)) = report.problem.as_mut().zip(report.fallback.as_ref()) {
            problem.message = format!("{}; {fallback}", problem.message);
        }
        Ok(())
    }

    /// The order for the sender of a part. `pods` are those that write the claims of a standby.
    fn sender_order(&self, part: &str, task: Task, claims: &[&Value], pods: &[&Value]) -> Order {
        let (order, transfer) = (self.order, &self.order.transfer);
        let arrivals = claims
            .iter()
            .map(|claim| &claim["metadata"]["annotations"][ARRIVED]);
        let arrived_at = arrivals
            .filter_map(|at| Timestamp::deserialize(at).ok())
            .max();
        let alarm = transfer.alarm.clone().filter(Alarm::is_emptied);
        Order {
            receiver: order.doors.get(part).copied(),
            captured_at: transfer
                .refresh
                .and(order.captured_at)
                .filter(|_| transfer.succeeds.is_none()),
            starts: transfer.refresh.map(|_| starts(pods)),
            arrived_at,
            succeeds: (transfer.succeeds.clone())
                .filter(|left| alarm.is_some() || has_restarted(pods, left, arrived_at)),
            alarm,
            ..self.order_for(part, task)
        }
    }

    /// The end of a problem's message, if one of these pods cannot be paused.
    async fn lacking_sidecar(&self, pods: &[&Value]) -> Result<Option<String>, BackendError> {
        let Some(pod) = pods.iter().find(|pod| sidecar::of(pod).is_none()) else {
            return Ok(None);
        };
        let ledger = self.inner.ledger_of(self.order.workload.uid).await?;
        let why = ledger.and_then(|ledger| self.inner.why_no_sidecar(&ledger));
        let usual = format!("pod `{}` has no sidecar to pause it", pod.view().name());
        let why = why.map_or(usual, |why| why.message);
        Ok(Some(format!("; {why}: see {MANUAL}")))
    }

    /// What the senders read now, and why snapshots do not work where they should. `claims` are the
    /// usable ones of so many volumes.
    async fn source<'a>(
        &self,
        claims: &[&'a Value],
        volumes: usize,
        is_mounted: bool,
    ) -> Result<(Source<'a>, Option<String>), BackendError> {
        let transfer = &self.order.transfer;
        let class = match transfer.refresh {
            Some(_) => self.inner.snapshot_class().await?,
            None => None,
        };
        let mut fallback = None;
        let snapshots = match (class, claims) {
            (Some(Ok(class)), [claim]) if volumes == 1 && class.serves(claim) => {
                fallback = self.why_no_snapshots(&class, claim).await?;
                fallback.clone().map_or(Ok((class, *claim)), Err)
            }
            _ if volumes > 1 => Err("snapshots need an application with one volume".to_owned()),
            (Some(Ok(class)), _) => Err(format!(
                "the snapshot class `{}` is for other storage",
                class.name
            )),
            (Some(Err(why)), _) => Err(why),
            (None, _) => Err("the site's operator has set no `snapshot_class`".to_owned()),
        };
        let once = claims
            .iter()
            .find(|one| transfer.is_cold || is_exclusive(one));
        let pauses = snapshots.is_err() && once.is_none();
        if transfer.refresh.is_some() && !claims.is_empty() {
            self.remembered(|one| {
                one.falls_back = fallback.is_some();
                one.pauses.replace(pauses)
            });
        }
        let once =
            once.map(|claim| format!("claim `{}` cannot be mounted twice", claim.view().name()));
        let why = match (transfer.stage, snapshots, once) {
            (Stage::Standby | Stage::Fencing, Ok((class, claim)), _) => {
                return Ok((Source::Snapshots(class, claim), None));
            }
            (Stage::Standby | Stage::Fencing, Err(why), Some(once)) => {
                format!("no standby is possible: {once}, and {why}; see {MANUAL}")
            }
            (Stage::Precopy, _, Some(once)) if !transfer.is_cold => {
                format!(
                    "{once}; `spec.migration.copyAfterStop: true` copies it while the application is stopped"
                )
            }
            (stage, _, Some(_)) if stage == Stage::Precopy || is_mounted => {
                return Ok((Source::Later, None));
            }
            _ => return Ok((Source::Volumes { pauses }, fallback)),
        };
        self.stop_sending().await?;
        Err(refused(why))
    }

    /// Runs senders on the claims themselves. `paused` are the pods that a capture has to pause, if
    /// it may.
    async fn read_volumes(
        &self,
        claims: &[&Value],
        paused: Option<&Vec<&Value>>,
        order_of: impl Fn(&str) -> Order,
    ) -> Result<Vec<Answer>, BackendError> {
        let parts = self.run_movers(claims, None).await?;
        let order_of = |part: &str| {
            let mut own = order_of(part);
            if let Some((_, others)) = parts.split_first().filter(|(first, _)| first.0 == part) {
                let others = others
                    .iter()
                    .map(|(_, pod)| address_of((*pod.as_ref().ok()?)?, DATA_PORT));
                own.followers = others.collect();
                // A pod without the sidecar is listed too, so that no pause succeeds without it.
                let pods = paused.into_iter().flatten();
                own.sidecars = pods.filter_map(|pod| address_of(pod, PAUSE_PORT)).collect();
                own.skips_captures = paused.is_none();
                own.pause_token.clone_from(&self.order.workload.pause_token);
            }
            own
        };
        Ok(self.ask_all(&parts, order_of).await)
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
            .filter(|one| one.view().is_deleted())
            .map(|it| it.view().name())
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
            let (root, name) = (self.inner.root_of(&metadata).await?, pod.view().name());
            match root.map(|(uid, _)| uid).or_else(|| labelled(&metadata)) {
                _ if pod.view().is_deleted() => {}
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
