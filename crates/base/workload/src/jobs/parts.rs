//! Recognises the hidden Jobs into which an Indexed Job is split. Users see only that array.

use krake_model::Viewed as _;
use krake_model::keys::PART;
use serde_json::Value;

/// Whether a plain Job, or its manifest, is a part of an array. Admission keeps users from writing
/// this annotation.
pub fn is_part(job: &Value) -> bool {
    job.view().has(PART)
}

/// The name of the array, if this is the name of a part.
pub fn array_of(part: &str) -> Option<&str> {
    Some(part.rsplit_once('-')?.0)
}

/// The name of the array of which an Application runs a part.
pub fn array_in(application: &Value) -> Option<&str> {
    // Users write the manifests of other Applications, with any annotation.
    application.app_view().key().is_job().then_some(())?;
    let mut manifests = application.manifests().iter();
    let part = manifests.find(|one| one["kind"] == "Job" && is_part(one))?;
    array_of(part.view().name())
}
