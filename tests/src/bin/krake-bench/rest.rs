//! Applications at rest: what nodes spend on them while nothing changes, and how long it takes
//! until one client has submitted them.

use std::path::Path;
use std::time::{Duration, Instant};

use krake_tests::{Testnet, program, succeeded, wait_for};
use serde_json::{Value, json};

use super::measure::{median, processor, resident, spread};
use super::{IDLE_TIME, deployment};

/// The default for the larger number of applications. The smaller one is a tenth of it.
const APPS: usize = 3000;
/// How often each number is submitted.
const ROUNDS: usize = 3;
/// How long the nodes may take to submit and run them.
const LIMIT: Duration = Duration::from_secs(600);
/// How long they may move afterwards.
const MOVES_LIMIT: Duration = Duration::from_secs(1800);
/// Time for what follows the last change, such as price lists.
const SETTLES: Duration = Duration::from_secs(20);

pub fn application(number: usize) -> Value {
    let name = format!("rest-{number:04}");
    let mut deployment = deployment(&name);
    let requests = json!({"cpu": "10m", "memory": "8Mi"});
    deployment["spec"]["template"]["spec"]["containers"][0]["resources"]["requests"] = requests;
    json!({"apiVersion": "krake.dev/v1", "kind": "Application", "metadata": {"name": name},
        "spec": {"source": {"manifests": [deployment]}}})
}

/// Measures both numbers of applications, each time in a new federation. The larger number goes in
/// turn to this build, and to the `krake-node` in `before`.
pub async fn run(most: Option<usize>, before: Option<&Path>) {
    let most = most.unwrap_or(APPS);
    let counts = [most.div_ceil(10), most];
    let mut medians = Vec::new();
    for count in counts {
        let before = before.filter(|_| count == counts[1]);
        let (mut accepted, mut running, mut other) = (Vec::new(), Vec::new(), Vec::new());
        for round in 1..=ROUNDS {
            if let Some(node) = before {
                other.push(submit_to(node, count, round == ROUNDS).await);
            }
            let net = Testnet::up(&["--sites", "5"]);
            let times = submit(&net, "default", (0..count).map(application).collect());
            eprintln!(
                "this build: {count} applications run after {:.1} s",
                times.1
            );
            accepted.push(times.0);
            running.push(times.1);
            if round == ROUNDS {
                at_rest(&net, count, "").await;
            }
        }
        let (accepted, running) = (median(accepted), median(running));
        println!(
            "| {count} applications submitted by one krakectl, median of {ROUNDS}: until accepted; until all run, s | {accepted:.1}; {running:.1} |"
        );
        if before.is_some() {
            let other = median(other);
            println!(
                "| the other build until all run, s; this build's rate over its rate (goal: 3) | {other:.1}; {:.2} |",
                other / running
            );
        }
        medians.push(running);
    }
    println!(
        "| {} over {} applications, until all run (goal: at most 10) | {:.1} |",
        counts[1],
        counts[0],
        medians[1] / medians[0]
    );
}

/// Returns the seconds until the applications run in a federation of another `krake-node`.
async fn submit_to(node: &Path, count: usize, measures_rest: bool) -> f64 {
    let build = tempfile::tempdir().unwrap();
    for name in ["krake-testnet", "krakectl"] {
        std::fs::copy(program(name), build.path().join(name)).unwrap();
    }
    std::fs::copy(node, build.path().join("krake-node")).unwrap();
    let net = Testnet::up_from(build.path(), &["--sites", "5", "--no-gateways"]);
    let (_, took) = submit(&net, "default", (0..count).map(application).collect());
    let memory = spread(net.sites().iter().map(|site| resident(site.pid)).collect());
    eprintln!("the other build: they run after {took:.1} s, MiB of a node: {memory}");
    if measures_rest {
        at_rest(&net, count, " of the other build").await;
    }
    took
}

/// Returns the seconds until the applications are accepted, and until they run.
pub fn submit(net: &Testnet, namespace: &str, items: Vec<Value>) -> (f64, f64) {
    let (file, count) = (net.directory().join("apps.json"), items.len());
    let list = json!({"apiVersion": "v1", "kind": "List", "items": items});
    std::fs::write(&file, list.to_string()).unwrap();
    let begun = Instant::now();
    succeeded(&net.krakectl(&["apply", "-n", namespace, "-f", &file.display().to_string()]));
    let accepted = begun.elapsed().as_secs_f64();
    wait_for("all applications run", LIMIT, || {
        let apps = net.krakectl(&["get", "apps", "-n", namespace, "--no-headers"]);
        let apps = String::from_utf8_lossy(&apps.stdout).into_owned();
        let running = apps.lines().filter(|line| line.contains(" Running "));
        (running.count() == count).then_some(())
    });
    (accepted, begun.elapsed().as_secs_f64())
}

/// The phase and the site of each application.
fn places(net: &Testnet) -> Vec<String> {
    let apps = succeeded(&net.krakectl(&["get", "apps", "--no-headers"]));
    let place = |line: &str| line.split_whitespace().take(4).collect();
    apps.lines().map(place).collect()
}

/// The share of a core that each process needs, in percent.
async fn shares(pids: &[u32]) -> String {
    let spent = || pids.iter().map(|pid| processor(&[*pid]));
    let (before, start) = (spent().collect::<Vec<f64>>(), Instant::now());
    tokio::time::sleep(IDLE_TIME).await;
    let time = start.elapsed().as_secs_f64();
    let shares = spent().zip(before);
    let shares = shares.map(|(now, before)| (now - before) / time * 100.0);
    spread(shares.collect())
}

async fn at_rest(net: &Testnet, count: usize, build: &str) {
    let pids = Vec::from_iter(net.sites().iter().map(|site| site.pid));
    let (begun, mut before) = (Instant::now(), places(net));
    // In a rush, applications take what is free. Later they move to better sites, a few at a time.
    for turn in 0.. {
        tokio::time::sleep(SETTLES).await;
        let now = places(net);
        if now == before {
            break;
        }
        if turn == 0 {
            println!(
                "| {count} applications while some move to better sites, a node{build}: % of a core p50 / p95 / p99 / max | {} |",
                shares(&pids).await
            );
        }
        assert!(begun.elapsed() < MOVES_LIMIT, "they move on and on");
        before = now;
    }
    eprintln!("at rest after {:.0} s", begun.elapsed().as_secs_f64());
    tokio::time::sleep(SETTLES).await;
    println!(
        "| {count} applications at rest on five sites, a node{build}: % of a core p50 / p95 / p99 / max (goal: at most {}) | {} |",
        if count > 1000 { 2 } else { 1 },
        shares(&pids).await
    );
    let memory = pids.iter().map(|pid| resident(*pid));
    println!(
        "| the same, memory of a node in MiB, p50 / p95 / p99 / max (goal: 120) | {} |",
        spread(memory.collect())
    );
}
