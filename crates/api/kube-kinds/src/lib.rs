//! The built-in kinds of Kubernetes, for an API that is served with `krake-kube-api`.
//!
//! [`all`] and [`find`] give the kinds, and [`admit`] completes and checks their objects. It checks
//! names, selectors, resources, ports, schedules, the rules of Jobs and immutable fields. That is
//! less than a cluster does: the cluster that runs an object has the last word.

mod checks;
pub mod columns;
mod defaults;
pub mod definitions;
mod generated;
mod immutable;
mod kept;
mod kinds;
pub mod object;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;

use krake_kube_api::{ApiError, Kind};
use serde_json::Value;

pub use crate::defaults::fill_cluster_defaults;
pub use crate::generated::{JOB_LABELS, generate_job_labels};
pub use crate::kinds::{all, find};

/// Completes and checks an object that a client writes. `old` is the object that it replaces. Do
/// not call it for a write to the status.
///
/// # Errors
/// 422 with the fields that are wrong.
pub fn admit(kind: &Kind, old: Option<&Value>, object: &mut Value) -> Result<(), ApiError> {
    /// How many errors are reported.
    const CAUSES_MAX: usize = 20;
    defaults::fill(&kind.kind, object);
    match old {
        Some(old) => kept::keep_assigned(&kind.kind, old, object),
        None => defaults::fill_status(kind, object)?,
    }
    let mut causes = checks::check(&kind.kind, object);
    if let Some(old) = old {
        // An earlier version may have stored an invalid object, and that must stay writable.
        if !causes.is_empty() {
            let known = checks::check(&kind.kind, old);
            let known = BTreeSet::from_iter(known.iter().map(|one| (&one.field, &one.message)));
            causes.retain(|cause| !known.contains(&(&cause.field, &cause.message)));
        }
        causes.extend(immutable::check(kind, old, object));
    }
    if causes.is_empty() {
        return Ok(());
    }
    causes.truncate(CAUSES_MAX);
    let name = object::name(object);
    Err(ApiError::invalid(&kind.group, &kind.kind, name, causes))
}
