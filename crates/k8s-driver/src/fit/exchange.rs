//! Whether a workload would fit if some applications had left.

use std::collections::{BTreeMap, HashMap, HashSet};

use krake_driver::{Fits, Survey};
use krake_model::AppUid;

use super::cluster::{Footprint, Machine};
use super::growth::Growth;
use super::pods::Pods;
use super::question::Question;
use super::workload::Demand;
use super::{ClusterState, Devices, answer, future};

/// A copy of what is known about a cluster, with questions about it.
#[derive(Debug, Clone)]
pub struct Snapshot {
    machines: BTreeMap<String, Machine>,
    pods: Pods,
    growth: Option<Growth>,
    devices: Devices,
    /// Workloads in question, each with those to which room is promised.
    pub trials: Vec<(Demand, Vec<Demand>)>,
    /// What runs of the applications that may leave.
    pub residents: BTreeMap<AppUid, Demand>,
}

impl Snapshot {
    /// Copies the state of a cluster. There are no questions yet.
    pub fn new(cluster: &ClusterState<'_>) -> Self {
        Self {
            machines: cluster.machines.clone(),
            pods: cluster.pods.clone(),
            growth: cluster.growth.cloned(),
            devices: cluster.devices.clone(),
            trials: Vec::new(),
            residents: BTreeMap::new(),
        }
    }
}

impl Survey for Snapshot {
    fn look(&self, look: &mut dyn FnMut(&Fits<'_>)) {
        let cluster = ClusterState {
            machines: &self.machines,
            pods: &self.pods,
            growth: self.growth.as_ref(),
            devices: &self.devices,
        };
        let future = future(&cluster);
        let trials = self.trials.iter();
        let questions: Vec<Question<'_>> = trials
            .map(|(demand, promised)| Question::of_each_pod(&cluster, &future, demand, promised))
            .collect();
        let owners = self.owners();
        look(&|trial, gone| {
            let gone: HashSet<&AppUid> = gone.iter().collect();
            // The pods of a deleted application may take their whole grace period to end.
            let is_one_deleted = gone.iter().any(|uid| !self.residents.contains_key(uid));
            let goes = |pod: &Footprint| {
                let owner = owners.get(&std::ptr::from_ref(pod)).copied().flatten();
                owner.map_or(pod.leaving && is_one_deleted, |uid| gone.contains(uid))
            };
            let question = questions.get(trial);
            question.is_some_and(|question| answer(&question.without(goes)).is_ok())
        });
    }
}

impl Snapshot {
    /// The application that each pod belongs to, by the pod's footprint. It is asked for thousands
    /// of sets of applications, so it is found once.
    fn owners(&self) -> HashMap<*const Footprint, Option<&AppUid>> {
        let mut objects: HashMap<(&str, &str), Vec<(&str, &AppUid)>> = HashMap::new();
        for (uid, demand) in &self.residents {
            for group in demand.groups.iter() {
                let (kind, name) = &group.object;
                let known = objects.entry((&demand.namespace, name)).or_default();
                known.push((kind, uid));
            }
        }
        let mut owners = HashMap::new();
        for pod in self.pods.all() {
            let footprint: &Footprint = pod.footprint();
            owners
                .entry(std::ptr::from_ref(footprint))
                .or_insert_with(|| {
                    let names = footprint.owner_names();
                    let mut objects = names.filter_map(|(namespace, name)| {
                        let known = objects.get(&(namespace, name))?.iter();
                        let mut known =
                            known.filter(|(kind, _)| footprint.is_of(namespace, kind, name));
                        known.next().map(|(_, uid)| *uid)
                    });
                    objects.next()
                });
        }
        owners
    }
}
