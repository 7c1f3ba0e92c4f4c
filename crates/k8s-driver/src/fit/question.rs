//! One question about a cluster: which machines accept which pods, and why others do not.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::Arc;

use krake_workload::requests::beyond_limit;

use super::amounts::{Amounts, PODS};
use super::cluster::{ClusterState, Footprint, Machine};
use super::devices::{Devices, PLENTY};
use super::pods::Pods;
use super::selector::Near;
use super::workload::{Demand, Group, Pod, Spread};

/// A machine with what is used of it.
#[derive(Debug, Clone)]
pub(super) struct Spot<'a> {
    pub(super) machine: &'a Machine,
    pub(super) offers: Vec<u64>,
    used: Vec<u64>,
    /// The pods on it that the question's [`Detail`] includes, as indices of [`Question::known`].
    on: Vec<usize>,
}

impl Spot<'_> {
    fn free(&self) -> Vec<u64> {
        let both = self.offers.iter().zip(&self.used);
        both.map(|(offers, used)| offers.saturating_sub(*used))
            .collect()
    }

    pub(super) fn label(&self, key: &str) -> Option<&str> {
        self.machine.labels.get(key).map(String::as_str)
    }
}

/// Equal pods that exist.
#[derive(Debug, Clone)]
struct Known<'a> {
    footprint: &'a Footprint,
    takes: Vec<u64>,
}

/// Equal pods that have no machine yet.
#[derive(Debug, Clone)]
pub(super) struct Coming<'a> {
    pub(super) footprint: &'a Footprint,
    /// `None` for a pod of others that waits for the scheduler. Where it can go is not known.
    pub(super) group: Option<&'a Group>,
    pub(super) takes: Vec<u64>,
    pub(super) count: u64,
    /// The name of the workload to which the room is promised. `None` for the workload in question.
    pub(super) promised_to: Option<&'a str>,
}

impl Coming<'_> {
    pub(super) fn pod(&self) -> Option<&Pod> {
        self.group.map(|group| &group.pod)
    }

    pub(super) fn is_everywhere(&self) -> bool {
        self.group.is_some_and(|group| group.everywhere)
    }
}

/// Why a machine does not accept a pod.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Refusal {
    NotReady,
    /// It lacks this label, or has another value.
    Label(String),
    /// It does not reach a volume of the pod.
    Volume,
    Taint(String),
    /// Another pod uses the port.
    Port(u64),
    /// A pod near it must not be near this one.
    Rejected,
    /// No pod near it is one that this pod must be near.
    Alone,
    /// Too many of these pods have the same value of this label.
    Spread(String),
    /// Not enough of this resource is free.
    Lacks(usize),
}

/// How many pods of a spread constraint each domain has.
#[derive(Debug, Clone)]
pub(super) struct Counted<'a> {
    pub(super) spread: &'a Spread,
    pub(super) counts: BTreeMap<&'a str, u64>,
    /// The number of pods from which the skew is counted.
    least: u64,
    /// Whether the pod itself counts.
    pub(super) own: bool,
}

impl Counted<'_> {
    /// How many more pods a domain takes while the others do not change.
    pub(super) fn left(&self, domain: &str) -> u64 {
        let count = self.counts.get(domain).copied().unwrap_or_default();
        let limit = self.least + self.spread.skew + u64::from(!self.own);
        limit.saturating_sub(count)
    }

    /// Whether the skew is counted from the domain with the fewest pods.
    pub(super) fn is_relative(&self) -> bool {
        self.counts.len() as u64 >= self.spread.domains_min
    }
}

/// What existing pods mean to a new one.
#[derive(Debug, Clone, Default)]
pub(super) struct Bonds<'a> {
    /// Domains with a pod that must not be near it, as the label's key and value.
    banned: BTreeSet<(&'a str, &'a str)>,
    /// Domains with a pod that it must be near.
    joined: BTreeSet<(&'a str, &'a str)>,
    pub(super) spreads: Vec<Counted<'a>>,
}

impl Bonds<'_> {
    /// Whether some pod exists that it must be near.
    pub(super) fn has_company(&self) -> bool {
        !self.joined.is_empty()
    }
}

#[derive(Debug, Clone)]
pub(super) struct Question<'a> {
    /// The resources that matter.
    pub(super) names: Vec<Arc<str>>,
    pub(super) spots: Vec<Spot<'a>>,
    known: Vec<Known<'a>>,
    pub(super) coming: Vec<Coming<'a>>,
    devices: &'a Devices,
}

fn dense(names: &[Arc<str>], amounts: &Amounts) -> Vec<u64> {
    let amount = |name| amounts.get(name).copied().unwrap_or_default();
    names.iter().map(amount).collect()
}

/// How many pods of `group` run, and whether they will be replaced because they request something
/// else.
pub(super) fn running(pods: &Pods, group: &Group, demand: &Demand) -> (u64, bool) {
    let wanted = &group.pod.footprint.requests;
    let is_same = |pod: &Footprint| match pod.owner.0 == crate::kubevirt::INSTANCE {
        // KubeVirt adds its own overhead to the requests of a machine.
        true => wanted.iter().all(|one| {
            pod.requests
                .iter()
                .any(|has| has.0 == one.0 && has.1 >= one.1)
        }),
        false => pod.requests == *wanted,
    };
    let by_name = |group: &Group| {
        let named = group.names.iter().filter_map(|name| {
            let pod = pods.get(&demand.namespace, name)?;
            let runs = pod.machine().is_some() && !pod.footprint().leaving;
            runs.then(|| &**pod.footprint())
        });
        named.collect::<Vec<&Footprint>>()
    };
    if !group.names.is_empty() {
        let pods = by_name(group);
        return (pods.len() as u64, !pods.into_iter().all(is_same));
    }
    let (kind, name) = &group.object;
    let all: Vec<_> = pods.running(&demand.namespace, kind, name).collect();
    if let Some((key, value)) = &group.label {
        // An operator may add containers, and never replaces the pods of a Job.
        let own = all
            .iter()
            .filter(|(pod, _)| pod.labels.get(*key) == Some(value));
        return (own.map(|(_, count)| count).sum(), false);
    }
    let count: u64 = all.iter().map(|(_, count)| count).sum();
    let others = demand.groups.iter();
    let others = others.filter(|other| other.object == group.object);
    let named: usize = others.map(|other| by_name(other).len()).sum();
    let is_changed = !all.iter().all(|(pod, _)| is_same(pod));
    (count.saturating_sub(named as u64), is_changed)
}

/// What a question knows of the pods that run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Detail {
    /// What they request of each machine, and those of them that keep other pods away.
    Sums,
    /// Each of them.
    EachPod,
}

/// Whether the place of a pod depends on which pods run there, and not only on what they request.
fn has_rules(footprint: &Footprint, pod: Option<&Pod>) -> bool {
    !footprint.rejects.is_empty()
        || !footprint.ports.is_empty()
        || pod.is_some_and(|pod| !pod.attracts.is_empty() || !pod.spreads.is_empty())
}

impl<'a> Question<'a> {
    /// Prepares the question whether `demand` fits beside `promised`. `future` are machines that
    /// the cluster can add.
    pub(super) fn new(
        cluster: &ClusterState<'a>,
        future: &'a [Machine],
        demand: &'a Demand,
        promised: &'a [Demand],
    ) -> Self {
        Self::with_at_least(Detail::Sums, cluster, future, demand, promised)
    }

    /// As [`Question::new`], for a question that is asked [`Question::without`] some pods.
    pub(super) fn of_each_pod(
        cluster: &ClusterState<'a>,
        future: &'a [Machine],
        demand: &'a Demand,
        promised: &'a [Demand],
    ) -> Self {
        Self::with_at_least(Detail::EachPod, cluster, future, demand, promised)
    }

    fn with_at_least(
        least: Detail,
        cluster: &ClusterState<'a>,
        future: &'a [Machine],
        demand: &'a Demand,
        promised: &'a [Demand],
    ) -> Self {
        let mut names: BTreeSet<Arc<str>> = BTreeSet::from([PODS.into()]);
        let all = std::iter::once(demand).chain(promised);
        for group in all.clone().flat_map(|demand| demand.groups.iter()) {
            names.extend(group.pod.footprint.requests.keys().cloned());
        }
        let mut question = Self::empty(cluster, future, names);
        // The pods of these objects that wait for the scheduler are counted with their workload.
        let mut objects = Vec::new();
        let mut replaced = Vec::new();
        for demand in all {
            let is_own = objects.is_empty();
            let promised_to = (!is_own).then_some(demand.name.as_str());
            for group in demand.groups.iter() {
                let (kind, name) = &group.object;
                let object = (demand.namespace.as_str(), kind.as_str(), name.as_str());
                let (there, changes) = running(cluster.pods, group, demand);
                let is_replaced = is_own && changes;
                if is_replaced {
                    replaced.push(object);
                }
                let there = if is_replaced || group.everywhere {
                    0
                } else {
                    there
                };
                objects.push(object);
                question.coming.push(Coming {
                    footprint: &group.pod.footprint,
                    group: Some(group),
                    takes: dense(&question.names, &group.pod.footprint.requests),
                    count: group.count.saturating_sub(there),
                    promised_to,
                });
            }
            // A workload without pods comes first, too.
            objects.push(("", "", ""));
        }
        let minds = |one: &Coming<'_>| one.is_everywhere() || has_rules(one.footprint, one.pod());
        let mut waiting = cluster.pods.notable().filter(|pod| pod.machine().is_none());
        let needs_each = !replaced.is_empty()
            || (question.names.iter()).any(|name| cluster.devices.limits.contains_key(name))
            || question.coming.iter().any(minds)
            || waiting.any(|pod| pod.refusal().is_none() && has_rules(pod.footprint(), None));
        let detail = if needs_each { Detail::EachPod } else { least };
        question.add_pods(cluster, detail, &objects, &replaced);
        question.add_up_promised();
        question
    }

    /// Adds up the promised pods that are alike, unless a rule of another pod is about them.
    /// Otherwise the time for an answer would grow with the square of their number.
    fn add_up_promised(&mut self) {
        let mut near: HashSet<&'a Near> = HashSet::new();
        let mut spreads: Vec<(&'a str, &'a Spread)> = Vec::new();
        let known = self.known.iter().map(|one| one.footprint);
        let coming = self.coming.iter().map(|one| one.footprint);
        near.extend(known.chain(coming).flat_map(|one| &one.rejects));
        for group in self.coming.iter().filter_map(|one| one.group) {
            near.extend(&group.pod.attracts);
            let namespace = group.pod.footprint.namespace.as_str();
            spreads.extend(group.pod.spreads.iter().map(|spread| (namespace, spread)));
        }
        let is_free = |pod: &Pod| {
            let own = &pod.footprint;
            let counts = |(namespace, spread): &(&str, &Spread)| {
                *namespace == own.namespace && spread.counts(&own.labels)
            };
            !has_rules(own, Some(pod))
                && !near.iter().any(|near| meets(near, own))
                && !spreads.iter().any(counts)
        };
        let mut alike: Vec<usize> = Vec::new();
        for one in std::mem::take(&mut self.coming) {
            let pod = one.pod().filter(|_| one.promised_to.is_some());
            if pod.is_some() && one.count == 0 {
                continue;
            }
            if let Some(pod) = pod.filter(|pod| !one.is_everywhere() && is_free(pod)) {
                let is_same = |index: &&usize| {
                    let other = &self.coming[**index];
                    let goes_there = other.pod().is_some_and(|other| other.goes_where(pod));
                    other.takes == one.takes && goes_there
                };
                if let Some(index) = alike.iter().find(is_same) {
                    self.coming[*index].count += one.count;
                    continue;
                }
                alike.push(self.coming.len());
            }
            self.coming.push(one);
        }
    }

    /// Looks only at what the existing pods request of these resources.
    pub(super) fn of_pods(
        cluster: &ClusterState<'a>,
        future: &'a [Machine],
        names: BTreeSet<Arc<str>>,
    ) -> Self {
        let mut question = Self::empty(cluster, future, names);
        question.add_pods(cluster, Detail::Sums, &[], &[]);
        question
    }

    fn empty(cluster: &ClusterState<'a>, future: &'a [Machine], names: BTreeSet<Arc<str>>) -> Self {
        let names: Vec<_> = names.into_iter().collect();
        let spot = |machine: &'a Machine| Spot {
            machine,
            offers: Vec::from_iter(names.iter().map(|name| match machine.offers.get(name) {
                // The scheduler prefers a device plugin to a DRA driver.
                None | Some(0) if cluster.devices.dynamic.contains(name) => PLENTY,
                offered => offered.copied().unwrap_or(0),
            })),
            used: vec![0; names.len()],
            on: Vec::new(),
        };
        Self {
            spots: cluster.machines.values().chain(future).map(spot).collect(),
            known: Vec::new(),
            coming: Vec::new(),
            devices: cluster.devices,
            names,
        }
    }

    fn add_pods(
        &mut self,
        cluster: &ClusterState<'a>,
        detail: Detail,
        objects: &[(&str, &str, &str)],
        replaced: &[(&str, &str, &str)],
    ) {
        let places = self.spots.iter().enumerate();
        let places: HashMap<&str, usize> = places
            .map(|(index, spot)| (spot.machine.name.as_str(), index))
            .collect();
        let is_among = |footprint: &Footprint, objects: &[(&str, &str, &str)]| {
            let mut objects = objects.iter();
            objects.any(|(namespace, kind, name)| footprint.is_of(namespace, kind, name))
        };
        // Pods share their footprints, so each one is looked at once. `None` for one that goes.
        let mut seen: HashMap<*const Footprint, Option<usize>> = HashMap::new();
        let mut waiting: HashMap<*const Footprint, u64> = HashMap::new();
        let pods: Vec<_> = match detail {
            Detail::Sums => cluster.pods.notable().collect(),
            Detail::EachPod => cluster.pods.all().collect(),
        };
        for pod in pods {
            let footprint: &Footprint = pod.footprint();
            let Some(machine) = pod.machine() else {
                // A pod that fits nowhere takes no room from others.
                if pod.refusal().is_none() {
                    let count = waiting.entry(footprint).or_default();
                    *count += 1;
                    if *count == 1 && !is_among(footprint, objects) {
                        self.coming.push(Coming {
                            footprint,
                            group: None,
                            takes: dense(&self.names, &footprint.requests),
                            count: 1,
                            promised_to: None,
                        });
                    }
                }
                continue;
            };
            let Some(place) = places.get(machine) else {
                continue;
            };
            let known = seen.entry(footprint).or_insert_with(|| {
                if is_among(footprint, replaced) {
                    return None;
                }
                let takes = dense(&self.names, &footprint.requests);
                self.known.push(Known { footprint, takes });
                Some(self.known.len() - 1)
            });
            if let Some(known) = *known {
                let spot = &mut self.spots[*place];
                for (used, takes) in spot.used.iter_mut().zip(&self.known[known].takes) {
                    *used = used.saturating_add(*takes);
                }
                spot.on.push(known);
            }
        }
        if detail == Detail::Sums {
            for spot in &mut self.spots {
                let used = |name: &Arc<str>| cluster.pods.used(&spot.machine.name, name);
                spot.used = self.names.iter().map(used).collect();
            }
        }
        for coming in self.coming.iter_mut().filter(|one| one.group.is_none()) {
            let footprint: *const Footprint = coming.footprint;
            coming.count = waiting[&footprint];
        }
    }

    /// The same question after some pods have gone. It must be one [`Question::of_each_pod`].
    pub(super) fn without(&self, goes: impl Fn(&Footprint) -> bool) -> Self {
        let mut question = self.clone();
        let gone: Vec<bool> = self.known.iter().map(|one| goes(one.footprint)).collect();
        for spot in &mut question.spots {
            for known in spot.on.iter().filter(|known| gone[**known]) {
                for (used, takes) in spot.used.iter_mut().zip(&self.known[*known].takes) {
                    *used = used.saturating_sub(*takes);
                }
            }
            spot.on.retain(|known| !gone[*known]);
        }
        question
    }

    /// Why the workload asks for more of a device than the operator's limit leaves.
    pub(super) fn exceeded_limit(&self) -> Option<String> {
        self.names.iter().enumerate().find_map(|(index, name)| {
            let limit = self.devices.limits.get(name)?;
            let (mut own, mut taken) = (0_u64, 0_u64);
            for one in &self.coming {
                let all = one.takes[index].saturating_mul(one.count);
                match (one.group, one.promised_to) {
                    (Some(_), None) => own = own.saturating_add(all),
                    (None, _) if self.devices.taken(one.footprint, name) == 0 => {}
                    _ => taken = taken.saturating_add(all),
                }
            }
            let running = self.spots.iter().flat_map(|spot| &spot.on);
            let running =
                running.map(|known| self.devices.taken(self.known[*known].footprint, name));
            let left = limit.saturating_sub(running.fold(taken, u64::saturating_add));
            beyond_limit(name, own, left, *limit)
        })
    }

    /// The same question with nothing promised to others.
    pub(super) fn without_promises(&self) -> Self {
        let mut question = self.clone();
        question
            .coming
            .retain(|coming| coming.promised_to.is_none());
        question
    }

    /// The same question if the workload did not come. Indices stay the same.
    pub(super) fn without_own(&self) -> Self {
        let mut question = self.clone();
        for coming in &mut question.coming {
            if coming.promised_to.is_none() && coming.group.is_some() {
                coming.count = 0;
            }
        }
        question
    }

    /// The same question if only these pods came. Indices stay the same.
    pub(super) fn only(&self, pods: usize) -> Self {
        let mut question = self.clone();
        for (index, coming) in question.coming.iter_mut().enumerate() {
            if index != pods {
                coming.count = 0;
            }
        }
        question
    }

    /// What each machine has free.
    pub(super) fn free(&self) -> Vec<Vec<u64>> {
        self.spots.iter().map(Spot::free).collect()
    }

    /// What each machine has free for `pods`: room for the pods of every other `DaemonSet` is kept.
    pub(super) fn free_for(&self, pods: usize) -> Vec<Vec<u64>> {
        let mut free = self.free();
        for (index, other) in self.coming.iter().enumerate() {
            if index == pods || other.count == 0 || !other.is_everywhere() {
                continue;
            }
            for (spot, free) in self.spots.iter().zip(&mut free) {
                if self.awaits(spot, other) && fits(&other.takes, free) {
                    for (free, takes) in free.iter_mut().zip(&other.takes) {
                        *free -= takes;
                    }
                }
            }
        }
        free
    }

    /// Whether a pod of a `DaemonSet` will come to a machine that has none yet.
    pub(super) fn awaits(&self, spot: &Spot<'_>, daemon: &Coming<'_>) -> bool {
        let namespace = &daemon.footprint.namespace;
        let (kind, name) = &daemon.footprint.owner;
        let mut on = spot.on.iter().map(|known| self.known[*known].footprint);
        let accepts = daemon
            .pod()
            .is_some_and(|pod| refusal_by_kind(spot.machine, pod).is_none());
        accepts && !on.any(|pod| pod.is_of(namespace, kind, name) && !pod.leaving)
    }

    /// All existing pods, with their machines.
    fn pods(&self) -> impl Iterator<Item = (&Spot<'a>, &'a Footprint)> {
        let spots = self.spots.iter();
        spots.flat_map(move |spot| {
            let on = spot.on.iter();
            on.map(move |known| (spot, self.known[*known].footprint))
        })
    }

    /// Looks at what existing pods mean to a new one.
    pub(super) fn bonds(&self, footprint: &'a Footprint, pod: Option<&'a Pod>) -> Bonds<'a> {
        let mut bonds = Bonds::default();
        let attracts = pod.map_or(&[][..], |pod| &pod.attracts);
        let domain = |spot: &Spot<'a>, near: &'a Near| {
            let value = spot.machine.labels.get(&near.key)?;
            Some((near.key.as_str(), value.as_str()))
        };
        let knows_nobody = footprint.rejects.is_empty() && attracts.is_empty();
        if !knows_nobody
            || self
                .known
                .iter()
                .any(|one| !one.footprint.rejects.is_empty())
        {
            for (spot, other) in self.pods() {
                let rejecting = other.rejects.iter().filter(|near| meets(near, footprint));
                let rejected = footprint.rejects.iter().filter(|near| meets(near, other));
                let banned = rejecting.chain(rejected);
                bonds
                    .banned
                    .extend(banned.filter_map(|near| domain(spot, near)));
                // Only a pod that meets all terms counts.
                if attracts.iter().all(|near| meets(near, other)) {
                    let joined = attracts.iter().filter_map(|near| domain(spot, near));
                    bonds.joined.extend(joined);
                }
            }
        }
        if let Some(pod) = pod {
            let spreads = pod.spreads.iter();
            bonds.spreads = spreads.map(|spread| self.count(pod, spread)).collect();
        }
        bonds
    }

    fn count(&self, pod: &'a Pod, spread: &'a Spread) -> Counted<'a> {
        let mut counts = BTreeMap::new();
        let (namespace, labels) = (&pod.footprint.namespace, &pod.footprint.labels);
        for spot in &self.spots {
            let machine = spot.machine;
            let has_all = pod.spreads.iter().all(|one| spot.label(&one.key).is_some());
            let is_counted = has_all
                && (!spread.honors_affinity || affinity_refusal(machine, pod).is_none())
                && (!spread.honors_taints || taint_refusal(machine, pod).is_none());
            let Some(domain) = machine.labels.get(&spread.key).filter(|_| is_counted) else {
                continue;
            };
            let on = spot.on.iter().map(|known| self.known[*known].footprint);
            let counts_here = |other: &&Footprint| {
                other.namespace == *namespace && !other.leaving && spread.counts(&other.labels)
            };
            *counts.entry(domain.as_str()).or_default() += on.filter(counts_here).count() as u64;
        }
        let is_few = (counts.len() as u64) < spread.domains_min;
        let least = counts.values().copied().min().unwrap_or_default();
        Counted {
            spread,
            counts,
            least: if is_few { 0 } else { least },
            own: spread.matches(labels),
        }
    }

    /// Why a machine with `free` room does not accept a pod now.
    pub(super) fn refusal(
        &self,
        spot: &Spot<'a>,
        free: &[u64],
        coming: &Coming<'a>,
        bonds: &Bonds<'a>,
    ) -> Option<Refusal> {
        let pod = coming.pod();
        if let Some(refusal) = pod.and_then(|pod| refusal_by_kind(spot.machine, pod)) {
            return Some(refusal);
        }
        let mut on = spot.on.iter().map(|known| self.known[*known].footprint);
        if !coming.footprint.ports.is_empty()
            && let Some(port) = on.find_map(|other| common_port(coming.footprint, other))
        {
            return Some(Refusal::Port(port));
        }
        let is_in = |set: &BTreeSet<(&str, &str)>, key: &str| {
            spot.label(key)
                .is_some_and(|value| set.contains(&(key, value)))
        };
        let mut banned = bonds.banned.iter();
        if banned.any(|(key, value)| spot.label(key) == Some(*value)) {
            return Some(Refusal::Rejected);
        }
        for near in pod.iter().flat_map(|pod| &pod.attracts) {
            // The first pod of its kind may go to any machine that has the labels.
            let is_near = if bonds.has_company() {
                is_in(&bonds.joined, &near.key)
            } else {
                spot.label(&near.key).is_some()
            };
            if !is_near {
                return Some(Refusal::Alone);
            }
        }
        for counted in &bonds.spreads {
            let key = &counted.spread.key;
            if spot
                .label(key)
                .is_none_or(|domain| counted.left(domain) == 0)
            {
                return Some(Refusal::Spread(key.clone()));
            }
        }
        let mut amounts = coming.takes.iter().zip(free);
        let lacks = amounts.position(|(takes, free)| takes > free);
        lacks.map(Refusal::Lacks)
    }
}

pub(super) fn fits(takes: &[u64], free: &[u64]) -> bool {
    takes.iter().zip(free).all(|(takes, free)| takes <= free)
}

pub(super) fn meets(near: &Near, pod: &Footprint) -> bool {
    near.matches(&pod.namespace, &pod.labels)
}

pub(super) fn common_port(one: &Footprint, other: &Footprint) -> Option<u64> {
    let conflicts =
        |port: &&super::cluster::HostPort| other.ports.iter().any(|taken| port.conflicts(taken));
    one.ports.iter().find(conflicts).map(|port| port.port)
}

fn affinity_refusal(machine: &Machine, pod: &Pod) -> Option<Refusal> {
    let missing = pod.labels.iter().find(|one| !one.matches(&machine.labels));
    if let Some(missing) = missing {
        return Some(Refusal::Label(missing.to_string()));
    }
    let accepts =
        |machines: &super::selector::Machines| machines.matches(&machine.name, &machine.labels);
    let affinity = pod.affinity.as_ref().filter(|affinity| !accepts(affinity));
    affinity.map(|affinity| {
        let single = affinity.single().map(ToString::to_string);
        Refusal::Label(single.unwrap_or_else(|| "that its node affinity wants".to_owned()))
    })
}

fn taint_refusal(machine: &Machine, pod: &Pod) -> Option<Refusal> {
    let mut taints = machine.taints.iter();
    let taint = taints.find(|taint| !pod.tolerates(taint));
    taint.map(|taint| Refusal::Taint(taint.to_string()))
}

/// Why a machine is of the wrong kind for a pod, whatever runs on it.
pub(super) fn refusal_by_kind(machine: &Machine, pod: &Pod) -> Option<Refusal> {
    if !machine.ready {
        return Some(Refusal::NotReady);
    }
    let reaches =
        |volume: &super::selector::Machines| volume.matches(&machine.name, &machine.labels);
    affinity_refusal(machine, pod)
        .or_else(|| (!pod.volumes.iter().all(reaches)).then_some(Refusal::Volume))
        .or_else(|| taint_refusal(machine, pod))
}
