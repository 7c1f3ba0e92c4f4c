//! Keeps the pods of users at or below the cluster's default priority, unless the operator allows
//! their class. Pods of a higher one would evict those of other namespaces.
//!
//! Each change of a template restarts its pods. So an object that is in the cluster keeps its
//! priorities until its next rollout.

use std::collections::{BTreeMap, BTreeSet};

use krake_driver::{BackendError, Code, Workload};
use krake_model::Viewed as _;
use krake_model::cause::{Warning, WarningKind};
use krake_workload::priority::{self, Priority};
use krake_workload::restricted::is_system_class;
use krake_workload::title;
use kube::api::{Api, DynamicObject, Patch, PatchParams, PostParams};
use serde_json::{Value, json};
use tracing::warn;

use super::roles::NAMED_MAX;
use super::{Inner, MANAGER};
use crate::cluster::call;
use crate::ledger::Ledger;

/// The `apiVersion` and the kind of priority classes.
pub(super) const CLASS: (&str, &str) = ("scheduling.k8s.io/v1", "PriorityClass");
/// The class of Krake's guard. It is known to be high, also if the node cannot read it.
const OF_GUARD: &str = "krake-guard";
/// Where an object has the template of its pods.
const TEMPLATE: &str = "/spec/template";
/// The most pods that a finding names.
const PODS_MAX: usize = 5;

/// Whether each priority is too high. One that is missing is unknown.
type Verdicts = BTreeMap<Priority, bool>;

/// The priorities that a cluster gives to pods, as far as they are known.
#[derive(Debug, Default)]
struct Scale {
    default: Option<i64>,
    classes: BTreeMap<String, i64>,
}

impl Scale {
    fn of(classes: &[Value]) -> Self {
        let defaults = classes.iter().filter(|one| one["globalDefault"] == true);
        let default = defaults.filter_map(|one| one["value"].as_i64()).min();
        let mut scale = Self {
            default: default.or(Some(0)),
            ..Self::default()
        };
        scale.add(classes);
        scale
    }

    /// Adds the classes among these objects, unless they are known.
    fn add<'a>(&mut self, classes: impl IntoIterator<Item = &'a Value>) {
        for class in classes {
            let value = class["value"].as_i64().unwrap_or(0);
            self.classes
                .entry(class.view().name().into())
                .or_insert(value);
        }
    }

    fn is_too_high(&self, priority: &Priority, allowed: &[String]) -> Option<bool> {
        let allows = |name: &str| allowed.iter().any(|one| one == "*" || one == name);
        match priority {
            Priority::Number(value) => Some(!allows("*") && *value > self.default?),
            Priority::Class(name) if allows(name) => Some(false),
            Priority::Class(name) => match self.classes.get(name).zip(self.default) {
                Some((value, default)) => Some(*value > default),
                None => (is_system_class(name) || name == OF_GUARD).then_some(true),
            },
        }
    }
}

/// The priority that the API server names when it refuses a pod with another one.
fn computed(refusal: &str) -> Option<i64> {
    let (_, rest) = refusal.split_once("priority admission controller computed ")?;
    rest.split(' ').next()?.parse().ok()
}

/// A manifest with the priorities that `live` has, and the manifest as the site wants it. `live` is
/// null for a new object.
fn versions(manifest: &Value, live: &Value, verdicts: &Verdicts) -> [Value; 2] {
    let (all, mut present, mut wanted) = (priority::all(manifest), Vec::new(), Vec::new());
    for one in &all {
        let (at, priority) = one;
        let is_out = match live.pointer(at).and_then(Priority::of) {
            Some(found) if found == *priority => Some(false),
            _ => priority.is_left_out_of(live).then_some(true),
        };
        let is_too_high = verdicts.get(priority).copied();
        present.extend(is_out.or(is_too_high).filter(|is| *is).map(|_| one));
        wanted.extend(is_too_high.or(is_out).filter(|is| *is).map(|_| one));
    }
    [present, wanted].map(|out| priority::without(manifest, &out))
}

/// Whether the pods of an object may get other priorities, because they start anew with this
/// manifest anyway.
async fn is_rollout(api: &Api<DynamicObject>, manifest: &Value, live: &Value) -> bool {
    let has_no_pods = manifest["apiVersion"] == "apps/v1" && live["spec"]["replicas"] == 0;
    if has_no_pods || manifest["kind"] == "CronJob" {
        return true;
    }
    let all = priority::all(manifest);
    if ["Job", "Pod"].iter().any(|kind| manifest["kind"] == *kind)
        || live.pointer(TEMPLATE).is_none()
        || all.iter().any(|(at, _)| !at.starts_with(TEMPLATE))
    {
        return false;
    }
    // Only the cluster knows the template with its defaults.
    let (name, params) = (manifest.view().name(), PatchParams::apply(MANAGER).force());
    let (params, patch) = (params.dry_run(), Patch::Apply(manifest));
    let tried = call(name, api.patch(name, &params, &patch)).await;
    tried.is_ok_and(|next| next.data.pointer(TEMPLATE) != live.pointer(TEMPLATE))
}

impl Inner {
    /// The priority that a pod of this class would get. The API server names it in its refusal of a
    /// pod with a wrong one, before it checks quotas and policies.
    async fn probe_priority(&self, class: &str, place: &str) -> Result<Option<i64>, BackendError> {
        let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"generateName": "priority-"},
            "spec": {"priorityClassName": class, "priority": i32::MAX,
                "containers": [{"name": "probe", "image": "probe"}]}});
        let pod = serde_json::from_value(pod)
            .map_err(|error| BackendError::new(Code::Invalid, error.to_string()))?;
        let params = PostParams {
            dry_run: true,
            ..PostParams::default()
        };
        let api = self.core("Pod", Some(place)).await?;
        match call("asking for a priority", api.create(&params, &pod)).await {
            Err(error) if error.code == Code::Unreachable => Err(error),
            answer => Ok(answer.err().and_then(|error| computed(&error.message))),
        }
    }

    /// Judges priorities for pods in a namespace. `components` may bring further classes.
    async fn judge_priorities(
        &self,
        priorities: BTreeSet<Priority>,
        components: &[Value],
        place: &str,
    ) -> Result<Verdicts, BackendError> {
        let mut scale = Scale::default();
        match self.list_all(CLASS.0, CLASS.1, None).await {
            Ok(all) => scale = Scale::of(&Vec::from_iter(all.iter().map(|one| json!(one)))),
            Err(error) if error.code.is_temporary() => return Err(error),
            // An operator may withhold this permission, which is for the whole cluster.
            Err(_) => {
                scale.default = self.probe_priority("", place).await?;
                for priority in &priorities {
                    if let Priority::Class(name) = priority
                        && let Some(value) = self.probe_priority(name, place).await?
                    {
                        scale.classes.insert(name.clone(), value);
                    }
                }
            }
        }
        scale.add(components.iter().filter(|one| one["kind"] == CLASS.1));
        let allowed = &self.config.allowed_priority_classes;
        let judge = |one| scale.is_too_high(&one, allowed).map(|is| (one, is));
        Ok(priorities.into_iter().filter_map(judge).collect())
    }

    /// The [`versions`] of a manifest.
    async fn with_priorities(
        &self,
        workload: &Workload,
        (manifest, live): (&Value, &Value),
        place: &str,
    ) -> Result<[Value; 2], BackendError> {
        let named = priority::all(manifest).into_iter().map(|one| one.1);
        let verdicts = self.judge_priorities(named.collect(), &workload.components, place);
        Ok(versions(manifest, live, &verdicts.await?))
    }

    /// Leaves the priorities that are too high out of the pod of a probe.
    pub(super) async fn lower_probe(&self, workload: &Workload, pod: &mut Value, place: &str) {
        if Priority::of(&pod["spec"]).is_some()
            && let Ok([_, wanted]) =
                (self.with_priorities(workload, (pod, &Value::Null), place)).await
        {
            pod["spec"] = wanted["spec"].clone();
        }
    }

    /// Leaves the priorities that are too high out of a manifest that is otherwise ready to apply.
    pub(super) async fn lower_priorities(
        &self,
        workload: &Workload,
        manifest: &mut Value,
        api: &Api<DynamicObject>,
        place: &str,
    ) -> Result<(), BackendError> {
        if priority::all(manifest).is_empty() {
            return Ok(());
        }
        let live = json!(call(&title(manifest), api.get_opt(manifest.view().name())).await?);
        let [present, wanted] = (self.with_priorities(workload, (manifest, &live), place)).await?;
        let may_change = present == wanted || is_rollout(api, &present, &live).await;
        *manifest = if may_change { wanted } else { present };
        if let Some(priority) = priority::left_out(manifest)
            && priority::left_out(&live) != Some(priority)
        {
            let (app, object) = (&workload.app, title(manifest));
            warn!(%app, object, priority, "a priority above the cluster's default is left out; `allowed_priority_classes` allows it");
        }
        Ok(())
    }

    /// The warning for an application that runs without a priority of its manifests.
    pub(super) fn why_no_priority(&self, ledger: &Ledger) -> Option<Warning> {
        ledger.objects.iter().find_map(|object| {
            let live = self.cache.get(ledger.uid, object, &ledger.namespace)?;
            let text = format!(
                "{object} runs without {}, which is above the cluster's default. The site's operator can add the class to `allowed_priority_classes`, which applies from the next rollout",
                priority::left_out(&live)?
            );
            Some(Warning::new(WarningKind::Other, &text))
        })
    }

    /// The findings about the pods in the site's namespaces that still have too high a priority.
    pub(super) async fn high_priorities(&self) -> Vec<String> {
        // The objects of applications and the pods, by namespace and priority.
        let mut users = BTreeMap::<(String, Priority), [BTreeSet<String>; 2]>::new();
        for ledger in self.known.lock().values().map(|known| &known.ledger) {
            for object in &ledger.objects {
                let live = self.cache.get(ledger.uid, object, &ledger.namespace);
                let live = live.filter(|live| crate::readiness::end_of(live).is_none());
                for (_, priority) in live.iter().flat_map(|live| priority::all(live)) {
                    let entry = users.entry((ledger.namespace.clone(), priority));
                    entry.or_default()[0].insert(format!("{object} of {}", ledger.app));
                }
            }
        }
        for (key, priority) in self.capacity.get().iter().flat_map(|all| all.priorities()) {
            let (place, pod) = key.split_once('/').unwrap_or_default();
            if self.used.lock().contains(place) {
                let entry = users.entry((place.to_owned(), priority));
                entry.or_default()[1].insert(format!("pod `{pod}`"));
            }
        }
        let Some((place, _)) = users.keys().next() else {
            return Vec::new();
        };
        let named = users.keys().map(|(_, priority)| priority.clone()).collect();
        let verdicts = self.judge_priorities(named, &[], place).await;
        let verdicts = verdicts.unwrap_or_default();
        users.retain(|(_, priority), _| verdicts.get(priority) == Some(&true));
        let findings = users.into_iter().map(|((place, priority), names)| {
            let count: usize = names.iter().map(BTreeSet::len).sum();
            let mut names = Vec::from_iter(names.into_iter().flat_map(|all| all.into_iter().take(PODS_MAX)));
            names.extend((count > names.len()).then(|| format!("{} more", count - names.len())));
            format!(
                "pods in namespace `{place}` still have {priority}, which is above the cluster's default, and can evict other pods: {}. Ask their user for a rollout, or add the class to `allowed_priority_classes`",
                names.join(", ")
            )
        });
        findings.take(NAMED_MAX).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn class(name: &str) -> Priority {
        Priority::Class(name.to_owned())
    }

    #[test]
    fn a_class_is_too_high_above_the_default_unless_it_is_allowed() {
        let classes = [("usual", 100), ("low", 10), ("high", 101), ("granted", 999)].map(
            |(name, value)| json!({"metadata": {"name": name}, "value": value, "globalDefault": name == "usual"}),
        );
        let judge = |scale: &Scale, name| scale.is_too_high(&class(name), &["granted".to_owned()]);
        let names = ["usual", "low", "high", "granted", "missing", "krake-guard"];
        let (yes, no) = (Some(true), Some(false));
        let known = names.map(|name| judge(&Scale::of(&classes), name));
        assert_eq!(known, [no, no, yes, no, None, yes]);
        let unknown = names.map(|name| judge(&Scale::default(), name));
        assert_eq!(unknown, [None, None, None, no, None, yes]);
        assert_eq!(Scale::of(&[]).is_too_high(&Priority::Number(1), &[]), yes);
    }

    #[test]
    fn an_object_keeps_its_priority_until_it_may_change() {
        let with = json!({"metadata": {}, "spec": {"priorityClassName": "high"}});
        let without = priority::without(&with, &[&priority::all(&with)[0]]);
        let other = json!({"spec": {}});
        for (live, verdict, expected) in [
            (&Value::Null, Some(true), [&without, &without]),
            (&Value::Null, None, [&with, &with]),
            (&with, Some(true), [&with, &without]),
            (&without, Some(true), [&without, &without]),
            (&without, Some(false), [&without, &with]),
            (&without, None, [&without, &without]),
            (&other, Some(false), [&with, &with]),
            (&other, Some(true), [&without, &without]),
        ] {
            let verdicts = Verdicts::from_iter(verdict.map(|is| (class("high"), is)));
            let found = versions(&with, live, &verdicts);
            assert_eq!(found.each_ref(), expected, "{live} {verdict:?}");
        }
    }

    #[test]
    fn the_refusal_of_a_probe_names_the_priority() {
        let refusal = "pods \"priority-\" is forbidden: the integer value of priority (2147483647) must not be provided in pod spec; priority admission controller computed -10 from the given PriorityClass name";
        assert_eq!(computed(refusal), Some(-10));
        assert_eq!(computed("no PriorityClass with name high was found"), None);
    }
}
