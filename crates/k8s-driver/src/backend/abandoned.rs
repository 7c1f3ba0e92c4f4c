//! Deletes the pods that keep a StatefulSet from reaching its newest revision.
//!
//! Kubernetes replaces no pod of a StatefulSet while one is not ready, not even that one. After a
//! rollback or a correction it would wait forever (kubernetes/kubernetes#67250).

use futures::stream::{self, StreamExt};
use krake_driver::BackendError;
use krake_model::Viewed as _;
use kube::api::{DeleteParams, ListParams, Preconditions};
use serde_json::{Value, json};
use tracing::{info, warn};

use super::claims::STATEFUL_SET;
use super::{AT_ONCE, Inner};
use crate::cluster::{call, call_unless};
use crate::ledger::ObjectRef;

/// The label of a StatefulSet's pod with its revision.
const REVISION_LABEL: &str = "controller-revision-hash";

fn number(object: &Value, pointer: &str) -> u64 {
    object.pointer(pointer).and_then(Value::as_u64).unwrap_or(0)
}

/// Whether the controller should replace pods of a set, and one of its pods is not ready.
fn may_be_stuck(set: &Value) -> bool {
    let pods = number(set, "/status/replicas");
    set["spec"]["updateStrategy"]["type"] != "OnDelete"
        && set["status"]["updateRevision"].is_string()
        && set["status"]["observedGeneration"].as_i64() >= set.view().generation()
        && number(set, "/status/updatedReplicas") < pods
        && number(set, "/status/readyReplicas") < pods
}

/// The pods of a set that have to be deleted. `pods` may include those of others.
fn abandoned<'a>(set: &Value, pods: &'a [Value]) -> Vec<&'a Value> {
    if !may_be_stuck(set) {
        return Vec::new();
    }
    let is_own = |pod: &&Value| pod.view().is_owned_by(set);
    let is_going = |pod: &Value| pod.view().is_deleted();
    let is_ready = |pod: &Value| pod.view().holds("Ready");
    let has = |pod: &Value, revision: &str| {
        pod["metadata"]["labels"][REVISION_LABEL] == set["status"][revision]
    };
    let ordinal = |pod: &Value| {
        let name = pod.view().try_name()?;
        name.rsplit('-').next()?.parse::<u64>().ok()
    };
    let first = number(set, "/spec/ordinals/start")
        + number(set, "/spec/updateStrategy/rollingUpdate/partition");
    let down = pods.iter().filter(is_own);
    let (new, mut old): (Vec<_>, Vec<_>) = down
        .filter(|pod| is_going(pod) || !is_ready(pod))
        .partition(|pod| is_going(pod) || has(pod, "updateRevision"));
    old.retain(|pod| ordinal(pod) >= Some(first));
    old.sort_by_key(|pod| ordinal(pod));
    let (current, mut abandoned): (Vec<_>, Vec<_>) =
        old.into_iter().partition(|pod| has(pod, "currentRevision"));
    // The current revision may be the one that works, and its pod may only be restarting. So its
    // pods go one at a time, and none goes while the newest revision is not ready either.
    if new.is_empty() && abandoned.is_empty() {
        abandoned.extend(current.first());
    }
    abandoned
}

impl Inner {
    /// Deletes the abandoned pods of all applications. The next call repeats what has failed.
    pub(super) async fn delete_abandoned_pods(&self) {
        let mut sets = Vec::new();
        for known in self.known.lock().values() {
            let ledger = &known.ledger;
            let is_stuck = |object: &&ObjectRef| {
                let found = || self.cache.get(ledger.uid, object, &ledger.namespace);
                (object.kind == STATEFUL_SET && object.api_version == "apps/v1")
                    && found().is_some_and(|set| may_be_stuck(&set))
            };
            if !known.applying && known.deleting_since.is_none() {
                let stuck = ledger.objects.iter().filter(is_stuck);
                sets.extend(stuck.map(|object| (ledger.namespace.clone(), object.clone())));
            }
        }
        let free = |(namespace, set): (String, ObjectRef)| async move {
            if let Err(error) = self.free(&namespace, &set).await {
                warn!(namespace, %set, %error, "pods of an abandoned revision could not be deleted");
            }
        };
        stream::iter(sets).for_each_concurrent(AT_ONCE, free).await;
    }

    async fn free(&self, namespace: &str, set: &ObjectRef) -> Result<(), BackendError> {
        let api = self.core("Pod", Some(namespace)).await?;
        let params = ListParams::default().labels(REVISION_LABEL);
        let pods = call("listing pods", api.list(&params)).await?;
        let pods: Vec<Value> = pods.iter().map(|pod| json!(pod)).collect();
        // The set is read after its pods, so that none of them has a newer revision than it knows.
        let (resource, _) = self.cluster.resource(&set.api_version, &set.kind).await?;
        let sets = self.api(&resource, Some(namespace));
        let found = json!(call(&set.to_string(), sets.get_opt(&set.name)).await?);
        for pod in abandoned(&found, &pods) {
            let text = |field: &str| pod["metadata"][field].as_str().map(str::to_owned);
            let (name, mut params) = (text("name").unwrap_or_default(), DeleteParams::default());
            // The pod may have become ready in the meantime.
            params.preconditions = Some(Preconditions {
                uid: text("uid"),
                resource_version: text("resourceVersion"),
            });
            let deleted = call_unless(409, "deleting a pod", api.delete(&name, &params)).await?;
            if deleted.is_some() {
                info!(
                    namespace,
                    pod = name,
                    "deleted a pod of an abandoned revision that was not ready"
                );
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The numbers of the pods that are deleted. Each letter is a pod's revision, in upper case if
    /// the pod is ready. The set's current revision is `a`.
    fn deleted(pods: &str, update: &str, change: impl Fn(&mut Value)) -> String {
        let pod = |(at, letter): (usize, char)| {
            let ready = if letter.is_uppercase() {
                "True"
            } else {
                "False"
            };
            json!({"metadata": {"name": format!("db-{at}"), "ownerReferences": [{"uid": "u"}],
                    "labels": {REVISION_LABEL: letter.to_ascii_lowercase()}},
                "status": {"conditions": [{"type": "Ready", "status": ready}]}})
        };
        let mut set = json!({"metadata": {"uid": "u", "generation": 2}, "spec": {},
            "status": {"observedGeneration": 2, "replicas": pods.len(),
                "currentRevision": "a", "updateRevision": update}});
        change(&mut set);
        let pods: Vec<Value> = pods.chars().enumerate().map(pod).collect();
        let names = abandoned(&set, &pods).into_iter();
        let names = names.filter_map(|pod| pod["metadata"]["name"].as_str());
        names.map(|name| &name[3..]).collect()
    }

    #[test]
    fn only_pods_that_hold_up_the_newest_revision_are_deleted() {
        for (what, pods, update, expected) in [
            ("a rollback", "Abb", "a", "12"),
            ("a correction", "AbB", "c", "1"),
            ("a first version that is corrected", "aaa", "b", "0"),
            ("a rollout", "AbB", "b", ""),
            ("a restart beside a broken revision", "aAb", "b", ""),
            ("a restart beside a correction", "aAb", "c", "2"),
        ] {
            assert_eq!(deleted(pods, update, |_| {}), expected, "{what}");
        }
    }

    #[test]
    fn pods_stay_that_the_controller_would_not_replace() {
        let with = |strategy: Value| {
            deleted("Abb", "a", |set| {
                set["spec"]["updateStrategy"] = strategy.clone();
            })
        };
        assert_eq!(with(json!({"rollingUpdate": {"partition": 2}})), "2");
        assert_eq!(with(json!({"type": "OnDelete"})), "");
        for (key, value) in [("generation", json!(3)), ("uid", json!("other"))] {
            let change = |set: &mut Value| set["metadata"][key] = value.clone();
            assert_eq!(deleted("Abb", "a", change), "", "{key}");
        }
    }
}
