//! How long it takes to choose among 100 and 1,000 sites.
//!
//! `cargo bench -p krake-placement --bench choose`. `choose` is what a node does whenever it looks
//! at an application; `decide` also writes the record.
#![allow(missing_docs, reason = "criterion's macros make functions")]

use std::collections::{BTreeMap, BTreeSet};
use std::hint::black_box;
use std::sync::Arc;
use std::time::Duration;

use criterion::{BenchmarkId, Criterion, criterion_group, criterion_main};
use krake_model::application::{AppKey, FailoverMode, MigrationStrategy, ScoreStrategy};
use krake_model::decision::{Target, Trigger};
use krake_model::ids::NodeId;
use krake_model::metric::default_weights;
use krake_model::resources::Resources;
use krake_model::time::Timestamp;
use krake_placement::appraisal::{appraise, best_site};
use krake_placement::decide::{Problem, SiteState, decide};
use krake_spec::ResolvedPolicy;
use krake_spec::constraint;
use krake_spec::definitions::Definitions;
use krake_workload::needs::Needs;

/// A site with as many labels, metrics and kinds as a real one.
fn site(index: u64) -> SiteState {
    let mut id = [0; 32];
    id[..8].copy_from_slice(&index.to_be_bytes());
    let spread = |most: u64| (index * 7919 % 1000) as f64 / 1000.0 * most as f64;
    let metrics = [
        ("carbon", spread(700)),
        ("erf", 0.2),
        ("latency", 40.0),
        ("load", 0.6),
        ("price", 0.1 + spread(1) / 10.0),
        ("pue", 1.3),
    ];
    let labels = [
        ("country", "DE"),
        ("grid-zone", "DE"),
        ("operator", "elbe-cloud"),
        ("tier", "gold"),
    ];
    SiteState {
        target: Target {
            node: NodeId::from_bytes(id),
            site: format!("site-{index}"),
            backend: "default".to_owned(),
        },
        labels: labels
            .map(|(key, value)| (key.to_owned(), value.to_owned()))
            .into(),
        metrics: metrics.map(|(name, value)| (name.to_owned(), value)).into(),
        old_metrics: BTreeMap::new(),
        readings: std::sync::Arc::default(),
        outlook: Arc::default(),
        site_cpu_millis: 64_000,
        total: Resources::ZERO,
        free: Resources {
            cpu_millis: 8_000,
            memory_bytes: 1 << 35,
            pods: 100,
        },
        room: None,
        prices: std::sync::Arc::default(),
        kinds: (0..80)
            .map(|kind| format!("apps/v1/Kind{kind:02}"))
            .collect::<BTreeSet<_>>()
            .into(),
        unhealthy: None,
        runs_nothing: false,
        gateway: Default::default(),
        no_transfers: None,
        cordoned: false,
        read_only: false,
        leaving: false,
        draining: false,
        sheds: false,
        home_for: None,
        real_names: Arc::default(),
        lost: false,
        report_age: Some(Duration::from_secs(1)),
        refusals: Vec::new(),
        wishes: Vec::new(),
    }
}

fn problem(sites: u64) -> Problem {
    let definitions = Arc::new(Definitions::default());
    let require = ["country in (DE, SE)", "carbon < 900"];
    let require = require.map(|text| constraint::parse(text, &definitions).expect("it is valid"));
    let kinds = ["apps/v1/Kind03", "apps/v1/Kind40", "apps/v1/Kind77"];
    Problem {
        app: AppKey::new("default", "shop"),
        uid: None,
        generation: 1,
        needs: Needs {
            resources: Resources {
                cpu_millis: 500,
                memory_bytes: 1 << 30,
                pods: 2,
            },
            kinds: kinds.map(str::to_owned).into(),
            has_data: false,
            ..Needs::default()
        },
        growth: Resources::ZERO,
        has_ended: false,
        jobs_done: false,
        activity: Default::default(),
        policy: ResolvedPolicy {
            pin: None,
            require: require.into(),
            home: Vec::new(),
            near: Vec::new(),
            strategy: ScoreStrategy::Weighted,
            weights: default_weights(),
            stickiness: 0.1,
            has_own_weights: true,
            uses_min_gains: false,
            max_metric_age: Duration::from_secs(60),
            reschedule_interval: Duration::from_secs(60),
            hold_for: Duration::from_secs(600),
            migration_enabled: None,
            migration_strategy: MigrationStrategy::Surge,
            ready_timeout: Duration::from_secs(60),
            overlap: Duration::ZERO,
            detect_after: Duration::from_secs(15),
            failover_mode: FailoverMode::Prompt,
            several: None,
            data: Default::default(),
            gateway: Default::default(),
        },
        sites: (0..sites).map(site).collect(),
        current: None,
        definitions: Arc::clone(&definitions),
        decided_by: "dresden".to_owned(),
        trigger: Trigger::Timer,
        now: Timestamp::from_millis(1_000_000),
        better_since: None,
        restrictions: Default::default(),
    }
}

fn bench(criterion: &mut Criterion) {
    for sites in [100, 1_000] {
        let problem = problem(sites);
        let mut group = criterion.benchmark_group("sites");
        group.bench_with_input(BenchmarkId::new("choose", sites), &problem, |b, problem| {
            b.iter(|| best_site(black_box(problem)).map(|site| site.site_cpu_millis));
        });
        group.bench_with_input(
            BenchmarkId::new("appraise", sites),
            &problem,
            |b, problem| {
                b.iter(|| appraise(black_box(problem)).len());
            },
        );
        group.bench_with_input(BenchmarkId::new("decide", sites), &problem, |b, problem| {
            b.iter(|| decide(black_box(problem)).record.candidates.len());
        });
        group.finish();
    }
}

criterion_group!(benches, bench);
criterion_main!(benches);
