//! Shows the end of a Job or a Pod exactly when the owner has recorded it.
//!
//! The owner's record decides whether another site runs it again. The record and the object's status
//! are two writes, and either can be lost with a leader.

use krake_model::{Timestamp, Viewed as _};
use krake_workload::digest;
use krake_workload::jobs::Progress;
use krake_workload::jobs::{JobEnd, JobKind, has_end};
use krake_workload::shipped::{has_ended, origin};
use serde_json::{Value, json};

use super::copies::Seen;
use super::{Namespace, Standing, remove};
use crate::batch::is_apart;
use crate::derived::job_status;

/// The reason of a Pod that has failed because its site no longer has it.
pub const NODE_LOST: &str = "NodeLost";

/// Corrects the status that `object` has got from the reports.
pub(super) fn show(
    object: &mut Value,
    stored: &Value,
    seen: &Seen<'_>,
    namespace: Namespace<'_>,
    now: Timestamp,
) {
    let Some(kind) = JobKind::of(stored).filter(|_| has_end(stored) && !has_ended(stored)) else {
        return;
    };
    let is_its = |one: &&Value| origin(one).is_some_and(|(uid, _)| stored.view().uid() == uid);
    let Some(own) = namespace.manifests.iter().find(is_its).map(digest) else {
        return;
    };
    // The Application of a Job that is placed by itself has no other Job, and ends with it.
    let has = |all: &[String]| all.iter().any(|one| is_apart(stored) || *one == own);
    let end = match (has(namespace.failed), has(namespace.ended)) {
        (true, _) => Progress::Failed,
        (false, true) => Progress::Succeeded,
        (false, false) => {
            // A site that has an older manifest reports another digest.
            if has_ended(object) && seen.is_current && !is_apart(stored) {
                match stored.get("status") {
                    Some(status) => object["status"] = status.clone(),
                    None => remove(object, "status"),
                }
            }
            return;
        }
    };
    let mut copies = namespace.copies.iter();
    let may_report = copies.any(|one| one.is_live(Standing::Counts) && one.objects.is_none());
    if !seen.live.is_empty() || may_report {
        return;
    }
    let now = now.to_seconds_string();
    if kind == JobKind::Job {
        object["status"] = job_status(stored, end);
        object["status"]["conditions"][0]["lastTransitionTime"] = now.into();
    } else if kind.is_custom() {
        let failed = JobEnd::Failed(Some("the details were lost with its site"));
        object["status"] = if end == Progress::Failed {
            failed
        } else {
            JobEnd::Succeeded
        }
        .status(kind, &now);
    } else {
        // The record has no result for a Pod.
        object["status"] = json!({"phase": "Failed", "reason": NODE_LOST,
            "message": "it has lost its site, or was removed there; it does not start again"});
    }
}
