//! Recognises the hidden Jobs into which an Indexed Job is split. Users see only that array.

use krake_model::keys::PART;
use krake_model::plain::app_of_job;
use krake_model::{AppKey, Viewed as _};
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

/// The key under which messages name such an Application: that of its array.
pub fn array_key(application: &Value) -> Option<AppKey> {
    Some(app_of_job(
        application.view().namespace(),
        array_in(application)?,
    ))
}
