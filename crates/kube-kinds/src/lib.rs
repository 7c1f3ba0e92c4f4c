//! The built-in kinds of Kubernetes, for an API that is served with `krake-kube-api`.

mod checks;
mod columns;
mod kinds;
mod object;
mod schemas;

use krake_kube_api::{ApiError, Kind};
use serde_json::Value;

/// All built-in kinds.
pub fn all() -> Vec<Kind> {
    kinds::builtin()
}

/// The built-in kind with a name such as `Deployment`.
pub fn find(kind: &str) -> Option<Kind> {
    all().into_iter().find(|known| known.kind == kind)
}

/// Completes and checks an object that a client writes. `old` is the object that it replaces.
///
/// # Errors
/// 422 with the fields that are wrong.
pub fn admit(kind: &Kind, old: Option<&Value>, object: &mut Value) -> Result<(), ApiError> {
    checks::admit(kind, old, object)
}
