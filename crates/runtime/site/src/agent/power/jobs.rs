//! The watts of single Jobs within an application.

use std::collections::BTreeMap;
use std::slice::from_ref;

use krake_driver::{Observed, PodTime};
use krake_model::application::Assignment;
use krake_model::{AppUid, Timestamp};
use krake_node_catalog::clock::now;
use krake_savings::{Size, Watts};
use krake_workload::jobs::peers::narrowed;
use krake_workload::jobs::{JobKind, JobView, known_duration};
use krake_workload::title;
use serde_json::Value;

use super::{Power, end_of};
use crate::agent::{CopyKey, SiteBackend, account_named};

/// What the pods of a Job draw that is not placed by itself.
#[derive(Clone, Debug)]
pub(crate) struct JobDraw {
    pub(crate) backend: String,
    /// Its application.
    pub(crate) uid: AppUid,
    pub(crate) name: String,
    pods: u32,
    pub(crate) watts: f64,
    /// When its oldest pod was scheduled.
    pub(crate) since: Timestamp,
}

/// The identity under which such a Job counts beside the applications.
pub(crate) fn id_of(uid: AppUid, name: &str) -> AppUid {
    account_named(&format!("{uid}/{name}"))
}

impl Power {
    pub(super) fn note_jobs(&self, backend: &SiteBackend, pods: &[PodTime], watts: &Watts) {
        let mut all = self.jobs.lock();
        all.retain(|_, job| job.backend != backend.name);
        let mut beside = self.beside_jobs.lock();
        beside.retain(|(_, at), _| *at != backend.name);

        for pod in pods.iter().filter(|pod| pod.to.is_none()) {
            let Some(uid) = pod.uid else {
                continue;
            };
            let watts = watts.watts(&Size::of_pod(&pod.requests, &pod.devices, &pod.models));
            let Some(name) = &pod.job else {
                *beside.entry((uid, backend.name.clone())).or_default() += watts;
                continue;
            };
            if pod.app.is_job() {
                continue;
            }
            let job = all.entry(id_of(uid, name)).or_insert_with(|| JobDraw {
                backend: backend.name.clone(),
                uid,
                name: name.clone(),
                pods: 0,
                watts: 0.0,
                since: pod.from,
            });
            job.pods += 1;
            job.watts += watts;
            job.since = job.since.min(pod.from);
        }
    }

    /// Notes how many pods the running Jobs of a copy may have. They have fewer between two pods and
    /// during a backoff, and the cluster creates the next ones without asking the site.
    pub(crate) fn note_widths(&self, assignment: &Assignment, observed: Option<&Observed>) {
        let (uid, mut held) = (assignment.uid, BTreeMap::new());
        if let Some(observed) = observed.filter(|_| self.may_limit()) {
            let levers = self.levers.lock().clone();
            for manifest in &assignment.manifests {
                let (Some(job), title) = (JobView::of(manifest), title(manifest)) else {
                    continue;
                };
                let Some(width) = observed.widths.get(&title).filter(|width| width.now > 0) else {
                    continue;
                };
                if job.kind == JobKind::CronJob {
                    let watts = levers.watts_of(from_ref(manifest), None);
                    let runs = observed.runs.iter().filter(|run| run.component == title);
                    held.extend(runs.map(|run| (id_of(uid, &run.name), watts)));
                } else if matches!(job.kind, JobKind::Job | JobKind::JobSet) {
                    let pods = narrowed(manifest, width.now.min(width.useful));
                    held.insert(id_of(uid, &job.label()), levers.watts_of(&[pods], None));
                }
            }
        }
        let key = (uid, assignment.backend.clone());
        match held.is_empty() {
            true => self.held.lock().remove(&key),
            false => self.held.lock().insert(key, held),
        };
    }

    /// Forgets the running Jobs of a copy.
    pub(crate) fn forget_widths(&self, key: &CopyKey) {
        self.held.lock().remove(key);
    }

    /// What each copy with running Jobs draws when these have all their pods. A Job whose further
    /// pods count as a promise has only its watts `before` that.
    pub(super) fn with_all_pods(&self, before: &BTreeMap<AppUid, f64>) -> Vec<(AppUid, f64)> {
        let (beside, held) = (self.beside_jobs.lock(), self.held.lock());
        let assigned = held
            .iter()
            .filter(|((uid, backend), _)| self.context.ledger.runs(uid, backend));
        let all = assigned.map(|(key, jobs)| {
            let jobs = jobs
                .iter()
                .map(|(id, watts)| watts.min(*before.get(id).unwrap_or(watts)));
            (key.0, jobs.chain(beside.get(key).copied()).sum())
        });
        all.collect()
    }

    /// The Jobs that have pods and are not placed by themselves.
    pub(crate) fn job_draws(&self) -> BTreeMap<AppUid, JobDraw> {
        self.jobs.lock().clone()
    }

    /// Whether the limit could take all pods of a Job until its end.
    pub(crate) fn could_take(&self, job: &Value) -> bool {
        let (levers, until) = (
            self.levers.lock(),
            end_of(now(), known_duration(from_ref(job))),
        );
        levers
            .limit
            .as_ref()
            .is_none_or(|limit| levers.watts_of(from_ref(job), None) <= limit.lowest(now(), until))
    }

    /// Notes what each pod of a Job draws that is stopped. That may be more than its manifest says.
    pub(crate) fn note_stopped(&self, job: &JobDraw, manifest: &Value) {
        let described = self.levers.lock().of_each_pod(from_ref(manifest));
        self.note_draw(
            id_of(job.uid, &job.name),
            described,
            job.watts / f64::from(job.pods),
        );
    }
}
