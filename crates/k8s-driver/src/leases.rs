//! Exclusive applications in a cluster: numbers their pods, stops and restarts them without loss of
//! data, and keeps their Leases for the guard.

use std::time::Duration;

use futures::stream::{self, StreamExt};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::MicroTime;
use k8s_openapi::jiff;
use krake_driver::{BackendError, Code};
use krake_model::keys::{EXCLUSIVE_LABEL, GUARD_PLACE, STOPPED, UID_LABEL};
use krake_model::{AppUid, Viewed as _};
use krake_workload::jobs::{JobEnd, JobKind, JobView, Suspension};
use krake_workload::pods::spec_in;
use kube::api::{Api, DeleteParams, DynamicObject, ListParams, Patch, PatchParams};
use serde_json::{Value, json};

use crate::cluster::{Cluster, call, call_unless, write};
use crate::fit::Placed;
use crate::ledger::{Ledger, ObjectRef};

/// The variable that has the number of a copy.
pub(crate) const NUMBER: &str = "KRAKE_EPOCH";
/// The field of a `StatefulSet` that says when its claims are deleted.
const RETENTION: &str = "persistentVolumeClaimRetentionPolicy";
/// The field manager of everything here, so that the manifests' owner is another one.
const MANAGER: &str = "krake-lease";
/// The value of [`STOPPED`] for a CronJob whose missed runs are not made up for.
pub(crate) const SKIPPING: &str = "skipping";
/// How many objects are changed at the same time.
const AT_ONCE: usize = 8;
/// The most pods of a `StatefulSet` that are ended at once. Its controller ends the others.
const SET_PODS_MAX: u64 = 1000;
/// The name of the Lease that shows that the guard works, and of the guard's usual namespace.
pub(crate) const GUARD: &str = "krake-guard";
/// A node finds that Lease here in any namespace of the guard. GKE Autopilot forbids writing it.
pub(crate) const SYSTEM: &str = "kube-system";
/// The file in which a pod finds its namespace.
const OWN_NAMESPACE: &str = "/var/run/secrets/kubernetes.io/serviceaccount/namespace";
/// How often the guard renews its Lease.
pub(crate) const BEAT_INTERVAL: Duration = Duration::from_secs(20);
/// When the Lease is this old, the guard counts as dead. The clocks of the two may differ.
pub(crate) const GUARD_SILENCE: Duration = Duration::from_secs(90);

/// Gives all containers of an object the number of their copy, if it has one.
pub(crate) fn number_pods(manifest: &mut Value, number: Option<u64>) {
    let Some(number) = number else {
        return;
    };
    let Some((pointer, _)) = spec_in(manifest) else {
        return;
    };
    let Some(pod) = manifest.pointer_mut(pointer) else {
        return;
    };
    for list in ["initContainers", "containers"] {
        let containers = pod.get_mut(list).and_then(Value::as_array_mut);
        for container in containers.into_iter().flatten() {
            let variable = json!({"name": NUMBER, "value": number.to_string()});
            match container.get_mut("env").and_then(Value::as_array_mut) {
                Some(variables) => {
                    variables.retain(|one| one["name"] != NUMBER);
                    variables.push(variable);
                }
                None => container["env"] = json!([variable]),
            }
        }
    }
}

/// How an object is stopped.
#[derive(Debug, PartialEq)]
enum Stop {
    /// It runs nothing.
    Done,
    /// By this merge patch.
    Change(Value),
    /// By deleting it. It has no data, and is applied again later.
    Delete,
}

/// Whether an object is being deleted, or has run to its end.
fn is_over(object: &Value) -> bool {
    let phase = object["status"]["phase"].as_str();
    matches!(phase, Some("Succeeded" | "Failed"))
        || JobEnd::in_status(&object["status"]).is_some()
        || object.view().is_deleted()
}

/// Whether a Job is suspended until the node starts it. A lease neither stops nor starts it.
pub(crate) fn is_waiting(job: &Value) -> bool {
    JobView::live(JobKind::Job, job).suspension() == Some(Suspension::Site)
}

fn stop_of(kind: &str, object: &Value) -> Stop {
    let noted = |before: String, spec: Value| {
        Stop::Change(json!({"metadata": {"annotations": {STOPPED: before}}, "spec": spec}))
    };
    match kind {
        "Deployment" | "StatefulSet" | "ReplicaSet" | "ReplicationController" => {
            match object["spec"]["replicas"].as_u64().unwrap_or(1) {
                0 => Stop::Done,
                replicas => {
                    let mut spec = json!({"replicas": 0});
                    // Otherwise Kubernetes would delete the claims with the pods. The next apply
                    // sets the user's policy again.
                    if object["spec"][RETENTION]["whenScaled"] == "Delete" {
                        spec[RETENTION] = json!({"whenScaled": "Retain"});
                    }
                    noted(replicas.to_string(), spec)
                }
            }
        }
        "Job" | "CronJob" if !is_over(object) && object["spec"]["suspend"] != true => {
            noted("running".to_owned(), json!({"suspend": true}))
        }
        "DaemonSet" | "Pod" if !is_over(object) => Stop::Delete,
        _ => Stop::Done,
    }
}

/// The merge patch that starts a stopped object again.
fn restart_of(object: &Value) -> Option<Value> {
    let before = object.view().annotation(STOPPED)?;
    let spec = before.parse::<u64>().map_or_else(
        |_| json!({"suspend": false}),
        |replicas| json!({"replicas": replicas}),
    );
    Some(json!({"metadata": {"annotations": {STOPPED: null}}, "spec": spec}))
}

/// Finds an object of the application.
pub(crate) async fn find(
    cluster: &Cluster,
    uid: AppUid,
    namespace: &str,
    object: &ObjectRef,
) -> Result<Option<(Api<DynamicObject>, Value)>, BackendError> {
    let found = cluster.resource(&object.api_version, &object.kind).await;
    let resource = match found {
        Ok((resource, true)) => resource,
        Ok((_, false)) => return Ok(None),
        Err(error) if error.code == Code::Unsupported => return Ok(None),
        Err(error) => return Err(error),
    };
    let api = Api::namespaced_with(cluster.client.clone(), namespace, &resource);
    let what = format!("looking at {object}");
    let found = call(&what, api.get_opt(&object.name)).await?;
    let found = found.and_then(|found| serde_json::to_value(&found).ok());
    let is_ours =
        |found: &Value| found["metadata"]["labels"][UID_LABEL] == uid.to_string().as_str();
    Ok(found.filter(is_ours).map(|found| (api, found)))
}

fn merging() -> PatchParams {
    PatchParams {
        field_manager: Some(MANAGER.to_owned()),
        ..PatchParams::default()
    }
}

/// Calls `change` for every object that can have pods. One that fails does not keep the others.
async fn change_all<'a, F: Future<Output = Result<(), BackendError>>>(
    objects: &'a [ObjectRef],
    change: impl Fn(&'a ObjectRef) -> F,
) -> Result<(), BackendError> {
    const KINDS: [&str; 8] = [
        "CronJob",
        "DaemonSet",
        "Deployment",
        "Job",
        "Pod",
        "ReplicaSet",
        "ReplicationController",
        "StatefulSet",
    ];
    let objects = objects
        .iter()
        .filter(|one| KINDS.contains(&one.kind.as_str()));
    let changes: Vec<F> = objects.map(change).collect();
    let results: Vec<_> = stream::iter(changes)
        .buffer_unordered(AT_ONCE)
        .collect()
        .await;
    results.into_iter().collect()
}

/// Stops everything that these objects of an application run.
pub(crate) async fn stop(
    cluster: &Cluster,
    uid: AppUid,
    namespace: &str,
    objects: &[ObjectRef],
) -> Result<(), BackendError> {
    halt(cluster, (uid, namespace), objects, true).await
}

/// The same, but the runs of CronJobs end only with `ends_runs`.
pub(crate) async fn halt(
    cluster: &Cluster,
    (uid, namespace): (AppUid, &str),
    objects: &[ObjectRef],
    ends_runs: bool,
) -> Result<(), BackendError> {
    change_all(objects, |object| async move {
        let Some((api, found)) = find(cluster, uid, namespace, object).await? else {
            return Ok(());
        };
        let what = format!("stopping {object}");
        match stop_of(&object.kind, &found) {
            Stop::Done => {}
            Stop::Change(patch) => {
                let patch = Patch::Merge(&patch);
                write(&what, api.patch(&object.name, &merging(), &patch)).await?;
            }
            Stop::Delete => {
                let params = DeleteParams::background();
                call_unless(404, &what, api.delete(&object.name, &params)).await?;
            }
        }
        match object.kind.as_str() {
            "CronJob" if ends_runs => end_jobs(cluster, namespace, &found["metadata"]["uid"]).await,
            "StatefulSet" => end_pods(cluster, namespace, &found).await,
            _ => Ok(()),
        }
    })
    .await
}

/// Marks the stopped CronJobs among these objects, so that only the latest missed run will start.
pub(crate) async fn skip_runs(
    cluster: &Cluster,
    (uid, namespace): (AppUid, &str),
    objects: &[ObjectRef],
) -> Result<(), BackendError> {
    let patch = Patch::Merge(json!({"metadata": {"annotations": {STOPPED: SKIPPING}}}));
    for object in objects.iter().filter(|it| it.has_kind(JobKind::CronJob)) {
        if let Some((api, cron)) = find(cluster, uid, namespace, object).await?
            && (cron.view().annotation(STOPPED)).is_some_and(|mark| mark != SKIPPING)
        {
            let what = format!("stopping {object}");
            write(&what, api.patch(&object.name, &merging(), &patch)).await?;
        }
    }
    Ok(())
}

/// The names of the pods that a `StatefulSet` has, or had before it was stopped.
fn pod_names(set: &Value) -> impl Iterator<Item = String> {
    let before = set.view().annotation(STOPPED);
    let counts = [
        before.and_then(|before| before.parse().ok()),
        set["spec"]["replicas"].as_u64(),
        set["status"]["replicas"].as_u64(),
    ];
    let count = counts.into_iter().flatten().max().unwrap_or(0);
    let first = set["spec"]["ordinals"]["start"].as_u64().unwrap_or(0);
    let name = set.view().name();
    (first..)
        .take(count.min(SET_PODS_MAX) as usize)
        .map(move |number| format!("{name}-{number}"))
}

/// Deletes all pods of a `StatefulSet`. Its controller would end one after the other, and none
/// while others are not ready. They are found by name, which needs no right to list pods.
async fn end_pods(cluster: &Cluster, namespace: &str, set: &Value) -> Result<(), BackendError> {
    let api = &pod_api(cluster, namespace).await?;
    let end = |name: String| async move {
        let pod = call("looking for a pod", api.get_opt(&name)).await?;
        let runs = pod.filter(|pod| pod.metadata.deletion_timestamp.is_none());
        if runs.is_some_and(|pod| is_owned(&pod, &set["metadata"]["uid"])) {
            call_unless(
                404,
                "stopping a pod",
                api.delete(&name, &DeleteParams::default()),
            )
            .await?;
        }
        Ok(())
    };
    let ends: Vec<_> = pod_names(set).map(end).collect();
    let results: Vec<_> = stream::iter(ends).buffer_unordered(AT_ONCE).collect().await;
    results.into_iter().collect()
}

async fn pod_api(cluster: &Cluster, namespace: &str) -> Result<Api<DynamicObject>, BackendError> {
    let (resource, _) = cluster.resource("v1", "Pod").await?;
    Ok(Api::namespaced_with(
        cluster.client.clone(),
        namespace,
        &resource,
    ))
}

fn is_owned(object: &DynamicObject, owner: &Value) -> bool {
    let mut owners = object.metadata.owner_references.iter().flatten();
    owners.any(|one| Some(one.uid.as_str()) == owner.as_str())
}

/// Whether an application has pods that have not ended. `None` without the right to list pods.
pub(crate) async fn has_pods(
    cluster: &Cluster,
    ledger: &Ledger,
) -> Result<Option<bool>, BackendError> {
    let api = pod_api(cluster, &ledger.namespace).await?;
    let pods = call_unless(403, "listing pods", api.list(&ListParams::default())).await?;
    let is_its = |pod: Placed| {
        let mut objects = ledger.objects.iter();
        objects.any(|object| pod.is_of(&ledger.namespace, &object.kind, &object.name))
    };
    Ok(pods.map(|pods| pods.iter().filter_map(Placed::read).any(is_its)))
}

/// Deletes the Jobs that a `CronJob` has started. The next one starts at its time.
async fn end_jobs(cluster: &Cluster, namespace: &str, owner: &Value) -> Result<(), BackendError> {
    let api = cluster.jobs(namespace).await?;
    let jobs = call("looking for jobs", api.list(&ListParams::default())).await?;
    let runs = |job: &&DynamicObject| is_owned(job, owner) && !is_waiting(&json!(job));
    for job in jobs.items.iter().filter(runs) {
        let name = job.metadata.name.clone().unwrap_or_default();
        let params = DeleteParams::background();
        call_unless(404, "stopping a job", api.delete(&name, &params)).await?;
    }
    Ok(())
}

/// Starts stopped objects again, with as many pods as before. Deleted ones have to be applied.
/// `adjust` may change the patch of each.
pub(crate) async fn restart(
    cluster: &Cluster,
    (uid, namespace): (AppUid, &str),
    objects: &[ObjectRef],
    adjust: &(dyn Fn(&ObjectRef, &mut Value) + Sync),
) -> Result<(), BackendError> {
    change_all(objects, |object| async move {
        let found = find(cluster, uid, namespace, object).await?;
        let Some((api, mut patch)) =
            found.and_then(|(api, found)| Some((api, restart_of(&found)?)))
        else {
            return Ok(());
        };
        adjust(object, &mut patch);
        let what = format!("starting {object}");
        let merge = async |patch: &Value| {
            write(
                &what,
                api.patch(&object.name, &merging(), &Patch::Merge(patch)),
            )
            .await
        };
        let merged = merge(&patch).await?;
        // Otherwise these fields would stay when a later version of the manifest lacks them.
        let mut owners = merged.metadata.managed_fields.unwrap_or_default();
        owners.retain(|owner| owner.manager.as_deref() != Some(MANAGER));
        merge(&json!({"metadata": {"managedFields": owners}})).await?;
        Ok(())
    })
    .await
}

/// The Lease of an application. Its name is that of the ledger.
pub(crate) fn lease_of(uid: AppUid) -> ObjectRef {
    ObjectRef {
        api_version: "coordination.k8s.io/v1".to_owned(),
        kind: "Lease".to_owned(),
        name: Ledger::name(uid),
    }
}

/// Renews the Lease of an application, or creates it. The guard stops the application after `time`.
pub(crate) async fn renew(
    cluster: &Cluster,
    ledger: &Ledger,
    site: &str,
    time: Duration,
) -> Result<(), BackendError> {
    let object = lease_of(ledger.uid);
    let (resource, _) = cluster.resource(&object.api_version, &object.kind).await?;
    let api: Api<DynamicObject> =
        Api::namespaced_with(cluster.client.clone(), &ledger.namespace, &resource);
    let lease = json!({
        "apiVersion": object.api_version,
        "kind": object.kind,
        "metadata": {
            "name": object.name,
            "labels": {UID_LABEL: ledger.uid.to_string(), EXCLUSIVE_LABEL: "true"},
        },
        "spec": {
            "holderIdentity": site,
            "leaseDurationSeconds": time.as_secs().clamp(1, i32::MAX as u64),
            "renewTime": MicroTime(jiff::Timestamp::now()),
        },
    });
    let params = PatchParams::apply(MANAGER).force();
    let patch = Patch::Apply(&lease);
    call(
        "renewing the lease",
        api.patch(&object.name, &params, &patch),
    )
    .await?;
    Ok(())
}

/// The namespace of this process's pod.
pub(crate) async fn own_namespace() -> Option<String> {
    let text = tokio::fs::read_to_string(OWN_NAMESPACE).await.ok()?;
    Some(text.trim().to_owned())
}

/// Notes in the cluster that its guard works: in its own namespace, and in [`SYSTEM`].
pub(crate) async fn beat(cluster: &Cluster) -> Result<(), BackendError> {
    let (own, mut lease) = (own_namespace().await, guard_lease());
    if let Some(own) = &own {
        lease["metadata"]["annotations"] = json!({GUARD_PLACE: own});
    }
    let (params, patch) = (PatchParams::apply(MANAGER).force(), Patch::Apply(&lease));
    let write = async |namespace: &str| {
        let api = guard_api(cluster, namespace).await?;
        let what = format!("noting in namespace `{namespace}` that the guard works");
        call(&what, api.patch(GUARD, &params, &patch))
            .await
            .map(drop)
    };
    match tokio::join!(write(own.as_deref().unwrap_or(GUARD)), write(SYSTEM)) {
        (Err(own), Err(old)) => Err(BackendError::new(old.code, format!("{own}; {old}"))),
        _ => Ok(()),
    }
}

fn guard_lease() -> Value {
    json!({
        "apiVersion": "coordination.k8s.io/v1",
        "kind": "Lease",
        "metadata": {"name": GUARD},
        "spec": {
            "leaseDurationSeconds": GUARD_SILENCE.as_secs(),
            "renewTime": MicroTime(jiff::Timestamp::now()),
        },
    })
}

pub(crate) async fn guard_api(
    cluster: &Cluster,
    namespace: &str,
) -> Result<Api<DynamicObject>, BackendError> {
    let (resource, _) = cluster.resource("coordination.k8s.io/v1", "Lease").await?;
    Ok(Api::namespaced_with(
        cluster.client.clone(),
        namespace,
        &resource,
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_containers_get_the_number_of_their_copy() {
        let numbered = |mut manifest: Value| {
            number_pods(&mut manifest, Some(7));
            manifest
        };
        let variable = json!({"name": "KRAKE_EPOCH", "value": "7"});
        let other = json!({"name": "A", "value": "1"});
        let old = json!({"name": "KRAKE_EPOCH", "value": "6"});
        let pod = json!({"containers": [{"name": "a"}, {"name": "b", "env": [old, other]}],
            "initContainers": [{"name": "c"}]});
        let expected = json!({
            "containers": [{"name": "a", "env": [variable]}, {"name": "b", "env": [other, variable]}],
            "initContainers": [{"name": "c", "env": [variable]}],
        });
        let template = |pod: &Value| json!({"template": {"spec": pod}});
        for (before, after) in [
            (json!({"spec": pod}), json!({"spec": expected})),
            (
                json!({"spec": template(&pod)}),
                json!({"spec": template(&expected)}),
            ),
            (
                json!({"spec": {"jobTemplate": {"spec": template(&pod)}}}),
                json!({"spec": {"jobTemplate": {"spec": template(&expected)}}}),
            ),
            (json!({"data": {}}), json!({"data": {}})),
        ] {
            assert_eq!(numbered(before), after);
        }
    }

    #[test]
    fn what_is_stopped_starts_as_it_was() {
        let stopped = |kind: &str, mut object: Value| {
            let Stop::Change(patch) = stop_of(kind, &object) else {
                panic!("{kind} is changed");
            };
            json_patch_merge(&mut object, &patch);
            assert_eq!(stop_of(kind, &object), Stop::Done, "{object}");
            let patch = restart_of(&object).unwrap();
            json_patch_merge(&mut object, &patch);
            assert_eq!(restart_of(&object), None);
            object["spec"].clone()
        };
        let web = json!({"metadata": {"name": "web"}, "spec": {"replicas": 3}});
        assert_eq!(stopped("Deployment", web), json!({"replicas": 3}));
        assert_eq!(
            stopped("StatefulSet", json!({"spec": {}})),
            json!({"replicas": 1})
        );
        assert_eq!(
            stopped("Job", json!({"spec": {}})),
            json!({"suspend": false})
        );
    }

    #[test]
    fn a_stopped_stateful_set_keeps_its_claims_and_all_its_pods_are_found() {
        let policy = json!({"whenScaled": "Delete", "whenDeleted": "Delete"});
        let mut set = json!({"metadata": {"name": "db"},
            "spec": {"replicas": 3, "ordinals": {"start": 5}, RETENTION: policy}});
        let Stop::Change(patch) = stop_of("StatefulSet", &set) else {
            panic!("it is changed");
        };
        json_patch_merge(&mut set, &patch);
        let kept = json!({"whenScaled": "Retain", "whenDeleted": "Delete"});
        assert_eq!(set["spec"][RETENTION], kept);
        assert_eq!(Vec::from_iter(pod_names(&set)), ["db-5", "db-6", "db-7"]);
    }

    /// A merge patch (RFC 7386).
    fn json_patch_merge(object: &mut Value, patch: &Value) {
        let Value::Object(fields) = patch else {
            *object = patch.clone();
            return;
        };
        if !object.is_object() {
            *object = json!({});
        }
        for (key, value) in fields {
            if value.is_null() {
                object.as_object_mut().unwrap().remove(key);
            } else {
                json_patch_merge(&mut object[key], value);
            }
        }
    }

    #[test]
    fn what_keeps_no_data_is_deleted_and_what_has_ended_stays() {
        assert_eq!(stop_of("DaemonSet", &json!({"spec": {}})), Stop::Delete);
        assert_eq!(
            stop_of("Pod", &json!({"status": {"phase": "Running"}})),
            Stop::Delete
        );
        assert_eq!(
            stop_of("Pod", &json!({"status": {"phase": "Succeeded"}})),
            Stop::Done
        );
        let condition = json!({"type": "Complete", "status": "True"});
        let ended = json!({"spec": {}, "status": {"conditions": [condition]}});
        assert_eq!(stop_of("Job", &ended), Stop::Done);
        for kind in ["PersistentVolumeClaim", "Service"] {
            assert_eq!(stop_of(kind, &json!({})), Stop::Done);
        }
    }
}
