use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use krake_model::application::{AppKey, FailoverMode, MigrationStrategy, ScoreStrategy};
use krake_model::decision::{Candidate, DECISION_BYTES_MAX, Filter, Outcome, Trigger};
use krake_model::ids::NodeId;
use krake_model::metric::{
    Direction, MetricDefinition, PlacementDefaultsSpec, WhenMissing, built_in, default_definitions,
    default_weights,
};
use krake_model::report::{Price, REACH, RoomReport};
use krake_model::resources::Resources;
use krake_spec::ResolvedPolicy;
use krake_spec::constraint::Constraint;
use krake_spec::definitions::Definitions;
use krake_workload::needs::Needs;
use proptest::bool::weighted;
use proptest::option;
use proptest::prelude::*;

use super::*;
use crate::appraisal::{Entry, appraise, best_site};
use krake_spec::constraint;
use krake_spec::home::Home;

mod sentences;

fn target(name: &str) -> Target {
    Target {
        node: NodeId::from_bytes([name.as_bytes()[0]; 32]),
        site: name.to_owned(),
        backend: "default".to_owned(),
    }
}

fn site(name: &str, carbon: f64) -> SiteState {
    SiteState {
        target: target(name),
        labels: [("country".to_owned(), name[..2].to_uppercase())].into(),
        metrics: SharedMap::from([
            ("carbon".to_owned(), carbon),
            ("price".to_owned(), 0.1),
            ("latency".to_owned(), 10.0),
        ]),
        old_metrics: BTreeMap::new(),
        readings: std::sync::Arc::default(),
        outlook: Arc::default(),
        site_cpu_millis: 8000,
        total: Resources::ZERO,
        free: Resources {
            cpu_millis: 4000,
            memory_bytes: 1 << 33,
            pods: 100,
        },
        room: None,
        prices: std::sync::Arc::default(),
        kinds: BTreeSet::from(["v1/ConfigMap".to_owned()]).into(),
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

fn problem(sites: Vec<SiteState>) -> Problem {
    Problem {
        app: AppKey::new("default", "shop"),
        uid: None,
        generation: 1,
        needs: Needs {
            resources: Resources {
                cpu_millis: 500,
                memory_bytes: 1 << 20,
                pods: 2,
            },
            kinds: BTreeSet::from(["v1/ConfigMap".to_owned()]),
            ..Needs::default()
        },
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
            stickiness: 0.1,
            has_own_weights: true,
            uses_min_gains: false,
            max_metric_age: Duration::from_secs(60),
            reschedule_interval: Duration::from_secs(60),
            hold_for: Duration::from_secs(30),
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
        sites,
        current: None,
        definitions: std::sync::Arc::default(),
        decided_by: "dresden".to_owned(),
        trigger: Trigger::Timer,
        now: Timestamp::from_millis(1_000_000),
        better_since: None,
        restrictions: Default::default(),
    }
}

fn chosen(problem: &Problem) -> Option<String> {
    decide(problem).record.chosen.map(|target| target.site)
}

#[test]
fn a_site_without_the_machine_that_an_application_needs_is_not_asked() {
    let mut sites = ["de", "no", "se", "fi"].map(|name| site(name, 100.0));
    let room = |cpu_millis: u64, gpus: Option<u64>| {
        let largest = Resources {
            cpu_millis,
            ..sites[0].free
        };
        let others = gpus.map(|free| ("nvidia.com/gpu".to_owned(), free));
        let others = others.into_iter().collect();
        Some(Arc::new(RoomReport { largest, others }))
    };
    let rooms = [
        room(900, Some(1)),
        room(4000, None),
        room(4000, Some(0)),
        room(1000, Some(2)),
    ];
    for (site, room) in sites.iter_mut().zip(rooms) {
        site.room = room;
    }
    let mut problem = problem(sites.into());
    problem.needs.largest.cpu_millis = 1000;
    problem.needs.others = ["nvidia.com/gpu".to_owned()].into();
    assert_eq!(chosen(&problem).as_deref(), Some("fi"));
    let record = decide(&problem).record;
    let why = |name: &str| {
        let mut candidates = record.candidates.iter();
        let found = candidates.find(|one| one.target.site == name).unwrap();
        found.rejections[0].message.clone()
    };
    assert_eq!(
        why("de"),
        "no machine has capacity for its largest pod: needs 1000m CPU, 900m are free"
    );
    assert_eq!(why("no"), "no machine has nvidia.com/gpu free");
    assert_eq!(why("se"), "each nvidia.com/gpu that it offers is in use");
    // Where it runs, its own pods take the room. A site that does not say is asked.
    problem.current = Some(target("de"));
    assert_eq!(decide(&problem).record.outcome, Outcome::Kept);
    problem.current = None;
    problem.sites.truncate(2);
    problem.sites[1].room = None;
    assert_eq!(chosen(&problem).as_deref(), Some("no"));
}

#[test]
fn the_best_score_wins_and_each_site_is_accounted_for() {
    let decision = decide(&problem(vec![
        site("dresden", 400.0),
        site("stockholm", 20.0),
    ]));
    assert_eq!(decision.record.outcome, Outcome::Placed);
    assert_eq!(decision.record.candidates.len(), 2);
    assert_eq!(decision.record.candidates[0].target.site, "stockholm");
    assert_eq!(decision.record.candidates[0].verdict, Verdict::Chosen);
    assert!(
        decision
            .record
            .reason
            .contains("stockholm scores best of 2")
    );
}

#[test]
fn each_filter_excludes_and_says_why() {
    type Change = fn(&mut SiteState);
    let cases: [(Filter, Change); 10] = [
        (Filter::Lost, |s| s.lost = true),
        (Filter::Lost, |s| s.unhealthy = Some("timeout".to_owned())),
        (Filter::Lost, |s| s.read_only = true),
        (Filter::Cordoned, |s| s.cordoned = true),
        (Filter::Cordoned, |s| s.leaving = true),
        (Filter::Cordoned, |s| s.draining = true),
        (Filter::Stale, |s| {
            s.report_age = Some(Duration::from_secs(61))
        }),
        (Filter::Kind, |s| s.kinds = Arc::default()),
        (Filter::Capacity, |s| s.free.cpu_millis = 499),
        (Filter::Refused, |s| s.refusals.push("full".to_owned())),
    ];
    for (filter, change) in cases {
        let mut best = site("stockholm", 20.0);
        change(&mut best);
        let decision = decide(&problem(vec![best, site("dresden", 400.0)]));
        assert_eq!(decision.record.chosen.unwrap().site, "dresden", "{filter}");
        let last = decision.record.candidates.last().unwrap();
        assert_eq!(last.rejections[0].filter, filter);
    }
    let mut constrained = problem(vec![site("stockholm", 20.0), site("dresden", 400.0)]);
    constrained.policy.require =
        vec![constraint::parse("country = DR", &constrained.definitions).unwrap()];
    assert_eq!(chosen(&constrained).unwrap(), "dresden");
    constrained.policy.require =
        vec![constraint::parse("carbon > 1000", &constrained.definitions).unwrap()];
    let decision = decide(&constrained);
    assert_eq!(decision.record.outcome, Outcome::Unplaceable);
    assert!(
        decision.record.reason.contains("carbon is 20"),
        "{}",
        decision.record.reason
    );
}

#[test]
fn a_running_app_moves_only_for_a_lasting_gain_above_the_stickiness() {
    let mut running = problem(vec![site("dresden", 150.0), site("stockholm", 20.0)]);
    running.current = Some(target("dresden"));
    // 130 g of 1000 at weight 0.5 are 0.065: less than 0.1.
    assert_eq!(decide(&running).record.outcome, Outcome::Kept);
    running.sites[0].metrics.insert("carbon".to_owned(), 400.0);
    let first = decide(&running);
    assert_eq!(first.record.outcome, Outcome::Kept);
    let since = first.better_since.clone().unwrap();
    running.better_since = Some(since);
    running.now = running.now.plus_millis(29_000);
    assert_eq!(decide(&running).record.outcome, Outcome::Kept);
    running.now = running.now.plus_millis(1_000);
    assert_eq!(decide(&running).record.outcome, Outcome::Moved);
    running.policy.migration_enabled = Some(false);
    assert_eq!(decide(&running).record.outcome, Outcome::Kept);
    running.sites[0].lost = true;
    assert_eq!(decide(&running).record.outcome, Outcome::Moved);
}

#[test]
fn a_job_begins_again_elsewhere_only_when_it_has_to() {
    let mut running = problem(vec![site("dresden", 400.0), site("stockholm", 20.0)]);
    running.current = Some(target("dresden"));
    running.needs.kinds = BTreeSet::from([JOB.to_owned()]);
    for site in &mut running.sites {
        site.kinds = BTreeSet::from([JOB.to_owned()]).into();
    }
    running.policy.hold_for = Duration::ZERO;
    let kept = decide(&running).record;
    assert_eq!(kept.outcome, Outcome::Kept);
    assert!(kept.reason.contains("Job"), "{}", kept.reason);
    running.sites[0].leaving = true;
    assert_eq!(decide(&running).record.outcome, Outcome::Moved);
    running.sites[0].leaving = false;
    running.policy.migration_enabled = Some(true);
    assert_eq!(decide(&running).record.outcome, Outcome::Moved);

    // A Job that has completed does not keep what runs beside it, unless it must run only once.
    running.policy.migration_enabled = None;
    assert_eq!(decide(&running).record.outcome, Outcome::Kept);
    running.jobs_done = true;
    assert_eq!(decide(&running).record.outcome, Outcome::Moved);
    running.needs.once = true;
    assert_eq!(decide(&running).record.outcome, Outcome::Kept);
}

#[test]
fn what_cannot_run_at_its_site_runs_elsewhere_also_without_migration() {
    let mut running = problem(vec![site("dresden", 20.0), site("stockholm", 400.0)]);
    running.current = Some(target("dresden"));
    running.policy.migration_enabled = Some(false);
    running.sites[0].refusals.push("forbidden".to_owned());
    assert_eq!(decide(&running).record.outcome, Outcome::Moved);
}

#[test]
fn a_kind_that_a_cluster_does_not_name_for_a_moment_moves_nothing() {
    let mut running = problem(vec![site("dresden", 20.0), site("stockholm", 400.0)]);
    running.current = Some(target("dresden"));
    running.sites[0].kinds = Arc::default();
    let first = decide(&running);
    assert_eq!(first.record.outcome, Outcome::Kept);
    running.better_since = first.better_since;
    running.now = running.now.plus_millis(30_000);
    assert_eq!(decide(&running).record.outcome, Outcome::Moved);
}

#[test]
fn a_metric_that_a_site_does_not_tell_for_a_moment_moves_nothing() {
    let mut running = problem(vec![site("dresden", 20.0), site("stockholm", 400.0)]);
    running.current = Some(target("dresden"));
    running.policy.require =
        vec![constraint::parse("carbon < 1000", &running.definitions).unwrap()];
    running.sites[0].metrics.remove("carbon");
    let first = decide(&running);
    assert_eq!(first.record.outcome, Outcome::Kept);
    running.better_since = first.better_since;
    running.now = running.now.plus_millis(30_000);
    assert_eq!(decide(&running).record.outcome, Outcome::Moved);
    // A value that is reported and breaks the constraint moves the application at once.
    running.better_since = None;
    running.sites[0].metrics.insert("carbon".to_owned(), 1001.0);
    assert_eq!(decide(&running).record.outcome, Outcome::Moved);
}

#[test]
fn cordon_and_full_do_not_drive_out_what_runs_there() {
    let mut running = problem(vec![site("dresden", 20.0), site("stockholm", 20.0)]);
    running.current = Some(target("dresden"));
    running.sites[0].cordoned = true;
    running.sites[0].read_only = true;
    running.sites[0].free = Resources::ZERO;
    assert_eq!(decide(&running).record.outcome, Outcome::Kept);
    running.trigger = Trigger::SpecChanged;
    let moved = decide(&running).record;
    assert_eq!(moved.outcome, Outcome::Moved);
    assert!(moved.reason.contains("disk"), "{}", moved.reason);
}

#[test]
fn what_runs_at_a_site_that_leaves_moves_at_once_if_it_can() {
    let mut running = problem(vec![site("dresden", 20.0), site("stockholm", 400.0)]);
    running.current = Some(target("dresden"));
    running.sites[0].leaving = true;
    let moved = decide(&running).record;
    assert_eq!(moved.outcome, Outcome::Moved);
    assert!(moved.reason.contains("leaving"), "{}", moved.reason);
    running.policy.migration_enabled = Some(false);
    assert_eq!(decide(&running).record.outcome, Outcome::Kept);
    running.policy.migration_enabled = Some(true);
    running.sites[1].cordoned = true;
    let kept = decide(&running).record;
    assert_eq!(kept.outcome, Outcome::Kept);
    assert!(
        kept.reason.contains("no other site fits"),
        "{}",
        kept.reason
    );
}

#[test]
fn a_site_that_is_drained_keeps_only_what_would_lose_its_data_or_has_ended() {
    let drained = |kind: &str| {
        let mut running = problem(vec![site("dresden", 20.0), site("stockholm", 400.0)]);
        running.current = Some(target("dresden"));
        running.needs.kinds = BTreeSet::from([kind.to_owned()]);
        for site in &mut running.sites {
            site.kinds = running.needs.kinds.clone().into();
        }
        running.sites[0].draining = true;
        running
    };
    for kind in ["v1/ConfigMap", JOB] {
        let moved = decide(&drained(kind)).record;
        assert_eq!(moved.outcome, Outcome::Moved, "{kind}");
        assert!(moved.reason.contains("being drained"), "{}", moved.reason);
    }
    let mut ended = drained(JOB);
    ended.has_ended = true;
    assert_eq!(decide(&ended).record.outcome, Outcome::Kept);
    assert!(decide(&ended).record.reason.ends_with("it has completed"));
    ended.activity = super::Activity::RunsJobs;
    assert!(
        decide(&ended)
            .record
            .reason
            .ends_with("may still run there")
    );
    let with_data = || {
        let mut running = drained("v1/ConfigMap");
        running.needs.has_data = true;
        running
    };
    let mut running = with_data();
    let kept = decide(&running).record;
    assert_eq!(kept.outcome, Outcome::Kept);
    let why = "although it is being drained: it has volumes";
    assert!(kept.reason.contains(why), "{}", kept.reason);
    // A site that does not report all of its kinds for a moment does not cost the application its
    // data either.
    running.sites[0].kinds = Arc::default();
    assert_eq!(decide(&running).record.outcome, Outcome::Kept);
    // This site does not come back.
    let mut leaving = with_data();
    leaving.sites[0].leaving = true;
    assert_eq!(decide(&leaving).record.outcome, Outcome::Moved);
    let mut wanted = with_data();
    wanted.policy.migration_enabled = Some(true);
    assert_eq!(decide(&wanted).record.outcome, Outcome::Moved);
    let mut full = drained("v1/ConfigMap");
    full.sites[1].free = Resources::ZERO;
    let kept = decide(&full).record;
    assert_eq!(kept.outcome, Outcome::Kept);
    let why = "dresden stays although it is being drained: no other site fits";
    assert_eq!(kept.reason, why);
}

#[test]
fn equal_sites_share_the_apps() {
    let names = ["ab", "bc", "cd", "de", "ef"];
    let mut used = BTreeSet::new();
    for app in 0..50 {
        let mut equal = problem(names.iter().map(|n| site(n, 100.0)).collect());
        equal.app.name = format!("app-{app}");
        used.insert(chosen(&equal).unwrap());
    }
    assert!(used.len() >= 4, "{used:?}");
}

/// The id is a hash of everything in the record, to the last bit of each number. If it changes
/// here, nodes of different versions or processors would report different decisions for the same
/// inputs.
#[test]
fn a_decision_is_the_same_on_every_machine() {
    let mut running = problem(vec![
        site("dresden", 333.3),
        site("stockholm", 20.1),
        site("trento", 77.7),
    ]);
    running.current = Some(target("dresden"));
    running.trigger = Trigger::SpecChanged;
    running.sites[2].cordoned = true;
    assert_eq!(decide(&running).record.id, "d-9a7f9116");
}

/// A metric's name, its value and its weight.
type Weighed = (&'static str, f64, f64);

/// Expected values come from the original Krake's own code, in which each site had weights of its
/// own.
#[test]
fn with_the_strategy_krake_sites_score_as_krake_has_scored_them() {
    let higher = MetricDefinition {
        unit: String::new(),
        min: 0.0,
        max: 1.0,
        direction: Direction::HigherIsBetter,
    };
    let score = |metrics: &[Weighed], is_bound: bool| {
        let map = |value: fn(&Weighed) -> f64| -> BTreeMap<String, f64> {
            let named = metrics.iter();
            named.map(|m| (m.0.to_owned(), value(m))).collect()
        };
        let mut only = site("dresden", 0.0);
        only.metrics = map(|metric| metric.1).into();
        let mut problem = problem(vec![only]);
        problem.policy.strategy = ScoreStrategy::Krake;
        problem.policy.weights = map(|metric| metric.2);
        let names = problem.policy.weights.keys().cloned();
        let definitions: BTreeMap<_, _> = names.map(|name| (name, higher.clone())).collect();
        problem.definitions = std::sync::Arc::new(definitions.into());
        problem.current = is_bound.then(|| target("dresden"));
        decide(&problem).record.candidates[0].score.unwrap()
    };
    let cases: [(&[Weighed], bool, f64); 10] = [
        (&[("m", 0.75, 1.0)], false, 0.75),
        (&[("m", 0.75, 1.0)], true, 0.772_727),
        (
            &[("cost", 0.9, 10.0), ("green", 0.1, 1.0)],
            false,
            0.827_273,
        ),
        (
            &[("cost", 0.9, 1.0), ("green", 0.1, 10.0)],
            false,
            0.172_727,
        ),
        (&[("m1", 0.01, 1.0), ("m2", 0.1, 1.5)], false, 0.064),
        (&[("m1", 0.01, 1.5), ("m2", 0.1, 1.0)], false, 0.046),
        (&[("m1", 0.2, 1.0), ("m2", 0.01, 1.5)], true, 0.121_154),
        (&[("m1", 0.2, 1.5), ("m2", 0.01, 1.0)], false, 0.124),
        (&[("m1", 0.02, 1.0), ("m2", 0.01, 1.5)], true, 0.051_923),
        (&[("m1", 0.02, 1.5), ("m2", 0.01, 1.0)], false, 0.016),
    ];
    for (metrics, is_bound, expected) in cases {
        let found = score(metrics, is_bound);
        assert!((found - expected).abs() < 1e-6, "{metrics:?}: {found}");
    }
}

#[test]
fn with_the_strategy_krake_a_site_is_left_for_less_the_better_it_is() {
    let mut running = problem(vec![site("dresden", 90.0), site("stockholm", 0.0)]);
    running.current = Some(target("dresden"));
    running.policy.weights = BTreeMap::from([("carbon".to_owned(), 1.0)]);
    running.policy.hold_for = Duration::ZERO;
    assert_eq!(decide(&running).record.outcome, Outcome::Kept);
    running.policy.strategy = ScoreStrategy::Krake;
    let moved = decide(&running).record;
    assert_eq!(moved.outcome, Outcome::Moved);
    // 0.1 · (1 - 0.91) / 1.1
    let why = "by more than the stickiness 0.008";
    assert!(moved.reason.contains(why), "{}", moved.reason);
}

#[test]
fn an_app_does_not_run_away_from_its_own_load() {
    let mut problem = problem(vec![site("dresden", 100.0), site("stockholm", 100.0)]);
    problem.policy.weights = BTreeMap::from([("load".to_owned(), 1.0)]);
    problem.policy.hold_for = Duration::ZERO;
    problem.needs.resources.cpu_millis = 4000;
    for place in [0, 1] {
        for (number, site) in problem.sites.iter_mut().enumerate() {
            let load = if number == place { 0.7 } else { 0.2 };
            site.metrics.insert("load".to_owned(), load);
        }
        problem.current = Some(problem.sites[place].target.clone());
        let record = decide(&problem).record;
        assert_eq!(record.outcome, Outcome::Kept, "{}", record.reason);
        // Both loads include the application, as if it ran there.
        let terms = record.candidates.iter().map(|one| one.terms[0].raw);
        assert_eq!(terms.collect::<Vec<_>>(), [Some(0.7); 2]);
    }
    problem.policy.require = vec![constraint::parse("load < 0.6", &problem.definitions).unwrap()];
    assert_eq!(decide(&problem).record.outcome, Outcome::Kept);
}

#[test]
fn apps_leave_a_site_with_too_much_load_one_after_the_other() {
    let mut running = problem(vec![site("dresden", 500.0), site("stockholm", 20.0)]);
    running.current = Some(target("dresden"));
    let limit = |text: &str| constraint::parse(text, &Definitions::default()).unwrap();
    running.policy.require = vec![limit("load < 0.8")];
    for (site, load) in running.sites.iter_mut().zip([0.9, 0.1]) {
        site.metrics.insert("load".to_owned(), load);
    }
    let broken = decide(&running).broken;
    assert_eq!(broken, Some(vec!["load < 0.8".to_owned()]));
    let gone_after = |millis: i64| {
        let is_gone = |app: &i32| {
            let mut running = running.clone();
            running.app.name = format!("app-{app}");
            let since = running.now.plus_millis(-millis);
            running.better_since = Some((target("stockholm"), since));
            decide(&running).record.outcome == Outcome::Moved
        };
        (0..50).filter(is_gone).count()
    };
    assert_eq!(gone_after(29_999), 0);
    let some = gone_after(45_000);
    assert!((10..40).contains(&some), "{some}");
    assert_eq!(gone_after(60_000), 50);
    // Any other broken limit makes it move at once.
    running.policy.require.push(limit("carbon < 400"));
    assert_eq!(decide(&running).record.outcome, Outcome::Moved);
}

#[test]
fn what_has_run_to_its_end_does_not_begin_again_elsewhere() {
    let mut problem = problem(vec![site("dresden", 600.0), site("stockholm", 100.0)]);
    problem.current = Some(target("dresden"));
    problem.policy.require = vec![constraint::parse("carbon < 500", &problem.definitions).unwrap()];
    problem.policy.hold_for = Duration::ZERO;
    assert_eq!(chosen(&problem).as_deref(), Some("stockholm"));
    problem.has_ended = true;
    assert_eq!(chosen(&problem).as_deref(), Some("dresden"));
    problem.sites[0].lost = true;
    assert_eq!(chosen(&problem).as_deref(), Some("dresden"));
    problem.sites[0].lost = false;
    problem.sites[0].leaving = true;
    assert_eq!(chosen(&problem).as_deref(), Some("stockholm"));
}

#[test]
fn data_is_not_left_behind_for_a_better_score() {
    let mut problem = problem(vec![site("dresden", 600.0), site("stockholm", 100.0)]);
    problem.current = Some(target("dresden"));
    problem.policy.hold_for = Duration::ZERO;
    assert_eq!(chosen(&problem).as_deref(), Some("stockholm"));
    problem.needs.has_data = true;
    assert_eq!(chosen(&problem).as_deref(), Some("dresden"));
    problem.policy.migration_enabled = Some(true);
    assert_eq!(chosen(&problem).as_deref(), Some("stockholm"));
}

#[test]
fn data_stays_where_it_is_whatever_speaks_against_that_site() {
    let mut running = problem(vec![site("dresden", 401.0), site("stockholm", 20.0)]);
    running.current = Some(target("dresden"));
    running.policy.hold_for = Duration::ZERO;
    running.policy.require =
        vec![constraint::parse("carbon <= 400", &running.definitions).unwrap()];
    running.needs.has_data = true;
    let speaks_against: [fn(&mut SiteState); 5] = [
        |_| {},
        |site| site.unhealthy = Some("the token has expired".to_owned()),
        |site| site.report_age = Some(Duration::from_secs(3600)),
        |site| site.read_only = true,
        // The backend has been renamed.
        |site| site.target.backend = "other".to_owned(),
    ];
    for change in speaks_against {
        for trigger in [Trigger::Timer, Trigger::SpecChanged] {
            let mut running = running.clone();
            change(&mut running.sites[0]);
            running.trigger = trigger;
            let kept = decide(&running).record;
            assert_eq!(kept.outcome, Outcome::Kept, "{}", kept.reason);
            let setting = "spec.migration.enabled: true";
            assert!(kept.reason.contains(setting), "{}", kept.reason);
        }
    }
    let gives_up: [fn(&mut Problem); 5] = [
        |running| running.policy.migration_enabled = Some(true),
        |running| running.sites[0].leaving = true,
        |running| running.sites[0].lost = true,
        |running| running.sites[0].refusals.push("no room".to_owned()),
        |running| drop(running.sites.remove(0)),
    ];
    for change in gives_up {
        let mut running = running.clone();
        change(&mut running);
        let moved = decide(&running).record;
        assert_eq!(moved.outcome, Outcome::Moved, "{}", moved.reason);
    }
}

fn any_site(number: usize) -> impl Strategy<Value = SiteState> {
    // Few values, so that ties occur.
    let metric = || prop_oneof![Just(0.1), Just(55.5), 0.0..2000.0];
    let flags = (
        weighted(0.1),
        weighted(0.1),
        weighted(0.1),
        weighted(0.1),
        weighted(0.1),
        weighted(0.1),
    );
    let numbers = (metric(), option::of(metric()), metric(), 300..5000u64);
    (flags, numbers, 0..70u64).prop_map(move |(flags, numbers, age)| {
        let mut state = site(&format!("{}-{number}", ["de", "se"][number % 2]), numbers.0);
        state.target.node = NodeId::from_bytes([number as u8; 32]);
        state.metrics.remove("price");
        let price = numbers.1.map(|price| ("price".to_owned(), price));
        state.metrics.extend(price);
        state.metrics.insert("latency".to_owned(), numbers.2);
        state.free.cpu_millis = numbers.3;
        (state.lost, state.cordoned, state.leaving, state.read_only) =
            (flags.0, flags.1, flags.2, flags.3);
        state.draining = flags.4;
        state.home_for = (number == 4).then(Arc::default);
        state.refusals = flags
            .5
            .then(|| "forbidden".to_owned())
            .into_iter()
            .collect();
        state.report_age = Some(Duration::from_secs(age));
        state
    })
}

fn any_problem() -> impl Strategy<Value = Problem> {
    let sites: Vec<_> = (0..7).map(any_site).collect();
    let current = option::of(0..8u8);
    let home = prop_oneof![
        Just(&[][..]),
        Just(&["de-2"][..]),
        Just(&["zagreb", "de-4", "country = SE", "de-0"][..]),
    ];
    let flags = (any::<bool>(), any::<bool>(), home, any::<bool>());
    (sites, current, flags, 0..60_000i64).prop_map(|(sites, current, flags, since)| {
        let mut problem = problem(sites);
        // The last site is no longer a member.
        problem.current = current.map(|at| match problem.sites.get(usize::from(at)) {
            Some(site) => site.target.clone(),
            None => target("zagreb"),
        });
        if flags.0 {
            problem.trigger = Trigger::SpecChanged;
        }
        if flags.1 {
            problem.policy.strategy = ScoreStrategy::Krake;
        } else {
            problem.policy.uses_min_gains = flags.3;
        }
        problem.policy.home = homes(flags.2);
        let since = Timestamp::from_millis(problem.now.as_millis() - since);
        problem.better_since = Some((problem.sites[0].target.clone(), since));
        problem
    })
}

fn homes(entries: &[&str]) -> Vec<Home> {
    let parse = |text: &&str| Home::parse(text, &Definitions::default()).unwrap();
    entries.iter().map(parse).collect()
}

#[test]
fn home_comes_before_the_score_and_the_reason_says_what_keeps_it_away() {
    type Change = fn(&mut SiteState);
    let nothing: Change = |_| {};
    let cordoned: Change = |dresden| dresden.cordoned = true;
    let for_others: Change = |dresden| dresden.home_for = Some(Arc::default());
    let for_it: Change =
        |dresden| dresden.home_for = Some(BTreeSet::from(["default".to_owned()]).into());
    for (entries, change, reason) in [
        (&["dresden"][..], nothing, "dresden is home"),
        (&["dresden"], for_it, "dresden is home"),
        (&["lisbon", "dresden"], nothing, "lisbon is home"),
        (
            &["country in (DR, LI)"],
            nothing,
            "lisbon is home; it scores best of 2 such sites",
        ),
        (
            &["dresden", "country = LI"],
            cordoned,
            "dresden is home, but: its operator takes no new apps; lisbon is home, too",
        ),
        (
            &["dresden"],
            cordoned,
            "dresden is home, but: its operator takes no new apps; stockholm scores best of 2 sites",
        ),
        (
            &["dresden"],
            for_others,
            "dresden is not home: its operator allows that for other namespaces only; stockholm \
             scores best of 3 sites",
        ),
        (
            &["berlin"],
            nothing,
            "no site matches the home `berlin`; stockholm scores best of 3 sites",
        ),
    ] {
        let mut dresden = site("dresden", 400.0);
        change(&mut dresden);
        let sites = vec![dresden, site("stockholm", 20.0), site("lisbon", 100.0)];
        let mut problem = problem(sites);
        problem.policy.home = homes(entries);
        let record = decide(&problem).record;
        assert!(record.reason.starts_with(reason), "{}", record.reason);
        let chosen = record.chosen.unwrap();
        assert!(reason.contains(&format!("{} ", chosen.site)), "{chosen}");
    }
}

#[test]
fn a_plan_says_when_it_moves_and_a_changed_spec_moves_it_at_once() {
    let mut problem = problem(vec![site("dresden", 400.0), site("stockholm", 20.0)]);
    problem.current = Some(target("dresden"));
    problem.trigger = Trigger::Plan;
    let stays = decide(&problem).record;
    assert_eq!(stays.outcome, Outcome::Kept);
    let when = "by more than the stickiness 0.1; it moves when that has lasted for 30 s";
    assert!(stays.reason.ends_with(when), "{}", stays.reason);
    problem.trigger = Trigger::SpecChanged;
    assert_eq!(decide(&problem).record.outcome, Outcome::Moved);
}

#[test]
fn it_returns_when_home_could_take_it_for_the_whole_time() {
    let mut problem = problem(vec![site("dresden", 400.0), site("stockholm", 20.0)]);
    problem.policy.home = homes(&["dresden"]);
    problem.current = Some(target("stockholm"));
    let ago = |seconds: i64| Timestamp::from_millis(1_000_000 - seconds * 1000);
    let mut decided = |before: Option<(&str, i64)>| {
        problem.better_since = before.map(|(name, seconds)| (target(name), ago(seconds)));
        let decision = decide(&problem);
        let chosen = decision.record.chosen.unwrap().site;
        (chosen, decision.record.reason, decision.better_since)
    };
    let waits = |seconds: i64| {
        (
            "stockholm".to_owned(),
            format!(
                "dresden is home and has been able to take it for {seconds} s; it moves after 30 s"
            ),
            Some((target("dresden"), ago(seconds))),
        )
    };
    assert_eq!(decided(None), waits(0));
    assert_eq!(decided(Some(("dresden", 29))), waits(29));
    // Another site was better before, not home.
    assert_eq!(decided(Some(("lisbon", 100))), waits(0));
    let home = ("dresden".to_owned(), "dresden is home".to_owned(), None);
    assert_eq!(decided(Some(("dresden", 30))), home);
    // It stays there, although the other site has a better score.
    problem.current = Some(target("dresden"));
    let kept = decide(&problem).record;
    assert_eq!(
        (kept.outcome, &*kept.reason),
        (Outcome::Kept, "dresden is home")
    );
    // It leaves at once when home cannot keep it.
    problem.sites[0].draining = true;
    let left = decide(&problem).record;
    let why = "dresden is home, but: it is being drained; stockholm is the only site that fits";
    assert!(left.reason.starts_with(why), "{}", left.reason);
    // What must not move for a better score does not move for its home.
    type Rule = fn(&mut Problem);
    let rules: [(Rule, &str); 3] = [
        (|at| at.needs.has_data = true, "volumes"),
        (|at| _ = at.needs.kinds.insert(JOB.to_owned()), "a Job"),
        (|at| at.policy.migration_enabled = Some(false), "disabled"),
    ];
    for (rule, why) in rules {
        let mut fixed = problem.clone();
        fixed.sites[0].draining = false;
        fixed.sites[0].kinds = BTreeSet::from(["v1/ConfigMap", JOB].map(str::to_owned)).into();
        fixed.sites[1].kinds = Arc::clone(&fixed.sites[0].kinds);
        fixed.current = Some(target("stockholm"));
        fixed.better_since = Some((target("dresden"), ago(1000)));
        assert_eq!(decide(&fixed).record.reason, "dresden is home");
        rule(&mut fixed);
        let record = decide(&fixed).record;
        assert_eq!(record.outcome, Outcome::Kept);
        assert!(record.reason.contains(why), "{}", record.reason);
    }
}

proptest! {
    #[test]
    fn no_site_fits_that_is_a_better_home_or_an_equal_one_with_a_better_score(
        mut problem in any_problem(),
    ) {
        problem.current = None;
        let record = decide(&problem).record;
        let fitting = record.candidates.iter().filter(|site| site.score.is_some());
        let order = |site: &Candidate| (site.home.unwrap_or(u32::MAX), -site.score.unwrap());
        let chosen = record.candidates.iter().find(|site| site.verdict == Verdict::Chosen);
        for site in fitting.clone() {
            prop_assert!(order(chosen.unwrap()) <= order(site));
        }
        // Home changes the order of sites only, not which ones fit.
        problem.policy.home.clear();
        let without = decide(&problem).record;
        let names = |sites: &[Candidate]| {
            let fitting = sites.iter().filter(|site| site.score.is_some());
            fitting.map(|site| site.target.clone()).collect::<BTreeSet<_>>()
        };
        prop_assert_eq!(names(&record.candidates), names(&without.candidates));
    }
}

proptest! {
    /// Nodes learn of the sites in different orders.
    #[test]
    fn every_node_decides_the_same_and_shows_the_numbers_it_used(
        problem in any_problem(),
        order in Just((0..7).collect::<Vec<usize>>()).prop_shuffle(),
    ) {
        let decision = decide(&problem);
        let mut elsewhere = problem.clone();
        elsewhere.sites = order.iter().map(|at| problem.sites[*at].clone()).collect();
        let bytes = |decision: &Decision| serde_json::to_vec(&decision.record).unwrap();
        prop_assert_eq!(bytes(&decision), bytes(&decide(&elsewhere)));
        prop_assert_eq!(&decision, &decide(&elsewhere));
        let record = &decision.record;
        for candidate in &record.candidates {
            prop_assert_eq!(candidate.score.is_none(), !candidate.rejections.is_empty());
            let (mut sum, mut weights) = (0.0, 0.0);
            for term in &candidate.terms {
                sum += term.weight * term.normalized;
                weights += term.weight;
            }
            let shown = (sum / weights + candidate.stickiness).to_bits();
            prop_assert!(candidate.score.is_none_or(|score| score.to_bits() == shown));
        }
        let best = record.candidates.first().and_then(|best| best.score);
        if record.outcome == Outcome::Placed || record.outcome == Outcome::Moved {
            prop_assert_eq!(record.chosen.as_ref(), Some(&record.candidates[0].target));
            prop_assert!(best.is_some());
        }
    }
}

#[test]
fn a_record_stays_within_its_limit_and_tells_of_the_chosen_site() {
    let sites = (0..400)
        .map(|n| {
            let mut s = site("stockholm", f64::from(n));
            s.target.site = format!("site-{n}");
            s.target.node = NodeId::from_bytes([(n % 251) as u8; 32]);
            s
        })
        .collect();
    let mut problem = problem(sites);
    let chosen = |problem: &Problem| {
        let mut record = decide(problem).record;
        shorten(&mut record, None);
        assert!(serde_json::to_vec(&record).unwrap().len() <= DECISION_BYTES_MAX);
        let others: usize = record.others.values().sum();
        assert_eq!(record.candidates.len() + others, 400);
        let told = |candidate: &&Candidate| Some(&candidate.target) == record.chosen.as_ref();
        record.candidates.iter().find(told).cloned().unwrap()
    };
    assert_eq!(chosen(&problem).verdict, Verdict::Chosen);
    // The application stays where it is, and its site is among the last of the unsuitable ones.
    problem.current = Some(problem.sites[399].target.clone());
    problem.policy.require = vec![Constraint::Unsupported(
        "spec.hooks is not valid".to_owned(),
    )];
    assert_eq!(chosen(&problem).rejections.len(), 1);
}

#[test]
fn a_stored_decision_has_the_best_sites_and_its_own_and_counts_the_others() {
    let numbered = |number: u8| {
        let mut site = site("stockholm", f64::from(number));
        site.target.site = format!("site-{number:02}");
        site.target.node = NodeId::from_bytes([number; 32]);
        site.cordoned = number >= 15;
        site
    };
    let mut problem = problem((0..20).map(numbered).collect());
    problem.current = Some(problem.sites[10].target.clone());
    problem.policy.stickiness = 0.0;
    problem.policy.uses_min_gains = false;
    let stored = |problem: &Problem, pinned| {
        let mut record = decide(problem).record;
        summarize(&mut record, BEST_STORED, pinned);
        let sites = record.candidates.iter().map(|one| &one.target.site[5..]);
        let others = serde_json::to_string(&record.others).unwrap();
        format!("{} {others}", Vec::from_iter(sites).join(" "))
    };
    assert_eq!(
        stored(&problem, Some("site-17")),
        r#"00 01 02 03 04 10 17 {"cordoned":4,"suitable":9}"#
    );
    // No site fits. The one that has only refused comes closest, although its name is the last.
    problem.current = None;
    for site in &mut problem.sites {
        site.cordoned = true;
    }
    problem.sites[19].cordoned = false;
    problem.sites[19].refusals.push("it is full".to_owned());
    assert_eq!(stored(&problem, None), r#"00 01 02 03 19 {"cordoned":15}"#);
}

proptest! {
    #[test]
    fn an_appraisal_has_the_numbers_of_the_record(problem in any_problem()) {
        let record = decide(&problem).record;
        let best = record.candidates.first().filter(|best| best.score.is_some());
        let quick = best_site(&problem).map(|site| &site.target);
        prop_assert_eq!(quick, best.map(|best| &best.target));
        for one in appraise(&problem) {
            let mut candidates = record.candidates.iter();
            let candidate = candidates.find(|candidate| candidate.target == one.site.target);
            let Some(candidate) = candidate else { continue };
            let mut filters = candidate.rejections.iter().map(|rejection| rejection.filter);
            let entry = match candidate.score {
                Some(_) => Entry::Open,
                None if filters.all(|filter| filter == Filter::Capacity) => Entry::Full,
                None => Entry::Closed,
            };
            prop_assert_eq!(one.entry, entry);
            if let Some(score) = candidate.score {
                prop_assert!((one.value + candidate.stickiness - score).abs() < 1e-12);
            }
        }
    }
}

#[test]
fn a_cluster_is_silent_only_if_it_may_still_run_something() {
    let silent = |unhealthy: Option<&str>, runs_nothing| {
        let mut site = site("de", 100.0);
        (site.unhealthy, site.runs_nothing) = (unhealthy.map(Into::into), runs_nothing);
        site.is_silent()
    };
    assert!(silent(Some("no answer"), false));
    assert!(!silent(Some("no machines"), true) && !silent(None, false));
}

#[test]
fn an_appraisal_has_the_score_of_the_decision() {
    let mut problem = problem(vec![site("de", 100.0), site("no", 300.0)]);
    problem.policy.stickiness = 0.0;
    problem.current = Some(target("de"));
    let scores = |problem: &Problem| {
        let candidates = decide(problem).record.candidates;
        let decided: Vec<f64> = candidates.iter().map(|one| one.score.unwrap()).collect();
        for (appraised, decided) in appraise(problem).iter().zip(&decided) {
            assert!(
                (appraised.value - decided).abs() < 1e-3,
                "{appraised:?} {decided}"
            );
        }
        decided
    };
    problem.policy.weights = BTreeMap::from([("carbon".into(), 2.0), ("price".into(), 3.0)]);
    let fresh = scores(&problem);
    problem.sites[0].old_metrics = std::mem::take(&mut *problem.sites[0].metrics);
    assert_eq!(scores(&problem), fresh, "old values count where it runs");

    problem.policy.weights = BTreeMap::from([("load".into(), 2.0)]);
    for site in &mut problem.sites {
        site.metrics.insert("load".into(), 0.5);
    }
    let [here, there] = scores(&problem)[..] else {
        panic!()
    };
    assert!(here > there, "its own share is added elsewhere");
    problem.sites[1].site_cpu_millis = 0;
    assert_eq!(scores(&problem), [here, here]);

    problem.policy.weights = BTreeMap::from([("load".into(), 0.0)]);
    problem.policy.strategy = ScoreStrategy::Krake;
    assert_eq!(scores(&problem), [0.0, 0.0]);
}

#[test]
fn a_site_that_lacks_several_resources_is_only_full() {
    let mut problem = problem(vec![site("de", 100.0)]);
    problem.sites[0].free = Resources::ZERO;
    assert_eq!(appraise(&problem)[0].entry, Entry::Full);
}

#[test]
fn a_metric_that_excludes_unknown_sites_keeps_only_new_applications_away() {
    let with = |excluding: &str| {
        let mut specs = built_in(&default_definitions());
        specs.get_mut(excluding).unwrap().when_missing = WhenMissing::Exclude;
        let mut sites = vec![site("de", 10.0), site("no", 900.0)];
        sites[0].metrics.remove("price");
        let mut problem = problem(sites);
        problem.policy.weights = [("carbon".to_owned(), 1.0), ("price".to_owned(), 0.01)].into();
        problem.definitions = Arc::new(Definitions::new(specs, PlacementDefaultsSpec::default()));
        problem
    };
    assert_eq!(chosen(&with("carbon")).as_deref(), Some("de"));
    let mut problem = with("price");
    assert_eq!(chosen(&problem).as_deref(), Some("no"));
    problem.current = Some(target("de"));
    problem.trigger = Trigger::SpecChanged;
    assert_eq!(chosen(&problem).as_deref(), Some("de"));
}

#[test]
fn a_report_counts_up_to_the_largest_age() {
    let mut problem = problem(vec![site("de", 10.0), site("no", 900.0)]);
    for (beyond, expected) in [(0, "de"), (1, "no")] {
        let age = problem.policy.max_metric_age + Duration::from_millis(beyond);
        problem.sites[0].report_age = Some(age);
        assert_eq!(chosen(&problem).as_deref(), Some(expected));
    }
}

#[test]
fn a_site_that_is_closed_and_full_is_closed_and_has_no_price() {
    let mut problem = problem(vec![site("de", 10.0), site("no", 900.0)]);
    let price = Price {
        needs: problem.sites[0].free,
        costs: [Some(0.1); REACH],
    };
    problem.sites[0].prices = Arc::new(vec![price]);
    problem.sites[0].free = Resources::ZERO;
    let shown = |problem: &Problem| decide(problem).record.candidates[1].room_price;
    assert_eq!(shown(&problem), Some(0.2), "for each of its 0.5 cores");
    problem.sites[0].cordoned = true;
    assert_eq!(shown(&problem), None);
    assert_eq!(appraise(&problem)[0].entry, Entry::Closed);
}

#[test]
fn a_stored_decision_names_the_better_site_that_was_given_up() {
    let silent = format!(
        "{}: it gave no answer in time",
        krake_model::legacy::GIVEN_UP
    );
    for (at, why, expected) in [
        (0, &*silent, Some("aa")),
        (0, "full", None),
        (2, &silent, None),
    ] {
        let sites = [("aa", 20.0), ("bb", 300.0), ("cc", 500.0)];
        let mut problem = problem(sites.map(|(name, carbon)| site(name, carbon)).into());
        problem.sites[at].refusals.push(why.to_owned());
        let mut record = decide(&problem).record;
        summarize(&mut record, 1, None);
        assert_eq!(record.given_up().map(|one| &*one.site), expected);
    }
}
