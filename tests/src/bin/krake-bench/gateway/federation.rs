//! What clients notice when an exposed application moves, or when its site is killed.

use std::sync::Arc;
use std::time::{Duration, Instant};

use itertools::Itertools as _;
use krake_tests::apps::ctl;
use krake_tests::{Site, Testnet, succeeded, wait_for};
use kube::api::DynamicObject;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::sync::oneshot;
use tokio::task::{JoinHandle, JoinSet};

use crate::measure::spread;
use crate::{LIMIT, Times, application, client, follow, resource};

const MOVES: usize = 20;
const KILLS: usize = 5;
/// The time between two requests of one [`Load`].
const INTERVAL: Duration = Duration::from_millis(10);
/// This is longer than a gateway waits for a copy, so that its own answer is seen.
const ANSWER_WITHIN: Duration = Duration::from_secs(15);

pub(super) struct Answer {
    /// The site of the gateway.
    gateway: String,
    pub(super) sent: Instant,
    pub(super) at: Instant,
    /// The site that the page names, or why the request failed.
    pub(super) site: Result<String, String>,
}

/// Requests at a fixed rate, to the gateways in turn. A request does not wait for earlier ones.
pub(super) struct Load {
    answers: Arc<Mutex<Vec<Answer>>>,
    stop: oneshot::Sender<()>,
    task: JoinHandle<()>,
}

impl Load {
    pub(super) fn start(sites: &[Site], app: &str, keeps_alive: bool) -> Self {
        let http = reqwest::Client::builder()
            .tls_certs_only([])
            .no_proxy()
            .retry(reqwest::retry::never())
            .pool_max_idle_per_host(if keeps_alive { usize::MAX } else { 0 })
            .timeout(ANSWER_WITHIN);
        let (http, host) = (http.build().unwrap(), format!("{app}.default.localhost"));
        let (answers, (stop, mut stopped)) = (Arc::<Mutex<Vec<_>>>::default(), oneshot::channel());
        let (sites, noted) = (sites.to_vec(), Arc::clone(&answers));
        let task = tokio::spawn(async move {
            let (mut ticks, mut requests) = (tokio::time::interval(INTERVAL), JoinSet::new());
            for site in sites.iter().cycle() {
                tokio::select! {
                    _ = ticks.tick() => {}
                    _ = &mut stopped => break,
                }
                let request = http.get(format!("http://{}/", site.gateway.unwrap().http));
                let request = request.header(http::header::HOST, &host);
                let (gateway, noted) = (site.name.clone(), Arc::clone(&noted));
                requests.spawn(async move {
                    let sent = Instant::now();
                    let site = ask(request).await.map_err(|error| format!("{error:#}"));
                    let at = Instant::now();
                    noted.lock().push(Answer {
                        gateway,
                        sent,
                        at,
                        site,
                    });
                });
            }
            requests.join_all().await;
        });
        Self {
            answers,
            stop,
            task,
        }
    }

    /// Waits for the first page that a gateway delivers after `since` from a site that is `wanted`.
    /// Returns its time and its site.
    pub(super) fn first(
        &self,
        gateway: &Site,
        since: Instant,
        wanted: impl Fn(&str) -> bool,
    ) -> (Instant, String) {
        wait_for(&format!("an answer at {}", gateway.name), LIMIT, || {
            self.answers.lock().iter().find_map(|answer| {
                let site = answer.site.as_ref().ok()?;
                (answer.at > since && answer.gateway == gateway.name && wanted(site))
                    .then(|| (answer.at, site.clone()))
            })
        })
    }

    /// Waits for the open requests, and returns all answers.
    pub(super) async fn finish(self) -> Vec<Answer> {
        drop(self.stop);
        self.task.await.unwrap();
        std::mem::take(&mut self.answers.lock())
    }
}

/// The site that the page of a simulated pod names.
async fn ask(request: reqwest::RequestBuilder) -> anyhow::Result<String> {
    let answer = request.send().await?;
    let (status, page) = (answer.status(), answer.text().await?);
    let site = page.split_once(" at site ");
    match site.and_then(|(_, rest)| rest.split_once(',')) {
        Some((site, _)) if status.is_success() => Ok(site.to_owned()),
        _ => anyhow::bail!("{status}: {}", page.trim()),
    }
}

/// Applies an exposed application, and waits until it answers at all gateways. Returns its site.
async fn expose(net: &Testnet, name: &str, migration: Value) -> String {
    let mut app = application(name, &json!({"detectAfter": "5s"}));
    let service = json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": name},
        "spec": {"selector": {"app": name}, "ports": [{"port": 80}]}});
    let manifests = app["spec"]["source"]["manifests"].as_array_mut();
    manifests.unwrap().push(service);
    app["spec"]["expose"] = json!([{"service": name, "port": 80}]);
    app["spec"]["migration"] = migration;
    succeeded(&net.sites()[0].apply(&app));
    let (start, load) = (Instant::now(), Load::start(net.sites(), name, false));
    let sites = net.sites().iter();
    let mut sites = sites.map(|gateway| load.first(gateway, start, |_| true).1);
    let site = sites.all_equal_value().unwrap();
    load.finish().await;
    site
}

pub async fn run() {
    let net = Testnet::up(&["--sites", "3", "--gateways"]);
    println!("| three sites with gateways | result |");
    println!("| --- | --- |");
    moves(&net).await;
    kills(&net).await;
    println!();
}

async fn moves(net: &Testnet) {
    let home = expose(net, "shop", json!({"overlap": "2s"})).await;
    let loads = [true, false].map(|keeps_alive| Load::start(net.sites(), "shop", keeps_alive));
    let names = net.sites().iter().map(|site| &site.name).cycle();
    for to in names.skip_while(|name| **name != home).skip(1).take(MOVES) {
        succeeded(&ctl(net, &format!("move shop --to {to} --wait")));
        let moved = Instant::now();
        for (load, gateway) in loads.iter().cartesian_product(net.sites()) {
            load.first(gateway, moved, |site| site == to);
        }
    }
    // Requests may also fail while the last old copy is deleted.
    tokio::time::sleep(Duration::from_secs(2)).await;
    for (what, load) in ["kept alive", "new connection each"].iter().zip(loads) {
        let answers = load.finish().await;
        let failures = answers.iter().filter_map(|one| one.site.as_ref().err());
        for (reason, count) in failures.clone().counts() {
            eprintln!("{what}: {count} times {reason}");
        }
        println!(
            "| failed requests in {MOVES} moves, 100 a second, {what} (goal: 0) | {} of {} |",
            failures.count(),
            answers.len()
        );
    }
}

fn is_ready(pod: &DynamicObject) -> bool {
    let conditions = pod.data["status"]["conditions"].as_array();
    let mut conditions = conditions.into_iter().flatten();
    conditions.any(|condition| condition["type"] == "Ready" && condition["status"] == "True")
}

async fn kills(net: &Testnet) {
    let mut times = Vec::new();
    for round in 0..KILLS {
        // Each round has its own application, so that no pod of an earlier round counts as ready.
        let name = format!("lost-{round}");
        let lost = expose(net, &name, json!({"enabled": false})).await;
        let mut others = net.sites().to_vec();
        others.retain(|site| site.name != lost);
        let pods = Times::default();
        for site in &others {
            let (cluster, kind) = (
                client(&site.kubeconfig).await,
                resource("", "v1", "Pod", "pods"),
            );
            follow(cluster, kind, is_ready, Arc::clone(&pods));
        }
        net.run(&["chaos", "kill", &lost]);
        let (killed, load) = (Instant::now(), Load::start(&others, &name, false));
        let (_, new) = load.first(&others[0], killed, |site| site != lost);
        let third = others.iter().find(|site| site.name != new).unwrap();
        let (answered, _) = load.first(third, killed, |site| site == new);
        let ready = wait_for("the new pod", LIMIT, || {
            let pods = pods.lock().unwrap();
            let own = pods.iter().filter(|(pod, _)| pod.starts_with(&name));
            own.map(|(_, at)| *at).min()
        });
        times.push(answered.saturating_duration_since(ready).as_secs_f64() * 1e3);
        load.finish().await;
        net.run(&["chaos", "restart", &lost]);
    }
    println!(
        "| site killed: new pod ready in its cluster to first answer at the third site's gateway, ms p50 / p95 / p99 / max (goal: at most 1000), n={KILLS} | {} |",
        spread(times)
    );
}
