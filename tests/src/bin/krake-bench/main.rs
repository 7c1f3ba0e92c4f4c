//! The benchmark: a federation on this machine, compared with other systems in the same run.
//! `--help` lists the scenarios. Each prints rows of a table for `docs/internals/benchmarks.md`.
#![allow(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "the program's output"
)]
#![allow(clippy::unwrap_used, reason = "a benchmark that cannot go on stops")]

mod assignment;
mod blocked;
#[path = "../../../../crates/placement/tests/federation/bound.rs"]
mod bound;
mod builds;
mod catalog;
#[path = "../../../../crates/placement/tests/federation/crowd.rs"]
#[allow(dead_code, reason = "the simulation makes sites, too")]
mod crowd;
mod etcd;
mod gateway;
mod jobs;
mod kwok;
mod large;
mod machine;
mod measure;
mod mover;
mod overload;
mod plain;
mod rest;
mod rush;
mod scale;
mod sealed;
mod sources;
mod transfer;
mod users;
mod wan;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use clap::{Parser, Subcommand, ValueEnum};
use futures::TryStreamExt;
use krake_model::ids::shard_of;
use krake_tests::Testnet;
use kube::api::{Api, DeleteParams, DynamicObject, Patch, PatchParams, WatchEvent, WatchParams};
use kube::config::{KubeConfigOptions, Kubeconfig};
use kube::core::{ApiResource, GroupVersionKind};
use kube::{Client, Config};
use serde_json::{Value, json};

use self::measure::{median, processor, resident, spread};

const LIMIT: Duration = Duration::from_secs(180);
/// The site where all applications run as long as there are no faults: the best of the testnet's
/// sites.
const HOME: &str = "stockholm";

/// After a leader was killed, 99 of 100 writes must succeed within this time.
const LEADER_GOAL: Duration = Duration::from_secs(2);

/// How long an idle node is measured.
const IDLE_TIME: Duration = Duration::from_secs(30);

type Times = Arc<Mutex<BTreeMap<String, Instant>>>;

struct Bench {
    net: Testnet,
    clusters: Vec<Client>,
    nodes: Vec<Client>,
    run: u64,
}

async fn client(kubeconfig: &std::path::Path) -> Client {
    let file = Kubeconfig::read_from(kubeconfig).unwrap();
    let options = KubeConfigOptions::default();
    let config = Config::from_custom_kubeconfig(file, &options).await;
    Client::try_from(config.unwrap()).unwrap()
}

fn resource(group: &str, version: &str, kind: &str, plural: &str) -> ApiResource {
    ApiResource::from_gvk_with_plural(&GroupVersionKind::gvk(group, version, kind), plural)
}

fn deployments() -> ApiResource {
    resource("apps", "v1", "Deployment", "deployments")
}

fn applications() -> ApiResource {
    resource("krake.dev", "v1", "Application", "applications")
}

fn deployment(name: &str) -> Value {
    json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": name},
        "spec": {"replicas": 1, "selector": {"matchLabels": {"app": name}}, "template": {
            "metadata": {"labels": {"app": name}}, "spec": {"containers": [{"name": "c", "image": "nginx",
                "resources": {"requests": {"cpu": "10m", "memory": "16Mi"}}}]}}}})
}

fn application(name: &str, failover: &Value) -> Value {
    json!({"apiVersion": "krake.dev/v1", "kind": "Application",
        "metadata": {"name": name, "namespace": "default"},
        "spec": {"source": {"manifests": [deployment(name)]}, "failover": failover}})
}

/// Applies an object by server-side apply, and retries while the server answers 409, 429 or 503.
async fn apply(client: &Client, resource: &ApiResource, object: &Value) {
    let name = object["metadata"]["name"].as_str().unwrap();
    let namespace = object["metadata"]["namespace"]
        .as_str()
        .unwrap_or("default");
    let api: Api<DynamicObject> = Api::namespaced_with(client.clone(), namespace, resource);
    let params = PatchParams::apply("krake-bench").force();
    let start = Instant::now();
    loop {
        match api.patch(name, &params, &Patch::Apply(object)).await {
            Ok(_) => return,
            Err(kube::Error::Api(status)) if matches!(status.code, 409 | 429 | 503) => {}
            Err(error) => panic!("{name}: {error}"),
        }
        assert!(start.elapsed() < LIMIT, "{name} is not accepted");
    }
}

/// Records when each object first satisfies `when`, until the last user of `times` is dropped.
fn follow(client: Client, resource: ApiResource, when: fn(&DynamicObject) -> bool, times: Times) {
    follow_in(Api::all_with(client, &resource), when, times);
}

fn follow_in(api: Api<DynamicObject>, when: fn(&DynamicObject) -> bool, times: Times) {
    let times = Arc::downgrade(&times);
    tokio::spawn(async move {
        while times.strong_count() > 0 {
            let params = WatchParams::default().timeout(290);
            let Ok(events) = api.watch(&params, "0").await else {
                // The site may be down. A loop without a pause would keep the program from ending.
                tokio::time::sleep(Duration::from_millis(20)).await;
                continue;
            };
            let mut events = std::pin::pin!(events);
            while let Ok(Some(event)) = events.try_next().await {
                let Some(times) = times.upgrade() else {
                    return;
                };
                if let WatchEvent::Added(object) | WatchEvent::Modified(object) = event
                    && when(&object)
                {
                    let name = object.metadata.name.clone().unwrap();
                    times
                        .lock()
                        .unwrap()
                        .entry(name)
                        .or_insert_with(Instant::now);
                }
            }
        }
    });
}

fn is_ready(deployment: &DynamicObject) -> bool {
    let observed = deployment.data.pointer("/status/observedGeneration");
    deployment.data.pointer("/status/readyReplicas") == Some(&json!(1))
        && observed.and_then(Value::as_i64) == deployment.metadata.generation
}

fn is_running(app: &DynamicObject) -> bool {
    app.data.pointer("/status/phase") == Some(&json!("Running"))
}

async fn until<T>(what: &str, mut look: impl FnMut() -> Option<T>) -> T {
    let start = Instant::now();
    loop {
        if let Some(found) = look() {
            return found;
        }
        assert!(start.elapsed() < LIMIT, "waited too long for {what}");
        tokio::time::sleep(Duration::from_micros(500)).await;
    }
}

impl Bench {
    async fn new() -> Self {
        let start = Instant::now();
        let net = Testnet::up(&["--kube", "real", "--sites", "5"]);
        println!(
            "| up with five sites, real Kubernetes | {:.1} s |",
            start.elapsed().as_secs_f64()
        );
        let (mut clusters, mut nodes) = (Vec::new(), Vec::new());
        for site in net.sites() {
            clusters.push(client(&site.kubeconfig).await);
            nodes.push(client(&site.api_kubeconfig).await);
        }
        Self {
            net,
            clusters,
            nodes,
            run: 0,
        }
    }

    /// The first site whose name satisfies `is`.
    fn site_where(&self, is: impl Fn(&str) -> bool) -> usize {
        let found = self.net.sites().iter().position(|site| is(&site.name));
        found.unwrap()
    }

    /// The applications, read through a site's node.
    fn apps_at(&self, site: usize) -> Api<DynamicObject> {
        Api::namespaced_with(self.nodes[site].clone(), "default", &applications())
    }

    /// An unused name.
    fn name(&mut self, what: &str) -> String {
        self.run += 1;
        format!("{what}-{}", self.run)
    }

    fn follow_clusters(&self, when: fn(&DynamicObject) -> bool) -> Times {
        let times = Times::default();
        for cluster in &self.clusters {
            follow(cluster.clone(), deployments(), when, Arc::clone(&times));
        }
        times
    }

    async fn latency(&mut self, count: usize) {
        let seen = self.follow_clusters(|_| true);
        let ready = self.follow_clusters(is_ready);
        let shown = Times::default();
        follow(
            self.nodes[1].clone(),
            applications(),
            is_running,
            Arc::clone(&shown),
        );
        let home = self.site_where(|name| name == HOME);
        let (mut direct, mut submitted, mut late) = (Vec::new(), Vec::new(), Vec::new());
        for _ in 0..count {
            let name = self.name("direct");
            let start = Instant::now();
            apply(&self.clusters[home], &deployments(), &deployment(&name)).await;
            direct.push(start.elapsed().as_secs_f64() * 1e3);
            // Wait, so that the start of its pods does not disturb the next measurement.
            until("the pods", || ready.lock().unwrap().get(&name).copied()).await;
            let name = self.name("app");
            let start = Instant::now();
            apply(
                &self.nodes[0],
                &applications(),
                &application(&name, &json!({})),
            )
            .await;
            let at = |times: &Times| times.lock().unwrap().get(&name).copied();
            let object = until("the object", || at(&seen)).await;
            let (ready, shown) = until("the app", || at(&ready).zip(at(&shown))).await;
            submitted.push((object - start).as_secs_f64() * 1e3);
            late.push(shown.saturating_duration_since(ready).as_secs_f64() * 1e3);
        }
        let ratio = median(submitted.clone()) / median(direct.clone());
        println!(
            "| direct server-side apply, ms p50 / p95 / p99 / max, n={count} | {} |",
            spread(direct)
        );
        println!(
            "| submitted to object in the cluster, ms | {} |",
            spread(submitted)
        );
        println!("| ratio of the medians (goal: at most 5) | {ratio:.1} |");
        println!(
            "| ready in the cluster to shown ready by another node, ms (goal: p50 at most 40) | {} |",
            spread(late)
        );
    }

    /// Applies `count` objects with 8 concurrent writers. Returns their names and the start time.
    async fn write(&mut self, what: &str, count: usize) -> (Vec<String>, Instant) {
        let names: Arc<Vec<String>> = Arc::new((0..count).map(|_| self.name(what)).collect());
        let next = Arc::new(AtomicUsize::new(0));
        let start = Instant::now();
        let writers = (0..8).map(|writer| {
            let (names, next) = (Arc::clone(&names), Arc::clone(&next));
            let (clusters, nodes) = (self.clusters.clone(), self.nodes.clone());
            let direct = what == "direct";
            tokio::spawn(async move {
                loop {
                    let index = next.fetch_add(1, Ordering::Relaxed);
                    let Some(name) = names.get(index) else {
                        return;
                    };
                    if direct {
                        let cluster = &clusters[index % clusters.len()];
                        apply(cluster, &deployments(), &deployment(name)).await;
                    } else {
                        let node = &nodes[writer % nodes.len()];
                        apply(node, &applications(), &application(name, &json!({}))).await;
                    }
                }
            })
        });
        futures::future::try_join_all(writers).await.unwrap();
        (names.to_vec(), start)
    }

    async fn burst(&mut self, count: usize) {
        let seen = self.follow_clusters(|_| true);
        let ready = self.follow_clusters(is_ready);
        let all = |times: &Times, names: &[String]| {
            let times = times.lock().unwrap();
            names
                .iter()
                .map(|name| times.get(name).copied())
                .max()
                .flatten()
                .filter(|_| names.iter().all(|name| times.contains_key(name)))
        };
        let before = processor_times();
        let (names, start) = self.write("direct", count).await;
        let direct = count as f64 / start.elapsed().as_secs_f64();
        let direct_times = spent(&before, count);
        until("the direct objects to be ready", || all(&ready, &names)).await;
        let before = processor_times();
        let (names, start) = self.write("burst", count).await;
        let accepted = count as f64 / start.elapsed().as_secs_f64();
        let end = until("all objects", || all(&seen, &names)).await;
        let krake = count as f64 / (end - start).as_secs_f64();
        let krake_times = spent(&before, count);
        println!("| direct applies by 8 writers to five clusters, objects/s | {direct:.1} |");
        println!(
            "| {count} apps by 8 writers: accepted/s; in the clusters/s; lost | {accepted:.1}; {krake:.1}; 0 |"
        );
        println!("| ratio (goal: at least 0.6) | {:.2} |", krake / direct);
        println!("| processor time per object meanwhile, ms, direct | {direct_times} |");
        println!("| the same, Krake | {krake_times} |");
    }

    async fn running_elsewhere(&self, names: &[String], lost: &str) -> Instant {
        let witness = self.site_where(|name| name != lost);
        let api = self.apps_at(witness);
        let start = Instant::now();
        loop {
            let list = api.list(&kube::api::ListParams::default()).await;
            let running = list.map_or(0, |list| {
                list.items
                    .iter()
                    .filter(|app| {
                        is_running(app)
                            && active(app) != lost
                            && names.contains(app.metadata.name.as_ref().unwrap())
                    })
                    .count()
            });
            if running == names.len() {
                return Instant::now();
            }
            assert!(
                start.elapsed() < LIMIT,
                "only {running} of {} run elsewhere",
                names.len()
            );
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    async fn failover(&mut self, rounds: usize, failover: Value, death: Death, label: &str) {
        let home = HOME;
        let witness = self.site_where(|name| name != home);
        // Otherwise a round may wait until the next best site has removed the last one's namespace.
        let mut keeper = application("keeper", &json!({}));
        keeper["spec"]["placement"] = json!({"require": ["site is paris"]});
        apply(&self.nodes[witness], &applications(), &keeper).await;
        let mut times = Vec::new();
        for _ in 0..rounds {
            let names: Vec<String> = (0..20).map(|_| self.name("failover")).collect();
            let api = self.apps_at(witness);
            for name in &names {
                let mut app = application(name, &failover);
                app["spec"]["placement"] = json!({"weights": {"carbon": 1.0}});
                apply(&self.nodes[witness], &applications(), &app).await;
            }
            let shown = Times::default();
            follow(
                self.nodes[witness].clone(),
                applications(),
                is_running,
                Arc::clone(&shown),
            );
            until("the apps", || {
                let shown = shown.lock().unwrap();
                names
                    .iter()
                    .all(|name| shown.contains_key(name))
                    .then_some(())
            })
            .await;
            let start = Instant::now();
            let kill_cluster = ["chaos", "kill", home, "--cluster-only"];
            match death {
                Death::Site => self.net.run(&["chaos", "kill", home]),
                Death::Cluster => self.net.run(&kill_cluster),
                Death::ClusterHangs => self.net.freeze_cluster(home),
            }
            let end = self.running_elsewhere(&names, home).await;
            times.push((end - start).as_secs_f64());
            eprintln!("{label}: {:.1} s", (end - start).as_secs_f64());
            if death == Death::ClusterHangs {
                self.net.run(&kill_cluster);
            }
            self.net.run(&["chaos", "restart", home]);
            for name in &names {
                let _ = api.delete(name, &DeleteParams::default()).await;
            }
            for name in &names {
                until_gone(&api, name).await;
            }
        }
        println!(
            "| site killed with 20 apps to all ready elsewhere, {label}, s p50 / p95 / p99 / max, n={rounds} | {} |",
            spread(times)
        );
    }

    async fn leader(&mut self, rounds: usize) {
        let mut times = Vec::new();
        for _ in 0..rounds {
            let name = self.name("leader");
            let group = format!("shard-{}", shard_of("default", &name, 16));
            apply(
                &self.nodes[0],
                &applications(),
                &application(&name, &json!({})),
            )
            .await;
            let site = &self.net.sites()[0];
            let status = site.raw("/v1/status").stdout;
            let status: Value = serde_json::from_slice(&status).unwrap();
            let leader = status["groups"]
                .as_array()
                .unwrap()
                .iter()
                .find(|g| g["group"] == group.as_str())
                .unwrap()["leader"]
                .as_str()
                .unwrap()
                .to_owned();
            let other = self.site_where(|name| name != leader);
            let mut app = application(&name, &json!({}));
            app["metadata"]["labels"] = json!({"round": name});
            // The clock starts before the signal is sent, so the time includes the run of
            // `krake-testnet`.
            let start = Instant::now();
            self.net.run(&["chaos", "kill", &leader, "--node-only"]);
            apply(&self.nodes[other], &applications(), &app).await;
            let took = start.elapsed();
            if took > LEADER_GOAL {
                eprintln!(
                    "{leader} led {group}: the next write took {} ms",
                    took.as_millis()
                );
            }
            times.push(took.as_secs_f64() * 1e3);
            self.net.run(&["chaos", "restart", &leader]);
        }
        println!(
            "| shard leader killed to next write accepted, ms p50 / p95 / p99 / max (goal: p50 at most 1000, p99 at most 2000), n={rounds} | {} |",
            spread(times)
        );
    }

    async fn idle(&self) {
        let sites = self.net.sites();
        let pids: Vec<u32> = sites.iter().map(|site| site.pid).collect();
        let spent = || pids.iter().map(|pid| processor(&[*pid]));
        // This measures a rate, so it needs a fixed time.
        let (before, start) = (spent().collect::<Vec<f64>>(), Instant::now());
        tokio::time::sleep(IDLE_TIME).await;
        let time = start.elapsed().as_secs_f64();
        let cpu = spent()
            .zip(before)
            .map(|(now, before)| (now - before) / time * 100.0)
            .collect();
        let rss = pids.iter().map(|pid| resident(*pid));
        println!(
            "| idle node of five, % of a core p50 / p95 / p99 / max (goal: at most 1) | {} |",
            spread(cpu)
        );
        println!(
            "| idle node of five, MiB RSS (goal: at most 48) | {} |",
            spread(rss.collect())
        );
    }
}

/// Processor seconds of all processes so far, by program.
fn processor_times() -> BTreeMap<String, f64> {
    let mut times = BTreeMap::new();
    for entry in std::fs::read_dir("/proc").unwrap().flatten() {
        if let Some((name, seconds)) = measure::process(&entry.path()) {
            *times.entry(name).or_default() += seconds;
        }
    }
    times
}

/// Processor time of each program since `before`, in milliseconds per object.
fn spent(before: &BTreeMap<String, f64>, objects: usize) -> String {
    let now = processor_times();
    let mut spent: Vec<(f64, &String)> = now
        .iter()
        .map(|(name, seconds)| {
            let seconds = seconds - before.get(name).copied().unwrap_or(0.0);
            (seconds * 1e3 / objects as f64, name)
        })
        .filter(|(time, _)| *time >= 0.1)
        .collect();
    spent.sort_by(|a, b| b.0.total_cmp(&a.0));
    let list: Vec<String> = spent
        .into_iter()
        .map(|(time, name)| format!("{name} {time:.1}"))
        .collect();
    list.join(", ")
}

fn active(app: &DynamicObject) -> &str {
    let copies = app.data.pointer("/status/copies").and_then(Value::as_array);
    let active = copies
        .into_iter()
        .flatten()
        .find(|copy| copy["role"] == "active");
    active
        .and_then(|copy| copy["site"].as_str())
        .unwrap_or_default()
}

async fn until_gone(api: &Api<DynamicObject>, name: &str) {
    let start = Instant::now();
    while !matches!(api.get_opt(name).await, Ok(None)) {
        assert!(start.elapsed() < LIMIT, "{name} does not go");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// Measure Krake, compared with etcd or with the API servers of the sites
///
/// Run it with `cargo run --release -p krake-tests --features bench --bin krake-bench`. Each
/// scenario prints rows for docs/internals/benchmarks.md. All scenarios take over two hours; do not
/// use the machine for anything else meanwhile.
#[derive(Debug, Parser)]
#[command(version, args_conflicts_with_subcommands = true)]
#[command(after_long_help = include_str!("goals.md"))]
struct Arguments {
    /// Scenarios to run [default: all]
    scenarios: Vec<Scenario>,
    #[command(flatten)]
    catalog: catalog::Options,
    /// restart, large, rest: number of applications [default: 100000, 30000, 3000]
    #[arg(long, value_name = "N")]
    apps: Option<usize>,
    /// http, rest, failover…: number of rounds [default: 5 for http, 3 for rest, 10 or 20 for a failover]
    #[arg(long, value_name = "N")]
    repeat: Option<std::num::NonZeroUsize>,
    #[command(flatten)]
    crowd: assignment::CrowdOptions,
    /// gateway: measure only this part [default: both]
    #[arg(long, value_name = "PART")]
    only: Option<gateway::Part>,
    /// crowd, gateway, http, jobs, rest, rush: compare with the krake-node of another build
    #[arg(long, value_name = "FILE")]
    before: Option<PathBuf>,
    #[command(flatten)]
    mover: mover::Flags,
    #[command(flatten)]
    jobs: jobs::JobOptions,
    #[command(subcommand)]
    comparison: Option<Comparison>,
}

#[derive(Debug, Subcommand)]
enum Comparison {
    /// Measure the effect of a change of the catalog: puts by this build and by others, in turn
    Puts {
        /// Number of concurrent writers, one measurement for each
        #[arg(default_values_t = [1, 64, 256])]
        clients: Vec<usize>,
        /// Directories with the programs of other builds
        #[arg(long, value_name = "DIR", num_args = 1..)]
        against: Vec<PathBuf>,
        /// Turns for each build; 5 show differences of 10 %, 25 those of 5 %
        #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u16).range(1..))]
        rounds: u16,
        /// Number of shards over which the keys are spread
        #[arg(long, default_value_t = 16)]
        shards: u16,
    },
    /// The part of the scenario `gateway` that runs in its own network namespace
    #[command(hide = true)]
    Proxies {
        /// The path of krake-node
        node: PathBuf,
        /// That of another build
        before: Option<PathBuf>,
    },
    /// The part of the scenario `overload` that runs in its own network namespace
    #[command(hide = true)]
    FullLink,
    /// The parts of the scenario `mover` that run in their own network namespace
    #[command(hide = true)]
    Copies {
        /// Programs and flags, as JSON
        setup: String,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Scenario {
    /// Puts, gets and fsyncs, in turn with etcd.
    Catalog,
    /// Puts to 1,000 shards, compared with one shard.
    Groups,
    /// Puts through the HTTP API.
    Http,
    /// Time from a write until all of 1,000 watchers have it.
    Watchers,
    /// Restart of a node with 100,000 applications.
    Restart,
    /// Lists that are read in pages.
    Pages,
    /// Commits between distant sites.
    Wan,
    /// Cost of 1,000 idle groups.
    Asleep,
    /// A crowd of applications that nearly fills five sites: how long they move, and how good the
    /// result is.
    Crowd,
    /// Time until an application is ready that needs a machine of the worst of six sites.
    Machine,
    /// 300 and 3,000 applications at rest: CPU of the nodes, and the time to submit them
    Rest,
    /// 1,000 applications at once, also on a busy machine: their first sites, and the bytes written.
    Rush,
    /// Plain Jobs at five sites: makespan, utilisation, fairness and the cost of those that wait.
    Jobs,
    /// Bytes, CPU and memory of a node with 200 sites and 30,000 applications.
    Large,
    /// Writes to a namespace with 500 plain objects, in turn with those to one with 10.
    Plain,
    /// Writes, moves and exclusive applications on a starved machine, and on a full link. No
    /// application should move or stop with 45 busy processes for each core, with 10 that each have
    /// a session, or on a full link of 10 Mbit/s. With 20 sessions for each core, one can: the nodes
    /// then get as much processor time as they need when idle.
    Overload,
    /// Time until `leave` says what it waits for, and until a node without a quorum refuses reads.
    Blocked,
    /// CPU time for reading metrics from a Prometheus.
    Sources,
    /// Cost of rights, time to revoke a token, and logs and ports through another site.
    Users,
    /// Writes in a sealed namespace, in turn with those in another one.
    Sealed,
    /// Requests during moves and failovers; speed and memory of gateways, in turn with HAProxy.
    Gateway,
    /// Copies of volumes, in turn with rsync, and the downtime of a PostgreSQL that moves.
    Mover,
    /// An application at several sites: its start at all of 20, and requests when one is lost.
    Sites,
    /// CPU and memory of idle nodes.
    Idle,
    /// Time from a submitted application to its objects in the cluster, compared with a direct
    /// apply.
    Latency,
    /// 500 applications at once, compared with direct applies.
    Burst,
    /// Planned moves of shard leaders, with and without writes at the same time.
    Transfer,
    /// Time from the death of a shard's leader to the next write.
    Leader,
    /// Time from the death of a site until its applications run elsewhere, with `detectAfter: 5s`.
    FailoverFast,
    /// The same with default settings.
    Failover,
    /// The same when only the site's cluster dies, and its node lives.
    FailoverCluster,
    /// The same when the cluster hangs, so that calls to it time out.
    FailoverHang,
}

/// What fails before a failover.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Death {
    Site,
    Cluster,
    ClusterHangs,
}

/// Returns the federation of five sites that several scenarios share, and starts it at first use.
async fn five(bench: &mut Option<Bench>) -> &mut Bench {
    if bench.is_none() {
        *bench = Some(Bench::new().await);
    }
    bench.as_mut().unwrap()
}

#[tokio::main]
async fn main() {
    let arguments = Arguments::parse();
    match arguments.comparison {
        Some(Comparison::Puts {
            clients,
            against,
            rounds,
            shards,
        }) => return catalog::puts(&clients, &against, rounds, shards).await,
        Some(Comparison::Proxies { node, before }) => {
            return gateway::in_namespace(&node, before.as_deref()).await;
        }
        Some(Comparison::Copies { setup }) => return mover::in_namespace(&setup).await,
        Some(Comparison::FullLink) => return overload::in_namespace().await,
        None => {}
    }
    let before = arguments.before.as_deref();
    let rounds = |usual| arguments.repeat.map_or(usual, usize::from);
    let mut shared = None;
    // The order of the enum matters: scenarios that need the machine for themselves run before
    // those that share a federation.
    for scenario in Scenario::value_variants() {
        if !arguments.scenarios.is_empty() && !arguments.scenarios.contains(scenario) {
            continue;
        }
        match scenario {
            Scenario::Catalog => catalog::run(&arguments.catalog).await,
            Scenario::Groups => catalog::groups().await,
            Scenario::Http => scale::http(before, rounds(5)).await,
            Scenario::Watchers => {
                scale::watchers().await;
                scale::http_watchers().await;
            }
            Scenario::Restart => scale::restart(arguments.apps.unwrap_or(100_000)).await,
            Scenario::Pages => scale::pages().await,
            Scenario::Wan => wan::run().await,
            Scenario::Asleep => scale::asleep().await,
            Scenario::Crowd => assignment::run(&arguments.crowd, before).await,
            Scenario::Machine => machine::run().await,
            Scenario::Rest => rest::run(arguments.apps, before, rounds(3)).await,
            Scenario::Rush => rush::run(before).await,
            Scenario::Jobs => jobs::run(&arguments.jobs, before).await,
            Scenario::Large => large::run(arguments.apps).await,
            Scenario::Plain => plain::run().await,
            Scenario::Overload => overload::run().await,
            Scenario::Blocked => blocked::run().await,
            Scenario::Sources => sources::run().await,
            Scenario::Users => users::run().await,
            Scenario::Sealed => sealed::run().await,
            Scenario::Gateway => gateway::run(arguments.only, arguments.before.clone()).await,
            Scenario::Mover => mover::run(&arguments.mover).await,
            Scenario::Sites => gateway::several::run().await,
            Scenario::Idle => five(&mut shared).await.idle().await,
            Scenario::Latency => five(&mut shared).await.latency(100).await,
            Scenario::Burst => five(&mut shared).await.burst(500).await,
            Scenario::Transfer => five(&mut shared).await.transfer(48).await,
            Scenario::Leader => five(&mut shared).await.leader(100).await,
            Scenario::FailoverFast => {
                let (bench, fast) = (five(&mut shared).await, json!({"detectAfter": "5s"}));
                bench
                    .failover(rounds(20), fast, Death::Site, "detectAfter 5 s")
                    .await;
            }
            Scenario::Failover => {
                let bench = five(&mut shared).await;
                bench
                    .failover(rounds(20), json!({}), Death::Site, "default")
                    .await;
            }
            Scenario::FailoverCluster => {
                let (bench, label) = (five(&mut shared).await, "only its cluster");
                bench
                    .failover(rounds(10), json!({}), Death::Cluster, label)
                    .await;
            }
            Scenario::FailoverHang => {
                let (bench, label) = (five(&mut shared).await, "its cluster hangs");
                bench
                    .failover(rounds(10), json!({}), Death::ClusterHangs, label)
                    .await;
            }
        }
        // The remaining applications would disturb the next scenario, because they move or keep its
        // applications from the best site.
        if matches!(scenario, Scenario::Burst | Scenario::Leader) {
            shared = None;
        }
    }
}
