//! Garbage collection: what happens to plain objects when their owners go.
//!
//! Only a recorded removal counts. An owner that is merely absent may be unknown to the federation,
//! or may have been lost in a restore (I11).

use std::collections::BTreeSet;

use krake_model::Viewed as _;
use krake_workload::custom::qualified_kind;
use krake_workload::data::CLAIM;
use krake_workload::shipped::is_protected;
use serde_json::Value;

/// The finalizer of a deleted object whose dependents stay.
pub const ORPHAN: &str = "orphan";

/// The next step for a dependent.
#[derive(Debug, PartialEq, Eq)]
pub enum Step {
    /// Store this version, which lacks the references to its former owners.
    Disown(Value),
    /// Delete it as a client would.
    Delete,
    /// Remove it without a deletion. Its site then keeps the volume of the claim (I13).
    Drop,
}

/// The UIDs of the owners that no longer count.
#[derive(Debug, Default)]
pub struct Former<'a> {
    /// Those that were removed.
    pub removed: BTreeSet<&'a str>,
    /// Those that are deleted without their dependents.
    pub orphaning: BTreeSet<&'a str>,
}

/// Whether the options of a deletion ask to keep the dependents.
pub fn asks_to_orphan(options: &Value) -> bool {
    options["propagationPolicy"] == "Orphan" || options["orphanDependents"] == true
}

/// Whether an object is deleted, and waits until no other names it as its owner.
pub fn is_orphaning(object: &Value) -> bool {
    object.view().is_deleted() && object.view().has_finalizer(ORPHAN)
}

/// Decides about one object. `None` if it names none of the former owners.
pub fn next(object: &Value, former: &Former<'_>) -> Option<Step> {
    let is_in = |uids: &BTreeSet<&str>, owner: &Value| {
        owner["uid"].as_str().is_some_and(|uid| uids.contains(uid))
    };
    let is_former = |one: &Value| is_in(&former.removed, one) || is_in(&former.orphaning, one);
    let owners = object.view().owners();
    if !owners.iter().any(is_former) {
        return None;
    }
    // Removing the user's finalizer from a deleted claim would delete its data.
    let stays = object.view().is_deleted() || is_protected(object);
    if !stays && owners.iter().all(|one| is_in(&former.removed, one)) {
        return Some(match qualified_kind(object) == CLAIM {
            true => Step::Drop,
            false => Step::Delete,
        });
    }
    Some(Step::Disown(without(object, "ownerReferences", is_former)))
}

/// An orphaning owner after its dependents have let go of it. `None` if nothing else holds it.
pub fn after_orphaning(owner: &Value) -> Option<Value> {
    let rest = without(owner, "finalizers", |one| one == ORPHAN);
    (!rest.view().finalizers().is_empty()).then_some(rest)
}

/// An object without the chosen entries of a list in its metadata.
fn without(object: &Value, list: &str, is_chosen: impl Fn(&Value) -> bool) -> Value {
    let mut object = object.clone();
    if let Some(Value::Object(metadata)) = object.get_mut("metadata")
        && let Some(Value::Array(entries)) = metadata.get_mut(list)
    {
        entries.retain(|one| !is_chosen(one));
        if entries.is_empty() {
            metadata.remove(list);
        }
    }
    object
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn owned(kind: &str, owners: &[&str]) -> Value {
        let mut object = crate::object("v1", kind, "a");
        if !owners.is_empty() {
            let owners = owners.iter().map(|uid| json!({"uid": uid}));
            object["metadata"]["ownerReferences"] = owners.collect();
        }
        object
    }

    fn step(object: &Value) -> Option<Step> {
        let former = Former {
            removed: ["gone", "too"].into(),
            orphaning: ["orphaning"].into(),
        };
        next(object, &former)
    }

    #[test]
    fn an_object_goes_only_with_its_last_owner() {
        let left = |owners| Some(Step::Disown(owned("Secret", owners)));
        for (owners, expected) in [
            (&[][..], None),
            (&["unknown"], None),
            (&["gone"], Some(Step::Delete)),
            (&["gone", "too"], Some(Step::Delete)),
            (&["gone", "unknown"], left(&["unknown"])),
            (&["orphaning"], left(&[])),
            (&["gone", "orphaning"], left(&[])),
        ] {
            assert_eq!(step(&owned("Secret", owners)), expected, "{owners:?}");
        }
    }

    #[test]
    fn an_owned_claim_is_never_marked_as_deleted() {
        let mut claim = owned(CLAIM, &["gone"]);
        claim["metadata"]["finalizers"] = json!(["kubernetes.io/pvc-protection"]);
        assert_eq!(step(&claim), Some(Step::Drop));
        claim["metadata"]["finalizers"] = json!(["example.org/keep"]);
        assert!(matches!(step(&claim), Some(Step::Disown(_))));
    }

    #[test]
    fn an_orphaning_owner_stays_for_its_other_finalizers() {
        let left = [json!([ORPHAN]), json!([ORPHAN, "a.org/b"])]
            .map(|finalizers| after_orphaning(&json!({"metadata": {"finalizers": finalizers}})));
        let held = json!({"metadata": {"finalizers": ["a.org/b"]}});
        assert_eq!(left, [None, Some(held)]);
    }
}
