//! Which members can be dialled, and which reach each other only through a relay.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use futures::future::join_all;
use krake_answers::doctor::{Finding, Relayed, note_on_relays, of_only_relays};
use krake_model::Member;
use krake_node_federation::federation::Federation;
use krake_node_federation::rpc::client::ask_within;
use krake_node_federation::rpc::{Reply, Request};
use tokio::net::TcpStream;

/// How long an address may take to accept a connection, and a member to answer.
const ANSWER_TIME: Duration = Duration::from_secs(2);

/// What `doctor` says about the network.
#[derive(Debug, Default)]
pub(super) struct Reachability {
    pub(super) findings: Vec<Finding>,
    pub(super) warnings: Vec<Finding>,
    pub(super) notes: Vec<String>,
}

pub(super) async fn check(federation: &Federation) -> Reachability {
    let (unheard, mut members) = (federation.network.unheard(), federation.catalog.members());
    members.retain(|member| !unheard.contains_key(&member.node));
    let answering = join_all(members.iter().map(|member| answers(&member.addresses)));
    let (answering, relayed) = tokio::join!(answering, relayed(federation, &members));
    let (mut found, mut hidden) = (Reachability::default(), Vec::new());
    for (member, _) in members
        .iter()
        .zip(answering)
        .filter(|(_, answers)| !answers)
    {
        let is_own = member.node == federation.own;
        match !is_own && member.addresses.iter().all(|one| is_private(one)) {
            true => hidden.push(&*member.site.name),
            false => found.findings.push(of_addresses(member, is_own)),
        }
    }
    if !hidden.is_empty() {
        let (own, hidden) = (&federation.site, hidden.join(", "));
        (found.notes).push(format!(
            "{own} cannot dial these sites, which have private addresses: {hidden}"
        ));
    }
    found.notes.extend(note_on_relays(&relayed));
    found.warnings = of_only_relays(&relayed, &voters(federation));
    found
}

async fn answers(addresses: &[String]) -> bool {
    let tried =
        (addresses.iter()).map(|one| tokio::time::timeout(ANSWER_TIME, TcpStream::connect(one)));
    join_all(tried)
        .await
        .iter()
        .any(|one| matches!(one, Ok(Ok(_))))
}

/// Whether an address is one that a machine has behind NAT (RFC 1918, 6598 and 4193).
fn is_private(address: &str) -> bool {
    address.parse().is_ok_and(|at: SocketAddr| match at.ip() {
        IpAddr::V4(ip) => ip.is_private() || matches!(ip.octets(), [100, 64..128, ..]),
        IpAddr::V6(ip) => ip.is_unique_local(),
    })
}

fn of_addresses(member: &Member, is_own: bool) -> Finding {
    let (site, listed) = (&member.site.name, member.addresses.join(", "));
    let (from, unless) = match is_own {
        true => (
            " from the site itself",
            "unless only your router keeps the site from reaching itself",
        ),
        false => ("", "or to its private address if it can only dial out"),
    };
    Finding::new(
        format!("{site} advertises {listed}, where nothing answers{from}"),
        format!(
            "nodes can only wait for connections from {site}; set `peers.advertise` there to an address that others reach, {unless}"
        ),
    )
    .at(site)
}

async fn relayed(federation: &Federation, members: &[Member]) -> Relayed {
    let asked = members.iter().map(async |member| {
        let network = &federation.network;
        let nodes = match member.node == federation.own {
            true => network.relayed(),
            false => match ask_within(network, member.node, &Request::Relayed, ANSWER_TIME).await {
                Ok(Reply::Relayed(nodes)) => nodes,
                _ => BTreeSet::new(),
            },
        };
        let others = members.iter().filter(|other| nodes.contains(&other.node));
        (
            member.site.name.clone(),
            others.map(|other| other.site.name.clone()).collect(),
        )
    });
    join_all(asked).await.into_iter().collect()
}

/// The sites that vote in each group.
fn voters(federation: &Federation) -> BTreeSet<BTreeSet<String>> {
    let members = federation.catalog.members().into_iter();
    let sites = BTreeMap::from_iter(members.map(|member| (member.replica, member.site.name)));
    let status = federation.catalog.status();
    let groups = status.borrow();
    let voters = groups
        .values()
        .map(|group| group.voters.iter().filter_map(|id| sites.get(id)));
    voters.map(|voters| voters.cloned().collect()).collect()
}
