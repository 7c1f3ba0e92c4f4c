//! When the pods of applications were scheduled, and when they ended.
//!
//! A change that the watch shows gets the node's own time, because the cluster's clock may differ.
//! A listed pod has the times in its status, so that a restart of the node leaves no gap.

use std::collections::{BTreeMap, VecDeque};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::sync::Arc;

use krake_model::keys::{PLACED, TRANSFER};
use krake_model::{AppKey, AppUid, Resources, Timestamp};
use krake_workload::list;
use krake_workload::requests::Requests;
use kube::api::{DynamicObject, ObjectMeta};
use kube::runtime::watcher::Event;
use serde::Deserialize as _;
use serde_json::Value;

use crate::fit::Machine;

/// How long a pod is remembered after its end was noticed, in milliseconds.
pub(crate) const KEPT_MS: i64 = 120_000;
/// The most such pods.
const ENDED_MAX: usize = 50_000;
/// A listed pod that has ended before this many milliseconds was accounted, or never will be.
const LISTED_MS: i64 = 2 * 3_600_000;

/// Whom a pod is accounted to.
#[derive(Debug, Clone)]
pub(crate) enum Account {
    /// That is not known yet. It has its namespace, labels and owners, and since when it waits.
    Open(Box<ObjectMeta>, Timestamp),
    /// An application, or the namespace of one.
    Of(AppKey, Option<AppUid>),
    /// It is not the federation's.
    Foreign,
}

#[derive(Debug, Clone)]
pub(crate) struct Metered {
    pub(crate) account: Account,
    pub(crate) job: Option<String>,
    /// Its namespace and owners, if it has owners and does not always restart.
    pub(crate) runs_once: Option<Box<ObjectMeta>>,
    pub(crate) requests: Resources,
    pub(crate) assumed: Resources,
    pub(crate) devices: Vec<(Arc<str>, u64)>,
    /// The models of those devices for which its machine names one.
    pub(crate) models: BTreeMap<Arc<str>, Arc<str>>,
    pub(crate) from: Timestamp,
    pub(crate) to: Option<Timestamp>,
    /// The number of the last list that had it.
    list: u32,
}

/// The pods by a hash of their UIDs.
#[derive(Debug, Default)]
pub(crate) struct Meter {
    pub(crate) pods: BTreeMap<u64, Metered>,
    /// Those that have ended, in the order in which that was noticed.
    ended: VecDeque<(Timestamp, u64)>,
    /// The machines of the pods with devices whose models have not been looked up.
    unnamed: BTreeMap<u64, String>,
    list: u32,
}

pub(crate) fn now() -> Timestamp {
    Timestamp::from_millis(jiff::Timestamp::now().as_millisecond())
}

fn time(value: &Value) -> Option<Timestamp> {
    Timestamp::deserialize(value).ok()
}

/// When a pod was scheduled, and when it ended, by its status.
fn listed_times(pod: &DynamicObject) -> (Option<Timestamp>, Option<Timestamp>) {
    let status = &pod.data["status"];
    let created = pod.metadata.creation_timestamp.as_ref();
    let created = created.map(|at| Timestamp::from_millis(at.0.as_millisecond()));
    let containers = ["initContainerStatuses", "containerStatuses"].map(|key| list(status, key));
    let ends = containers.into_iter().flatten();
    let ends = ends.filter_map(|one| time(&one["state"]["terminated"]["finishedAt"]));
    let since = |kind: &str, state: &str| {
        let mut conditions = list(status, "conditions").iter();
        let found = conditions.find(|one| one["type"] == kind && one["status"] == state)?;
        time(&found["lastTransitionTime"])
    };
    // As for the watch, a pod begins before the kubelet takes it, and ends with its sandbox.
    let start = since("PodScheduled", "True").or(time(&status["startTime"]));
    let end = ends.max();
    let end = end.and(end.max(since("PodReadyToStartContainers", "False")));
    // A status has whole seconds. Without the half, all pods that a restart has missed lose time.
    let [start, end] = [start.or(created), end].map(|second| Some(second?.plus_millis(500)));
    (start, end)
}

impl Meter {
    /// Follows the watch of pods. `is_used` says whether a namespace has applications.
    pub(crate) fn take(
        &mut self,
        event: &Event<DynamicObject>,
        is_used: impl Fn(&str) -> bool,
        now: Timestamp,
    ) {
        match event {
            Event::Init => self.list += 1,
            Event::InitDone => {
                let gone = self.pods.iter().filter(|(_, pod)| pod.list != self.list);
                for id in Vec::from_iter(gone.map(|(id, _)| *id)) {
                    self.end(id, now, now);
                }
            }
            Event::InitApply(pod) => self.see(pod, listed_times(pod), is_used, now),
            Event::Apply(pod) => self.see(pod, (None, None), is_used, now),
            Event::Delete(pod) => self.end(id_of(pod), now, now),
        }
        self.forget(now);
    }

    /// Notes the models of new pods' devices. A pod keeps them when its machine is gone.
    pub(crate) fn name_models(&mut self, machines: &BTreeMap<String, Machine>) {
        for (id, machine) in std::mem::take(&mut self.unnamed) {
            if let Some((pod, machine)) = self.pods.get_mut(&id).zip(machines.get(&machine)) {
                let named = |(name, _): &(Arc<str>, u64)| {
                    Some((Arc::clone(name), machine.model_of(name)?.into()))
                };
                pod.models.extend(pod.devices.iter().filter_map(named));
            }
        }
    }

    /// Drops the pods that have ended long ago.
    pub(crate) fn forget(&mut self, now: Timestamp) {
        while let Some((noticed, id)) = self.ended.front().copied()
            && (noticed.plus_millis(KEPT_MS) < now || self.ended.len() > ENDED_MAX)
        {
            self.ended.pop_front();
            self.pods.remove(&id);
            self.unnamed.remove(&id);
        }
    }

    fn see(
        &mut self,
        pod: &DynamicObject,
        (start, end): (Option<Timestamp>, Option<Timestamp>),
        is_used: impl Fn(&str) -> bool,
        now: Timestamp,
    ) {
        let (id, metadata) = (id_of(pod), &pod.metadata);
        let (spec, status) = (&pod.data["spec"], &pod.data["status"]);
        let has_ended = status["phase"] == "Succeeded" || status["phase"] == "Failed";
        let owners = metadata.owner_references.iter().flatten();
        let job = owners.take(1).find(|owner| owner.kind == "Job");
        let is_wanted = || match has_ended {
            // A Job outlasts its application, which may have been the last one of its namespace.
            true => {
                (job.is_some()
                    || metadata
                        .annotations
                        .iter()
                        .any(|all| all.contains_key(PLACED)))
                    && end.is_some_and(|end| now < end.plus_millis(LISTED_MS))
            }
            false => metadata.namespace.as_deref().is_some_and(&is_used),
        };
        let is_mover = metadata.labels.iter().any(|all| all.contains_key(TRANSFER));
        let is_scheduled = spec["nodeName"]
            .as_str()
            .is_some_and(|name| !name.is_empty());
        if !self.pods.contains_key(&id) && (!is_scheduled || is_mover || !is_wanted()) {
            return;
        }
        let known = self.pods.entry(id).or_insert_with(|| {
            let identity = ObjectMeta {
                annotations: None,
                managed_fields: None,
                ..metadata.clone()
            };
            Metered {
                account: Account::Open(Box::new(identity), now),
                job: job.map(|owner| owner.name.clone()),
                runs_once: (metadata.owner_references.clone())
                    .filter(|_| {
                        matches!(spec["restartPolicy"].as_str(), Some("Never" | "OnFailure"))
                    })
                    .map(|owners| {
                        Box::new(ObjectMeta {
                            namespace: metadata.namespace.clone(),
                            owner_references: Some(owners),
                            ..ObjectMeta::default()
                        })
                    }),
                requests: Resources::ZERO,
                assumed: krake_workload::requests::assumed(spec),
                devices: Vec::new(),
                models: BTreeMap::new(),
                from: start.map_or(now, |start| start.min(now)),
                to: None,
                list: 0,
            }
        });
        // A pod can be resized while it runs.
        let requests = Requests::of(spec, status);
        (known.list, known.requests) = (self.list, requests.resources());
        let amounts = requests.amounts.into_iter();
        known.devices = amounts.filter(|(name, _)| name.contains('/')).collect();
        if let Some(machine) = spec["nodeName"]
            .as_str()
            .filter(|_| known.models.len() < known.devices.len())
        {
            self.unnamed.insert(id, machine.to_owned());
        }
        if has_ended {
            self.end(id, end.map_or(now, |end| end.min(now)), now);
        }
    }

    fn end(&mut self, id: u64, at: Timestamp, now: Timestamp) {
        if let Some(pod) = self.pods.get_mut(&id).filter(|pod| pod.to.is_none()) {
            pod.to = Some(at.max(pod.from));
            self.ended.push_back((now, id));
        }
    }
}

fn id_of(pod: &DynamicObject) -> u64 {
    let mut hasher = DefaultHasher::new();
    pod.metadata.uid.hash(&mut hasher);
    hasher.finish()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn at(seconds: i64) -> Timestamp {
        Timestamp::from_millis(1_800_000_000_000 + seconds * 1000)
    }

    fn pod(uid: &str, node: &str, status: &Value) -> DynamicObject {
        let owner = json!({"apiVersion": "batch/v1", "kind": "Job", "name": "j", "uid": "0"});
        let metadata = json!({"namespace": "lab", "uid": uid, "ownerReferences": [owner]});
        let pod = json!({"metadata": metadata, "spec": {"nodeName": node}, "status": status});
        serde_json::from_value(pod).unwrap()
    }

    #[test]
    fn a_pod_counts_from_its_machine_to_its_end_also_if_that_was_before_the_first_list() {
        let ended = json!({"phase": "Succeeded", "startTime": at(1),
            "containerStatuses": [{"state": {"terminated": {"finishedAt": at(4)}}}]});
        let mut meter = Meter::default();
        for (second, event) in [
            (10, Event::Init),
            (10, Event::InitApply(pod("early", "a", &ended))),
            (10, Event::InitDone),
            (11, Event::Apply(pod("pending", "", &json!({})))),
            (11, Event::Apply(pod("late", "", &json!({})))),
            (12, Event::Apply(pod("late", "a", &json!({})))),
            (15, Event::Apply(pod("late", "a", &ended))),
            (16, Event::Apply(pod("unseen", "a", &json!({})))),
            (17, Event::Delete(pod("late", "a", &ended))),
            (20, Event::Init),
            (20, Event::InitDone),
        ] {
            meter.take(&event, |_| true, at(second));
        }
        let mut times = Vec::from_iter(meter.pods.values().map(|pod| (pod.from, pod.to)));
        times.sort();
        let listed = (at(1).plus_millis(500), Some(at(4).plus_millis(500)));
        let watched = [(12, 15), (16, 20)].map(|(from, to)| (at(from), Some(at(to))));
        assert_eq!(times, [&[listed], &watched[..]].concat());
        meter.forget(at(21).plus_millis(KEPT_MS));
        assert!(meter.pods.is_empty());
    }

    #[test]
    fn a_listed_pod_counts_from_its_binding_to_the_end_of_its_sandbox() {
        let status = json!({"phase": "Succeeded", "startTime": at(2), "conditions": [
            {"type": "PodReadyToStartContainers", "status": "False", "lastTransitionTime": at(6)},
            {"type": "PodScheduled", "status": "True", "lastTransitionTime": at(1)}],
            "containerStatuses": [{"state": {"terminated": {"finishedAt": at(4)}}}]});
        let [from, to] = [1, 6].map(|second| Some(at(second).plus_millis(500)));
        assert_eq!(listed_times(&pod("a", "a", &status)), (from, to));
    }
}
