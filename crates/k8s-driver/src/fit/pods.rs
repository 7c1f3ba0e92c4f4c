//! The pods of a cluster, with sums that are kept up to date as pods come and go. So most questions
//! take the same time however many pods run.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use super::cluster::{Footprint, Placed};

/// Pods as `namespace/name`.
#[derive(Debug, Clone, Default)]
pub struct Pods {
    all: BTreeMap<String, Placed>,
    /// The pods that wait for a machine, or that keep other pods away.
    notable: BTreeSet<String>,
    /// The pods with a container that has failed or cannot start.
    troubled: BTreeSet<String>,
    /// What the pods on each machine request together. The sums cannot overflow.
    used: HashMap<String, BTreeMap<Arc<str>, u128>>,
    /// How many equal pods run, under each `namespace/name` that the object above them can have.
    running: HashMap<String, Vec<(Arc<Footprint>, u64)>>,
}

fn owner_keys(pod: &Placed) -> impl Iterator<Item = String> {
    let names = pod.footprint().owner_names();
    names.map(|(namespace, name)| format!("{namespace}/{name}"))
}

impl Pods {
    /// Adds a pod, or replaces the one of this `namespace/name`.
    pub fn insert(&mut self, name: String, pod: Placed) {
        self.remove(&name);
        if pod.machine().is_none() || !pod.footprint().rejects.is_empty() {
            self.notable.insert(name.clone());
        }
        if pod.trouble().is_some() {
            self.troubled.insert(name.clone());
        }
        if let Some(machine) = pod.machine() {
            let used = self.used.entry(machine.to_owned()).or_default();
            for (resource, amount) in &pod.footprint().requests {
                *used.entry(Arc::clone(resource)).or_default() += u128::from(*amount);
            }
            for key in owner_keys(&pod) {
                let all = self.running.entry(key).or_default();
                let mut known = all.iter_mut();
                match known.find(|(one, _)| Arc::ptr_eq(one, pod.footprint())) {
                    Some((_, count)) => *count += 1,
                    None => all.push((Arc::clone(pod.footprint()), 1)),
                }
            }
        }
        self.all.insert(name, pod);
    }

    /// Removes the pod of this `namespace/name`, if there is one.
    pub fn remove(&mut self, name: &str) {
        let Some(pod) = self.all.remove(name) else {
            return;
        };
        self.notable.remove(name);
        self.troubled.remove(name);
        let Some(machine) = pod.machine() else {
            return;
        };
        if let Some(used) = self.used.get_mut(machine) {
            for (resource, amount) in &pod.footprint().requests {
                if let Some(sum) = used.get_mut(resource) {
                    *sum -= u128::from(*amount);
                }
            }
            used.retain(|_, sum| *sum > 0);
            if used.is_empty() {
                self.used.remove(machine);
            }
        }
        for key in owner_keys(&pod) {
            if let Some(all) = self.running.get_mut(&key) {
                all.retain_mut(|(one, count)| {
                    *count -= u64::from(Arc::ptr_eq(one, pod.footprint()));
                    *count > 0
                });
                if all.is_empty() {
                    self.running.remove(&key);
                }
            }
        }
    }

    /// The pods that wait for a machine, and those that keep other pods away, by name.
    pub fn notable(&self) -> impl Iterator<Item = &Placed> {
        self.notable.iter().filter_map(|name| self.all.get(name))
    }

    /// The pods with a container that has failed or cannot start, by name.
    pub fn troubled(&self) -> impl Iterator<Item = &Placed> {
        self.troubled.iter().filter_map(|name| self.all.get(name))
    }

    /// All pods, by name.
    pub(super) fn all(&self) -> impl Iterator<Item = &Placed> {
        self.all.values()
    }

    pub(crate) fn get(&self, namespace: &str, name: &str) -> Option<&Placed> {
        self.all.get(&format!("{namespace}/{name}"))
    }

    /// What the pods on a machine request of a resource.
    pub(super) fn used(&self, machine: &str, resource: &str) -> u64 {
        let sum = self.used.get(machine).and_then(|used| used.get(resource));
        sum.map_or(0, |sum| u64::try_from(*sum).unwrap_or(u64::MAX))
    }

    /// The pods of an object that have a machine and stay: what they have in common, and how many
    /// they are.
    pub(super) fn running(
        &self,
        namespace: &str,
        kind: &str,
        name: &str,
    ) -> impl Iterator<Item = (&Footprint, u64)> {
        let all = self.running.get(&format!("{namespace}/{name}"));
        let all = all
            .into_iter()
            .flatten()
            .map(|(pod, count)| (&**pod, *count));
        all.filter(move |(pod, _)| !pod.leaving && pod.is_of(namespace, kind, name))
    }
}

impl FromIterator<(String, Placed)> for Pods {
    fn from_iter<T: IntoIterator<Item = (String, Placed)>>(pods: T) -> Self {
        let mut all = Self::default();
        for (name, pod) in pods {
            all.insert(name, pod);
        }
        all
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::json;

    use super::*;
    use crate::fit::Shared;

    /// A pod of Deployment `app0` or `app1`. Machine 0 is none.
    fn pod((app, machine, cpu): (u8, u8, u64)) -> Placed {
        let owner = json!({"apiVersion": "apps/v1", "kind": "ReplicaSet", "name": format!("app{app}-5d4"), "uid": "1"});
        let mut pod = json!({"metadata": {"namespace": "n", "ownerReferences": [owner]},
            "spec": {"containers": [{"resources": {"requests": {"cpu": format!("{cpu}m")}}}]}});
        if machine > 0 {
            pod["spec"]["nodeName"] = machine.to_string().into();
        }
        Placed::read(&serde_json::from_value(pod).unwrap()).unwrap()
    }

    proptest! {
        #[test]
        fn the_sums_are_those_of_the_pods_that_are_left(
            changes in prop::collection::vec((0..8_u8, prop::option::of((0..2_u8, 0..3_u8, 0..3_u64))), 0..60),
        ) {
            let (mut pods, mut shared) = (Pods::default(), Shared::default());
            let mut left = BTreeMap::new();
            for (name, change) in changes {
                if let Some(change) = change {
                    let mut pod = pod(change);
                    shared.share(&mut pod);
                    pods.insert(format!("n/{name}"), pod);
                    left.insert(name, change);
                } else {
                    pods.remove(&format!("n/{name}"));
                    left.remove(&name);
                }
            }
            let on = |machine: u8| left.values().filter(move |pod| pod.1 == machine);
            prop_assert_eq!(pods.notable().count(), on(0).count());
            for machine in [1, 2] {
                let used = |resource| pods.used(&machine.to_string(), resource);
                prop_assert_eq!(used("cpu"), on(machine).map(|pod| pod.2).sum::<u64>());
                prop_assert_eq!(used("pods"), on(machine).count() as u64);
            }
            let running = pods.running("n", "Deployment", "app1");
            let expected = on(1).chain(on(2)).filter(|pod| pod.0 == 1).count();
            prop_assert_eq!(running.map(|(_, count)| count).sum::<u64>(), expected as u64);
            for name in left.keys() {
                pods.remove(&format!("n/{name}"));
            }
            prop_assert!(pods.used.is_empty() && pods.running.is_empty());
        }
    }
}
