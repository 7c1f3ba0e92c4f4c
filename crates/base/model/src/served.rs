//! Whether clients reach a copy through the gateways, as its site has checked that.

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::Timestamp;

/// One way from the gateways to the pods of a copy: an entry of `status.copies[].served`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Served {
    /// The published Ingress, if the way leads through one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ingress: Option<String>,
    /// The Service with the pods. An Ingress may lead only to those of other applications.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub service: Option<String>,
    /// The published port of the Service.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub port: Option<u16>,
    /// What a client gets.
    pub state: ServedState,
    /// Since when clients have failed, for any cause. Only a status has this.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub since: Option<Timestamp>,
}

impl Served {
    /// Whether both are about the same way.
    pub fn is_same_way(&self, other: &Self) -> bool {
        (&self.ingress, &self.service, self.port) == (&other.ingress, &other.service, other.port)
    }
}

/// The way and its state, as a sentence.
impl fmt::Display for Served {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let port = self.port.map(|port| format!("port {port} of"));
        let service = self.service.as_ref().map(|name| format!("Service {name}"));
        let ingress = self.ingress.as_ref().map(|name| format!("Ingress {name}"));
        let behind = service.as_ref().and(ingress.as_ref());
        let behind = behind.map(|_| "behind".to_owned());
        let way = Vec::from_iter([port, service, behind, ingress].into_iter().flatten()).join(" ");
        let state = match self.state {
            ServedState::Connected => "is served",
            ServedState::Untried => "has not been tried by the gateway yet",
            ServedState::Unknown => "is not checked",
            ServedState::Idle => "has no pods, because its workload is scaled to zero or removed",
            ServedState::NoReadyPod => "has no ready pod",
            ServedState::NoSelectedPod => "has no pod, because the selector matches none",
            ServedState::NoService => "does not exist",
            ServedState::NoServicePort => "lacks the port that the Ingress names",
            ServedState::NoTargetPort => "has a `targetPort` that none of its pods declares",
            ServedState::Refused => "leads to pods that refuse connections",
            ServedState::Unreachable => "leads to pods that the gateway cannot connect to",
            ServedState::NoController => "has no ingress controller that accepts connections",
            ServedState::NoGateway => "is not served, because the site has no working gateway",
            ServedState::NoLink => "is not served, because no public gateway reaches the site",
        };
        write!(f, "{way} {state}")
    }
}

/// What a client of a [`Served`] way gets.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum ServedState {
    /// The gateway has connected to a ready pod, or to the ingress controller before it.
    Connected,
    /// It has ready pods, and the gateway is about to try them.
    Untried,
    /// It has no pods, and should have none.
    Idle,
    /// None of its pods is ready.
    NoReadyPod,
    /// The selector of the Service matches no workload.
    NoSelectedPod,
    /// No application of the namespace has the Service that the Ingress names.
    NoService,
    /// The Service has none of the ports that the Ingress names.
    NoServicePort,
    /// No selected workload has a port with the name in `targetPort`.
    NoTargetPort,
    /// Its ready pods refuse connections.
    Refused,
    /// Connections to its ready pods fail in another way.
    Unreachable,
    /// The ingress controller is missing, or accepts no connection.
    NoController,
    /// The site's gateway does not run.
    NoGateway,
    /// The site's gateway takes no public traffic, and is cut off from those that do.
    NoLink,
    /// It has ready pods, and the gateway tries none. Also a state that only later versions know.
    #[default]
    #[serde(other)]
    Unknown,
}

impl ServedState {
    /// Whether clients are known to fail, although they should be served.
    pub const fn fails(self) -> bool {
        !matches!(
            self,
            Self::Connected | Self::Untried | Self::Idle | Self::Unknown
        )
    }

    /// The next step for the user of an application whose clients fail at `site`.
    pub fn advice(self, site: &str) -> Option<String> {
        Some(match self {
            Self::Connected | Self::Untried | Self::Unknown => return None,
            Self::Idle => "install its workload, or scale it up".to_owned(),
            Self::NoReadyPod => "check that the Service's selector matches the labels of ready pods, and that these do not use `hostNetwork`".to_owned(),
            Self::NoSelectedPod => "correct the Service's selector: it must match the labels of the pods".to_owned(),
            Self::NoService => "correct the name of the Service in the Ingress's backend, or install that Service".to_owned(),
            Self::NoServicePort => "set the `port` of the Ingress's backend to the number or the name of a port of the Service".to_owned(),
            Self::NoTargetPort => "correct the Service's `targetPort`, or give a port of the container that name".to_owned(),
            Self::Refused => "set the Service's `targetPort` to the port at which the pods listen; if it is right, check that no NetworkPolicy rejects the gateway".to_owned(),
            Self::Unreachable => "check the Service's `targetPort`, and let each NetworkPolicy admit the gateway: see docs/reference/gateway.md#network-policies".to_owned(),
            Self::NoController => format!("ask the operator of {site} to check its ingress controller, and `gateway.ingress_http`"),
            Self::NoGateway => format!("start the gateway of {site}: its operator runs `krake-node gateway`"),
            Self::NoLink => format!("ask the operators to start a public gateway at a site that its constraints allow, and to check its link with the gateway of {site}"),
        })
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_stored_fields_keep_their_names() {
        let stored = json!({"ingress": "shop", "service": "web", "port": 80,
            "state": "NoSelectedPod", "since": Timestamp::from_millis(1)});
        assert_eq!(json!(Served::deserialize(&stored).unwrap()), stored);
        let later = Served::deserialize(json!({"state": "Throttled"})).unwrap();
        assert!(!later.state.fails());
    }
}
