//! `[gateway]` of the configuration.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs as _, UdpSocket};
use std::ops::RangeInclusive;
use std::path::PathBuf;
use std::time::Duration;

use instant_acme::LetsEncrypt;
use ipnet::IpNet;
use krake_model::ids::is_dns_label;
use krake_model::traffic::Protocol;
use krake_traffic::routes::{Announcement, CALLS_FORMAT};
use serde::Deserialize;

/// Every key with its help text.
pub const KEYS: [(&str, &str); 32] = [
    (
        "gateway.backend",
        "The backend whose traffic `krake-node gateway` carries (default: the first one)",
    ),
    (
        "gateway.listen",
        "IP:PORT for other gateways, as an array; [] if the site can only dial out (default: 0.0.0.0:7445)",
    ),
    (
        "gateway.advertise",
        "HOST:PORT at which other gateways reach this one, as an array (default: gateway.listen; for 0.0.0.0 the machine's own address)",
    ),
    (
        "gateway.pods",
        "IP:FIRST-LAST at which the backend's pods reach the Services of other sites; one port for each port of a Service",
    ),
    (
        "gateway.pods_advertise",
        "The IP address that pods are sent to, if it differs from that of gateway.pods",
    ),
    (
        "gateway.trust_all_pods",
        "true lets every pod of the backend reach the Services of every namespace; for networks that hide the addresses of pods",
    ),
    (
        "gateway.pod_proxy",
        "IP:PORT of an HTTP proxy (CONNECT) through which the gateway dials pods",
    ),
    (
        "gateway.check_machines",
        "false makes a virtual machine ready when it is powered on, and not when it has answered at its port; for a gateway that cannot reach machines (default: true)",
    ),
    (
        "gateway.zone",
        "The DNS zone of exposed applications, such as apps.example.org",
    ),
    ("gateway.http", "IP:PORT for public HTTP, as an array"),
    ("gateway.tls", "IP:PORT for public TLS, as an array"),
    (
        "gateway.tcp",
        "IP:FIRST-LAST for public TCP; all gateways need the same ports",
    ),
    (
        "gateway.dns",
        "IP:PORT for the zone's DNS server, UDP and TCP, as an array; on a machine with several addresses, name the public one",
    ),
    (
        "gateway.public_addresses",
        "The IP addresses that DNS names, as an array; a host name stands for its present addresses (default: those of http, tls, tcp and dns)",
    ),
    (
        "gateway.acme",
        "`letsencrypt`, or the URL of another ACME server's directory, at which the gateway orders certificates; this accepts the CA's terms",
    ),
    (
        "gateway.acme_email",
        "The address at which the CA reaches you",
    ),
    (
        "gateway.acme_profile",
        "The CA's profile for the certificates, such as shortlived (default: the CA chooses)",
    ),
    (
        "gateway.acme_ca_file",
        "The certificates that gateway.acme is checked against (default: those of the machine)",
    ),
    (
        "gateway.acme_key_id",
        "The id of an external account at the CA",
    ),
    (
        "gateway.acme_key_file",
        "File with the HMAC key of that account, in Base64",
    ),
    (
        "gateway.acme_resolver",
        "IP:PORT of the DNS server that says whether a name leads to the gateways (default: the machine's resolver)",
    ),
    (
        "gateway.acme_per_week",
        "The new certificates that the CA issues for one domain in a week, to all gateways together (default: 50)",
    ),
    (
        "gateway.caa",
        "The CAs that may issue certificates in the zone, as an array such as [\"letsencrypt.org\"]; each becomes a CAA record",
    ),
    (
        "gateway.certificates",
        "PEM files with certificates and their keys for HTTPS, as an array; the gateway notices when they change",
    ),
    (
        "gateway.trusted_proxies",
        "The addresses or networks of proxies whose X-Forwarded-* fields and PROXY headers are trusted, as an array",
    ),
    (
        "gateway.access_log",
        "true logs each request, and each connection that is passed on",
    ),
    (
        "gateway.drain_time",
        "How long the old process serves its open connections after `krake-node gateway --restart`; 0s stops it at once (default: 1h)",
    ),
    (
        "gateway.ingress_http",
        "IP:PORT of the ingress controller that exposed Ingresses use for HTTP",
    ),
    (
        "gateway.ingress_tls",
        "IP:PORT of the same controller for TLS",
    ),
    (
        "gateway.node",
        "The URL of the site's node, if that runs on another machine (default: api.socket)",
    ),
    ("gateway.token_file", "File with a token for gateway.node"),
    (
        "gateway.ca_file",
        "The certificate that gateway.node is checked against: the CA in its Node object",
    ),
];

/// An address with a range of ports, written as `IP:FIRST-LAST`.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub struct PortRange {
    /// The address.
    pub address: IpAddr,
    /// The ports.
    pub ports: RangeInclusive<u16>,
}

impl TryFrom<String> for PortRange {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        let read = || {
            let (first, last) = text.rsplit_once('-')?;
            let first: SocketAddr = first.parse().ok()?;
            let ports = first.port()..=last.parse().ok()?;
            (first.port() > 0 && !ports.is_empty()).then(|| Self {
                address: first.ip(),
                ports,
            })
        };
        read().ok_or_else(|| format!("`{text}` is not IP:FIRST-LAST, such as 10.0.0.5:11000-18999"))
    }
}

/// An IP address, or a network such as `10.0.0.0/8`.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(try_from = "String")]
pub struct Network(pub IpNet);

impl TryFrom<String> for Network {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        let read = text
            .parse()
            .or_else(|_| text.parse::<IpAddr>().map(IpNet::from));
        read.map(Self)
            .map_err(|_| format!("`{text}` is not an IP address or a network, such as 10.0.0.0/8"))
    }
}

/// The default of `gateway.drain_time`. Most pools of connections renew theirs within it.
const DRAIN_TIME: Duration = Duration::from_secs(3600);
/// The longest `gateway.drain_time`.
const DRAIN_TIME_MAX: Duration = Duration::from_secs(7 * 24 * 3600);

/// A duration such as `30m`, up to a week.
#[derive(Clone, Copy, Debug, Deserialize)]
#[serde(try_from = "String")]
pub struct DrainTime(Duration);

impl TryFrom<String> for DrainTime {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        let read = humantime::parse_duration(&text).ok();
        let time = read.filter(|time| *time <= DRAIN_TIME_MAX).map(Self);
        time.ok_or_else(|| format!("`{text}` is not a duration up to 7days, such as 30m"))
    }
}

/// The configuration of a gateway. [`KEYS`] describes each field.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[allow(missing_docs, reason = "KEYS has the descriptions, for operators")]
pub struct Config {
    pub backend: Option<String>,
    #[serde(default = "default_listen")]
    pub listen: Vec<SocketAddr>,
    pub advertise: Vec<String>,
    pub pods: Option<PortRange>,
    pub pods_advertise: Option<IpAddr>,
    pub trust_all_pods: bool,
    pub pod_proxy: Option<SocketAddr>,
    #[serde(default = "is_on")]
    pub check_machines: bool,
    pub zone: Option<String>,
    pub http: Vec<SocketAddr>,
    pub tls: Vec<SocketAddr>,
    pub tcp: Option<PortRange>,
    pub dns: Vec<SocketAddr>,
    pub public_addresses: Vec<String>,
    pub acme: Option<String>,
    pub acme_email: Option<String>,
    pub acme_profile: Option<String>,
    pub acme_ca_file: Option<PathBuf>,
    pub acme_key_id: Option<String>,
    pub acme_key_file: Option<PathBuf>,
    pub acme_resolver: Option<SocketAddr>,
    #[serde(default = "default_per_week")]
    pub acme_per_week: usize,
    pub caa: Vec<String>,
    pub certificates: Vec<PathBuf>,
    pub trusted_proxies: Vec<Network>,
    pub access_log: bool,
    pub drain_time: Option<DrainTime>,
    pub ingress_http: Option<SocketAddr>,
    pub ingress_tls: Option<SocketAddr>,
    pub node: Option<String>,
    pub token_file: Option<PathBuf>,
    pub ca_file: Option<PathBuf>,
}

fn default_listen() -> Vec<SocketAddr> {
    vec![(Ipv4Addr::UNSPECIFIED, 7445).into()]
}

const fn is_on() -> bool {
    true
}

const fn default_per_week() -> usize {
    50
}

impl Config {
    /// Checks what the types do not.
    ///
    /// # Errors
    /// The key, and what is wrong with it.
    pub fn check(&self) -> Result<(), (&'static str, &'static str)> {
        let is_address = |text: &String| {
            text.rsplit_once(':')
                .is_some_and(|(_, port)| port.parse::<u16>().is_ok())
        };
        let overlap = self
            .tcp
            .as_ref()
            .zip(self.pods.as_ref())
            .is_some_and(|(tcp, pods)| {
                let is_shared = tcp.address == pods.address
                    || tcp.address.is_unspecified()
                    || pods.address.is_unspecified();
                is_shared
                    && tcp.ports.start() <= pods.ports.end()
                    && pods.ports.start() <= tcp.ports.end()
            });
        let is_zone = |zone: String| zone.len() <= 120 && zone.split('.').all(is_dns_label);
        let is_issuer = |value: &String| {
            let domain = value.split(';').next().unwrap_or_default().trim_end();
            value.len() <= 255 && value.is_ascii() && domain.split('.').all(is_dns_label)
        };
        Err(if !self.zone().is_none_or(is_zone) {
            (
                "gateway.zone",
                "must be a domain name such as apps.example.org",
            )
        } else if !self.dns.is_empty() && self.zone.is_none() {
            (
                "gateway.dns",
                "needs `gateway.zone`, the zone that it serves",
            )
        } else if !self.caa.iter().all(is_issuer) {
            (
                "gateway.caa",
                "must have the domains of CAs, such as [\"letsencrypt.org\"]",
            )
        } else if !self.advertise.iter().all(is_address) {
            ("gateway.advertise", "must have addresses as HOST:PORT")
        } else if !self.public_addresses.iter().all(|host| is_host(host)) {
            (
                "gateway.public_addresses",
                "must have IP addresses or host names, without a port",
            )
        } else if overlap {
            (
                "gateway.tcp",
                "has ports of `gateway.pods`: give each its own",
            )
        } else if self.node.is_some() != self.token_file.is_some() {
            ("gateway.node", "and `gateway.token_file` need each other")
        } else if self
            .acme_server()
            .is_some_and(|url| !url.starts_with("https://"))
        {
            (
                "gateway.acme",
                "must be `letsencrypt`, `letsencrypt-staging`, or a URL such as https://ca.example.org/directory",
            )
        } else if self.ends_tls() && self.tls.is_empty() {
            (
                "gateway.tls",
                "needs an address, such as [\"0.0.0.0:443\"], at which the certificates are used",
            )
        } else if self.acme_key_id.is_some() != self.acme_key_file.is_some() {
            (
                "gateway.acme_key_id",
                "and `gateway.acme_key_file` need each other",
            )
        } else if self.acme.is_some() && self.acme_per_week == 0 {
            ("gateway.acme_per_week", "must be at least 1")
        } else {
            return Ok(());
        })
    }

    /// How long a retired gateway serves its open connections.
    pub fn drain_time(&self) -> Duration {
        self.drain_time.map_or(DRAIN_TIME, |time| time.0)
    }

    /// The URL of the CA's directory.
    pub(crate) fn acme_server(&self) -> Option<&str> {
        Some(match self.acme.as_deref()? {
            "letsencrypt" => LetsEncrypt::Production.url(),
            "letsencrypt-staging" => LetsEncrypt::Staging.url(),
            url => url,
        })
    }

    pub(crate) fn ends_tls(&self) -> bool {
        self.acme.is_some() || !self.certificates.is_empty()
    }

    fn zone(&self) -> Option<String> {
        Some(
            self.zone
                .as_ref()?
                .trim_end_matches('.')
                .to_ascii_lowercase(),
        )
    }

    /// The addresses at which clients reach these listeners.
    fn public(&self, listen: &[SocketAddr], told: &[IpAddr]) -> Vec<SocketAddr> {
        let mut all: Vec<SocketAddr> = listen.iter().copied().map(outward).collect();
        if all.iter().any(|at| !at.ip().is_loopback()) {
            all.retain(|at| !at.ip().is_loopback());
        }
        match all.first().filter(|_| !self.public_addresses.is_empty()) {
            Some(first) => told.iter().map(|ip| (*ip, first.port()).into()).collect(),
            None => all,
        }
    }

    /// The present addresses of `public_addresses`, and why a name has none. It waits for the
    /// system's resolver.
    pub fn look_up(&self) -> (Vec<IpAddr>, Option<String>) {
        let has_ipv6 = [&self.http, &self.tls, &self.dns]
            .iter()
            .any(|all| all.iter().any(SocketAddr::is_ipv6));
        let (mut all, mut problem) = (Vec::new(), None);
        for host in &self.public_addresses {
            match addresses_of(host) {
                Ok(mut found) => {
                    let has_both = found.iter().any(IpAddr::is_ipv4);
                    found.retain(|ip| ip.is_ipv4() || has_ipv6 || !has_both);
                    all.extend(found);
                }
                Err(error) => problem = Some(format!("{host}: {error}")),
            }
        }
        (all, problem)
    }

    /// What the gateway with this public key offers. `told` is the result of [`Self::look_up`].
    pub fn announcement(&self, key: String, told: &[IpAddr]) -> Announcement {
        let tcp = Vec::from_iter(
            self.tcp
                .as_ref()
                .map(|range| SocketAddr::new(range.address, 0)),
        );
        let public = [
            (Protocol::Http, &self.http),
            (Protocol::Tls, &self.tls),
            (Protocol::Tcp, &tcp),
        ];
        let public = public.into_iter().filter(|(_, listen)| !listen.is_empty());
        let ingress = [
            (Protocol::Http, self.ingress_http),
            (Protocol::Tls, self.ingress_tls),
        ];
        let pods = self
            .pods
            .as_ref()
            .map(|range| outward((range.address, 0).into()).ip());
        Announcement {
            key,
            format: Some(CALLS_FORMAT),
            acme: self.acme.is_some(),
            direct: self.trusted_proxies.is_empty(),
            certificates: BTreeMap::new(),
            sealed: BTreeSet::new(),
            signature: None,
            links: match self.advertise.is_empty() || self.listen.is_empty() {
                true => self
                    .listen
                    .iter()
                    .map(|at| outward(*at).to_string())
                    .collect(),
                false => self.advertise.clone(),
            },
            zone: self.zone(),
            public: public
                .map(|(protocol, listen)| (protocol, self.public(listen, told)))
                .collect(),
            tcp_ports: self.tcp.as_ref().map(|range| range.ports.clone()),
            dns: self.public(&self.dns, told),
            pods: pods.map(|own| self.pods_advertise.unwrap_or(own)),
            pod_ports: self.pods.as_ref().map(|range| range.ports.clone()),
            sources: own_addresses(),
            ingress: BTreeMap::from_iter(
                ingress
                    .into_iter()
                    .filter_map(|(protocol, at)| Some((protocol, at?))),
            ),
        }
    }
}

/// The addresses of this machine that others see, at most [`SOURCES_MAX`].
fn own_addresses() -> BTreeSet<IpAddr> {
    let all = if_addrs::get_if_addrs().unwrap_or_default().into_iter();
    let all = all.filter(|it| !it.is_loopback() && !it.is_link_local());
    let sorted = BTreeSet::from_iter(all.map(|it| it.ip()));
    sorted.into_iter().take(SOURCES_MAX).collect()
}

/// The most addresses of its own that a gateway announces. Each is a rule at every machine.
const SOURCES_MAX: usize = 16;

/// The addresses of a host, IPv4 first. They are sorted, because resolvers rotate their answers.
///
/// # Errors
/// When the system's resolver has none.
pub fn addresses_of(host: &str) -> std::io::Result<BTreeSet<IpAddr>> {
    let is_literal = host == "localhost" || host.parse::<IpAddr>().is_ok();
    // Debian's hosts file gives the machine's own name a loopback address.
    let reachable = |at: SocketAddr| match at.ip().is_loopback() && !is_literal {
        true => outward((Ipv4Addr::UNSPECIFIED, 0).into()).ip(),
        false => at.ip(),
    };
    Ok((host, 0).to_socket_addrs()?.map(reachable).collect())
}

/// Whether a text is an IP address or a host name.
pub fn is_host(text: &str) -> bool {
    let name = text.trim_end_matches('.').to_ascii_lowercase();
    let is_number = name
        .bytes()
        .all(|byte| byte.is_ascii_digit() || byte == b'.');
    text.parse::<IpAddr>().is_ok() || !is_number && name.split('.').all(is_dns_label)
}

/// The address at which others reach a listener. For one at every address of the machine, that is
/// the address from which the machine reaches others, or loopback if it reaches none.
pub fn outward(at: SocketAddr) -> SocketAddr {
    // Nothing is sent. The system only looks up the route to an address that is reserved for
    // documentation (RFC 5737, RFC 3849).
    let (loopback, other): (IpAddr, IpAddr) = match at.ip() {
        specific if !specific.is_unspecified() => return at,
        IpAddr::V4(_) => (Ipv4Addr::LOCALHOST.into(), [192, 0, 2, 1].into()),
        IpAddr::V6(_) => (
            Ipv6Addr::LOCALHOST.into(),
            [0x2001, 0xdb8, 0, 0, 0, 0, 0, 1].into(),
        ),
    };
    let own = UdpSocket::bind((at.ip(), 0)).and_then(|socket| {
        socket.connect((other, 9))?;
        socket.local_addr()
    });
    SocketAddr::new(own.map_or(loopback, |own| own.ip()), at.port())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_public_name_is_announced_as_its_addresses() {
        let with = |host: &str| Config {
            http: vec![([127, 0, 0, 2], 80).into()],
            public_addresses: vec!["192.0.2.7".to_owned(), host.to_owned()],
            ..Config::default()
        };
        let config = with("localhost");
        let public = config
            .announcement(String::new(), &config.look_up().0)
            .public;
        let expected = ["192.0.2.7:80", "127.0.0.1:80"].map(|at| at.parse().unwrap());
        assert_eq!(public[&Protocol::Http], expected);
        for (host, is_right) in [
            ("LB.example.org.", true),
            ("::1", true),
            ("a:80", false),
            ("192.0.2", false),
            ("", false),
        ] {
            assert_eq!(with(host).check().is_ok(), is_right, "{host}");
        }
    }
}
