//! The manifests that the sites get of a namespace's plain objects.

use std::collections::BTreeMap;

use krake_model::Viewed as _;
use krake_workload::digest;
use krake_workload::encrypted::is_encrypted;
use krake_workload::shipped::{has_ended, is_protected, manifest_of, origin};
use serde_json::Value;

use crate::batch::is_apart;
use crate::reflect::{is_invalid, is_overdue};

/// The most bytes of the manifests of a namespace. An Application may have more, which leaves room
/// for roles, and for writes that several nodes accept at the same time.
pub const BYTES_MAX: usize = 768 * 1024;
/// The most bytes that the catalog stores of a namespace's plain objects, with Helm's releases.
pub const STORED_BYTES_MAX: usize = 8 * 1024 * 1024;

/// Whether this is a Secret in which Helm keeps a release.
pub fn is_release(object: &Value) -> bool {
    object["kind"] == "Secret" && object["type"] == "helm.sh/release.v1"
}

/// Whether the sites get a plain object with its namespace.
pub fn is_sent(object: &Value) -> bool {
    (!object.view().is_deleted() || is_protected(object))
        && !is_release(object)
        && object.view().kind() != ("", krake_model::plain::TEMPLATE)
        && !is_apart(object)
        && !is_invalid(object)
        && !is_overdue(object)
}

/// The manifests of these objects. `before` are those that the sites have now.
pub fn of<'a>(objects: impl IntoIterator<Item = &'a Value>, before: &[Value]) -> Vec<Value> {
    let before = before.iter().filter_map(|one| Some((origin(one)?.0, one)));
    let before: BTreeMap<&str, &Value> = before.collect();
    let manifest = |object: &Value| {
        let sent = before.get(object.view().uid());
        let new = manifest_of(object);
        // Encryption makes no new revision: a holder of the key encrypts the sent manifest in
        // place.
        let is_same = |sent: &Value| {
            (is_encrypted(sent) || is_encrypted(&new)) && digest(sent) == digest(&new)
        };
        // Another manifest would be another job, and would run again.
        let kept = sent.filter(|sent| has_ended(object) || is_same(sent));
        kept.map_or(new, |sent| (*sent).clone())
    };
    let sent = objects.into_iter().filter(|object| is_sent(object));
    sent.map(manifest).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::object;

    #[test]
    fn releases_and_deleted_objects_go_to_no_site() {
        let mut objects = ["release", "deleted", "sent"].map(|name| object("v1", "Secret", name));
        objects[0]["type"] = "helm.sh/release.v1".into();
        objects[1]["metadata"]["deletionTimestamp"] = "2026-01-01T00:00:00Z".into();
        assert_eq!(of(&objects, &[]), [manifest_of(&objects[2])]);
    }

    #[test]
    fn a_deleted_claim_stays_at_its_site_while_it_has_a_finalizer_of_its_user() {
        let mut claim = object("v1", "PersistentVolumeClaim", "data");
        claim["metadata"]["deletionTimestamp"] = "2026-01-01T00:00:00Z".into();
        let sent = ["example.org/keep", "kubernetes.io/pvc-protection"].map(|finalizer| {
            claim["metadata"]["finalizers"] = json!(["krake.dev/copies", finalizer]);
            is_sent(&claim)
        });
        assert_eq!(sent, [true, false]);
    }

    #[test]
    fn a_job_that_has_ended_keeps_its_manifest_until_it_is_created_again() {
        let mut job = object("batch/v1", "Job", "migrate");
        let before = of([&job], &[]);
        job["metadata"]["labels"] = json!({"seen": "yes"});
        assert_ne!(of([&job], &before), before);
        job["status"] = json!({"conditions": [{"type": "Complete", "status": "True"}]});
        assert_eq!(of([&job], &before), before);
        job["metadata"]["uid"] = "another".into();
        assert_ne!(of([&job], &before), before);
    }
}
