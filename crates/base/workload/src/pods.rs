//! The pods that an object creates.

use std::borrow::Cow;
use std::time::Duration;

use serde_json::Value;

use crate::jobs::JobView;
use crate::{Unreadable, quoted};

/// The grace period of pods that set none.
const GRACE: Duration = Duration::from_secs(30);

/// Equal pods that an object creates.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Pods<'a> {
    /// Their `metadata` and `spec`.
    pub template: &'a Value,
    /// Where the object has the template, as a JSON pointer.
    pub pointer: Cow<'static, str>,
    /// How many of them run at once, unless an autoscaler changes that.
    pub count: u64,
    /// Whether one runs on each machine. `count` is 1 then.
    pub everywhere: bool,
    /// Whether they can wait for each other's capacity: they end, and have no `subdomain` under
    /// which they call each other.
    pub in_turn: bool,
    /// The label that tells them from the other pods of their object, if that has several templates.
    pub label: Option<(&'static str, String)>,
}

impl<'a> Pods<'a> {
    /// The pods of a template, if the object has one there.
    pub(crate) fn at(
        object: &'a Value,
        pointer: impl Into<Cow<'static, str>>,
        count: u64,
    ) -> Option<Self> {
        let pointer = pointer.into();
        let template = object.pointer(&pointer)?;
        (!template["spec"].is_null()).then(|| Self {
            template,
            pointer,
            count,
            everywhere: object["kind"] == "DaemonSet",
            in_turn: false,
            label: None,
        })
    }
}

/// The number of pods in a field, if it is set. Kubernetes keeps these numbers in 32 bits.
pub(crate) fn count(manifest: &Value, pointer: &str) -> Result<Option<u64>, Unreadable> {
    let Some(value) = manifest.pointer(pointer).filter(|value| !value.is_null()) else {
        return Ok(None);
    };
    let count = value.as_u64().filter(|count| i32::try_from(*count).is_ok());
    count.map(Some).ok_or_else(|| Unreadable {
        path: pointer.replace('/', "."),
        message: format!(
            "`{}` is not a number of pods: write 0 to {}",
            quoted(value.to_string()),
            i32::MAX
        ),
    })
}

/// The pods of an object of one of Kubernetes' own kinds.
///
/// # Errors
/// When their number is invalid.
pub fn pods_of(manifest: &Value) -> Result<Option<Pods<'_>>, Unreadable> {
    let text = |key: &str| manifest[key].as_str().unwrap_or_default();
    let (pointer, count) = match (text("apiVersion"), text("kind")) {
        ("v1", "Pod") => ("", 1),
        ("apps/v1", "Deployment" | "StatefulSet" | "ReplicaSet")
        | ("v1", "ReplicationController") => (
            "/spec/template",
            count(manifest, "/spec/replicas")?.unwrap_or(1),
        ),
        ("apps/v1", "DaemonSet") => ("/spec/template", 1),
        _ => {
            let job = JobView::of(manifest).filter(|job| !job.kind.is_custom());
            return job.map_or(Ok(None), |job| Ok(job.pods()?.pop()));
        }
    };
    Ok(Pods::at(manifest, pointer, count))
}

/// The same for all kinds whose pods are known. An operator's Job has several templates.
///
/// # Errors
/// When a number is invalid.
pub fn all_pods(manifest: &Value) -> Result<Vec<Pods<'_>>, Unreadable> {
    JobView::of(manifest).map_or_else(|| pods_of(manifest).map(Vec::from_iter), JobView::pods)
}

/// The spec of pods in an object of any kind, with its JSON pointer. Custom kinds often have it
/// where Kubernetes' own do.
pub fn spec_in(manifest: &Value) -> Option<(&'static str, &Value)> {
    let pointers = [
        "/spec/template/spec",
        "/spec/jobTemplate/spec/template/spec",
        "/spec",
    ];
    let mut specs = pointers
        .into_iter()
        .filter_map(|at| Some((at, manifest.pointer(at)?)));
    specs.find(|(_, spec)| spec["containers"].is_array())
}

/// The longest time that any of the pods gets to stop.
pub fn grace(manifests: &[Value]) -> Duration {
    let grace = manifests.iter().filter_map(spec_in).map(|(_, pod)| {
        let seconds = pod["terminationGracePeriodSeconds"].as_u64();
        seconds.map_or(GRACE, Duration::from_secs)
    });
    grace.max().unwrap_or_default()
}
