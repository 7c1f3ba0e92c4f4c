//! Finds what transfers have left in the cluster, and ends them.

use futures::future::try_join_all;
use krake_driver::{BackendError, Code, HeldTransfer, Side};
use krake_model::Viewed as _;
use krake_model::keys::{ARRIVED, TRANSFER};
use krake_model::volume::{Keeping, Writes};
use kube::api::ListParams;
use serde_json::{Value, json};

use super::{CLAIMS, Kind, PODS};
use crate::backend::Inner;
use crate::backend::release::merge;
use crate::movers::claims::Captured;
use crate::movers::pods::{has_ended, side_of};
use crate::movers::policies::POLICY;
use crate::movers::snapshots::{SNAPSHOT, is_clone};
use crate::movers::{Note, busy, noted, transfer_of};

impl Inner {
    /// Whether an object has the labels of this site.
    pub(super) fn has_marked(&self, object: &Value) -> bool {
        let labels = &object["metadata"]["labels"];
        self.marks().iter().all(|(key, own)| labels[key] == *own)
    }

    /// This site's objects of transfers. Unless the answer `must_be_whole`, there are none of a
    /// kind that the node may not list.
    async fn of_transfers(
        &self,
        kind: Kind,
        params: &ListParams,
        must_be_whole: bool,
    ) -> Result<Vec<(Value, Note)>, BackendError> {
        if kind == SNAPSHOT && self.cluster.known(kind.0, kind.1).is_none() {
            return Ok(Vec::new());
        }
        let all = match self.values(kind, None, params).await {
            Err(error) if error.code == Code::Unsupported => Vec::new(),
            Err(error) if error.code == Code::Forbidden && !must_be_whole => Vec::new(),
            all => all?,
        };
        let mut own = Vec::new();
        for object in all {
            if let Some(note) = noted::<Note>(&object, TRANSFER)
                && self.has_marked(&object)
                && self.is_for(object.view().namespace(), &note.app).await?
            {
                own.push((object, note));
            }
        }
        Ok(own)
    }

    pub(super) async fn held_transfers(&self) -> Result<Vec<HeldTransfer>, BackendError> {
        self.load().await?;
        let params = ListParams::default().labels(TRANSFER).match_any();
        let lists =
            [PODS, CLAIMS, POLICY, SNAPSHOT].map(|kind| self.of_transfers(kind, &params, false));
        let found = try_join_all(lists).await?;
        let mut moving = self.moving.lock();
        for (object, note) in found.iter().flatten() {
            let Some(id) = transfer_of(object) else {
                continue;
            };
            let active = moving.enter(id, note, object.view().namespace());
            // The gateway keeps serving the movers of a node that has restarted.
            if let Some(side) = side_of(object).filter(|_| active.stage.is_none()) {
                active.side = Some(side);
                active.parts.insert(note.of.clone());
                self.rewired.notify_one();
            }
        }
        let held = moving.active.iter().map(|(id, one)| HeldTransfer {
            id: id.clone(),
            app: one.note.app.clone(),
            uid: one.note.uid,
            epoch: one.note.epoch,
        });
        Ok(held.collect())
    }

    pub(super) async fn end_transfer(
        &self,
        id: &str,
        keep: Option<&Keeping>,
    ) -> Result<(), BackendError> {
        self.load().await?;
        let params = ListParams::default().labels(&format!("{TRANSFER}={id}"));
        let (mut pods, mut claims, policies, snapshots) = tokio::try_join!(
            self.of_transfers(PODS, &params, keep.is_some()),
            self.of_transfers(CLAIMS, &params, keep.is_some()),
            self.of_transfers(POLICY, &params, false),
            self.of_transfers(SNAPSHOT, &params, false),
        )?;
        for all in [&mut pods, &mut claims] {
            all.retain(|(_, note)| keep.is_none_or(|keeping| keeping.app == note.app));
        }
        let clones = Vec::from_iter(claims.extract_if(.., |(claim, _)| is_clone(claim)));
        let mut removals = Vec::from_iter(pods.iter().map(|(pod, _)| self.discard(PODS, pod)));
        removals.extend(policies.iter().map(|(one, _)| self.discard(POLICY, one)));
        if keep.is_none() {
            removals.extend(claims.iter().map(|(one, _)| self.discard(CLAIMS, one)));
        }
        try_join_all(removals).await?;
        // The next search for what transfers have left finds those that have to wait.
        let [clones, snapshots] =
            [&clones, &snapshots].map(|all| Vec::from_iter(all.iter().map(|one| &one.0)));
        self.discard_refreshes(&clones, &snapshots).await?;
        // A sender only reads, so the application need not wait for it.
        let writes = |pod: &Value| side_of(pod) == Some(Side::Receives) && !has_ended(pod);
        if let Some((pod, _)) = pods.iter().find(|(pod, _)| writes(pod)) {
            return Err(busy(format!(
                "the mover `{}` is still ending",
                pod.view().name()
            )));
        }
        let kept = claims.iter().map(|(claim, note)| async move {
            let name = claim.view().name();
            let keeping =
                keep.ok_or_else(|| busy(format!("claim `{name}` is still being deleted")))?;
            let arrived = json!({"metadata": {"annotations": {ARRIVED: keeping.since}}});
            merge(
                &self.api_of(CLAIMS, Some(claim.view().namespace())).await?,
                name,
                &arrived,
            )
            .await?;
            let captured = Captured::read(&[claim]).map(|one| one.at);
            let since = captured.unwrap_or(keeping.since);
            let mut origin = keeping.origin.clone();
            origin.iter_mut().for_each(|one| one.since = Some(since));
            let keeping = Keeping {
                since,
                origin,
                writes: captured.map(|_| Writes::Standby),
                claim: name.to_owned(),
                source: note.of.clone(),
                ..keeping.clone()
            };
            self.keep(&format!("{}/{name}", claim.view().namespace()), &keeping)
                .await
        });
        try_join_all(Vec::from_iter(kept)).await?;
        if self.moving.lock().active.remove(id).is_some() {
            self.rewired.notify_one();
        }
        Ok(())
    }
}
