//! The authoritative DNS server of the zone.

use std::collections::BTreeSet;
use std::hash::{BuildHasher as _, RandomState};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use hickory_proto::op::{Edns, Message, MessageType, OpCode, ResponseCode};
use hickory_proto::rr::rdata::{CAA, NS, SOA, SRV, TXT};
use hickory_proto::rr::{DNSClass, Name, RData, Record, RecordType};
use krake_model::traffic::Protocol;
use krake_traffic::routes::{Announcement, PROOF_LABEL, Routes, Way};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::UdpSocket;

use crate::Gateway;
use crate::challenges::Board;
use crate::failure::Cause;
use crate::sockets::Client;

/// The seconds for which resolvers keep an answer, also a negative one.
const TTL: u32 = 15;
/// The same for the name servers and their addresses.
const TTL_OF_SERVERS: u32 = 300;
/// The most gateways in one answer.
const GATEWAYS_MAX: usize = 8;
/// The largest answer over UDP, which no network has to split.
const UDP_BYTES_MAX: u16 = 1232;
/// The answers that one network (/24 or /56) gets in a second over UDP. Further ones say to use
/// TCP, and are no larger than their questions, so a forged sender gains nothing.
const ANSWERS_A_SECOND: u16 = 200;
/// The number of counters among which networks are spread.
const COUNTERS: usize = 4096;

/// The zone as one gateway sees it.
pub(crate) struct Zone<'a> {
    pub(crate) routes: &'a Routes,
    pub(crate) board: &'a Board,
    /// The values of its CAA records.
    pub(crate) issuers: &'a [String],
    /// The round-trip time to another gateway, if it has a link with this one.
    pub(crate) round_trip: &'a dyn Fn(&str) -> Option<Duration>,
}

fn name_of(text: &str) -> Name {
    Name::from_ascii(format!("{text}.")).unwrap_or_default()
}

fn address_records<'a>(
    name: &Name,
    ttl: u32,
    addresses: impl Iterator<Item = &'a SocketAddr>,
) -> Vec<Record> {
    let mut all: Vec<IpAddr> = Vec::new();
    for address in addresses.map(SocketAddr::ip) {
        if !all.contains(&address) {
            all.push(address);
        }
    }
    let data = all.into_iter().map(|address| match address {
        IpAddr::V4(address) => RData::A(address.into()),
        IpAddr::V6(address) => RData::AAAA(address.into()),
    });
    data.map(|data| Record::from_rdata(name.clone(), ttl, data))
        .collect()
}

/// The addresses that the name of a gateway has.
fn own_addresses(gateway: &Announcement) -> impl Iterator<Item = &SocketAddr> {
    let named = gateway
        .public
        .iter()
        .filter(|(protocol, _)| **protocol != Protocol::Tcp);
    named
        .flat_map(|(_, addresses)| addresses)
        .chain(&gateway.dns)
}

impl Zone<'_> {
    fn is_alive(&self, name: &str) -> bool {
        name == self.routes.own || (self.round_trip)(name).is_some()
    }

    /// Whether this gateway hears too few others to judge them. It must not send all clients to
    /// itself then.
    fn is_cut_off(&self) -> bool {
        let all = &self.routes.gateways;
        all.keys().filter(|name| self.is_alive(name)).count() * 2 < all.len()
    }

    /// Leaves only the gateways of ready copies, for an application at several sites. The others
    /// stay if a client may need them: because those are dead, or lack a version of IP.
    fn spare_detours(&self, ways: &[Way], gateways: &mut Vec<(u16, &str, &[SocketAddr])>) {
        let mut destinations = ways
            .iter()
            .filter_map(|way| self.routes.destinations.get(&way.to));
        if !destinations.all(|to| to.several.is_some()) || self.is_cut_off() {
            return;
        }
        let versions = |worst: u16| {
            let good = gateways.iter().filter(|(rank, ..)| *rank <= worst);
            BTreeSet::from_iter(good.flat_map(|(.., at)| *at).map(SocketAddr::is_ipv4))
        };
        if versions(0) == versions(1) {
            gateways.retain(|(rank, ..)| *rank == 0);
        }
    }

    /// The gateways for a way in of a host, each with its addresses and its rank: 0 if it has a
    /// copy.
    fn gateways(&self, host: &str, way: &Way) -> Vec<(u16, &str, &[SocketAddr])> {
        let (routes, mut found) = (self.routes, Vec::new());
        let Some(to) = routes.destinations.get(&way.to) else {
            return found;
        };
        for (name, gateway) in routes
            .gateways
            .iter()
            .filter(|(name, _)| !to.excluded.contains(*name))
        {
            let rank = u16::from(!to.preferred().contains(name));
            found.extend(
                gateway
                    .public
                    .get(&way.protocol)
                    .map(|at| (rank, &**name, &at[..])),
            );
        }
        if !self.is_cut_off() && found.iter().any(|(_, name, _)| self.is_alive(name)) {
            found.retain(|(_, name, _)| self.is_alive(name));
        }
        // A client may have come by an alias, and then needs the certificate of that.
        let aliases = way.aliases.iter().map(String::as_str);
        for host in way.https.then_some(host).into_iter().chain(aliases) {
            let certifies = |(_, name, _): &(u16, &str, _)| routes.gateways[*name].certifies(host);
            if found.iter().any(certifies) {
                found.retain(certifies);
            }
        }
        found.sort_by_cached_key(|(rank, name, _)| {
            let distance = to
                .several
                .map(|_| (self.round_trip)(name).unwrap_or(Duration::MAX));
            (*rank, *name != routes.own, distance)
        });
        found.truncate(GATEWAYS_MAX);
        found
    }

    fn services<'a>(
        &self,
        asked: &Name,
        zone: &str,
        host: &str,
        ways: impl Iterator<Item = &'a Way>,
    ) -> Vec<Record> {
        let mut records = Vec::new();
        for way in ways {
            for (rank, gateway, addresses) in self.gateways(host, way) {
                let data = match (way.port, addresses.first()) {
                    (Some(port), _) => SRV::new(0, 1, port, name_of(host)),
                    (None, Some(at)) => {
                        SRV::new(rank, 1, at.port(), name_of(&format!("{gateway}.{zone}")))
                    }
                    (None, None) => continue,
                };
                let record = Record::from_rdata(asked.clone(), TTL, RData::SRV(data));
                if !records.contains(&record) {
                    records.push(record);
                }
            }
        }
        records
    }

    fn start_of_authority(&self, zone: &str) -> Record {
        let (server, mailbox) = (
            format!("{}.{zone}", self.routes.own),
            format!("hostmaster.{zone}"),
        );
        let data = SOA::new(
            name_of(&server),
            name_of(&mailbox),
            1,
            3600,
            600,
            86_400,
            TTL,
        );
        Record::from_rdata(name_of(zone), TTL, RData::SOA(data))
    }

    /// All records of a name in a zone. `None` if the name does not exist.
    fn records(&self, asked: &Name, name: &str, zone: &str) -> Option<Vec<Record>> {
        let routes = self.routes;
        let Some(below) = name.strip_suffix(zone)?.strip_suffix('.') else {
            let servers = routes
                .gateways
                .iter()
                .filter(|(_, one)| !one.dns.is_empty());
            let servers =
                servers.map(|(name, _)| RData::NS(NS(name_of(&format!("{name}.{zone}")))));
            let issuers = self.issuers.iter().map(|value| {
                let mut issuer = CAA::new_issue(false, None, Vec::new());
                issuer.value = value.clone().into_bytes();
                RData::CAA(issuer)
            });
            let servers = servers
                .chain(issuers)
                .map(|data| Record::from_rdata(asked.clone(), TTL_OF_SERVERS, data));
            return Some(servers.chain([self.start_of_authority(zone)]).collect());
        };
        if let Some(gateway) = routes
            .gateways
            .get(below.strip_prefix(PROOF_LABEL).unwrap_or(below))
        {
            return Some(address_records(
                asked,
                TTL_OF_SERVERS,
                own_addresses(gateway),
            ));
        }
        if let texts @ [_, ..] = &self.board.texts(routes, name)[..] {
            // The next challenge for this name must not meet a cached answer.
            let record = |text: &String| {
                let text = TXT::try_from(text.clone()).ok()?;
                Some(Record::from_rdata(asked.clone(), 0, RData::TXT(text)))
            };
            return Some(texts.iter().filter_map(record).collect());
        }
        if let Some(ways) = routes.hosts.get(name) {
            // The way that needs certificates has the fewest gateways.
            let certified = ways
                .iter()
                .filter(|way| way.https || !way.aliases.is_empty());
            let mut found = certified.chain(ways).map(|way| self.gateways(name, way));
            let mut gateways = found.find(|found| !found.is_empty()).unwrap_or_default();
            // An address says nothing about the port that the client will use.
            let takes_all = |name: &str| {
                ways.iter()
                    .all(|way| routes.gateways[name].public.contains_key(&way.protocol))
            };
            if gateways.iter().any(|(_, name, _)| takes_all(name)) {
                gateways.retain(|(_, name, _)| takes_all(name));
            }
            self.spare_detours(ways, &mut gateways);
            let addresses = gateways.iter().flat_map(|(_, _, addresses)| *addresses);
            let services = self.services(asked, zone, name, ways.iter());
            return Some([address_records(asked, TTL, addresses), services].concat());
        }
        if let Some((service, host)) = name.split_once("._tcp.") {
            let protocol = match service {
                "_http" => Protocol::Http,
                "_https" | "_tls" => Protocol::Tls,
                _ => Protocol::Tcp,
            };
            let has_https = routes.gateways.values().any(|one| one.certifies(host));
            let fits = |way: &&Way| {
                way.protocol == protocol || (service == "_https" && way.https && has_https)
            };
            let ways = routes.hosts.get(host)?.iter().filter(fits);
            let ways = Vec::from_iter(ways.map(|way| Way {
                protocol,
                ..way.clone()
            }));
            return Some(self.services(asked, zone, host, ways.iter()));
        }
        // A name exists if there are names below it (RFC 8020).
        let is_above = |host: &String| {
            host.strip_suffix(name)
                .is_some_and(|rest| rest.ends_with('.'))
        };
        let has_services = name
            .strip_prefix("_tcp.")
            .is_some_and(|host| routes.hosts.contains_key(host));
        (has_services || routes.hosts.keys().any(is_above)).then(Vec::new)
    }

    /// Fills in the answer to a query, and returns its code.
    fn resolve(&self, query: &Message, answer: &mut Message) -> ResponseCode {
        let [question] = &query.queries[..] else {
            return ResponseCode::FormErr;
        };
        answer.add_query(question.clone());
        if query.metadata.op_code != OpCode::Query {
            return ResponseCode::NotImp;
        } else if query.version() > 0 {
            return ResponseCode::BADVERS;
        } else if self.routes.own.is_empty() {
            return ResponseCode::ServFail;
        }
        let (asked, kind) = (&question.name, question.query_type);
        let zones = self
            .routes
            .zones
            .iter()
            .filter(|zone| name_of(zone).zone_of(asked));
        let is_served = question.query_class == DNSClass::IN
            && !matches!(kind, RecordType::AXFR | RecordType::IXFR);
        let Some(zone) = zones.max_by_key(|zone| zone.len()).filter(|_| is_served) else {
            return ResponseCode::Refused;
        };
        answer.metadata.authoritative = true;
        let name = asked.to_ascii().to_ascii_lowercase();
        let records = self.records(asked, name.trim_end_matches('.'), zone);
        // One type is enough for a query of all (RFC 8482).
        let first = records
            .iter()
            .flatten()
            .next()
            .filter(|_| kind == RecordType::ANY);
        let kind = first.map_or(kind, Record::record_type);
        answer.add_answers(
            records
                .iter()
                .flatten()
                .filter(|one| one.record_type() == kind)
                .cloned(),
        );
        if answer.answers.is_empty() {
            answer.add_authority(self.start_of_authority(zone));
        }
        records.map_or(ResponseCode::NXDomain, |_| ResponseCode::NoError)
    }

    /// The answer to a packet, if it gets one. `room` gives the size that it may have, from the
    /// size that the client takes over UDP.
    pub(crate) fn answer(&self, packet: &[u8], room: impl FnOnce(u16) -> usize) -> Option<Vec<u8>> {
        let Ok(query) = Message::from_vec(packet) else {
            // An answer to an answer could go back and forth without end.
            let [high, low, flags, ..] =
                *packet.first_chunk::<12>().filter(|head| head[2] < 0x80)?;
            let code = OpCode::from_u8(flags >> 3);
            return Message::error_msg(
                u16::from_be_bytes([high, low]),
                code,
                ResponseCode::FormErr,
            )
            .to_vec()
            .ok();
        };
        if query.metadata.message_type != MessageType::Query {
            return None;
        }
        let mut answer = Message::response(query.metadata.id, query.metadata.op_code);
        answer.metadata.recursion_desired = query.metadata.recursion_desired;
        if let Some(asked) = &query.edns {
            let mut edns = Edns::new();
            edns.set_dnssec_ok(asked.flags().dnssec_ok);
            edns.set_max_payload(UDP_BYTES_MAX);
            answer.set_edns(edns);
        }
        answer.metadata.response_code = self.resolve(&query, &mut answer);
        let bytes = answer.to_vec().ok()?;
        match bytes.len() <= packet.len()
            || bytes.len() <= room(query.max_payload().min(UDP_BYTES_MAX))
        {
            true => Some(bytes),
            false => answer.truncate().to_vec().ok(),
        }
    }
}

fn answer(gateway: &Gateway, packet: &[u8], room: impl FnOnce(u16) -> usize) -> Option<Vec<u8>> {
    let round_trip = &|name: &str| gateway.peers.round_trip(name);
    let answer = Zone {
        routes: &gateway.routes(),
        board: &gateway.board,
        issuers: &gateway.config.caa,
        round_trip,
    }
    .answer(packet, room);
    if answer
        .as_ref()
        .is_none_or(|answer| answer[3] & 15 == ResponseCode::FormErr.low())
    {
        gateway.fail(None, Cause::BadRequest.with("a DNS query"));
    }
    answer
}

pub(crate) async fn serve_udp(gateway: Arc<Gateway>, socket: UdpSocket) {
    let (mut packet, spread) = (vec![0; UDP_BYTES_MAX.into()], RandomState::new());
    let (mut counters, mut since) = (vec![0_u16; COUNTERS], Instant::now());
    loop {
        let Ok((length, from)) = socket.recv_from(&mut packet).await else {
            continue;
        };
        if since.elapsed() > Duration::from_secs(1) {
            counters.fill(0);
            since = Instant::now();
        }
        let network = match from.ip() {
            IpAddr::V4(address) => u128::from(address.to_bits() >> 8),
            IpAddr::V6(address) => address.to_bits() >> 72,
        };
        let count = &mut counters[spread.hash_one(network) as usize % COUNTERS];
        let room = |taken: u16| {
            if *count >= ANSWERS_A_SECOND {
                gateway.fail(None, Cause::Limit.with("DNS queries over UDP"));
                return 0;
            }
            *count += 1;
            taken.into()
        };
        let answer = answer(&gateway, &packet[..length], room);
        gateway
            .meters
            .datagram(length, answer.as_ref().map_or(0, Vec::len));
        if let Some(answer) = answer {
            let _ = socket.send_to(&answer, from).await;
        }
    }
}

/// Serves a connection for as long as a client may take to say what it wants.
pub(crate) async fn serve_tcp(gateway: Arc<Gateway>, mut client: Client) {
    let stream = &mut client.stream;
    let serving = async {
        loop {
            let length = stream
                .read_u16()
                .await
                .ok()
                .filter(|length| *length <= UDP_BYTES_MAX)?;
            let mut packet = vec![0; length.into()];
            stream.read_exact(&mut packet).await.ok()?;
            let answer = answer(&gateway, &packet, |_| u16::MAX.into())?;
            let length = u16::try_from(answer.len()).ok()?.to_be_bytes();
            stream
                .write_all(&[&length[..], &answer].concat())
                .await
                .ok()?;
        }
    };
    let _: Option<Option<()>> = client.newcomer.greet(serving).await;
}
