//! The questions about the site's gateway and its public zone, and the DNS records of that zone.

use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr, TcpListener, UdpSocket};

use anyhow::{anyhow, ensure};
use krake_config::Config;
use krake_gateway::config::outward;
use krake_traffic::gateway_name;

use crate::arguments::SetupArguments;
use crate::dialogue::{Dialogue, Question, show, yes_or_no};
use crate::host::{Host, listening};
use crate::site::Draft;

const LINK_PORT: u16 = 7445;
const POD_PORTS: &str = "11000-18999";
const TCP_PORTS: &str = "19000-19099";
const OFFER: &str = "A gateway lets applications reach each other across sites, and serves public clients. This\nmachine must reach the backend's pods, and see their own addresses. Flannel, as in k3s, and\nCalico hide these by default: see the manual's page on gateways.\n";

/// Only the flag or a typed answer turns the gateway on: `--yes` does not.
pub(crate) fn is_wanted(
    dialogue: &mut Dialogue,
    given: &SetupArguments,
    is_configured: bool,
) -> anyhow::Result<bool> {
    if given.gateway.is_none() {
        if !dialogue.is_interactive() {
            return Ok(false);
        }
        show(OFFER);
    }
    let proposal = if is_configured { "yes" } else { "no" };
    let question = Question::new("Run a gateway", "--gateway", given.gateway.as_deref());
    dialogue.ask(&question.proposing(Some(proposal)), yes_or_no)
}

/// Adds the gateway to the draft, and returns whether the site has one. Keys from `--set` stay.
pub(crate) fn ask(
    dialogue: &mut Dialogue,
    given: &SetupArguments,
    draft: &mut Draft,
) -> anyhow::Result<bool> {
    let config = draft.config()?;
    let has_backend = !config.backends.is_empty();
    let is_asked = has_backend || given.gateway.is_some();
    if !is_asked || !is_wanted(dialogue, given, config.gateway.is_some())? {
        let details = [
            &given.gateway_address,
            &given.gateway_pods,
            &given.public_zone,
        ];
        ensure!(
            details.iter().all(|flag| flag.is_none()),
            "--gateway-address, --gateway-pods and --public-zone need --gateway yes"
        );
        return Ok(false);
    }
    ensure!(
        has_backend,
        "--gateway: a site without a backend has no gateway"
    );
    let told = ask_links(dialogue, given, draft)?;
    ask_pods(dialogue, given, told.ip, draft)?;
    ask_zone(dialogue, given, &told, draft)?;
    Ok(true)
}

/// The address of this machine at which traffic for `told` arrives.
fn own_address(told: IpAddr) -> IpAddr {
    match UdpSocket::bind((told, 0)) {
        Ok(_) => told,
        Err(_) => outward((listening(told), 0).into()).ip(),
    }
}

fn ip(answer: &str) -> anyhow::Result<IpAddr> {
    let ip = answer
        .parse()
        .ok()
        .filter(|ip: &IpAddr| !ip.is_unspecified());
    ip.ok_or_else(|| anyhow!("write one IP address, such as 203.0.113.7"))
}

/// Checks that the gateway could open its ports. It opens those of the ranges only when needed.
fn check_ports(draft: &Draft) -> anyhow::Result<()> {
    let gateway = draft.config()?.gateway.unwrap_or_default();
    let pods = Vec::from_iter(gateway.pods.map(|pods| SocketAddr::new(pods.address, 0)));
    for (key, addresses) in [
        ("listen", gateway.listen),
        ("pods", pods),
        ("http", gateway.http),
        ("tls", gateway.tls),
        ("dns", gateway.dns),
    ] {
        for at in addresses {
            let bound = TcpListener::bind(at).and_then(|_| match key {
                "dns" => UdpSocket::bind(at).map(drop),
                _ => Ok(()),
            });
            bound.map_err(|error| {
                let cure = match error.kind() {
                    ErrorKind::AddrNotAvailable => "Give an address of this machine".to_owned(),
                    ErrorKind::AddrInUse => format!(
                        "Stop the process that has the port (`ss -tulpn` names it), or choose another one: --set 'gateway.{key}=[\"IP:PORT\"]'"
                    ),
                    _ => format!("Choose another port: --set 'gateway.{key}=[\"IP:PORT\"]'"),
                };
                anyhow!("the gateway cannot listen at {at}: {error}. {cure}")
            })?;
        }
    }
    Ok(())
}

/// Returns the address at which other gateways reach this one.
fn ask_links(
    dialogue: &mut Dialogue,
    given: &SetupArguments,
    draft: &mut Draft,
) -> anyhow::Result<Host> {
    let config = draft.config()?;
    let taken = Vec::<SocketAddr>::from_iter(config.peers.listen.iter().flat_map(|at| at.parse()));
    let set = config.gateway.as_ref().and_then(|set| set.listen.first());
    let port = set.map_or(LINK_PORT, SocketAddr::port);
    let node = config.advertised();
    let proposal = (node.first()).and_then(|at| Some(format!("{}:{port}", at.rsplit_once(':')?.0)));
    let text = "Address at which other gateways reach this one";
    let question = Question::new(text, "--gateway-address", given.gateway_address.as_deref());
    dialogue.ask(&question.proposing(proposal), |answer| {
        let (told, port) = Host::with_port(answer, port)?;
        let listen = SocketAddr::new(listening(told.ip), port);
        let mut changed = draft.clone();
        if !changed.has("gateway.listen") {
            ensure!(
                !taken.contains(&listen),
                "the node has this port: give another one"
            );
            changed.put("gateway.listen", vec![listen.to_string()])?;
        }
        changed.put_default("gateway.advertise", vec![told.at(port)])?;
        check_ports(&changed)?;
        *draft = changed;
        Ok(told)
    })
}

fn ask_pods(
    dialogue: &mut Dialogue,
    given: &SetupArguments,
    told: IpAddr,
    draft: &mut Draft,
) -> anyhow::Result<()> {
    if draft.has("gateway.pods") {
        return Ok(());
    }
    let text = "Address of this machine that pods reach";
    let question = Question::new(text, "--gateway-pods", given.gateway_pods.as_deref());
    let question = question.proposing(Some(own_address(told).to_string()));
    *draft = dialogue.ask(&question, |answer| {
        let mut changed = draft.clone();
        changed.put("gateway.pods", range(ip(answer)?, POD_PORTS))?;
        check_ports(&changed)?;
        Ok(changed)
    })?;
    Ok(())
}

fn range(ip: IpAddr, ports: &str) -> String {
    match ip {
        IpAddr::V4(ip) => format!("{ip}:{ports}"),
        IpAddr::V6(ip) => format!("[{ip}]:{ports}"),
    }
}

/// A script that does not give the flag gets no zone.
fn ask_zone(
    dialogue: &mut Dialogue,
    given: &SetupArguments,
    told: &Host,
    draft: &mut Draft,
) -> anyhow::Result<()> {
    if given.public_zone.is_none() && (draft.has("gateway.zone") || !dialogue.is_interactive()) {
        return Ok(());
    }
    let text = "Public DNS zone of applications, such as apps.example.org";
    let question = Question::new(text, "--public-zone", given.public_zone.as_deref());
    // The ports are checked here, too, because an empty answer is the way out if one is taken.
    let zone = dialogue.ask(&question.proposing(Some("")), |zone| {
        if !zone.is_empty() && given.public_address.is_none() {
            with_zone(draft, zone, told)?;
        }
        draft.clone().try_put("gateway.zone", zone)?;
        Ok(zone.to_owned())
    })?;
    if !zone.is_empty() {
        let text = "Address at which public clients reach the gateway";
        let question = Question::new(text, "--public-address", given.public_address.as_deref());
        let question = question.proposing(Some(told.text.clone()));
        *draft = dialogue.ask(&question, |answer| {
            with_zone(draft, &zone, &Host::read(answer)?)
        })?;
    }
    Ok(())
}

fn with_zone(draft: &Draft, zone: &str, public: &Host) -> anyhow::Result<Draft> {
    let (mut changed, all) = (draft.clone(), listening(public.ip));
    let at = |ip, port| vec![SocketAddr::new(ip, port).to_string()];
    changed.put("gateway.zone", zone)?;
    changed.put_default("gateway.http", at(all, 80))?;
    changed.put_default("gateway.tls", at(all, 443))?;
    changed.put_default("gateway.tcp", range(all, TCP_PORTS))?;
    // A local resolver often has this port at a loopback address.
    changed.put_default("gateway.dns", at(own_address(public.ip), 53))?;
    changed.put_default("gateway.public_addresses", vec![public.text.clone()])?;
    check_ports(&changed)?;
    Ok(changed)
}

/// The records that delegate the zone to the site's gateway, if it serves one.
pub(crate) fn records(config: &Config) -> Option<String> {
    let gateway = config.gateway.as_ref()?;
    let offered = gateway.announcement(String::new(), &gateway.look_up().0);
    let zone = offered.zone.filter(|_| !offered.dns.is_empty())?;
    let backend = gateway
        .backend
        .as_ref()
        .or(config.backends.first().map(|first| &first.name))?;
    let server = format!("{}.{zone}.", gateway_name(&config.site.name, backend));
    let mut text =
        format!("add these records to the DNS zone above {zone}:\n  {zone}. NS {server}");
    for at in &offered.dns {
        let kind = if at.is_ipv4() { "A" } else { "AAAA" };
        text += &format!("\n  {server} {kind} {}", at.ip());
    }
    Some(text)
}
