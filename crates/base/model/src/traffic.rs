//! How applications are reached: what a user publishes, and what a backend knows of its network.

use std::collections::BTreeMap;
use std::fmt;
use std::net::{IpAddr, SocketAddr};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::AppUid;

/// A Service or an Ingress that is published: an entry of `spec.expose`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct Expose {
    /// A Service among the manifests, with a selector. It gets the name `SERVICE.NAMESPACE.ZONE`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub service: Option<String>,
    /// Instead of a Service, an Ingress among the manifests. Its HTTP and TLS traffic goes to the
    /// ingress controller of the application's site. It is published with the hosts of its rules,
    /// and as `INGRESS.NAMESPACE.ZONE`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ingress: Option<String>,
    /// The port of the Service. Default: its only TCP port.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 65535))]
    pub port: Option<u16>,
    /// How gateways find the Service for a client. Default: `tls` for the ports 443 and 8443 and
    /// for a port named `https`, otherwise `http`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub protocol: Option<Protocol>,
    /// More host names, such as `www.example.org`. Each belongs to the first namespace that uses
    /// it. At most 20.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schemars(extend("x-kubernetes-list-type" = "atomic"))]
    pub hosts: Vec<String>,
    /// Whether an `http` entry also answers at `https://`, at the gateways whose operators have
    /// turned that on. Default: true.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub https: Option<bool>,
    /// Whether gateways redirect the requests of an `http` entry from `http://` to `https://`.
    /// Default: as soon as the name has its certificate.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub redirect: Option<bool>,
}

/// How gateways find the Service for a client.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
#[serde(rename_all = "camelCase")]
pub enum Protocol {
    /// By the `Host` of each request.
    Http,
    /// By the server name, without decrypting.
    Tls,
    /// By a port that the federation assigns, which is the same at all sites.
    Tcp,
}

impl fmt::Display for Protocol {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Http => "http",
            Self::Tls => "tls",
            Self::Tcp => "tcp",
        })
    }
}

/// What a gateway has to know about the network of its backend.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Wiring {
    /// The ready instances behind each port of each Service of an application. A ready pod that has
    /// a name below a Service is also there by itself, with its [`pod_name`].
    pub endpoints: BTreeMap<(AppUid, String, u16), Vec<SocketAddr>>,
    /// The addresses of all instances, also of those that Krake did not create.
    pub sources: BTreeMap<IpAddr, Source>,
    /// Where new machines have to accept a connection before they are ready, by their ids.
    pub checks: BTreeMap<String, SocketAddr>,
}

/// The name of a pod below a headless Service, such as `db-0.db`.
pub fn pod_name(pod: &str, service: &str) -> String {
    format!("{pod}.{service}")
}

/// An instance that may connect to a gateway.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Source {
    /// Its namespace in the federation, if it is in one.
    pub namespace: Option<String>,
    /// Its application, if it belongs to one of its objects.
    pub app: Option<AppUid>,
    /// Whether that application is moving to or from this backend.
    pub is_moving: bool,
}

/// A Service that has to exist at a backend, because applications that may call it run there.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Mirror {
    /// The application that has the Service.
    pub app: AppUid,
    /// Its TCP ports.
    pub ports: Vec<MirrorPort>,
    /// Whether new connections belong to a copy at another backend.
    pub is_elsewhere: bool,
    /// Whether it has clients that a gateway cannot serve, such as a load balancer. The Service
    /// then leads to the copy here for as long as that is ready.
    pub is_outward: bool,
    /// Whether the Service has no cluster IP. Its ports are then those of the pods.
    pub is_headless: bool,
    /// Whether some of these applications are in other namespaces. The backend then has to provide
    /// its namespace, even if nothing else is in it.
    pub has_other_callers: bool,
    /// The pods that have their names below it, such as `db-0`.
    pub pods: BTreeMap<String, MirrorPod>,
}

impl Mirror {
    /// Whether the gateway has opened all of its ports.
    pub fn is_complete(&self) -> bool {
        let of_pods = self.pods.values().flat_map(|pod| &pod.ports);
        let mut all = self.ports.iter().chain(of_pods);
        all.all(|port| port.gateway.is_some())
    }
}

/// A pod of a StatefulSet in a [`Mirror`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MirrorPod {
    /// The ports that lead only to this pod.
    pub ports: Vec<MirrorPort>,
    /// Whether DNS answers have it.
    pub resolves: bool,
}

/// A port of a [`Mirror`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MirrorPort {
    /// Its name, which may be empty.
    pub name: String,
    /// Its number.
    pub port: u16,
    /// Where the gateway takes its connections. `None`: the gateway has no port for it yet.
    pub gateway: Option<SocketAddr>,
}

/// Mirrors by their namespace in the federation and their name.
pub type Mirrors = BTreeMap<(String, String), Mirror>;
