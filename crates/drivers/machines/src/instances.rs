//! Machines as their users and the site's gateway see them.

use std::net::SocketAddr;

use http_body_util::{BodyExt as _, Full};
use krake_driver::{Answer, BackendError, Code};
use krake_model::traffic::Wiring;
use serde_json::json;

use crate::backend::Machines;
use crate::judge::Marked;
use crate::platform::{Instance, State};

/// A machine in the form of a pod.
pub(crate) fn as_pod(copy: Marked<'_>, instance: &Instance) -> krake_driver::Instance {
    let since = &instance.created;
    let (phase, state) = match &instance.state {
        State::Running => ("Running", json!({"running": {"startedAt": since}})),
        State::Changing => ("Pending", json!({"waiting": {"reason": "Starting"}})),
        State::Stopped => ("Pending", json!({"waiting": {"reason": "PoweredOff"}})),
        State::Broken(why) => (
            "Pending",
            json!({"waiting": {"reason": "Broken", "message": why}}),
        ),
    };
    let is_ready = instance.state == State::Running && instance.address.is_some();
    let part = copy
        .mark
        .parts
        .iter()
        .find(|part| part.name == instance.part);
    let ports = part.iter().flat_map(|part| &part.ports);
    let ports = ports.map(|port| json!({"containerPort": port.port, "protocol": if port.is_udp { "UDP" } else { "TCP" }}));
    let pod = json!({
        "apiVersion": "v1", "kind": "Pod",
        "metadata": {"name": instance.name, "namespace": copy.unit.name, "uid": instance.id, "creationTimestamp": since,
            "labels": {"krake.dev/machine": instance.part}},
        "spec": {"containers": [{"name": "machine", "ports": Vec::from_iter(ports)}]},
        "status": {"phase": phase, "podIP": instance.address,
            "conditions": [{"type": "Ready", "status": if is_ready { "True" } else { "False" }}],
            "containerStatuses": [{"name": "machine", "image": "", "imageID": "", "ready": is_ready, "restartCount": 0, "state": state}]},
    });
    krake_driver::Instance {
        app: copy.mark.app.clone(),
        pod,
    }
}

/// Adds the running machines of a copy.
pub(crate) fn wire(copy: Marked<'_>, wiring: &mut Wiring) {
    for part in &copy.mark.parts {
        let instances = copy
            .unit
            .instances
            .iter()
            .filter(|one| one.part == part.name && one.state == State::Running);
        let addresses: Vec<_> = instances.filter_map(|one| one.address).collect();
        for port in part.ports.iter().filter(|port| !port.is_udp) {
            let endpoints = addresses
                .iter()
                .map(|address| SocketAddr::new(*address, port.port));
            wiring.endpoints.insert(
                (copy.mark.uid, part.name.clone(), port.port),
                endpoints.collect(),
            );
        }
    }
}

impl Machines {
    /// Answers a request for the log of a machine with its console, and one for events with none.
    pub(crate) async fn answer(
        &self,
        pod: &krake_driver::Instance,
        part: &str,
        query: &str,
    ) -> Result<Answer, BackendError> {
        let text = if part == "events" {
            json!({"apiVersion": "v1", "kind": "EventList", "items": []}).to_string()
        } else {
            let found = self.cache.look(|units| {
                let mut instances = units.values().flat_map(|entry| &entry.unit.instances);
                instances
                    .find(|one| pod.pod["metadata"]["uid"] == one.id)
                    .cloned()
            });
            let instance = found
                .await?
                .ok_or_else(|| BackendError::new(Code::Busy, "the machine is gone"))?;
            let lines = query
                .split('&')
                .find_map(|pair| pair.strip_prefix("tailLines=")?.parse().ok());
            self.cache.platform.console(&instance, lines).await?
        };
        Ok(Answer::new(
            Full::from(text).map_err(Into::into).boxed_unsync(),
        ))
    }
}
