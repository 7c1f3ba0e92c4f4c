//! The DNS of the world outside: it delegates the zone to the gateways, and has two other hosts.

use std::io::{self, Read as _, Write as _};
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread::spawn;

use hickory_proto::op::{Message, MessageType, OpCode, Query, ResponseCode};
use hickory_proto::rr::rdata::{A, CNAME};
use hickory_proto::rr::{Name, RData, Record, RecordType};

use crate::{OWN, SHOP, SOON, STRAY, ZONE};

/// A resolver without a cache.
pub(crate) struct Resolver {
    gateways: Vec<SocketAddr>,
    turn: AtomicUsize,
}

fn name_of(host: &str) -> Name {
    Name::from_ascii(format!("{host}.")).unwrap()
}

fn send(stream: &mut TcpStream, message: &Message) -> io::Result<()> {
    let bytes = message.to_vec().unwrap();
    let length = u16::try_from(bytes.len()).unwrap().to_be_bytes();
    stream.write_all(&[&length[..], &bytes[..]].concat())
}

fn receive(stream: &mut TcpStream) -> Option<Message> {
    stream.set_read_timeout(Some(SOON)).ok()?;
    let mut length = [0; 2];
    stream.read_exact(&mut length).ok()?;
    let mut bytes = vec![0; usize::from(u16::from_be_bytes(length))];
    stream.read_exact(&mut bytes).ok()?;
    Message::from_vec(&bytes).ok()
}

/// Asks the DNS server of one gateway. Returns `None` if it fails, or does not serve the zone yet.
fn ask(gateway: SocketAddr, name: &Name, kind: RecordType) -> Option<(ResponseCode, Vec<Record>)> {
    let mut query = Message::new(1, MessageType::Query, OpCode::Query);
    query.add_query(Query::query(name.clone(), kind));
    let mut stream = TcpStream::connect(gateway).ok()?;
    send(&mut stream, &query).ok()?;
    let answer = receive(&mut stream)?;
    let code = answer.metadata.response_code;
    matches!(code, ResponseCode::NoError | ResponseCode::NXDomain).then_some((code, answer.answers))
}

fn addresses_in(records: &[Record]) -> Vec<Ipv4Addr> {
    let address = |record: &Record| match &record.data {
        RData::A(address) => Some(address.0),
        _ => None,
    };
    records.iter().filter_map(address).collect()
}

/// The addresses of a host in the zone, as the DNS server of one gateway has them.
pub(crate) fn addresses_at(gateway: SocketAddr, host: &str) -> Vec<Ipv4Addr> {
    let answer = ask(gateway, &name_of(host), RecordType::A);
    answer.map_or_else(Vec::new, |(_, records)| addresses_in(&records))
}

impl Resolver {
    /// Serves until the test ends: UDP for the gateways, and TCP for Pebble.
    pub(crate) fn start(address: SocketAddr, gateways: Vec<SocketAddr>) -> Arc<Self> {
        let turn = AtomicUsize::new(0);
        let resolver = Arc::new(Self { gateways, turn });
        let (own, socket) = (Arc::clone(&resolver), UdpSocket::bind(address).unwrap());
        spawn(move || own.serve_udp(&socket));
        let (own, listener) = (Arc::clone(&resolver), TcpListener::bind(address).unwrap());
        spawn(move || own.serve_tcp(&listener));
        resolver
    }

    /// The addresses of a host.
    pub(crate) fn addresses(&self, host: &str) -> Vec<Ipv4Addr> {
        addresses_in(&self.resolve(&name_of(host), RecordType::A).1)
    }

    fn serve_udp(&self, socket: &UdpSocket) {
        let mut packet = [0; 4096];
        std::thread::scope(|scope| {
            while let Ok((length, from)) = socket.recv_from(&mut packet) {
                if let Ok(query) = Message::from_vec(&packet[..length]) {
                    scope.spawn(move || {
                        let _ = socket.send_to(&self.answer(&query).to_vec().unwrap(), from);
                    });
                }
            }
        });
    }

    fn serve_tcp(&self, listener: &TcpListener) {
        std::thread::scope(|scope| {
            while let Ok((mut stream, _)) = listener.accept() {
                scope.spawn(move || {
                    while let Some(query) = receive(&mut stream) {
                        let _ = send(&mut stream, &self.answer(&query));
                    }
                });
            }
        });
    }

    fn answer(&self, query: &Message) -> Message {
        let question = &query.queries[0];
        let (code, records) = self.resolve(&question.name, question.query_type);
        let mut answer = Message::response(query.metadata.id, OpCode::Query);
        answer.metadata.response_code = code;
        answer.add_query(question.clone());
        answer.add_answers(records);
        answer
    }

    fn resolve(&self, name: &Name, kind: RecordType) -> (ResponseCode, Vec<Record>) {
        let record = |data: RData| Record::from_rdata(name.clone(), 0, data);
        if *name == name_of(OWN) {
            let (code, mut records) = self.resolve(&name_of(SHOP), kind);
            records.insert(0, record(RData::CNAME(CNAME(name_of(SHOP)))));
            (code, records)
        } else if *name == name_of(STRAY) {
            // No gateway has this as its public address.
            let address = (kind == RecordType::A).then(|| record(RData::A(A(Ipv4Addr::LOCALHOST))));
            (ResponseCode::NoError, Vec::from_iter(address))
        } else if name_of(ZONE).zone_of(name) {
            // The gateways take turns, so each one has to know the challenges of the others.
            let (first, count) = (
                self.turn.fetch_add(1, Ordering::Relaxed),
                self.gateways.len(),
            );
            let mut gateways = self.gateways.iter().cycle().skip(first % count).take(count);
            let answer = gateways.find_map(|gateway| ask(*gateway, name, kind));
            answer.unwrap_or((ResponseCode::ServFail, Vec::new()))
        } else {
            (ResponseCode::NXDomain, Vec::new())
        }
    }
}
