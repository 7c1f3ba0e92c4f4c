//! What runs at the site, for its accounts of energy.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use krake_model::{AppKey, AppUid};
use krake_savings::Size;

use super::Agent;
use crate::records::ReportedState;

impl Agent {
    /// The applications that run at a backend. Each has a stamp, which changes with its size and
    /// with `seed`.
    pub fn running(&self, backend: &str, seed: u64) -> BTreeMap<AppUid, u64> {
        let assigned = self.inner.ledger.generations_at(backend);
        let work = self.inner.work.lock();
        let stamps = assigned.into_iter().filter_map(|(uid, generation, epoch)| {
            let report = work.reports.get(&(uid, backend.to_owned()));
            if report.is_some_and(|one| one.state == ReportedState::Failed && one.ready == 0) {
                return None;
            }
            let pods = report.map(|one| (one.state == ReportedState::Ready, one.wanted));
            let mut hasher = DefaultHasher::new();
            (seed, generation, epoch.term, epoch.index, pods).hash(&mut hasher);
            Some((uid, hasher.finish()))
        });
        stamps.collect()
    }

    /// The name of an application of this site, and what it requests now.
    pub fn size_of(&self, uid: &AppUid) -> Option<(AppKey, Size)> {
        let assignment = self.inner.ledger.get(uid)?;
        let running = self.running_manifests(&assignment);
        let size = Size::of(&self.share(&assignment), &running);
        Some((assignment.app, size))
    }
}
