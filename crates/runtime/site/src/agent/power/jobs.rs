//! The watts of single Jobs within an application.

use std::collections::BTreeMap;
use std::slice::from_ref;

use krake_driver::PodTime;
use krake_model::{AppUid, Timestamp};
use krake_node_catalog::clock::now;
use krake_savings::{Size, Watts};
use krake_workload::jobs::known_duration;
use serde_json::Value;

use super::{Power, end_of};
use crate::agent::{SiteBackend, account_named};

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

        for pod in pods {
            let Some((uid, name)) = pod.uid.zip(pod.job.as_ref()) else {
                continue;
            };
            let id = id_of(uid, name);
            if pod.to.is_some() || pod.app.is_job() {
                continue;
            }
            let job = all.entry(id).or_insert_with(|| JobDraw {
                backend: backend.name.clone(),
                uid,
                name: name.clone(),
                pods: 0,
                watts: 0.0,
                since: pod.from,
            });
            job.pods += 1;
            job.watts += watts.watts(&Size::of_pod(&pod.requests, &pod.devices, &pod.models));
            job.since = job.since.min(pod.from);
        }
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
