//! Gateways with real sockets, and routes that the tests write.

mod calls;
mod https;
mod restarts;
mod several;
mod web;
mod zone;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use krake_model::served::ServedState;
use krake_model::traffic::Protocol;
use krake_traffic::routes::{Destination, Local, Routes, Way};
use socket2::{Domain, Socket, Type};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpStream};

use crate::Gateway;
use crate::config::Config;

const LIMIT: Duration = Duration::from_secs(30);
const SHOP: &str = "default/shop/shop:80";

async fn until(what: &str, holds: impl Fn() -> bool) {
    let waiting = async {
        while !holds() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(LIMIT, waiting).await.expect(what);
}

async fn head(stream: &mut TcpStream) -> Option<String> {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        head.push(stream.read_u8().await.ok()?);
    }
    String::from_utf8(head).ok()
}

/// A server that sends back what it gets. To HTTP it answers with its name and the request, or
/// with an upgrade.
async fn pod(name: &'static str) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let serve = move |mut stream: TcpStream| async move {
        let mut first = [0];
        while stream.peek(&mut first).await.ok()? == 1 && first == *b"G" {
            let request = head(&mut stream).await?;
            if request.contains("upgrade: websocket") {
                let answer = "HTTP/1.1 101 Switching Protocols\r\nconnection: upgrade\r\nupgrade: websocket\r\n\r\n";
                stream.write_all(answer.as_bytes()).await.ok()?;
                break;
            }
            let seen = request.trim().replace("\r\n", "|");
            let answer = format!(
                "HTTP/1.1 200 OK\r\npod: {name}\r\nseen: {seen}\r\ncontent-length: 0\r\n\r\n"
            );
            stream.write_all(answer.as_bytes()).await.ok()?;
        }
        let (mut reader, mut writer) = stream.split();
        tokio::io::copy(&mut reader, &mut writer).await.ok()
    };
    tokio::spawn(async move {
        loop {
            tokio::spawn(serve(listener.accept().await.unwrap().0));
        }
    });
    address
}

/// Three gateways, each with a pod. Only `a` can be dialed.
struct Net {
    gateways: BTreeMap<&'static str, (Arc<Gateway>, SocketAddr)>,
    directory: tempfile::TempDir,
}

impl Net {
    async fn start(open_files: usize) -> Self {
        Self::with(open_files, &serde_json::json!({})).await
    }

    /// `more` has further keys of each gateway.
    async fn with(open_files: usize, more: &serde_json::Value) -> Self {
        let mut net = Self {
            gateways: BTreeMap::new(),
            directory: tempfile::tempdir().unwrap(),
        };
        for name in ["a", "b", "c"] {
            // An address of its own, so that no other test has its ports.
            let hash = blake3::hash(net.directory.path().join(name).to_string_lossy().as_bytes());
            let ip = format!(
                "127.{}.{}.{}",
                128 | hash.as_bytes()[0],
                hash.as_bytes()[1],
                1 + hash.as_bytes()[2] % 250
            );
            let listen: Vec<String> = (name == "a")
                .then(|| format!("{ip}:17445"))
                .into_iter()
                .collect();
            let mut config = serde_json::json!({"listen": listen, "http": [format!("{ip}:17080")], "tls": [format!("{ip}:17443")],
                "tcp": format!("{ip}:17500-17500"), "pods": format!("{ip}:17600-17609")});
            (config.as_object_mut().unwrap()).extend(more.as_object().unwrap().clone());
            let config: Config = serde_json::from_value(config).unwrap();
            let gateway =
                Gateway::start(config, &net.directory.path().join(name), open_files).unwrap();
            gateway.hears_node(true);
            net.gateways.insert(name, (gateway, pod(name).await));
        }
        net.run_at("c").await;
        until("the gateways are linked", || {
            net.at("a").poll().linked.len() == 2
                && ["b", "c"]
                    .iter()
                    .all(|name| net.at(name).peers.is_linked("a"))
        })
        .await;
        net
    }

    fn at(&self, name: &str) -> &Arc<Gateway> {
        &self.gateways[name].0
    }

    fn routes(&self, own: &str, copy: &str) -> Routes {
        let gateways = self
            .gateways
            .iter()
            .map(|(name, (gateway, _))| ((*name).to_owned(), gateway.announcement.lock().clone()));
        let mut routes = Routes {
            own: own.to_owned(),
            gateways: gateways.collect(),
            ..Routes::default()
        };
        let mut local = Local::default();
        local.pods.extend([
            ([127, 0, 0, 2].into(), "default".to_owned()),
            ([127, 0, 0, 3].into(), "other".to_owned()),
        ]);
        for (app, id) in [("shop", SHOP), ("blog", "default/blog/blog:80")] {
            let (namespace, copies) = ("default".to_owned(), vec![copy.to_owned()]);
            routes.destinations.insert(
                id.to_owned(),
                Destination {
                    namespace,
                    app: app.to_owned(),
                    copies,
                    ..Destination::default()
                },
            );
            let ways = [
                (Protocol::Http, None),
                (Protocol::Tls, None),
                (Protocol::Tcp, (app == "shop").then_some(17_500)),
            ];
            routes.hosts.insert(
                format!("{app}.test"),
                ways.map(|(protocol, port)| Way::new(protocol, port, id.to_owned()))
                    .into(),
            );
            local
                .endpoints
                .extend((own == copy).then(|| (id.to_owned(), vec![self.gateways[own].1])));
        }
        routes
            .mirrored
            .insert("default/shop:80".to_owned(), SHOP.to_owned());
        Routes {
            local: Some(local),
            ..routes
        }
    }

    async fn run_at(&self, copy: &str) {
        self.run_changed(copy, |_| ()).await;
    }

    /// Like [`Self::run_at`], with a change to the routes of each gateway.
    async fn run_changed(&self, copy: &str, change: impl Fn(&mut Routes)) {
        for (name, (gateway, _)) in &self.gateways {
            let mut routes = self.routes(name, copy);
            change(&mut routes);
            gateway.take(routes).await;
        }
    }

    /// Blocks, so that no gateway can refuse the connection before it is made.
    fn connect(&self, name: &str, port: u16, from: u8) -> TcpStream {
        let socket = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
        let to = SocketAddr::new(self.at(name).config.http[0].ip(), port);
        socket
            .bind(&SocketAddr::from(([127, 0, 0, from], 0)).into())
            .unwrap();
        socket.connect(&to.into()).unwrap();
        socket.set_nonblocking(true).unwrap();
        TcpStream::from_std(socket.into()).unwrap()
    }

    async fn get(&self, name: &str, host: &str) -> String {
        ask(&mut self.connect(name, 17_080, 1), &format!("host: {host}")).await
    }
}

/// Gives the local copy of `shop` these pods.
fn set_pods(routes: &mut Routes, pods: &[SocketAddr]) {
    if let Some(known) = routes.local.as_mut().unwrap().endpoints.get_mut(SHOP) {
        *known = pods.to_vec();
    }
}

async fn ask(stream: &mut TcpStream, headers: &str) -> String {
    let _ = stream
        .write_all(format!("GET /x?y HTTP/1.1\r\n{headers}\r\n\r\n").as_bytes())
        .await;
    tokio::time::timeout(LIMIT, head(stream))
        .await
        .unwrap()
        .unwrap_or_default()
}

/// Whether bytes come back whole, also after this side has ended its half.
async fn echoes(mut stream: TcpStream, bytes: &[u8]) -> bool {
    let ((mut reader, mut writer), mut back) = (stream.split(), Vec::new());
    let send = async {
        writer.write_all(bytes).await?;
        writer.shutdown().await
    };
    let both = async { tokio::try_join!(send, reader.read_to_end(&mut back)) };
    tokio::time::timeout(LIMIT, both).await.unwrap().is_ok() && back == bytes
}

fn hello(name: &str) -> Vec<u8> {
    let builder = rustls::ClientConfig::builder_with_provider(
        rustls::crypto::aws_lc_rs::default_provider().into(),
    );
    let config = builder
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(rustls::RootCertStore::empty());
    let session = rustls::ClientConnection::new(
        config.with_no_client_auth().into(),
        name.to_owned().try_into().unwrap(),
    );
    let mut bytes = Vec::new();
    session.unwrap().write_tls(&mut bytes).unwrap();
    bytes
}

#[tokio::test]
async fn a_gateway_probes_published_pods_without_any_client() {
    let net = Net::start(1000).await;
    let open = net.gateways["c"].1;
    // The socket keeps the port, and does not listen.
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None).unwrap();
    socket.bind(&SocketAddr::new(open.ip(), 0).into()).unwrap();
    let closed = socket.local_addr().unwrap().as_socket().unwrap();
    let [refused, connected] = [
        (closed, ServedState::Refused),
        (open, ServedState::Connected),
    ];
    for found in [&[refused][..], &[refused, connected]] {
        let pods = Vec::from_iter(found.iter().map(|(pod, _)| *pod));
        net.run_changed("c", |routes| {
            routes.local.as_mut().unwrap().probed = [pods.clone()].into();
        })
        .await;
        let expected = Some(found.iter().copied().collect());
        until("the pods are probed", || {
            net.at("c").poll().probed == expected
        })
        .await;
    }
}

#[tokio::test]
async fn every_gateway_reaches_a_site_that_only_dials_out() {
    let net = Net::start(1000).await;
    let large: Vec<u8> = (0..3_000_000_u32)
        .map(|index| (index % 251) as u8)
        .collect();
    for name in ["a", "b", "c"] {
        assert!(
            net.get(name, "Shop.test.:8080").await.contains("pod: c"),
            "{name}"
        );
        assert!(echoes(net.connect(name, 17_500, 1), &large).await, "{name}");
        assert!(
            echoes(net.connect(name, 17_443, 1), &hello("shop.test")).await,
            "{name}"
        );
        let mut socket = net.connect(name, 17_080, 1);
        let upgraded = ask(
            &mut socket,
            "host: shop.test\r\nconnection: keep-alive, Upgrade\r\nupgrade: websocket",
        )
        .await;
        assert!(
            upgraded.contains(" 101 ") && upgraded.contains("upgrade: websocket"),
            "{upgraded}"
        );
        assert!(echoes(socket, b"a frame").await, "{name}");
    }
    assert!(net.at("a").poll().traffic["tcp"].sent >= 3_000_000);
    // A gateway that passes a stream on need not know its destination.
    let hub = Routes {
        destinations: BTreeMap::new(),
        ..net.routes("a", "c")
    };
    net.at("a").take(hub).await;
    assert!(echoes(net.connect("b", 17_500, 1), b"x").await);
}

#[tokio::test]
async fn each_request_follows_a_move_and_waits_for_a_copy_while_open_streams_stay() {
    let net = Net::start(1000).await;
    let (mut client, mut open) = (net.connect("a", 17_080, 9), net.connect("a", 17_500, 1));
    open.write_u8(1).await.unwrap();
    open.read_u8().await.unwrap();
    let answer = ask(
        &mut client,
        "host: shop.test\r\nx-forwarded-for: 192.0.2.1\r\nconnection: secret\r\nsecret: 1",
    )
    .await;
    assert!(
        answer.contains("GET /x?y") && answer.contains("x-forwarded-for: 127.0.0.9"),
        "{answer}"
    );
    assert!(
        !answer.contains("192.0.2.1") && !answer.contains("secret"),
        "{answer}"
    );
    net.run_at("b").await;
    assert!(ask(&mut client, "host: shop.test").await.contains("pod: b"));
    assert!(echoes(open, b"still there").await);

    net.run_at("nowhere").await;
    let arrives = async {
        until("the request waits", || {
            net.at("b").poll().traffic["http"].open == 1
        })
        .await;
        net.run_at("a").await;
    };
    assert!(
        tokio::join!(net.get("b", "shop.test"), arrives)
            .0
            .contains("pod: a")
    );
    net.run_at("nowhere").await;
    let stream = net.connect("a", 17_500, 1);
    let (answer, echoed) = tokio::join!(net.get("a", "shop.test"), echoes(stream, b"x"));
    assert!(answer.contains(" 503 ") && !echoed, "{answer}");
}

#[tokio::test]
async fn a_gateway_without_its_node_restarts_with_its_routes_and_finds_what_has_moved() {
    let mut net = Net::start(1000).await;
    let (config, ports) = (net.at("b").config.clone(), net.at("b").poll().ports);
    net.at("b").stop().await;
    until("its ports are free", || {
        std::net::TcpListener::bind(config.http[0]).is_ok()
    })
    .await;
    net.gateways.get_mut("b").unwrap().0 =
        Gateway::start(config, &net.directory.path().join("b"), 1000).unwrap();
    assert_eq!(net.at("b").poll().ports, ports);
    assert!(net.get("b", "shop.test").await.contains("pod: c"));
    for name in ["a", "c"] {
        net.at(name).take(net.routes(name, "a")).await;
    }
    assert!(net.get("b", "blog.test").await.contains("pod: a"));
}

#[tokio::test]
async fn a_gateway_names_itself_at_both_public_ports() {
    use crate::identity::Answerer;
    let net = Net::start(1000).await;
    let config = &net.at("b").config;
    for at in [config.http[0], config.tls[0]] {
        assert_eq!(
            Answerer::at(at).await,
            Answerer::Gateway(Some("b".to_owned()))
        );
    }
}

#[tokio::test]
async fn a_gateway_that_stops_lets_its_streams_end() {
    let net = Net::start(1000).await;
    let mut open = net.connect("a", 17_500, 1);
    open.write_u8(1).await.unwrap();
    open.read_u8().await.unwrap();
    let late = async {
        until("it stops", || net.at("c").stop.is_cancelled()).await;
        assert!(!net.at("c").ended.is_cancelled());
        echoes(open, b"the rest").await
    };
    assert!(tokio::join!(net.at("c").stop(), late).1);
}

#[tokio::test]
async fn only_pods_of_the_namespace_reach_its_services_and_a_moving_copy_keeps_to_itself() {
    let net = Net::start(1000).await;
    assert!(echoes(net.connect("a", 17_600, 2), b"x").await);
    assert!(!echoes(net.connect("a", 17_600, 3), b"x").await);
    assert_eq!(net.at("a").poll().stranger, None);
    assert!(!echoes(net.connect("a", 17_600, 4), b"x").await);
    assert_eq!(net.at("a").poll().stranger, Some([127, 0, 0, 4].into()));

    let mut routes = net.routes("a", "c");
    let local = routes.local.as_mut().unwrap();
    local
        .endpoints
        .insert(SHOP.to_owned(), vec![net.gateways["a"].1]);
    local
        .pods
        .insert([127, 0, 0, 5].into(), "default".to_owned());
    local
        .moving
        .insert([127, 0, 0, 5].into(), "shop".to_owned());
    net.at("a").take(routes).await;
    for (from, pod) in [(2, "pod: c"), (5, "pod: a")] {
        assert!(
            ask(&mut net.connect("a", 17_600, from), "host: shop")
                .await
                .contains(pod)
        );
    }
}

#[tokio::test]
async fn bad_clients_strangers_and_removed_gateways_are_refused() {
    let net = Net::start(1000).await;
    assert!(net.get("a", "nothing.test").await.contains(" 404 "));
    for headers in [
        "accept: */*",
        "host: shop.test\r\nhost: blog.test",
        "host: blog.test@shop.test",
    ] {
        assert!(
            ask(&mut net.connect("a", 17_080, 1), headers)
                .await
                .contains(" 400 "),
            "{headers}"
        );
    }
    let endless = format!("host: shop.test\r\nx: {}", "x".repeat(200_000));
    assert!(
        !ask(&mut net.connect("a", 17_080, 1), &endless)
            .await
            .contains(" 200 ")
    );
    for first in [
        hello("192.0.2.1"),
        hello("nothing.test"),
        b"GET / HTTP/1.1\r\n\r\n".to_vec(),
    ] {
        assert!(!echoes(net.connect("a", 17_443, 1), &first).await);
    }
    assert!(!echoes(net.connect("a", 17_445, 1), &hello("shop.test")).await);

    let mut routes = net.routes("a", "a");
    routes
        .destinations
        .get_mut(SHOP)
        .unwrap()
        .excluded
        .insert("a".to_owned());
    net.at("a").take(routes).await;
    assert!(net.get("a", "shop.test").await.contains(" 404 "));

    net.run_at("a").await;
    let mut open = net.connect("b", 17_500, 1);
    open.write_u8(1).await.unwrap();
    open.read_u8().await.unwrap();
    let (mut routes, before) = (net.routes("a", "a"), net.at("a").poll().errors["forbidden"]);
    routes.gateways.remove("b");
    net.at("a").take(routes).await;
    until("it is refused", || {
        net.at("a").poll().errors["forbidden"] > before
    })
    .await;
    assert!(net.at("b").poll().linked.is_empty() && !echoes(open, b"x").await);
}

#[tokio::test]
async fn floods_of_one_application_and_of_silent_clients_leave_room_for_others() {
    let net = Net::start(100).await;
    net.run_at("a").await;
    let mut held = Vec::new();
    for port in [17_500; 50].into_iter().chain([17_080; 50]) {
        held.push(net.connect("a", port, 1));
        tokio::task::yield_now().await;
    }
    until("the limit is reached", || {
        net.at("a").poll().errors["limit"] >= 18
    })
    .await;
    assert!(net.get("a", "blog.test").await.contains("pod: a"));
    assert!(net.get("a", "shop.test").await.contains(" 503 "));
    drop(held);
    until("all are closed", || {
        net.at("a").poll().traffic["tcp"].open == 0
    })
    .await;
    assert!(net.get("a", "shop.test").await.contains("pod: a"));
}

#[tokio::test]
async fn a_new_machine_has_answered_once_it_listens() {
    let net = Net::start(1000).await;
    let machine = tokio::net::TcpSocket::new_v4().unwrap();
    machine.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let (gateway, mut routes) = (net.at("a"), net.routes("a", "a"));
    routes.local.as_mut().unwrap().checks = BTreeMap::from([
        ("early".to_owned(), net.gateways["a"].1),
        ("late".to_owned(), machine.local_addr().unwrap()),
    ]);
    gateway.take(routes).await;
    let answered = || Vec::from_iter(gateway.poll().answered.unwrap());
    until("one has answered", || answered() == ["early"]).await;
    let _listener = machine.listen(8).unwrap();
    until("both have answered", || answered() == ["early", "late"]).await;
    gateway.take(net.routes("a", "a")).await;
    until("both are forgotten", || answered().is_empty()).await;
}
