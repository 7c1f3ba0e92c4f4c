//! Checks for `krakectl doctor` that each gateway itself answers at its public addresses.

use std::net::SocketAddr;
use std::time::Duration;

use futures::future::join_all;
use krake_gateway::identity::{Answerer, DIVERTED};
use krake_model::NodeId;
use krake_model::traffic::Protocol;
use krake_node_federation::federation::Federation;
use krake_node_federation::rpc::client::ask_within;
use krake_node_federation::rpc::{Reply, Request};

/// How long another node may take to try this site's addresses.
const CHECK_TIME: Duration = Duration::from_secs(3);
const UNREACHED: &str = "open the port in the firewall, forward it at the router, or correct `gateway.public_addresses`";

/// Whether a problem is certain, the problem, and what to do.
pub(crate) type Doubt = (bool, String, String);

/// `None` if all is well. Otherwise, whether clients certainly miss the gateway of this name. One
/// that `is_direct` names itself, and has no proxy that could answer for it.
fn judge(answerer: &Answerer, name: &str, is_direct: bool) -> Option<bool> {
    match answerer {
        Answerer::Gateway(Some(found)) => (found != name).then_some(is_direct),
        Answerer::Gateway(None) => is_direct.then_some(false),
        Answerer::Other(_) | Answerer::Refused => Some(is_direct),
        // The firewall of the site that asks may drop it.
        Answerer::Silent => Some(false),
    }
}

/// Tries the public addresses of the running gateways of these nodes.
pub(crate) async fn try_gateways(
    federation: &Federation,
    is_meant: impl Fn(NodeId) -> bool,
) -> Vec<Doubt> {
    let gateways = federation.gateways();
    let mut targets = Vec::new();
    for (name, (at, gateway)) in &gateways {
        let (offers, runs) = (
            &gateway.announcement,
            !gateway.is_silent && is_meant(at.node),
        );
        // A gateway answers plain HTTP at its port for TLS, but a load balancer before it may not.
        let asked = (offers.public.iter()).filter(|(protocol, _)| {
            runs && (**protocol == Protocol::Http || **protocol == Protocol::Tls && offers.direct)
        });
        // A loopback address leads to the gateway only on its own host.
        let is_loopback = |link: &String| {
            link.parse()
                .is_ok_and(|at: SocketAddr| at.ip().is_loopback())
        };
        let is_near = at.node == federation.own || offers.links.iter().any(is_loopback);
        let addresses = asked.flat_map(|(_, addresses)| addresses);
        let addresses = addresses.filter(|address| is_near || !address.ip().is_loopback());
        targets.extend(addresses.map(|address| (name, *address, offers.direct)));
    }
    let tried = targets.into_iter().map(async |(name, address, is_direct)| {
        let answerer = Answerer::at(address).await;
        let is_certain = judge(&answerer, name, is_direct)?;
        let help = match answerer {
            Answerer::Refused | Answerer::Silent => UNREACHED,
            _ => DIVERTED,
        };
        let site = &federation.site;
        let problem = format!(
            "{site} does not reach the gateway {name} at its public address {address}: {answerer}"
        );
        Some((is_certain, problem, help.to_owned()))
    });
    join_all(tried).await.into_iter().flatten().collect()
}

/// Tries all gateways from outside their sites, as far as another site can do that.
pub(super) async fn check(federation: &Federation) -> Vec<Doubt> {
    let (own, unheard) = (federation.own, federation.network.unheard());
    let is_other = |node: NodeId| node != own && !unheard.contains_key(&node);
    let of_own = async {
        let gateways = federation.gateways();
        if gateways.values().all(|(at, _)| at.node != own) {
            return Vec::new();
        }
        let members = federation.catalog.members();
        if let Some(other) = members.iter().find(|one| is_other(one.node))
            && let Ok(Reply::Doubts(doubts)) = ask_within(
                &federation.network,
                other.node,
                &Request::TryGateways,
                CHECK_TIME,
            )
            .await
        {
            return doubts;
        }
        // Many routers do not forward connections from inside to their own public address.
        let mut doubts = try_gateways(federation, |node| node == own).await;
        doubts.iter_mut().for_each(|one| one.0 &= one.2 == DIVERTED);
        doubts
    };
    let (own, others) = tokio::join!(of_own, try_gateways(federation, is_other));
    [own, others].concat()
}
