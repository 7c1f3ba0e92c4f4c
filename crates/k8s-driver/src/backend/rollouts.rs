//! Reads the held rollouts of a copy, and creates the same pods in the next one.
//!
//! The annotation [`STEP`] says how far a workload is, so the steps outlast a restart of the node.

use std::collections::BTreeMap;

use krake_driver::{BackendError, Observed, Workload};
use krake_model::controllers::HeldRollout;
use krake_model::keys::{STEP, STOPPED};
use krake_model::{AppUid, Viewed as _};
use krake_workload::rollouts::{self, Owned, has_taken_step, is_holdable, start_step};
use krake_workload::scalers::scalers_of;
use krake_workload::{digest, title};
use kube::api::{Api, DynamicObject, ListParams};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tracing::debug;

use super::fingerprint::fingerprint;
use super::{Inner, Known};
use crate::cluster::call;
use crate::leases::NUMBER;
use crate::ledger::ObjectRef;
use crate::movers::{noted, sidecar};

/// The most bytes of templates that a copy reports. They become a part of its assignment.
const TEMPLATE_BYTES_MAX: usize = 256 * 1024;

/// The workloads of an application whose rollouts may be held. Each has what was last read of it,
/// with the version of its object.
pub(super) type Rollouts = BTreeMap<ObjectRef, Option<(String, HeldRollout)>>;

/// The annotation [`STEP`].
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
struct Mark {
    /// How many steps were applied.
    applied: usize,
    /// The pods that the workload has in the end.
    pods: u64,
    /// The digest of the template that the steps lead to.
    template: String,
}

/// The step to apply, of so many. `None`: the present manifest.
fn next_step(live: &Value, steps: usize, template: &str) -> Option<usize> {
    let next = match noted::<Mark>(live, STEP) {
        _ if live.is_null() => 0,
        None => return None,
        Some(mark) if mark.applied == 0 => 0,
        // The user may be correcting the very pods that a step waits for.
        Some(mark) if mark.template != template => return None,
        Some(mark) if has_taken_step(live) => mark.applied,
        Some(mark) => mark.applied - 1,
    };
    (next < steps).then_some(next)
}

fn steps_of(workload: &Workload, manifest: &Value) -> Vec<(Value, Option<u64>)> {
    let rollout = workload.rollouts.get(&title(manifest));
    rollout.map_or_else(Vec::new, |rollout| rollouts::steps(manifest, rollout))
}

/// Changes the patch that resumes a workload, if that would give all pods the present template.
pub(super) fn resume_in_steps(workload: &Workload, manifest: &Value, patch: &mut Value) {
    if let Some(pods) = patch["spec"]["replicas"].as_u64()
        && !steps_of(workload, manifest).is_empty()
    {
        let mark = Mark {
            pods,
            ..Mark::default()
        };
        patch["spec"]["replicas"] = 0.into();
        patch["metadata"]["annotations"][STEP] = json!(mark).to_string().into();
    }
}

/// Selects the pods and revisions of a workload, and maybe those of others.
pub(super) fn selecting(live: &Value) -> ListParams {
    let labels = live["spec"]["selector"]["matchLabels"].as_object();
    let pairs = labels.into_iter().flatten();
    let pairs = pairs.filter_map(|(key, value)| Some(format!("{key}={}", value.as_str()?)));
    match Vec::from_iter(pairs).join(",") {
        selector if selector.is_empty() => ListParams::default(),
        selector => ListParams::default().labels(&selector),
    }
}

/// Removes from a template what this site has added, and the next one adds again.
fn strip(template: &mut Value) {
    for key in ["/spec/containers", "/spec/initContainers"] {
        let Some(Value::Array(containers)) = template.pointer_mut(key) else {
            continue;
        };
        containers.retain(|container| container["name"] != sidecar::NAME);
        for container in containers {
            if let Some(Value::Array(variables)) = container.get_mut("env") {
                variables.retain(|variable| variable["name"] != NUMBER);
            }
        }
    }
}

impl Inner {
    /// Notes which workloads of an application have to be read.
    pub(super) fn note_holdable(&self, workload: &Workload) {
        let holdable = workload
            .components
            .iter()
            .filter(|manifest| is_holdable(manifest));
        let mut all = self.rollouts.lock();
        let mut before = all.remove(&workload.uid).unwrap_or_default();
        for object in holdable.filter_map(ObjectRef::of) {
            let read = before.remove(&object).flatten();
            all.entry(workload.uid).or_default().insert(object, read);
        }
    }

    /// Like [`Inner::prepare`], but returns the next step of a workload that has some to take.
    pub(super) async fn prepare_step(
        &self,
        workload: &Workload,
        (object, manifest): (&ObjectRef, &Value),
        api: &Api<DynamicObject>,
        (place, namespaced): (&str, bool),
    ) -> Result<Value, BackendError> {
        let steps = steps_of(workload, manifest);
        let has_begun = || {
            let live = self.cache.get(workload.uid, object, place);
            live.is_some_and(|live| live.view().has(STEP))
        };
        if steps.is_empty() && !(workload.rollouts.contains_key(&object.title()) && has_begun()) {
            return self
                .prepare(workload, manifest, api, place, namespaced)
                .await;
        }
        let live = json!(call(&object.to_string(), api.get_opt(&object.name)).await?);
        let template = digest(&manifest["spec"]["template"]);
        let next = next_step(&live, steps.len(), &template);
        let source = next.map_or(manifest, |at| &steps[at].0);
        self.admit_uses(workload, source)?;
        let mut prepared = self
            .prepare(workload, source, api, place, namespaced)
            .await?;
        // The cluster decides this number, and has only that of a step now.
        let is_scaled = scalers_of(manifest, &workload.components).next().is_some()
            || prepared["spec"]["replicas"] != manifest["spec"]["replicas"];
        if let Some(mark) = noted::<Mark>(&live, STEP).filter(|_| is_scaled) {
            prepared["spec"]["replicas"] = mark.pods.into();
        }
        if let Some(at) = next {
            let mark = Mark {
                applied: at + 1,
                pods: prepared["spec"]["replicas"].as_u64().unwrap_or(1),
                template,
            };
            start_step(&mut prepared, steps[at].1, mark.pods);
            prepared["metadata"]["annotations"][STEP] = json!(mark).to_string().into();
        }
        Ok(prepared)
    }

    /// The holdable workloads of an application, if the watches show what was last applied.
    fn holdable(&self, known: &Known) -> Vec<(ObjectRef, Value)> {
        let ledger = &known.ledger;
        let objects = self
            .rollouts
            .lock()
            .get(&ledger.uid)
            .map(|all| Vec::from_iter(all.keys().cloned()));
        let live = |object: ObjectRef| {
            let found = self.cache.get(ledger.uid, &object, &ledger.namespace)?;
            let is_stale = fingerprint(&found).is_before(known.applied.get(&object)?);
            // The items of a list lack their kind.
            let mut found = Value::clone(&found);
            (found["apiVersion"], found["kind"]) = (json!(object.api_version), json!(object.kind));
            (!is_stale).then_some((object, found))
        };
        objects.into_iter().flatten().filter_map(live).collect()
    }

    /// Reads the rollouts of the workloads that have changed.
    pub(super) async fn look_at_rollouts(&self, uid: AppUid) {
        let found = (self.known.lock().get(&uid))
            .map(|known| (known.ledger.namespace.clone(), self.holdable(known)));
        let (place, all) = found.unwrap_or_default();
        for (object, live) in all {
            let version = live.view().version().to_owned();
            let is_read = |all: &Rollouts| {
                let read = all.get(&object).and_then(Option::as_ref);
                read.is_some_and(|(read, _)| *read == version)
            };
            if !is_at_rest(&live) || self.rollouts.lock().get(&uid).is_none_or(is_read) {
                continue;
            }
            let mut rollout = match self.owned_by(&live, &place).await {
                Ok(owned) => rollouts::read(&live, &owned),
                Err(error) => {
                    debug!(%object, %error, "the templates of its pods are not known");
                    continue;
                }
            };
            rollout.templates.iter_mut().for_each(strip);
            let mut all = self.rollouts.lock();
            if let Some(read) = all.get_mut(&uid).and_then(|all| all.get_mut(&object)) {
                *read = Some((version, rollout));
            }
        }
    }

    async fn owned_by(&self, live: &Value, place: &str) -> Result<Owned, BackendError> {
        let selected = selecting(live);
        let list = async |kind| {
            let mut all = self.values(kind, Some(place), &selected).await?;
            all.retain(|object| object.view().is_owned_by(live));
            Ok::<_, BackendError>(all)
        };
        let (revisions, pods) = match live.view().kind().1 {
            "Deployment" => (list(("apps/v1", "ReplicaSet")).await?, Vec::new()),
            "StatefulSet" | "DaemonSet" => (
                list(("apps/v1", "ControllerRevision")).await?,
                list(("v1", "Pod")).await?,
            ),
            _ if live.view().generation() == Some(1) => Default::default(),
            _ => (Vec::new(), list(("v1", "Pod")).await?),
        };
        Ok(Owned { revisions, pods })
    }

    /// Adds the rollouts to an observation, and whether one of them can take its next step.
    pub(super) fn observe_rollouts(&self, known: &Known, observed: &mut Observed) {
        let mut bytes = 0;
        for (object, live) in self.holdable(known) {
            observed.continues |= live.view().has(STEP) && has_taken_step(&live);
            let all = self.rollouts.lock();
            let read = all.get(&known.ledger.uid).and_then(|all| all.get(&object));
            let Some((_, rollout)) = (read.and_then(Option::as_ref))
                .filter(|(version, _)| version == live.view().version() && is_at_rest(&live))
            else {
                continue;
            };
            let mut rollout = rollout.clone();
            bytes += json!(rollout.templates).to_string().len();
            if bytes > TEMPLATE_BYTES_MAX {
                (rollout.templates, rollout.steps) = (Vec::new(), Vec::new());
            }
            observed.rollouts.insert(object.title(), rollout);
        }
    }
}

/// Whether the pods of a workload are those that its user has made.
fn is_at_rest(live: &Value) -> bool {
    let view = live.view();
    is_holdable(live)
        && view.is_observed()
        && !(view.has(STEP) || view.has(STOPPED) || view.is_deleted())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_step_follows_when_the_last_one_has_its_pods() {
        let set = |mark: Option<(usize, &str)>, pods: u64| {
            let mark = mark.map(|(applied, template)| {
                json!({"applied": applied, "template": template}).to_string()
            });
            json!({"kind": "StatefulSet", "metadata": {"annotations": {STEP: mark}},
                "spec": {"replicas": 2, "updateStrategy": {"type": "OnDelete"}},
                "status": {"replicas": pods}})
        };
        for (live, step) in [
            (Value::Null, Some(0)),
            (set(None, 2), None),
            (set(Some((0, "")), 0), Some(0)),
            (set(Some((1, "a")), 1), Some(0)),
            (set(Some((1, "a")), 2), Some(1)),
            (set(Some((2, "a")), 2), None),
            (set(Some((1, "b")), 1), None),
        ] {
            assert_eq!(next_step(&live, 2, "a"), step, "{live}");
        }
    }
}
