//! Refuses what would not work in a sealed namespace.

use krake_kube_api::Cause;
use krake_node_catalog::kinds::manifests_of;
use krake_plain::is_deleted;
use krake_workload::machines;
use krake_workload::offers::{self, OFFER_TO};
use krake_workload::possible::Content;
use serde_json::Value;

use super::{Class, Write};
use crate::access::Caller;

/// The fault in a write by a user of a sealed namespace.
pub(super) fn fault(write: &Write<'_>) -> Option<Cause> {
    let (caller, object) = (Caller::current()?, &*write.object);
    let holding = caller.holding().filter(|_| !is_deleted(object))?;
    let is_application = write.class() == Class::Application;
    let content = match is_application {
        true => Content::of(object),
        false => Content::new(std::slice::from_ref(object), &[]),
    };
    let offers = |one: &Value| offers::namespaces(one).is_ok_and(|to| !to.is_empty());
    if content
        .objects(|kind| kind == "Service")
        .any(|one| offers(&one.object))
    {
        let why = format!(
            "a sealed namespace cannot use {OFFER_TO}, because any member can run pods in another namespace: expose the Service, with a password"
        );
        return Some(Cause::new("metadata.annotations", why));
    }
    let (held, pin) = (holding.held(), &object["spec"]["placement"]["pin"]);
    let holders = held.seal.holders();
    if let Some(site) = pin["site"].as_str().filter(|_| is_application)
        && !holders.contains_key(site)
    {
        let all = itertools::join(holders.keys(), ", ");
        let why = format!("{site} is no holder of the sealed namespace: choose one of {all}");
        return Some(Cause::new("spec.placement.pin.site", why));
    }
    let count = |one: &Value| machines::all(manifests_of(one)).count();
    let keys = held.keys.as_ref().filter(|_| count(object) > 0)?;
    let why = "sealed user data grows by a third, and is then too long: keep it below 22,000 bytes";
    (count(object) != count(&keys.sealed(object.clone())?))
        .then(|| Cause::new("spec.source.manifests", why))
}
