//! Checks the objects that a write can bring to a site, in whichever way they get there.
//!
//! Only what a write adds is refused. An application that an earlier version accepted stays
//! changeable.

use std::collections::BTreeMap;

use krake_kube_api::Cause;
use krake_node_catalog::kinds::plain::SERVED;
use krake_seal::encryption::encrypted_parts;
use krake_spec::ERRORS_MAX;
use krake_workload::possible::Content;
use krake_workload::{offers, reserved, secrets, title};
use serde_json::Value;

use crate::store::derived;

/// The faults of an application's objects, by a key that is the same wherever the fault is written.
fn faults(application: &Value) -> BTreeMap<String, Cause> {
    let mut faults = BTreeMap::new();
    for possible in Content::of(application).objects(|_| true) {
        let (object, title) = (&*possible.object, title(&possible.object));
        let mut add = |key: String, why: String| {
            let cause = || Cause::new(possible.field.clone(), why);
            // Each fault has a copy of the title, and an invalid title can have any length.
            faults
                .entry(format!("{title:.400} {key}"))
                .or_insert_with(cause);
        };
        for (key, value) in reserved::used_in(object) {
            add(
                format!("{key}={value}"),
                format!(
                    "must not have the label or annotation {key}, because Krake recognises its own objects by it: leave it out"
                ),
            );
        }
        if let Err(why) = offers::namespaces(object) {
            add(why.clone(), why);
        }
        if object["kind"] == "Secret" {
            for field in secrets::mistyped(object) {
                let why = match field.contains('.') {
                    true => format!("{field} of a Secret must be a string: put it in quotes"),
                    false => format!("{field} of a Secret must be a map of keys and strings"),
                };
                add(field, why);
            }
        }
    }
    faults
}

/// The values in an application's objects that no cluster accepts, by the same kind of key. A
/// missing value does not count, because an override may give it to each site.
fn invalid_values(application: &Value) -> BTreeMap<String, Cause> {
    let mut faults = BTreeMap::new();
    // The causes for a Secret would quote its values.
    for possible in Content::of(application).objects(|kind| kind != "Secret") {
        let object = &*possible.object;
        let is_patch = possible.original.is_none() && possible.field.ends_with(".patch");
        let kind = krake_plain::derived::kind_of(object).filter(|_| !is_patch);
        let kind = kind.and_then(|plain| SERVED.iter().find(|kind| kind.plural == plain.plural));
        let causes = kind.and_then(|kind| derived::admitted(kind, object, application).err());
        for cause in causes.into_iter().flatten() {
            if !matches!(cause.reason, "FieldValueRequired" | "FieldValueNotFound") {
                let key = format!("{:.400} {} {}", title(object), cause.field, cause.message);
                let field = format!("{}.{}", possible.field, cause.field);
                faults.entry(key).or_insert(Cause { field, ..cause });
            }
        }
    }
    faults
}

/// The faults that the Application `new` has, and `old` had not.
pub(crate) fn new_faults(old: &Value, new: &Value) -> Vec<Cause> {
    added(old, new, faults)
}

/// The same for values that no cluster accepts. A plain object has passed these checks already.
pub(crate) fn new_invalid_values(old: &Value, new: &Value) -> Vec<Cause> {
    added(old, new, invalid_values)
}

/// The fault of an Application with encrypted parts that `old` does not have. Only a node writes
/// them, because their notes can give a manifest any digest.
pub(crate) fn new_encrypted(old: &Value, new: &Value) -> Option<Cause> {
    let mut parts = encrypted_parts(new);
    let part = parts.find(|part| encrypted_parts(old).all(|known| known != *part))?;
    let why = format!(
        "{:.300} has encrypted values, as a node shows them while no site with their key answers: apply your own files, or read the application again",
        title(part)
    );
    Some(Cause::new("spec", why))
}

fn added(old: &Value, new: &Value, faults: fn(&Value) -> BTreeMap<String, Cause>) -> Vec<Cause> {
    let mut found = faults(new);
    if !found.is_empty() {
        let known = faults(old);
        found.retain(|key, _| !known.contains_key(key));
    }
    found.into_values().take(ERRORS_MAX).collect()
}

/// The most bytes that a site gets of the Application `new`, if it grows beyond a limit.
pub(crate) fn excess(old: &Value, new: &Value, limit: usize) -> Option<usize> {
    let bytes = Content::of(new).bytes();
    (bytes > limit && bytes > Content::of(old).bytes()).then_some(bytes)
}
