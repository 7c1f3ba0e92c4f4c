//! The gateway of a site: its addresses, configuration and process.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use toml::{Table, Value};

use super::{Starter, insert, read_value, require_free};
use crate::containers::relay::Protocol;
use crate::process::{self, ProcessId};
use crate::state::{Gateway, KubeKind, SiteState, State};

/// The default zone. Clients resolve its names to the loopback address by themselves.
const ZONE: &str = "localhost";
/// The prefix of settings that only the gateway gets.
pub(super) const SECTION: &str = "gateway.";
/// The public ports for plain TCP.
const TCP_PORTS: &str = "19000-19099";
/// The ports at which pods reach the gateway. They are below those of [`crate::ports`].
const POD_PORTS: &str = "11000-18999";
/// The address in the `EndpointSlices` of a real API server, which refuses loopback addresses. It
/// is reserved for documentation (RFC 5737), and simulated pods never dial it.
const NOT_DIALED: &str = "192.0.2.1";
/// Time limit for one request to a gateway.
const ANSWER_WITHIN: Duration = Duration::from_secs(10);

/// The public addresses of a site's gateway.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct GatewayAddresses {
    /// The address for HTTP.
    pub http: SocketAddr,
    /// The address for TLS.
    pub tls: SocketAddr,
    /// The address for DNS, with UDP and TCP.
    pub dns: SocketAddr,
    /// The address of the ports for plain TCP. With containers, the machine has no route to it.
    pub tcp: IpAddr,
}

impl GatewayAddresses {
    /// The addresses of a site; `None` if it has no gateway, or one that only dials out.
    pub fn of(site: &SiteState, state: &State) -> Option<Self> {
        let gateway = site.gateway.filter(|gateway| !gateway.dials_out)?;
        Some(Self {
            http: loopback(gateway.http_port),
            tls: loopback(gateway.tls_port),
            dns: loopback(gateway.dns_port),
            tcp: own_address(site, &gateway, state).into(),
        })
    }

    /// Requests the first page of a host name, and returns the status.
    pub(crate) async fn get(&self, host: &str) -> reqwest::Result<http::StatusCode> {
        let client = reqwest::Client::builder()
            .tls_certs_only([])
            .no_proxy()
            .timeout(ANSWER_WITHIN)
            .build()?;
        let request = client.get(format!("http://{}/", self.http));
        let answer = request.header(http::header::HOST, host).send().await?;
        Ok(answer.status())
    }

    /// Like [`Self::get`], with HTTPS and the CA in this file.
    pub(crate) async fn get_https(
        &self,
        host: &str,
        ca: &Path,
    ) -> anyhow::Result<http::StatusCode> {
        let client = reqwest::Client::builder()
            .tls_certs_only([reqwest::Certificate::from_pem(&std::fs::read(ca)?)?])
            .no_proxy()
            .resolve(host, self.tls)
            .timeout(ANSWER_WITHIN)
            .build()?;
        let request = client.get(format!("https://{host}:{}/", self.tls.port()));
        Ok(request.send().await?.status())
    }
}

/// The zone of the gateways, which the user may have set.
pub fn zone(state: &State) -> &str {
    let zone = state.settings.get("gateway.zone");
    zone.map_or(ZONE, |zone| zone.trim_matches(['"', '\'', '.']))
}

pub(super) fn loopback(port: u16) -> SocketAddr {
    (Ipv4Addr::LOCALHOST, port).into()
}

/// An address that no other site has, so that all sites can use the same port numbers. The link's
/// port is reserved on the whole machine, so other testnets do not have the address either.
fn own_address(site: &SiteState, gateway: &Gateway, state: &State) -> Ipv4Addr {
    let [high, low] = gateway.link_port.to_be_bytes();
    match state.host(&site.profile.name) {
        Some(host) => host.address(),
        None => Ipv4Addr::new(127, 77, high, low),
    }
}

/// The configuration of a gateway: that of its `node`, and the table `[gateway]`.
pub(super) fn config(
    node: &str,
    site: &SiteState,
    gateway: &Gateway,
    state: &State,
) -> anyhow::Result<String> {
    let mut table: Table = node.parse()?;
    let mut set = |key: &str, value: Value| insert(&mut table, &format!("{SECTION}{key}"), value);
    let own = own_address(site, gateway, state);
    let has_host = state.kube == KubeKind::Containers;
    for (key, on_host, allocated) in [
        ("listen", 7445, gateway.link_port),
        ("http", 8080, gateway.http_port),
        ("tls", 8443, gateway.tls_port),
        ("dns", 5353, gateway.dns_port),
    ] {
        let (on_host, allocated) = (format!("{own}:{on_host}"), loopback(allocated).to_string());
        let addresses = match has_host {
            _ if gateway.dials_out => Vec::new(),
            false => vec![allocated],
            true if key == "listen" => vec![on_host],
            true => vec![on_host, allocated],
        };
        set(key, addresses.into())?;
    }
    set("zone", ZONE.into())?;
    if !gateway.dials_out {
        set("tcp", format!("{own}:{TCP_PORTS}").into())?;
    }
    set("pods", format!("{own}:{POD_PORTS}").into())?;
    if !has_host {
        let proxy = loopback(gateway.pod_proxy_port);
        set("pod_proxy", proxy.to_string().into())?;
    }
    if state.kube == KubeKind::Real {
        set("pods_advertise", NOT_DIALED.into())?;
    }
    for (key, value) in &state.settings {
        if let Some(key) = key.strip_prefix(SECTION) {
            set(key, read_value(value))?;
        }
    }
    Ok(toml::to_string(&table)?)
}

impl Starter {
    /// Whether `krake-node gateway --restart` waits for the next gateway of a site. It listens at an
    /// abstract address that names the gateway's directory, in the network of the site's host.
    pub fn awaits_gateway(&self, site: &str) -> bool {
        let host = self
            .directory
            .require()
            .ok()
            .and_then(|state| state.host(site));
        let pid = host.map_or_else(std::process::id, |host| host.holder.pid);
        let sockets = std::fs::read_to_string(format!("/proc/{pid}/net/unix")).unwrap_or_default();
        let directories = std::fs::read_dir(self.directory.data(site).join("gateways")).into_iter();
        let mut found = directories
            .flatten()
            .filter_map(|one| one.ok()?.metadata().ok());
        found.any(|one| sockets.contains(&format!("@krake-gateway-{}-{}\n", one.dev(), one.ino())))
    }

    /// Starts the site's gateway, if it has one, and records its process.
    ///
    /// # Errors
    /// When one of its ports is in use, or the program cannot be started.
    pub async fn start_gateway(&self, site: &SiteState) -> anyhow::Result<Option<ProcessId>> {
        let (name, Some(gateway)) = (&site.profile.name, site.gateway) else {
            return Ok(None);
        };
        let public = [gateway.http_port, gateway.tls_port, gateway.dns_port];
        // The relays of the previous gateway go on while its ports are held.
        let opens_ports = !gateway.dials_out && !self.awaits_gateway(name);
        if opens_ports {
            for port in public.into_iter().chain([gateway.link_port]) {
                require_free(port, name, "gateway").await?;
            }
        }
        let mut command = self.node_command(name, &self.directory.gateway_config(name))?;
        command.arg("gateway");
        let process = process::detach(command, Stdio::null(), &self.directory.gateway_log(name))?;
        self.directory.update(|state| {
            let site = state.site_mut(name)?;
            site.old_gateways.extend(gateway.process);
            site.old_gateways.retain(|old| old.is_alive());
            site.gateway = Some(Gateway {
                process: Some(process),
                ..gateway
            });
            Ok(())
        })?;
        if opens_ports {
            for port in public {
                self.start_relay(name, (process, port), Protocol::Tcp)?;
            }
            self.start_relay(name, (process, gateway.dns_port), Protocol::Udp)?;
        }
        Ok(Some(process))
    }

    /// Waits until a gateway answers HTTP, with any status.
    ///
    /// # Errors
    /// When it ends or does not answer in time.
    pub async fn gateway_ready(
        &self,
        site: &str,
        process: ProcessId,
        addresses: GatewayAddresses,
    ) -> anyhow::Result<()> {
        let (what, log) = (
            format!("the gateway of {site}"),
            self.directory.gateway_log(site),
        );
        let answers = async || addresses.get(ZONE).await.is_ok();
        self.wait_ready(process, &what, &log, answers).await
    }

    /// Starts the process that answers for simulated pods or machines, if the site has a gateway.
    pub(super) async fn start_pod_proxy(&self, site: &SiteState) -> anyhow::Result<()> {
        let (name, Some(gateway)) = (&site.profile.name, site.gateway) else {
            return Ok(());
        };
        require_free(gateway.pod_proxy_port, name, "pods").await?;
        let arguments = [
            format!("--site={name}"),
            format!("--listen={}", loopback(gateway.pod_proxy_port)),
        ];
        self.start_component(site, "pod-proxy", &arguments)
    }
}
