//! What runs at the site, for its accounts of energy.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};

use krake_model::{AppKey, AppUid};
use krake_savings::Size;
use krake_workload::jobs::Timing;
use krake_workload::needs::needs_of;
use krake_workload::title;

use super::Agent;
use crate::records::ReportedState;

/// A running Job that may have waited. It is accounted apart from its application, because only its
/// own hours were shifted.
#[derive(Clone, Debug)]
pub struct RunningJob {
    /// Its application.
    pub of: AppUid,
    /// The component that it comes from.
    component: String,
    /// For how many milliseconds it has waited.
    pub waited: u64,
}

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

    /// The Jobs that may wait and run at a backend now. Each has an identity of its own.
    pub fn running_jobs(&self, backend: &str) -> BTreeMap<AppUid, RunningJob> {
        let work = self.inner.work.lock();
        let copies = work.jobs.iter().filter(|((_, at), _)| at == backend);
        let jobs = copies.flat_map(|((of, _), jobs)| jobs.iter().map(|job| (*of, job)));
        let running = jobs.map(|(of, job)| {
            let hash = blake3::hash(format!("{of}/{}/{}", job.name, job.created).as_bytes());
            let bytes = std::array::from_fn(|at| hash.as_bytes()[at]);
            let started = job.started.as_ref();
            let job = RunningJob {
                of,
                component: job.component.clone(),
                waited: started.map_or(0, |one| one.start.millis_since(one.submitted)),
            };
            (AppUid::new(uuid::Uuid::from_bytes(bytes)), job)
        });
        running.collect()
    }

    /// The name of a Job's application, and what the Job requests.
    pub fn size_of_job(&self, job: &RunningJob) -> Option<(AppKey, Size)> {
        let mut assignment = self.inner.ledger.get(&job.of)?;
        let manifests = &mut assignment.manifests;
        manifests.retain(|manifest| title(manifest) == job.component);
        let size = Size::of(&needs_of(manifests).ok()?.resources, manifests);
        Some((assignment.app, size))
    }

    /// The name of an application of this site, and what it requests now without its
    /// Jobs that may wait.
    pub fn size_of(&self, uid: &AppUid) -> Option<(AppKey, Size)> {
        let mut assignment = self.inner.ledger.get(uid)?;
        assignment.manifests.retain(|one| Timing::of(one).is_none());
        let running = self.running_manifests(&assignment);
        let size = Size::of(&self.share(&assignment), &running);
        Some((assignment.app, size))
    }
}
