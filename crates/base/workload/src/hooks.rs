//! Helm's hooks: objects that are created before or after the others, and only at some events.

use krake_model::Viewed as _;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::data::CLAIM;
use crate::shipped::is_shipped;

/// The annotation with the events at which Helm creates an object.
pub const HOOK: &str = "helm.sh/hook";
/// The annotation with the order among the hooks of one event.
const WEIGHT: &str = "helm.sh/hook-weight";
/// The annotation that says when Helm deletes a hook.
const POLICY: &str = "helm.sh/hook-delete-policy";
/// The events at which Helm installs a chart, or a new version of it.
const EVENTS: [&str; 4] = ["pre-install", "post-install", "pre-upgrade", "post-upgrade"];
/// Helm 2 installs definitions at this event. They are applied first anyway.
const DEFINITIONS: &str = "crd-install";

/// Why a version is applied.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Event {
    /// The application starts at this site.
    Install,
    /// It replaces an earlier version.
    Upgrade,
    /// It replaces a version whose `post-install` hooks have not all succeeded.
    Completion,
}

/// A step of applying a version.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Step<'a> {
    /// Create the hook of this event, and wait for its end if it has one.
    Run(&'static str, &'a Value),
    /// Delete these hooks, because all hooks of their event have succeeded.
    Delete(Vec<&'a Value>),
    /// Apply the objects that are no hooks.
    Apply,
}

fn words<'a>(manifest: &'a Value, key: &str) -> impl Iterator<Item = &'a str> + use<'a> {
    let text = manifest.view().annotation(key);
    text.into_iter()
        .flat_map(|text| text.split(','))
        .map(str::trim)
}

/// Whether Helm creates an object with these events neither at an installation nor at an upgrade.
pub fn is_for_later(events: &str) -> bool {
    let mut events = events.split(',').map(str::trim);
    !events.any(|event| EVENTS.contains(&event) || event == DEFINITIONS)
}

/// Whether Helm also creates a hook when it upgrades a release.
pub fn runs_at_upgrades(manifest: &Value) -> bool {
    words(manifest, HOOK).any(|event| EVENTS[2..].contains(&event))
}

/// Whether Helm would delete a hook after `outcome`, which is `hook-succeeded` or `hook-failed`.
/// Objects with data are never deleted.
pub fn is_deleted_after(manifest: &Value, outcome: &str) -> bool {
    let kind = manifest["kind"].as_str().unwrap_or_default();
    ![CLAIM, "PersistentVolume", "CustomResourceDefinition"].contains(&kind)
        && words(manifest, POLICY).any(|policy| policy == outcome)
}

/// The manifests of an application, sorted by when they are applied.
#[derive(Clone, Debug, Default)]
pub struct Chart<'a> {
    /// The objects that are no hooks.
    pub plain: Vec<&'a Value>,
    /// The hooks, in Helm's order: by weight, then by name.
    pub hooks: Vec<&'a Value>,
}

impl<'a> Chart<'a> {
    /// Sorts manifests. Tests, and hooks for a deletion, are left out unless there is nothing else.
    pub fn of(manifests: &'a [Value]) -> Self {
        let mut chart = Self::default();
        for manifest in manifests {
            if is_shipped(manifest) {
                // Helm itself creates and deletes the hooks among plain objects.
                chart.plain.push(manifest);
            } else if words(manifest, HOOK).any(|event| EVENTS.contains(&event)) {
                chart.hooks.push(manifest);
            } else if !manifest.view().annotation(HOOK).is_some_and(is_for_later) {
                chart.plain.push(manifest);
            }
        }
        if chart.plain.is_empty() && chart.hooks.is_empty() {
            chart.plain.extend(manifests);
        }
        chart.hooks.sort_by_key(|hook| {
            let weight = words(hook, WEIGHT)
                .next()
                .and_then(|text| text.parse().ok());
            let runs = matches!(hook["kind"].as_str(), Some("Job" | "Pod"));
            (weight.unwrap_or(0_i64), hook.view().try_name(), runs)
        });
        chart
    }

    /// All objects that may be created.
    pub fn all(&self) -> impl Iterator<Item = &'a Value> {
        self.plain.iter().chain(&self.hooks).copied()
    }

    /// The steps of an event.
    pub fn steps(&self, event: Event) -> Vec<Step<'a>> {
        let [before, after] = match event {
            Event::Install => [EVENTS[0], EVENTS[1]],
            Event::Upgrade => [EVENTS[2], EVENTS[3]],
            Event::Completion => [EVENTS[2], EVENTS[1]],
        };
        let at = |event: &'static str| {
            let hooks = self.hooks.iter().copied();
            let hooks = hooks.filter(|hook| words(hook, HOOK).any(|one| one == event));
            let mut steps: Vec<Step<'a>> =
                hooks.clone().map(|hook| Step::Run(event, hook)).collect();
            let deleted: Vec<_> = hooks
                .filter(|hook| is_deleted_after(hook, "hook-succeeded"))
                .collect();
            steps.extend((!deleted.is_empty()).then_some(Step::Delete(deleted)));
            steps
        };
        [at(before), vec![Step::Apply], at(after)].concat()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn hooks_run_at_their_events_by_weight_and_no_policy_deletes_a_claim() {
        let hook = |kind: &str, name: &str, events: &str, weight: &str| {
            let annotations =
                json!({HOOK: events, WEIGHT: weight, POLICY: "hook-failed, hook-succeeded"});
            json!({"kind": kind, "metadata": {"name": name, "annotations": annotations}})
        };
        let all = [
            json!({"kind": "Deployment"}),
            hook("Job", "migrate", "pre-upgrade, post-install", "0"),
            hook("Job", "setup", "pre-install", "10"),
            hook(CLAIM, "data", "pre-install", "-5"),
            hook("Pod", "check", "test", ""),
            hook("Secret", "setup", "pre-install", "2"),
        ];
        let chart = Chart::of(&all);
        assert_eq!(chart.plain, [&all[0]]);
        let install = [
            Step::Run("pre-install", &all[3]),
            Step::Run("pre-install", &all[5]),
            Step::Run("pre-install", &all[2]),
            Step::Delete(vec![&all[5], &all[2]]),
            Step::Apply,
            Step::Run("post-install", &all[1]),
            Step::Delete(vec![&all[1]]),
        ];
        assert_eq!(chart.steps(Event::Install), install);
        let upgrade = [
            Step::Run("pre-upgrade", &all[1]),
            Step::Delete(vec![&all[1]]),
            Step::Apply,
        ];
        assert_eq!(chart.steps(Event::Upgrade), upgrade);
        assert_eq!(Chart::of(&all[4..5]).plain.len(), 1);
    }
}
