//! When objects go: deleted ones after their sites have removed them, and Jobs after their time.

use krake_model::application::CopyState;
use krake_model::{Timestamp, Viewed as _};
use krake_workload::shipped::ttl_field;
use krake_workload::shipped::{has_ended, is_own_finalizer, is_protected, origin};
use serde_json::Value;

use super::Namespace;
use super::copies::{SiteCopy, Standing};

/// Removes the finalizers of Krake and Kubernetes from a deleted object that no live site has any
/// more. Returns whether it has no others.
pub(super) fn release(object: &mut Value, namespace: Namespace<'_>) -> bool {
    let mut shipped = namespace.manifests.iter().filter_map(origin);
    let may_have_it = |copy: &SiteCopy<'_>| {
        let is_live = copy.is_live(Standing::Counts) || copy.is_live(Standing::StandsIn);
        let may_get_it = !copy.has_newest && copy.state != CopyState::Failed;
        is_live && (may_get_it || copy.report(object).is_some())
    };
    if !object.view().is_deleted()
        || is_protected(object)
        || shipped.any(|(uid, _)| object.view().uid() == uid)
        || namespace.copies.iter().any(may_have_it)
    {
        return false;
    }
    let Some(Value::Array(finalizers)) = object.pointer_mut("/metadata/finalizers") else {
        return false;
    };
    finalizers.retain(|finalizer| !is_own_finalizer(finalizer));
    finalizers.is_empty()
}

/// When a Job with `ttlSecondsAfterFinished` is removed. A finalizer keeps it.
pub(super) fn end_of_life(job: &Value) -> Option<Timestamp> {
    let seconds = job.pointer(ttl_field(job)?)?.as_i64()?;
    if !has_ended(job) || !job.view().finalizers().is_empty() {
        return None;
    }
    let time = |one: &Value| serde_json::from_value(one["lastTransitionTime"].clone()).ok();
    let ended: Timestamp = job.view().conditions().iter().filter_map(time).max()?;
    Some(ended.plus_millis(seconds.saturating_mul(1000)))
}
