//! Refuses what would not work in a sealed namespace, and warns of what it does not protect.

use krake_kube_api::Cause;
use krake_model::Viewed as _;
use krake_model::keys::OFFER_TO;
use krake_model::plain::app_of;
use krake_node_catalog::catalog::Catalog;
use krake_node_catalog::records::object_names;
use krake_node_catalog::sealed::Found;
use krake_seal::values::open_hashes;
use krake_workload::offers::{self};
use krake_workload::possible::Content;
use krake_workload::reserved::OF_SEALS;
use krake_workload::{machines, title};
use serde_json::Value;

use super::{Class, Write};
use crate::access::Caller;
use crate::store::restored::why_unverified;

/// The most hashes that one write is warned of.
const NAMED_MAX: usize = 5;

/// The fault in a write by a user of a sealed namespace.
pub(super) fn fault(write: &Write<'_>) -> Option<Cause> {
    let (caller, object) = (Caller::current()?, &*write.object);
    let holding = caller.holding().filter(|_| !object.view().is_deleted())?;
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
    let is_taken = |one: &Value| {
        let mut before = write.before().manifests().iter().chain([write.before()]);
        one.view()
            .try_name()
            .is_some_and(|name| name.starts_with(OF_SEALS))
            && before.all(|old| title(old) != title(one))
    };
    let mut own = content.objects(|kind| matches!(kind, "ConfigMap" | "NetworkPolicy"));
    if let Some(one) = own.find(|one| is_taken(&one.object)) {
        let why = format!(
            "holders use the names that begin with {OF_SEALS}: rename {}",
            title(&one.object)
        );
        return Some(Cause::new("metadata.name", why));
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
    let count = |one: &Value| machines::all(one.manifests()).count();
    let keys = held.keys.as_ref().filter(|_| count(object) > 0)?;
    let why = "sealed user data grows by a third, and is then too long: keep it below 22,000 bytes";
    (count(object) != count(&keys.sealed(object.clone())?))
        .then(|| Cause::new("spec.source.manifests", why))
}

/// The warnings about an object that a user of a sealed namespace has written.
pub(super) fn warnings(catalog: &Catalog, object: &Value) -> Vec<String> {
    let caller = Caller::current();
    let Some(holding) = caller.as_ref().and_then(|caller| caller.holding()) else {
        return Vec::new();
    };
    let (mut warnings, own) = (Vec::new(), title(object));
    let hashes = open_hashes(object).into_iter().take(NAMED_MAX);
    warnings.extend(hashes.filter(|_| !object.app_view().is_composed()).map(|hash| format!(
        "{own}: {hash} looks like a hash, and is not sealed. If it follows from a Secret, every member can test guesses: use a long random secret, or an annotation that begins with `checksum`"
    )));
    let mut keys = holding.blocking.lock().clone();
    keys.retain(|key| object.view().name() != object_names(key).1);
    if (object["kind"] != "Application" || object.app_view().is_composed())
        && !keys.is_empty()
        && let Some(why) = holding.view(catalog, &app_of(&holding.namespace), |view| {
            keys.iter()
                .find(|key| matches!(view.find(key), Found::Unsigned(_)))
                .map(|key| why_unverified(key))
        })
    {
        warnings.push(format!(
            "{own} is stored, but held back from the sites: {why}"
        ));
    }
    warnings
}
