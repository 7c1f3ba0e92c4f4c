//! Applies a single object to the cluster.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ManagedFieldsEntry;
use krake_driver::{BackendError, Code, Workload};
use krake_model::AppUid;
use krake_workload::digest;
use krake_workload::secrets::scrub;
use kube::api::{Api, DynamicObject, Patch, PatchParams, PostParams};
use serde_json::{Value, json};

use super::dry_run::try_create;
use super::fingerprint::{Fingerprint, fingerprint};
use super::jobs::continuing::Continuation;
use super::{Inner, MANAGER};
use crate::cluster::{call, write};
use crate::ledger::{Ledger, ObjectRef};
use crate::movers::policies::POLICY;
use crate::readiness;

/// A part of the message with which an apply is refused if a list has several items with one name.
pub(super) const DUPLICATES: &str = "duplicate entries for key";
/// The kind that defines other kinds.
pub(super) const DEFINITION: &str = "CustomResourceDefinition";

impl Inner {
    pub(super) async fn apply_one(
        &self,
        workload: &Workload,
        manifest: &Value,
        ledger: &Ledger,
    ) -> Result<Option<(ObjectRef, Fingerprint)>, BackendError> {
        let object = reference(manifest)?;
        if self.why_withheld(workload.uid, &object).is_some()
            || workload.parked.contains(&object.title())
        {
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
        self.admit_uses(workload, manifest)?;
        self.admit_confined(workload, manifest).await?;
        let api = self.api(&resource, namespaced.then_some(namespace));
        let what = object.to_string();
        let ended = (object.clone(), digest(manifest));
        if (ledger.finished.contains(&ended) || ledger.failed.contains(&ended))
            && call(&what, api.get_opt(&object.name)).await?.is_none()
        {
            // The object has completed, and was removed after that. Do not run it again.
            return Ok(None);
        }
        let mut manifest = self
            .prepare_step(workload, (&object, manifest), &api, (namespace, namespaced))
            .await?;
        self.cache.watch(&self.cluster.client, &resource);
        if !self.may_build(&api, &object, &manifest, ledger).await? {
            return Ok(None);
        }
        self.create_with_schedule(workload, (&api, &object), &manifest)
            .await?;
        if self.is_behind(workload.uid, &object) {
            super::jobs::waiting::pause(&mut manifest);
        }
        let continuation = Continuation::begin(workload, (&api, &object), &mut manifest).await?;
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
        if applied
            .as_ref()
            .is_err_and(|error| error.code == Code::Invalid)
            && continuation.as_ref().is_some_and(|it| it.is_inherited)
        {
            // The site's policy may give its pods another template now.
            self.remove_object(workload.uid, &object, namespace, false)
                .await?;
            let message = format!("{what} cannot continue, and is being replaced");
            return Err(BackendError::new(Code::Busy, message));
        }
        let mut applied = applied.map_err(|error| scrubbed(error, &manifest))?;
        if let Some(rest) = continuation {
            applied = rest
                .finish((&api, &object), &json!(applied), self.marks())
                .await?;
        }
        if object.kind == POLICY.1 {
            self.settle_after_policy(namespace).await?;
        }
        Ok(Some((object, fingerprint(&json!(applied)))))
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

/// Adds the fields of one owner to those of another. Both are trees of JSON objects.
fn add_fields(all: &mut Value, more: Value) {
    if let (Value::Object(all), Value::Object(more)) = (all, more) {
        for (key, fields) in more {
            add_fields(all.entry(key).or_insert_with(|| json!({})), fields);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_names_a_secret_but_not_its_values() {
        let secret = json!({"kind": "Secret", "data": {"key": "cG9zdGdyZXM="}});
        let words = "Secret/postgres: data[key]: Invalid value: \"postgres\"";
        let shown = scrubbed(BackendError::new(Code::Invalid, words), &secret).message;
        assert!(shown.starts_with("Secret/postgres: data[key]: Invalid value: "));
        assert_eq!(shown.matches("postgres").count(), 1);
    }
}
