//! What a federation of 200 sites costs each node. Three nodes are real. They are told of the
//! other sites, whose records are in the catalog and whose reports arrive at the usual pace.

use std::time::{Duration, Instant};

use krake_model::NodeId;
use krake_testnet::client::NodeClient;
use krake_testnet::state::Directory;
use krake_tests::Testnet;
use serde_json::json;

use crate::measure::{counted, processor, resident};
use crate::rest::{application, submit};

const SITES: u64 = 200;
const REAL: u64 = 3;
const APPS: usize = 30_000;
/// The default of `krake-node init`.
const SHARDS: usize = 64;
/// The default of a node. A testnet would decide twelve times as often.
const INTERVAL: &str = "defaults.reschedule_interval=60s";
/// The number of applications after which the memory is measured first.
const FIRST: usize = 3_000;
/// It is measured again at each multiple of this number.
const STEP: usize = 10_000;
/// The applications of one namespace, which are submitted together. The best site can start two
/// such batches at once. More would go elsewhere, and move back for a long time.
const AT_ONCE: usize = 500;
/// A member of 200 gets 20 reports a second.
const REPORT_PAUSE: Duration = Duration::from_millis(50);
/// Each site's carbon intensity changes once in this time.
const MINUTE: Duration = Duration::from_secs(60);
/// Time for what follows the last change.
const SETTLES: Duration = Duration::from_secs(30);
const MISBEHAVE: &str = "/v1/testnet/misbehave";

fn node(number: u64) -> NodeId {
    NodeId::from_bytes([number as u8; 32])
}

/// Stores the made-up sites as copies of a real one.
async fn add_sites(client: &NodeClient) {
    let sites = client.post(MISBEHAVE, &json!({"list": "sites/"})).await;
    let mut site = sites.unwrap()["sites/paris"].take();
    for number in REAL..SITES {
        let name = format!("made-up-{number}");
        site["metadata"]["name"] = json!(name);
        site["spec"]["node"] = json!(node(number));
        let write = json!({"write": [null, {format!("sites/{name}"): site}]});
        client.post(MISBEHAVE, &write).await.unwrap();
    }
}

/// Reports for the made-up sites in turn. They score worse than the real ones, because they cannot
/// run anything.
async fn report(clients: Vec<NodeClient>) {
    let (start, mut pace) = (Instant::now(), tokio::time::interval(REPORT_PAUSE));
    for (sequence, number) in (1_u64..).zip((REAL..SITES).cycle()) {
        pace.tick().await;
        let own = start.elapsed() + MINUTE * number as u32 / SITES as u32;
        let carbon = 700 + (number + 7 * (own.as_secs() / MINUTE.as_secs())) % 200;
        for client in &clients {
            let imagine = json!({"imagine": [node(number), sequence, carbon]});
            client.post(MISBEHAVE, &imagine).await.unwrap();
        }
    }
}

/// Submits applications without pods, which need no room, and waits until all of them run.
async fn grow(net: &Testnet, from: usize, to: usize) {
    let without_pods = |number| {
        let mut app = application(number);
        app["spec"]["source"]["manifests"][0]["spec"]["replicas"] = json!(0);
        app
    };
    for first in (from..to).step_by(AT_ONCE) {
        let end = to.min(first + AT_ONCE);
        let apps = (first..end).map(without_pods).collect();
        let (_, took) = submit(net, &format!("team-{first}"), apps).await;
        eprintln!("{end} applications run, the last ones after {took:.1} s");
    }
    tokio::time::sleep(SETTLES).await;
}

pub async fn run(apps: Option<usize>) {
    let apps = apps.unwrap_or(APPS);
    assert!(apps > FIRST, "--apps must be above {FIRST}");
    let (sites, shards) = (format!("--sites={REAL}"), format!("--shards={SHARDS}"));
    let net = Testnet::up(&[&sites, &shards, "--set", INTERVAL]);
    let directory = Directory::new(net.directory()).unwrap();
    let client = |name: &str| NodeClient::new(name, &directory.socket(name)).unwrap();
    let clients = Vec::from_iter(net.sites().iter().map(|site| client(&site.name)));
    add_sites(&clients[0]).await;
    let reports = tokio::spawn(report(clients));
    tokio::time::sleep(REPORT_PAUSE * SITES as u32).await;
    let (http, pids) = (
        reqwest::Client::new(),
        Vec::from_iter(net.sites().iter().map(|site| site.pid)),
    );
    let bytes = async || counted(&http, &net.sites()[0], "krake_catalog_bytes").await;
    // The site that runs the applications also has their objects in memory.
    let memory = || {
        let all = Vec::from_iter(pids.iter().map(|pid| resident(*pid)));
        [f64::min, f64::max].map(|pick| all.iter().copied().reduce(pick).unwrap())
    };
    let at_rest = async |apps: usize| {
        let (before, start) = (processor(&pids), Instant::now());
        tokio::time::sleep(MINUTE).await;
        let share = (processor(&pids) - before) / start.elapsed().as_secs_f64() / REAL as f64;
        println!(
            "| a node that owns {} of {apps} applications, {SITES} sites whose metrics change each minute: % of a core (goal: 20) | {:.1} |",
            apps / REAL as usize,
            share * 100.0
        );
    };
    let empty = bytes().await.unwrap();
    // Of 200 members, none leads more than one shard.
    let shares = APPS / SHARDS * REAL as usize;
    grow(&net, 0, shares).await;
    at_rest(shares).await;

    grow(&net, shares, FIRST).await;
    let (each, first) = ((bytes().await.unwrap() - empty) / FIRST as f64, memory());
    println!(
        "| catalog bytes of a small application, {SITES} sites, KB (goal: 9) | {:.1} |",
        each / 1e3
    );

    println!(
        "| memory of the smallest and the largest node with {FIRST} of them, MiB | {:.0}, {:.0} |",
        first[0], first[1]
    );

    let mut from = FIRST;
    for to in (STEP..apps).step_by(STEP).chain([apps]) {
        grow(&net, from, to).await;
        let now = memory();
        let [least, most] = [0, 1].map(|at| (now[at] - first[at]) * 1024.0 / (to - FIRST) as f64);
        println!(
            "| the same nodes with {to} applications: MiB; KiB for each further one (goal: 20) | {:.0}, {:.0}; {least:.0}, {most:.0} |",
            now[0], now[1]
        );
        from = to;
    }
    at_rest(apps).await;
    assert!(!reports.is_finished(), "the reports have stopped");
    reports.abort();
}
