//! The next step for the Application that runs the plain objects of a namespace.

use std::borrow::Cow;

use krake_model::Viewed as _;
use krake_model::condition::{ConditionType, Reason};
use krake_model::keys::KEEP_VOLUMES;
use krake_model::loss::looks_lost;
use krake_model::plain::APP;
use krake_workload::custom;
use krake_workload::pods::spec_in;
use serde_json::{Value, json};

use crate::{bundle, is_default_account};

/// What is stored of a namespace.
#[derive(Debug, Clone, Default)]
pub struct Contents {
    /// The plain objects that clients have written.
    pub objects: Vec<Value>,
    /// See [`crate::rights::manifests`].
    pub rights: Vec<Value>,
    /// The Application with the name [`APP`].
    pub application: Option<Value>,
    /// Whether it has Jobs that are left out of `objects`.
    pub has_other_jobs: bool,
    /// Whether the namespace is being deleted.
    pub is_deleted: bool,
}

/// What to do with the Application.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step {
    /// It is as it should be.
    Nothing,
    /// Store this new one, with a UID and a finalizer.
    Create(Value),
    /// Replace it with this one.
    Update(Value),
}

/// Decides the next step. `now` is the time in RFC 3339.
pub fn next(namespace: &str, contents: &Contents, now: &str) -> Step {
    let objects = contents.objects.iter();
    let mut own = objects.filter(|object| !is_default_account(object));
    let Some(old) = &contents.application else {
        if own.all(|it| it.view().is_deleted()) && !contents.has_other_jobs {
            return Step::Nothing;
        }
        let empty = json!({"apiVersion": "krake.dev/v1", "kind": "Application",
            "metadata": {"name": APP, "namespace": namespace, "generation": 1, "creationTimestamp": now},
            "spec": {"source": {"namespace": {}, "manifests": []}}});
        return Step::Create(with_manifests(&empty, contents, now));
    };
    if !old.app_view().is_composed() || old.view().is_deleted() {
        return Step::Nothing;
    }
    // A user's policy outlasts the objects. The API notes the client that has created an object.
    let mut settings = old["spec"].as_object().into_iter().flatten();
    let is_written = settings
        .any(|(key, value)| key == "standby" || key != "source" && is_set(value))
        || old["metadata"].get("managedFields").is_some();
    let mut new = old.clone();
    let is_empty = own.next().is_none() && !contents.has_other_jobs;
    // The standby goes with the Application.
    if is_empty && (contents.is_deleted || !is_written) && !looks_lost(old) {
        new["metadata"]["deletionTimestamp"] = now.into();
        // Deleted claims are gone by now. Those of StatefulSets stay, as they do in a cluster.
        new["metadata"]["annotations"][KEEP_VOLUMES] = "true".into();
    } else {
        new = with_manifests(old, contents, now);
    }
    if new["spec"] != old["spec"] || new.view().is_deleted() {
        crate::raise_generation(&mut new);
    }
    match new == *old {
        true => Step::Nothing,
        false => Step::Update(new),
    }
}

/// Says of each object of a deleted namespace whether it is deleted now. Objects with pods go
/// first, so that a Pod keeps its NetworkPolicies, Secrets and claims until it has stopped.
pub fn goes_now(objects: &[Value]) -> impl Fn(&Value) -> bool + use<> {
    let has_pods = objects.iter().any(|one| spec_in(one).is_some());
    move |object| !object.view().is_deleted() && (!has_pods || spec_in(object).is_some())
}

/// Whether a part of a spec has any value. A patch that removes the last one leaves an empty map.
fn is_set(part: &Value) -> bool {
    match part {
        Value::Object(fields) => fields.values().any(is_set),
        Value::Array(items) => !items.is_empty(),
        other => !other.is_null(),
    }
}

/// What a write of an Application would store: that of plain objects keeps its manifests.
pub fn as_written<'a>(application: &'a Value, stored: Option<&Value>) -> Cow<'a, Value> {
    let mut written = Cow::Borrowed(application);
    if let Some(stored) = stored
        .filter(|stored| stored.app_view().is_composed() && application.app_view().is_composed())
    {
        written.to_mut()["spec"]["source"]["manifests"] = stored.manifests().into();
    }
    written
}

/// Whether a site is chosen for this manifest: it has pods, or its operator may create some.
pub(crate) fn starts_namespace(manifest: &Value) -> bool {
    match custom::group_of(manifest) {
        Some(_) => !custom::is_optional(manifest),
        None => spec_in(manifest).is_some(),
    }
}

fn with_manifests(old: &Value, contents: &Contents, now: &str) -> Value {
    let (mut new, before) = (old.clone(), old.manifests());
    let mut manifests = bundle::of(&contents.objects, before);
    // Otherwise the first claim would choose a site that may be too small for the pods.
    let is_known = !before.is_empty() || manifests.iter().any(starts_namespace);
    if is_known && !manifests.is_empty() {
        manifests.extend(contents.rights.iter().cloned());
    } else {
        manifests.clear();
    }
    let waits = manifests.is_empty() && old.app_view().copies().count() == 0;
    // GitOps tools wait while `Ready` is false, so a policy that they apply first must not have it.
    let kind = match waits && old["metadata"].get("managedFields").is_some() {
        true => ConditionType::Placed,
        false => ConditionType::Ready,
    };
    let noted = &old["status"]["conditions"][0];
    let is_outdated = match noted["reason"] == Reason::NoWorkload {
        true => noted["type"] != kind,
        false => waits,
    };
    if is_outdated {
        new["status"] = json!({"phase": "Pending", "conditions": [{
            "type": kind, "status": "False",
            "reason": Reason::NoWorkload, "lastTransitionTime": now,
            "message": "no object that runs with the namespace has pods, so no site is chosen yet",
        }]});
    }
    new["spec"]["source"]["manifests"] = manifests.into();
    new
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::object;

    const NOW: &str = "2026-01-01T00:00:00Z";

    /// Carries out one step, after which there must be no other.
    fn settle(contents: &mut Contents) -> Value {
        if let Step::Create(new) | Step::Update(new) = next("shop", contents, NOW) {
            contents.application = Some(new);
        }
        assert_eq!(next("shop", contents, NOW), Step::Nothing);
        contents.application.clone().unwrap_or_default()
    }

    fn with_pod() -> Contents {
        let mut pod = object("v1", "Pod", "web");
        pod["spec"] = json!({"containers": []});
        Contents {
            objects: vec![pod],
            ..Contents::default()
        }
    }

    #[test]
    fn nothing_goes_to_a_site_before_an_object_has_pods() {
        let mut contents = Contents::default();
        assert!(settle(&mut contents).is_null());
        contents.objects = vec![object("v1", "PersistentVolumeClaim", "data")];
        let waiting = settle(&mut contents);
        assert!(waiting.manifests().is_empty());
        assert_eq!(waiting["status"]["phase"], "Pending");

        contents.objects.extend(with_pod().objects);
        let composed = settle(&mut contents);
        assert_eq!(composed.manifests().len(), 2);
        assert_eq!(composed["metadata"]["generation"], 2);

        contents.objects.pop();
        assert_eq!(settle(&mut contents).manifests().len(), 1, "data stays");
    }

    #[test]
    fn a_policy_is_not_unready_before_its_namespace_has_pods() {
        let policy = json!({"metadata": {"generation": 1, "managedFields": []},
            "spec": {"source": {"namespace": {}, "manifests": []}}});
        let mut contents = Contents {
            application: Some(policy),
            ..Contents::default()
        };
        let alone = settle(&mut contents);
        assert!(ConditionType::Ready.of(&alone).is_none());
        assert!(ConditionType::Placed.of(&alone).is_some());

        contents.objects = with_pod().objects;
        let ready = ConditionType::Ready.of(&settle(&mut contents)).cloned();
        assert_eq!(ready.unwrap()["status"], "False");
    }

    #[test]
    fn a_custom_object_starts_its_namespace_unless_it_is_optional() {
        let sent = ["true", "false"].map(|is_optional| {
            let mut lever = object("example.org/v1", "Lever", "a");
            lever["metadata"]["annotations"][krake_model::keys::OPTIONAL] = is_optional.into();
            let mut contents = Contents {
                objects: vec![lever],
                ..Contents::default()
            };
            settle(&mut contents).manifests().len()
        });
        assert_eq!(sent, [0, 1]);
    }

    #[test]
    fn the_application_goes_with_the_last_object_unless_a_client_wrote_it() {
        for (is_written, is_deleted, goes) in [
            (false, false, true),
            (true, false, false),
            (true, true, true),
        ] {
            let mut contents = with_pod();
            let mut application = settle(&mut contents);
            if is_written {
                application["metadata"]["managedFields"] = json!([]);
            }
            let after = settle(&mut Contents {
                application: Some(application),
                is_deleted,
                ..Contents::default()
            });
            assert_eq!(after.view().is_deleted(), goes);
            assert_eq!(
                after["metadata"]["annotations"][KEEP_VOLUMES] == "true",
                goes
            );
        }
    }

    #[test]
    fn the_default_account_neither_creates_the_application_nor_keeps_it() {
        let mut contents = Contents {
            objects: vec![object("v1", "ServiceAccount", "default")],
            ..Contents::default()
        };
        assert!(settle(&mut contents).is_null());
        contents.objects.extend(with_pod().objects);
        assert_eq!(settle(&mut contents).manifests().len(), 2);
        contents.objects.pop();
        assert!(settle(&mut contents).view().is_deleted());
    }

    #[test]
    fn the_application_outlasts_its_objects_while_its_standby_has_the_only_data() {
        let mut contents = with_pod();
        let mut application = settle(&mut contents);
        application["status"] =
            json!({"copies": [{}], "conditions": [{"reason": "DataLooksLost"}]});
        (contents.objects, contents.application) = (Vec::new(), Some(application));
        assert!(!settle(&mut contents).view().is_deleted());
    }

    #[test]
    fn a_deleted_namespace_keeps_its_other_objects_until_its_pods_are_gone() {
        let mut objects = vec![object("v1", "Secret", "db")];
        let going = |all: &[Value]| Vec::from_iter(all.iter().map(goes_now(all)));
        assert_eq!(going(&objects), [true]);
        objects.extend(with_pod().objects);
        assert_eq!(going(&objects), [false, true]);
        objects[1]["metadata"]["deletionTimestamp"] = NOW.into();
        assert_eq!(going(&objects), [false, false]);
    }

    #[test]
    fn an_ordinary_application_with_the_name_is_left_alone() {
        let mut contents = with_pod();
        contents.application = Some(json!({"spec": {"source": {"manifests": []}}}));
        assert_eq!(next("shop", &contents, NOW), Step::Nothing);
    }
}
