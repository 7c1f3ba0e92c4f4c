//! The events that say what is wrong with a plain object, for as long as that holds.

use krake_model::{AppKey, Viewed as _};
use krake_node_catalog::catalog::Catalog;
use krake_node_catalog::records;
use krake_plain::batch::dispatch::Job;
use serde_json::Value;

/// How the names of an application's warnings begin. The owner deletes the events that begin with the
/// application's name and a dot, and the warning of a Job has to outlast its Application.
pub(crate) fn warnings_of(app: &AppKey) -> String {
    let separator = if app.is_job() {
        "_warning."
    } else {
        ".warning-"
    };
    format!("{}{separator}", app.name)
}

pub(crate) fn warning_name(app: &AppKey, object: &Value) -> String {
    let name = warnings_of(app) + &object.view().uid().replace('-', "");
    match app.is_job() {
        // The warning is not about a Job that has changed its needs.
        true => format!("{name}{:.8}", Job::of(object, 0).class),
        false => name,
    }
}

/// Why no site could run a Job that is placed by itself, at its last attempt.
pub fn why_barred(catalog: &Catalog, app: &AppKey, job: &Value) -> Option<String> {
    let key = records::object("events", &app.namespace, &warning_name(app, job));
    Some(catalog.read(&key)?.0["message"].as_str()?.to_owned())
}
