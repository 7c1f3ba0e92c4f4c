//! Keeps the plain objects of a namespace within its size and its quotas.
//!
//! A write is checked against the objects that exist, so writes at the same time can exceed a limit
//! together. The composer then holds them back from the sites.

use std::collections::BTreeSet;

use krake_consensus::Entry;
use krake_kube_api::ApiError;
use krake_model::Viewed as _;
use krake_model::plain::app_of;
use krake_node_catalog::catalog::Catalog;
use krake_node_catalog::kinds::resource;
use krake_node_catalog::{records, shares};
use krake_plain::batch::width;
use krake_plain::batch::{JOBS_BYTES_MAX, JOBS_MAX, Placed};
use krake_plain::bundle::{self, BYTES_MAX, STORED_BYTES_MAX};
use krake_spec::PLAIN_OBJECTS_MAX;
use krake_workload::jobs::JobKind;
use krake_workload::jobs::peers::{narrowed, takes_turns};
use krake_workload::shipped::{has_ended, origin};
use krake_workload::title;
use serde_json::{Value, json};

use super::{JobCounts, Mode, Write};
use crate::admission::contents;
use crate::plain::jobs;
use crate::quota::Quotas;
use crate::store::read_error;
use crate::stored;

/// Why a Job is beyond the limits for all Jobs of its namespace, or could never start.
fn job_refusal(
    catalog: &Catalog,
    (quotas, counts): (&Quotas, &JobCounts),
    write: &Write<'_>,
    key: &str,
) -> Option<String> {
    let namespace = write.namespace();
    let own = write.object.to_string().len();
    let (count, bytes) = counts.with(catalog, namespace, key, own);
    let grows = write
        .old
        .is_none_or(|old| shares::grows(Some(old), write.object));
    let advice = match JobKind::Pod.is(write.object) {
        true => format!(
            "delete some (kubectl delete pods -n {namespace} --field-selector status.phase=Succeeded), or use another namespace"
        ),
        false => format!(
            "delete some (kubectl delete jobs -n {namespace} --field-selector status.succeeded=1), set ttlSecondsAfterFinished, or use another namespace"
        ),
    };
    if write.old.is_none() && count > JOBS_MAX {
        return Some(format!(
            "a namespace has at most {JOBS_MAX} Jobs, finished ones included: {advice}"
        ));
    } else if grows && bytes > JOBS_BYTES_MAX {
        return Some(format!(
            "the Jobs of the namespace would have {bytes} bytes, the limit is {JOBS_BYTES_MAX}: {advice}"
        ));
    } else if grows && own > BYTES_MAX {
        return Some(format!(
            "it has {own} bytes, the limit is {BYTES_MAX}: put large files into an image"
        ));
    }
    let is_changed = write
        .old
        .is_none_or(|old| old["spec"] != write.object["spec"]);
    let refusal = quotas
        .refusal_of_job(namespace, write.object)
        .filter(|_| is_changed)?;
    let services = catalog.read_all(&records::objects("services", namespace));
    let services = Vec::from_iter(services.into_iter().map(|(_, service, _)| service));
    match takes_turns(write.object, &services) {
        true => quotas.refusal_of_job(namespace, &narrowed(write.object, 1)),
        false => Some(refusal),
    }
}

/// Refuses an object with which its namespace would grow beyond a limit.
pub(super) async fn check(
    catalog: &Catalog,
    (quotas, counts): (&Quotas, &JobCounts),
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
    let refuse = |why: String| {
        let text = format!("{} {name:?} is forbidden: {why}", kind.plural);
        Err(ApiError::forbidden(text).about(&kind.group, &kind.plural, name))
    };
    if has_quota && write.mode != Mode::Store {
        quotas.count_refusal(&key, object).map_or(Ok(()), refuse)?;
    }
    let entry = write
        .has_end()
        .then(|| catalog.get(catalog.group_of(&app), &key))
        .flatten();
    let placed = Placed::of(object).or_else(|| jobs::placed(&key, entry.as_ref()?));
    if let Some(placed) = placed.filter(|_| write.has_end()) {
        job_refusal(catalog, (quotas, counts), write, &key).map_or(Ok(()), refuse)?;
        // Such a Job waits until its namespace has the capacity for it.
        if placed.is_apart() || write.old.is_none() {
            return Ok(());
        }
    }
    let mut entries = stored::written(catalog, namespace);
    entries.retain(|(key, entry)| !jobs::is_apart(key, entry));
    let own = entries.iter().position(|(other, _)| *other == key);
    let size = |(key, entry): &(String, Entry)| match jobs::placed(key, entry) {
        Some(_) => 0,
        None => entry.value.len(),
    };
    let before: usize = entries.iter().map(size).sum();
    let after = before - own.map_or(0, |at| size(&entries[at])) + object.to_string().len();
    if after > before.max(STORED_BYTES_MAX) {
        return refuse(format!(
            "the namespace would store {after} bytes with Helm's releases, the limit is {STORED_BYTES_MAX}: keep fewer releases (helm upgrade --history-max), or use another namespace"
        ));
    }
    let unread = |error: records::RecordError| ApiError::internal(error.to_string());
    let rights = || stored::rights(catalog, namespace).map_err(unread);
    let all: usize = entries.iter().map(|(_, entry)| entry.value.len()).sum();
    let is_small = all - before + after <= BYTES_MAX
        && settings["overrides"].is_null()
        && (own.is_some() || entries.len() + rights()?.len() < PLAIN_OBJECTS_MAX);
    if !bundle::is_sent(object) || (is_small && !has_quota) {
        return Ok(());
    }
    let mut objects = stored::parse(&entries).map_err(unread)?;
    let sent = stored::application(catalog, namespace).unwrap_or_default();
    let manifests = sent.manifests();
    let uids = BTreeSet::from_iter(manifests.iter().filter_map(|one| Some(origin(one)?.0)));
    let is_own = |one: &Value| own.is_some() && one.view().uid() == object.view().uid();
    let is_sent = |one: &Value| one.view().try_uid().is_some_and(|uid| uids.contains(uid));
    objects
        .retain(|one| Placed::of(one).is_none() || is_sent(one) && !has_ended(one) || is_own(one));
    // A Job counts with the pods that its quota has left it.
    let could_fit = |job: &Value| quotas.refusal_of_job(namespace, job).is_none();
    width::lower(&mut objects, manifests, could_fit);
    let old = bundle::of(&objects, manifests);
    match objects.iter().position(|one| {
        is_own(one) || title(one) == title(object) && one["apiVersion"] == object["apiVersion"]
    }) {
        Some(at) => {
            let note = Placed::of(&std::mem::replace(&mut objects[at], object.clone()));
            note.iter().for_each(|note| note.note(&mut objects[at]));
        }
        None => objects.push(object.clone()),
    }
    width::lower(&mut objects, manifests, could_fit);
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
    let old = (!entries.is_empty() || !sent.is_null()).then_some(&old);
    quotas
        .refusal_of_change(&app, old, &new)
        .map_or(Ok(()), refuse)
}
