//! Machines as their users see them.

use async_trait::async_trait;
use http_body_util::{BodyExt as _, Full};
use krake_driver::{Answer, Backend as _, BackendError, Code, Instance, Instances};
use krake_model::Viewed as _;
use krake_model::keys::MACHINE_LABEL;
use serde_json::json;

use crate::backend::Machines;
use crate::cache::Entry;
use crate::judge::Marked;
use crate::platform::{self, State};

/// A machine in the form of a pod.
fn as_pod(copy: Marked<'_>, instance: &platform::Instance) -> Instance {
    let since = &instance.created;
    let (phase, state) = match &instance.state {
        State::Running | State::Impaired { is_on: true, .. } => {
            ("Running", json!({"running": {"startedAt": since}}))
        }
        State::Changing => ("Pending", json!({"waiting": {"reason": "Starting"}})),
        State::Stopped | State::Impaired { .. } => {
            ("Pending", json!({"waiting": {"reason": "PoweredOff"}}))
        }
        State::Broken(why) => (
            "Pending",
            json!({"waiting": {"reason": "Broken", "message": why}}),
        ),
    };
    let is_awaited = (copy.pieces().iter())
        .any(|piece| piece.awaited_port.is_some() && piece.instances.contains(&instance));
    let is_ready = instance.state.is_on() && instance.address.is_some() && !is_awaited;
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
            "labels": {MACHINE_LABEL: instance.part}},
        "spec": {"containers": [{"name": "machine", "ports": Vec::from_iter(ports)}]},
        "status": {"phase": phase, "podIP": instance.address,
            "conditions": [{"type": "Ready", "status": if is_ready { "True" } else { "False" }}],
            "containerStatuses": [{"name": "machine", "image": "", "imageID": "", "ready": is_ready, "restartCount": 0, "state": state}]},
    });
    Instance {
        app: copy.mark.app.clone(),
        pod,
    }
}

impl Machines {
    /// Answers a request for the log of a machine with its console, and one for events with none.
    async fn answer(
        &self,
        pod: &Instance,
        part: &str,
        query: &str,
    ) -> Result<Answer, BackendError> {
        let text = if part == "events" {
            json!({"apiVersion": "v1", "kind": "EventList", "items": []}).to_string()
        } else {
            let found = self.cache.look(|units| {
                let mut instances = units.values().flat_map(|entry| &entry.unit.instances);
                instances
                    .find(|one| pod.pod.view().uid() == one.id)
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

#[async_trait]
impl Instances for Machines {
    async fn list_instances(
        &self,
        namespace: Option<&str>,
        name: Option<&str>,
    ) -> Result<Vec<Instance>, BackendError> {
        self.cache
            .look(|units| {
                let copies = units.values().filter_map(Entry::copy);
                let copies = copies.filter(|copy| {
                    namespace.is_none_or(|namespace| copy.mark.app.namespace == namespace)
                });
                let all = copies.flat_map(|copy| {
                    copy.unit
                        .instances
                        .iter()
                        .map(move |instance| (copy, instance))
                });
                let named =
                    all.filter(|(_, instance)| name.is_none_or(|name| instance.name == name));
                named
                    .map(|(copy, instance)| as_pod(copy, instance))
                    .collect()
            })
            .await
    }

    async fn proxy(
        &self,
        instance: &Instance,
        part: &str,
        request: http::Request<()>,
    ) -> Result<Answer, BackendError> {
        match part {
            "log" | "events" => {
                self.answer(instance, part, request.uri().query().unwrap_or_default())
                    .await
            }
            _ => Err(self.lacks(part)),
        }
    }
}
