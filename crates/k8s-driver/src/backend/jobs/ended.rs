//! Plain Jobs that have ended, and that no copy has any more. They stay for the logs of their pods,
//! until the federation no longer has them.
//!
//! So does a Job that was stopped before its end, if it has finished pods. It stays suspended, and
//! continues if a later copy takes it over.

use futures::stream::{self, StreamExt};
use krake_driver::BackendError;
use krake_model::keys::{APP_ANNOTATION, ENDED_LABEL, WAITING};
use krake_model::{AppKey, AppUid, Viewed as _};
use krake_workload::jobs::skipping::is_steerable;
use krake_workload::jobs::{JobKind, JobView};
use krake_workload::list;
use krake_workload::shipped::origin;
use kube::ResourceExt as _;
use kube::api::{Api, DeleteParams, DynamicObject, Patch, PatchParams, Preconditions};
use serde_json::{Value, json};
use tracing::debug;

use super::{Jobs, Marks};
use crate::backend::AT_ONCE;
use crate::backend::Inner;
use crate::backend::sharing::app_named;
use crate::cache::{Cache, Noticed};
use crate::cluster::{Cluster, call, call_unless};
use crate::fit::JOB_SET_NAME;
use crate::ledger::ObjectRef;
use crate::readiness::runs_once;

/// The most Jobs that one call removes, so that it does not delay the site's next report.
const REMOVED_MAX: usize = 200;

#[derive(Debug, Clone)]
pub(super) struct Job {
    /// The application that has run it.
    app: (AppUid, AppKey),
    /// Its UID in the cluster.
    uid: String,
    /// The UID of its plain object.
    origin: String,
}

fn read(app: AppUid, job: &Value) -> Option<Job> {
    let name = job.view().annotation(APP_ANNOTATION)?;
    Some(Job {
        app: (app, app_named(name)?),
        uid: job.view().uid().to_owned(),
        origin: origin(job)?.0.to_owned(),
    })
}

/// Whether a Job that is placed by itself has results that a stop must not remove.
pub(crate) fn has_results(app: &AppKey, object: &ObjectRef, job: &Value) -> bool {
    let status = &job["status"];
    let has = |key: &str| {
        status[key].as_u64() > Some(0) || !list(&status["uncountedTerminatedPods"], key).is_empty()
    };
    app.is_job()
        && object.has_kind(JobKind::Job)
        && is_steerable(job)
        && (has("succeeded") || has("failed"))
}

/// Whether a Job that was suspended may still have pods that run.
pub(crate) fn is_stopping(job: &Value) -> bool {
    let has = |key: &str| job["status"][key].as_u64() > Some(0);
    JobView::live(JobKind::Job, job).end().is_none()
        && (!job.view().holds("Suspended") || has("active") || has("terminating"))
}

impl Jobs {
    fn is_kept(&self, name: &str, job: &Job) -> bool {
        let keeps = self.keeps.lock().clone();
        keeps.is_some_and(|keeps| keeps.0((&job.app.1.namespace, name), &job.origin))
    }

    /// Marks an object that its application gives up, if it is such a Job. Returns whether it is.
    pub(crate) async fn keep_ended(
        &self,
        (app, object): (AppUid, &ObjectRef),
        api: &Api<DynamicObject>,
        found: &DynamicObject,
        marks: Marks,
    ) -> Result<bool, BackendError> {
        if !runs_once(&object.api_version, &object.kind)
            || found.metadata.deletion_timestamp.is_some()
        {
            return Ok(false);
        }
        let value = json!(found);
        let Some((view, job)) = object.job(&value).zip(read(app, &value)) else {
            return Ok(false);
        };
        let (label, is_open) = (view.label(), view.end().is_none());
        let is_wanted = match is_open {
            true => has_results(&job.app.1, object, &value),
            false => !view.lingers(),
        };
        if !is_wanted || !self.is_kept(&label, &job) {
            return Ok(false);
        }
        let mut patch = json!({"metadata": {"uid": job.uid, "labels": {ENDED_LABEL: "true"}}});
        for (key, own) in marks {
            patch["metadata"]["labels"][key] = own.into();
        }
        if is_open {
            patch["metadata"]["labels"][WAITING] = Value::Null;
            patch["spec"]["suspend"] = true.into();
        }
        let (params, patch) = (PatchParams::default(), Patch::Merge(patch));
        call("keeping a Job", api.patch(&object.name, &params, &patch)).await?;
        let place = found.metadata.namespace.clone().unwrap_or_default();
        self.ended.lock().insert((place, label), job);
        Ok(true)
    }

    /// Follows the watch of Jobs.
    pub(crate) fn note(&self, noticed: &Noticed, marks: impl Fn() -> Marks) {
        let value = &*noticed.value;
        let Some(job) = noticed.object.job(value) else {
            return;
        };
        let key = (noticed.namespace.clone(), job.label());
        if noticed.is_gone || value.view().label(ENDED_LABEL).is_none() {
            let jobs = &mut self.ended.lock();
            if jobs
                .get(&key)
                .is_some_and(|job| job.uid == value.view().uid())
            {
                jobs.remove(&key);
            }
            return;
        }

        let is_own = || {
            marks()
                .iter()
                .all(|(key, own)| value.view().label(key) == Some(own))
        };
        if is_own() {
            self.ended
                .lock()
                .extend(read(noticed.uid, value).map(|job| (key, job)));
        }
    }

    /// Some of the applications that have left Jobs, each with its namespace in the cluster.
    pub(crate) fn ended_apps(
        &self,
        mut is_wanted: impl FnMut(AppUid, &AppKey, &str) -> bool,
    ) -> Vec<(AppUid, (AppKey, String))> {
        let ended = self.ended.lock();
        let all = ended.iter().map(|((place, _), job)| (place, &job.app));
        all.filter(|(place, (uid, app))| is_wanted(*uid, app, place))
            .map(|(place, (uid, app))| (*uid, (app.clone(), place.clone())))
            .collect()
    }

    /// The metadata of such a Job, by its names in the federation.
    pub(crate) fn ended_job(&self, namespace: &str, name: &str) -> Option<Value> {
        let ended = self.ended.lock();
        let mut all = ended.iter();
        let ((place, _), job) =
            all.find(|((_, own), job)| own == name && job.app.1.namespace == namespace)?;
        Some(json!({"metadata": {"namespace": place, "uid": job.uid}}))
    }

    /// Whether a namespace of the cluster has such a Job, or may have one.
    pub(crate) fn has_ended(&self, cache: &Cache, place: &str) -> bool {
        let ended = self.ended.lock();
        let mut from = ended.range((place.to_owned(), String::new())..);
        from.next().is_some_and(|((first, _), _)| first == place)
            || JobKind::ONCE
                .iter()
                .any(|kind| !kind.is_custom() && cache.is_listing(kind.api_version(), kind.name()))
    }

    /// Whether a pod belongs to such a Job, or is one.
    pub(crate) fn is_of_ended_job(&self, pod: &DynamicObject) -> bool {
        let (ended, place) = (
            self.ended.lock(),
            pod.metadata.namespace.clone().unwrap_or_default(),
        );
        let (labels, owners) = (pod.labels(), pod.owner_references().iter());
        let of_set = labels
            .get(JOB_SET_NAME)
            .map(|set| JobKind::JobSet.label(set));
        labels.contains_key(ENDED_LABEL)
            || of_set.is_some_and(|set| ended.contains_key(&(place.clone(), set)))
            || owners.into_iter().any(|owner| {
                let label = JobKind::named(&owner.api_version, &owner.kind)
                    .unwrap_or(JobKind::Job)
                    .label(&owner.name);
                ended
                    .get(&(place.clone(), label))
                    .is_some_and(|job| job.uid == owner.uid)
            })
    }

    /// Deletes the Jobs that the federation no longer has. The next call repeats what has failed.
    pub(crate) async fn remove_ended(&self, cluster: &Cluster) {
        let all = self.ended.lock().clone().into_iter();
        let unwanted = all.filter(|((_, name), job)| !self.is_kept(name, job));
        let unwanted = Vec::from_iter(unwanted.take(REMOVED_MAX));
        let remove = |((place, name), job): ((String, String), Job)| async move {
            let mut params = DeleteParams::background();
            params.preconditions = Some(Preconditions {
                uid: Some(job.uid.clone()),
                resource_version: None,
            });
            let removed = async {
                let (kind, name) = JobKind::split(&name);
                let (resource, _) = cluster.resource(kind.api_version(), kind.name()).await?;
                let api = Api::<DynamicObject>::namespaced_with(
                    cluster.client.clone(),
                    &place,
                    &resource,
                );
                call_unless(404, "removing a Job", api.delete(name, &params)).await
            };
            match removed.await {
                // Otherwise the watch shows its removal.
                Ok(None) => drop(self.ended.lock().remove(&(place, name))),
                Ok(Some(_)) => {}
                Err(error) => debug!(place, name, %error, "a Job that has ended was not removed"),
            }
        };
        stream::iter(unwanted)
            .for_each_concurrent(AT_ONCE, remove)
            .await;
    }
}

impl Inner {
    /// Watches each kind of Job that the cluster serves. After a restart, only these watches show the
    /// Jobs that are kept.
    pub(in crate::backend) fn watch_jobs(&self) {
        for kind in JobKind::ONCE {
            if let Some((resource, _)) = self.cluster.known(kind.api_version(), kind.name()) {
                self.cache.watch(&self.cluster.client, &resource);
            }
        }
    }
}
