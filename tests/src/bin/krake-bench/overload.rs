//! Whether the catalog keeps its leaders on a starved machine, and on a link that a stream fills.

use std::io::Read as _;
use std::net::TcpStream;
use std::process::Command;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use krake_testnet::packages::{debian, output_of};
use krake_testnet::progress::Progress;
use krake_testnet::state::Directory;
use krake_tests::lab::Running;
use krake_tests::{Testnet, succeeded};
use serde_json::{Value, json};

use crate::gateway::network::run_inside;
use crate::measure::spread;
use crate::users::{kubectl, with_endless_pod};
use crate::{application, applications, apply, client};

/// How long each load lasts: several times the lease of an exclusive application.
const TIME: Duration = Duration::from_secs(60);
/// Busy processes for each core, and whether each has a session of its own. Linux then gives each
/// of them as much processor time as the whole testnet.
const BUSY: [(usize, bool); 3] = [(45, false), (10, true), (20, true)];
/// A new federation has spread its leaders when none has changed for this long.
const BALANCED_AFTER: Duration = Duration::from_secs(8);
/// Applications that must neither move nor stop. Every second one is exclusive.
const APPS: usize = 16;
const WRITE_PAUSE: Duration = Duration::from_millis(200);

pub async fn run() {
    let cores = std::thread::available_parallelism().unwrap().get();
    for (each, is_apart) in BUSY {
        // It ends by itself if this program is killed.
        let busy = |_| {
            let mut busy = Command::new(if is_apart { "setsid" } else { "env" });
            busy.args(["timeout", &TIME.as_secs().to_string()]);
            let busy = busy.args(["sh", "-c", "while :; do :; done"]);
            busy.spawn().unwrap()
        };
        let load = || {
            let all = Vec::from_iter((0..cores * each).map(busy));
            std::thread::spawn(|| all.into_iter().for_each(|mut one| drop(one.wait())))
        };
        let apart = if is_apart {
            ", each in its own session"
        } else {
            ""
        };
        let label = format!("{each} busy processes for each core{apart}");
        endure(&Testnet::up(&["--sites", "5"]), &label, load).await;
    }
    // The namespace cannot download the programs of real clusters.
    krake_tests::kubectl();
    drop(Testnet::up(&["--kube", "real", "--sites", "1"]));
    let tools = debian("iproute2", &["iproute2"], &Progress::default()).unwrap();
    run_inside(&tools, "600s", &["full-link".into()]);
}

/// All nodes share one link of 10 Mbit/s with a queue of 200 ms, and a forwarded port fills it.
pub async fn in_namespace() {
    let run = |line: &str| {
        let mut words = line.split(' ');
        output_of(Command::new(words.next().unwrap()).args(words)).unwrap()
    };
    assert!(
        run("ip -oneline link show up").trim().is_empty(),
        "this network is in use: run `krake-bench overload`, which creates its own"
    );
    run("ip link set lo up mtu 1500");
    let (net, [pod, _]) = with_endless_pod();
    run("tc qdisc add dev lo root handle 1: htb");
    run("tc class add dev lo parent 1: classid 1:1 htb rate 10mbit");
    run("tc qdisc add dev lo parent 1:1 bfifo limit 250000");
    let state = Directory::new(net.directory()).unwrap().require().unwrap();
    for port in state.sites.iter().map(|site| site.peer_port) {
        for end in ["sport", "dport"] {
            run(&format!(
                "tc filter add dev lo parent 1: protocol ip u32 match ip {end} {port} 0xffff flowid 1:1"
            ));
        }
    }
    let line = format!("port-forward {pod} :80");
    let forward = Running::start(&mut kubectl(&net.sites()[1].api_kubeconfig, &line));
    let download = || {
        let mut stream = TcpStream::connect(forward.word("127.0.0.1:")).unwrap();
        std::thread::spawn(move || {
            let (start, mut part, mut bytes) = (Instant::now(), vec![0; 1 << 16], 0);
            while start.elapsed() < TIME
                && let Ok(count @ 1..) = stream.read(&mut part)
            {
                bytes += count;
            }
            bytes as f64 * 8.0 / 1e6 / TIME.as_secs_f64()
        })
    };
    let rate = endure(&net, "a stream fills a link of 10 Mbit/s", download).await;
    println!("| that stream, Mbit/s | {rate:.1} |");
}

/// The sum of the terms of all groups, which each election raises.
fn terms(net: &Testnet) -> u64 {
    let status: Value =
        serde_json::from_slice(&net.sites()[0].raw("/v1/consensus").stdout).unwrap();
    let groups = status["groups"].as_array().unwrap().iter();
    groups.map(|group| group["term"].as_u64().unwrap()).sum()
}

/// The Deployment of each application, in a form that a move or a stop changes.
fn deployments(net: &Testnet) -> Vec<String> {
    let mut all = Vec::new();
    for site in net.sites() {
        let list = site.cluster_get(&["deployments", "-A"]).unwrap();
        let items = list["items"].as_array().unwrap().iter();
        let items = items.map(|one| &one["metadata"]);
        all.extend(items.map(|one| format!("{} {}", one["uid"], one["generation"])));
    }
    all
}

/// Starts applications, and changes their labels in turn during a load. Returns the result of the
/// load's thread.
async fn endure<T>(net: &Testnet, label: &str, load: impl FnOnce() -> JoinHandle<T>) -> T {
    let app = |number: usize| {
        let mode = ["exclusive", "prompt"][number % 2];
        let mut app = application(&format!("app-{}", number % APPS), &json!({"mode": mode}));
        app["metadata"]["labels"] = json!({"round": number.to_string()});
        app
    };
    let client = client(&net.sites()[1].api_kubeconfig).await;
    for number in 0..APPS {
        apply(&client, &applications(), &app(number)).await;
    }
    for number in 0..APPS {
        succeeded(&net.krakectl(&["wait", "app", &format!("app-{number}")]));
    }
    let mut before = 0;
    while std::mem::replace(&mut before, terms(net)) != before {
        tokio::time::sleep(BALANCED_AFTER).await;
    }
    let running = deployments(net);
    let load = load();
    let (start, mut times) = (Instant::now(), Vec::new());
    for number in (APPS..).take_while(|_| start.elapsed() < TIME) {
        let asked = Instant::now();
        apply(&client, &applications(), &app(number)).await;
        times.push(asked.elapsed().as_secs_f64() * 1e3);
        tokio::time::sleep(WRITE_PAUSE).await;
    }
    let load = load.join().unwrap();
    let (terms, now) = (terms(net) - before, deployments(net));
    let disturbed = running.iter().filter(|one| !now.contains(one)).count();
    println!(
        "| {label}: a write, ms p50 / p95 / p99 / max; new terms; applications that moved or stopped (goal: 0) | {}; {terms}; {disturbed} |",
        spread(times)
    );
    load
}
