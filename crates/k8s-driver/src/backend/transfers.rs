//! [`Transfers`] for a cluster. The cluster has their state, in the objects of [`crate::movers`].

mod control;
mod ending;
mod hold;
mod image;
mod receiver;
mod round;
mod sender;
mod sidecars;
mod snapshots;
mod stuck;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use async_trait::async_trait;
use krake_driver::{BackendError, HeldTransfer, Side, TransferOrder, Transfers, admit_namespace};
use krake_model::transfer::{Doubt, Stage, Transfer, TransferReport};
use krake_model::volume::Keeping;
use krake_model::{AppUid, Timestamp, Viewed as _};
use kube::api::{DeleteParams, ListParams, Preconditions};
use serde_json::{Value, json};

use self::round::Round;
use super::{Inner, KubernetesBackend};
use crate::cluster::{call, call_unless};
use crate::movers::pods::{mover_name, side_of};
use crate::movers::proof::Proofs;
use crate::movers::snapshots::Refreshes;
use crate::movers::{Note, busy, refused};

/// The `apiVersion` and the name of a kind.
type Kind = (&'static str, &'static str);
const PODS: Kind = ("v1", "Pod");
const CLAIMS: Kind = ("v1", krake_workload::data::CLAIM);
/// After this many seconds, the driver stops waiting for a sender whose machine may be dead.
const SENDER_END_SECONDS: i64 = 20;

/// What the operator has set for transfers.
#[derive(Debug, Clone, Default)]
pub(crate) struct TransferPolicy {
    pub(crate) is_refused: bool,
    /// For all movers together.
    pub(crate) bytes_per_second: Option<u64>,
    pub(crate) image: Option<String>,
    pub(crate) snapshot_class: Option<String>,
    pub(crate) snapshot_interval: Option<Duration>,
    pub(crate) guard_namespace: Option<String>,
}

/// What the driver remembers of transfers. It can do without all of it after a restart.
#[derive(Default)]
pub(super) struct Moving {
    pub(super) policy: TransferPolicy,
    active: BTreeMap<String, Active>,
    means: Option<image::Means>,
    snapshots: Option<snapshots::Means>,
}

/// A transfer that has not ended here.
struct Active {
    note: Note,
    place: String,
    /// `None` until the driver has seen an order or a mover.
    side: Option<Side>,
    stage: Option<Stage>,
    parts: BTreeSet<String>,
    /// The open connections by part, each with the UID of its pod.
    sockets: BTreeMap<String, (Value, control::Socket)>,
    /// The image of a mover that has answered.
    proven_image: Option<String>,
    /// The capture to which the receivers are being promoted.
    promoted_to: Option<Timestamp>,
    /// When its NetworkPolicies were last checked, and for which doors.
    opened: Option<(Instant, BTreeMap<String, SocketAddr>)>,
    /// When its application was last applied again to get sidecars.
    reapplied_at: Option<Instant>,
    /// Whether the refreshes of a standby pause its pods, once its sender knows that.
    pauses: Option<bool>,
    /// Whether it pauses because snapshots do not work. The sidecar then waits for a rollout.
    falls_back: bool,
    refreshes: Refreshes,
    may_have_snapshots: bool,
    /// The last doubt about the data. The owner stores only a crash, and that only after a while.
    doubt: Option<Doubt>,
    proofs: Proofs,
    /// The UIDs of its claims whose directory no other volume has.
    separate: Vec<String>,
}

impl Moving {
    fn enter(&mut self, id: &str, note: &Note, place: &str) -> &mut Active {
        let active = self.active.entry(id.to_owned()).or_insert_with(|| Active {
            note: note.clone(),
            place: place.to_owned(),
            side: None,
            stage: None,
            parts: BTreeSet::new(),
            sockets: BTreeMap::new(),
            proven_image: None,
            promoted_to: None,
            opened: None,
            reapplied_at: None,
            pauses: None,
            falls_back: false,
            refreshes: Refreshes::default(),
            may_have_snapshots: true,
            doubt: None,
            proofs: Proofs::new(),
            separate: Vec::new(),
        });
        active.note.epoch = active.note.epoch.max(note.epoch);
        active
    }

    /// The namespaces with transfers, each with its name in the federation.
    pub(super) fn places(&self) -> BTreeMap<String, String> {
        let all = self.active.values();
        all.map(|one| (one.place.clone(), one.note.app.namespace.clone()))
            .collect()
    }

    /// The application, the door and the `namespace/name` of each receiver that takes data.
    pub(super) fn receivers(&self) -> Vec<(AppUid, String, String)> {
        let mut all = Vec::new();
        for (id, one) in &self.active {
            if one.side == Some(Side::Receives) && one.stage != Some(Stage::Promoting) {
                all.extend(one.parts.iter().map(|part| {
                    let pod = format!("{}/{}", one.place, mover_name(id, Side::Receives, part));
                    (one.note.uid, Transfer::door(id, part), pod)
                }));
            }
        }
        all
    }

    /// Whether the next copy of an application can start only after the one here has ended.
    pub(super) fn awaits_removal(&self, uid: AppUid) -> bool {
        self.active.values().any(|one| {
            (one.note.uid, one.side) == (uid, Some(Side::Sends))
                && one.stage.is_some_and(|stage| stage != Stage::Standby)
        })
    }

    /// Whether the standby of an application needs the sidecar.
    fn pauses(&self, uid: AppUid) -> Option<bool> {
        let own = self.active.values().filter(|one| one.note.uid == uid);
        own.filter_map(|one| one.pauses).max()
    }

    /// Whether the pods of an application get the sidecar only with their next rollout.
    fn falls_back(&self, uid: AppUid) -> bool {
        (self.active.values()).any(|one| one.note.uid == uid && one.falls_back)
    }

    /// Each mover's share of the operator's limit.
    fn rate(&self) -> Option<u64> {
        let movers: usize = self.active.values().map(|one| one.parts.len()).sum();
        Some(self.policy.bytes_per_second?.div_ceil(movers.max(1) as u64))
    }
}

/// The seconds since a time in an object's metadata.
fn seconds_since(object: &Value, field: &str) -> Option<i64> {
    let time: jiff::Timestamp = object["metadata"][field].as_str()?.parse().ok()?;
    Some(jiff::Timestamp::now().duration_since(time).as_secs())
}

impl Inner {
    pub(super) async fn values(
        &self,
        kind: Kind,
        place: Option<&str>,
        params: &ListParams,
    ) -> Result<Vec<Value>, BackendError> {
        let (api, what) = (
            self.api_of(kind, place).await?,
            format!("listing each {}", kind.1),
        );
        let all = call(&what, api.list(params)).await?.into_iter();
        let value = |mut object: kube::api::DynamicObject| {
            object.metadata.managed_fields = None;
            json!(object)
        };
        Ok(all.map(value).collect())
    }

    /// Deletes an object of a transfer. A receiver is never forced out, because it may still write.
    async fn discard(&self, kind: Kind, object: &Value) -> Result<(), BackendError> {
        let is_stuck = side_of(object) == Some(Side::Sends)
            && seconds_since(object, "deletionTimestamp") > Some(SENDER_END_SECONDS);
        if object.view().is_deleted() && !is_stuck {
            return Ok(());
        }
        let text = |field: &str| object["metadata"][field].as_str().map(str::to_owned);
        if kind == CLAIMS {
            self.spare_directory(text("uid").as_deref()).await?;
        }
        let params = DeleteParams {
            grace_period_seconds: is_stuck.then_some(0),
            preconditions: Some(Preconditions {
                uid: text("uid"),
                // A claim that has changed may be complete by now.
                resource_version: text("resourceVersion").filter(|_| kind == CLAIMS),
            }),
            ..DeleteParams::background()
        };
        let (api, name) = (
            self.api_of(kind, text("namespace").as_deref()).await?,
            object.view().name(),
        );
        let what = format!("deleting {} `{name}`", kind.1);
        call_unless(404, &what, api.delete(name, &params))
            .await
            .map(drop)
    }

    /// Notes an order, and returns the namespace of its movers.
    async fn take_order(&self, order: &TransferOrder) -> Result<String, BackendError> {
        let TransferOrder {
            transfer,
            workload,
            side,
            ..
        } = order;
        let ledger = self.ledger_of(workload.uid).await?;
        let before = self
            .moving
            .lock()
            .active
            .get(&transfer.id)
            .and_then(|one| (one.note.app == workload.app).then(|| one.place.clone()));
        // A receiver's namespace must be the one that an apply would choose now.
        let before = before.filter(|_| *side == Side::Sends);
        let place = match ledger.map(|ledger| ledger.namespace).or(before) {
            Some(place) => place,
            None => self.find_place(&workload.app.namespace).await?,
        };
        let (note, mut moving) = (Note::new(order, ""), self.moving.lock());
        let wired = (moving.places(), moving.receivers());
        let active = moving.enter(&transfer.id, &note, &place);
        (active.note, active.place) = (note, place.clone());
        (active.side, active.stage) = (Some(*side), Some(transfer.stage));
        active.parts = transfer.parts().into_iter().map(str::to_owned).collect();
        active.sockets.retain(|part, _| active.parts.contains(part));
        active
            .promoted_to
            .take_if(|_| transfer.stage != Stage::Promoting);
        if wired != (moving.places(), moving.receivers()) {
            self.rewired.notify_one();
        }
        Ok(place)
    }
}

impl KubernetesBackend {
    pub(crate) fn transferring(self, policy: TransferPolicy) -> Self {
        self.inner().moving.lock().policy = policy;
        self
    }
}

#[async_trait]
impl Transfers for KubernetesBackend {
    async fn refusal(&self) -> Result<Option<String>, BackendError> {
        Ok(self.inner().mover_image().await?.err())
    }

    async fn transfer(&self, order: &TransferOrder) -> Result<TransferReport, BackendError> {
        let (inner, app, stage) = (&self.inner(), &order.workload.app, order.transfer.stage);
        if stage == Stage::Committed {
            return Err(busy("the transfer is committed, and its movers are ending"));
        }
        let place = inner.take_order(order).await?;
        if inner.moving.lock().policy.is_refused {
            Round::read(inner, order, &place)
                .await?
                .stop_sending()
                .await?;
            return Err(refused(image::switched_off()));
        }
        if order.side == Side::Sends {
            return Round::read(inner, order, &place).await?.send().await;
        }
        admit_namespace(&self.admitted, &app.namespace)?;
        if let Some(left) = &order.transfer.kept {
            return Ok(TransferReport {
                captured_at: inner.put_back(&order.workload, left).await?,
                is_done: true,
                ..TransferReport::default()
            });
        }
        inner.ensure_namespace(&place, app).await?;
        Round::read(inner, order, &place).await?.receive().await
    }

    async fn held(&self) -> Result<Vec<HeldTransfer>, BackendError> {
        self.inner().held_transfers().await
    }

    async fn end(&self, id: &str, keep: Option<&Keeping>) -> Result<(), BackendError> {
        self.inner().end_transfer(id, keep).await
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::movers::MANUAL;
    use crate::movers::tests::database;
    use crate::testing::{Objects, config, uid};

    async fn backend(policy: TransferPolicy) -> KubernetesBackend {
        let scratch = tempfile::tempdir().unwrap();
        let address = Arc::<Objects>::default().serve().await;
        let backend = KubernetesBackend::new(config(scratch.path(), &address)).await;
        backend.unwrap().transferring(policy)
    }

    #[tokio::test]
    async fn a_site_refuses_without_an_image_or_the_operators_consent() {
        let refusal = async |is_refused, image: Option<&str>| {
            let image = image.map(str::to_owned);
            backend(TransferPolicy {
                is_refused,
                image,
                ..TransferPolicy::default()
            })
            .await
            .refusal()
            .await
            .unwrap()
        };
        assert_eq!(refusal(false, Some("node")).await, None);
        for (is_refused, key) in [(false, "mover_image"), (true, "transfers = false")] {
            let why = refusal(is_refused, None).await.unwrap();
            assert!(why.contains(key) && why.ends_with(MANUAL), "{why}");
        }
    }

    #[tokio::test]
    async fn transfers_share_the_rate_and_hold_their_namespace_until_they_end() {
        let backend = backend(TransferPolicy {
            bytes_per_second: Some(4000),
            ..TransferPolicy::default()
        })
        .await;
        let (inner, sends, mut receives) = (backend.inner(), database(), database());
        (receives.side, receives.transfer.id) = (Side::Receives, "other".to_owned());
        inner.take_order(&receives).await.unwrap();
        assert!(!inner.moving.lock().awaits_removal(uid()));
        inner.take_order(&sends).await.unwrap();
        assert!(inner.moving.lock().awaits_removal(uid()));
        assert_eq!(inner.moving.lock().rate(), Some(1000));
        assert_eq!(inner.moving.lock().places()["krake-default"], "default");
        let doors = || Vec::from_iter(inner.moving.lock().receivers().into_iter().map(|one| one.1));
        assert_eq!(doors(), ["_other.data-db-0", "_other.data-db-1"]);
        receives.transfer.stage = Stage::Promoting;
        inner.take_order(&receives).await.unwrap();
        assert!(doors().is_empty());
        backend.end("unknown", None).await.unwrap();
        for held in backend.held().await.unwrap() {
            backend.end(&held.id, None).await.unwrap();
        }
        assert!(inner.moving.lock().places().is_empty());
    }
}
