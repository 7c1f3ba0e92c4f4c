//! Plain Jobs at five embedded sites. All times are those of the pods in the sites' clusters.

mod arrays;
mod short;

use std::collections::{BTreeMap, VecDeque};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use clap::ValueEnum;
use futures::StreamExt as _;
use itertools::Itertools as _;
use krake_model::GroupId;
use krake_model::keys::{PREEMPTIBLE, REQUIRE};
use krake_model::plain::app_of;
use krake_model::resources::parse_quantity_millis;
use krake_tests::Testnet;
use krake_tests::jobs::{Run, Runs, gang, job, pod, template, tied};
use serde_json::{Value, json};
use tokio::time::sleep;

use super::measure::{median, private, processor, spread};
use super::{IDLE_TIME, LIMIT, apply, client, deployments, resource};

/// What a pod requests.
const CPU_MILLIS: u64 = 4000;
/// The run time of Jobs that only keep the sites full.
const FOREVER: Duration = Duration::from_secs(24 * 3600);
/// After this time, a site of a testnet collects capacity for a large Job.
const RESERVATION_DELAY: f64 = 10.0;
/// The machines of the trace have about this many times the cores of those in a testnet.
const TRACE_SCALE: u64 = 8;
/// Longer runs of the trace are cut to these seconds. Otherwise one pod would decide the result.
const TRACE_RUN_MAX: f64 = 3600.0;

#[derive(Debug, clap::Args)]
pub struct JobOptions {
    /// jobs: measure only these rows [default: all, or none with --trace]
    #[arg(long, value_name = "ROW", value_delimiter = ',')]
    rows: Vec<Row>,
    /// jobs: seconds for which a Job runs
    #[arg(long, value_name = "N", default_value_t = 20)]
    job_seconds: u64,
    /// jobs: the indexes of an array [default: as the row says]
    #[arg(long, value_name = "N")]
    indexes: Option<usize>,
    /// jobs: the Jobs of the row `short`
    #[arg(long, value_name = "N", default_value_t = 1500)]
    short_jobs: usize,
    /// jobs: play a CSV with the columns cpu_milli, creation_time, scheduled_time and deletion_time
    #[arg(long, value_name = "FILE")]
    trace: Option<PathBuf>,
    /// jobs: the pods of the trace run this many times as fast
    #[arg(long, value_name = "N", default_value_t = 60.0, requires = "trace")]
    speed_up: f64,
    /// jobs: play only the last N pods of the trace
    #[arg(long, value_name = "N", default_value_t = 1000, requires = "trace")]
    limit: usize,
    /// jobs: scale the arrivals of the trace so that they ask for this share of all cores
    #[arg(long, value_name = "SHARE", default_value_t = 0.9, requires = "trace")]
    trace_load: f64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Row {
    /// The makespan of 200 Jobs.
    Sweep,
    /// The rate of Jobs that end at once, and the steps for each.
    Short,
    /// The makespan of 200 Pods.
    Pods,
    /// The makespan of 100 Jobs whose pods call each other.
    Gangs,
    /// The site of such a Job is killed.
    Regroup,
    /// The makespan of one Job with 2,000 indexes, on real Kubernetes.
    Array,
    /// The same, and a site is killed halfway.
    ArrayLoss,
    /// The rate of 10,000 short indexes, and that in one cluster.
    ArrayRate,
    /// A team with plain Jobs beside one whose Jobs stay with their namespace.
    Tied,
    /// 2,000 Jobs, while the leader of their shard is killed.
    Leader,
    /// The time from the end of a pod to the next start.
    Freed,
    /// A team with 20 Jobs behind one with 280.
    Teams,
    /// A Job of 12 pods among small ones.
    Large,
    /// A service loses its site while preemptible Jobs fill all sites.
    Service,
    /// CPU and memory for 10,000 waiting Jobs.
    Waiting,
    /// The time to list one Job's pods among 2,000 Jobs, and among 20.
    Selector,
    /// A site lowers its power limit, and another one wants power, while Jobs keep coming.
    Power,
}

/// A new federation, and the runs of its pods.
struct Lab {
    runs: Runs,
    node: kube::Client,
    /// The CPU of each Kubernetes node that takes ordinary pods.
    machines: Vec<u64>,
    time: Duration,
    net: Testnet,
}

fn seconds(from: Instant, to: Instant) -> f64 {
    to.saturating_duration_since(from).as_secs_f64()
}

fn sweep(namespace: &str, count: usize, time: Duration) -> Vec<Value> {
    Vec::from_iter((0..count).map(|at| job(namespace, &format!("j{at:04}"), CPU_MILLIS, time)))
}

/// The mean of the summed `size` of the pods that ran between two times.
fn in_use(runs: &[Run], (from, to): (Instant, Instant), size: impl Fn(&Run) -> f64) -> f64 {
    let inside = |run: &Run| seconds(run.start.max(from), run.end.map_or(to, |end| end.min(to)));
    runs.iter().map(|run| size(run) * inside(run)).sum::<f64>() / seconds(from, to)
}

/// The seconds from each end to the next start on the same Kubernetes node. Capacity that is never
/// used again counts until the last start, because Jobs waited until then.
fn gaps(runs: &[Run]) -> Vec<f64> {
    let last = runs.iter().map(|run| run.start).max().unwrap();
    let ends = runs
        .iter()
        .filter_map(|run| Some((run.end?, false, &run.machine)));
    let starts = runs.iter().map(|run| (run.start, true, &run.machine));
    let (mut free, mut gaps) = (BTreeMap::<_, VecDeque<_>>::new(), Vec::new());
    for (at, is_start, machine) in ends.chain(starts).filter(|one| one.0 <= last).sorted() {
        let free = free.entry(machine).or_default();
        match is_start {
            true => gaps.extend(free.pop_front().map(|since| seconds(since, at))),
            false => free.push_back(at),
        }
    }
    gaps.extend(
        free.into_values()
            .flatten()
            .map(|since| seconds(since, last)),
    );
    gaps
}

impl Lab {
    async fn new(options: &JobOptions, row: Option<Row>) -> Self {
        let net = match row {
            Some(Row::Array | Row::ArrayLoss | Row::ArrayRate) => arrays::testnet(),
            _ => Testnet::up(&["--sites", "5"]),
        };
        Self::of(net, Duration::from_secs(options.job_seconds)).await
    }

    async fn of(net: Testnet, time: Duration) -> Self {
        let mut machines = Vec::new();
        for site in net.sites() {
            let list: Value =
                serde_json::from_slice(&site.cluster_raw("/api/v1/nodes").stdout).unwrap();
            let open = list["items"]
                .as_array()
                .unwrap()
                .iter()
                .filter(|one| one["spec"]["taints"][0].is_null());
            let cpus = open.map(|one| one["status"]["allocatable"]["cpu"].as_str().unwrap());
            machines.extend(cpus.map(|cpu| parse_quantity_millis(cpu).unwrap()));
        }
        Self {
            runs: Runs::record(&net),
            node: client(&net.sites()[0].api_kubeconfig).await,
            machines,
            time,
            net,
        }
    }

    /// How many pods can run at once.
    fn slots(&self) -> usize {
        self.machines
            .iter()
            .map(|cpu| (cpu / CPU_MILLIS) as usize)
            .sum()
    }

    /// The least time in which so many Jobs can run.
    fn bound(&self, jobs: usize) -> Duration {
        self.time * jobs.div_ceil(self.slots()) as u32
    }

    /// Writes Jobs with eight clients. Returns when it began.
    async fn submit(&self, jobs: &[Value]) -> Instant {
        let start = Instant::now();
        let writes = futures::stream::iter(jobs).for_each_concurrent(8, async |job| {
            let kind = match job["kind"].as_str() {
                Some("Pod") => resource("", "v1", "Pod", "pods"),
                Some("Service") => resource("", "v1", "Service", "services"),
                _ => resource("batch", "v1", "Job", "jobs"),
            };
            apply(&self.node, &kind, job).await;
        });
        writes.await;
        start
    }

    fn until_full(&self) {
        self.runs.until(self.slots(), LIMIT, |_| true);
    }

    /// Waits for the success of so many Jobs with one pod. Returns all runs, and says how many
    /// Jobs have started more than once.
    fn finish(&self, jobs: usize, bound: Duration) -> (Vec<Run>, usize) {
        self.runs
            .until(jobs, LIMIT + 3 * bound, |run| run.has_succeeded);
        let runs = self.runs.all();
        let again = runs.iter().map(|run| &run.name).duplicates().count();
        (runs, again)
    }

    /// The percentage of the slots that are in use between the first and the last start.
    fn busy(&self, runs: &[Run]) -> f64 {
        let span = (runs[0].start, runs[runs.len() - 1].start);
        100.0 * in_use(runs, span, |_| 1.0) / self.slots() as f64
    }

    async fn sweep(&self, kind: &str, make: fn(&str, &str, u64, Duration) -> Value) {
        let all = (0..200).map(|at| make("lab", &format!("j{at:04}"), CPU_MILLIS, self.time));
        let (start, bound) = (self.submit(&Vec::from_iter(all)).await, self.bound(200));
        let (runs, again) = self.finish(200, bound);
        let took = seconds(start, runs.iter().filter_map(|run| run.end).max().unwrap());
        println!(
            "| 200 {kind}: makespan, s; over the lower bound (goal: 1.15); sites; those that started twice | {took:.1}; {:.2}; {}; {again} |",
            took / bound.as_secs_f64(),
            runs.iter().map(|run| &run.site).unique().count(),
        );
    }

    async fn gangs(&self) {
        let sizes = (0..100).map(|at| 2 + at * 7 % 11);
        let one = |(at, pods)| {
            gang(
                job("lab", &format!("g{at:03}"), CPU_MILLIS, self.time),
                pods,
            )
        };
        let (all, pods) = (
            Vec::from_iter(sizes.clone().enumerate().flat_map(one)),
            sizes.sum(),
        );
        let (start, bound) = (self.submit(&all).await, self.bound(pods));
        let (runs, _) = self.finish(pods, bound);
        let took = seconds(start, runs.iter().filter_map(|run| run.end).max().unwrap());
        let starts = runs
            .iter()
            .map(|run| (&run.name, run.start))
            .into_group_map();
        let is_partial = |all: &&Vec<Instant>| all[all.len() - 1] - all[0] > self.time / 4;
        println!(
            "| 100 gangs of 2 to 12 pods: makespan, s; over the lower bound (goal: 1.25); started in part (goal: 0) | {took:.1}; {:.2}; {} |",
            took / bound.as_secs_f64(),
            starts.values().filter(is_partial).count(),
        );
    }

    async fn regroup(&self) {
        self.submit(&gang(job("lab", "gang", CPU_MILLIS, FOREVER), 6))
            .await;
        let home = &self.runs.until(6, LIMIT, |_| true)[0].site;
        self.net.sites()[0].watch(
            &["jobs", "gang", "-n", "lab"],
            "the gang runs",
            LIMIT,
            |job| (job["status"]["ready"] == 6).then_some(()),
        );
        let start = Instant::now();
        self.net.run(&["chaos", "kill", home]);
        let runs = self.runs.until(6, LIMIT, |run| run.site != *home);
        let down = seconds(start, runs[5].start);
        println!(
            "| a gang's site is killed: s until all its pods run again; over 30 s (goal: 1) | {down:.1}; {:.2} |",
            down / 30.0
        );
    }

    async fn tied(&self) {
        // Different run times keep the Jobs from ending together.
        let time = |at: u32| self.time / 2 + self.time * (at * 37 % 100) / 100;
        let jobs =
            |team| (0..150).map(move |at| job(team, &format!("j{at:04}"), CPU_MILLIS, time(at)));
        self.submit(&Vec::from_iter(jobs("tied").map(tied))).await;
        let home = &self.runs.until(5, LIMIT, |_| true)[0].site;
        let rivals = jobs("plain").map(|mut job| {
            job["metadata"]["annotations"][REQUIRE] = format!("site = {home}").into();
            job
        });
        let start = self.submit(&Vec::from_iter(rivals)).await + self.time;
        let runs = self
            .runs
            .until(60, LIMIT + 30 * self.time, |run| run.start > start);
        let plain = runs.iter().filter(|run| run.namespace == "plain").count();
        println!(
            "| a team with plain Jobs beside one with tied Jobs: % of the freed places (goal: 40 to 60) | {:.0} |",
            100.0 * plain as f64 / runs.len() as f64
        );
    }

    async fn selector(&self) {
        let small =
            |namespace, at| job(namespace, &format!("j{at:04}"), 10, Duration::from_secs(1));
        let all = [("few", 20), ("many", 2000)]
            .map(|(name, count)| (0..count).map(move |at| small(name, at)));
        self.submit(&Vec::from_iter(all.into_iter().flatten()))
            .await;
        self.finish(2020, LIMIT);
        while self.net.sites()[0]
            .get(&["applications", "job_j1999", "-n", "many"])
            .is_some()
        {
            sleep(Duration::from_secs(1)).await;
        }
        sleep(IDLE_TIME).await;
        let mut times = [Vec::new(), Vec::new()];
        for round in 0..400 {
            let (namespace, job) = (["few", "many"][round % 2], round / 2 % 20);
            let path =
                format!("/api/v1/namespaces/{namespace}/pods?labelSelector=job-name%3Dj{job:04}");
            let (start, request) = (Instant::now(), http::Request::get(path).body(Vec::new()));
            let list: Value = self.node.request(request.unwrap()).await.unwrap();
            times[round % 2].push(1e3 * seconds(start, Instant::now()));
            assert_eq!(list["items"].as_array().unwrap().len(), 1);
        }
        let [few, many] = times.map(median);
        println!(
            "| one Job's pods listed among 20 Jobs, median ms; among 2,000; their ratio (goal: 2) | {few:.1}; {many:.1}; {:.2} |",
            many / few
        );
    }

    async fn leader(&self) {
        self.submit(&sweep("lab", 2000, self.time)).await;
        self.runs.until(500, LIMIT + self.bound(2000), |_| true);
        let status: Value =
            serde_json::from_slice(&self.net.sites()[0].raw("/v1/status").stdout).unwrap();
        let shards = status["federation"]["shards"].as_u64().unwrap() as u16;
        let group = GroupId::of_shard(app_of("lab").shard(shards)).to_string();
        let mut groups = status["groups"].as_array().unwrap().iter();
        let leader = groups.find(|one| one["group"] == group).unwrap()["leader"]
            .as_str()
            .unwrap();
        self.net.run(&["chaos", "kill", leader, "--node-only"]);
        // The shard elects another leader meanwhile, and the site does not count as lost yet.
        sleep(Duration::from_secs(5)).await;
        self.net.run(&["chaos", "restart", leader]);
        let (runs, again) = self.finish(2000, self.bound(2000));
        println!(
            "| 2,000 Jobs, with a leader killed: succeeded; started twice (goal: 0); % of the slots in use while Jobs wait (goal: 90) | {}; {again}; {:.1} |",
            runs.iter()
                .filter(|run| run.has_succeeded)
                .map(|run| &run.name)
                .unique()
                .count(),
            self.busy(&runs),
        );
    }

    async fn freed(&self) {
        // Different run times keep the Jobs from ending together.
        let time = |at: u32| self.time / 2 + self.time * (at * 37 % 100) / 100;
        let jobs = (0..300).map(|at| job("lab", &format!("j{at:04}"), CPU_MILLIS, time(at)));
        self.submit(&Vec::from_iter(jobs)).await;
        let runs = self.runs.until(300, LIMIT + 3 * self.bound(300), |_| true);
        println!(
            "| capacity freed until the next start, s p50 / p95 / p99 / max (goals: 1, 3); % of the slots in use | {}; {:.1} |",
            spread(gaps(&runs)),
            self.busy(&runs),
        );
    }

    async fn teams(&self) {
        self.submit(&sweep("many", 280, self.time)).await;
        self.until_full();
        let start = self.submit(&sweep("few", 20, self.time)).await;
        let runs = (self.runs).until(20, LIMIT + self.bound(300), |run| run.namespace == "few");
        let wait = median(runs.iter().map(|run| seconds(start, run.start)).collect());
        println!(
            "| 20 Jobs behind 280 of another team: median wait, s; over one run (goal: 1) | {wait:.1}; {:.2} |",
            wait / self.time.as_secs_f64(),
        );
    }

    async fn large(&self) {
        self.submit(&sweep("small", 400, self.time)).await;
        self.until_full();
        let mut large = job("large", "large", CPU_MILLIS, self.time);
        (large["spec"]["parallelism"], large["spec"]["completions"]) = (12.into(), 12.into());
        let start = self.submit(&[large]).await;
        let runs = (self.runs).until(12, LIMIT + self.bound(400), |run| run.namespace == "large");
        let wait = seconds(start, runs[11].start);
        println!(
            "| a Job of 12 pods among small ones: s until all have started; over reservation delay + one run + 10 s (goal: 1); s between its first and last pod | {wait:.1}; {:.2}; {:.1} |",
            wait / (RESERVATION_DELAY + self.time.as_secs_f64() + 10.0),
            seconds(runs[0].start, runs[11].start),
        );
    }

    async fn service(&self) {
        let pod = template("shop", "web", CPU_MILLIS);
        let web = json!({"apiVersion": "apps/v1", "kind": "Deployment",
            "metadata": {"namespace": "shop", "name": "web"},
            "spec": {"replicas": 2, "selector": {"matchLabels": pod["metadata"]["labels"]}, "template": pod}});
        apply(&self.node, &deployments(), &web).await;
        let home = &self.runs.until(2, LIMIT, |_| true)[0].site;
        let app = ["applications", "objects", "-n", "shop"];
        self.net.sites()[0].watch(&app, "the service is ready", LIMIT, |app| {
            (app["status"]["phase"] == "Running").then_some(())
        });
        let mut jobs = sweep("batch", self.slots() + 20, FOREVER);
        for job in &mut jobs {
            job["metadata"]["annotations"][PREEMPTIBLE] = "true".into();
        }
        self.submit(&jobs).await;
        self.until_full();
        let start = Instant::now();
        self.net.run(&["chaos", "kill", home]);
        let runs = (self.runs).until(2, LIMIT, |run| run.namespace == "shop" && run.site != *home);
        let down = seconds(start, runs[1].start);
        // Simulated pods stop at once, so their grace period adds nothing to the bound.
        println!(
            "| a lost service, all sites full of preemptible Jobs: s until its pods start; over 30 s (goal: 1); Jobs stopped for its 2 pods | {down:.1}; {:.2}; {} |",
            down / 30.0,
            self.runs
                .all()
                .iter()
                .filter(|run| run.site != *home && run.end.is_some())
                .count(),
        );
    }

    async fn waiting(&self) {
        self.submit(&sweep("full", self.slots(), FOREVER)).await;
        self.until_full();
        let pids = Vec::from_iter(self.net.sites().iter().map(|site| site.pid));
        let each = |read: fn(u32) -> f64| Vec::from_iter(pids.iter().copied().map(read));
        let most = |now: Vec<f64>, before: Vec<f64>| {
            now.iter()
                .zip(before)
                .map(|(now, before)| now - before)
                .fold(0.0, f64::max)
        };
        let memory = each(private);
        for team in 0..5 {
            self.submit(&sweep(&format!("team-{team}"), 2000, self.time))
                .await;
        }
        sleep(2 * IDLE_TIME).await;
        let spent = each(|pid| processor(&[pid]));
        sleep(IDLE_TIME).await;
        println!(
            "| 10,000 waiting Jobs in five namespaces, busiest node: % of a core (goal: 15); KiB for each (goal: 10) | {:.1}; {:.1} |",
            100.0 * most(each(|pid| processor(&[pid])), spent) / IDLE_TIME.as_secs_f64(),
            most(each(private), memory) * 1024.0 / 10_000.0,
        );
    }

    async fn power(&self) {
        const WATTS: f64 = CPU_MILLIS as f64 / 200.0;
        const GOALS: [(&str, &str, f64); 2] =
            [("stockholm", "limit", 90.0), ("warsaw", "wanted", 110.0)];
        let (start, pause) = (Instant::now(), self.time / 30);
        let (set, end) = (
            start + 2 * self.time,
            start + 2 * self.time + Duration::from_secs(90),
        );
        let mut is_set = false;
        // Thirty Jobs run at a time, so that each has a choice.
        for at in 0.. {
            let due = start + pause * at;
            tokio::time::sleep_until(due.into()).await;
            if due >= end {
                break;
            } else if due >= set && !std::mem::replace(&mut is_set, true) {
                for (site, lever, watts) in GOALS {
                    self.net
                        .run(&["chaos", "metric", site, &format!("power_{lever}={watts}")]);
                }
            }
            let mut job = job("lab", &format!("j{at:04}"), CPU_MILLIS, self.time);
            job["metadata"]["annotations"][PREEMPTIBLE] = "true".into();
            self.submit(&[job]).await;
        }
        let runs = self.runs.all();
        for (site, lever, goal) in GOALS {
            let watts = |span| {
                in_use(
                    &runs,
                    span,
                    |run| if run.site == site { WATTS } else { 0.0 },
                )
            };
            let second = |at: u32| set + Duration::from_secs(at.into());
            let each = Vec::from_iter((0..90).map(|at| watts((second(at), second(at + 1)))));
            let met = each
                .iter()
                .position(|watts| (watts - goal).abs() <= WATTS)
                .unwrap_or(89);
            let (least, most) = each[met..].iter().copied().minmax().into_option().unwrap();
            println!(
                "| power {lever} of {goal} W, Jobs of {WATTS} W: s until it is met; over 60 s (goal: 1); W afterwards: least, mean, most | {}; {:.2}; {least:.0}, {:.0}, {most:.0} |",
                met + 1,
                (met + 1) as f64 / 60.0,
                watts((second(met as u32), end)),
            );
        }
    }

    /// Plays the CPU requests of a trace. A testnet has too few GPUs for the rest.
    async fn play(&self, pods: &[Traced], load: f64) {
        let (cpu, largest) = (
            self.machines.iter().sum::<u64>() as f64,
            *self.machines.iter().max().unwrap(),
        );
        let size = |pod: &Traced| (pod.cpu_millis / TRACE_SCALE).clamp(1, largest);
        let work: f64 = pods
            .iter()
            .map(|pod| size(pod) as f64 * pod.time.as_secs_f64())
            .sum();
        let (first, last) = (pods[0].created, pods[pods.len() - 1].created);
        let (start, span) = (Instant::now(), Duration::from_secs_f64(work / cpu / load));
        let due =
            |pod: &Traced| start + span.mul_f64((pod.created - first) / (last - first).max(1.0));
        let arrivals = futures::stream::iter(pods.iter().enumerate()).for_each_concurrent(
            8,
            async |(at, pod)| {
                tokio::time::sleep_until(due(pod).into()).await;
                self.submit(&[job("trace", &at.to_string(), size(pod), pod.time)])
                    .await;
            },
        );
        arrivals.await;
        let longest = pods.iter().map(|pod| pod.time).max().unwrap();
        let (runs, again) = self.finish(pods.len(), span + longest);
        let pod = |run: &Run| &pods[run.name.parse::<usize>().unwrap()];
        let span = (start, runs[runs.len() - 1].start);
        println!(
            "| {} Jobs of a trace that ask for {:.0} % of the cores: % in use until the last start; wait, s p50 / p95 / p99 / max; started twice | {:.1}; {}; {again} |",
            pods.len(),
            100.0 * load,
            100.0 * in_use(&runs, span, |run| size(pod(run)) as f64) / cpu,
            spread(
                runs.iter()
                    .map(|run| seconds(due(pod(run)), run.start))
                    .collect()
            ),
        );
    }
}

/// A pod of a trace.
struct Traced {
    cpu_millis: u64,
    /// In seconds of the trace.
    created: f64,
    /// How long it runs here.
    time: Duration,
}

/// The last pods of a trace that were scheduled, in the order of their creation.
fn read(file: &Path, options: &JobOptions) -> Vec<Traced> {
    assert!(
        options.speed_up > 0.0 && options.trace_load > 0.0,
        "--speed-up and --trace-load must be positive"
    );
    let text =
        std::fs::read_to_string(file).unwrap_or_else(|error| panic!("{}: {error}", file.display()));
    let header = text.lines().next().unwrap_or_default();
    let columns = [
        "cpu_milli",
        "creation_time",
        "scheduled_time",
        "deletion_time",
    ]
    .map(|name| {
        let found = header.split(',').position(|one| one == name);
        found.unwrap_or_else(|| panic!("{} has no column {name}", file.display()))
    });
    let pods = text.lines().skip(1).filter_map(|line| {
        let [cpu, created, start, end] =
            columns.map(|at| line.split(',').nth(at)?.parse::<f64>().ok());
        Some(Traced {
            cpu_millis: cpu? as u64,
            created: created?,
            time: Duration::from_secs_f64(
                (end? - start?).clamp(1.0, TRACE_RUN_MAX) / options.speed_up,
            ),
        })
    });
    let pods = pods.sorted_by(|one, other| one.created.total_cmp(&other.created));
    let pods = Vec::from_iter(pods.tail(options.limit));
    assert!(!pods.is_empty(), "{} has no pod to play", file.display());
    pods
}

pub async fn run(options: &JobOptions, before: Option<&Path>) {
    let trace = options.trace.as_ref().map(|file| read(file, options));
    let is_all = options.rows.is_empty() && trace.is_none();
    for row in if is_all {
        Row::value_variants()
    } else {
        &options.rows
    } {
        let lab = async || Lab::new(options, Some(*row)).await;
        match row {
            Row::Short => short::run(options.short_jobs, before).await,
            Row::Sweep => lab().await.sweep("Jobs", job).await,
            Row::Pods => lab().await.sweep("Pods", pod).await,
            Row::Gangs => lab().await.gangs().await,
            Row::Regroup => lab().await.regroup().await,
            Row::Array => lab().await.array(options.indexes.unwrap_or(2000)).await,
            Row::ArrayLoss => {
                lab()
                    .await
                    .array_loss(options.indexes.unwrap_or(2000))
                    .await
            }
            Row::ArrayRate => {
                lab()
                    .await
                    .array_rate(options.indexes.unwrap_or(10_000))
                    .await
            }
            Row::Tied => lab().await.tied().await,
            Row::Leader => lab().await.leader().await,
            Row::Freed => lab().await.freed().await,
            Row::Teams => lab().await.teams().await,
            Row::Large => lab().await.large().await,
            Row::Service => lab().await.service().await,
            Row::Waiting => lab().await.waiting().await,
            Row::Selector => lab().await.selector().await,
            Row::Power => lab().await.power().await,
        }
    }
    if let Some(pods) = trace {
        Lab::new(options, None)
            .await
            .play(&pods, options.trace_load)
            .await;
    }
}
