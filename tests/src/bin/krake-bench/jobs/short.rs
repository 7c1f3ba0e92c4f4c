//! The rate of Jobs that end at once, and what the nodes do for each.

use std::path::Path;
use std::time::{Duration, Instant};

use itertools::Itertools as _;
use krake_tests::jobs::job;
use krake_tests::{Testnet, wait_for};
use krake_workload::list;
use serde_json::Value;

use super::{Lab, seconds};
use crate::LIMIT;
use crate::builds::Build;
use crate::measure::{counted, processor};

const COUNTERS: [&str; 3] = [
    "krake_consensus_proposals_total",
    "krake_disk_syncs_total",
    "krake_questions_total",
];

/// Each of [`COUNTERS`] summed over the nodes, and then the processor milliseconds of each node.
async fn counts(net: &Testnet) -> Vec<f64> {
    let (http, mut all) = (reqwest::Client::new(), vec![0.0; COUNTERS.len()]);
    for site in net.sites() {
        for (at, name) in COUNTERS.into_iter().enumerate() {
            all[at] += counted(&http, site, name).await.unwrap();
        }
        all.push(1e3 * processor(&[site.pid]));
    }
    all
}

/// Returns the Jobs a second, until the last Application of a Job is gone.
async fn rate(build: &Build, count: usize) -> f64 {
    let lab = Lab::of(build.up("5"), Duration::from_millis(1)).await;
    let jobs = Vec::from_iter((0..count).map(|at| job("lab", &format!("j{at:05}"), 10, lab.time)));
    let before = counts(&lab.net).await;
    let start = lab.submit(&jobs).await;
    let accepted = seconds(start, Instant::now());
    let (_, again) = lab.finish(count, LIMIT);
    let path = "/apis/krake.dev/v1/namespaces/lab/applications?labelSelector=krake.dev/job&limit=1";
    wait_for("no Job has an Application", LIMIT, || {
        let listed: Value = serde_json::from_slice(&lab.net.sites()[0].raw(path).stdout).unwrap();
        list(&listed, "items").is_empty().then_some(())
    });
    let rate = count as f64 / seconds(start, Instant::now());
    let each = counts(&lab.net).await.into_iter().zip(before);
    let each = Vec::from_iter(each.map(|(after, before)| (after - before) / count as f64));
    let (counters, millis) = each.split_at(COUNTERS.len());
    println!(
        "| {count} short Jobs, {}: s until all are accepted; a second; started twice | {accepted:.1}; {rate:.1}; {again} |",
        build.name
    );
    println!(
        "| for each: proposals (goal: 4); flushes of the catalog; questions; processor ms of each node | {:.1}; {:.1} |",
        counters.iter().format("; "),
        millis.iter().format(", "),
    );
    rate
}

pub async fn run(count: usize, before: Option<&Path>) {
    let mut rates = Vec::new();
    for build in Build::all(before) {
        rates.push(rate(&build, count).await);
    }
    if let [other, own] = rates[..] {
        println!(
            "| this build over the other: rate of short Jobs (goal: 3) | {:.2} |",
            own / other
        );
    }
}
