//! Checks that the cluster has the storage and device classes that a workload names.

use std::collections::BTreeSet;
use std::sync::Arc;

use krake_driver::{BackendError, Code, Workload};
use krake_model::Viewed as _;
use krake_workload::data::{CLAIM, is_numbered, templates_of};
use krake_workload::pods::spec_in;
use krake_workload::{list, title};
use kube::ResourceExt as _;
use kube::api::{DynamicObject, ListParams};
use serde_json::Value;

use super::Inner;
use super::probes::brings;
use crate::cluster::call;

const STORAGE: (&str, &str) = ("storage.k8s.io/v1", "StorageClass");
const VOLUMES: (&str, &str) = ("v1", "PersistentVolume");
const DEVICE_CLASS: &str = "DeviceClass";
const DEVICES: (&str, &str) = ("resource.k8s.io/v1", DEVICE_CLASS);
/// The kinds that checks read, and that they can do without.
const READ: [(&str, &str); 5] = [
    super::priorities::CLASS,
    STORAGE,
    VOLUMES,
    DEVICES,
    ("v1", "ResourceQuota"),
];
/// The annotation of the class for claims that name none, without the beginning that differs in its
/// older form.
const DEFAULT: &str = "kubernetes.io/is-default-class";
/// The annotation with which older charts name a claim's class. Such claims are not checked.
const OLD_CLASS: &str = "volume.beta.kubernetes.io/storage-class";

/// The specs of the claims that an object creates, each with its name or the beginning of it.
pub(super) fn claims_of(manifest: &Value) -> Vec<(String, &Value)> {
    let name = manifest.view().name();
    let templates = list(&manifest["spec"], "volumeClaimTemplates")
        .iter()
        .map(|one| &one["spec"]);
    let mut claims: Vec<(String, &Value)> = templates_of(manifest).zip(templates).collect();
    claims.extend((manifest["kind"] == CLAIM).then(|| (name.to_owned(), &manifest["spec"])));
    let volumes = spec_in(manifest)
        .into_iter()
        .flat_map(|(_, pod)| list(pod, "volumes"));
    let ephemeral =
        volumes.filter_map(|volume| volume.pointer("/ephemeral/volumeClaimTemplate/spec"));
    claims.extend(ephemeral.map(|spec| (String::new(), spec)));
    claims
}

/// Collects the device classes that a resource claim names, at any depth.
fn device_classes<'a>(value: &'a Value, found: &mut Vec<&'a Value>) {
    found.extend(value.get("deviceClassName"));
    let fields = value
        .as_object()
        .into_iter()
        .flat_map(|fields| fields.values());
    for part in fields.chain(value.as_array().into_iter().flatten()) {
        device_classes(part, found);
    }
}

fn missing(manifest: &Value, what: &str, all: &[DynamicObject]) -> BackendError {
    let names: BTreeSet<String> = all.iter().map(DynamicObject::name_any).collect();
    let has = match Vec::from_iter(names).join(", ") {
        names if names.is_empty() => "none".to_owned(),
        names => names,
    };
    let message = format!(
        "{} needs {what}, which the cluster lacks; it has {has}",
        title(manifest)
    );
    BackendError::new(Code::Forbidden, message)
}

impl Inner {
    pub(super) async fn check_classes(
        &self,
        workload: &Workload,
        manifests: &[&Value],
        namespace: &str,
    ) -> Result<(), BackendError> {
        for manifest in manifests {
            let version = manifest["apiVersion"].as_str().unwrap_or_default();
            let mut names = Vec::new();
            if version.starts_with("resource.k8s.io/") {
                device_classes(&manifest["spec"], &mut names);
            }
            names.retain(|name| !brings(workload, DEVICE_CLASS, Some(name)));
            if !names.is_empty()
                && let Ok(classes) = self.list_all(version, DEVICE_CLASS, None).await
                && let Some(name) = names
                    .iter()
                    .filter_map(|name| name.as_str())
                    .find(|name| classes.iter().all(|class| class.name_any() != *name))
            {
                return Err(missing(
                    manifest,
                    &format!("the DeviceClass `{name}`"),
                    &classes,
                ));
            }
        }
        if brings(workload, STORAGE.1, None) || brings(workload, VOLUMES.1, None) {
            return Ok(());
        }
        self.missing_storage(manifests, namespace)
            .await
            .ok()
            .flatten()
            .map_or(Ok(()), Err)
    }

    /// The extended resources that DRA drivers offer. `None` if the cluster does not tell now.
    pub(super) async fn dynamic_resources(&self) -> Option<BTreeSet<Arc<str>>> {
        let classes = match self.cluster.known(DEVICES.0, DEVICES.1) {
            Some(_) => self.list_all(DEVICES.0, DEVICES.1, None).await.ok()?,
            None => Vec::new(),
        };
        let names = classes
            .iter()
            .map(|class| &class.data["spec"]["extendedResourceName"]);
        Some(names.filter_map(Value::as_str).map(Arc::from).collect())
    }

    /// Why a claim would never get a volume. An error means that this is not known.
    async fn missing_storage(
        &self,
        manifests: &[&Value],
        namespace: &str,
    ) -> Result<Option<BackendError>, BackendError> {
        let claims = manifests
            .iter()
            .flat_map(|one| claims_of(one).into_iter().map(move |claim| (*one, claim)));
        let mut claims: Vec<_> = claims.collect();
        claims.retain(|(manifest, (_, spec))| {
            spec["storageClassName"] != ""
                && spec["volumeName"].is_null()
                && !manifest.to_string().contains(OLD_CLASS)
        });
        if claims.is_empty() {
            return Ok(None);
        }
        let classes = self.list_all(STORAGE.0, STORAGE.1, None).await?;
        for (manifest, (name, spec)) in claims {
            let class = spec["storageClassName"].as_str();
            let serves = |one: &DynamicObject| match class {
                Some(class) => one.name_any() == class,
                None => one
                    .annotations()
                    .iter()
                    .any(|(key, is)| key.ends_with(DEFAULT) && is == "true"),
            };
            if classes.iter().any(serves) {
                continue;
            }
            // An operator can also create volumes by hand, and the claim may have one already.
            let is_for_it = |volume: &DynamicObject| {
                let (spec, bound) = (&volume.data["spec"], &volume.data["spec"]["claimRef"]);
                let claim = bound["name"]
                    .as_str()
                    .filter(|_| bound["namespace"] == namespace);
                claim.is_some_and(|claim| claim == name || is_numbered(claim, &name))
                    || bound.is_null()
                        && spec["storageClassName"].as_str().unwrap_or_default()
                            == class.unwrap_or_default()
            };
            if !self
                .list_all(VOLUMES.0, VOLUMES.1, None)
                .await?
                .iter()
                .any(is_for_it)
            {
                let what = class.map_or("a default StorageClass".to_owned(), |class| {
                    format!("the StorageClass `{class}`")
                });
                return Ok(Some(missing(manifest, &what, &classes)));
            }
        }
        Ok(None)
    }

    /// The rights that the checks before a placement lack.
    pub(super) async fn missing_rights(&self) -> Vec<String> {
        let mut missing = Vec::new();
        for (version, kind) in READ {
            if let Ok((resource, _)) = self.cluster.resource(version, kind).await
                && let Err(error) = call(
                    kind,
                    self.api(&resource, None)
                        .list(&ListParams::default().limit(1)),
                )
                .await
                && error.code == Code::Forbidden
            {
                missing.push(format!("list {}", resource.plural));
            }
        }
        missing
    }
}
