//! Indexed Jobs at five sites with real Kubernetes, whose pods are simulated.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use itertools::Itertools as _;
use krake_tests::jobs::{Run, array, job};
use krake_tests::{Testnet, succeeded};

use super::{CPU_MILLIS, LIMIT, Lab, seconds};

const INDEX_TIME: Duration = Duration::from_secs(10);

/// Starts the federation.
pub(super) fn testnet() -> Testnet {
    let net = Testnet::up(&["--kube", "real", "--sites", "5"]);
    for site in net.sites() {
        let directory = site.kubeconfig.with_file_name(".kwok");
        std::fs::create_dir_all(&directory).unwrap();
        std::fs::write(directory.join("kwok.yaml"), include_str!("kwok.yaml")).unwrap();
        // This restarts kwok.
        for fault in ["pause", "resume"] {
            net.run(&["chaos", fault, &site.name]);
        }
    }
    net
}

impl Lab {
    fn until_complete(&self, bound: Duration) -> Vec<Run> {
        let is_complete = |job: &serde_json::Value| job["status"].get("completionTime").map(drop);
        let path = ["jobs", "array", "-n", "lab"];
        self.net.sites()[0].watch(&path, "the array ends", LIMIT + 3 * bound, is_complete);
        self.runs.all()
    }

    async fn submit_array(&self, count: usize) -> (Instant, Duration) {
        let job = array(job("lab", "array", CPU_MILLIS, INDEX_TIME), count, 100);
        (
            self.submit(&[job]).await,
            INDEX_TIME * count.div_ceil(self.slots()) as u32,
        )
    }

    pub(super) async fn array(&self, count: usize) {
        let (start, bound) = self.submit_array(count).await;
        let runs = self.until_complete(bound);
        let took = seconds(start, runs.iter().filter_map(|run| run.end).max().unwrap());
        println!(
            "| {count} indexes of 10 s: makespan, s; over the lower bound (goal: 1.15); sites; those that started twice | {took:.1}; {:.2}; {}; {} |",
            took / bound.as_secs_f64(),
            runs.iter().map(|run| &run.site).unique().count(),
            runs.len() - count,
        );
    }

    pub(super) async fn array_loss(&self, count: usize) {
        let (_, bound) = self.submit_array(count).await;
        self.runs
            .until(count / 2, LIMIT + 3 * bound, |run| run.has_succeeded);
        let lost = &self.net.sites()[1].name;
        self.net.run(&["chaos", "kill", lost]);
        let (recent, before) = (Instant::now() - Duration::from_secs(5), self.runs.all());
        let at_risk = before
            .iter()
            .filter(|run| run.site == *lost && run.end.is_none_or(|end| end > recent));
        let at_risk = BTreeSet::from_iter(at_risk.map(|run| run.index));
        let runs = self.until_complete(bound);
        let twice = BTreeSet::from_iter(runs.iter().map(|run| run.index).duplicates());
        println!(
            "| {count} indexes, a site is killed halfway: those that ran there in its last 5 s; those that ran twice; others among these (goal: 0) | {}; {}; {} |",
            at_risk.len(),
            twice.len(),
            twice.difference(&at_risk).count(),
        );
    }

    pub(super) async fn array_rate(&self, count: usize) {
        let of = |namespace| {
            array(
                job(namespace, "array", 100, Duration::from_secs(1)),
                count,
                100,
            )
        };
        let rate = |namespace: &str, start| {
            let is_done = |run: &Run| run.namespace == namespace && run.has_succeeded;
            let runs = self
                .runs
                .until(count, LIMIT + Duration::from_secs(count as u64), is_done);
            count as f64 / seconds(start, runs.iter().filter_map(|run| run.end).max().unwrap())
        };
        let (start, cluster) = (Instant::now(), &self.net.sites()[0]);
        succeeded(&cluster.apply_in_cluster(&of("default")));
        let direct = rate("default", start);
        let through = rate("lab", self.submit(&[of("lab")]).await);
        println!(
            "| {count} indexes of 1 s: rate in one cluster; through a node; their ratio (goal: 1) | {direct:.1}; {through:.1}; {:.2} |",
            through / direct
        );
    }
}
