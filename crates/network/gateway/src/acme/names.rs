//! Checks that the CA will find our answer for a name, before it is ordered and before the CA asks.

use std::collections::BTreeSet;
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::Duration;

use anyhow::ensure;
use hickory_proto::op::{Message, Query};
use hickory_proto::rr::{Name, RecordType};
use krake_model::traffic::Protocol;
use krake_traffic::https::Wanted;
use krake_traffic::routes::{PROOF_LABEL, Routes};
use tokio::net::UdpSocket;
use tokio::time::timeout;

use crate::Gateway;
use crate::challenges::Challenge;

/// How long a resolver may take.
const RESOLVE_TIME: Duration = Duration::from_secs(5);
/// For so many signs of life, a challenge waits for gateways that have no link with this one. They
/// are dead, or get it from a third one.
const BEATS_FOR_ALL: u32 = 8;
/// The same for those with a link.
const BEATS_FOR_LINKED: u32 = 30;

/// The addresses of a host, by the machine's resolver or by that `server`.
async fn resolve(server: Option<SocketAddr>, host: &str) -> io::Result<BTreeSet<IpAddr>> {
    let host = format!("{host}.");
    let Some(server) = server else {
        let found = tokio::net::lookup_host((&*host, 0)).await?;
        return Ok(found.map(|at| at.ip()).collect());
    };
    let any: IpAddr = match server {
        SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    };
    let (socket, mut found) = (UdpSocket::bind((any, 0)).await?, BTreeSet::new());
    socket.connect(server).await?;
    let name = Name::from_ascii(&host).map_err(io::Error::other)?;
    for kind in [RecordType::A, RecordType::AAAA] {
        let (mut query, mut packet) = (Message::query(), [0; 512]);
        query.metadata.recursion_desired = true;
        query.add_query(Query::query(name.clone(), kind));
        socket
            .send(&query.to_vec().map_err(io::Error::other)?)
            .await?;
        let length = socket.recv(&mut packet).await?;
        let answer = Message::from_vec(&packet[..length]).map_err(io::Error::other)?;
        found.extend(answer.answers.iter().filter_map(|one| one.data.ip_addr()));
    }
    Ok(found)
}

impl Gateway {
    /// Why the CA would not find the gateways under a name.
    pub(super) async fn astray(
        &self,
        routes: &Routes,
        (name, wanted): (&str, &Wanted),
    ) -> Option<String> {
        let (all, mut ours) = (routes.gateways.values(), BTreeSet::new());
        let host = if let Some(zone) = &wanted.zone {
            let server = routes.gateways.iter().find(|(_, one)| !one.dns.is_empty());
            let addresses = all.flat_map(|one| one.public.values().flatten().chain(&one.dns));
            ours.extend(addresses.map(SocketAddr::ip));
            format!("{PROOF_LABEL}{}.{zone}", server?.0)
        } else {
            let addresses = all.filter_map(|one| one.public.get(&Protocol::Http));
            ours.extend(addresses.flatten().map(SocketAddr::ip));
            name.to_owned()
        };
        let found = timeout(RESOLVE_TIME, resolve(self.config.acme_resolver, &host)).await;
        let found = found.ok().and_then(Result::ok).unwrap_or_default();
        let has_others = !found.is_subset(&ours);
        match &wanted.zone {
            _ if !found.is_empty() && !has_others => None,
            Some(zone) => Some(format!(
                "the zone {zone} is not delegated to the gateways: an operator has to run `krakectl doctor`"
            )),
            None if has_others => Some(format!(
                "{name} leads to an address that is no gateway's with `gateway.http`: make it a CNAME of the application's first address"
            )),
            None => Some(format!(
                "{name} has no address in DNS: make it a CNAME of the application's first address"
            )),
        }
    }

    /// Returns when the gateways that the CA may ask answer a challenge.
    pub(crate) async fn publish(&self, challenge: Challenge) -> anyhow::Result<()> {
        let (routes, beat) = (self.routes(), self.peers.ping_interval());
        self.board.post(&routes, Some(challenge.clone()));
        let asked = routes
            .gateways
            .iter()
            .filter(|(_, one)| challenge.concerns(one));
        let mut asked = Vec::from_iter(asked.map(|(name, _)| name));
        let _ = timeout(
            beat * BEATS_FOR_ALL,
            self.board.answered(&challenge, &asked),
        )
        .await;
        asked.retain(|name| self.peers.is_linked(name));
        let answered = self.board.answered(&challenge, &asked);
        ensure!(
            timeout(beat * BEATS_FOR_LINKED, answered).await.is_ok(),
            "another gateway has not taken the challenge"
        );
        Ok(())
    }
}
