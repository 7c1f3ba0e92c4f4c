//! Whether an application fits, as the Kubernetes driver says beforehand, against what the real
//! scheduler does.
//!
//! Each round makes a small cluster from a seed, with pods that run already, asks the driver's pure
//! function, and then applies the workload. All rounds share one control plane: every pod selects
//! the machines of its round. A failure prints the seed and how to run it again:
//!
//! ```text
//! KRAKE_SCHEDULER_SEEDS=17 cargo test --test system-kubernetes scheduler
//! KRAKE_SCHEDULER_SEEDS=1000..2000 cargo test --test system-kubernetes scheduler
//! ```

#![allow(clippy::unwrap_used, reason = "a test that cannot go on stops")]

#[path = "../../../crates/k8s-driver/src/fit/tests/generate.rs"]
#[allow(
    dead_code,
    unreachable_pub,
    reason = "the driver's own tests use this file, too"
)]
mod generate;

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use futures::StreamExt;
use generate::{Level, Round, round};
use krake_k8s_driver::fit::{ClusterState, Demand, Machine, Placed, Volumes, fits};
use krake_testnet::kube::{Capacity, RealCluster};
use kube::Client;
use kube::config::{KubeConfigOptions, Kubeconfig};
use serde_json::{Value, json};

/// Seeds of each level unless told otherwise.
const SEEDS: [(Level, u64); 3] = [(Level::Single, 80), (Level::Equal, 30), (Level::Mixed, 30)];
/// So many rounds are in the cluster at a time. The scheduler sends at most 50 requests a second, and
/// tries pods without a machine again and again.
const AT_ONCE: usize = 70;
/// Requests under way at a time.
const REQUESTS: usize = 24;
/// A state comes about within this time, also on a busy machine.
const WITHIN: Duration = Duration::from_secs(120);
const LOOK: Duration = Duration::from_millis(200);

struct Play {
    level: Level,
    seed: u64,
    namespace: String,
    round: Round,
    answer: Result<(), String>,
}

/// What the scheduler has done with the pods of a round.
#[derive(Debug, PartialEq)]
enum Outcome {
    /// It has not seen all pods yet.
    Open,
    Placed,
    /// Some pod has no machine, with the scheduler's reason.
    Left(String),
}

struct Api(Client);

impl Api {
    async fn send(&self, method: &str, path: &str, body: &Value) -> Result<Value, kube::Error> {
        let body = if body.is_null() {
            Vec::new()
        } else {
            body.to_string().into_bytes()
        };
        let request = http::Request::builder()
            .method(method)
            .uri(path)
            .header("content-type", "application/json")
            .body(body);
        self.0.request::<Value>(request.unwrap()).await
    }

    /// Creates objects. Tries again while a new namespace has no service account.
    async fn create_all(&self, objects: impl IntoIterator<Item = (String, Value)>) {
        let create = |(path, object): (String, Value)| async move {
            let started = Instant::now();
            while let Err(error) = self.send("POST", &path, &object).await {
                assert!(started.elapsed() < WITHIN, "{path}: {error}\n{object}");
                tokio::time::sleep(LOOK).await;
            }
        };
        let calls = futures::stream::iter(objects).map(create);
        calls.buffer_unordered(REQUESTS).collect::<Vec<()>>().await;
    }

    async fn list(&self, path: &str) -> Vec<Value> {
        let list = self.send("GET", path, &Value::Null).await.unwrap();
        list["items"].as_array().unwrap().clone()
    }

    /// Waits until all machines are ready and the taints of their first moments are gone.
    async fn ready_nodes(&self, count: usize) -> Vec<Value> {
        let started = Instant::now();
        loop {
            let nodes = self.list("/api/v1/nodes?labelSelector=round").await;
            let is_new = |node: &&Value| {
                let taints = node["spec"]["taints"].as_array().into_iter().flatten();
                let conditions = node["status"]["conditions"]
                    .as_array()
                    .into_iter()
                    .flatten();
                let mut ready = conditions.filter(|one| one["type"] == "Ready");
                ready.all(|one| one["status"] != "True")
                    || taints
                        .into_iter()
                        .any(|taint| taint["key"].as_str().unwrap().ends_with("/not-ready"))
            };
            if nodes.len() == count && !nodes.iter().any(|node| is_new(&node)) {
                return nodes;
            }
            assert!(started.elapsed() < WITHIN, "machines do not become ready");
            tokio::time::sleep(LOOK).await;
        }
    }
}

fn text<'a>(value: &'a Value, pointer: &str) -> &'a str {
    value
        .pointer(pointer)
        .and_then(Value::as_str)
        .unwrap_or_default()
}

/// What the driver says about a round.
fn predict(play: &Play, nodes: &[Value], pods: &[Value]) -> Result<(), String> {
    let of_round = |node: &&Value| text(node, "/metadata/labels/round") == play.namespace;
    let machines = nodes.iter().filter(of_round).map(|node| {
        let machine = Machine::read(&serde_json::from_value(node.clone()).unwrap());
        (text(node, "/metadata/name").to_owned(), machine)
    });
    let of_round = |pod: &&Value| text(pod, "/metadata/namespace") == play.namespace;
    let pods = pods.iter().filter(of_round).filter_map(|pod| {
        let name = format!("{}/{}", play.namespace, text(pod, "/metadata/name"));
        Some((
            name,
            Placed::read(&serde_json::from_value(pod.clone()).unwrap())?,
        ))
    });
    let (machines, pods) = (machines.collect(), pods.collect());
    let cluster = ClusterState {
        machines: &machines,
        pods: &pods,
        growth: None,
        devices: &krake_k8s_driver::fit::Devices::default(),
    };
    let manifests = &play.round.manifests;
    let demand = Demand::read("new", &play.namespace, manifests, &Volumes::new());
    fits(&cluster, &demand.unwrap(), &[]).map_err(|error| error.to_string())
}

/// What has become of the workload of a round.
fn outcome(play: &Play, pods: &[&Value], daemons: &BTreeMap<String, Value>) -> Outcome {
    let mut left = None;
    for manifest in &play.round.manifests {
        let name = text(manifest, "/metadata/name");
        let wanted = match text(manifest, "/kind") {
            "Deployment" => manifest["spec"]["replicas"].as_u64(),
            "DaemonSet" => {
                let daemon = daemons.get(&format!("{}/{name}", play.namespace));
                let status = daemon.map(|daemon| &daemon["status"]);
                let is_seen = |status: &&Value| status["observedGeneration"].is_u64();
                status
                    .filter(is_seen)
                    .and_then(|status| status["desiredNumberScheduled"].as_u64())
            }
            _ => Some(1),
        };
        let own = pods
            .iter()
            .filter(|pod| text(pod, "/metadata/name").starts_with(name));
        let own: Vec<&&Value> = own.collect();
        if wanted != Some(own.len() as u64) {
            return Outcome::Open;
        }
        for pod in own
            .iter()
            .filter(|pod| text(pod, "/spec/nodeName").is_empty())
        {
            let conditions = pod["status"]["conditions"].as_array().into_iter().flatten();
            let refusal = conditions
                .into_iter()
                .find(|one| one["reason"] == "Unschedulable");
            let Some(refusal) = refusal else {
                return Outcome::Open;
            };
            left = Some(text(refusal, "/message").to_owned());
        }
    }
    left.map_or(Outcome::Placed, Outcome::Left)
}

fn collection(namespace: &str, object: &Value) -> String {
    match text(object, "/kind") {
        "Pod" => format!("/api/v1/namespaces/{namespace}/pods"),
        kind => format!(
            "/apis/apps/v1/namespaces/{namespace}/{}s",
            kind.to_lowercase()
        ),
    }
}

/// Runs rounds at the same time. Returns what the scheduler did in each.
async fn run(api: &Api, plays: &mut [Play]) -> Vec<Outcome> {
    let namespaces = plays.iter().map(|play| {
        let namespace =
            json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": play.namespace}});
        ("/api/v1/namespaces".to_owned(), namespace)
    });
    let nodes = plays.iter().flat_map(|play| play.round.nodes.clone());
    let nodes: Vec<_> = nodes
        .map(|node| ("/api/v1/nodes".to_owned(), node))
        .collect();
    let count = nodes.len();
    api.create_all(namespaces.chain(nodes)).await;
    let nodes = api.ready_nodes(count).await;
    let of = |objects: fn(&Round) -> &Vec<Value>| {
        let all = plays.iter().flat_map(move |play| {
            let objects = objects(&play.round).iter();
            objects.map(|object| (collection(&play.namespace, object), object.clone()))
        });
        all.collect::<Vec<_>>()
    };
    api.create_all(of(|round| &round.pods)).await;
    let pods = api.list("/api/v1/pods").await;
    let workloads = of(|round| &round.manifests);
    for play in plays.iter_mut() {
        play.answer = predict(play, &nodes, &pods);
    }
    api.create_all(workloads).await;
    let started = Instant::now();
    loop {
        let pods = api.list("/api/v1/pods").await;
        let daemons = api.list("/apis/apps/v1/daemonsets").await.into_iter();
        let key = |object: &Value| {
            let name = text(object, "/metadata/name");
            format!("{}/{name}", text(object, "/metadata/namespace"))
        };
        let daemons = daemons.map(|daemon| (key(&daemon), daemon)).collect();
        let mut by_namespace: BTreeMap<&str, Vec<&Value>> = BTreeMap::new();
        for pod in &pods {
            let namespace = text(pod, "/metadata/namespace");
            by_namespace.entry(namespace).or_default().push(pod);
        }
        let none = Vec::new();
        let outcomes = plays.iter().map(|play| {
            let pods = by_namespace.get(play.namespace.as_str()).unwrap_or(&none);
            outcome(play, pods, &daemons)
        });
        let outcomes: Vec<Outcome> = outcomes.collect();
        // The scheduler tries a pod again when another one has come that it must be near.
        let is_done = |(play, outcome): (&Play, &Outcome)| match outcome {
            Outcome::Open => false,
            Outcome::Placed => true,
            Outcome::Left(_) => play.answer.is_err(),
        };
        if plays.iter().zip(&outcomes).all(is_done) || started.elapsed() > WITHIN {
            // Pods that wait would keep the scheduler from those of the next rounds.
            let workloads = plays.iter().flat_map(|play| {
                let manifests = play.round.manifests.iter();
                manifests.map(|object| {
                    let name = text(object, "/metadata/name");
                    format!("{}/{name}", collection(&play.namespace, object))
                })
            });
            let nodes = plays.iter().flat_map(|play| &play.round.nodes);
            let nodes = nodes.map(|node| format!("/api/v1/nodes/{}", text(node, "/metadata/name")));
            let names = workloads.chain(nodes);
            let delete =
                |path: String| async move { api.send("DELETE", &path, &Value::Null).await };
            let calls = futures::stream::iter(names).map(delete);
            let deleted: Vec<_> = calls.buffer_unordered(REQUESTS).collect().await;
            assert!(deleted.iter().all(Result::is_ok), "{deleted:?}");
            return outcomes;
        }
        tokio::time::sleep(LOOK).await;
    }
}

fn plays() -> Vec<Play> {
    let given = std::env::var("KRAKE_SCHEDULER_SEEDS").ok().map(|text| {
        let number = |text: &str| {
            let number = text.trim().parse::<u64>();
            number.expect("KRAKE_SCHEDULER_SEEDS: 7, 7,8 or 7..9")
        };
        match text.split_once("..") {
            Some((from, to)) => (number(from)..number(to)).collect(),
            None => text.split(',').map(number).collect::<Vec<u64>>(),
        }
    });
    let seeds = |count: u64| given.clone().unwrap_or_else(|| (0..count).collect());
    let play = |level: Level, seed: u64| {
        let letter = match level {
            Level::Single => 's',
            Level::Equal => 'e',
            Level::Mixed => 'm',
        };
        let namespace = format!("{letter}{seed}");
        Play {
            level,
            seed,
            round: round(seed, level, &namespace),
            namespace,
            answer: Ok(()),
        }
    };
    let all = SEEDS.into_iter().flat_map(|(level, count)| {
        let seeds = seeds(count).into_iter();
        seeds.map(move |seed| play(level, seed))
    });
    all.collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_driver_knows_what_the_scheduler_will_do() {
    let scratch = tempfile::tempdir().unwrap();
    let capacity = Capacity::default();
    let cluster = RealCluster::start(scratch.path(), "scheduler", &capacity)
        .await
        .unwrap();
    let file = Kubeconfig::read_from(&cluster.kubeconfig).unwrap();
    let options = KubeConfigOptions::default();
    let config = kube::Config::from_custom_kubeconfig(file, &options)
        .await
        .unwrap();
    let api = Api(Client::try_from(config).unwrap());
    let started = Instant::now();
    let mut plays = plays();
    let mut failures = Vec::new();
    // By level: rounds in which all pods found a place, and how many of them were refused.
    let mut placed = [(0, 0); 3];
    for plays in plays.chunks_mut(AT_ONCE) {
        let outcomes = run(&api, plays).await;
        for (play, outcome) in plays.iter().zip(outcomes) {
            let (all, refused) = &mut placed[play.level as usize];
            *all += usize::from(outcome == Outcome::Placed);
            *refused += usize::from(outcome == Outcome::Placed && play.answer.is_err());
            let agrees = match (&play.answer, &outcome) {
                (_, Outcome::Open) | (Ok(()), Outcome::Left(_)) => false,
                (Ok(()), Outcome::Placed) | (Err(_), Outcome::Left(_)) => true,
                (Err(_), Outcome::Placed) => play.level != Level::Single,
            };
            if !agrees {
                failures.push(format!(
                    "seed {} ({}): the driver says {:?}, the scheduler {outcome:?}",
                    play.seed, play.namespace, play.answer
                ));
            }
        }
    }
    eprintln!(
        "{} rounds in {:.1} s; placed, and refused nevertheless: {placed:?}",
        plays.len(),
        started.elapsed().as_secs_f64()
    );
    cluster.stop().await;
    assert!(
        failures.is_empty(),
        "{} differences; run one again with KRAKE_SCHEDULER_SEEDS=SEED cargo test --test system-kubernetes scheduler\n\n{}",
        failures.len(),
        failures.join("\n")
    );
}
