//! Measures what placement saves on recorded grids. The arguments are CSV files, each with `carbon`
//! or `price` for all its zones in every hour.
#![allow(
    clippy::unwrap_used,
    clippy::print_stdout,
    reason = "a benchmark prints, or stops"
)]

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use krake_model::AppKey;
use krake_model::metric::{PlacementDefaultsSpec, built_in, founding_definitions};
use krake_replay::{Replay, Table, Times};
use krake_savings::{By, Report};
use krake_spec::definitions::Definitions;
use serde_json::{Value, json};

struct Trace {
    table: Table,
    metric: &'static str,
}

fn manifest(kind: &str, hour: u32) -> Value {
    let container = json!({"name": "a", "image": "a", "resources": {"requests": {"cpu": "1"}}});
    let pod = json!({"template": {"spec": {"containers": [container]}}});
    let timing = json!({"krake.dev/finish-within": "24h", "krake.dev/duration": "2h"});
    let daily = json!({"schedule": format!("0 {hour} * * *"), "jobTemplate": {"spec": pod}});
    let (version, annotations, spec) = match kind {
        "Deployment" => ("apps/v1", json!({}), pod),
        "Job" => ("batch/v1", timing, pod),
        _ => ("batch/v1", timing, daily),
    };
    json!({"apiVersion": version, "kind": kind, "spec": spec,
        "metadata": {"name": "a", "annotations": annotations}})
}

impl Trace {
    fn play(&self, manifests: &[Value], defaults: PlacementDefaultsSpec, waits: bool) -> Report {
        let app = |(number, manifest): (usize, &Value)| {
            let spec = serde_json::from_value(json!({"source": {"manifests": [manifest]}}));
            (
                AppKey::new("default", &*format!("a{number}")),
                spec.unwrap(),
            )
        };
        let replay = Replay {
            table: self.table.clone(),
            sites: None,
            definitions: Arc::new(Definitions::new(
                built_in(&founding_definitions()),
                defaults,
            )),
            apps: manifests.iter().enumerate().map(app).collect(),
            known: [("price".to_owned(), 12)].into(),
            // Within five days, this meets each hour of the day.
            every: Duration::from_secs(5 * 3600),
            waits,
            by: By::App,
        };
        replay.run().unwrap().report
    }

    /// The mean of the metric over the energy that was used.
    fn mean(&self, report: &Report) -> f64 {
        let used = report.total.actual;
        let amount = if self.metric == "price" {
            used.cost
        } else {
            used.carbon_grams
        };
        amount.unwrap() / used.energy_kwh.unwrap()
    }

    /// The mean of all sites, and that of the best site of each hour.
    fn limits(&self) -> (f64, f64) {
        let mut hours = BTreeMap::<i64, Vec<f64>>::new();
        for (minute, value) in self
            .table
            .zones()
            .flat_map(|(_, series)| &series[self.metric])
        {
            hours.entry(*minute).or_default().push(*value);
        }
        let mean = |all: &[f64]| all.iter().sum::<f64>() / all.len() as f64;
        let best = |all: &[f64]| all.iter().copied().fold(f64::INFINITY, f64::min);
        let over =
            |of: &dyn Fn(&[f64]) -> f64| mean(&Vec::from_iter(hours.values().map(|all| of(all))));
        (over(&mean), over(&best))
    }
}

fn main() {
    for file in std::env::args().skip(1).filter(|one| !one.starts_with('-')) {
        let table = Table::read(&std::fs::read_to_string(&file).unwrap(), Times::Dated).unwrap();
        let has_price = table
            .zones()
            .all(|(_, series)| series.contains_key("price"));
        let metric = if has_price { "price" } else { "carbon" };
        let trace = Trace { table, metric };
        let (average, best) = trace.limits();
        println!("{file}: {metric}");
        let default = PlacementDefaultsSpec::founding();
        let mut alone = default.clone();
        alone.weights = [(metric.to_owned(), 1.0)].into();
        let old = PlacementDefaultsSpec::without_forecasts;
        for (name, defaults) in [
            ("stickiness 0.1, one weight", old(alone.weights.clone())),
            (
                "stickiness 0.1, default weights",
                old(default.weights.clone()),
            ),
            ("one weight", alone.clone()),
            ("default weights", default),
        ] {
            let begun = Instant::now();
            let report = trace.play(&[manifest("Deployment", 0)], defaults, true);
            println!(
                "  {name}: {:.1} % of the way, {:.2} moves a day, in {:.1} s",
                100.0 * (average - trace.mean(&report)) / (average - best),
                report.total.moves as f64 * 24.0 / report.total.hours,
                begun.elapsed().as_secs_f64()
            );
        }
        let jobs = [manifest("Job", 0)];
        let at_once = trace.mean(&trace.play(&jobs, alone.clone(), false));
        let cron_jobs = Vec::from_iter((0..24).map(|hour| manifest("CronJob", hour)));
        for (name, manifests) in [("Jobs", &jobs[..]), ("CronJobs", &cron_jobs)] {
            let waited = trace.mean(&trace.play(manifests, alone.clone(), true));
            println!(
                "  {name}: {:.1} % less than at once",
                100.0 * (1.0 - waited / at_once)
            );
        }
    }
}
