//! What a cluster has in all, for decisions far away.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use krake_model::Resources;

use super::amounts::{CPU, MEMORY, PODS};
use super::question::Question;
use super::{ClusterState, future};

/// How many resources a summary names besides CPU, memory and pods.
const NAMES_MAX: usize = 16;

/// The room of a cluster in a few numbers.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Summary {
    /// What all machines together offer.
    pub total: Resources,
    /// What of it is free.
    pub free: Resources,
    /// The most that is free on one machine, for each resource by itself.
    pub largest: Resources,
    /// The free amounts of other resources, by name.
    pub others: BTreeMap<String, u64>,
}

/// Adds up the machines on which ordinary pods can run, and those that the cluster can add. Pods on
/// other machines, such as one being drained, take nothing from the free room.
pub fn summary(cluster: &ClusterState<'_>) -> Summary {
    let future = future(cluster);
    let machines = || cluster.machines.values().chain(&future);
    let open = || machines().filter(|machine| machine.is_open());
    let offered = open().flat_map(|machine| machine.offers.keys().cloned());
    let names: BTreeSet<Arc<str>> = offered
        .chain(cluster.devices.dynamic.iter().cloned())
        .chain([CPU, MEMORY, PODS].map(Arc::from))
        .collect();
    let question = Question::of_pods(cluster, &future, names);
    let names = &question.names;
    let zero = || vec![0_u64; names.len()];
    let (mut total, mut free, mut largest) = (zero(), zero(), zero());
    let rooms = question.spots.iter().zip(question.free());
    for (spot, room) in rooms.filter(|(spot, _)| spot.machine.is_open()) {
        for index in 0..names.len() {
            total[index] = total[index].saturating_add(spot.offers[index]);
            free[index] = free[index].saturating_add(room[index]);
            largest[index] = largest[index].max(room[index]);
        }
    }
    for waiting in &question.coming {
        for (free, takes) in free.iter_mut().zip(&waiting.takes) {
            *free = free.saturating_sub(takes.saturating_mul(waiting.count));
        }
    }
    let of = |amounts: &[u64]| {
        let amount = |name: &str| {
            let index = names.iter().position(|one| &**one == name);
            index.map_or(0, |index| amounts[index])
        };
        Resources {
            cpu_millis: amount(CPU),
            memory_bytes: amount(MEMORY),
            pods: amount(PODS),
        }
    };
    let is_other = |name: &str| ![CPU, MEMORY, PODS].contains(&name);
    let others = names.iter().zip(total.iter().zip(&free));
    let mut others: Vec<(&str, u64)> = others
        .filter(|(name, (total, _))| is_other(name) && **total > 0)
        .filter_map(|(name, (_, free))| match cluster.devices.limits.get(name) {
            None => Some((&**name, *free)),
            Some(0) => None,
            Some(limit) => {
                let pods = cluster.pods.all().filter(|pod| pod.refusal().is_none());
                let taken = pods.map(|pod| cluster.devices.taken(pod.footprint(), name));
                Some((&**name, taken.fold(*limit, u64::saturating_sub).min(*free)))
            }
        })
        .collect();
    // Devices first: they tell clusters apart.
    others.sort_by_key(|(name, _)| (!name.contains('/'), *name));
    others.truncate(NAMES_MAX);
    Summary {
        total: of(&total),
        free: of(&free),
        largest: of(&largest),
        others: others
            .into_iter()
            .map(|(name, free)| (name.to_owned(), free))
            .collect(),
    }
}
