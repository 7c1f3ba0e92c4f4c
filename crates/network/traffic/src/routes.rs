//! What a gateway and its node tell each other, as JSON. The gateway also stores its [`Routes`].
//!
//! The two programs may have different versions, so a missing field must always be safe.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;

use krake_model::served::ServedState;
use krake_model::traffic::Protocol;
use serde::{Deserialize, Serialize};

use crate::https::{Certificate, Validity};
use crate::usage::Usage;

/// The path at which a node lists gateways. Each gateway polls at `PATH/BACKEND`.
pub const PATH: &str = "/v1/gateways";

/// Before the name of a gateway, it makes a name that only gateways resolve. The name itself is in
/// the parent zone, too.
pub const PROOF_LABEL: &str = "_delegated.";

/// The value of [`Announcement::format`].
pub const CALLS_FORMAT: u32 = 1;
/// Parts the id of a destination from the namespace of a caller: see [`on_behalf_of`].
const CALLER: char = '@';

/// The third part of the ids of movers' connections.
pub(crate) const TRANSFERS: &str = "transfers";

/// Parts an id from the group of a client: see [`of_group`].
const GROUP: char = '#';

/// The id with which gateways carry a connection to a destination with affinity. All clients of a
/// group get the same pod.
pub fn of_group(id: &str, group: u16) -> String {
    format!("{id}{GROUP}{group}")
}

/// Takes apart what [`of_group`] has made. Other ids have no group.
pub fn split_group(id: &str) -> (&str, Option<&str>) {
    id.split_once(GROUP)
        .map_or((id, None), |(id, group)| (id, Some(group)))
}

/// The id with which gateways carry a connection from a pod of another namespace. Each of them
/// finds the destination only while its own routes offer it to that namespace.
pub fn on_behalf_of(id: &str, namespace: &str) -> String {
    format!("{id}{CALLER}{namespace}")
}

/// Whether an id comes from [`on_behalf_of`].
pub fn has_caller(id: &str) -> bool {
    id.contains(CALLER)
}

/// What a gateway offers. It changes rarely, and is in the catalog.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Announcement {
    /// Its public key.
    pub key: String,
    /// `HOST:PORT` at which other gateways reach it. Empty if it only dials out.
    pub links: Vec<String>,
    /// The zone that it was configured with.
    pub zone: Option<String>,
    /// Its public addresses for each protocol. Those for TCP have no port.
    pub public: BTreeMap<Protocol, Vec<SocketAddr>>,
    /// Its public ports for TCP.
    pub tcp_ports: Option<RangeInclusive<u16>>,
    /// The public addresses of its DNS server.
    pub dns: Vec<SocketAddr>,
    /// The address at which the pods of its backend reach it.
    pub pods: Option<IpAddr>,
    /// Its ports at that address.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub pod_ports: Option<RangeInclusive<u16>>,
    /// The addresses from which it may dial machines.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub sources: BTreeSet<IpAddr>,
    /// The ingress controller of its backend, for HTTP and for TLS.
    pub ingress: BTreeMap<Protocol, SocketAddr>,
    /// The format of routes that it knows. Nodes of the last release require it.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub format: Option<u32>,
    /// Whether it orders certificates.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub acme: bool,
    /// Whether it names itself at its public ports, and has no proxy that could answer for it.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub direct: bool,
    /// The certificates that it has or wants, by a host name or a wildcard.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub certificates: BTreeMap<String, Certificate>,
    /// The namespaces that it knows from [`Routes::sealed`], and so guards.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub sealed: BTreeSet<String>,
    /// Its node's signature of [`Self::statement`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub signature: Option<String>,
}

impl Announcement {
    /// Its public addresses, with the ports that clients use there.
    pub fn listeners(&self) -> impl Iterator<Item = (IpAddr, RangeInclusive<u16>)> {
        let all = self.public.values().flatten();
        all.filter_map(|at| match at.port() {
            0 => Some((at.ip(), self.tcp_ports.clone()?)),
            port => Some((at.ip(), port..=port)),
        })
    }

    /// What sealed namespaces rely on, of the gateway with this name.
    pub fn statement(&self, name: &str) -> String {
        serde_json::json!([name, self.key, self.pods, self.ingress, self.sealed]).to_string()
    }
}

/// For each sealed namespace that a site holds, the keys of its holders' gateways by their names.
pub type Sealed = BTreeMap<String, BTreeMap<String, String>>;

/// A gateway's request for routes, with its state.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Poll {
    /// What it offers.
    pub announcement: Announcement,
    /// The version of its routes.
    pub has: String,
    /// The port that it has opened for each of [`Routes::mirrored`].
    pub ports: BTreeMap<String, u16>,
    /// The gateways to which it has a link.
    pub linked: BTreeSet<String>,
    /// What each gateway says in [`Local::unready`], as far as this one has ports for those pods.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub unready: BTreeMap<String, BTreeSet<String>>,
    /// Those of [`Local::checks`] that have accepted a connection. `None` if it tries none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub answered: Option<BTreeSet<String>>,
    /// The result of its last connection to some addresses of each of [`Local::probed`]. `None` if
    /// it has not tried any.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub probed: Option<BTreeMap<SocketAddr, ServedState>>,
    /// The last address that it has refused lately because it is not a pod's of any namespace.
    pub stranger: Option<IpAddr>,
    /// The sealed namespaces whose calls it has lately refused to a gateway of no holder.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub intruded: BTreeSet<String>,
    /// Why it could not open a port.
    pub problem: Option<String>,
    /// Its traffic by the way in: `http`, `tls`, `tcp`, `pods`, `link` or `dns`.
    pub traffic: BTreeMap<String, Counts>,
    /// The number of refusals and failures by their reason.
    pub errors: BTreeMap<String, u64>,
    /// The same by their cause, which says more.
    pub causes: BTreeMap<String, u64>,
    /// The traffic that has entered here, by `NAMESPACE/APP` or [`crate::usage::OTHERS`].
    pub usage: BTreeMap<String, Usage>,
    /// When the certificates end that it needs, by a host name or a wildcard.
    pub validities: BTreeMap<String, Validity>,
    /// Why a file of `gateway.certificates`, or the account of `gateway.acme`, cannot be used.
    pub https_problems: Vec<String>,
}

/// The traffic that came in one way since a gateway has started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Counts {
    /// Connections, and DNS queries over UDP.
    pub accepted: u64,
    /// Connections that are open now.
    pub open: u64,
    /// Bytes from clients.
    pub received: u64,
    /// Bytes to clients.
    pub sent: u64,
}

/// Everything that a gateway needs to carry traffic.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Routes {
    /// Differs whenever the rest does.
    pub version: String,
    /// The name of this gateway.
    pub own: String,
    /// The zones that gateways serve.
    pub zones: BTreeSet<String>,
    /// All gateways by name, this one included.
    pub gateways: BTreeMap<String, Announcement>,
    /// Where traffic can go, by an id such as `default/shop/www.example.org:http`,
    /// `default/shop/db:5432` for TCP, or `default/shop/pods/web:80` for neighbours. Ids that
    /// differ only in their last part share one limit of connections.
    pub destinations: BTreeMap<String, Destination>,
    /// The ways in for each public host name.
    pub hosts: BTreeMap<String, Vec<Way>>,
    /// The destination of each port of a Service that pods here may call, by a key such as
    /// `default/web:80`, or `default/db-0.db:5432` for one pod.
    pub mirrored: BTreeMap<String, String>,
    /// What the backend has. `None` if the node does not know yet: the last state stays.
    pub local: Option<Local>,
    /// The only gateways that carry the traffic of these namespaces.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub sealed: Sealed,
    /// The bounds of applications, by `NAMESPACE/APP`. The key `NAMESPACE` has those of all its
    /// applications at this backend, for callers whose application is not known.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub bounds: BTreeMap<String, Bounds>,
}

/// What the constraints on country and operator mean for the traffic of an application.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Bounds {
    /// The gateways that must not read it.
    pub excluded: BTreeSet<String>,
    /// Those of them whose backend still has a copy. That keeps working until it has left.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub leaving: BTreeSet<String>,
}

/// The bounds of both ends of a connection.
#[derive(Clone, Copy, Debug, Default)]
pub struct Ends<'a> {
    /// Those of the calling pod. Only its own gateway knows them.
    pub caller: Option<&'a Bounds>,
    callee: Option<&'a Bounds>,
}

impl Ends<'_> {
    /// Whether a gateway may pass the connection on between two others.
    pub fn may_relay(self, gateway: &str) -> bool {
        let mut both = self.caller.into_iter().chain(self.callee);
        both.all(|end| !end.excluded.contains(gateway))
    }

    /// Whether the connection may begin or end at a gateway.
    pub fn may_end_at(self, gateway: &str) -> bool {
        let mut both = self.caller.into_iter().chain(self.callee);
        self.may_relay(gateway) || both.any(|end| end.leaving.contains(gateway))
    }
}

/// Whether an id is that of public traffic.
fn is_public(id: &str) -> bool {
    id.matches('/').count() == 2
}

impl Routes {
    /// The bounds of a connection to the destination of this id. `caller` is its pod, if that is
    /// at this backend.
    pub fn ends(&self, id: &str, caller: Option<IpAddr>) -> Ends<'_> {
        let mut parts = id.split('/');
        let (Some(namespace), Some(app)) = (parts.next(), parts.next()) else {
            return Ends::default();
        };
        // Movers encrypt from end to end, and have to take volumes away from excluded sites.
        if self.bounds.is_empty() || parts.next() == Some(TRANSFERS) {
            return Ends::default();
        }
        let of_pod = |pod: IpAddr| {
            let local = self.local.as_ref();
            let known = local.and_then(|it| it.apps.get(&pod).or_else(|| it.pods.get(&pod)));
            let known = known.map(String::as_str).filter(|key| !key.is_empty());
            self.bounds.get(known.unwrap_or(namespace))
        };
        Ends {
            caller: caller.and_then(of_pod),
            callee: self.bounds.get(&id[..=namespace.len() + app.len()]),
        }
    }

    /// Whether the bounds of its destination let this gateway take a stream from the gateway
    /// `peer`, also to pass it on. The gateway of a calling pod decides where a call may begin.
    pub fn may_take(&self, id: &str, peer: &str, passes_on: bool) -> bool {
        let ends = self.ends(id, None);
        (!passes_on || ends.may_relay(&self.own)) && (!is_public(id) || ends.may_end_at(peer))
    }

    /// Whether a stream with this id may go to the gateway with this key. The id need not have a
    /// destination: a relay may not know it.
    pub fn may_pass_to(&self, id: &str, key: &str) -> bool {
        let trusted = self.sealed.get(id.split('/').next().unwrap_or_default());
        trusted.is_none_or(|trusted| trusted.values().any(|one| one == key))
    }

    /// The same for a stream that comes from that gateway. Any gateway may bring public traffic.
    pub fn may_come_from(&self, id: &str, key: &str) -> bool {
        is_public(id) || self.may_pass_to(id, key)
    }

    /// The destination of an id, with its key. `None` also if the id has a caller to which the
    /// destination is not offered.
    pub fn destination<'a>(&self, id: &'a str) -> Option<(&'a str, &Destination)> {
        let id = split_group(id).0;
        let Some((key, caller)) = id.split_once(CALLER) else {
            return Some((id, self.destinations.get(id)?));
        };
        let found = self.destinations.get(key)?;
        found.offered_to.contains(caller).then_some((key, found))
    }
}

/// A public name or a port of a Service, at the copies that have it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Destination {
    /// The namespace of the application.
    pub namespace: String,
    /// Its name.
    pub app: String,
    /// The gateways of its copies, in the order in which they are tried.
    pub copies: Vec<String>,
    /// Set if the application runs at several sites.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub several: Option<Several>,
    /// The gateways that must not carry its public traffic.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub excluded: BTreeSet<String>,
    /// The other namespaces whose pods may call it.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub offered_to: BTreeSet<String>,
    /// The gateways of the copies whose pods speak HTTP/2 without TLS.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub h2c: BTreeSet<String>,
    /// Whether a client stays with one pod.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub affinity: bool,
    /// Whether its namespace is suspended.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub suspended: bool,
}

/// How many of the first [`Destination::copies`] share the traffic.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Several {
    /// So many are equally good. Each gateway tries the nearest of them first.
    pub equals: usize,
    /// So many are also ready.
    pub ready: usize,
}

impl Destination {
    /// The gateways of the copies that share the traffic. Empty for an application at one site.
    pub fn equals(&self) -> &[String] {
        let count = self.several.map_or(0, |several| several.equals);
        self.copies.get(..count).unwrap_or_default()
    }

    /// The gateways to which clients should come.
    pub fn preferred(&self) -> &[String] {
        let count = self.several.map_or(1, |several| several.ready);
        self.copies.get(..count).unwrap_or_default()
    }
}

/// A way from a public host name to a destination.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Way {
    /// How clients come.
    pub protocol: Protocol,
    /// The public port, for TCP.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub port: Option<u16>,
    /// The id of the destination.
    pub to: String,
    /// Whether gateways with a certificate also take HTTPS for it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub https: bool,
    /// Whether they send clients from `http://` to `https://`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub redirect: bool,
    /// The hosts of its user, which may be aliases of this one in DNS.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub aliases: Vec<String>,
}

impl Way {
    /// A way without HTTPS.
    pub const fn new(protocol: Protocol, port: Option<u16>, to: String) -> Self {
        Self {
            protocol,
            port,
            to,
            https: false,
            redirect: false,
            aliases: Vec::new(),
        }
    }
}

/// The addresses in a gateway's own backend.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Local {
    /// The only addresses that the gateway dials, by the id of their destination.
    pub endpoints: BTreeMap<String, Vec<SocketAddr>>,
    /// The namespace of each pod. It is empty for pods that Krake did not create.
    pub pods: BTreeMap<IpAddr, String>,
    /// The `NAMESPACE/APP` of each pod, if it is known and its namespace has [`Routes::bounds`].
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub apps: BTreeMap<IpAddr, String>,
    /// The application of each pod whose copy is not the one that gets new connections. Such a pod
    /// stays with its own copy when it calls a Service of its application.
    pub moving: BTreeMap<IpAddr, String>,
    /// The pods of StatefulSets here that have a name and are not ready, such as `default/db-0.db`.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub unready: BTreeSet<String>,
    /// Where new machines have to accept a connection, by their ids.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub checks: BTreeMap<String, SocketAddr>,
    /// The addresses that the gateway tries at intervals, also without clients. One of each list
    /// has to accept.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub probed: BTreeSet<Vec<SocketAddr>>,
}
