//! Rewrites a manifest into the object that the driver sends to the cluster.

use std::sync::Arc;

use k8s_openapi::ByteString;
use krake_driver::{BackendError, Code, Workload};
use krake_model::Viewed as _;
use krake_model::keys::SOURCE;
use krake_model::keys::{
    APP_ANNOTATION, CLOSING_LABEL, EGRESS, MIRROR_LABEL, SCHEDULE, STEP, UID_LABEL,
};
use krake_workload::custom::is_optional;
use krake_workload::data::CLAIM;
use krake_workload::jobs::has_end;
use krake_workload::pods::spec_in;
use krake_workload::scalers::{Scaler, scalers_of};
use krake_workload::shipped::origin;
use krake_workload::variant;
use krake_workload::{ignored, list};
use kube::api::{Api, DynamicObject};
use serde_json::{Value, json};

use super::Inner;
use super::jobs::waiting::{obey, order_of};
use super::machines::keep_built;
use super::marks::unmark;
use super::objects::reference;
use crate::cluster::call;
use crate::leases::NUMBER;
use crate::leases::number_pods;
use crate::ledger::ObjectRef;
use crate::movers::claims::keep_received;
use crate::openshift;

impl Inner {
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
            } else if manifest["spec"]["replicas"] == 0
                && scaler.to_zero
                && (!scaler.wakes_any || self.lacks(workload, scaler).await)
            {
                // Nothing would wake the workload: its autoscaler is new here, or is left out.
                manifest["spec"]["replicas"] = scaler.needed().into();
            }
        }
        drop_server_fields(&mut manifest);
        unmark(api, &object, &mut manifest).await?;
        keep_built(api, &object, namespace, &self.answers(), &mut manifest).await?;
        leave_to_platform(api, &object, &mut manifest).await?;
        encode_texts(&object, &mut manifest);
        keep_ignored(api, &object, &mut manifest).await?;
        obey(order_of(workload, &object), api, &object, &mut manifest).await?;
        number_pods(&mut manifest, workload.exclusive);
        self.keep_variables(workload, (&object, namespace), api, &mut manifest)
            .await?;
        self.fit_for_movers(workload, &mut manifest, api, namespace)
            .await?;
        if object.kind == CLAIM {
            let live = call(&object.to_string(), api.get_opt(&object.name)).await?;
            keep_received(&mut manifest, &json!(live));
        }
        rename_accounts(&mut manifest, &workload.app.namespace, namespace);
        mark(&mut manifest, workload, namespaced.then_some(namespace));
        if let Some(labels) = manifest["metadata"]["labels"].as_object_mut()
            && super::sharing::is_borrowed(&workload.app, &object)
        {
            labels.remove(UID_LABEL);
        }
        self.divert(&object, namespace, &mut manifest);
        self.yield_hosts(&workload.app.namespace, &mut manifest);
        self.narrow((&workload.app.namespace, namespace), &mut manifest)
            .await?;
        self.lower_priorities(workload, &mut manifest, api, namespace)
            .await?;
        Ok(manifest)
    }

    /// Gives a Job or a Pod that exists the variables that Krake has given it. A new policy may bring
    /// others, but its template cannot be changed.
    async fn keep_variables(
        &self,
        workload: &Workload,
        (object, namespace): (&ObjectRef, &str),
        api: &Api<DynamicObject>,
        manifest: &mut Value,
    ) -> Result<(), BackendError> {
        let Some((at, _)) = spec_in(manifest).filter(|_| has_end(manifest)) else {
            return Ok(());
        };
        let live = match self.cache.get(workload.uid, object, namespace) {
            None if !self.cache.is_synced(&object.api_version, &object.kind) => {
                json!(call(&object.to_string(), api.get_opt(&object.name)).await?).into()
            }
            found => found.unwrap_or_default(),
        };
        let is_it = origin(&live).map(|(uid, _)| uid) == origin(manifest).map(|(uid, _)| uid)
            && !live.view().is_deleted();
        let is_rendered = manifest.view().has(SOURCE) || live.view().has(SOURCE);
        let is_ours =
            |one: &Value| one["name"] == NUMBER || is_rendered && one["name"] == variant::SITE;
        for key in ["containers", "initContainers"]
            .into_iter()
            .filter(|_| is_it)
        {
            let (pointer, none) = (format!("{at}/{key}"), Vec::new());
            let theirs = live
                .pointer(&pointer)
                .and_then(Value::as_array)
                .unwrap_or(&none);
            for own in manifest
                .pointer_mut(&pointer)
                .and_then(Value::as_array_mut)
                .into_iter()
                .flatten()
            {
                let Some(found) = theirs.iter().find(|one| one["name"] == own["name"]) else {
                    continue;
                };
                let mut env =
                    Vec::from_iter(list(own, "env").iter().filter(|one| !is_ours(one)).cloned());
                for (index, one) in list(found, "env")
                    .iter()
                    .enumerate()
                    .filter(|(_, one)| is_ours(one))
                {
                    env.insert(index.min(env.len()), one.clone());
                }
                if env != list(own, "env") {
                    own["env"] = env.into();
                }
            }
        }
        Ok(())
    }

    /// Whether the cluster does not serve the kind of an autoscaler.
    async fn lacks(&self, workload: &Workload, scaler: Scaler<'_>) -> bool {
        let mut manifests = workload.components.iter();
        let source = manifests.find(|one| is_optional(one) && Scaler::read(one) == Some(scaler));
        let Some(Ok(source)) = source.map(reference) else {
            return false;
        };
        let found = self.cluster.resource(&source.api_version, &source.kind);
        found
            .await
            .is_err_and(|error| error.code == Code::Unsupported)
    }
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
        if let Some(Value::Object(annotations)) = metadata.get_mut("annotations") {
            // An object that was exported from a site may have that site's notes.
            annotations.retain(|key, _| ![EGRESS, SCHEDULE, STEP].contains(&key.as_str()));
        }
        if let Some(Value::Object(labels)) = metadata.get_mut("labels") {
            // A policy with this label would pass for the site's own, which is not narrowed.
            labels.remove(CLOSING_LABEL);
        }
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

/// Keeps the values that the cluster has in the fields that a manifest leaves to it. The watches
/// may lag, and an older value would undo a change.
async fn keep_ignored(
    api: &Api<DynamicObject>,
    object: &ObjectRef,
    manifest: &mut Value,
) -> Result<(), BackendError> {
    if !ignored::named(manifest).is_empty()
        && let Some(live) = call(&object.to_string(), api.get_opt(&object.name)).await?
        && live.metadata.deletion_timestamp.is_none()
        // A mirror has held the name of a Service that is new here.
        && !kube::ResourceExt::labels(&live).contains_key(MIRROR_LABEL)
    {
        ignored::keep_live(manifest, &json!(live));
    }
    Ok(())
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

#[cfg(test)]
mod tests {
    use super::*;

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
