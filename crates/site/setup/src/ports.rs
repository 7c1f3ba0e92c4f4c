//! Says which ports of a new site cannot be reached from outside, and what follows from that.

use std::net::SocketAddr;

use krake_config::Config;
use krake_gateway::identity::{Answerer, DIVERTED};
use krake_model::traffic::Protocol;

use crate::Node;

const NODES: &str = "other nodes";
const DIALS_OUT: &str = "Without its port for other nodes, this site can only dial out. It is still a full member:
  - It reaches other such sites through a site that both reach. A gateway that relays for them can
    read the traffic of applications.
  - If only one site of the federation can be dialled, its loss can stop the catalog. `krakectl doctor` warns of that.";

/// A port of this site that others have to reach.
#[derive(Debug, Clone)]
pub struct Port {
    /// Where the site listens.
    pub listen: SocketAddr,
    /// `HOST:PORT` as others are told.
    pub told: String,
    /// Whether it is for UDP. Otherwise it is for TCP.
    pub is_udp: bool,
    /// Who uses it.
    users: &'static str,
}

/// The first address of each kind, unless it is only for this machine.
fn ports(config: &Config) -> Vec<Port> {
    let mut ports = Vec::new();
    let mut add = |users, listen: &[SocketAddr], told: Option<String>, has_udp: bool| {
        let listen = listen
            .iter()
            .find(|at| !at.ip().is_loopback() && at.port() != 0);
        for is_udp in [false].into_iter().chain(has_udp.then_some(true)) {
            let both = listen.copied().zip(told.clone());
            ports.extend(both.map(|(listen, told)| Port {
                listen,
                told,
                is_udp,
                users,
            }));
        }
    };
    let parsed =
        |all: &[String]| Vec::from_iter(all.iter().flat_map(|at| at.parse::<SocketAddr>()));
    add(
        NODES,
        &parsed(&config.peers.listen),
        config.advertised().first().cloned(),
        true,
    );
    add(
        "users",
        &parsed(&config.api.listen),
        config.api_addresses().first().cloned(),
        false,
    );
    if let Some(gateway) = &config.gateway {
        let offered = gateway.announcement(String::new(), &gateway.look_up().0);
        let public = |protocol| Some(offered.public.get(&protocol)?.first()?.to_string());
        add(
            "other gateways",
            &gateway.listen,
            offered.links.first().cloned(),
            false,
        );
        add("public HTTP", &gateway.http, public(Protocol::Http), false);
        add("public TLS", &gateway.tls, public(Protocol::Tls), false);
        add(
            "public DNS",
            &gateway.dns,
            offered.dns.first().map(ToString::to_string),
            true,
        );
    }
    ports
}

fn verdict(member: &str, ports: &[Port], open: &[bool]) -> String {
    let closed = ports.iter().zip(open).filter(|(_, is_open)| !**is_open);
    let closed = Vec::from_iter(closed.map(|(port, _)| port));
    if closed.is_empty() {
        return format!("{member} reaches all ports of this site");
    }
    let mut text = format!(
        "warning: {member} cannot reach these ports. Open them in the firewall, or forward them at the router and name its address:"
    );
    for Port {
        told,
        is_udp,
        users,
        ..
    } in &closed
    {
        text += &format!(
            "\n  {told} {}, for {users}",
            if *is_udp { "UDP" } else { "TCP" }
        );
    }
    // Nodes need only one of the two protocols.
    if closed.iter().filter(|port| port.users == NODES).count() == 2 {
        text += &format!("\n{DIALS_OUT}");
    }
    text
}

/// Warns of other servers at the public addresses of the gateway, which does not run yet.
pub(crate) async fn find_diversions(config: &Config, say: impl Fn(&str)) {
    let Some(gateway) = &config.gateway else {
        return;
    };
    let offered = gateway.announcement(String::new(), &gateway.look_up().0);
    let asked = [Protocol::Http, Protocol::Tls].map(|protocol| offered.public.get(&protocol));
    for at in asked
        .into_iter()
        .flatten()
        .flatten()
        .filter(|_| offered.direct)
    {
        if let found @ (Answerer::Other(_) | Answerer::Gateway(_)) = Answerer::at(*at).await {
            say(&format!(
                "warning: clients will not reach this gateway at {at}: {found}. To fix that, {DIVERTED}"
            ));
        }
    }
}

/// A closed port does not end the setup, because a site that only dials out works.
pub(crate) async fn try_from_outside(
    node: &impl Node,
    token: &str,
    config: &Config,
    say: fn(&str),
) {
    let ports = ports(config);
    if !ports.is_empty() {
        say("trying this site's ports from outside …");
        say(&match node.try_ports(token, &ports).await {
            Ok((member, open)) => verdict(&member, &ports, &open),
            Err(error) => format!("the ports were not tried: {error:#}"),
        });
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;
    use std::io::{Read as _, Write as _};

    use super::*;

    #[tokio::test]
    async fn another_server_at_the_public_address_is_named_and_a_free_port_is_not() {
        let other = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let at = other.local_addr().unwrap();
        let flags = [
            ("site.name", "oslo".to_owned()),
            ("gateway.zone", "apps.test".to_owned()),
            ("gateway.http", format!("['{at}']")),
        ];
        let flags = flags.map(|(key, value)| (key.to_owned(), value));
        let config = Config::load(None, vec![], &flags).unwrap();
        let server = std::thread::spawn(move || {
            let (mut client, _) = other.accept().unwrap();
            let _ = client.read(&mut [0; 1024]);
            client.write_all(b"HTTP/1.1 404 Not Found\r\n\r\n").unwrap();
        });
        let said = RefCell::new(String::new());
        find_diversions(&config, |line| said.borrow_mut().push_str(line)).await;
        let warning = said.take();
        let expected = format!("at {at}: another server answers with status 404");
        assert!(
            warning.contains(&expected) && warning.contains("--disable=traefik"),
            "{warning}"
        );

        server.join().unwrap();
        find_diversions(&config, |line| said.borrow_mut().push_str(line)).await;
        assert_eq!(said.take(), "");
    }
}
