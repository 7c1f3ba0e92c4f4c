//! Placement decisions during a simulation: nodes with the same entries must decide identically,
//! bit for bit (I9).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use krake_model::application::{AppKey, FailoverMode, MigrationStrategy, ScoreStrategy};
use krake_model::decision::{Target, Trigger};
use krake_model::ids::NodeId;
use krake_model::metric::{DEFAULT_STICKINESS, default_definitions, default_weights};
use krake_model::resources::Resources;
use krake_model::time::Timestamp;
use krake_placement::decide::{Problem, SiteState};
use krake_spec::ResolvedPolicy;
use krake_workload::needs::Needs;

const CORE: u64 = 1000;

/// Derives a site from an entry. Values have eight bytes, and differ in the lower ones.
fn site(key: &str, value: &[u8]) -> SiteState {
    let number = value.iter().rev();
    let number = number.fold(0_u64, |number, byte| number << 8 | u64::from(*byte));
    // Fractions whose sum depends on the order of addition.
    let share = |step: u64| (number.wrapping_mul(step) % 997) as f64 / 997.0;
    let definitions = default_definitions().into_iter().zip(1..);
    let metrics = definitions.map(|((name, known), step)| {
        let value = known.min + share(step) * (known.max - known.min);
        (name, value)
    });
    let mut node = [0; 32];
    for (place, byte) in node.iter_mut().zip(key.bytes()) {
        *place = byte;
    }
    SiteState {
        target: Target {
            node: NodeId::from_bytes(node),
            site: key.to_owned(),
            backend: "default".to_owned(),
        },
        labels: [].into(),
        metrics: BTreeMap::from_iter(metrics).into(),
        old_metrics: BTreeMap::new(),
        readings: std::sync::Arc::default(),
        outlook: Arc::default(),
        site_cpu_millis: 8 * CORE,
        total: Resources::ZERO,
        free: Resources {
            cpu_millis: number % 8 * CORE,
            memory_bytes: 0,
            pods: 1,
        },
        room: None,
        prices: std::sync::Arc::default(),
        kinds: Arc::default(),
        unhealthy: None,
        runs_nothing: false,
        gateway: Default::default(),
        no_transfers: None,
        cordoned: number.is_multiple_of(5),
        read_only: false,
        leaving: false,
        draining: number.is_multiple_of(7),
        sheds: false,
        home_for: None,
        real_names: Arc::default(),
        lost: false,
        report_age: Some(Duration::ZERO),
        refusals: Vec::new(),
        wishes: Vec::new(),
    }
}

/// The decision of a node with these keys and values, for an application that runs at the first
/// site.
pub fn decide(entries: &[(&str, &[u8])]) -> Vec<u8> {
    let sites: Vec<SiteState> = entries
        .iter()
        .map(|(key, value)| site(key, value))
        .collect();
    let needs = Needs {
        resources: Resources {
            cpu_millis: CORE,
            memory_bytes: 0,
            pods: 1,
        },
        ..Needs::default()
    };
    let decision = krake_placement::decide::decide(&Problem {
        app: AppKey::new("default", "shop"),
        uid: None,
        generation: 1,
        needs,
        growth: Resources::ZERO,
        has_ended: false,
        jobs_done: false,
        activity: Default::default(),
        policy: ResolvedPolicy {
            pin: None,
            require: Vec::new(),
            home: Vec::new(),
            near: Vec::new(),
            strategy: ScoreStrategy::Weighted,
            weights: default_weights(),
            stickiness: DEFAULT_STICKINESS,
            has_own_weights: true,
            uses_min_gains: false,
            max_metric_age: Duration::from_secs(60),
            reschedule_interval: Duration::from_secs(60),
            hold_for: Duration::ZERO,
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
        current: sites.iter().map(|site| &site.target).min().cloned(),
        sites,
        definitions: std::sync::Arc::default(),
        decided_by: String::new(),
        trigger: Trigger::Timer,
        now: Timestamp::from_millis(0),
        better_since: None,
        restrictions: Default::default(),
    });
    // The debug format shows every bit of a number.
    format!("{decision:?}").into_bytes()
}

#[cfg(test)]
mod tests {
    use krake_consensus::simulation::{Scenario, run};

    use super::*;

    #[test]
    fn it_matters_what_there_is() {
        let decided = |values: [u64; 2]| {
            let bytes = values.map(u64::to_le_bytes);
            let decision = decide(&[("a", &bytes[0]), ("b", &bytes[1])]);
            let text = String::from_utf8(decision).unwrap();
            assert!(text.contains("chosen: Some("), "{text}");
            text
        };
        // The chosen site has room, and is neither cordoned nor drained.
        assert_ne!(decided([2, 3]), decided([3, 2]));
    }

    #[test]
    fn nodes_that_have_the_same_decide_the_same() {
        let scenario = Scenario {
            decide: Some(decide),
            ..Scenario::smoke()
        };
        for seed in 0..10 {
            let report = run(seed, &scenario);
            assert_eq!(report.violation, None, "{}", scenario.replay(seed));
        }
    }
}
