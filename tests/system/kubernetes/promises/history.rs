//! Watches the pods of both clusters, for what a comparison after a step would miss.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, mpsc};

use krake_model::Viewed as _;
use krake_tests::{Site, Testnet};
use krake_workload::list;
use parking_lot::Mutex;
use serde_json::Value;
use tokio_util::task::AbortOnDropHandle;

use super::cases::{RECREATED, WORKLOAD};
use super::legs::Leg;

/// The pods that a Job or a Pod has ever had, by uid, and whether each has succeeded.
type Attempts = BTreeMap<String, bool>;

#[derive(Default)]
struct Seen {
    /// By leg, case and the name of the Job or the Pod.
    runs: BTreeMap<(Leg, String, String), Attempts>,
    twice: BTreeSet<String>,
}

/// Records until it is dropped.
pub(super) struct History {
    seen: Arc<Mutex<Seen>>,
    _watches: Vec<AbortOnDropHandle<()>>,
}

pub(super) fn is_owned_by(pod: &Value, kind: &str) -> bool {
    pod["metadata"]["ownerReferences"][0]["kind"] == kind
}

/// The name under which a pod must not exist at two sites.
fn singleton(pod: &Value) -> Option<&str> {
    match is_owned_by(pod, "StatefulSet") {
        true => Some(pod.view().name()),
        false => pod.view().label(WORKLOAD).filter(|it| *it == RECREATED),
    }
}

/// Whether a new pod has a twin at the other site. Two watches do not order their events, so this
/// asks the clusters: the pod has existed before the twin was read, and still does afterwards.
fn has_twin(pod: &Value, own: &Site, other: &Site) -> bool {
    let has = |site: &Site, is_meant: &dyn Fn(&Value) -> bool| {
        let all = site.cluster_get(&["pods", "-n", Leg::of(pod).1]);
        all.is_some_and(|all| list(&all, "items").iter().any(is_meant))
    };
    has(other, &|it| singleton(it) == singleton(pod))
        && has(own, &|it| it["metadata"]["uid"] == pod["metadata"]["uid"])
}

fn note(seen: &Mutex<Seen>, event: &Value, own: &Site, other: &Site) {
    let pod = &event["object"];
    let (leg, case) = Leg::of(pod);
    if let Some(name) = singleton(pod)
        && leg == Leg::Federation
        && event["type"] == "ADDED"
        && has_twin(pod, own, other)
    {
        let text = format!("{case}: {name} exists at both sites at once");
        seen.lock().twice.insert(text);
    }
    if pod["spec"]["restartPolicy"] == "Never" && pod["spec"]["nodeName"].is_string() {
        let name = pod.view().label("job-name").unwrap_or(pod.view().name());
        let mut seen = seen.lock();
        let attempts = seen
            .runs
            .entry((leg, case.into(), name.into()))
            .or_default();
        let uid = pod["metadata"]["uid"].to_string();
        *attempts.entry(uid).or_default() |= pod["status"]["phase"] == "Succeeded";
    }
}

impl History {
    pub(super) fn record(net: &Testnet) -> Self {
        let seen = Arc::<Mutex<Seen>>::default();
        let watch = |at: usize| {
            let (own, other) = (net.sites()[at].clone(), net.sites()[1 - at].clone());
            let (seen, (sender, events)) = (Arc::clone(&seen), mpsc::channel::<Value>());
            std::thread::spawn(move || {
                for event in events.iter().filter(|event| event["type"] != "ERROR") {
                    note(&seen, &event, &own, &other);
                }
            });
            net.sites()[at].cluster_events(&["pods", "-A", "-l", WORKLOAD], move |event| {
                sender.send(event).expect("the history is recorded");
            })
        };
        let _watches = vec![watch(0), watch(1)];
        Self { seen, _watches }
    }

    /// A fact with its leg and case for each Job and each Pod that does not restart. A single
    /// attempt that has not succeeded has none, because it is among the pods that run.
    pub(super) fn runs(&self) -> Vec<(Leg, String, String)> {
        let seen = self.seen.lock();
        let counted = (seen.runs.iter())
            .filter(|(_, attempts)| attempts.len() > 1 || attempts.values().any(|has| *has));
        let facts = counted.map(|((leg, case, name), attempts)| {
            let fact = format!("{name} ran {}×", attempts.len());
            (*leg, case.clone(), fact)
        });
        facts.collect()
    }

    /// The singletons that have existed at both sites since the last call.
    pub(super) fn take_twins(&self) -> BTreeSet<String> {
        std::mem::take(&mut self.seen.lock().twice)
    }
}
