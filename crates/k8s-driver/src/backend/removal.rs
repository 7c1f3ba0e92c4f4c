//! Removes the objects of an application, in an order in which each one can be deleted.

use std::time::{Duration, Instant};

use futures::future::{BoxFuture, FutureExt};
use futures::stream;
use futures::stream::StreamExt;
use krake_driver::{BackendError, Code};
use krake_model::keys::UID_LABEL;
use krake_model::{AppKey, AppUid};
use krake_workload::data::CLAIM;
use krake_workload::is_custom;
use krake_workload::jobs::JobKind;
use kube::api::{DeleteParams, Patch, PatchParams, Preconditions};
use serde_json::{Value, json};

use super::claims::may_have_claims;
use super::jobs::ended::is_stopping;
use super::ownership::is_default_account;
use super::sharing::{is_shared, may_inherit};
use super::{AT_ONCE, Inner, MANAGER};
use crate::cluster::{CALL_TIME, call, status_code};
use crate::ledger::{Ledger, ObjectRef};

/// How long the rest of an application waits for its custom objects to be deleted.
const CUSTOM_TIME: Duration = Duration::from_secs(60);
/// Kinds whose objects have pods.
pub(super) const OWNERS: [&str; 7] = [
    "CronJob",
    "DaemonSet",
    "Deployment",
    "Job",
    "ReplicaSet",
    "ReplicationController",
    "StatefulSet",
];
/// Kubernetes' finalizer of an object that waits for its dependents to be deleted.
pub(super) const FOREGROUND: &str = "foregroundDeletion";
/// How long an object may wait for its dependents. After that, the driver deletes it without
/// waiting.
pub(super) const STUCK_AFTER: Duration = Duration::from_secs(300);

impl Inner {
    /// Removes the objects of an application. Returns those that still exist.
    ///
    /// Custom objects are deleted first, because the controller that has to remove their finalizers
    /// may be part of the same application. `begun` is when the deletion was first requested.
    pub(super) async fn remove_all(
        &self,
        ledger: &Ledger,
        begun: Instant,
        is_urgent: bool,
    ) -> Result<Vec<String>, BackendError> {
        let objects = ledger.objects.iter();
        let (custom, mut rest): (Vec<_>, Vec<_>) =
            objects.partition(|object| is_custom(&object.api_version));
        let left = self.remove_together(ledger, &custom).await;
        let is_gone = left.as_ref().is_ok_and(Vec::is_empty);
        if !is_gone && begun.elapsed() < CUSTOM_TIME {
            return left;
        }
        // No pod of an exclusive application may run beside its next copy.
        if is_urgent && !ledger.exclusive {
            rest = self.release_claimless(ledger, rest).await?;
        }
        let rest = self.remove_together(ledger, &rest).await;
        Ok([left?, rest?].concat())
    }

    /// Removes objects in any order. Returns those that still exist.
    async fn remove_together(
        &self,
        ledger: &Ledger,
        objects: &[&ObjectRef],
    ) -> Result<Vec<String>, BackendError> {
        let removals: Vec<BoxFuture<'_, _>> = objects
            .iter()
            .map(|object| {
                let removal = async move {
                    let gone = self.remove_one(ledger.uid, object, &ledger.namespace);
                    Ok::<_, BackendError>((!gone.await?).then(|| object.to_string()))
                };
                removal.boxed()
            })
            .collect();
        // Try all of them: one that cannot be removed must not keep the others.
        let results: Vec<_> = stream::iter(removals)
            .buffer_unordered(AT_ONCE)
            .collect()
            .await;
        results.into_iter().filter_map(Result::transpose).collect()
    }

    fn app_with(&self, uid: AppUid) -> Option<AppKey> {
        Some(self.known.lock().get(&uid)?.ledger.app.clone())
    }

    /// Removes one object if it belongs to the application, and to no other. `true` when the
    /// application no longer has it.
    pub(super) async fn remove_one(
        &self,
        uid: AppUid,
        object: &ObjectRef,
        namespace: &str,
    ) -> Result<bool, BackendError> {
        if !self
            .app_with(uid)
            .is_some_and(|app| is_shared(&app, object))
        {
            return self.remove_object(uid, object, namespace, true).await;
        }
        let _turn = self.jobs.sharing.read().await;
        Ok(self.leave_to_others(uid, object, namespace)
            || self.remove_object(uid, object, namespace, true).await?)
    }

    /// The same, also if others share the object. Only with `may_keep`, a Job stays for its log.
    pub(super) async fn remove_object(
        &self,
        uid: AppUid,
        object: &ObjectRef,
        namespace: &str,
        may_keep: bool,
    ) -> Result<bool, BackendError> {
        let resource = self
            .cluster
            .resource(&object.api_version, &object.kind)
            .await;
        let (resource, namespaced) = match resource {
            Ok(found) => found,
            Err(error) if error.code == Code::Unsupported => {
                match self.cluster.other_version(object) {
                    Some(found) => found,
                    // Without the kind, no such object can exist.
                    None => return Ok(true),
                }
            }
            Err(error) => return Err(error),
        };
        let api = self.api(&resource, namespaced.then_some(namespace));
        let what = format!("removing {object}");
        let found = match tokio::time::timeout(CALL_TIME, api.get_opt(&object.name)).await {
            // The 404 means that the kind is gone, not the object. The next call looks the kind up
            // again.
            Ok(Err(error)) if status_code(&error) == Some(404) => {
                self.cluster.forget(&object.api_version, &object.kind);
                return Ok(false);
            }
            Ok(found) => call(&what, std::future::ready(found)).await?,
            Err(_) => return Ok(false),
        };
        let Some(found) = found else {
            return Ok(true);
        };
        let ours = found
            .metadata
            .labels
            .as_ref()
            .and_then(|labels| labels.get(UID_LABEL))
            .is_some_and(|label| *label == uid.to_string());
        let ours = ours
            || self
                .app_with(uid)
                .is_some_and(|app| may_inherit(&app, object, &found));
        let keep = || (self.jobs).keep_ended((uid, object), &api, &found, self.marks());
        if !ours || self.holds_kept_claim(object, &found).await? {
            return Ok(true);
        }
        let goes = found.metadata.deletion_timestamp.is_some();
        let grace = "/spec/template/spec/terminationGracePeriodSeconds";
        let grace = found.data.pointer(grace).and_then(Value::as_u64);
        let grace = Duration::from_secs(grace.unwrap_or(0));
        if may_keep && keep().await? {
            let begun = self.known.lock().get(&uid).and_then(|it| it.deleting_since);
            let may_wait = begun.is_some_and(|at| at.elapsed() <= STUCK_AFTER + grace);
            return Ok(!(may_wait && object.has_kind(JobKind::Job) && is_stopping(&json!(found))));
        }
        let is_stuck = goes && {
            let uid = found.metadata.uid.clone().unwrap_or_default();
            let waited = self
                .going
                .lock()
                .entry(uid)
                .or_insert_with(Instant::now)
                .elapsed();
            waited > STUCK_AFTER + grace
                && found.metadata.finalizers.as_deref() == Some(&[FOREGROUND.into()])
        };
        if goes && !is_stuck {
            return Ok(false);
        }
        if is_default_account(object) {
            // An apply without fields removes those of the earlier one.
            let metadata = json!({"name": object.name, "namespace": namespace});
            let bare = json!({"apiVersion": "v1", "kind": object.kind, "metadata": metadata});
            let params = PatchParams::apply(MANAGER).force();
            call(
                &what,
                api.patch(&object.name, &params, &Patch::Apply(&bare)),
            )
            .await?;
            return Ok(true);
        }
        if object.kind == CLAIM {
            self.spare_directory(found.metadata.uid.as_deref()).await?;
        } else if may_have_claims(object) {
            self.spare_directories([namespace.to_owned()].into())
                .await?;
        }
        // Delete the pods and other dependents first: the application runs until they are gone. If
        // a pod never goes, because its worker is dead, stop waiting for it.
        let owns = OWNERS.contains(&object.kind.as_str()) || is_custom(&object.api_version);
        let how = match owns && !is_stuck {
            true => DeleteParams::foreground(),
            false => DeleteParams::background(),
        };
        let params = DeleteParams {
            preconditions: Some(Preconditions {
                uid: found.metadata.uid.clone(),
                resource_version: None,
            }),
            ..how
        };
        match tokio::time::timeout(CALL_TIME, api.delete(&object.name, &params)).await {
            Ok(Ok(either::Either::Right(_))) => Ok(true),
            Ok(Ok(either::Either::Left(_))) => Ok(false),
            Ok(Err(error)) if status_code(&error) == Some(404) => Ok(true),
            Ok(Err(error)) if status_code(&error) == Some(409) => Ok(false),
            Ok(Err(error)) => call(&what, std::future::ready(Err(error))).await,
            Err(_) => Ok(false),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::sync::Arc;

    use krake_driver::{Copies as _, Deletion};
    use krake_model::Epoch;
    use serde_json::json;

    use crate::KubernetesBackend;
    use crate::testing::{Objects, config, made, noted, uid};

    const LEVER: &str = "/apis/example.org/v1/namespaces/krake-default/levers/a";
    const CONTROLLER: &str = "/apis/apps/v1/namespaces/krake-default/deployments/controller";

    /// A cluster with an application of two objects: a custom object with a finalizer, and the
    /// controller that removes it.
    async fn cluster(directory: &Path) -> (Arc<Objects>, KubernetesBackend) {
        let mut lever = made("a");
        lever["metadata"]["finalizers"] = json!(["example.org/controller"]);
        let objects = Arc::<Objects>::default();
        objects.found.lock().extend([
            (LEVER.to_owned(), lever),
            (CONTROLLER.to_owned(), made("controller")),
            noted(&[
                ["apps/v1", "Deployment", "controller"],
                ["example.org/v1", "Lever", "a"],
            ]),
        ]);
        let address = objects.serve().await;
        let backend = KubernetesBackend::new(config(directory, &address)).await;
        (objects, backend.unwrap())
    }

    #[tokio::test]
    async fn a_custom_object_goes_before_the_controller_that_lets_it_go() {
        let scratch = tempfile::tempdir().unwrap();
        let (objects, backend) = cluster(scratch.path()).await;
        for _ in 0..3 {
            let left = backend.delete(uid(), Epoch::default()).await.unwrap();
            assert_eq!(left, Deletion::InProgress(vec!["Lever `a`".to_owned()]));
            assert!(objects.found.lock().contains_key(CONTROLLER));
        }
        objects.found.lock().remove(LEVER);
        let left = backend.delete(uid(), Epoch::default()).await.unwrap();
        assert_eq!(left, Deletion::Gone);
        assert!(objects.found.lock().is_empty());
    }
}
