//! What a site's node spends on reading its metrics from a Prometheus, and how soon all nodes
//! decide with a new value.

use std::collections::HashMap;
use std::fmt::Write as _;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use axum::extract::Query;
use axum::{Json, Router};
use krake_tests::{Site, Testnet};
use serde_json::{Value, json};

use super::measure::{counted, processor, spread};
use super::{LIMIT, application};

/// As many metrics as a site can have.
const METRICS: usize = 64;
/// The metrics that the testnet writes into the configuration of its sites.
const FIXED: [&str; 4] = ["carbon", "price", "pue", "erf"];
/// How long each part is measured.
const TIME: Duration = Duration::from_secs(30);
/// How often the value changes.
const CHANGES: u64 = 20;
/// How often the nodes are asked meanwhile.
const LOOK: Duration = Duration::from_millis(20);

/// Percent of a core that the node uses.
async fn share(site: &Site) -> f64 {
    let before = processor(&[site.pid]);
    tokio::time::sleep(TIME).await;
    (processor(&[site.pid]) - before) / TIME.as_secs_f64() * 100.0
}

/// Answers as a Prometheus does: the query `carbon` with this value, and all others with 1.
async fn serve(carbon: Arc<AtomicU64>) -> SocketAddr {
    let answer = move |Query(asked): Query<HashMap<String, String>>, body: String| async move {
        let is_carbon = body.contains("carbon") || asked.values().any(|one| one == "carbon");
        let value = is_carbon.then(|| carbon.load(Ordering::SeqCst));
        let sample = json!([1_435_781_451.781, value.unwrap_or(1).to_string()]);
        Json(json!({"status": "success", "data": {"resultType": "vector",
            "result": [{"metric": {"zone": "DE"}, "value": sample}]}}))
    };
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(async move { axum::serve(listener, Router::new().fallback(answer)).await });
    address
}

/// Lets a site read all its metrics from there, each second.
async fn connect(http: &reqwest::Client, site: &Site, address: SocketAddr) {
    let file = site.data_dir.with_file_name("node.toml");
    let config = std::fs::read_to_string(&file).unwrap();
    let is_fixed = |line: &&str| FIXED.contains(&line.split(' ').next().unwrap_or_default());
    let lines: Vec<&str> = config.lines().filter(|line| !is_fixed(line)).collect();
    let mut config = format!(
        "{}\n[[metric_sources]]\ntype = 'prometheus'\nurl = 'http://{address}'\ninterval = '1s'\n\
         [metric_sources.metrics]\n",
        lines.join("\n")
    );
    let others = (FIXED.len()..METRICS).map(|number| format!("metric_{number}"));
    for name in others.chain(FIXED.map(str::to_owned)) {
        writeln!(config, "{name} = '{name}'").unwrap();
    }
    std::fs::write(&file, config).unwrap();
    krake_tests::signal(site.pid, nix::sys::signal::SIGHUP);
    let (up, begun) = (
        "krake_metric_source_up{source=\"prometheus\"}",
        Instant::now(),
    );
    while counted(http, site, up).await != Some(1.0) {
        assert!(begun.elapsed() < LIMIT, "the source does not work");
        tokio::time::sleep(LOOK).await;
    }
}

/// The carbon intensity of a site with which a node would place a new application.
async fn planned(http: &reqwest::Client, node: &Site, site: &Site) -> Option<f64> {
    let mut app = application("planned", &json!({}));
    app["spec"]["placement"] = json!({"weights": {"carbon": 1}});
    let request = http.post(format!("{}/v1/plan", node.api));
    let request = request.bearer_auth(node.token());
    let answer = request.json(&json!({"applications": [app]})).send().await;
    let plan: Value = answer.unwrap().json().await.unwrap();
    let mut candidates = plan["decisions"][0]["candidates"].as_array()?.iter();
    let found = candidates.find(|one| one["target"]["site"] == site.name.as_str())?;
    found["terms"][0]["raw"].as_f64()
}

/// Asks for all metrics each second, because once in 30 seconds costs too little to be measured.
pub async fn run() {
    let carbon = Arc::new(AtomicU64::new(100));
    let address = serve(Arc::clone(&carbon)).await;
    let (net, http) = (Testnet::up(&["--sites", "5"]), reqwest::Client::new());
    let site = &net.sites()[0];
    let without = share(site).await;
    connect(&http, site, address).await;
    let each_second = share(site).await - without;
    println!(
        "| {METRICS} metrics of a Prometheus every 30 s, % of a core (goal: at most 1) | {:.3} |",
        each_second / 30.0
    );
    let mut times = Vec::new();
    for change in 1..=CHANGES {
        // The changes fall on all parts of the interval.
        tokio::time::sleep(Duration::from_millis(1000 * change / CHANGES)).await;
        carbon.store(100 + change, Ordering::SeqCst);
        let begun = Instant::now();
        for node in net.sites() {
            while planned(&http, node, site).await != Some((100 + change) as f64) {
                assert!(begun.elapsed() < LIMIT, "{} keeps the old value", node.name);
                tokio::time::sleep(LOOK).await;
            }
        }
        times.push(begun.elapsed().as_secs_f64());
    }
    println!(
        "| a value changes until all five nodes decide with it, interval 1 s: p50 / p95 / p99 / max, s (goal: at most 2) | {} |",
        spread(times)
    );
}
