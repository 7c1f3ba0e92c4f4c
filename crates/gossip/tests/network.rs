//! Tests with real swarms on loopback.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on stops")]

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use async_trait::async_trait;
use ed25519_dalek::{Signer, SigningKey};
use krake_gossip::{Handler, Network, NetworkConfig, NetworkError, Peer};
use krake_model::ids::{FederationId, NodeId};
use krake_model::report::{SignedReport, SiteReport};
use krake_model::time::Timestamp;
use parking_lot::Mutex;
use tokio::io::AsyncReadExt as _;
use tokio::net::{TcpListener, TcpSocket, TcpStream, UdpSocket};
use tokio::sync::watch;

const LIMIT: Duration = Duration::from_secs(20);
const FEDERATION: FederationId = FederationId::from_bytes([3; 32]);

#[derive(Default)]
struct Recorder {
    frames: Mutex<Vec<(NodeId, Vec<u8>)>>,
}

#[async_trait]
impl Handler for Recorder {
    fn frame(&self, from: NodeId, bytes: &[u8]) {
        self.frames.lock().push((from, bytes.to_vec()));
    }

    async fn call(&self, _from: NodeId, bytes: &[u8]) -> Result<Vec<u8>, String> {
        if bytes == b"no" {
            return Err("not today".to_owned());
        }
        Ok([b"echo ", bytes].concat())
    }

    async fn join(&self, from: NodeId, bytes: &[u8]) -> Result<Vec<u8>, String> {
        Ok([from.to_string().as_bytes(), b" ", bytes].concat())
    }
}

struct Member {
    key: SigningKey,
    network: Network,
    recorder: Arc<Recorder>,
    peer: Peer,
}

async fn start(number: u8) -> Member {
    start_at(number, "127.0.0.1:0").await
}

/// A free address below the ephemeral ports, so that no other test gets it while it is closed.
fn reserved_address() -> String {
    let ports = 10_000 + std::process::id() % 5_000..16_000;
    let mut addresses = ports.map(|port| format!("127.0.0.1:{port}"));
    addresses.find(|address| is_free(address)).unwrap()
}

fn is_free(address: &str) -> bool {
    std::net::TcpListener::bind(address).is_ok() && std::net::UdpSocket::bind(address).is_ok()
}

async fn start_at(number: u8, listen: &str) -> Member {
    let key = SigningKey::from_bytes(&[number; 32]);
    let recorder = Arc::<Recorder>::default();
    let network = Network::start(
        NetworkConfig {
            secret_key: key.to_bytes(),
            federation: FEDERATION,
            listen: vec![listen.parse().unwrap()],
            connections_max: 100,
        },
        Arc::clone(&recorder) as Arc<dyn Handler>,
    )
    .await
    .unwrap();
    let peer = Peer {
        node: network.own(),
        addresses: network
            .listening()
            .await
            .iter()
            .map(ToString::to_string)
            .collect(),
    };
    Member {
        key,
        network,
        recorder,
        peer,
    }
}

async fn started(count: u8) -> Vec<Member> {
    let mut members = Vec::new();
    for number in 1..=count {
        members.push(start(number).await);
    }
    members
}

/// Sends requests until one is answered.
async fn answers(asker: &Member, asked: &Member, limit: Duration) {
    let start = Instant::now();
    while let Err(error) = asker.network.call(asked.peer.node, b"there?", LIMIT).await {
        assert!(start.elapsed() < limit, "{error}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

async fn admit(members: &[&Member]) {
    let peers: Vec<Peer> = members.iter().map(|member| member.peer.clone()).collect();
    for member in members {
        member.network.set_members(peers.clone()).await;
    }
    // A connection that was made before the other side had admitted this member is replaced. One
    // that carried an answer stays.
    for asker in members {
        for asked in members {
            if asker.peer.node == asked.peer.node {
                continue;
            }
            answers(asker, asked, LIMIT).await;
        }
    }
}

fn report(member: &Member, sequence: u64) -> SignedReport {
    let report = SiteReport {
        node: member.peer.node,
        boot: 1,
        sequence,
        observed_at: Timestamp::from_millis(0),
        metrics: BTreeMap::from([("pue".to_owned(), 1.1)]),
        backends: BTreeMap::new(),
        rtts_micros: BTreeMap::new(),
        unreachable: BTreeMap::new(),
        version: "test".to_owned(),
        read_only: false,
        rooms: BTreeMap::new(),
        prices: BTreeMap::new(),
        readings: BTreeMap::new(),
        silences: BTreeMap::new(),
        forecasts: BTreeMap::new(),
    };
    SignedReport::sign(&report, &FEDERATION, |bytes| {
        member.key.sign(bytes).to_bytes()
    })
    .unwrap()
}

async fn has_report(member: &Member, of: &Member, sequence: u64) {
    let mut view = member.network.view();
    let there = view.wait_for(|view| {
        view.get(&of.peer.node)
            .is_some_and(|seen| seen.report.sequence >= sequence)
    });
    tokio::time::timeout(LIMIT, there).await.unwrap().unwrap();
}

async fn until(what: &str, mut holds: impl FnMut() -> bool) {
    let start = Instant::now();
    while !holds() {
        if start.elapsed() > LIMIT {
            panic!("still not: {what}");
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_exchange_frames_calls_and_reports() {
    let members = started(3).await;
    admit(&members.iter().collect::<Vec<_>>()).await;
    let [a, b, c] = &members[..] else {
        panic!("three")
    };
    for number in 0..100 {
        assert!(a.network.send_frame(b.peer.node, vec![number]));
    }
    until("all frames are there", || {
        b.recorder.frames.lock().len() == 100
    })
    .await;
    let mut frames = b.recorder.frames.lock().clone();
    assert!(frames.iter().all(|(from, _)| *from == a.peer.node));
    // Frames may overtake each other when they switch to or from a direct connection.
    frames.sort_unstable();
    assert!(
        frames
            .into_iter()
            .map(|(_, frame)| frame)
            .eq((0..100).map(|number| vec![number]))
    );

    let answer = a.network.call(c.peer.node, b"hello", LIMIT).await.unwrap();
    assert_eq!(answer, b"echo hello");
    let refused = a.network.call(c.peer.node, b"no", LIMIT).await.unwrap_err();
    assert!(refused.to_string().contains("not today"), "{refused}");

    for sequence in 1..4 {
        a.network.publish(report(a, sequence)).await;
        has_report(b, a, sequence).await;
        has_report(c, a, sequence).await;
    }
}

fn connections(member: &Member) -> (u64, u64) {
    let traffic = member.network.traffic();
    let count = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
    (
        count(&traffic.connections),
        count(&traffic.quic_connections),
    )
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn on_one_link_connections_are_over_tcp() {
    let members = started(3).await;
    admit(&members.iter().collect::<Vec<_>>()).await;
    for member in &members {
        let (all, quic) = connections(member);
        assert!(all >= 2 && quic == 0, "{quic} of {all} over QUIC");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_dial_over_tcp_does_not_need_the_port_of_its_listener() {
    let (a, b) = (start(1).await, start(2).await);
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    dials_at(&a, &b, listener.local_addr().unwrap()).await;
    let accepted = tokio::time::timeout(LIMIT, listener.accept()).await;
    let (_, from) = accepted.unwrap().unwrap();
    assert_ne!(from.to_string(), a.peer.addresses[0]);
}

/// Longer than QUIC waits for the member, and than its retries take.
const AWAY: Duration = Duration::from_secs(6);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_that_returns_on_one_link_is_connected_over_tcp_again() {
    for away in [1, 2] {
        let address = reserved_address();
        let (stays, leaves) = (start(3 - away).await, start_at(away, &address).await);
        admit(&[&stays, &leaves]).await;
        drop(leaves);
        tokio::time::sleep(AWAY).await;
        // QUIC keeps its socket until its last connection has drained.
        until("the port is free again", || is_free(&address)).await;
        let back = start_at(away, &address).await;
        admit(&[&stays, &back]).await;
        for member in [&stays, &back] {
            let (all, quic) = connections(member);
            assert!(all >= 1 && quic == 0, "{quic} of {all} over QUIC");
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_that_is_dialled_by_mistake_keeps_its_connection() {
    let members = started(2).await;
    let [dialler, there] = &members[..] else {
        panic!("two")
    };
    admit(&[dialler, there]).await;
    // Longer than two crossing dials can take.
    tokio::time::sleep(AWAY).await;
    let (made, _) = connections(dialler);
    let (seen, _) = connections(there);
    let lost = Peer {
        node: NodeId::from_bytes(SigningKey::from_bytes(&[3; 32]).verifying_key().to_bytes()),
        // Over TCP, the connection ends before the other side counts it as one.
        addresses: vec![
            relay(there.peer.addresses[0].parse().unwrap())
                .await
                .to_string(),
        ],
    };
    let known = vec![dialler.peer.clone(), there.peer.clone(), lost];
    dialler.network.set_members(known).await;
    let start = Instant::now();
    while connections(there).0 == seen {
        // QUIC is tried every 20 s.
        assert!(
            start.elapsed() < 2 * LIMIT,
            "nobody looked for the lost one"
        );
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    // Time to close the wrong connection and to make another one.
    tokio::time::sleep(Duration::from_secs(2)).await;
    assert_eq!(connections(dialler).0, made);
}

/// Makes two nodes members of each other. Only `dialler` dials, at the address `at` instead of the
/// other's own.
async fn dials_at(dialler: &Member, other: &Member, at: SocketAddr) {
    let known = |member: &Member, addresses| Peer {
        node: member.peer.node,
        addresses,
    };
    let seen = vec![known(dialler, Vec::new()), other.peer.clone()];
    other.network.set_members(seen).await;
    let seen = vec![dialler.peer.clone(), known(other, vec![at.to_string()])];
    dialler.network.set_members(seen).await;
}

/// Forwards datagrams to `to`, and its answers to the address that sent last.
async fn relay(to: SocketAddr) -> SocketAddr {
    let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    let address = socket.local_addr().unwrap();
    tokio::spawn(async move {
        let (mut sender, mut datagram) = (None, vec![0; 65_536]);
        while let Ok((length, from)) = socket.recv_from(&mut datagram).await {
            if from != to {
                sender = Some(from);
            }
            let next = if from == to { sender } else { Some(to) };
            if let Some(next) = next {
                let _ = socket.send_to(&datagram[..length], next).await;
            }
        }
    });
    address
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn quic_is_used_where_tcp_is_refused() {
    let members = started(2).await;
    let (a, b) = (&members[0], &members[1]);
    let at = relay(b.peer.addresses[0].parse().unwrap()).await;
    dials_at(a, b, at).await;
    // QUIC is tried every 20 s.
    answers(a, b, 2 * LIMIT).await;
    let (all, quic) = connections(a);
    assert!(all >= 1 && quic == all, "{quic} of {all} over QUIC");
    for (from, to) in [(a, b), (b, a)] {
        // More than the relay accepts at once. What it drops is sent again.
        let frames: Vec<Vec<u8>> = (0..20).map(|number| vec![number; 100_000]).collect();
        for frame in &frames {
            assert!(from.network.send_frame(to.peer.node, frame.clone()));
        }
        until("all frames are there", || {
            to.recorder.frames.lock().len() == frames.len()
        })
        .await;
        let arrived = to.recorder.frames.lock().clone();
        assert!(arrived.into_iter().map(|(_, frame)| frame).eq(frames));
        from.network.publish(report(from, 1)).await;
        has_report(to, from, 1).await;
    }
}

/// What the relay does with a connection.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Way {
    Open,
    /// Keeps it open but forwards nothing, as after a power cut.
    Still,
    Closed,
}

/// Forwards connections to a member.
struct Relay {
    at: SocketAddr,
    /// The connections in the order in which they were made.
    connections: Arc<Mutex<Vec<watch::Sender<Way>>>>,
}

impl Relay {
    async fn to(member: &Member) -> Self {
        let to: SocketAddr = member.peer.addresses[0].parse().unwrap();
        // A small receive buffer, so that the buffers of the sender fill up soon.
        let socket = TcpSocket::new_v4().unwrap();
        socket.set_recv_buffer_size(64 * 1024).unwrap();
        socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
        let listener = socket.listen(16).unwrap();
        let relay = Self {
            at: listener.local_addr().unwrap(),
            connections: Arc::default(),
        };
        let connections = Arc::clone(&relay.connections);
        tokio::spawn(async move {
            while let Ok((mut near, _)) = listener.accept().await {
                let (sender, mut way) = watch::channel(Way::Open);
                connections.lock().push(sender);
                tokio::spawn(async move {
                    let mut far = TcpStream::connect(to).await.unwrap();
                    tokio::select! {
                        biased;
                        _ = way.wait_for(|way| *way != Way::Open) => {}
                        _ = tokio::io::copy_bidirectional(&mut near, &mut far) => {}
                    }
                    let _ = way.wait_for(|way| *way != Way::Still).await;
                });
            }
        });
        relay
    }

    fn set(
        &self,
        connections: impl std::slice::SliceIndex<[watch::Sender<Way>], Output = [watch::Sender<Way>]>,
        way: Way,
    ) {
        for connection in &self.connections.lock()[connections] {
            connection.send_replace(way);
        }
    }
}

/// Few enough to use the stream instead of a direct connection.
const FRAMES: usize = 31;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_connection_that_died_with_frames_in_it_is_replaced() {
    let members = started(2).await;
    let (a, b) = (&members[0], &members[1]);
    let relay = Relay::to(b).await;
    dials_at(a, b, relay.at).await;
    let mut connected = a.network.connected();
    let there = connected.wait_for(|set| set.contains(&b.peer.node));
    tokio::time::timeout(LIMIT, there).await.unwrap().unwrap();
    a.network.call(b.peer.node, b"there?", LIMIT).await.unwrap();
    // Lets the window of the stream grow beyond the buffers of the system.
    for _ in 0..FRAMES {
        until("there is room for another one", || {
            a.network.send_frame(b.peer.node, vec![0; 4_000_000])
        })
        .await;
    }
    until("some of them are there", || {
        b.recorder.frames.lock().len() > FRAMES / 5
    })
    .await;
    relay.set(.., Way::Still);
    assert!(b.recorder.frames.lock().len() < FRAMES);
    assert_eq!(direct_connections(a), 0);
    let (before, _) = connections(a);
    until("it is dialled again", || connections(a).0 > before).await;
    answers(a, b, LIMIT).await;
}

fn direct_connections(member: &Member) -> u64 {
    let traffic = member.network.traffic();
    traffic.direct_connections.load(Ordering::Relaxed)
}

/// Sends frames until another direct connection exists. Returns their number.
async fn connects_directly(from: &Member, to: &Member) -> usize {
    let (before, mut sent) = (direct_connections(from), 0);
    until("frames go directly", || {
        for _ in 0..10 {
            sent += usize::from(from.network.send_frame(to.peer.node, vec![0]));
        }
        direct_connections(from) > before
    })
    .await;
    sent
}

/// The same, and waits until all frames have arrived.
async fn frames_go_directly(from: &Member, to: &Member) {
    let arrived = to.recorder.frames.lock().len();
    let sent = connects_directly(from, to).await;
    until("the first ones are there", || {
        to.recorder.frames.lock().len() >= arrived + sent
    })
    .await;
}

/// After a cut, the first frames may be written to the old connection, and are then lost. So this
/// waits only for a later one, which consists of `mark`.
async fn frames_go_directly_again(from: &Member, to: &Member, mark: u8) {
    connects_directly(from, to).await;
    until("a later frame is there", || {
        from.network.send_frame(to.peer.node, vec![mark]);
        (to.recorder.frames.lock().iter()).any(|(_, frame)| *frame == [mark])
    })
    .await;
}

/// Two connected members. The first one reaches the second through a relay.
async fn neighbours() -> ([Member; 2], Relay) {
    let (a, b) = (start(1).await, start(2).await);
    let relay = Relay::to(&b).await;
    dials_at(&a, &b, relay.at).await;
    answers(&a, &b, LIMIT).await;
    ([a, b], relay)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn frames_on_one_link_have_a_connection_of_their_own() {
    let ([a, b], relay) = neighbours().await;
    frames_go_directly(&a, &b).await;
    // The first connection is the swarm's. Only requests are delayed by it.
    let swarm = 0..1;
    relay.set(swarm.clone(), Way::Still);
    b.recorder.frames.lock().clear();
    let sizes = [1, 1_000, 50_000, 1];
    let frames: Vec<Vec<u8>> = (0..100_u8)
        .map(|number| vec![number; sizes[usize::from(number) % sizes.len()]])
        .chain([vec![100; 500_000], vec![101]])
        .collect();
    for frame in &frames {
        assert!(a.network.send_frame(b.peer.node, frame.clone()));
    }
    until("all frames are there", || {
        b.recorder.frames.lock().len() == frames.len()
    })
    .await;
    let arrived = b.recorder.frames.lock().clone();
    assert!(arrived.iter().all(|(from, _)| *from == a.peer.node));
    assert!(arrived.into_iter().map(|(_, frame)| frame).eq(frames));
    // The direct connection ends together with the swarm's.
    let direct = relay.connections.lock().len();
    until("the swarm dials again", || {
        relay.connections.lock().len() > direct
    })
    .await;
    frames_go_directly_again(&a, &b, u8::MAX).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_a_connection_of_their_own_frames_take_a_stream() {
    let ([a, b], relay) = neighbours().await;
    frames_go_directly(&a, &b).await;
    let (before, _) = connections(&a);
    let mut ways = vec![Way::Closed];
    // Other systems keep trying for many minutes.
    if cfg!(any(target_os = "linux", target_os = "android")) {
        ways.push(Way::Still);
    }
    for (way, mark) in ways.into_iter().zip(1..) {
        let (direct, count) = (direct_connections(&a), relay.connections.lock().len());
        relay.set(count - 1..count, way);
        // Large enough to fill the relay soon, and many enough for a direct connection.
        let frame = vec![mark; 50_000];
        until(
            "a frame takes the stream, and there is another connection",
            || {
                for _ in 0..5 {
                    a.network.send_frame(b.peer.node, frame.clone());
                }
                let arrived = b.recorder.frames.lock().iter().any(|(_, f)| *f == frame);
                arrived && direct_connections(&a) > direct
            },
        )
        .await;
    }
    assert_eq!(
        connections(&a).0,
        before,
        "the swarm's connection has stayed"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn simultaneous_requests_are_all_answered() {
    let members = started(2).await;
    let (a, b) = (&members[0], &members[1]);
    admit(&[a, b]).await;
    let calls = (0..500_u32).map(|number| async move {
        let question = number.to_be_bytes();
        let answer = a.network.call(b.peer.node, &question, LIMIT).await.unwrap();
        assert_eq!(answer, [b"echo ", &question[..]].concat());
    });
    futures::future::join_all(calls).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_late_joiner_has_all_reports_after_one_exchange() {
    let members = started(3).await;
    let [a, b, late] = &members[..] else {
        panic!("three")
    };
    admit(&[a, b]).await;
    a.network.publish(report(a, 7)).await;
    has_report(b, a, 7).await;
    admit(&[a, b, late]).await;
    has_report(late, a, 7).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_outsider_can_ask_to_join_and_nothing_else() {
    let members = started(3).await;
    let [a, b, outsider] = &members[..] else {
        panic!("three")
    };
    admit(&[a, b]).await;
    let answer = outsider
        .network
        .join(a.peer.node, &a.peer.addresses, b"please", LIMIT)
        .await
        .unwrap();
    assert_eq!(
        String::from_utf8(answer).unwrap(),
        format!("{} please", outsider.peer.node)
    );
    // This node believes that it is a member. The others disagree.
    let peers = members.iter().map(|member| member.peer.clone()).collect();
    outsider.network.set_members(peers).await;
    a.network.publish(report(a, 1)).await;
    has_report(b, a, 1).await;
    let short = Duration::from_millis(500);
    assert!(
        outsider
            .network
            .call(a.peer.node, b"hi", short)
            .await
            .is_err()
    );
    assert!(outsider.network.view().borrow().is_empty());
    outsider.network.send_frame(a.peer.node, vec![1]);
    assert!(a.network.call(b.peer.node, b"hi", LIMIT).await.is_ok());
    assert!(a.recorder.frames.lock().is_empty());
}

/// Only on Linux does a machine have several loopback addresses without setup.
#[cfg(target_os = "linux")]
/// The other member keeps asking whether it is admitted, over a connection that was made before it
/// was.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_that_dialled_before_it_was_known_is_connected_as_one() {
    let members = started(2).await;
    let [began, waits] = &members[..] else {
        panic!("two")
    };
    let peers = vec![began.peer.clone(), waits.peer.clone()];
    waits.network.set_members(peers.clone()).await;
    let (network, to) = (waits.network.clone(), began.peer.clone());
    let asks = tokio::spawn(async move {
        loop {
            let _ = network.join(to.node, &to.addresses, b"am I?", LIMIT).await;
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    });
    until("it has asked", || connections(began).0 > 0).await;
    began.network.set_members(peers).await;
    answers(waits, began, LIMIT).await;
    answers(began, waits, LIMIT).await;
    asks.abort();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn strangers_that_keep_dialling_do_not_keep_members_out() {
    const STRANGERS: usize = 100;
    let (a, b) = (start(1).await, start(2).await);
    let at = a.peer.addresses[0].parse().unwrap();
    dials_at(&b, &a, at).await;
    answers(&b, &a, LIMIT).await;
    let refused = Arc::<AtomicU64>::default();
    for _ in 0..STRANGERS {
        let refused = Arc::clone(&refused);
        tokio::spawn(async move {
            loop {
                let socket = TcpSocket::new_v4().unwrap();
                socket.bind("127.0.0.2:0".parse().unwrap()).unwrap();
                if let Ok(mut stream) = socket.connect(at).await {
                    let _ = stream.read(&mut [0]).await;
                    refused.fetch_add(1, Ordering::Relaxed);
                }
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        });
    }
    until("they have all places that there are for them", || {
        refused.load(Ordering::Relaxed) > 0
    })
    .await;
    let mut connected = a.network.connected();
    a.network.block(&BTreeSet::from([b.peer.node])).await;
    let cut = connected.wait_for(BTreeSet::is_empty);
    tokio::time::timeout(LIMIT, cut).await.unwrap().unwrap();
    a.network.block(&BTreeSet::new()).await;
    answers(&b, &a, LIMIT).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_member_that_does_not_run_yet_isolates_no_other() {
    let (founder, late) = (start(1).await, start(2).await);
    let counted = || founder.network.opinions().members.len();
    let alone = vec![founder.peer.clone()];
    founder.network.set_members(alone.clone()).await;
    let newcomer = Peer {
        node: late.peer.node,
        addresses: Vec::new(),
    };
    let both = [alone, vec![newcomer]].concat();
    founder.network.set_members(both).await;
    assert_eq!(counted(), 1);
    let is_known = || founder.network.has_heard(&late.peer.node);
    assert!(!is_known() && founder.network.has_heard(&founder.peer.node));
    admit(&[&founder, &late]).await;
    until("it counts when it was heard", || counted() == 2).await;
    assert!(is_known());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_partition_is_noticed_and_heals() {
    let members = started(3).await;
    let all: Vec<&Member> = members.iter().collect();
    admit(&all).await;
    let [a, b, c] = &members[..] else {
        panic!("three")
    };
    c.network
        .block(&BTreeSet::from([a.peer.node, b.peer.node]))
        .await;
    for member in [a, b] {
        let node = c.peer.node;
        until("the silence shows", || {
            member.network.unheard().contains_key(&node)
        })
        .await;
        assert_eq!(member.network.unheard().len(), 1);
    }
    c.network.block(&BTreeSet::new()).await;
    let mut connected = c.network.connected();
    let healed = connected.wait_for(|set| set.len() == 2);
    tokio::time::timeout(LIMIT, healed).await.unwrap().unwrap();
    until("it is heard again", || a.network.unheard().is_empty()).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn readers_of_a_closed_connection_end() {
    let members = started(2).await;
    let (a, b) = (&members[0], &members[1]);
    admit(&[a, b]).await;
    // Each task that reads from a peer holds a reference.
    let readers = || Arc::strong_count(&b.recorder);
    let before = readers();
    let mut connected = b.network.connected();
    for round in 1..=3 {
        frames_go_directly_again(a, b, round).await;
        b.network.block(&BTreeSet::from([a.peer.node])).await;
        let cut = connected.wait_for(BTreeSet::is_empty);
        tokio::time::timeout(LIMIT, cut).await.unwrap().unwrap();
        b.network.block(&BTreeSet::new()).await;
        admit(&[a, b]).await;
    }
    until("old readers are gone", || readers() <= before).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_port_in_use_is_a_clear_error() {
    let taken = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = taken.local_addr().unwrap();
    let error = Network::start(
        NetworkConfig {
            secret_key: [9; 32],
            federation: FEDERATION,
            listen: vec![address],
            connections_max: 10,
        },
        Arc::<Recorder>::default(),
    )
    .await
    .unwrap_err();
    assert!(matches!(error, NetworkError::Listen { .. }));
    let text = error.to_string();
    for word in [&address.to_string(), "in use", "peers.listen"] {
        assert!(text.contains(word), "`{word}` is not in: {text}");
    }
}

#[tokio::test]
async fn members_are_dialled_and_joined_by_their_names() {
    let mut members = started(3).await;
    for member in &mut members {
        let address = &mut member.peer.addresses[0];
        *address = address.replace("127.0.0.1", "localhost");
    }
    let [first, second, new] = &members[..] else {
        panic!("three members")
    };
    admit(&[first, second]).await;
    answers(first, second, LIMIT).await;
    let (node, addresses) = (first.peer.node, &first.peer.addresses);
    let wrong = new
        .network
        .join(node, &["localhost".to_owned()], b"", LIMIT)
        .await;
    assert!(wrong.unwrap_err().to_string().contains("localhost"));
    new.network.join(node, addresses, b"", LIMIT).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_that_only_dial_out_talk_through_any_other_member() {
    let mut members = started(4).await;
    let addresses = members[..2]
        .iter_mut()
        .map(|one| std::mem::take(&mut one.peer.addresses));
    let addresses: Vec<_> = addresses.collect();
    admit(&members.iter().collect::<Vec<_>>()).await;
    let [a, b, relays @ ..] = &members[..] else {
        panic!("four")
    };
    until("both know that they are relayed", || {
        a.network.relayed() == BTreeSet::from([b.peer.node]) && b.network.relayed().len() == 1
    })
    .await;
    // The library would end a circuit after 128 KiB.
    let large = vec![7; 1 << 20];
    assert!(
        a.network
            .call(b.peer.node, &large, LIMIT)
            .await
            .unwrap()
            .ends_with(&large)
    );

    for (lost, back) in [(&relays[0], &relays[1]), (&relays[1], &relays[0])] {
        back.network.block(&BTreeSet::new()).await;
        answers(a, back, LIMIT).await;
        answers(b, back, LIMIT).await;
        lost.network
            .block(&BTreeSet::from([a.peer.node, b.peer.node]))
            .await;
        until("the relay is gone", || {
            lost.network.connected().borrow().len() == 1
        })
        .await;
        answers(b, a, LIMIT).await;
    }

    // The router of one of them now forwards its port.
    let mut peers: Vec<Peer> = members.iter().map(|one| one.peer.clone()).collect();
    peers[1].addresses.clone_from(&addresses[1]);
    a.network.set_members(peers).await;
    let is_direct = async {
        while a.network.relayed().contains(&b.peer.node) {
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    };
    tokio::time::timeout(LIMIT * 3, is_direct).await.unwrap();
    answers(b, a, LIMIT).await;
}
