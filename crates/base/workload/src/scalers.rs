//! Autoscalers that an application brings for its own objects.

use krake_model::Viewed as _;
use serde_json::Value;

/// The most pods of a `ScaledObject` that sets no number.
const SCALED_OBJECT_PODS_MAX: u64 = 100;

/// A `HorizontalPodAutoscaler`, or KEDA's `ScaledObject`, which creates one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Scaler<'a> {
    /// Kind and name of the object that it scales.
    pub target: (&'a str, &'a str),
    /// The fewest pods that it sets, or 0 if it does not say.
    pub least: u64,
    /// The most pods that it sets.
    pub most: u64,
    /// Whether it may set no pods, and raise the number from there.
    pub to_zero: bool,
    /// Whether it also raises a zero that it has not set itself. KEDA does, and Kubernetes does not.
    pub wakes_any: bool,
}

/// Whether objects of a kind are autoscalers.
pub fn is_scaler(kind: &str) -> bool {
    matches!(kind, "HorizontalPodAutoscaler" | "ScaledObject")
}

impl<'a> Scaler<'a> {
    /// Reads a manifest. `None` if it is no autoscaler, or names no target.
    pub fn read(manifest: &'a Value) -> Option<Self> {
        let spec = &manifest["spec"];
        let (least, most, to_zero) = match manifest["kind"].as_str()? {
            "HorizontalPodAutoscaler" => ("minReplicas", "maxReplicas", spec["minReplicas"] == 0),
            "ScaledObject" => ("minReplicaCount", "maxReplicaCount", true),
            _ => return None,
        };
        let target = &spec["scaleTargetRef"];
        // The target of a ScaledObject is a Deployment unless it says otherwise.
        let kind = target["kind"].as_str().unwrap_or("Deployment");
        Some(Self {
            target: (kind, target["name"].as_str()?),
            least: spec[least].as_u64().unwrap_or(0),
            most: spec[most].as_u64().unwrap_or(SCALED_OBJECT_PODS_MAX),
            to_zero,
            wakes_any: manifest["kind"] == "ScaledObject",
        })
    }

    /// The pods for which a site needs capacity. An idle workload has to be able to wake up.
    pub fn needed(&self) -> u64 {
        self.least.max(u64::from(self.to_zero))
    }

    /// Whether it scales the object of this manifest. Kubernetes also finds a kind in lower case.
    pub fn scales(&self, manifest: &Value) -> bool {
        let kind = manifest["kind"].as_str().unwrap_or_default();
        kind.eq_ignore_ascii_case(self.target.0) && manifest.view().name() == self.target.1
    }
}

/// All autoscalers among `manifests`.
pub fn scalers(manifests: &[Value]) -> impl Iterator<Item = Scaler<'_>> {
    manifests.iter().filter_map(Scaler::read)
}

/// The autoscalers among `manifests` that scale one of them.
pub fn scalers_of<'a>(
    manifest: &'a Value,
    manifests: &'a [Value],
) -> impl Iterator<Item = Scaler<'a>> {
    scalers(manifests).filter(|scaler| scaler.scales(manifest))
}
