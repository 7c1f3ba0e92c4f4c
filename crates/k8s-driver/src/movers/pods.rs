//! The pod of a mover: what it is, and when it is replaced.

use std::collections::BTreeSet;
use std::net::SocketAddr;

use krake_driver::{BackendError, Side, TransferOrder};
use krake_model::Viewed as _;
use krake_model::keys::{BUILD, MOVER_LABEL, TRANSFER};
use krake_model::transfer::Stage;
use krake_mover::control::{SCRATCH, VOLUMES};
use krake_workload::data::mounted_by;
use krake_workload::pods::spec_in;
use krake_workload::{digest, list, title};
use serde_json::{Value, json};

use super::security::{Access, Confinement};
use super::volumes::together;
use super::{placement, refused, transfer_of};
use crate::trouble;

/// What root needs to read all files, or to become the application's user if the storage refuses it.
const TO_READ: &[&str] = &["DAC_OVERRIDE", "FOWNER", "SETGID", "SETUID"];
/// The same to create files as they were. The level `baseline` allows all of these.
const TO_WRITE: &[&str] = &[
    "CHOWN",
    "DAC_OVERRIDE",
    "FOWNER",
    "FSETID",
    "SETGID",
    "SETUID",
];

const fn verb(side: Side) -> &'static str {
    match side {
        Side::Sends => "send",
        Side::Receives => "receive",
    }
}

/// The name of a mover. It is always the same, so two receivers never write one volume.
pub(crate) fn mover_name(id: &str, side: Side, part: &str) -> String {
    format!("krake-{}-{id}-{:.8}", verb(side), digest(&part.into()))
}

/// What a pod does, if it is a mover.
pub(crate) fn side_of(pod: &Value) -> Option<Side> {
    let id = transfer_of(pod)?;
    let is_it = |side: &Side| {
        pod.view()
            .name()
            .starts_with(&format!("krake-{}-{id}-", verb(*side)))
    };
    [Side::Sends, Side::Receives].into_iter().find(is_it)
}

pub(crate) fn is_mover(pod: &Value) -> bool {
    side_of(pod).is_some()
}

pub(crate) fn has_ended(pod: &Value) -> bool {
    matches!(
        pod["status"]["phase"].as_str(),
        Some("Succeeded" | "Failed")
    )
}

pub(crate) fn is_running(pod: &Value) -> bool {
    let mut containers = list(&pod["status"], "containerStatuses").iter();
    containers.any(|one| one["name"] == "mover" && one["state"]["running"].is_object())
}

pub(crate) fn address_of(pod: &Value, port: u16) -> Option<SocketAddr> {
    Some(SocketAddr::new(
        pod["status"]["podIP"].as_str()?.parse().ok()?,
        port,
    ))
}

/// Why a pod does not run, in the cluster's words.
pub(crate) fn trouble_of(pod: &Value) -> Option<String> {
    let status = &pod["status"];
    let mut conditions = list(status, "conditions").iter();
    let unplaced = conditions.find(|one| one["type"] == "PodScheduled" && one["status"] == "False");
    let words = unplaced.unwrap_or(status)["message"]
        .as_str()
        .map(str::to_owned);
    words.or_else(|| Some(trouble::of_pod(status)?.message))
}

/// The resources of a mover in a namespace whose quota or limit range refuses the usual ones.
pub(crate) fn bounded_resources() -> Value {
    json!({"requests": {"cpu": "250m", "memory": "256Mi"}, "limits": {"cpu": "500m", "memory": "256Mi"}})
}

/// The mover of one part.
pub(crate) struct Mover<'a> {
    pub(crate) order: &'a TransferOrder,
    pub(crate) part: &'a str,
    /// The pod whose machine it needs.
    pub(crate) neighbour: Option<&'a Value>,
    pub(crate) confinement: Confinement,
    pub(crate) access: Access,
    /// The claim that it mounts in place of the part's only one.
    pub(crate) clone: Option<&'a str>,
}

/// The claims of a part.
pub(crate) fn claims_in<'a>(order: &'a TransferOrder, part: &str) -> BTreeSet<&'a str> {
    let own = order
        .transfer
        .volumes
        .iter()
        .filter(|(_, one)| one.part == part);
    own.map(|(name, _)| &**name).collect()
}

/// The manifest whose pods a mover stands for, preferably one that keeps running. For a claim that no
/// pod mounts, any other manifest with pods has to name the user.
pub(crate) fn manifest_of<'a>(order: &'a TransferOrder, part: &str) -> &'a Value {
    let claims = claims_in(order, part);
    let all = order.workload.components.iter();
    let best = all.filter(|one| spec_in(one).is_some()).min_by_key(|one| {
        (
            together(one, &claims).is_empty(),
            one["apiVersion"] != "apps/v1",
        )
    });
    best.unwrap_or(&Value::Null)
}

impl Mover<'_> {
    /// Whether it could be the first to mount a claim, read-only, while a pod is replaced. With some
    /// drivers, the next pod would then get a read-only volume too.
    pub(crate) fn has_to_wait(&self) -> bool {
        self.access.is_read_only && self.neighbour.is_some_and(|it| it.view().is_deleted())
    }

    pub(crate) fn render(&self, image: &str) -> Result<Value, BackendError> {
        let (id, side) = (&self.order.transfer.id, self.order.side);
        let manifest = manifest_of(self.order, self.part);
        let receives = side == Side::Receives;
        let template =
            spec_in(manifest).and_then(|(at, _)| manifest.pointer(at.strip_suffix("/spec")?));
        let template = template.unwrap_or(&Value::Null);
        let capabilities = if receives { TO_WRITE } else { TO_READ };
        let Some(mut context) = self.confinement.context(manifest, capabilities) else {
            return Err(refused(format!(
                "this site runs no pod as root, so it copies claim `{}` as the application's user; set `securityContext.runAsUser` in the pods that mount it",
                self.part
            )));
        };
        if let Some(label) = &self.access.label {
            context["seLinuxOptions"] = label.clone();
        }
        let mut volumes = vec![json!({"name": "scratch", "emptyDir": {}})];
        let mut mounts = vec![json!({"name": "scratch", "mountPath": SCRATCH})];
        for (number, claim) in claims_in(self.order, self.part).into_iter().enumerate() {
            let name = format!("volume-{number}");
            let mut source = json!({"claimName": self.clone.unwrap_or(claim)});
            if self.access.is_read_only {
                source["readOnly"] = true.into();
            }
            volumes.push(json!({"name": name, "persistentVolumeClaim": source}));
            mounts.push(json!({"name": name, "mountPath": format!("{VOLUMES}/{claim}"), "readOnly": !receives}));
        }
        let labels = json!({TRANSFER: id, MOVER_LABEL: digest(&title(manifest).into())});
        let mut spec = match self.neighbour {
            Some(pod) => placement::beside(pod),
            None if receives => placement::spread_like(template, &labels),
            None => placement::like(template),
        };
        let mut shared = self
            .confinement
            .groups(&template["spec"]["securityContext"], receives);
        if let Some(policy) = &self.access.policy {
            shared[super::templates::CHANGE_POLICY] = policy.clone();
        }
        let own = json!({
            "containers": [{"name": "mover", "image": image, "imagePullPolicy": "IfNotPresent",
                "command": ["krake-node", "mover", verb(side)],
                // The limit includes the page cache.
                "resources": {"requests": {"cpu": "10m", "memory": "64Mi"}, "limits": {"memory": "1Gi"}},
                "securityContext": context, "volumeMounts": mounts}],
            "volumes": volumes,
            "securityContext": shared,
            "imagePullSecrets": template["spec"]["imagePullSecrets"],
            "automountServiceAccountToken": false,
            "enableServiceLinks": false,
            "terminationGracePeriodSeconds": 1,
        });
        let annotations = json!({BUILD: digest(&own), MOVER_LABEL: digest(&spec),
            "sidecar.istio.io/inject": "false", "linkerd.io/inject": "disabled",
            "cluster-autoscaler.kubernetes.io/safe-to-evict": "true"});
        for (key, value) in own.as_object().into_iter().flatten() {
            spec[key] = value.clone();
        }
        Ok(
            json!({"apiVersion": "v1", "kind": "Pod", "spec": spec, "metadata": {
            "name": mover_name(id, side, self.part), "labels": labels, "annotations": annotations}}),
        )
    }

    /// Whether its pod has to make way for a new one. That loses the mover's caches, so a move
    /// keeps a pod that works. `wanted` is the new one, if it can be rendered.
    pub(crate) fn replaces(&self, pod: &Value, wanted: Option<&Value>) -> bool {
        let differs = |key: &str| {
            let own = &pod["metadata"]["annotations"][key];
            wanted.is_some_and(|wanted| wanted["metadata"]["annotations"][key] != *own)
        };
        let is_misplaced = match pod["spec"]["nodeName"].as_str() {
            Some(machine) => self
                .neighbour
                .is_some_and(|one| one["spec"]["nodeName"] != machine),
            None => differs(MOVER_LABEL),
        };
        let stage = self.order.transfer.stage;
        let is_lasting = stage == Stage::Standby && !self.access.is_guessed;
        // The kubelet restarts a container at once only the first time.
        let restarts = pod["status"]["containerStatuses"][0]["restartCount"].as_u64();
        let backs_off = !is_running(pod) && restarts > Some(0);
        let claims = claims_in(self.order, self.part).into_iter();
        let claims = BTreeSet::from_iter(claims.map(|claim| self.clone.unwrap_or(claim)));
        has_ended(pod)
            || is_misplaced
            || BTreeSet::from_iter(mounted_by(&pod["spec"])) != claims
            || (self.has_to_wait() && !is_running(pod))
            || (differs(BUILD) && (is_lasting || !is_running(pod)))
            || (backs_off && matches!(stage, Stage::Stopping | Stage::Final | Stage::Promoting))
    }
}
