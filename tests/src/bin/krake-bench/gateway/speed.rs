//! Requests and bytes a second through gateways, in turn with HAProxy.

use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use krake_testnet::packages::output_of;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::network::{FAR, NEAR, ROUND_TRIP_MS};
use super::proxies::Pair;
use super::server::{self, CHUNK_BYTES, ENDLESS, HOST};
use crate::measure::{median, middle_half};

const TURNS: usize = 5;
const TURN_TIME: Duration = Duration::from_secs(2);
/// So many turns can show a difference of 5 %.
const TURNS_FINE: usize = 15;
/// The number of concurrent HTTP clients.
const CLIENTS: usize = 32;

pub async fn run(node: &Path) {
    println!(
        "| through two proxies, median (middle half) of {TURNS} turns | Krake | HAProxy | ratio |"
    );
    println!("| --- | --- | --- | --- |");
    let gateways = Pair::gateways(node, NEAR).await;
    // With `safe`, HAProxy makes a TLS handshake for each new client. With `always`, new clients
    // share its connections, as they do at a gateway.
    for (what, connection, reuse, goal) in [
        ("new connection each", "close", "safe", 1.0),
        ("new connection each", "close", "always", 1.0),
        ("kept alive", "keep-alive", "safe", 0.8),
    ] {
        let haproxy = Pair::haproxy(NEAR, reuse).await;
        let what = format!("requests a second, {CLIENTS} clients, {what}, `http-reuse {reuse}`");
        let measure = async |pair: &Pair| requests(pair, connection);
        compare(&what, (goal, TURNS), [&gateways, &haproxy], measure).await;
    }
    drop(gateways);
    let delayed = format!("{ROUND_TRIP_MS} ms round trip");
    for (what, between, slow_start) in [
        ("loopback", NEAR, Duration::from_millis(200)),
        (&delayed, FAR, Duration::from_millis(1500)),
    ] {
        let gateways = Pair::gateways(node, between).await;
        let haproxy = Pair::haproxy(between, "safe").await;
        let what = format!("MB/s of one stream, {what}");
        let measure = async |pair: &Pair| stream(pair, slow_start).await;
        compare(&what, (0.8, TURNS), [&gateways, &haproxy], measure).await;
    }
}

/// One proxy that ends TLS. `before` is the program of another build, for plain HTTP.
pub async fn run_https(node: &Path, before: Option<&Path>) {
    println!(
        "\n| through one proxy, median (middle half) of {TURNS_FINE} turns | Krake | other | ratio |"
    );
    println!("| --- | --- | --- | --- |");
    let gateway = Pair::gateway(node, 8180, true).await;
    let haproxy = Pair::haproxy_ending_tls(9180).await;
    let time = &*format!("--duration={}", TURN_TIME.as_secs());
    for (what, flags) in [
        // With a duration, h2load does not end while it makes new connections.
        (
            "a full handshake each",
            &["--h1", "--header=connection: close", "--requests=3000"][..],
        ),
        ("kept alive", &["--h1", time]),
        (
            "HTTP/2, 10 streams each",
            &["--max-concurrent-streams=10", time],
        ),
    ] {
        let what = format!("requests a second over TLS, {CLIENTS} clients, {what}, beside HAProxy");
        let measure = async |pair: &Pair| secure_requests(pair, flags);
        compare(&what, (1.0, TURNS_FINE), [&gateway, &haproxy], measure).await;
    }
    let Some(before) = before else { return };
    let gateway = Pair::gateway(node, 8380, false).await;
    let before = Pair::gateway(before, 8280, false).await;
    for connection in ["close", "keep-alive"] {
        let what = format!("requests a second without TLS, `{connection}`, beside the other build");
        let measure = async |pair: &Pair| requests(pair, connection);
        compare(&what, (0.95, TURNS_FINE), [&gateway, &before], measure).await;
    }
}

/// Requests a second with TLS 1.3, X25519 and AES-128. No request may fail.
fn secure_requests(pair: &Pair, flags: &[&str]) -> f64 {
    let (port, mut h2load) = (pair.http + 1, Command::new("h2load"));
    h2load
        .args(["--tls13-ciphers=TLS_AES_128_GCM_SHA256", "--groups=X25519"])
        .arg(format!("--clients={CLIENTS}"))
        .arg(format!("--connect-to={NEAR}:{port}"))
        .args(flags)
        .arg(format!("https://{HOST}:{port}/"));
    let report = output_of(&mut h2load).unwrap();
    let is_good = report.contains(" 0 failed, 0 errored") && report.contains(" 0 4xx, 0 5xx");
    assert!(is_good, "{report}");
    let rate = report.split_once(" req/s,").unwrap().0.rsplit(' ').next();
    rate.unwrap().parse().unwrap()
}

/// Prints one row. The pairs alternate in going first.
async fn compare(
    what: &str,
    (goal, turns): (f64, usize),
    pairs: [&Pair; 2],
    measure: impl AsyncFn(&Pair) -> f64,
) {
    let mut rates = [Vec::new(), Vec::new()];
    for turn in 0..turns {
        for index in [turn % 2, 1 - turn % 2] {
            rates[index].push(measure(pairs[index]).await);
        }
    }
    let [own, peer] = rates.clone().map(median);
    let ratio = own / peer;
    let [own, peer] = rates.map(|rates| middle_half(rates, 0));
    println!("| {what} (goal: at least {goal}) | {own} | {peer} | {ratio:.2} |");
}

/// Requests a second with this `Connection` header. No request may fail.
fn requests(pair: &Pair, connection: &str) -> f64 {
    let mut wrk = Command::new("wrk");
    wrk.args(["--threads=1", &format!("--connections={CLIENTS}")])
        .arg(format!("--duration={}", TURN_TIME.as_secs()))
        .arg(format!("--header=Host: {HOST}"))
        .arg(format!("--header=Connection: {connection}"))
        .arg(format!("http://{NEAR}:{}/", pair.http));
    let report = output_of(&mut wrk).unwrap();
    let has_failed = report.contains("Socket errors") || report.contains("Non-2xx");
    assert!(!has_failed, "{report}");
    let mut lines = report.lines();
    let rate = lines.find_map(|line| line.strip_prefix("Requests/sec:"));
    rate.unwrap().trim().parse().unwrap()
}

/// Megabytes a second from the server, after TCP has had `slow_start` to open its windows.
async fn stream(pair: &Pair, slow_start: Duration) -> f64 {
    let mut stream = server::connect(pair.tcp).await.unwrap();
    stream.write_all(ENDLESS).await.unwrap();
    let mut chunk = vec![0; CHUNK_BYTES];
    let mut read_for = async |time| {
        let (start, mut bytes) = (Instant::now(), 0);
        while start.elapsed() < time {
            let read = stream.read(&mut chunk).await.unwrap();
            assert!(read > 0, "the stream has ended");
            bytes += read;
        }
        bytes as f64 / start.elapsed().as_secs_f64() / 1e6
    };
    read_for(slow_start).await;
    read_for(TURN_TIME).await
}
