//! A crowd of applications of different sizes, each of which prefers other sites: when it comes to
//! rest, and how far from the best assignment.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, Instant};

use clap::Args;
use krake_model::resources::parse_quantity_millis;
use krake_testnet::profile::{Profile, profiles};
use krake_tests::{Site, Testnet};
use kube::Client;
use kube::api::{Api, DynamicObject, ListParams};
use serde_json::{Value, json};

use super::bound::bound;
use super::builds::{Build, Busy};
use super::crowd::{AppShape, Crowd, METRICS, Random, SiteShape};
use super::{active, apply, client, deployment};

/// How often the applications are read.
const LOOK: Duration = Duration::from_secs(1);
/// Concurrent writers.
const WRITERS: usize = 4;

#[derive(Debug, Args)]
pub struct CrowdOptions {
    /// crowd: shares of all CPU that are requested, one run for each
    #[arg(long, value_name = "SHARE", num_args = 1.., default_values_t = [0.85, 0.7])]
    loads: Vec<f64>,
    /// crowd: the seed of sizes and weights
    #[arg(long, value_name = "SEED", default_value_t = 1)]
    crowd_seed: u64,
    /// crowd: minutes for each run
    #[arg(long, value_name = "N", default_value_t = 10)]
    minutes: usize,
    /// crowd: busy processes for each core
    #[arg(long, value_name = "N", default_value_t = 0)]
    busy: usize,
}

/// The sites of a testnet, each with another latency.
fn sites(net: &Testnet, random: &mut Random) -> Vec<SiteShape> {
    let profiles = profiles(net.sites().len());
    let shape = |(site, profile): (&Site, &Profile)| {
        let latency = random.between(5.0, 150.0).round();
        net.run(&["chaos", "metric", &site.name, &format!("latency={latency}")]);
        let nodes =
            serde_json::from_slice::<Value>(&site.cluster(&["get", "nodes", "-ojson"]).stdout)
                .unwrap();
        let open = nodes["items"].as_array().unwrap().iter();
        // Nothing without GPUs runs on the machines that have some.
        let open = open.filter(|node| node.pointer("/spec/taints").is_none());
        let cores = open.map(|node| {
            let cpu = node["status"]["allocatable"]["cpu"].as_str().unwrap();
            parse_quantity_millis(cpu).unwrap()
        });
        let cores: Vec<u64> = cores.collect();
        SiteShape {
            metrics: [profile.metrics["carbon"], latency, profile.metrics["price"]],
            all: cores.iter().sum(),
            machine: cores.iter().copied().max().unwrap(),
        }
    };
    net.sites().iter().zip(&profiles).map(shape).collect()
}

fn name(app: usize) -> String {
    format!("crowd-{app:03}")
}

fn application(number: usize, app: &AppShape) -> Value {
    let name = name(number);
    let mut deployment = deployment(&name);
    let requests = json!({"cpu": format!("{}m", app.cpu_millis)});
    deployment["spec"]["template"]["spec"]["containers"][0]["resources"]["requests"] = requests;
    let weights: BTreeMap<&str, f64> = METRICS.into_iter().zip(app.weights).collect();
    json!({"apiVersion": "krake.dev/v1", "kind": "Application",
        "metadata": {"name": name, "namespace": "default"},
        "spec": {"source": {"manifests": [deployment]}, "placement": {"weights": weights}}})
}

/// Submits all applications through several nodes.
async fn submit(nodes: &[Client], apps: &[AppShape]) {
    let write = async |writer: usize| {
        for (number, app) in apps.iter().enumerate().skip(writer).step_by(WRITERS) {
            let node = &nodes[writer % nodes.len()];
            apply(node, &super::applications(), &application(number, app)).await;
        }
    };
    futures::future::join_all((0..WRITERS).map(write)).await;
}

/// Where each application runs, and how many of them are not running.
async fn look(node: &Client) -> Option<(BTreeMap<String, String>, usize)> {
    let api: Api<DynamicObject> =
        Api::namespaced_with(node.clone(), "default", &super::applications());
    let apps = api.list(&ListParams::default()).await.ok()?.items;
    // While an application moves, its old copy runs.
    let runs = |app: &&DynamicObject| {
        let phase = app.data.pointer("/status/phase").and_then(Value::as_str);
        matches!(phase, Some("Running" | "Moving"))
    };
    let waiting = apps.len() - apps.iter().filter(runs).count();
    let at = apps.iter().map(|app| {
        let name = app.metadata.name.clone().unwrap_or_default();
        (name, active(app).to_owned())
    });
    Some((at.collect(), waiting))
}

/// Runs a crowd for each load, and prints how it settles. Two builds run at the same time.
pub async fn run(options: &CrowdOptions, before: Option<&Path>) {
    let builds = Build::all(before);
    for load in &options.loads {
        let nets = Vec::from_iter(builds.iter().map(|build| (build.up("5"), build.name)));
        let _busy = Busy::on_each_core(options.busy);
        let all = nets
            .iter()
            .map(|(net, build)| settle(net, build, *load, options));
        futures::future::join_all(all).await;
    }
}

async fn settle(net: &Testnet, build: &str, load: f64, options: &CrowdOptions) {
    let mut random = Random(options.crowd_seed);
    let crowd = Crowd::among(sites(net, &mut random), load, &mut random);
    let mut nodes = Vec::new();
    for site in net.sites() {
        nodes.push(client(&site.api_kubeconfig).await);
    }
    let (values, best) = (crowd.values(), bound(&crowd));
    let site_of = |name: &str| net.sites().iter().position(|site| site.name == name);
    let gap = |at: &BTreeMap<String, String>| {
        let score = |(number, app): (usize, &AppShape)| {
            let site = site_of(at.get(&name(number))?)?;
            Some(values[number][site] * app.cpu_millis as f64 / 1000.0)
        };
        let total: f64 = crowd.apps.iter().enumerate().filter_map(score).sum();
        100.0 * (1.0 - total / best)
    };
    let begun = Instant::now();
    submit(&nodes, &crowd.apps).await;
    eprintln!(
        "{} applications were submitted within {} s",
        crowd.apps.len(),
        begun.elapsed().as_secs()
    );
    let (mut moves, mut before) = (vec![0; options.minutes], BTreeMap::new());
    let mut late = None;
    for minute in 0..options.minutes {
        let mut waiting = crowd.apps.len();
        while begun.elapsed() < Duration::from_secs(60 * (minute as u64 + 1)) {
            tokio::time::sleep(LOOK).await;
            let Some((at, others)) = look(&nodes[minute % nodes.len()]).await else {
                continue;
            };
            let has_moved = |(name, site): &(&String, &String)| {
                let old: Option<&String> = before.get(*name);
                old.is_some_and(|old| !old.is_empty() && !site.is_empty() && old != *site)
            };
            moves[minute] += at.iter().filter(has_moved).count();
            (before, waiting) = (at, others);
        }
        late.get_or_insert(waiting);
        eprintln!(
            "{build}, minute {}: {} moves, {waiting} not running, {:.2} % below the bound",
            minute + 1,
            moves[minute],
            gap(&before)
        );
    }
    let what = format!(
        "{build}, {} applications, {:.0} % of the CPU requested",
        crowd.apps.len(),
        load * 100.0
    );
    println!(
        "| {what}: not running after a minute (goal: 0) | {} |",
        late.unwrap_or_default()
    );
    println!("| {what}: moves in each minute (goal: 0 from the sixth on) | {moves:?} |");
    println!(
        "| {what}: below the best assignment (goal: {} %) | {:.2} % |",
        if load > 0.8 { 1.5 } else { 1.0 },
        gap(&before)
    );
}
