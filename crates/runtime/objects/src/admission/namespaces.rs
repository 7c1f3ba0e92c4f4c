//! Checks and completes Namespace objects.

use krake_kube_api::{ApiError, Cause};
use krake_model::Viewed as _;
use krake_model::ids::is_dns_label;
use krake_model::keys::DOMAINS;
use krake_node_catalog::catalog::Catalog;
use krake_node_catalog::sealed;
use krake_node_catalog::tenants::{self, POD_SECURITY};
use serde_json::{Value, json};

/// The namespace of clients that name none. It always exists.
pub(crate) const DEFAULT: &str = "default";

/// The label with the name, by which selectors of other objects choose namespaces.
const NAME_LABEL: &str = "kubernetes.io/metadata.name";

/// Adds the fields that the server of a real cluster adds.
pub(crate) fn complete(object: &mut Value) {
    let name = object["metadata"]["name"].clone();
    if !object["metadata"]["labels"].is_object() {
        object["metadata"]["labels"] = json!({});
    }
    object["metadata"]["labels"][NAME_LABEL] = name;
    let is_deleted = object.view().is_deleted();
    let phase = if is_deleted { "Terminating" } else { "Active" };
    object["status"] = json!({"phase": phase});
}

/// Checks a Namespace that a client writes. Applications have to be able to use its name.
pub(super) fn admit(object: &mut Value) -> Result<(), ApiError> {
    let (name, mut causes) = (object.view().name(), Vec::new());
    if !is_dns_label(name) {
        let message = format!(
            "`{}` must be 1 to 63 lower-case letters, digits and `-`, with a letter or digit at both ends",
            name.escape_debug()
        );
        causes.push(Cause::new("metadata.name", message));
    }
    let level = object.view().label(POD_SECURITY);
    if level.is_some_and(|it| !["privileged", "baseline", "restricted"].contains(&it)) {
        let why = "must be privileged, baseline or restricted";
        causes.push(Cause::new(format!("metadata.labels[{POD_SECURITY}]"), why));
    }
    if let Some(domain) = tenants::domains(object).find(|it| !it.split('.').all(is_dns_label)) {
        let why = format!(
            "`{}` is not a domain such as example.org: write it in lower case, without a wildcard",
            domain.escape_debug()
        );
        causes.push(Cause::new(format!("metadata.annotations[{DOMAINS}]"), why));
    }
    if !causes.is_empty() {
        return Err(ApiError::invalid("", "Namespace", name, causes));
    }
    complete(object);
    Ok(())
}

/// Checks that a namespace may be deleted. `app` is an application in it. Kubernetes would delete
/// all of them with the namespace. Here that takes a command that names applications.
pub(super) fn admit_delete(name: &str, app: Option<&str>) -> Result<(), ApiError> {
    let refused = |why: String| Err(ApiError::forbidden(why).about("", "namespaces", name));
    match app {
        _ if name == DEFAULT => refused(format!("the namespace {DEFAULT} cannot be deleted")),
        Some(app) => refused(format!(
            "the namespace {name} has applications, such as {app}: delete them first, or all at once with `krakectl namespace purge {name}`"
        )),
        None => Ok(()),
    }
}

/// Whether the quotas of a namespace go with it. That of a sealed one may be there to shut it out.
pub(crate) fn takes_quotas(catalog: &Catalog, namespace: &str) -> bool {
    sealed::recorded(catalog, namespace).is_none()
}
