//! What Krake adds to the pod templates of an object that mounts claims, and when.
//!
//! Each change of a template restarts its pods. So an addition waits for the user's next rollout,
//! which an annotation of the object makes recognisable.

use krake_model::Viewed as _;
use krake_model::keys::BUILD;
use krake_mover::control::PAUSE_PORT;
use krake_workload::data::{mounted_by, templates_of};
use krake_workload::pods::{pods_of, spec_in};
use krake_workload::{digest, list};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::noted;

/// The annotations with the ports that the proxies of Istio and Linkerd leave alone.
const MESH_PORTS: [&str; 2] = [
    "traffic.sidecar.istio.io/excludeInboundPorts",
    "config.linkerd.io/skip-inbound-ports",
];
/// The field of a pod that says how its volumes get their SELinux label.
pub(crate) const CHANGE_POLICY: &str = "seLinuxChangePolicy";
/// From this minor version on, Kubernetes keeps that field.
const CHANGE_POLICY_MINOR: u32 = 33;
/// SELinux has so many categories.
const CATEGORIES: u32 = 1024;

/// The annotation [`BUILD`] of such an object.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(crate) struct Built {
    /// The digest of the template without the additions.
    template: String,
    /// Whether the pods have worked without the sidecar, and not yet with it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) is_trial: bool,
    /// Why the sidecar was removed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) failure: Option<String>,
}

impl Built {
    pub(crate) fn of(live: &Value) -> Self {
        noted(live, BUILD).unwrap_or_default()
    }

    /// The note for a manifest, and whether its pods start anyway. `live` is null for a new object.
    pub(crate) fn next(manifest: &Value, live: &Value) -> (Self, bool) {
        let mut next = Self::of(live);
        let template = digest(&json!(template_of(manifest)));
        let before = std::mem::replace(&mut next.template, template);
        let is_rollout = live.is_null() || !before.is_empty() && before != next.template;
        if is_rollout {
            next.is_trial |= next.failure.take().is_some();
        }
        (next, is_rollout)
    }

    /// Writes it into a manifest or a patch. The template of a Job or a Pod never changes.
    pub(crate) fn note(&self, object: &mut Value) {
        if !matches!(object["kind"].as_str(), Some("Job" | "Pod"))
            && let Some(note) = entry(object, &["metadata", "annotations", BUILD])
        {
            *note = json!(self).to_string().into();
        }
    }
}

/// The value at a path, which is created if it is missing. `None` if the manifest is malformed.
fn entry<'a>(value: &'a mut Value, path: &[&str]) -> Option<&'a mut Value> {
    path.iter().try_fold(value, |at, key| {
        (at.is_object() || at.is_null()).then(|| &mut at[*key])
    })
}

fn template_of(object: &Value) -> Option<&Value> {
    object.pointer(spec_in(object)?.0.strip_suffix("/spec")?)
}

fn template_mut(object: &mut Value) -> Option<&mut Value> {
    object.pointer_mut(spec_in(object)?.0.strip_suffix("/spec")?)
}

/// Whether a manifest of one of Kubernetes' own kinds has pods that mount claims.
pub(crate) fn mounts_claims(manifest: &Value) -> bool {
    pods_of(manifest).ok().flatten().is_some_and(|pods| {
        mounted_by(&pods.template["spec"]).next().is_some()
            || templates_of(manifest).next().is_some()
    })
}

/// The SELinux level of the pods in a namespace of the federation.
fn level_of(namespace: &str) -> String {
    let number = u32::from_str_radix(&digest(&namespace.into())[..8], 16).unwrap_or(0);
    let first = number % CATEGORIES;
    let second = (first + 1 + number / CATEGORIES % (CATEGORIES - 1)) % CATEGORIES;
    format!("s0:c{},c{}", first.min(second), first.max(second))
}

/// Gives the pods an SELinux level that movers can share. Without one, the runtime draws a level
/// for each pod, and relabels the volumes with it. `minor` is the version of Kubernetes.
pub(crate) fn add_level(
    manifest: &mut Value,
    namespace: &str,
    live: &Value,
    (restarts, minor): (bool, u32),
) {
    let mut add = |path: &[&str], value: &str| {
        let present =
            template_of(live).map(|template| path.iter().fold(template, |at, key| &at[*key]));
        let is_wanted = restarts || present.is_some_and(|present| present == value);
        let template = template_mut(manifest)
            .filter(|one| is_wanted && one["spec"]["os"]["name"] != "windows");
        let own = template.and_then(|template| entry(template, path));
        own.filter(|own| own.is_null())
            .map(|own| *own = value.into())
            .is_some()
    };
    // Otherwise the kubelet may mount the volume with this level, and then holds back each pod
    // without it, such as that of a backup operator.
    if add(
        &["spec", "securityContext", "seLinuxOptions", "level"],
        &level_of(namespace),
    ) && minor >= CHANGE_POLICY_MINOR
    {
        add(&["spec", "securityContext", CHANGE_POLICY], "Recursive");
    }
}

/// Keeps a service mesh away from the port of the sidecar. `namespace` is the cluster's object, whose
/// annotations count for pods without their own.
pub(crate) fn bypass_mesh(manifest: &mut Value, namespace: &Value, live: &Value, restarts: bool) {
    let port = PAUSE_PORT.to_string();
    let has_port = |ports: &str| ports.split(',').any(|one| one.trim() == port);
    let ports_in =
        |object: Option<&Value>, key: &str| Some(object?.view().annotation(key)?.to_owned());
    for key in MESH_PORTS {
        let others =
            ports_in(template_of(manifest), key).or_else(|| ports_in(Some(namespace), key));
        let ports = match others.filter(|others| !others.trim().is_empty()) {
            _ if !restarts => ports_in(template_of(live), key).filter(|present| has_port(present)),
            Some(others) if has_port(&others) => Some(others),
            Some(others) => Some(format!("{others},{port}")),
            None => Some(port.clone()),
        };
        if let Some((ports, template)) = ports.zip(template_mut(manifest))
            && let Some(own) = entry(template, &["metadata", "annotations", key])
        {
            *own = ports.into();
        }
    }
}

/// Whether the manifests create exactly one claim.
pub(crate) fn has_one_claim(manifests: &[Value]) -> bool {
    let count = |one: &Value| match one["kind"].as_str() {
        Some(krake_workload::data::CLAIM) => 1,
        _ => {
            let templates = list(&one["spec"], "volumeClaimTemplates").len() as u64;
            templates.saturating_mul(one["spec"]["replicas"].as_u64().unwrap_or(1).max(1))
        }
    };
    manifests.iter().map(count).fold(0, u64::saturating_add) == 1
}
