//! Reads Kubernetes manifests: their pods and requests, autoscalers, data, jobs, ports and secrets.
//! Placement, owners, quotas and drivers all use these answers.

pub mod annotations;
pub mod calls;
pub mod custom;
pub mod data;
pub mod encrypted;
pub mod full_names;
pub mod history;
pub mod hooks;
pub mod hosts;
pub mod ignored;
pub mod jobs;
#[cfg(test)]
mod long_inputs;
pub mod machines;
pub mod moving;
pub mod needs;
pub mod offers;
pub mod outage;
pub mod outline;
pub mod patch;
pub mod pods;
pub mod possible;
pub mod priority;
pub mod requests;
pub mod reserved;
pub mod restricted;
pub mod rollouts;
pub mod scalers;
pub mod secrets;
pub mod services;
pub mod shipped;
pub mod startup;
pub mod variant;

use std::collections::HashMap;

use krake_model::Viewed as _;
use serde_json::Value;

/// A value that Kubernetes would refuse.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Unreadable {
    /// The field below the object that was read, such as `.spec.replicas`.
    pub path: String,
    /// What is wrong, and what to write instead.
    pub message: String,
}

/// The list in a field, which is empty if there is none.
pub fn list<'a>(value: &'a Value, key: &str) -> &'a [Value] {
    value[key].as_array().map_or(&[], Vec::as_slice)
}

/// For each of `items`, the same item in the list `live` of a cluster. Items with names are paired
/// by name, because a cluster adds others, such as containers. Equal names are paired in order.
pub fn counterparts<'a>(items: &[Value], live: &'a Value) -> Vec<Option<&'a Value>> {
    let mut named = HashMap::<&Value, Vec<&Value>>::new();
    for item in live.as_array().into_iter().flatten().rev() {
        named.entry(&item["name"]).or_default().push(item);
    }
    let paired = items
        .iter()
        .enumerate()
        .map(|(at, item)| match item.get("name") {
            Some(name) => named.get_mut(name)?.pop(),
            None => live.get(at),
        });
    paired.collect()
}

/// A short hash that distinguishes manifests. Clusters and the catalog store these. It stays the
/// same when stored values are [`encrypted`].
pub fn digest(manifest: &Value) -> String {
    let text = manifest.to_string();
    if !text.contains(encrypted::NOTE) {
        return hash(&text);
    }
    let (own, earlier) = encrypted::digests(manifest);
    earlier.unwrap_or(own)
}

fn hash(text: &str) -> String {
    blake3::hash(text.as_bytes()).to_hex()[..16].to_owned()
}

/// Kind and name of an object, such as `Deployment/web`.
pub fn title(manifest: &Value) -> String {
    format!("{}/{}", manifest.view().kind().1, manifest.view().name())
}

/// Whether another project than Kubernetes and Krake defines the kinds of this `apiVersion`.
pub fn is_custom(api_version: &str) -> bool {
    let group = api_version.split_once('/').map_or("", |(group, _)| group);
    group.contains('.') && !group.ends_with(".k8s.io") && api_version != machines::API_VERSION
}

/// Whether an object only tells Prometheus what to read. No operator runs pods for it.
pub fn is_monitor(object: &serde_json::Value) -> bool {
    let kinds = ["ServiceMonitor", "PodMonitor", "PrometheusRule"];
    object["apiVersion"] == "monitoring.coreos.com/v1"
        && kinds.iter().any(|kind| object["kind"] == *kind)
}

/// The beginning of a text that a message quotes.
fn quoted(mut text: String) -> String {
    text.truncate(text.floor_char_boundary(80));
    text
}
