//! Lets a Job continue where it was: with the indexes that it has finished at other sites, and with
//! the pods that an earlier copy has left here.
//!
//! Kubernetes' controller starts no index that is in the Job's status, and only the status
//! subresource writes that. So the Job is applied suspended, gets its indexes, and is then resumed.
//! Meanwhile it has the annotation [`PREPARING`]. That keeps the node from starting it, and makes
//! the next apply repeat these steps if this one is interrupted.

use krake_driver::{BackendError, Code, Workload};
use krake_model::Viewed as _;
use krake_model::keys::{ENDED_LABEL, PREPARING, WAITING};
use krake_workload::jobs::parts::is_part;
use krake_workload::jobs::skipping::{CANNOT_SKIP, Finished, is_steerable};
use krake_workload::jobs::{JobKind, JobView};
use kube::api::{Api, DynamicObject, Patch};
use serde_json::{Value, json};
use tracing::warn;

use super::Marks;
use super::waiting::{as_starter, suspend};
use crate::cluster::{call, write};
use crate::ledger::ObjectRef;

/// The steps that follow the apply of such a Job.
pub(crate) struct Continuation {
    skipped: Finished,
    /// Whether it must not run without them.
    is_part: bool,
    /// The patch that gives it the state that its order asks for.
    release: Value,
    /// Whether an earlier copy has left it here.
    pub(crate) is_inherited: bool,
}

fn cannot_skip(object: &ObjectRef) -> BackendError {
    BackendError::new(Code::Invalid, format!("{object}: {CANNOT_SKIP}"))
}

impl Continuation {
    /// Suspends the manifest of a Job that has to continue.
    pub(crate) async fn begin(
        workload: &Workload,
        (api, object): (&Api<DynamicObject>, &ObjectRef),
        manifest: &mut Value,
    ) -> Result<Option<Self>, BackendError> {
        if !workload.app.is_plain() || !object.has_kind(JobKind::Job) {
            return Ok(None);
        }
        let (skipped, is_part) = (workload.finished.get(&object.title()), is_part(manifest));
        if !is_steerable(manifest) {
            return if is_part {
                Err(cannot_skip(object))
            } else {
                Ok(None)
            };
        }
        let live = json!(call(&object.to_string(), api.get_opt(&object.name)).await?);
        let is_inherited = live.view().label(ENDED_LABEL).is_some();
        let is_begun = is_inherited || live.view().has(PREPARING);
        if !(is_begun || live.is_null()) || JobView::live(JobKind::Job, &live).end().is_some() {
            return Ok(None);
        } else if is_part && skipped.is_none() {
            let message = format!("{object}: the site does not know its indexes yet");
            return Err(BackendError::new(Code::Busy, message));
        }
        let skipped = skipped.cloned().unwrap_or_default();
        if skipped.is_empty() && !is_begun {
            return Ok(None);
        }
        let labels = json!({WAITING: manifest["metadata"]["labels"][WAITING], ENDED_LABEL: null});
        let release = json!({"metadata": {"labels": labels, "annotations": {PREPARING: null}},
            "spec": {"suspend": manifest["spec"]["suspend"] == true}});
        suspend(manifest);
        manifest["metadata"]["annotations"][PREPARING] = "true".into();
        Ok(Some(Self {
            skipped,
            is_part,
            release,
            is_inherited,
        }))
    }

    /// Gives the Job that was `applied` its indexes, and releases it. Returns its last version.
    pub(crate) async fn finish(
        mut self,
        (api, object): (&Api<DynamicObject>, &ObjectRef),
        applied: &Value,
        marks: Marks,
    ) -> Result<DynamicObject, BackendError> {
        let (what, uid) = (object.to_string(), applied.view().uid());
        let lacks_some = |job: &Value| self.skipped.with(job) != Finished::of(job);
        if lacks_some(applied) {
            let mut patch = json!({"metadata": {"uid": uid}, "status": {}});
            self.skipped.with(applied).write(&mut patch["status"]);
            let (params, patch) = (as_starter(), Patch::Merge(patch));
            match write(&what, api.patch_status(&object.name, &params, &patch)).await {
                Ok(written) if !lacks_some(&json!(written)) => {}
                Err(error) if error.code.is_temporary() => return Err(error),
                written => {
                    let error = written.err().map(|error| error.message);
                    warn!(job = %object, ?error, "the cluster has not taken its finished indexes");
                    if self.is_part {
                        return Err(cannot_skip(object));
                    }
                }
            }
        }
        self.release["metadata"]["uid"] = uid.into();
        for (key, _) in marks {
            self.release["metadata"]["labels"][key] = Value::Null;
        }
        let (params, patch) = (as_starter(), Patch::Merge(self.release));
        write(&what, api.patch(&object.name, &params, &patch)).await
    }
}
