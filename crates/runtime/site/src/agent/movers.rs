//! Carries out the duties of [`krake_agent::transfers`], and reports on them.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use ed25519_dalek::{SigningKey, VerifyingKey};
use krake_agent::transfers::Duty;
use krake_driver::{BackendError, Code, HeldTransfer, Side, TransferOrder, Transfers};
use krake_model::ids::is_dns_label;
use krake_model::transfer::{Problem, Stage, Transfer, TransferReport};
use krake_model::volume::{Keeping, KeptReason, Retention};
use krake_model::{AppKey, AppUid, NodeId};
use krake_node_catalog::clock::now;
use krake_node_catalog::records::{CopyReport, ReportedState};
use krake_traffic::doors;
use parking_lot::Mutex;
use tracing::{debug, info};

use super::SiteBackend;
use super::assignments::Assignments;
use super::context::{Context, part, workload_of};
use super::holder::Holder;
use super::holder::custody::note_grant;
use super::outbox::Outbox;
use super::storage::Storage;

/// How often the movers are asked while the application is down.
const STOPPED_PAUSE: Duration = Duration::from_millis(150);
/// The same during a precopy.
const PAUSE: Duration = Duration::from_secs(1);
/// The same for a standby.
const STANDBY_PAUSE: Duration = Duration::from_secs(2);
/// How often a backend is asked whether it can take part in transfers.
const ABILITY_INTERVAL: Duration = Duration::from_secs(3);
/// At every so many of these times, it is also asked for what is left of transfers.
const SEARCH_ROUNDS: u32 = 20;

/// What a node knows of the transfers at one of its backends.
#[derive(Debug, Default)]
pub(super) struct TransferState {
    /// The transfers of which the backend has something, by id.
    pub(super) held: Mutex<BTreeMap<String, HeldTransfer>>,
    /// When the sender of each sealed one was last asked for its claims.
    asked: Mutex<BTreeMap<String, Instant>>,
    /// Those whose received volumes this process has kept.
    kept: Mutex<BTreeSet<String>>,
    /// Whether the backend takes part in transfers, or why not. `None`: that is not known.
    pub(super) ability: Mutex<Option<Result<(), String>>>,
}

impl TransferState {
    /// Whether it is time to ask the sender of a sealed transfer again.
    pub(super) fn is_due(&self, id: &str) -> bool {
        let mut asked = self.asked.lock();
        asked.retain(|_, at| at.elapsed() < ABILITY_INTERVAL);
        !asked.contains_key(id) && asked.insert(id.to_owned(), Instant::now()).is_none()
    }

    /// Checks that an id is not that of another application's transfer. Backends know only the id.
    async fn check_id(&self, driver: &dyn Transfers, duty: &Duty) -> Result<(), BackendError> {
        let (id, own) = (&duty.transfer.id, &duty.assignment);
        if !self.held.lock().contains_key(id) {
            for held in driver.held().await? {
                self.held.lock().entry(held.id.clone()).or_insert(held);
            }
        }
        let is_own = |held: &HeldTransfer| (&held.app, held.uid) == (&own.app, own.uid);
        match is_dns_label(id) && self.held.lock().get(id).is_none_or(is_own) {
            true => Ok(()),
            false => Err(BackendError::new(
                Code::Forbidden,
                "the transfer has the id of another one",
            )),
        }
    }
}

/// A secret that only two nodes can compute, each from its own key and the id of the other. No key
/// of a transfer has to be in the catalog, which every member reads.
fn shared_secret(own: &SigningKey, other: &NodeId, id: &str) -> Option<[u8; 32]> {
    let other = VerifyingKey::from_bytes(other.as_bytes()).ok();
    let point = other.filter(|key| !key.is_weak())?.to_montgomery();
    let shared = point.mul_clamped(own.to_scalar_bytes());
    let material = [shared.as_bytes(), id.as_bytes()].concat();
    Some(blake3::derive_key("krake transfer 1", &material))
}

/// The ports of the gateway that lead to the receivers.
fn doors_of(backend: &SiteBackend, duty: &Duty) -> Option<BTreeMap<String, SocketAddr>> {
    let poll = backend.gateway.last_poll()?;
    let (address, transfer) = (poll.announcement.pods?, &duty.transfer);
    let open = transfer.parts().into_iter().filter_map(|part| {
        let key = doors::port_key(
            &duty.assignment.app.namespace,
            &Transfer::door(&transfer.id, part),
        );
        Some((
            part.to_owned(),
            SocketAddr::new(address, *poll.ports.get(&key)?),
        ))
    });
    Some(open.collect())
}

part! {
    /// This site's part in transfers.
    pub(super) struct Movers {
        uses {
            context: Context,
            outbox: Outbox,
            holder: Holder,
            assignments: Assignments,
            storage: Storage,
        }
        settings {
            /// The node's key, from which the secrets of transfers are derived.
            key: SigningKey,
        }
    }
}

impl Movers {
    /// The token with which this site's movers pause the pods of an application.
    pub(super) fn pause_token(&self, uid: AppUid) -> String {
        let material = [self.key.as_bytes(), &uid.as_uuid().as_bytes()[..]].concat();
        blake3::Hash::from(blake3::derive_key("krake pause 1", &material)).to_string()
    }

    /// Works on a transfer. Returns the pause before the next look, if one is needed.
    pub(super) async fn serve(&self, duty: &Duty) -> Option<Duration> {
        let Duty {
            transfer,
            assignment,
            ..
        } = duty;
        let key = (assignment.uid, transfer.id.clone());
        let mut report = self.drive(duty).await.unwrap_or_else(|error| {
            let last = self
                .outbox
                .last(&key, |one| Some(one.transfer.as_ref()?.progress));
            TransferReport {
                progress: last.flatten().unwrap_or_default(),
                problem: Some(Problem {
                    is_permanent: !error.code.is_temporary() && error.code != Code::Outdated,
                    message: error.message,
                }),
                ..TransferReport::default()
            }
        });
        report.id = key.1;
        let (is_done, has_problem) = (report.is_done, report.problem.is_some());
        self.outbox.note(CopyReport {
            transfer: Some(Box::new(report)),
            ..self
                .context
                .reports(assignment)
                .state(ReportedState::Progressing, None)
        });
        match transfer.stage {
            Stage::Committed => (!is_done).then_some(STOPPED_PAUSE),
            Stage::Standby => Some(STANDBY_PAUSE),
            Stage::Stopping | Stage::Final | Stage::Promoting if !has_problem => {
                Some(STOPPED_PAUSE)
            }
            _ => Some(PAUSE),
        }
    }

    async fn drive(&self, duty: &Duty) -> Result<TransferReport, BackendError> {
        let Duty {
            transfer,
            side,
            assignment,
            ..
        } = duty;
        let refused = |why: String| BackendError::new(Code::Forbidden, why);
        let backend = self.context.backend(&assignment.backend);
        let backend = backend
            .ok_or_else(|| refused(format!("it has no backend `{}`", assignment.backend)))?;
        let driver = backend.driver.transfers();
        let driver = driver.ok_or_else(|| backend.driver.lacks("transfers"))?;
        let (id, state) = (&transfer.id, &backend.transfers);
        self.holder.may_change(backend, &assignment.app).await?;
        let seals = &self.context.federation.seals;
        if !seals.is_empty() {
            state.check_id(driver, duty).await?;
        }
        let known = state.held.lock().get(id).map(|held| held.epoch);
        let obeyed = self
            .context
            .ledger
            .head(&assignment.uid)
            .map(|one| one.epoch);
        if known.max(obeyed) > Some(assignment.epoch)
            || self.assignments.is_catching_up(&assignment.app)
        {
            return Err(BackendError::new(Code::Outdated, "its node is catching up"));
        }
        let holding = seals.get(&assignment.app.namespace);
        let (mut grant, mut may_connect) = (None, true);
        match &holding {
            Some(_) if state.kept.lock().contains(id) && duty.keeps() => {}
            Some(holding) if duty.keeps() => {
                grant = Some(self.holder.may_keep(holding, duty).await?)
            }
            Some(holding) => may_connect = self.holder.may_transfer(holding, backend, duty).await?,
            None => {}
        }
        let mut workload = workload_of(assignment);
        // Unlike a move, a standby has no reservation that has checked the site's policy.
        if known.is_none() && *side == Side::Receives && transfer.stage == Stage::Standby {
            workload.earlier_uses =
                (self.context).earlier_uses(&assignment.app, &assignment.manifests);
            backend.driver.admit(&workload).await?;
        }
        let held = HeldTransfer {
            id: id.clone(),
            app: assignment.app.clone(),
            uid: assignment.uid,
            epoch: assignment.epoch,
        };
        state.held.lock().insert(id.clone(), held);
        if duty.keeps() {
            if !state.kept.lock().contains(id) {
                let mut kept = backend.kept.lock().await;
                *kept = None;
                let retention = self.storage.retention(backend, &assignment.app);
                driver.end(id, Some(&keeping(retention, duty))).await?;
                if let Some((grant, holding)) = grant.zip(holding) {
                    note_grant(&holding, assignment, grant).await?;
                }
                drop(kept);
                // The owner ends the transfer next, and has to know that its data is still here.
                if !duty.is_last_move {
                    (self.storage.publish_volumes(backend, &assignment.app)).await?;
                }
                state.kept.lock().insert(id.clone());
                self.storage.refresh();
                info!(app = %assignment.app, from = %transfer.from, "its volumes have arrived");
            }
            return Ok(TransferReport {
                is_done: true,
                ..TransferReport::default()
            });
        }
        let other = match side {
            Side::Sends => &transfer.to,
            Side::Receives => &transfer.from,
        };
        let node = if may_connect {
            other.node
        } else {
            self.context.federation.own
        };
        let secret = shared_secret(&self.key, &node, id);
        workload.pause_token = transfer.refresh.map(|_| self.pause_token(assignment.uid));
        let order = TransferOrder {
            transfer: transfer.clone(),
            side: *side,
            workload,
            secret: secret.ok_or_else(|| refused(format!("the key of {other} is invalid")))?,
            doors: doors_of(backend, duty).unwrap_or_default(),
            captured_at: duty.captured_at,
        };
        let report = driver.transfer(&order).await?;
        if let Some(holding) = &holding {
            Holder::note_transfer(holding, duty, &report).await?;
        }
        Ok(report)
    }

    /// Removes what is left of the transfers of an application that are not among `duties`.
    pub(super) async fn end_transfers(&self, app: &AppKey, duties: &[Duty]) -> Option<Duration> {
        let mut again = None;
        for backend in &self.context.backends {
            let is_over = |held: &&HeldTransfer| {
                held.app == *app && duties.iter().all(|duty| duty.transfer.id != held.id)
            };
            let over: Vec<HeldTransfer> = backend
                .transfers
                .held
                .lock()
                .values()
                .filter(is_over)
                .cloned()
                .collect();
            for held in over {
                if let Err(error) = self.end_transfer(backend, &held).await {
                    debug!(%app, error, "a transfer is ended later");
                    again = Some(PAUSE);
                }
            }
        }
        again
    }

    async fn end_transfer(&self, backend: &SiteBackend, held: &HeldTransfer) -> Result<(), String> {
        let allowed = self.holder.may_change(backend, &held.app).await;
        allowed.map_err(|error| error.message)?;
        let catalog = &self.context.federation.catalog;
        let read = catalog.catch_up(&[catalog.group_of(&held.app)]).await;
        read.map_err(|error| error.to_string())?;
        let records = self.assignments.records(&held.app)?.records;
        let is_duty = records
            .duties()
            .iter()
            .any(|duty| duty.transfer.id == held.id);
        let Some(driver) = backend
            .driver
            .transfers()
            .filter(|_| !is_duty && records.discards(held))
        else {
            return Ok(());
        };
        if let Some(holding) = self.context.federation.seals.get(&held.app.namespace) {
            self.holder.may_discard(&holding, held).await?;
        }
        driver
            .end(&held.id, None)
            .await
            .map_err(|error| error.message)?;
        backend.transfers.held.lock().remove(&held.id);
        backend.transfers.kept.lock().remove(&held.id);
        self.storage.refresh();
        self.outbox.withdraw(&(held.uid, held.id.clone()));
        Ok(())
    }

    /// Learns whether a backend can take part in transfers, and what it has left of earlier ones.
    pub(super) async fn follow_transfers(self: Arc<Self>, backend: Arc<SiteBackend>) {
        let (state, mut until_search) = (&backend.transfers, 0);
        let mut rounds = tokio::time::interval(ABILITY_INTERVAL);
        rounds.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        loop {
            rounds.tick().await;
            let Some(driver) = backend.driver.transfers() else {
                *state.ability.lock() = Some(Err(backend.driver.lacks("transfers").message));
                continue;
            };
            if backend.gateway.running().is_some()
                && let Ok(refusal) = driver.refusal().await
            {
                let ability = refusal.map_or(Ok(()), Err);
                if state.ability.lock().replace(ability.clone()) != Some(ability) {
                    backend.gateway.announced.notify_one();
                }
            }
            if until_search > 0 {
                until_search -= 1;
            } else if let Ok(all) = driver.held().await {
                until_search = SEARCH_ROUNDS;
                for held in all {
                    let app = held.app.clone();
                    state.held.lock().entry(held.id.clone()).or_insert(held);
                    self.context.queue.extend([app]);
                }
            }
        }
    }
}

/// The note for the volumes that a backend has received.
fn keeping(retention: Retention, duty: &Duty) -> Keeping {
    let (since, assignment) = (now(), &duty.assignment);
    Keeping {
        app: assignment.app.clone(),
        uid: assignment.uid,
        epoch: assignment.epoch,
        claim: String::new(),
        source: String::new(),
        reason: KeptReason::Moved,
        since,
        until: retention.end(false, since),
        may_expire: retention != Retention::Forever,
        writes: None,
        was_removed: false,
        origin: Some(Box::new(duty.origin(since))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_two_nodes_of_a_transfer_compute_its_secret() {
        let [a, b, c] = [1, 2, 3].map(|seed| SigningKey::from_bytes(&[seed; 32]));
        let id = |key: &SigningKey| NodeId::from_bytes(key.verifying_key().to_bytes());
        let secret = shared_secret(&a, &id(&b), "one").unwrap();
        assert_eq!(shared_secret(&b, &id(&a), "one"), Some(secret));
        assert_ne!(shared_secret(&b, &id(&a), "two"), Some(secret));
        assert_ne!(shared_secret(&c, &id(&a), "one"), Some(secret));
        assert_eq!(shared_secret(&a, &NodeId::from_bytes([0; 32]), "one"), None);
    }
}
