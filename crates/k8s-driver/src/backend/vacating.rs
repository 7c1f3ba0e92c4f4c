//! Lets the pods without a claim end by themselves, so that a move does not wait for their grace
//! period. The cluster's garbage collector removes them.

use krake_driver::BackendError;
use krake_model::Viewed as _;
use krake_model::keys::UID_LABEL;
use krake_workload::data::mounted_by;
use krake_workload::list;
use krake_workload::pods::spec_in;
use kube::api::{DeleteParams, ListParams, Preconditions};
use serde_json::{Value, json};

use super::Inner;
use super::jobs::ended::has_results;
use super::removal::{FOREGROUND, OWNERS};
use crate::cluster::{call, call_unless};
use crate::ledger::{Ledger, ObjectRef};
use crate::movers::volumes::users;
use crate::readiness::end_of;

/// Whether a pod belongs to an object, or to one of its `ReplicaSets` or Jobs.
pub(super) fn belongs_to(pod: &Value, object: &Value) -> bool {
    let mut owners = pod.view().owners().iter();
    owners.any(|owner| {
        let name = owner["name"].as_str().unwrap_or_default();
        let is_between = owner["kind"] == "ReplicaSet" || owner["kind"] == "Job";
        owner["uid"] == object.view().uid()
            || is_between && name.rsplit_once('-').map(|it| it.0) == Some(object.view().name())
    })
}

/// Whether no pod of an object mounts a claim, or can come back with one. `mounting` are the pods
/// that mount one now, and may be of an earlier template.
fn may_end_later(object: &Value, mounting: &[&Value]) -> bool {
    // Another finalizer would keep the object, and its pods would go on running.
    let mut finalizers = object.view().finalizers().iter();
    spec_in(object).is_some_and(|(_, pod)| mounted_by(pod).next().is_none())
        && list(&object["spec"], "volumeClaimTemplates").is_empty()
        && finalizers.all(|one| one == FOREGROUND)
        && !mounting.iter().any(|pod| belongs_to(pod, object))
}

impl Inner {
    /// Deletes the objects whose pods mount no claim, and returns the others.
    pub(super) async fn release_claimless<'a>(
        &self,
        ledger: &Ledger,
        objects: Vec<&'a ObjectRef>,
    ) -> Result<Vec<&'a ObjectRef>, BackendError> {
        let place = Some(&*ledger.namespace);
        let fresh = ListParams::default();
        let pods = self.values(("v1", "Pod"), place, &fresh).await?;
        let (mounting, mut rest) = (users(&pods, |_| true), Vec::new());
        for object in objects {
            let has_pods = object.kind == "Pod" || OWNERS.contains(&object.kind.as_str());
            if !(has_pods && self.release_one(ledger, object, &mounting).await?) {
                rest.push(object);
            }
        }
        Ok(rest)
    }

    /// Returns whether the object is deleted, and need not be waited for.
    async fn release_one(
        &self,
        ledger: &Ledger,
        object: &ObjectRef,
        mounting: &[&Value],
    ) -> Result<bool, BackendError> {
        let kind = self.cluster.resource(&object.api_version, &object.kind);
        let api = self.api(&kind.await?.0, Some(&ledger.namespace));
        let what = format!("removing {object}");
        let Some(found) = call(&what, api.get_opt(&object.name)).await? else {
            return Ok(true);
        };
        let value = json!(found);
        // A Job that has ended, or has finished pods, may stay for its log.
        if value["metadata"]["labels"][UID_LABEL] != ledger.uid.to_string()
            || end_of(&value).is_some()
            || has_results(&ledger.app, object, &value)
            || !may_end_later(&value, mounting)
        {
            return Ok(false);
        }
        let params = DeleteParams {
            preconditions: Some(Preconditions {
                uid: found.metadata.uid,
                resource_version: None,
            }),
            ..DeleteParams::background()
        };
        call_unless(404, &what, api.delete(&object.name, &params)).await?;
        Ok(true)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_pods_that_mount_no_claim_may_end_after_the_stop() {
        let claim = json!([{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}]);
        let object = |kind: &str, name: &str, volumes: &Value| {
            json!({"apiVersion": "apps/v1", "kind": kind, "metadata": {"name": name, "uid": name},
                "spec": {"template": {"spec": {"containers": [], "volumes": volumes}}}})
        };
        let none = json!([]);
        let owned = |kind: &str, name: &str| json!({"metadata": {"ownerReferences": [{"kind": kind, "name": name, "uid": "1"}]}});
        let (database, earlier) = (
            owned("StatefulSet", "web-db"),
            owned("ReplicaSet", "web-7d"),
        );
        let web = object("Deployment", "web", &none);
        assert!(may_end_later(&web, &[&database]));
        assert!(!may_end_later(&web, &[&earlier]));
        assert!(!may_end_later(&object("Deployment", "db", &claim), &[]));
        let mut set = object("StatefulSet", "db", &none);
        set["spec"]["volumeClaimTemplates"] = json!([{}]);
        assert!(!may_end_later(&set, &[]));
        let mut held = web;
        held["metadata"]["finalizers"] = json!(["example.org/hold"]);
        assert!(!may_end_later(&held, &[]));
    }
}
