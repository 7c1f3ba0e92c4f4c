//! Reads what each leg has in the clusters, as short texts that can be compared.

use std::collections::{BTreeMap, BTreeSet};

use itertools::Itertools as _;
use krake_model::Viewed as _;
use krake_tests::{Site, Testnet};
use krake_workload::list;
use serde_json::Value;

use super::cases::{CRON_JOB, WORKLOAD};
use super::history::{History, is_owned_by};
use super::legs::Leg;

/// Begins a fact about a spec.
const SPEC: &str = "spec of ";
/// The fields of a spec that the steps change, beside the template.
const FIELDS: [&str; 4] = [
    "/replicas",
    "/paused",
    "/suspend",
    "/updateStrategy/rollingUpdate/partition",
];

/// Both legs at one moment.
#[derive(Default)]
pub(super) struct Facts {
    all: BTreeMap<(Leg, String), Vec<String>>,
    /// The cases of the federation, each with a site that has a workload or a running pod of it.
    places: BTreeSet<(String, String)>,
}

fn version(template: &Value) -> &str {
    let image = template["spec"]["containers"][0]["image"].as_str();
    image.and_then(|it| it.rsplit(':').next()).unwrap_or("?")
}

/// The pods of a StatefulSet count by ordinal, and all others by their workload.
fn group(pod: &Value) -> &str {
    match is_owned_by(pod, "StatefulSet") {
        true => pod.view().name(),
        false => pod.view().label(WORKLOAD).unwrap(),
    }
}

fn state(pod: &Value) -> &'static str {
    if pod["metadata"]["deletionTimestamp"].is_string() {
        " terminating"
    } else if pod.view().holds("Ready") {
        ""
    } else {
        " not ready"
    }
}

fn spec(object: &Value) -> String {
    let spec = &object["spec"];
    let template = spec.pointer("/jobTemplate/spec").unwrap_or(spec);
    let set = FIELDS.iter().filter_map(|field| {
        let value = spec.pointer(field).filter(|value| **value != false)?;
        Some(format!(" {}={value}", field.rsplit('/').next()?))
    });
    let (name, version) = (object.view().name(), version(&template["template"]));
    format!("{SPEC}{name} v{version}{}", String::from_iter(set))
}

impl Facts {
    pub(super) fn read(net: &Testnet, history: &History) -> Option<Self> {
        let mut facts = Self::default();
        for site in net.sites() {
            facts.read_pods(site)?;
            for plural in ["deployments", "statefulsets", "daemonsets", "cronjobs"] {
                for object in list(&site.cluster_get(&[plural, "-A"])?, "items") {
                    facts.add(site, Leg::of(object), spec(object));
                    // The pods of a held rollout look the same before the controller has acted.
                    let observed = object["status"]["observedGeneration"].as_u64();
                    if plural != "cronjobs" && observed != object["metadata"]["generation"].as_u64()
                    {
                        facts.add(site, Leg::of(object), "its controller is behind".into());
                    }
                }
            }
        }
        for (leg, case, fact) in history.runs() {
            facts.all.entry((leg, case)).or_default().push(fact);
        }
        facts.all.values_mut().for_each(|own| own.sort());
        Some(facts)
    }

    fn read_pods(&mut self, site: &Site) -> Option<()> {
        let nodes: Value =
            serde_json::from_slice(&site.cluster_raw("/api/v1/nodes").stdout).ok()?;
        let pods = site.cluster_get(&["pods", "-A", "-l", WORKLOAD])?;
        let has_ended = |pod: &Value| {
            let phase = &pod["status"]["phase"];
            phase == "Succeeded" || phase == "Failed"
        };
        let open = list(&pods, "items").iter().filter(|pod| !has_ended(pod));
        let groups =
            open.into_group_map_by(|&pod| (Leg::of(pod), group(pod), version(pod), state(pod)));
        for ((owner, name, version, state), pods) in groups {
            // The sites have different numbers of Kubernetes nodes.
            let is_everywhere =
                is_owned_by(pods[0], "DaemonSet") && pods.len() == list(&nodes, "items").len();
            let count = match is_everywhere {
                true => "all".to_owned(),
                false => pods.len().to_string(),
            };
            self.add(site, owner, format!("{name} {count}×v{version}{state}"));
        }
        Some(())
    }

    fn add(&mut self, site: &Site, (leg, case): (Leg, &str), fact: String) {
        self.all.entry((leg, case.into())).or_default().push(fact);
        if leg == Leg::Federation {
            self.places.insert((case.into(), site.name.clone()));
        }
    }

    /// The facts of a case, in the order of the alphabet. A second copy repeats them.
    pub(super) fn of(&self, leg: Leg, case: &str) -> Vec<&str> {
        let own = self.all.get(&(leg, case.to_owned())).into_iter().flatten();
        own.map(String::as_str).collect()
    }

    /// The facts of the one cluster in the form in which the script states them.
    pub(super) fn stated(&self, case: &str) -> String {
        let all = self.of(Leg::Cluster, case).into_iter();
        (all.filter(|fact| !fact.starts_with(SPEC) && !fact.starts_with(CRON_JOB))).join(", ")
    }

    pub(super) fn is_at(&self, case: &str, site: &str) -> bool {
        self.places.contains(&(case.to_owned(), site.to_owned()))
    }
}
