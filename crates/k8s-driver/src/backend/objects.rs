//! Single objects in the cluster: checks their owner, applies and removes them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use k8s_openapi::ByteString;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ManagedFieldsEntry;
use krake_driver::{BackendError, Code, Workload};
use krake_model::AppUid;
use krake_workload::scalers::scalers_of;
use krake_workload::secrets::scrub;
use krake_workload::{digest, is_custom, list};
use kube::api::{Api, DeleteParams, DynamicObject, Patch, PatchParams, PostParams, Preconditions};
use serde_json::{Map, Value, json};

use super::dry_run::try_create;
use super::machines::keep_built;
use super::marks::unmark;
use super::mirrors::is_service;
use super::{Inner, MANAGER};
use crate::cluster::{CALL_TIME, call, call_unless, status_code, write};
use crate::leases::number_pods;
use crate::ledger::{APP_ANNOTATION, Ledger, ObjectRef, UID_LABEL};
use crate::{openshift, readiness};

/// Kinds whose objects have pods.
const OWNERS: [&str; 7] = [
    "CronJob",
    "DaemonSet",
    "Deployment",
    "Job",
    "ReplicaSet",
    "ReplicationController",
    "StatefulSet",
];
/// A part of the message with which an apply is refused if a list has several items with one name.
pub(super) const DUPLICATES: &str = "duplicate entries for key";
/// Kubernetes' finalizer of an object that waits for its dependents to be deleted.
const FOREGROUND: &str = "foregroundDeletion";
/// How long an object may wait for its dependents. After that, the driver deletes it without
/// waiting.
const STUCK_AFTER: Duration = Duration::from_secs(300);
/// The kind that defines other kinds.
pub(super) const DEFINITION: &str = "CustomResourceDefinition";

/// Distinguishes versions of an object.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Fingerprint {
    /// Changes when the object is deleted and created again.
    pub(super) uid: String,
    generation: Option<i64>,
    /// A digest of the content, for objects that have no generation.
    content: Option<String>,
    version: u64,
}

impl Fingerprint {
    /// Whether `other` is a later version of the object with a different content. A change of the
    /// status alone does not count.
    pub(super) fn is_before(&self, other: &Self) -> bool {
        match (self.generation, other.generation) {
            (Some(own), Some(later)) if self.uid == other.uid => own < later,
            (None, None) if self.content == other.content => false,
            _ => self.version < other.version,
        }
    }
}

/// A digest of what people write into an object: everything but its status and most of its
/// metadata. `apiVersion` and `kind` are left out because items of a list lack them.
fn content(object: &Value) -> Option<String> {
    let of_server = ["apiVersion", "kind", "metadata", "status"];
    let fields = object.as_object()?.iter();
    let fields = fields.filter(|(key, _)| !of_server.contains(&key.as_str()));
    let mut content: Map<String, Value> = fields.map(|(k, v)| (k.clone(), v.clone())).collect();
    for part in ["labels", "annotations"] {
        let words = object["metadata"][part].as_object().into_iter().flatten();
        // Controllers store state in these annotations, such as that of autoscalers.
        let words = words.filter(|(key, _)| !key.contains("alpha.kubernetes.io/"));
        let words: Map<String, Value> = words.map(|(k, v)| (k.clone(), v.clone())).collect();
        content.insert(format!("metadata.{part}"), words.into());
    }
    let name = object["metadata"]["name"].as_str().unwrap_or_default();
    openshift::drop_filled(name, &mut content);
    Some(digest(&Value::Object(content)))
}

pub(super) fn uid(object: &Value) -> &str {
    let uid = object.pointer("/metadata/uid").and_then(Value::as_str);
    uid.unwrap_or_default()
}

pub(super) fn fingerprint(object: &Value) -> Fingerprint {
    // The generation of a Route also rises when the platform gives it a host.
    let generation = object
        .pointer("/metadata/generation")
        .and_then(Value::as_i64)
        .filter(|_| !openshift::looks_like_route(object));
    Fingerprint {
        uid: uid(object).to_owned(),
        generation,
        content: generation.map_or_else(|| content(object), |_| None),
        version: object
            .pointer("/metadata/resourceVersion")
            .and_then(Value::as_str)
            .and_then(|text| text.parse().ok())
            .unwrap_or(0),
    }
}

/// Whether this is the service account that Kubernetes creates in every namespace. Pods have it
/// unless they name another one, and people give it `imagePullSecrets`. So an application may take
/// it over, but its end must not be the end of the account.
fn is_default_account(object: &ObjectRef) -> bool {
    let ObjectRef {
        api_version,
        kind,
        name,
    } = object;
    (api_version.as_str(), kind.as_str(), name.as_str()) == ("v1", "ServiceAccount", "default")
}

/// The kind that objects of this kind exist to create, so that a site that denies it denies both.
///
/// Pods and ReplicaSets are not among them: nearly every application creates some, and a site that
/// denies these kinds means those that no Deployment, StatefulSet or Job looks after.
fn created_by(object: &ObjectRef) -> Option<ObjectRef> {
    let is_cron = object.kind == "CronJob" && object.api_version.starts_with("batch/");
    is_cron.then(|| ObjectRef {
        api_version: "batch/v1".to_owned(),
        kind: "Job".to_owned(),
        name: object.name.clone(),
    })
}

impl Inner {
    /// Refuses an object that belongs to another application or was not created by Krake.
    ///
    /// Also refuses a new object (`is_new`) while an earlier one of the application with the same
    /// name is being deleted.
    pub(super) async fn check_owner(
        &self,
        workload: &Workload,
        object: &ObjectRef,
        namespace: &str,
        is_new: bool,
    ) -> Result<(), BackendError> {
        let found = self
            .cluster
            .resource(&object.api_version, &object.kind)
            .await;
        let (resource, namespaced) = match found {
            // Without the kind, no such object can exist.
            Err(error)
                if error.code == Code::Unsupported && brought(workload, object).is_some() =>
            {
                return Ok(());
            }
            found => found?,
        };
        let api = self.api(&resource, namespaced.then_some(namespace));
        // Ask etcd, not the API server's cache: an object that is missing there may exist, and the
        // driver would take it over.
        let what = object.to_string();
        let mut components = workload.components.iter().filter(|_| is_service(object));
        let found = match components.find(|one| ObjectRef::of(one).as_ref() == Some(object)) {
            Some(service) => {
                self.take_over(&api, (namespace.to_owned(), object.name.clone()), service)
                    .await?
            }
            None => call_unless(404, &what, api.get(&object.name)).await?,
        };
        let Some(found) = found else {
            return Ok(());
        };
        let label = found
            .metadata
            .labels
            .as_ref()
            .and_then(|labels| labels.get(UID_LABEL));
        match label {
            Some(uid) if *uid == workload.uid.to_string() => {
                if is_new && found.metadata.deletion_timestamp.is_some() {
                    return Err(BackendError::new(
                        Code::Busy,
                        format!("{object} is still being removed"),
                    ));
                }
                Ok(())
            }
            Some(uid) => {
                let other = found
                    .metadata
                    .annotations
                    .as_ref()
                    .and_then(|annotations| annotations.get(APP_ANNOTATION))
                    .unwrap_or(uid);
                Err(taken(object, other))
            }
            None if is_default_account(object) => Ok(()),
            None => Err(BackendError::new(
                Code::Forbidden,
                format!(
                    "{object} exists in {namespace} and was not created by Krake; rename yours or remove that one"
                ),
            )),
        }
    }

    pub(super) fn admit_kind(
        &self,
        object: &ObjectRef,
        namespaced: bool,
    ) -> Result<(), BackendError> {
        let name = match object.api_version.split_once('/') {
            Some((group, _)) => format!("{group}/{}", object.kind),
            None => object.kind.clone(),
        };
        let is_among = |names: &[String]| self.cluster.is_among(names, object);
        let is_denied =
            |object: &ObjectRef| self.cluster.is_among(&self.config.denied_kinds, object);
        let reason = if is_denied(object) {
            format!("this site does not admit {name}")
        } else if created_by(object).is_some_and(|made| is_denied(&made)) {
            format!("this site does not admit Jobs, which {object} creates")
        } else if Ledger::reserves(object) {
            format!("{object} has a name that Krake uses for its own objects; rename it")
        } else if !namespaced && !is_among(&self.config.cluster_scoped_kinds) {
            format!("{object} belongs to the whole cluster, which this site does not admit")
        } else {
            return Ok(());
        };
        Err(BackendError::new(Code::Forbidden, reason))
    }

    pub(super) async fn apply_one(
        &self,
        workload: &Workload,
        manifest: &Value,
        ledger: &Ledger,
    ) -> Result<Option<(ObjectRef, Fingerprint)>, BackendError> {
        let object = reference(manifest)?;
        if self.why_withheld(workload.uid, &object).is_some() {
            return Ok(None);
        }
        let namespace = ledger.namespace.as_str();
        let (resource, namespaced) = self
            .cluster
            .resource(&object.api_version, &object.kind)
            .await
            .map_err(|error| match brought(workload, &object) {
                Some(_) if error.code == Code::Unsupported => BackendError::new(
                    Code::Busy,
                    format!("{object}: its definition is applied but not served yet"),
                ),
                _ => error,
            })?;
        self.admit_kind(&object, namespaced)?;
        let api = self.api(&resource, namespaced.then_some(namespace));
        let what = object.to_string();
        let ended = (object.clone(), digest(manifest));
        if (ledger.finished.contains(&ended) || ledger.failed.contains(&ended))
            && call(&what, api.get_opt(&object.name)).await?.is_none()
        {
            // The object has completed, and was removed after that. Do not run it again.
            return Ok(None);
        }
        let manifest = self
            .prepare(workload, manifest, &api, namespace, namespaced)
            .await?;
        self.cache.watch(&self.cluster.client, &resource);
        if !self.may_build(&api, &object, &manifest, ledger).await? {
            return Ok(None);
        }
        let params = PatchParams::apply(MANAGER).force();
        let patch = Patch::Apply(&manifest);
        let apply = || write(&what, api.patch(&object.name, &params, &patch));
        let mut applied = apply().await;
        if let Some(strategy) = other_strategy(&object, &manifest)
            && let Err(error) = &applied
            && error.code == Code::Invalid
            && error.message.contains("rollingUpdate")
        {
            self.switch_strategy(&api, &object, &strategy).await?;
            applied = apply().await;
        }
        if applied
            .as_ref()
            .is_err_and(|error| error.message.contains(DUPLICATES))
        {
            applied = self.replace(&api, &object, &manifest).await;
        }
        if applied
            .as_ref()
            .is_err_and(|error| error.code == Code::Invalid)
            && readiness::runs_once(&object.api_version, &object.kind)
            && self.cache.get(workload.uid, &object, namespace).is_none()
        {
            // The earlier object, of which hardly any field can be changed, may have been deleted
            // in the meantime.
            applied = apply().await;
        }
        if applied
            .as_ref()
            .is_err_and(|error| error.code == Code::Invalid)
            && self.is_over(workload.uid, &object, namespace)
        {
            // Hardly any field of a Job or Pod can be changed. A completed one is replaced, if the
            // cluster would accept the new version.
            try_create(&api, &what, &manifest).await?;
            self.remove_one(workload.uid, &object, namespace).await?;
            let message = format!("{what} has completed and is being replaced by its new version");
            return Err(BackendError::new(Code::Busy, message));
        }
        let applied = applied.map_err(|error| scrubbed(error, &manifest))?;
        let applied = serde_json::to_value(&applied).unwrap_or_default();
        let fingerprint = fingerprint(&applied);
        Ok(Some((object, fingerprint)))
    }

    /// A manifest as it is sent to the cluster.
    pub(super) async fn prepare(
        &self,
        workload: &Workload,
        manifest: &Value,
        api: &Api<DynamicObject>,
        namespace: &str,
        namespaced: bool,
    ) -> Result<Value, BackendError> {
        let object = reference(manifest)?;
        let scaler = scalers_of(manifest, &workload.components).next();
        let mut manifest = manifest.clone();
        if let Some(scaler) = scaler {
            // The watches of a node that has just started may not show the object yet.
            let running = match self.cache.get(workload.uid, &object, namespace) {
                Some(running) => Some(running),
                None => call(&object.to_string(), api.get_opt(&object.name))
                    .await?
                    .and_then(|running| serde_json::to_value(&running).ok().map(Arc::new)),
            };
            if let Some(running) = running {
                keep_replicas(&mut manifest, &running, scaler.to_zero);
            }
        }
        drop_server_fields(&mut manifest);
        unmark(api, &object, &mut manifest).await?;
        keep_built(api, &object, &mut manifest).await?;
        leave_to_platform(api, &object, &mut manifest).await?;
        encode_texts(&object, &mut manifest);
        number_pods(&mut manifest, workload.exclusive);
        rename_accounts(&mut manifest, &workload.app.namespace, namespace);
        mark(&mut manifest, workload, namespaced.then_some(namespace));
        self.divert(&object, namespace, &mut manifest);
        Ok(manifest)
    }

    /// Creates or replaces an object as a whole. A list in it has two items with one name, such as
    /// two variables in `env`. Kubernetes runs that, but does not accept it in an apply.
    async fn replace(
        &self,
        api: &Api<DynamicObject>,
        object: &ObjectRef,
        manifest: &Value,
    ) -> Result<DynamicObject, BackendError> {
        let what = object.to_string();
        let params = PostParams {
            field_manager: Some(MANAGER.to_owned()),
            ..PostParams::default()
        };
        let mut next: DynamicObject = serde_json::from_value(manifest.clone())
            .map_err(|error| BackendError::new(Code::Invalid, format!("{what}: {error}")))?;
        let Some(running) = call(&what, api.get_opt(&object.name)).await? else {
            let created = write(&what, api.create(&params, &next)).await?;
            return self.own_as_applied(api, object, created).await;
        };
        // Annotations of controllers stay, as in an apply.
        let own = next.metadata.annotations.take().unwrap_or_default();
        let mut annotations = running.metadata.annotations.unwrap_or_default();
        annotations.extend(own);
        next.metadata.annotations = Some(annotations);
        next.metadata.resource_version = running.metadata.resource_version;
        let replaced = write(&what, api.replace(&object.name, &params, &next)).await?;
        self.own_as_applied(api, object, replaced).await
    }

    /// Makes the fields of an object that was written as a whole those of an apply. So the next
    /// apply removes what its manifest lacks.
    async fn own_as_applied(
        &self,
        api: &Api<DynamicObject>,
        object: &ObjectRef,
        written: DynamicObject,
    ) -> Result<DynamicObject, BackendError> {
        let is_own = |owner: &ManagedFieldsEntry| {
            owner.manager.as_deref() == Some(MANAGER) && owner.subresource.is_none()
        };
        let owners = written.metadata.managed_fields.clone().unwrap_or_default();
        let (own, mut owners): (Vec<_>, Vec<_>) = owners.into_iter().partition(is_own);
        // A field that did not change still belongs to the earlier write.
        let all = own.into_iter().reduce(|mut all, one| {
            if let (Some(all), Some(one)) = (&mut all.fields_v1, one.fields_v1) {
                add_fields(&mut all.0, one.0);
            }
            all
        });
        owners.extend(all.map(|all| ManagedFieldsEntry {
            operation: Some("Apply".to_owned()),
            ..all
        }));
        let params = PatchParams {
            field_manager: Some(MANAGER.to_owned()),
            ..PatchParams::default()
        };
        let patch = json!({"metadata": {"managedFields": owners}});
        let what = object.to_string();
        write(
            &what,
            api.patch(&object.name, &params, &Patch::Merge(patch)),
        )
        .await
    }

    async fn switch_strategy(
        &self,
        api: &Api<DynamicObject>,
        object: &ObjectRef,
        strategy: &Value,
    ) -> Result<(), BackendError> {
        let what = object.to_string();
        let params = PatchParams {
            field_manager: Some(MANAGER.to_owned()),
            ..PatchParams::default()
        };
        let merge = async |patch: &Value| {
            write(
                &what,
                api.patch(&object.name, &params, &Patch::Merge(patch)),
            )
            .await
        };
        let merged = merge(strategy).await?;
        // A merge patch creates an owner of its own for its fields. They would stay when a later
        // version lacks them.
        let mut owners = merged.metadata.managed_fields.unwrap_or_default();
        owners.retain(|owner| {
            owner.manager.as_deref() != Some(MANAGER)
                || owner.operation.as_deref() != Some("Update")
        });
        merge(&json!({"metadata": {"managedFields": owners}})).await?;
        Ok(())
    }

    /// Whether an object that runs once has completed or failed.
    fn is_over(&self, uid: AppUid, object: &ObjectRef, namespace: &str) -> bool {
        let (api, kind) = (&object.api_version, &object.kind);
        let running = self.cache.get(uid, object, namespace);
        readiness::runs_once(api, kind)
            && running.is_some_and(|running| {
                let health = readiness::judge(api, kind, &running);
                health.broken || readiness::end_of(&running).is_some()
            })
    }

    /// Removes one object if it belongs to the application. `true` when it no longer exists.
    pub(super) async fn remove_one(
        &self,
        uid: AppUid,
        object: &ObjectRef,
        namespace: &str,
    ) -> Result<bool, BackendError> {
        let resource = self
            .cluster
            .resource(&object.api_version, &object.kind)
            .await;
        let (resource, namespaced) = match resource {
            Ok(found) => found,
            Err(error) if error.code == Code::Unsupported => {
                match self.cluster.other_version(object) {
                    Some(found) => found,
                    // Without the kind, no such object can exist.
                    None => return Ok(true),
                }
            }
            Err(error) => return Err(error),
        };
        let api = self.api(&resource, namespaced.then_some(namespace));
        let what = format!("removing {object}");
        let found = match tokio::time::timeout(CALL_TIME, api.get_opt(&object.name)).await {
            // The 404 means that the kind is gone, not the object. The next call looks the kind up
            // again.
            Ok(Err(error)) if status_code(&error) == Some(404) => {
                self.cluster.forget(&object.api_version, &object.kind);
                return Ok(false);
            }
            Ok(found) => call(&what, std::future::ready(found)).await?,
            Err(_) => return Ok(false),
        };
        let Some(found) = found else {
            return Ok(true);
        };
        let ours = found
            .metadata
            .labels
            .as_ref()
            .and_then(|labels| labels.get(UID_LABEL))
            .is_some_and(|label| *label == uid.to_string());
        if !ours || self.holds_kept_claim(object, &found).await? {
            return Ok(true);
        }
        let goes = found.metadata.deletion_timestamp.is_some();
        let grace = "/spec/template/spec/terminationGracePeriodSeconds";
        let grace = found.data.pointer(grace).and_then(Value::as_u64);
        let grace = Duration::from_secs(grace.unwrap_or(0));
        let is_stuck = goes && {
            let uid = found.metadata.uid.clone().unwrap_or_default();
            let waited = self
                .going
                .lock()
                .entry(uid)
                .or_insert_with(Instant::now)
                .elapsed();
            waited > STUCK_AFTER + grace
                && found.metadata.finalizers.as_deref() == Some(&[FOREGROUND.into()])
        };
        if goes && !is_stuck {
            return Ok(false);
        }
        if is_default_account(object) {
            // An apply without fields removes those of the earlier one.
            let metadata = json!({"name": object.name, "namespace": namespace});
            let bare = json!({"apiVersion": "v1", "kind": object.kind, "metadata": metadata});
            let params = PatchParams::apply(MANAGER).force();
            call(
                &what,
                api.patch(&object.name, &params, &Patch::Apply(&bare)),
            )
            .await?;
            return Ok(true);
        }
        // Delete the pods and other dependents first: the application runs until they are gone. If
        // a pod never goes, because its worker is dead, stop waiting for it.
        let owns = OWNERS.contains(&object.kind.as_str()) || is_custom(&object.api_version);
        let how = match owns && !is_stuck {
            true => DeleteParams::foreground(),
            false => DeleteParams::background(),
        };
        let params = DeleteParams {
            preconditions: Some(Preconditions {
                uid: found.metadata.uid.clone(),
                resource_version: None,
            }),
            ..how
        };
        match tokio::time::timeout(CALL_TIME, api.delete(&object.name, &params)).await {
            Ok(Ok(either::Either::Right(_))) => Ok(true),
            Ok(Ok(either::Either::Left(_))) => Ok(false),
            Ok(Err(error)) if status_code(&error) == Some(404) => Ok(true),
            Ok(Err(error)) if status_code(&error) == Some(409) => Ok(false),
            Ok(Err(error)) => call(&what, std::future::ready(Err(error))).await,
            Err(_) => Ok(false),
        }
    }
}

pub(super) fn taken(object: &ObjectRef, other: &str) -> BackendError {
    BackendError::new(
        Code::Conflict,
        format!("{object} belongs to application {other}; rename one of the two"),
    )
}

/// The cluster's refusal of a manifest, without the values of a Secret that it quotes.
pub(super) fn scrubbed(mut error: BackendError, manifest: &Value) -> BackendError {
    if let Some((object, words)) = error.message.split_once(": ") {
        error.message = format!("{object}: {}", scrub(words, std::slice::from_ref(manifest)));
    }
    error
}

pub(super) fn reference(manifest: &Value) -> Result<ObjectRef, BackendError> {
    ObjectRef::of(manifest).ok_or_else(|| {
        BackendError::new(
            Code::Invalid,
            "a manifest has no apiVersion, kind or metadata.name",
        )
    })
}

/// Whether the application itself defines this object's kind. If so, returns whether its objects
/// are in namespaces.
pub(super) fn brought(workload: &Workload, object: &ObjectRef) -> Option<bool> {
    let text = |manifest: &Value, pointer: &str| {
        manifest
            .pointer(pointer)
            .and_then(Value::as_str)
            .unwrap_or_default()
            .to_owned()
    };
    let group = object.api_version.split_once('/')?.0;
    workload
        .components
        .iter()
        .find(|manifest| {
            text(manifest, "/kind") == DEFINITION
                && text(manifest, "/spec/group") == group
                && text(manifest, "/spec/names/kind") == object.kind
        })
        .map(|definition| text(definition, "/spec/scope") == "Namespaced")
}

/// A patch that switches to a strategy without `rollingUpdate`.
///
/// If the manifest sets no strategy, the cluster fills in `rollingUpdate`. That field then has no
/// owner, so an apply does not remove it, and the cluster refuses it next to any other strategy.
pub(super) fn other_strategy(object: &ObjectRef, manifest: &Value) -> Option<Value> {
    let field = match object.kind.as_str() {
        "Deployment" => "strategy",
        "StatefulSet" | "DaemonSet" => "updateStrategy",
        _ => return None,
    };
    let kind = manifest["spec"][field]["type"].as_str()?;
    let strategy = json!({"type": kind, "rollingUpdate": null});
    (kind != "RollingUpdate").then(|| json!({"spec": {field: strategy}}))
}

/// Moves a Secret's `stringData` into `data`, as the cluster does. If the cluster did it, a later
/// version without the field would not remove it (kubernetes/kubernetes#108008).
fn encode_texts(object: &ObjectRef, manifest: &mut Value) {
    if object.api_version != "v1" || object.kind != "Secret" {
        return;
    }
    let texts = manifest
        .as_object_mut()
        .and_then(|manifest| manifest.remove("stringData"));
    let Some(Value::Object(texts)) = texts else {
        return;
    };
    if !manifest["data"].is_object() {
        manifest["data"] = json!({});
    }
    for (key, text) in texts {
        manifest["data"][key] = match text {
            Value::String(text) => json!(ByteString(text.into_bytes())),
            // The cluster will report the error.
            other => other,
        };
    }
}

/// Removes fields that a cluster writes into objects. Another cluster refuses or misunderstands
/// them.
fn drop_server_fields(manifest: &mut Value) {
    const METADATA: [&str; 9] = [
        "creationTimestamp",
        "deletionGracePeriodSeconds",
        "deletionTimestamp",
        "generation",
        "managedFields",
        "ownerReferences",
        "resourceVersion",
        "selfLink",
        "uid",
    ];
    if let Some(fields) = manifest.as_object_mut() {
        fields.remove("status");
    }
    let metadata = manifest.get_mut("metadata").and_then(Value::as_object_mut);
    if let Some(metadata) = metadata {
        metadata.retain(|key, _| !METADATA.contains(&key.as_str()));
    }
    let is_service = manifest["apiVersion"] == "v1" && manifest["kind"] == "Service";
    let spec = manifest.get_mut("spec").and_then(Value::as_object_mut);
    if let Some(spec) = spec.filter(|_| is_service) {
        // Only a cluster writes both `clusterIP` and `clusterIPs`, and such an address is taken or
        // not offered here. One that a user wrote stays.
        let is_exported = spec.contains_key("clusterIPs");
        spec.retain(|key, value| {
            let is_none = *value == "None" || *value == json!(["None"]);
            !is_exported || !key.starts_with("clusterIP") || is_none
        });
    }
}

/// Keeps an apply from removing what OpenShift fills in. The platform would add it again, and the
/// driver would apply again.
async fn leave_to_platform(
    api: &Api<DynamicObject>,
    object: &ObjectRef,
    manifest: &mut Value,
) -> Result<(), BackendError> {
    if openshift::is_route(object)
        && let Some(Value::Object(spec)) = manifest.get_mut("spec")
    {
        spec.retain(|key, value| {
            key != "host" || value.as_str().is_some_and(|host| !host.is_empty())
        });
    }
    // An apply replaces this list as a whole.
    if object.kind == "ServiceAccount"
        && let Some(Value::Array(own)) = manifest.get_mut("imagePullSecrets")
        && let Some(found) = call(&object.to_string(), api.get_opt(&object.name)).await?
    {
        for secret in list(&found.data, "imagePullSecrets") {
            if openshift::is_platform_secret(&object.name, secret) && !own.contains(secret) {
                own.push(secret.clone());
            }
        }
    }
    Ok(())
}

/// Gives an object its namespace, and what says to which application it belongs.
fn mark(manifest: &mut Value, workload: &Workload, namespace: Option<&str>) {
    let metadata = &mut manifest["metadata"];
    if let Some(namespace) = namespace {
        metadata["namespace"] = namespace.into();
    }
    for (kind, key, value) in [
        ("labels", UID_LABEL, workload.uid.to_string()),
        ("annotations", APP_ANNOTATION, workload.app.to_string()),
    ] {
        if !metadata.get(kind).is_some_and(Value::is_object) {
            metadata[kind] = json!({});
        }
        metadata[kind][key] = value.into();
    }
}

/// Adds the fields of one owner to those of another. Both are trees of JSON objects.
fn add_fields(all: &mut Value, more: Value) {
    if let (Value::Object(all), Value::Object(more)) = (all, more) {
        for (key, fields) in more {
            add_fields(all.entry(key).or_insert_with(|| json!({})), fields);
        }
    }
}

/// Renames the application's namespace to the site's in the subjects of role bindings.
fn rename_accounts(manifest: &mut Value, from: &str, to: &str) {
    let group = "rbac.authorization.k8s.io/";
    let api = manifest["apiVersion"].as_str().unwrap_or_default();
    if !api.starts_with(group) {
        return;
    }
    let subjects = manifest.get_mut("subjects").and_then(Value::as_array_mut);
    for subject in subjects.into_iter().flatten() {
        if subject["kind"] == "ServiceAccount" && subject["namespace"] == from {
            subject["namespace"] = to.into();
        }
    }
}

/// Keeps the number of replicas that an autoscaler has set.
///
/// The exception is zero replicas, if the autoscaler leaves zero alone: this is how a user pauses
/// the object, and starts it again.
fn keep_replicas(manifest: &mut Value, running: &Value, to_zero: bool) {
    let Some(replicas) = running.pointer("/spec/replicas") else {
        return;
    };
    let pauses = manifest.pointer("/spec/replicas") == Some(&json!(0));
    if !to_zero && (pauses || *replicas == 0) {
        return;
    }
    // Also set it if the manifest does not: an apply would remove a field that was applied before.
    if let Some(spec) = manifest.get_mut("spec").and_then(Value::as_object_mut) {
        spec.insert("replicas".to_owned(), replicas.clone());
    }
}

/// Sorts components into the order in which they are applied: definitions, then what pods mount and
/// run as, then the rest.
pub(super) fn waves<'a>(components: &[&'a Value]) -> Vec<Vec<&'a Value>> {
    let rank = |manifest: &Value| match manifest.get("kind").and_then(Value::as_str) {
        Some(DEFINITION) => 0,
        Some(
            "ServiceAccount"
            | "ConfigMap"
            | "Secret"
            | "PersistentVolumeClaim"
            | "Role"
            | "RoleBinding"
            | "ResourceQuota"
            | "LimitRange",
        ) => 1,
        _ => 2,
    };
    let mut waves: BTreeMap<u8, Vec<&Value>> = BTreeMap::new();
    for &manifest in components {
        waves.entry(rank(manifest)).or_default().push(manifest);
    }
    waves.into_values().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_status_is_no_other_version_and_an_object_made_again_is() {
        let seen = |uid: &str, generation: Option<i64>, version: u32, most: u32| {
            let mut object = json!({
                "metadata": {"uid": uid, "resourceVersion": version.to_string()},
                "spec": {"maxReplicas": most},
                "status": {"currentReplicas": version},
            });
            if let Some(generation) = generation {
                object["metadata"]["generation"] = generation.into();
            }
            fingerprint(&object)
        };
        // The status has changed, for example that of an autoscaler.
        assert!(!seen("a", None, 1, 3).is_before(&seen("a", None, 2, 3)));
        assert!(seen("a", None, 1, 3).is_before(&seen("a", None, 2, 4)));
        assert!(!seen("a", None, 2, 4).is_before(&seen("a", None, 1, 3)));
        assert!(!seen("a", Some(1), 1, 3).is_before(&seen("a", Some(1), 2, 3)));
        assert!(seen("a", Some(1), 1, 3).is_before(&seen("a", Some(2), 2, 4)));
        let account = |role: &str, version: &str| {
            let metadata = json!({"annotations": {"role": role}, "resourceVersion": version});
            fingerprint(&json!({"metadata": metadata}))
        };
        assert!(account("a", "1").is_before(&account("b", "2")));
        assert!(!account("a", "1").is_before(&account("a", "2")));
        // The deleted object had a higher generation.
        assert!(seen("a", Some(7), 8, 3).is_before(&seen("b", Some(1), 9, 3)));
        assert!(!seen("b", Some(1), 9, 3).is_before(&seen("a", Some(7), 8, 3)));
    }

    #[test]
    fn a_service_of_another_cluster_gets_an_address_of_this_one() {
        let applied = |api: &str, spec: &Value| {
            let mut manifest = json!({"apiVersion": api, "kind": "Service", "spec": spec});
            drop_server_fields(&mut manifest);
            manifest["spec"].take()
        };
        let exported =
            json!({"clusterIP": "10.43.0.7", "clusterIPs": ["10.43.0.7"], "type": "NodePort"});
        assert_eq!(applied("v1", &exported), json!({"type": "NodePort"}));
        assert_eq!(applied("example.org/v1", &exported), exported);
        let headless = json!({"clusterIP": "None", "clusterIPs": ["None"]});
        assert_eq!(applied("v1", &headless), headless);
    }

    #[test]
    fn a_refusal_names_a_secret_but_not_its_values() {
        let secret = json!({"kind": "Secret", "data": {"key": "cG9zdGdyZXM="}});
        let words = "Secret/postgres: data[key]: Invalid value: \"postgres\"";
        let shown = scrubbed(BackendError::new(Code::Invalid, words), &secret).message;
        assert!(shown.starts_with("Secret/postgres: data[key]: Invalid value: "));
        assert_eq!(shown.matches("postgres").count(), 1);
    }

    #[test]
    fn a_binding_means_the_accounts_beside_it() {
        let subject = |namespace: &str| json!({"kind": "ServiceAccount", "name": "x", "namespace": namespace});
        let mut binding = json!({"apiVersion": "rbac.authorization.k8s.io/v1", "kind": "RoleBinding",
            "subjects": [subject("shop"), subject("monitoring"), {"kind": "Group", "name": "shop"}]});
        rename_accounts(&mut binding, "shop", "krake-shop");
        let others = [subject("krake-shop"), subject("monitoring")];
        assert_eq!(binding["subjects"].as_array().unwrap()[..2], others);
    }

    #[test]
    fn an_autoscaler_of_the_same_app_has_the_say_over_what_it_names() {
        let web = json!({"kind": "Deployment", "metadata": {"name": "web"}});
        let scaler =
            |kind: &str, target: Value| json!({"kind": kind, "spec": {"scaleTargetRef": target}});
        let named = json!({"kind": "Deployment", "name": "web"});
        let set = json!({"kind": "StatefulSet", "name": "web"});
        for (component, to_zero) in [
            (
                scaler("HorizontalPodAutoscaler", named.clone()),
                Some(false),
            ),
            (scaler("ScaledObject", json!({"name": "web"})), Some(true)),
            (scaler("ScaledObject", json!({"name": "other"})), None),
            (scaler("HorizontalPodAutoscaler", set), None),
            (scaler("Other", named), None),
        ] {
            let found = scalers_of(&web, std::slice::from_ref(&component)).next();
            assert_eq!(found.map(|scaler| scaler.to_zero), to_zero, "{component}");
        }
        // Replicas in the manifest, in the cluster, with a HorizontalPodAutoscaler, and with a
        // ScaledObject.
        for (said, running, plain, keda) in [
            (json!(1), 5, json!(5), json!(5)),
            (json!(null), 5, json!(5), json!(5)),
            (json!(0), 5, json!(0), json!(5)),
            (json!(3), 0, json!(3), json!(0)),
        ] {
            for (to_zero, kept) in [(false, plain), (true, keda)] {
                let mut manifest = json!({"spec": {"replicas": said}});
                let running = json!({"spec": {"replicas": running}});
                keep_replicas(&mut manifest, &running, to_zero);
                assert_eq!(
                    manifest["spec"]["replicas"], kept,
                    "{said} {running} {to_zero}"
                );
            }
        }
    }
}
