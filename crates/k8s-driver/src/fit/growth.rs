//! Machines that a cluster adds by itself when pods wait for room.

use std::collections::BTreeSet;

use krake_model::resources::parse_quantity_millis;
use serde::{Deserialize, Deserializer};
use serde_json::{Map, Value};

use super::amounts::{Amounts, CPU, MEMORY, PODS, offered};
use super::cluster::Machine;
use super::selector::Labels;

/// How many pods a new machine takes unless the configuration says otherwise: a kubelet's default.
const PODS_PER_MACHINE: u64 = 110;
/// The resource that is a machine's disk.
const DISK: &str = "ephemeral-storage";
/// The disk of a new machine in a cluster that has none yet: the smallest default of the clouds.
const DISK_BYTES: u64 = 16 << 30;
/// The labels that new machines take from the existing ones, in turn.
const PLACE: [&str; 3] = [
    "kubernetes.io/arch",
    "topology.kubernetes.io/region",
    "topology.kubernetes.io/zone",
];
/// No question is about more new machines than this.
const NEW_MACHINES_MAX: u64 = 1000;

/// How far a cluster grows by itself, and in which steps.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Growth {
    /// The CPU of all machines together at most, as a quantity.
    #[serde(deserialize_with = "quantity")]
    cpu: u64,
    /// The memory of all machines together at most, as a quantity.
    #[serde(deserialize_with = "quantity")]
    memory: u64,
    /// What pods can use of a new machine.
    machine: Step,
}

/// A machine that the cluster adds.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
struct Step {
    #[serde(deserialize_with = "quantity")]
    cpu: u64,
    #[serde(deserialize_with = "quantity")]
    memory: u64,
    /// The machine's labels, besides those that every Linux machine has.
    #[serde(default)]
    labels: Labels,
    /// Other resources by name.
    #[serde(flatten, deserialize_with = "others")]
    others: Amounts,
}

/// Reads resources other than CPU and memory. Names of extended resources have a domain.
fn others<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Amounts, D::Error> {
    let all = Map::<String, Value>::deserialize(deserializer)?;
    let is_known = |name: &String| {
        matches!(name.as_str(), PODS | DISK) || name.starts_with("hugepages-") || name.contains('/')
    };
    if let Some(name) = all.keys().find(|name| !is_known(name)) {
        let message = format!("`{name}` is not a resource, such as cpu or nvidia.com/gpu");
        return Err(serde::de::Error::custom(message));
    }
    let count = all.len();
    let read = offered(Some(&Value::Object(all)));
    if read.len() < count {
        return Err(serde::de::Error::custom(
            "a resource has no quantity, such as 2 or 64Gi",
        ));
    }
    Ok(read)
}

/// Reads a quantity in thousandths.
pub(crate) fn quantity<'de, D: Deserializer<'de>>(deserializer: D) -> Result<u64, D::Error> {
    let value = Value::deserialize(deserializer)?;
    let text = value
        .as_str()
        .map_or_else(|| value.to_string(), ToOwned::to_owned);
    match parse_quantity_millis(&text) {
        Ok(0) => Err(serde::de::Error::custom("must be more than 0")),
        read => read.map_err(serde::de::Error::custom),
    }
}

impl Growth {
    /// Whether not even one new machine fits into it.
    pub const fn is_too_small(&self) -> bool {
        self.cpu < self.machine.cpu || self.memory < self.machine.memory
    }

    fn offers(&self) -> Amounts {
        let step = &self.machine;
        let mut offers = step.others.clone();
        offers.entry(PODS.into()).or_insert(PODS_PER_MACHINE);
        offers.insert(CPU.into(), step.cpu);
        offers.insert(MEMORY.into(), step.memory / 1000);
        offers
    }

    /// The machines that the cluster can still add to those it has.
    pub(super) fn machines<'a>(&self, present: impl Iterator<Item = &'a Machine>) -> Vec<Machine> {
        let mut offers = self.offers();
        let present: Vec<&Machine> = present.collect();
        let open = || present.iter().filter(|machine| machine.is_open());
        let disks = open().filter_map(|machine| machine.offers.get(DISK).copied());
        offers
            .entry(DISK.into())
            .or_insert(disks.min().unwrap_or(DISK_BYTES));
        let places = open().map(|machine| {
            let mut labels = machine.labels.clone();
            labels.retain(|label, _| PLACE.contains(&label.as_str()));
            labels
        });
        let places = Vec::from_iter(places.collect::<BTreeSet<Labels>>());
        let (mut cpu, mut memory) = (self.cpu, self.memory / 1000);
        for machine in &present {
            let has = |name| machine.offers.get(name).copied().unwrap_or_default();
            cpu = cpu.saturating_sub(has(CPU));
            memory = memory.saturating_sub(has(MEMORY));
        }
        let count = (cpu / offers[CPU]).min(memory / offers[MEMORY].max(1));
        let new = |index: u64| {
            let name = format!("(new machine {index})");
            let mut labels = Labels::from([
                ("kubernetes.io/os".to_owned(), "linux".to_owned()),
                ("kubernetes.io/arch".to_owned(), "amd64".to_owned()),
            ]);
            labels.extend(
                places
                    .get(index as usize % places.len().max(1))
                    .cloned()
                    .unwrap_or_default(),
            );
            labels.extend(self.machine.labels.clone());
            labels.insert("kubernetes.io/hostname".to_owned(), name.clone());
            Machine::future(name, labels, offers.clone())
        };
        (1..=count.min(NEW_MACHINES_MAX)).map(new).collect()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_cluster_grows_up_to_its_limit() {
        let growth = json!({"cpu": "400", "memory": "1600Gi", "machine": {"cpu": "16", "memory": "64Gi", "nvidia.com/gpu": 1}});
        let growth: Growth = serde_json::from_value(growth).unwrap();
        let new = growth.machines(std::iter::empty());
        assert_eq!(new.len(), 25);
        let offers = |name: &str| new[0].offers[name];
        assert_eq!(
            [CPU, MEMORY, PODS, "nvidia.com/gpu"].map(offers),
            [16_000, 64 << 30, 110, 1]
        );
        assert_eq!(growth.machines(new[..24].iter()).len(), 1);
        assert_eq!(growth.machines(new.iter().chain(&new)).len(), 0);
    }

    #[test]
    fn new_machines_have_the_disks_and_zones_of_the_existing_ones() {
        let growth =
            json!({"cpu": "24", "memory": "1600Gi", "machine": {"cpu": "4", "memory": "8Gi"}});
        let growth: Growth = serde_json::from_value(growth).unwrap();
        let present = [("a", 90), ("b", 70)].map(|(zone, disk)| {
            let labels = Labels::from([(PLACE[2].to_owned(), zone.to_owned())]);
            Machine::future(
                zone.to_owned(),
                labels,
                [(CPU.into(), 4000), (DISK.into(), disk)].into(),
            )
        });
        let new = growth.machines(present.iter());
        let shown: Vec<_> = new
            .iter()
            .map(|one| (one.labels[PLACE[2]].as_str(), one.offers[DISK]))
            .collect();
        assert_eq!(shown, [("b", 70), ("a", 70), ("b", 70), ("a", 70)]);
    }

    #[test]
    fn a_growth_that_cannot_be_is_refused() {
        for (growth, says) in [
            (json!({"cpu": "400", "memory": "1Gi"}), "machine"),
            (
                json!({"cpu": "lots", "memory": "1Gi", "machine": {"cpu": "1", "memory": "1Gi"}}),
                "quantity",
            ),
            (
                json!({"cpu": "4", "memory": "1Gi", "machine": {"cpu": "0", "memory": "1Gi"}}),
                "more than 0",
            ),
            (
                json!({"cpu": "4", "memory": "1Gi", "machines": 3, "machine": {"cpu": "1", "memory": "1Gi"}}),
                "machines",
            ),
            (
                json!({"cpu": "4", "memory": "1Gi", "machine": {"cpu": "1", "memory": "1Gi", "gpu": 1}}),
                "`gpu`",
            ),
            (
                json!({"cpu": "4", "memory": "1Gi", "machine": {"cpu": "1", "memory": "1Gi", "a.org/gpu": "x"}}),
                "no quantity",
            ),
        ] {
            let error = serde_json::from_value::<Growth>(growth)
                .unwrap_err()
                .to_string();
            assert!(error.contains(says), "{error}");
        }
    }
}
