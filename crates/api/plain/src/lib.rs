//! Makes the plain objects of a namespace into the manifests of one Application, and shows the
//! manifests of other Applications as plain objects.
//!
//! - [`bundle`]: which objects go to the sites, and how many may
//! - [`compose`]: the next step for the Application of a namespace
//! - [`batch`]: Jobs that are placed by themselves
//! - [`reflect`]: what the objects show of their copies
//! - [`garbage`]: which objects go after their owners
//! - [`rights`]: the roles and bindings that are meant for the sites
//! - [`derived`]: the objects of other Applications
//! - [`adoption`]: the objects of a cluster as plain objects, and back
//! - [`owners`]: which of these objects own the pods, Jobs and claims of a site

pub mod adoption;
pub mod batch;
pub mod bundle;
pub mod compose;
pub mod derived;
pub mod endpoints;
pub mod garbage;
pub mod owners;
pub mod reflect;
pub mod rights;
pub mod shown;

use krake_model::Viewed as _;
use krake_workload::custom::qualified_kind;
use serde_json::Value;

/// The name of the ServiceAccount that every namespace has.
pub const DEFAULT_ACCOUNT: &str = "default";

/// Whether an object is that account. By itself, it needs no Application.
pub fn is_default_account(object: &Value) -> bool {
    qualified_kind(object) == rights::ACCOUNT && object.view().name() == DEFAULT_ACCOUNT
}

/// Gives an Application its next generation.
pub fn raise_generation(application: &mut Value) {
    let generation = &mut application["metadata"]["generation"];
    *generation = (generation.as_i64().unwrap_or(0) + 1).into();
}

#[cfg(test)]
fn object(api_version: &str, kind: &str, name: &str) -> Value {
    serde_json::json!({"apiVersion": api_version, "kind": kind,
        "metadata": {"name": name, "namespace": "shop", "uid": format!("{kind}-{name}")}})
}
