//! Keeps the plain objects of a namespace within its size and its quotas.
//!
//! A write is checked against the objects that exist, so writes at the same time can exceed a limit
//! together. The composer then holds them back from the sites.

use krake_kube_api::ApiError;
use krake_model::plain::app_of;
use krake_node_catalog::catalog::Catalog;
use krake_node_catalog::kinds::resource;
use krake_node_catalog::records;
use krake_plain::bundle::{self, BYTES_MAX, STORED_BYTES_MAX};
use krake_spec::PLAIN_OBJECTS_MAX;
use serde_json::json;

use super::Write;
use crate::admission::contents;
use crate::plain::stored;
use crate::quota::Quotas;
use crate::store::read_error;

/// Refuses an object with which its namespace would grow beyond a limit.
pub(super) async fn check(
    catalog: &Catalog,
    quotas: &Quotas,
    write: &Write<'_>,
) -> Result<(), ApiError> {
    let (kind, object) = (write.kind, &*write.object);
    let (namespace, name) = (write.namespace(), write.name());
    let settings = json!(stored::settings(catalog, namespace));
    let (app, has_quota) = (app_of(namespace), quotas.apply_to(namespace));
    if has_quota {
        // The client's last write may not have reached this replica yet.
        let groups = [catalog.group_of(&app)];
        let read = catalog.catch_up(&groups).await;
        read.map_err(|error| read_error(&error))?;
    }
    let key = records::object_key(&resource(kind), namespace, name);
    let entries = stored::written(catalog, namespace);
    let own = entries.iter().position(|(other, _)| *other == key);
    let before: usize = entries.iter().map(|(_, entry)| entry.value.len()).sum();
    let after = before - own.map_or(0, |at| entries[at].1.value.len()) + object.to_string().len();
    let refuse = |why: String| {
        let text = format!("{} {name:?} is forbidden: {why}", kind.plural);
        Err(ApiError::forbidden(text).about(&kind.group, &kind.plural, name))
    };
    if after > before.max(STORED_BYTES_MAX) {
        return refuse(format!(
            "the namespace would store {after} bytes with Helm's releases, the limit is {STORED_BYTES_MAX}: keep fewer releases (helm upgrade --history-max), or use another namespace"
        ));
    }
    let unread = |error: records::RecordError| ApiError::internal(error.to_string());
    let rights = || stored::rights(catalog, namespace).map_err(unread);
    let is_small = after <= BYTES_MAX
        && settings["overrides"].is_null()
        && (own.is_some() || entries.len() + rights()?.len() < PLAIN_OBJECTS_MAX);
    if !bundle::is_sent(object) || (is_small && !has_quota) {
        return Ok(());
    }
    let mut objects = stored::parse(&entries).map_err(unread)?;
    let sent = stored::application(catalog, namespace).unwrap_or_default();
    let old = bundle::of(&objects, krake_node_catalog::kinds::manifests_of(&sent));
    match own {
        Some(at) => objects[at] = object.clone(),
        None => objects.push(object.clone()),
    }
    let new = bundle::of(&objects, &old);
    let count = new.len() + rights()?.len();
    if own.is_none() && count > PLAIN_OBJECTS_MAX {
        return refuse(format!(
            "a namespace has at most {PLAIN_OBJECTS_MAX} objects: delete some, or use another namespace"
        ));
    }
    // The status says which Jobs have completed.
    let [old, new] = [old, new].map(|all| {
        let mut application = json!({"status": sent["status"], "spec": settings});
        application["spec"]["source"]["manifests"] = all.into();
        application
    });
    if let Some(bytes) = contents::excess(&old, &new, BYTES_MAX) {
        return refuse(format!(
            "the objects of the namespace would have {bytes} bytes at a site, the limit is {BYTES_MAX}: put large files into an image, or use another namespace"
        ));
    }
    let old = Some(&old).filter(|_| !entries.is_empty() || !sent.is_null());
    quotas
        .refusal_of_change(&app, old, &new)
        .map_or(Ok(()), refuse)
}
