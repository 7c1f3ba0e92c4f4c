//! The sidecar through which a sender pauses the pods that write the volumes.

use krake_model::Viewed as _;
use krake_mover::control::token_digest;
use krake_workload::hooks::HOOK;
use krake_workload::list;
use krake_workload::pods::spec_in;
use serde_json::{Value, json};

use super::security::Confinement;
use super::templates::Built;
use super::volumes::writers;
use crate::trouble;

/// The name of its container.
pub(crate) const NAME: &str = "krake-pause";
/// The annotation of a pod that tells clients which container to show.
pub(crate) const DEFAULT_CONTAINER: &str = "kubectl.kubernetes.io/default-container";

const CRASH_LOOP: &str = "CrashLoopBackOff";
/// For so many seconds, a new pod may have trouble that passes.
const START_SECONDS: i64 = 45;
/// After so many seconds, a pod that is not ready has failed its trial.
const TRIAL_SECONDS: i64 = 600;
/// After so many seconds, a pod that is ready has proven that it works.
const PROOF_SECONDS: i64 = 20;
/// A container cannot start if it has ended so often, and the last time within so many seconds.
const CRASHES: (u64, i64) = (3, 10);

/// Whether the pods of a manifest get the sidecar. It would keep a Job from completing, and it
/// must neither see a machine's processes nor take a machine's port.
pub(crate) fn is_for(manifest: &Value) -> bool {
    spec_in(manifest).is_some_and(|(_, spec)| {
        matches!(manifest["apiVersion"].as_str(), Some("v1" | "apps/v1"))
            && matches!(spec["restartPolicy"].as_str(), None | Some("Always"))
            && !manifest.view().has(HOOK)
            && spec["hostPID"] != true
            && spec["hostNetwork"] != true
            && !writers(spec, list(&manifest["spec"], "volumeClaimTemplates")).is_empty()
    })
}

/// The sidecar of a pod, or of the template in an object.
pub(crate) fn of(object: &Value) -> Option<&Value> {
    list(spec_in(object)?.1, "containers")
        .iter()
        .find(|one| one["name"] == NAME)
}

/// The only container of a pod besides the sidecar.
pub(crate) fn sole_neighbour(pod: &Value) -> Option<&str> {
    match list(&pod["spec"], "containers") {
        [own, last] if last["name"] == NAME => own["name"].as_str(),
        _ => None,
    }
}

fn command(token: &str) -> Value {
    json!([
        "krake-node",
        "mover",
        "pause",
        "--token-digest",
        token_digest(token)
    ])
}

/// Whether an apply should add, change or remove the sidecar of `live`. A Pod cannot change.
pub(crate) fn is_outdated(manifest: &Value, token: Option<&str>, live: &Value) -> bool {
    let token = token.filter(|_| Built::of(live).failure.is_none());
    manifest["kind"] != "Pod"
        && is_for(manifest)
        && of(live).map(|one| &one["command"]) != token.map(command).as_ref()
}

/// The sidecar as far as it takes room. Beside containers with limits it has both limits itself,
/// which keeps the pod's class of service and satisfies a quota on limits.
pub(crate) fn outline(manifest: &Value) -> Value {
    let mut containers = spec_in(manifest)
        .into_iter()
        .flat_map(|(_, spec)| list(spec, "containers"));
    let fixed = json!({"cpu": "100m", "memory": "64Mi"});
    let resources = match containers.any(|one| one["resources"]["limits"]["cpu"].is_null()) {
        true => json!({"requests": {"cpu": "5m", "memory": "16Mi"}, "limits": {"memory": "64Mi"}}),
        false => json!({"requests": fixed, "limits": fixed}),
    };
    json!({"name": NAME, "resources": resources})
}

/// The sidecar for a manifest. `None` if it could not signal the other processes.
pub(crate) fn render(
    manifest: &Value,
    token: &str,
    image: &str,
    confinement: Confinement,
) -> Option<Value> {
    let mut sidecar = outline(manifest);
    sidecar["securityContext"] = confinement.context(manifest, &["KILL"])?;
    sidecar["image"] = image.into();
    sidecar["imagePullPolicy"] = "IfNotPresent".into();
    sidecar["command"] = command(token);
    Some(sidecar)
}

/// A manifest with a sidecar. `None` if the manifest is malformed.
pub(crate) fn added(manifest: &Value, sidecar: Value) -> Option<Value> {
    let at = spec_in(manifest)?.0.strip_suffix("/spec")?;
    let mut manifest = manifest.clone();
    let template = manifest.pointer_mut(at)?;
    template["spec"]["shareProcessNamespace"] = true.into();
    let containers = template["spec"]["containers"].as_array_mut()?;
    containers.retain(|one| one["name"] != NAME);
    let first = containers.first()?["name"].clone();
    containers.push(sidecar);
    let metadata = template["metadata"].as_object_mut()?;
    let annotations = metadata.entry("annotations").or_insert(Value::Null);
    if annotations.is_null() {
        *annotations = json!({});
    }
    annotations
        .as_object_mut()?
        .entry(DEFAULT_CONTAINER)
        .or_insert(first);
    Some(manifest)
}

/// What the pods of an object show about their sidecar.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    Works,
    Open,
    /// With the reason.
    Fails(String),
}

fn time_of(value: &Value) -> Option<i64> {
    Some(value.as_str()?.parse::<jiff::Timestamp>().ok()?.as_second())
}

/// Why a container cannot start.
fn failure_of(container: &Value) -> Option<String> {
    let reason = container["state"]["waiting"]["reason"].as_str()?;
    let last = &container["lastState"]["terminated"];
    let lasted = time_of(&last["finishedAt"]).zip(time_of(&last["startedAt"]).filter(|at| *at > 0));
    let is_hopeless = container["restartCount"].as_u64() >= Some(CRASHES.0)
        && lasted.is_none_or(|(end, start)| end - start < CRASHES.1);
    let why = trouble::of_pod(&json!({"containerStatuses": [container]}))?.message;
    (reason != CRASH_LOOP || is_hopeless).then_some(why)
}

/// Judges the sidecar. `is_trial`: the pods have worked without it, so it is blamed if they fail.
pub(crate) fn judge(pods: &[Value], is_trial: bool, now: jiff::Timestamp) -> Verdict {
    let is_older =
        |time: &Value, seconds| time_of(time).is_some_and(|at| now.as_second() - at >= seconds);
    let condition =
        |pod: &Value, kind: &str| pod.view().condition(kind).cloned().unwrap_or_default();
    let has_been = |pod: &Value, status: &str, seconds| {
        let ready = condition(pod, "Ready");
        ready["status"] == status && is_older(&ready["lastTransitionTime"], seconds)
    };
    let why_not = |pod: &Value| {
        let containers = list(&pod["status"], "containerStatuses").iter();
        let (own, others): (Vec<_>, Vec<_>) = containers.partition(|one| one["name"] == NAME);
        let other = others
            .into_iter()
            .find_map(|one| Some((one, failure_of(one)?)));
        let scheduled = condition(pod, "PodScheduled");
        match other {
            Some((one, why)) if one["restartCount"] != 0 && is_trial => {
                Some(format!("the pod has failed with it: {why}"))
            }
            // Without its own image, the application would not run either.
            Some(_) => None,
            None if is_trial && scheduled["reason"] == "Unschedulable" => {
                Some("the pod fits no Kubernetes node with it".to_owned())
            }
            None if is_trial && has_been(pod, "False", TRIAL_SECONDS) => {
                Some("the pod has not become ready with it".to_owned())
            }
            None => {
                let own = own.first()?;
                // The pod is ready for a moment between two crashes.
                let lasts = own["state"]["waiting"]["reason"] == CRASH_LOOP
                    || has_been(pod, "False", START_SECONDS);
                Some(format!(
                    "it cannot start: {}",
                    failure_of(own).filter(|_| lasts)?
                ))
            }
        }
    };
    let having = || pods.iter().filter(|pod| of(pod).is_some());
    let mut old =
        having().filter(|pod| is_older(&pod["metadata"]["creationTimestamp"], START_SECONDS));
    let has_lasted = |pod| has_been(pod, "True", PROOF_SECONDS);
    match old.find_map(why_not) {
        Some(why) => Verdict::Fails(why),
        None if having().next().is_some() && having().all(has_lasted) => Verdict::Works,
        None => Verdict::Open,
    }
}
