//! TLS that ends at the gateway, HTTP/2, and challenges.

use std::convert::Infallible;

use bytes::Bytes;
use futures::{StreamExt as _, stream};
use http::{HeaderMap, Request, Response};
use http_body::Frame;
use http_body_util::{BodyExt as _, Empty, StreamBody};
use hyper::client::conn::http2::{self, SendRequest};
use hyper_util::rt::{TokioExecutor, TokioIo};
use serde_json::json;

use super::*;
use crate::certificates::Certificates;
use crate::challenges::{Board, Challenge};

/// A certificate and its key.
fn made(names: &[&str]) -> (String, String) {
    let names = Vec::from_iter(names.iter().map(|name| (*name).to_owned()));
    let made = rcgen::generate_simple_self_signed(names).unwrap();
    (made.cert.pem(), made.signing_key.serialize_pem())
}

/// Gateways that end TLS for `shop`, while `blog` has a `tls` entry.
struct Secure {
    net: Net,
    certificate: String,
    _files: tempfile::TempDir,
}

fn secure(routes: &mut Routes) {
    let ways = routes.hosts.get_mut("shop.test").unwrap();
    ways.retain(|way| way.protocol != Protocol::Tls);
    ways[0].https = true;
}

impl Secure {
    async fn start(open_files: usize) -> Self {
        let ((certificate, key), files) = (
            made(&["shop.test", "blog.test"]),
            tempfile::tempdir().unwrap(),
        );
        let file = files.path().join("both.pem");
        std::fs::write(&file, key + &certificate).unwrap();
        let net = Net::with(open_files, &json!({"certificates": [file]})).await;
        net.run_changed("c", secure).await;
        Self {
            net,
            certificate,
            _files: files,
        }
    }

    async fn tls(&self, name: &str, protocol: &[u8]) -> tokio_rustls::client::TlsStream<TcpStream> {
        let mut config = krake_tls::trusting(self.certificate.as_bytes()).unwrap();
        config.alpn_protocols = vec![protocol.to_vec()];
        let connector = tokio_rustls::TlsConnector::from(Arc::new(config));
        let stream = self.net.connect(name, 17_443, 1);
        (connector
            .connect("shop.test".try_into().unwrap(), stream)
            .await)
            .unwrap()
    }

    async fn h2(&self, name: &str) -> SendRequest<Empty<Bytes>> {
        let stream = TokioIo::new(self.tls(name, b"h2").await);
        let (sender, driver) = http2::handshake(TokioExecutor::new(), stream)
            .await
            .unwrap();
        tokio::spawn(driver);
        sender
    }
}

fn get(url: &str) -> Request<Empty<Bytes>> {
    let request = Request::get(url).header("te", "trailers");
    let request = request.header("cookie", "a=1").header("cookie", "b=2");
    request.body(Empty::new()).unwrap()
}

/// A server of HTTP/2 whose answer is the URL, and trailers. For `/open`, it never ends.
async fn h2c_pod() -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let service = hyper::service::service_fn(async |request: Request<_>| {
        let trailers = HeaderMap::from_iter([("grpc-status".parse().unwrap(), 0.into())]);
        let frames = [
            Frame::data(Bytes::from(request.uri().to_string())),
            Frame::trailers(trailers),
        ];
        let body = match request.uri().path() {
            "/open" => stream::pending().boxed(),
            _ => stream::iter(frames.map(Ok::<_, Infallible>)).boxed(),
        };
        Ok::<_, Infallible>(Response::new(StreamBody::new(body)))
    });
    tokio::spawn(async move {
        loop {
            let stream = TokioIo::new(listener.accept().await.unwrap().0);
            let server = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
            tokio::spawn(server.serve_connection(stream, service));
        }
    });
    address
}

fn run_h2c(routes: &mut Routes, pod: SocketAddr) {
    secure(routes);
    set_pods(routes, &[pod]);
    let to = routes.destinations.get_mut(SHOP).unwrap();
    to.h2c = to.copies.iter().cloned().collect();
}

#[tokio::test]
async fn a_connection_that_is_reused_for_another_name_never_reaches_the_wrong_application() {
    let secure = Secure::start(1000).await;
    let mut sender = secure.h2("b").await;
    let answer = sender
        .send_request(get("https://shop.test/x?y"))
        .await
        .unwrap();
    let seen = answer.headers()["seen"].to_str().unwrap();
    for part in [
        "GET /x?y HTTP/1.1|",
        "|host: shop.test",
        "|cookie: a=1; b=2",
        "|x-forwarded-proto: https",
    ] {
        assert!(seen.contains(part), "{seen}");
    }
    for other in ["https://blog.test/", "https://nothing.test/"] {
        assert_eq!(sender.send_request(get(other)).await.unwrap().status(), 421);
    }
    assert_eq!(
        sender
            .send_request(get("https://shop.test/"))
            .await
            .unwrap()
            .status(),
        200
    );
    let head = Request::head("https://blog.test/")
        .body(Empty::new())
        .unwrap();
    let body = sender.send_request(head).await.unwrap().into_body();
    assert!(body.collect().await.unwrap().to_bytes().is_empty());
    assert!(echoes(secure.net.connect("b", 17_443, 1), &hello("blog.test")).await);

    let (mut stream, mut answer) = (secure.tls("a", b"http/1.1").await, String::new());
    let request = b"GET / HTTP/1.1\r\nhost: shop.test\r\nconnection: close\r\n\r\n";
    stream.write_all(request).await.unwrap();
    stream.read_to_string(&mut answer).await.unwrap();
    assert!(answer.contains("pod: c"), "{answer}");
}

#[tokio::test]
async fn pods_that_speak_http2_get_it_from_all_clients_with_trailers() {
    let (secure, pod) = (Secure::start(1000).await, h2c_pod().await);
    secure
        .net
        .run_changed("c", |routes| run_h2c(routes, pod))
        .await;
    let stream = TokioIo::new(secure.net.connect("c", 17_080, 1));
    let (plain, driver) = http2::handshake(TokioExecutor::new(), stream)
        .await
        .unwrap();
    tokio::spawn(driver);
    for mut sender in [secure.h2("a").await, secure.h2("b").await, plain] {
        for _ in 0..2 {
            let answer = sender
                .send_request(get("https://shop.test/x?y"))
                .await
                .unwrap();
            let body = answer.into_body().collect().await.unwrap();
            assert_eq!(body.trailers().unwrap()["grpc-status"], "0");
            assert_eq!(body.to_bytes(), "http://shop.test/x?y");
        }
    }
    assert!(secure.net.get("a", "shop.test").await.contains(" 200 "));
}

#[tokio::test]
async fn streams_count_for_the_share_of_their_application() {
    let (secure, pod) = (Secure::start(100).await, h2c_pod().await);
    secure
        .net
        .run_changed("a", |routes| run_h2c(routes, pod))
        .await;
    let (mut sender, mut open) = (secure.h2("a").await, Vec::new());
    for _ in 0..50 {
        open.push(
            sender
                .send_request(get("https://shop.test/open"))
                .await
                .unwrap(),
        );
    }
    let served = open.iter().filter(|one| one.status() == 200).count();
    assert_eq!((served, open[49].status().as_u16()), (31, 503));
    assert!(secure.net.get("a", "blog.test").await.contains("pod: a"));
    drop((open, sender));
    until("all have ended", || {
        secure.net.at("a").pool.clear();
        secure.net.at("a").slots.is_idle()
    })
    .await;
}

#[tokio::test]
async fn a_client_that_resets_most_of_its_streams_loses_its_connection() {
    let secure = Secure::start(1000).await;
    secure.net.run_changed("nowhere", self::secure).await;
    let (mut sender, slots) = (secure.h2("a").await, &secure.net.at("a").slots);
    let resetting = async {
        while !sender.is_closed() {
            let waiting = sender.send_request(get("https://shop.test/"));
            tokio::time::timeout(Duration::from_millis(2), waiting)
                .await
                .ok();
        }
    };
    tokio::time::timeout(LIMIT, resetting).await.unwrap();
    until("all have ended", || slots.is_idle()).await;
    let poll = secure.net.at("a").poll();
    assert_eq!(poll.causes["limit"], 1);
    assert!(poll.usage["default/shop"].requests[3] >= 200);
}

#[tokio::test]
async fn every_gateway_answers_a_challenge_and_other_tokens_go_to_the_application() {
    let net = Net::start(1000).await;
    net.run_changed("c", |routes| {
        routes.hosts.get_mut("shop.test").unwrap()[0].redirect = true
    })
    .await;
    let challenge = |answer: &str| Challenge {
        name: "shop.test".to_owned(),
        token: Some("ours".to_owned()),
        answer: answer.to_owned(),
    };
    let asked = async |token: &str| {
        let (mut stream, mut answer) = (net.connect("c", 17_080, 1), String::new());
        let request =
            format!("GET /.well-known/acme-challenge/{token} HTTP/1.0\r\nhost: shop.test\r\n\r\n");
        stream.write_all(request.as_bytes()).await.unwrap();
        stream.read_to_string(&mut answer).await.unwrap();
        answer
    };
    // `b` has no link with `c`.
    net.at("b").publish(challenge("ours.key")).await.unwrap();
    let (posted, by) = (challenge("ours.key"), "c".to_owned());
    (tokio::time::timeout(LIMIT, net.at("b").board.answered(&posted, &[&by])).await).unwrap();
    assert!(asked("ours").await.ends_with("\r\n\r\nours.key"));
    assert!(asked("theirs").await.contains("pod: c"));

    let (restarted, routes, other) = (Board::default(), net.routes("b", "c"), net.at("c"));
    restarted.post(&routes, Some(challenge("ours.new")));
    restarted.hear(&routes, other.board.news(&mut BTreeMap::new()));
    (other.board).hear(&other.routes(), restarted.news(&mut BTreeMap::new()));
    assert_eq!(
        other.board.http(&routes, "shop.test", "ours").unwrap(),
        "ours.new"
    );
}

#[test]
fn files_are_paired_by_their_keys_and_a_wrong_one_loses_nothing() {
    let (directory, all) = (tempfile::tempdir().unwrap(), Certificates::default());
    let reload = |texts: &[&str]| {
        let files =
            Vec::from_iter((0..texts.len()).map(|at| directory.path().join(format!("{at}.pem"))));
        (files.iter().zip(texts)).for_each(|(file, text)| std::fs::write(file, text).unwrap());
        all.reload(&files)
    };
    let ((wild, wild_key), (own, own_key)) = (made(&["*.a.test"]), made(&["B.test"]));
    let saved = format!("\u{feff}{}", own.replace('\n', "\r\n"));
    reload(&[&own_key, &wild, &saved, &wild_key]).unwrap();
    for (texts, why) in [
        (
            &[&*wild, &own_key][..],
            "0.pem has a certificate without its key",
        ),
        (&[&*own_key], "0.pem has only a key"),
        (&[&*own, &own_key, "no"], "2.pem has no certificate in PEM"),
    ] {
        let error = reload(texts).unwrap_err();
        assert!(error.contains(why), "{error}");
        let found =
            ["x.a.test", "b.test", "a.test", "x.y.a.test"].map(|host| all.of(host).is_some());
        assert_eq!(found, [true, true, false, false]);
    }
}
