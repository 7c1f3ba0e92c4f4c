//! Private memory of the larger of two gateways, idle and with many open connections.

use std::path::Path;
use std::time::Duration;

use futures::{StreamExt as _, TryStreamExt as _, stream};
use nix::sys::resource::{Resource, getrlimit};

use super::network::NEAR;
use super::proxies::Pair;
use super::server;
use crate::measure::private;

const CONNECTIONS: u64 = 10_000;
/// The number of connections that are opened at the same time.
const AT_ONCE: usize = 16;
/// A gateway gives one application at most this percentage of its open files.
const SHARE: u64 = 64;
/// Files of that share that are left for the gateway's pool of connections.
const RESERVE: u64 = 200;
/// The time without traffic before a measurement.
const QUIET_TIME: Duration = Duration::from_secs(2);

pub async fn run(node: &Path) {
    println!();
    println!("| private memory of the larger gateway | MiB | KiB for each connection |");
    println!("| --- | --- | --- |");
    let idle = larger(&Pair::gateways(node, NEAR).await).await;
    println!("| idle (goal: at most 16) | {idle:.1} | |");
    let (open_files, _) = getrlimit(Resource::RLIMIT_NOFILE).unwrap();
    for (what, is_tcp) in [
        ("kept-alive HTTP connections", false),
        ("TCP streams", true),
    ] {
        // The gateways are new, because an allocator keeps memory that was freed.
        let pair = Pair::gateways(node, NEAR).await;
        let (port, files_each) = match is_tcp {
            true => (pair.tcp, 2),
            false => (pair.http, 1),
        };
        let count = CONNECTIONS.min((open_files * SHARE / 100 - RESERVE) / files_each);
        let opening = stream::iter(0..count).map(|_| server::connect(port));
        let opening = opening.buffer_unordered(AT_ONCE);
        let mut open: Vec<_> = opening.try_collect().await.unwrap();
        let used = larger(&pair).await;
        // A second request proves that each connection was open during the measurement.
        let asking = stream::iter(&mut open).map(Ok);
        let asking = asking.try_for_each_concurrent(AT_ONCE, server::ask);
        asking.await.unwrap();
        let each = (used - idle) * 1024.0 / count as f64;
        let limit = match count < CONNECTIONS {
            true => format!(", as many as fit in {open_files} open files"),
            false => String::new(),
        };
        println!(
            "| {count} {what}{limit} (goal: at most 256 with {CONNECTIONS}) | {used:.1} | {each:.1} |"
        );
    }
}

async fn larger(pair: &Pair) -> f64 {
    tokio::time::sleep(QUIET_TIME).await;
    pair.pids().map(private).fold(0.0, f64::max)
}
