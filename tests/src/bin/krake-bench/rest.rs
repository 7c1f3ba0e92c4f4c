//! Applications at rest: what nodes spend on them while nothing changes, and how long it takes
//! until one client has submitted them.

use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use krake_tests::{Testnet, succeeded, wait_for};
use serde_json::{Value, json};

use super::builds::Build;
use super::measure::{median, private, processor, spread};
use super::{IDLE_TIME, Times, applications, client, deployment, follow_in, is_running};

/// The default for the larger number of applications. The smaller one is a tenth of it.
const APPS: usize = 3000;
/// What either number requests together: nine tenths of the five sites.
const CPU_MILLIS: usize = 300_000;
/// How long the nodes may take to submit and run them.
const LIMIT: Duration = Duration::from_secs(900);
/// How long they run before memory is measured.
const REST: Duration = Duration::from_secs(300);

pub fn application(number: usize) -> Value {
    let name = format!("rest-{number:04}");
    let mut deployment = deployment(&name);
    let requests = json!({"cpu": "10m", "memory": "8Mi"});
    deployment["spec"]["template"]["spec"]["containers"][0]["resources"]["requests"] = requests;
    json!({"apiVersion": "krake.dev/v1", "kind": "Application", "metadata": {"name": name},
        "spec": {"source": {"manifests": [deployment]}}})
}

/// Applications that fill the sites equally, whatever their number.
fn filling(count: usize) -> Vec<Value> {
    let sized = |number| {
        let mut app = application(number);
        let pod = &mut app["spec"]["source"]["manifests"][0]["spec"]["template"]["spec"];
        pod["containers"][0]["resources"]["requests"]["cpu"] =
            format!("{}m", CPU_MILLIS / count).into();
        app
    };
    (0..count).map(sized).collect()
}

/// Submits both numbers of applications to each build in turn, each time in a new federation.
pub async fn run(most: Option<usize>, before: Option<&Path>, rounds: usize) {
    let (builds, most) = (Build::all(before), most.unwrap_or(APPS));
    let counts = [most.div_ceil(10), most];
    let mut times = vec![[Vec::new(), Vec::new()]; builds.len()];
    let mut memory = Vec::new();
    for round in 1..=rounds {
        for (build, times) in builds.iter().zip(&mut times) {
            for (count, times) in counts.into_iter().zip(times) {
                let net = build.up("5");
                let (accepted, took) = submit(&net, "default", filling(count)).await;
                eprintln!(
                    "{}: {count} are accepted after {accepted:.1} s, and run after {took:.1} s",
                    build.name
                );
                times.push(took);
                if (round, count) == (rounds, most) {
                    memory.push(at_rest(&net, count, build.name).await);
                }
            }
        }
    }
    let times = Vec::from_iter(times.into_iter().map(|both| both.map(median)));
    for (build, [few, many]) in builds.iter().zip(&times) {
        println!(
            "| {counts:?} applications by one krakectl, {}, median of {rounds}: s until all run; ratio (goal: at most 13) | {few:.1}, {many:.1}; {:.1} |",
            build.name,
            many / few
        );
    }
    if before.is_some() {
        println!(
            "| this build over the other: rate of {most} (goal: 2); anonymous memory of all nodes (goal: 0.6) | {:.2}; {:.2} |",
            times[0][1] / times[1][1],
            memory[1] / memory[0]
        );
    }
}

/// Returns the seconds until the applications are accepted, and until each has run.
pub async fn submit(net: &Testnet, namespace: &str, items: Vec<Value>) -> (f64, f64) {
    let (file, count) = (net.directory().join("apps.json"), items.len());
    let list = json!({"apiVersion": "v1", "kind": "List", "items": items});
    std::fs::write(&file, list.to_string()).unwrap();
    let (node, running) = (
        client(&net.sites()[0].api_kubeconfig).await,
        Times::default(),
    );
    let api = kube::Api::namespaced_with(node, namespace, &applications());
    follow_in(api, is_running, Arc::clone(&running));
    let begun = Instant::now();
    succeeded(&net.krakectl(&["apply", "-n", namespace, "-f", &file.display().to_string()]));
    let accepted = begun.elapsed().as_secs_f64();
    let end = wait_for("all applications run", LIMIT, || {
        let running = running.lock().unwrap();
        running
            .values()
            .max()
            .copied()
            .filter(|_| running.len() == count)
    });
    (accepted, (end - begun).as_secs_f64())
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

/// Returns the anonymous memory of all nodes in MiB.
async fn at_rest(net: &Testnet, count: usize, build: &str) -> f64 {
    let pids = Vec::from_iter(net.sites().iter().map(|site| site.pid));
    tokio::time::sleep(REST - IDLE_TIME).await;
    println!(
        "| {count} applications after five minutes, a node of {build}: % of a core p50 / p95 / p99 / max (goal: at most 2) | {} |",
        shares(&pids).await
    );
    let memory = Vec::from_iter(pids.into_iter().map(private));
    println!(
        "| the same, anonymous memory in MiB | {} |",
        spread(memory.clone())
    );
    memory.iter().sum()
}
