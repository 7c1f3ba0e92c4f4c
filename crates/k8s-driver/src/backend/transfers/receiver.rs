//! The receiving side of a transfer.

use krake_driver::{BackendError, Code, Workload};
use krake_model::command::Action;
use krake_model::keys::{CAPTURED, KEEPING_ANNOTATION, RECEIVED, TRANSFER};
use krake_model::transfer::{Stage, TransferReport};
use krake_model::{Timestamp, Viewed as _};
use krake_mover::control::{FENCE, Order, Status, Task, common_capture};
use krake_workload::data::Claims;
use kube::api::ListParams;
use serde_json::{Value, json};

use super::CLAIMS;
use super::round::{Part, Round};
use crate::backend::Inner;
use crate::movers::claims::{self, Captured, quantity};
use crate::movers::pods::claims_in;
use crate::movers::report::{self, Answer};
use crate::movers::volumes::{bytes_of, source_of, users};
use crate::movers::{MANUAL, busy, named, refused, transfer_of};

impl Inner {
    /// Fails while a workload would use a claim that is still being received.
    pub(in crate::backend) async fn require_complete(
        &self,
        workload: &Workload,
    ) -> Result<(), BackendError> {
        let wanted = Claims::of(&workload.components);
        if !wanted.has_data() {
            return Ok(());
        }
        let (place, params) = (
            self.place_of(workload),
            ListParams::default().labels(TRANSFER),
        );
        let incomplete = match self.values(CLAIMS, Some(&place), &params).await {
            // A project that does not exist yet cannot be read.
            Err(error) if matches!(error.code, Code::Forbidden | Code::Unsupported) => Vec::new(),
            found => found?,
        };
        let mut names = incomplete.iter().map(|it| it.view().name());
        match names.find(|name| wanted.creates(name, "") || wanted.named.contains(*name)) {
            Some(name) => Err(busy(format!(
                "claim `{name}` holds a standby or an incomplete copy, which cannot be used before its transfer has ended"
            ))),
            None => Ok(()),
        }
    }
}

impl Round<'_> {
    pub(super) async fn receive(mut self) -> Result<TransferReport, BackendError> {
        let transfer = &self.order.transfer;
        let mut obstacle = None;
        if !transfer.volumes.is_empty() {
            match self.provide_claims().await {
                Ok(true) => self = Self::read(self.inner, self.order, self.place).await?,
                provided => obstacle = provided.err(),
            }
            self.open_network(&[]).await;
        }
        let own = Vec::from_iter(
            self.claims
                .iter()
                .filter(|one| self.owns(one) && !one.view().is_deleted()),
        );
        let noted = Captured::read(&own);
        // A standby that has a capture already may be the last good copy, wherever it is.
        if noted.is_none() && transfer.stage != Stage::Promoting {
            self.require_own_directories(&own).await?;
        }
        let intact = noted.as_ref().filter(|one| one.is_intact(self.order, &own));
        let mut captured_at = intact.map(|one| one.at);
        let parts = self.run_movers(&own, None).await?;
        let promoted_to = self
            .remembered(|one| one.promoted_to)
            .filter(|at| captured_at == Some(*at));
        let task = match transfer.stage {
            Stage::Promoting => promoted_to.map_or(FENCE, Task::Promote),
            _ if transfer.is_frozen() => FENCE,
            _ => report::task(transfer, false),
        };
        let answers = self.tell(&parts, task, intact).await;
        if let Some(all) = self.statuses(&answers).filter(|_| promoted_to.is_none())
// A capture is chosen only when no receiver can commit another one.
&& (task != FENCE || all.iter().all(|one| one.is_done))
        {
            let is_lost = |at: &Timestamp| {
                intact.is_none() && noted.as_ref().is_some_and(|one| *at <= one.at)
            };
            captured_at = common_capture(&all).filter(|at| !is_lost(at));
            if let Some(at) = captured_at {
                self.note_capture(at, &all, &own).await?;
            }
            match captured_at {
                _ if task != FENCE => {}
                Some(_) if transfer.is_frozen() => {}
                Some(at) => drop(self.remembered(|one| one.promoted_to.replace(at))),
                None => {
                    obstacle = Some(refused(
                        "the standby has no complete capture of all volumes",
                    ))
                }
            }
        }
        let mut report = report::sum(&transfer.id, &answers, obstacle);
        report.is_done &= task != FENCE || transfer.is_frozen();
        report.captured_at = captured_at;
        Ok(report)
    }

    async fn tell(
        &self,
        parts: &[Part<'_>],
        task: Task,
        captured: Option<&Captured>,
    ) -> Vec<Answer> {
        let order_of = |part: &str| {
            let claims = claims_in(self.order, part);
            let own =
                captured.filter(|one| claims.iter().any(|name| one.claims.contains_key(*name)));
            Order {
                captured_at: own.map(|one| one.at),
                ..self.order_for(part, task)
            }
        };
        self.ask_all(parts, order_of).await
    }

    /// The answers, if they say what each volume has.
    fn statuses(&self, answers: &[Answer]) -> Option<Vec<Status>> {
        let all = Vec::from_iter(answers.iter().flatten().flatten().cloned());
        let is_known = |name: &String| all.iter().any(|one| one.captures.contains_key(name));
        (!all.is_empty() && self.order.transfer.volumes.keys().all(is_known)).then_some(all)
    }

    async fn note_capture(
        &self,
        at: Timestamp,
        all: &[Status],
        own: &[&Value],
    ) -> Result<(), BackendError> {
        let having = own.iter().filter(|claim| {
            let mut captures = all
                .iter()
                .filter_map(|one| one.captures.get(claim.view().name()));
            captures.any(|one| [one.committed, one.prepared].contains(&Some(at)))
        });
        let claims = having
            .map(|one| (one.view().name().to_owned(), one["metadata"]["uid"].clone()))
            .collect();
        let text = json!(Captured { at, claims }).to_string();
        for claim in own {
            if claim["metadata"]["annotations"][CAPTURED] != text {
                self.change(
                    CLAIMS,
                    claim,
                    json!({"metadata": {"annotations": {CAPTURED: text}}}),
                )
                .await?;
            }
        }
        Ok(())
    }

    /// Brings the claims in line with the transfer's volumes. Returns whether it has created some.
    async fn provide_claims(&self) -> Result<bool, BackendError> {
        let transfer = &self.order.transfer;
        let mut missing = Vec::new();
        for (name, shape) in &transfer.volumes {
            if named(&self.claims, name).is_none_or(|claim| !self.owns(claim)) {
                missing.push((claims::render(self.order, name, shape)?, &shape.source));
            }
        }
        if !missing.is_empty() {
            let manifests = Vec::from_iter(missing.iter().map(|(claim, _)| claim));
            self.inner.mover_image().await?.map_err(refused)?;
            self.inner
                .check_classes(&self.order.workload, &manifests, self.place)
                .await?;
        }
        self.make_room().await?;
        for (claim, source) in &missing {
            self.create(CLAIMS, claim.clone(), source).await?;
        }
        let may_grow = matches!(transfer.stage, Stage::Standby | Stage::Precopy);
        for claim in &self.claims {
            match transfer.volumes.get(claim.view().name()) {
                _ if !self.owns(claim) => {}
                None => self.inner.discard(CLAIMS, claim).await?,
                Some(shape)
                    if may_grow
                        && shape.bytes > bytes_of(claim)
                        && claim["status"]["phase"] == "Bound" =>
                {
                    let requests = json!({"storage": quantity(shape.bytes)});
                    self.change(
                        CLAIMS,
                        claim,
                        json!({"spec": {"resources": {"requests": requests}}}),
                    )
                    .await?;
                }
                Some(_) => {}
            }
        }
        Ok(!missing.is_empty())
    }

    /// Fails until no other claim or pod is in the way. All kept volumes that the application would
    /// take are set aside, also those that the transfer lacks: their data is older than the rest.
    async fn make_room(&self) -> Result<(), BackendError> {
        let (transfer, workload) = (&self.order.transfer, &self.order.workload);
        if self.inner.known.lock().contains_key(&workload.uid) {
            return Err(busy(
                "an earlier copy of the application is still being removed",
            ));
        }
        let mut kept = Vec::new();
        for claim in self.claims.iter().filter(|claim| !self.owns(claim)) {
            let (name, notes) = (claim.view().name(), &claim["metadata"]["annotations"]);
            let is_kept = notes[KEEPING_ANNOTATION].is_string() && self.inner.has_marked(claim);
            let would_be_taken = is_kept && source_of(&workload.components, name).is_some();
            if !would_be_taken && !transfer.volumes.contains_key(name) {
                continue;
            }
            if claim.view().is_deleted() {
                return Err(busy(format!(
                    "an earlier claim `{name}` is still being removed"
                )));
            } else if transfer_of(claim).is_some() {
                return Err(busy(format!(
                    "claim `{name}` still belongs to another transfer"
                )));
            } else if notes[RECEIVED] == transfer.id {
                return Err(busy(format!("claim `{name}` is complete already")));
            } else if !is_kept {
                return Err(refused(format!(
                    "claim `{name}` exists in {} and is no kept volume; remove it, or choose another site",
                    self.place
                )));
            }
            kept.push(format!("{}/{name}", self.place));
        }
        if let Some(pod) = users(&self.pods, |name| transfer.volumes.contains_key(name)).first() {
            return Err(busy(format!(
                "pod `{}` still mounts a claim of the same name",
                pod.view().name()
            )));
        }
        match kept.is_empty() {
            true => Ok(()),
            false => self.set_aside(&kept).await,
        }
    }

    /// Sets the kept volumes at these locations aside. The next round sees whether they are gone.
    async fn set_aside(&self, locations: &[String]) -> Result<(), BackendError> {
        let mut volumes = self.inner.kept_volumes().await?;
        volumes.retain(|one| locations.contains(&one.location));
        if let Some(volume) = volumes.iter().find(|one| one.bound && !one.can_set_aside) {
            return Err(refused(format!(
                "claim `{}` is a kept volume with older data, and this site cannot set it aside; delete it ({}), or ask the site's operator. The node has to patch persistentvolumes, and the storage has to give each volume a directory of its own: see {MANUAL}",
                volume.keeping.claim,
                volume.keeping.app.command(Action::Volumes)
            )));
        }
        let mut waits = busy("kept volumes of the same names are being set aside");
        for volume in &volumes {
            let changed = match volume.bound {
                true => self.inner.set_aside(volume).await,
                false => self.inner.delete_volume(volume).await,
            };
            match changed {
                Err(error) if error.code == Code::Busy => waits = error,
                changed => changed?,
            }
        }
        Err(waits)
    }
}
