//! The names of the pods of StatefulSets at other sites.
//!
//! Gateways treat each such pod like a Service with one endpoint, whose name is `POD.SERVICE`.

use std::collections::{BTreeMap, BTreeSet};

use krake_model::traffic::{MirrorPod, MirrorPort, Wiring, pod_name};
use krake_workload::services::Service;

use crate::directory::{App, Directory};
use crate::offering::Offering;
use crate::routes::Poll;

/// Whether a copy has a pod below a Service.
pub(crate) fn has_pod(copy: &Offering, service: &str, pod: &str) -> bool {
    let service = copy.service(service);
    service.is_some_and(|service| service.pod_names.offered.contains(pod))
}

/// The pods of a Service that the copy at the backend `own` should have, and that are not ready.
pub(crate) fn unready(
    (namespace, app, service): (&str, &App, &str),
    own: &str,
    wiring: &Wiring,
) -> BTreeSet<String> {
    let Some(service) = app.copy_at(own).and_then(|copy| copy.service(service)) else {
        return BTreeSet::new();
    };
    let is_ready = |name: &String| {
        let mut keys = (service.ports.iter()).map(|(port, _)| (app.uid, name.clone(), *port));
        keys.any(|key| wiring.endpoints.contains_key(&key))
    };
    let pods = service.pod_names.offered.iter();
    let names = pods.map(|pod| pod_name(pod, &service.name));
    let unready = names.filter(|name| !is_ready(name));
    unready.map(|name| format!("{namespace}/{name}")).collect()
}

impl Directory {
    /// The pods of a mirror. `ports` gives the ports of a name.
    pub(crate) fn mirrored_pods(
        &self,
        (namespace, app, service): (&str, &App, &Service),
        poll: &Poll,
        ports: impl Fn(&str) -> Vec<MirrorPort>,
    ) -> BTreeMap<String, MirrorPod> {
        let mirrored = |pod: &String| {
            let name = pod_name(pod, &service.name);
            let key = format!("{namespace}/{name}");
            let may_serve = |at: &String| {
                self.working(at).is_some()
                    && poll.unready.get(at).is_none_or(|pods| !pods.contains(&key))
            };
            let copies = app.having(|copy| has_pod(copy, &service.name, pod)).copies;
            let (ports, resolves) = (ports(&name), copies.iter().any(may_serve));
            (pod.clone(), MirrorPod { ports, resolves })
        };
        let pods = service.pod_names.offered.iter();
        let mut pods: BTreeMap<String, MirrorPod> = pods.map(mirrored).collect();
        // While all of them restart or move, a connection had better wait at the gateway. Clients
        // would remember that a name does not exist.
        if pods.values().all(|pod| !pod.resolves) {
            pods.values_mut().for_each(|pod| pod.resolves = true);
        }
        pods
    }
}
