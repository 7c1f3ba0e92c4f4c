//! What runs at the site, for its accounts of energy.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use krake_model::{AppKey, AppUid};
use krake_node_catalog::records::ReportedState;
use krake_savings::Size;
use krake_workload::jobs::{Timing, has_end, runs_once};
use krake_workload::needs::needs_of;

use super::Capacity;

impl Capacity {
    /// The applications that run at a backend. Each has a stamp, which changes with its size and
    /// with `seed`.
    pub fn running(&self, backend: &str, seed: u64) -> BTreeMap<AppUid, u64> {
        let assigned = self.context.ledger.generations_at(backend);
        let stamps = assigned.into_iter().filter_map(|(uid, generation, epoch)| {
            let key = (uid, backend.to_owned());
            let report = self.outbox.last(&key, |one| {
                (one.state, one.ready, (one.wanted, one.completed.len()))
            });
            if let Some((ReportedState::Failed, 0, _)) = report {
                return None;
            }
            let pods = report.map(|(state, _, wanted)| (state == ReportedState::Ready, wanted));
            let mut hasher = DefaultHasher::new();
            (seed, generation, epoch.term, epoch.index, pods).hash(&mut hasher);
            Some((uid, hasher.finish()))
        });
        stamps.collect()
    }

    /// The name of an application of this site, and what it requests now without its
    /// Jobs that may wait. `None` if it runs nothing else, because their hours would count twice.
    pub fn size_of(&self, uid: &AppUid) -> Option<(AppKey, Size)> {
        let mut assignment = self.context.ledger.get(uid)?;
        let is_batch = needs_of(&assignment.manifests).is_ok_and(|needs| runs_once(&needs));
        assignment.manifests.retain(|one| Timing::of(one).is_none());
        if is_batch && !assignment.manifests.iter().any(has_end) {
            return None;
        }
        let running = self.running_manifests(&assignment);
        let size = Size::of(&self.share(&assignment), &running);
        Some((assignment.app, size))
    }
}
