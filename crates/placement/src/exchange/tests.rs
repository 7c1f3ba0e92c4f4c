use std::sync::Arc;
use std::time::Duration;

use krake_model::application::{FailoverMode, MigrationStrategy, ScoreStrategy};
use krake_model::decision::{Target, Trigger};
use krake_model::ids::NodeId;
use proptest::prelude::*;

use super::*;
use crate::appraisal::appraise;
use crate::decide::JOB;
use krake_spec::ResolvedPolicy;
use krake_spec::home::Home;
use krake_workload::needs::Needs;

pub(crate) fn uid(number: u128) -> AppUid {
    AppUid::new(uuid::Uuid::from_u128(number))
}

pub(crate) fn cpu(cpu_millis: u64) -> Resources {
    Resources {
        cpu_millis,
        memory_bytes: 0,
        pods: 1,
    }
}

fn site(index: u8, carbon: f64, free: u64) -> SiteState {
    SiteState {
        target: Target {
            node: NodeId::from_bytes([index; 32]),
            site: format!("site{index}"),
            backend: "default".to_owned(),
        },
        labels: [].into(),
        metrics: [("carbon".to_owned(), carbon)].into(),
        old_metrics: BTreeMap::new(),
        readings: std::sync::Arc::default(),
        outlook: Arc::default(),
        site_cpu_millis: 0,
        total: Resources::ZERO,
        free: cpu(free),
        room: None,
        prices: std::sync::Arc::default(),
        kinds: std::sync::Arc::default(),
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

/// An application of two cores that runs at the first of these sites. Each is given as carbon and
/// free room.
pub(crate) fn problem(sites: &[(f64, u64)]) -> Problem {
    let sites: Vec<SiteState> = (1..)
        .zip(sites)
        .map(|(index, (carbon, free))| site(index, *carbon, *free))
        .collect();
    Problem {
        app: AppKey::new("default", "shop"),
        uid: None,
        generation: 1,
        needs: Needs {
            resources: cpu(2000),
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
            weights: BTreeMap::from([("carbon".to_owned(), 1.0)]),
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
        current: Some(sites[0].target.clone()),
        sites,
        definitions: std::sync::Arc::default(),
        decided_by: "site1".to_owned(),
        trigger: Trigger::Timer,
        now: Timestamp::from_millis(1_000_000),
        better_since: None,
        restrictions: Default::default(),
    }
}

fn losses(problem: &Problem, cost: Option<f64>) -> [Option<f64>; REACH] {
    let losses = stake(problem, &appraise(problem), |_| cost).losses;
    losses.map(|loss| loss.map(|loss| (loss * 1000.0).round() / 1000.0))
}

#[test]
fn an_application_counts_by_its_cores_or_its_memory() {
    let needs = |cpu_millis, memory_bytes| Resources {
        cpu_millis,
        memory_bytes,
        pods: 1,
    };
    assert_eq!(weight(&needs(2000, 1 << 30)), 2.0);
    assert_eq!(weight(&needs(500, 8 << 30)), 2.0);
    assert_eq!(weight(&needs(0, 0)), 0.05);
}

#[test]
fn a_copy_loses_what_its_best_alternative_is_worse() {
    // The second site is full, the third has room.
    let at = problem(&[(100.0, 0), (200.0, 1999), (400.0, 2000), (300.0, 0)]);
    assert_eq!(losses(&at, None), [Some(0.6), Some(0.6)]);
    assert_eq!(losses(&at, Some(0.1)), [Some(0.6), Some(0.3)]);
    assert_eq!(losses(&at, Some(0.5)), [Some(0.6), Some(0.6)]);
    assert_eq!(
        losses(&problem(&[(100.0, 0), (200.0, 0)]), None),
        [None, None]
    );
    assert_eq!(
        losses(&problem(&[(300.0, 0), (200.0, 2000)]), None)[0],
        Some(-0.2)
    );
}

#[test]
fn jobs_data_and_applications_at_home_are_never_displaced_and_never_bid() {
    type Change = fn(&mut Problem);
    let changes: [Change; 5] = [
        |at| at.policy.home = vec![Home::Site("site1".to_owned())],
        |at| at.needs.has_data = true,
        |at| at.needs.kinds = [JOB.to_owned()].into(),
        |at| at.has_ended = true,
        |at| at.policy.migration_enabled = Some(false),
    ];
    let free = problem(&[(300.0, 0), (200.0, 2000), (100.0, 0)]);
    let count = |at: &Problem| bids(at, &appraise(at), |_, _| Some(0.0)).len();
    assert_eq!((losses(&free, None)[0].is_some(), count(&free)), (true, 1));
    for change in changes {
        let mut fixed = free.clone();
        change(&mut fixed);
        // The sites serve no kinds here.
        fixed
            .sites
            .iter_mut()
            .for_each(|site| site.kinds = fixed.needs.kinds.clone().into());
        assert_eq!((losses(&fixed, None), count(&fixed)), ([None, None], 0));
        // A new one may bid: it has nothing to lose.
        fixed.current = None;
        assert_eq!(count(&fixed), 2);
    }
}

#[test]
fn a_bid_goes_where_most_is_left_after_the_price() {
    let bids = |at: &Problem, costs: [Option<f64>; 4]| -> Vec<(String, f64)> {
        let cost = |site: &SiteState, _| costs[usize::from(site.target.node.as_bytes()[0]) - 1];
        let bids = bids(at, &appraise(at), cost);
        let round = |budget: f64| (budget * 1000.0).round() / 1000.0;
        bids.iter()
            .map(|bid| (bid.site.target.site.clone(), round(bid.budget)))
            .collect()
    };
    let mut at = problem(&[(500.0, 0), (100.0, 0), (200.0, 0), (0.0, 2000)]);
    let named = |site: &str, budget| (site.to_owned(), budget);
    let both = [named("site2", 0.79), named("site3", 0.59)];
    assert_eq!(bids(&at, [None, Some(0.0), Some(0.0), None]), both);
    let turned = [both[1].clone(), both[0].clone()];
    assert_eq!(bids(&at, [None, Some(0.3), Some(0.0), None]), turned);
    assert_eq!(bids(&at, [None, Some(0.1), Some(0.0), None]), both);
    assert_eq!(bids(&at, [None, Some(0.6), Some(0.45), None]), both);
    assert_eq!(bids(&at, [None, Some(0.5), Some(0.25), None]), turned);
    assert_eq!(bids(&at, [None, Some(0.79), None, None]), []);
    // One that runs nowhere gains a point for each core.
    at.current = None;
    assert_eq!(
        bids(&at, [None, Some(2.0), None, None]),
        [named("site2", 3.79)]
    );
    // The load changes with each exchange.
    at.current = Some(at.sites[0].target.clone());
    at.policy.weights.insert("load".to_owned(), 0.1);
    assert_eq!(bids(&at, [None, Some(0.0), None, None]), []);
}

#[test]
fn a_longer_reach_is_tried_only_if_it_is_cheaper() {
    let at = problem(&[(500.0, 0), (100.0, 0)]);
    let reaches = |costs: [Option<f64>; REACH]| -> Vec<usize> {
        let bids = bids(&at, &appraise(&at), |_, reach| costs[reach]);
        bids.iter().map(|bid| bid.reach).collect()
    };
    assert_eq!(reaches([Some(0.3), Some(0.3)]), [0]);
    assert_eq!(reaches([Some(0.3), Some(0.2)]), [1, 0]);
    assert_eq!(reaches([None, Some(0.2)]), [1]);
    assert_eq!(reaches([Some(0.9), Some(0.8)]), [0; 0]);
}

#[test]
fn a_site_hears_of_a_stake_when_it_has_changed_noticeably() {
    let stake = |weight, first, second| Stake {
        weight,
        losses: [first, second],
        swaps: Swaps::NONE,
    };
    let told = stake(2.0, Some(0.5), Some(0.3));
    for (now, differs) in [
        (told, false),
        (stake(2.0, Some(0.519), Some(0.281)), false),
        (stake(2.0, Some(0.521), Some(0.3)), true),
        (stake(2.0, Some(0.5), Some(0.279)), true),
        (stake(2.0, None, Some(0.3)), true),
        (stake(2.1, Some(0.5), Some(0.3)), true),
    ] {
        assert_eq!(told.differs(&now), differs, "{now:?}");
    }
}

/// A site with machines. Each copy has a machine, a size in millicores, and a loss.
struct Machines {
    sizes: Vec<u64>,
    copies: Vec<(usize, u64, f64)>,
}

impl Machines {
    fn residents(&self) -> Residents {
        let mut residents = Residents::default();
        for (number, (_, size, loss)) in (0..).zip(&self.copies) {
            let stake = Stake {
                weight: *size as f64 / 1000.0,
                losses: [Some(*loss); REACH],
                swaps: Swaps::NONE,
            };
            residents.note(
                uid(number),
                AppKey::new("default", format!("{number}")),
                stake,
            );
        }
        residents
    }

    fn fits(&self, size: u64, gone: &[AppUid]) -> bool {
        let mut free = self.sizes.clone();
        for (number, (machine, size, _)) in (0..).zip(&self.copies) {
            if !gone.contains(&uid(number)) {
                free[*machine] -= size;
            }
        }
        free.iter().any(|free| *free >= size)
    }

    fn leaving(&self, size: u64, budget: f64) -> Option<(Vec<u128>, f64)> {
        let fits = |gone: &[AppUid]| self.fits(size, gone);
        let (leaving, cost) =
            self.residents()
                .leaving(Ways::within(0), budget, Timestamp::default(), fits)?;
        let numbers = leaving.iter().map(|leaver| leaver.uid.as_uuid().as_u128());
        Some((numbers.collect(), cost))
    }

    /// The cheapest set, found by trying all.
    fn cheapest(&self, size: u64) -> Option<f64> {
        let sets = 0_u32..1 << self.copies.len();
        let costs = sets.filter_map(|set| {
            let members = (0..self.copies.len()).filter(|one| set >> one & 1 == 1);
            let gone: Vec<AppUid> = members.clone().map(|one| uid(one as u128)).collect();
            let cost = |one: usize| self.copies[one].2 + self.copies[one].1 as f64 / 1000.0 * STEP;
            self.fits(size, &gone)
                .then(|| members.map(cost).sum::<f64>())
        });
        costs.min_by(f64::total_cmp)
    }
}

#[test]
fn as_few_leave_as_free_a_machine() {
    let machines = Machines {
        sizes: vec![4000, 4000],
        copies: vec![
            (0, 2000, 0.1),
            (0, 2000, 0.3),
            (1, 1000, 0.05),
            (1, 3000, 0.2),
        ],
    };
    let leaving = |size, budget| machines.leaving(size, budget).map(|(leaving, _)| leaving);
    assert_eq!(leaving(1000, 1.0), Some(vec![2]));
    assert_eq!(leaving(2000, 1.0), Some(vec![0]));
    assert_eq!(leaving(3000, 1.0), Some(vec![3]));
    assert_eq!(leaving(4000, 1.0), Some(vec![2, 3]));
    assert_eq!(leaving(4001, 1.0), None);
    // The losses, and the least step for each core.
    assert_eq!(leaving(4000, 0.27), None);
    assert_eq!(leaving(4000, 0.271), Some(vec![2, 3]));
}

#[test]
fn a_copy_takes_part_in_one_exchange_at_a_time() {
    let machines = Machines {
        sizes: vec![2000, 2000],
        copies: vec![(0, 2000, 0.1), (1, 2000, 0.3)],
    };
    let mut residents = machines.residents();
    let at = Timestamp::from_millis;
    let chosen = |residents: &Residents, now| {
        let fits = |gone: &[AppUid]| machines.fits(2000, gone);
        residents
            .leaving(Ways::within(1), 1.0, now, fits)
            .map(|(leaving, _)| leaving[0].uid)
    };
    assert_eq!(chosen(&residents, at(0)), Some(uid(0)));
    residents.occupy(&[uid(0)], at(10));
    assert_eq!(chosen(&residents, at(9)), Some(uid(1)));
    // News of its owner do not change that.
    let stake = Stake {
        weight: 2.0,
        losses: [Some(0.0); REACH],
        swaps: Swaps::NONE,
    };
    residents.note(uid(0), AppKey::new("default", "0"), stake);
    assert_eq!(chosen(&residents, at(9)), Some(uid(1)));
    let next_free = [9, 10, 11].map(|now| residents.next_free(at(now)));
    assert_eq!(next_free, [Some(at(10)), None, None]);
    assert_eq!(chosen(&residents, at(10)), Some(uid(0)));
    assert!(!residents.retain(|_| true));
    assert!(residents.retain(|one| *one == uid(1)));
    assert_eq!(chosen(&residents, at(10)), Some(uid(1)));
}

#[test]
fn the_price_list_says_what_it_takes_to_get_in() {
    let machines = Machines {
        sizes: vec![4000],
        copies: vec![(0, 1000, 0.1), (0, 2000, 0.3)],
    };
    let sizes = [1000, 2000, 4000, 8000].map(cpu);
    let fits = |needs: &Resources, gone: &[AppUid]| machines.fits(needs.cpu_millis, gone);
    let prices = machines
        .residents()
        .prices(&sizes, Timestamp::default(), fits);
    let at = |size| cost(&prices, &cpu(size), 0).map(|cost| (cost * 1000.0).round() / 1000.0);
    assert_eq!(
        [1000, 2000, 4000].map(at),
        [Some(0.0), Some(0.105), Some(0.415)]
    );
    assert_eq!(at(1001), Some(0.105), "the next larger size counts");
    assert_eq!([8000, 9000].map(at), [None, None]);
}

#[test]
fn an_exchange_is_agreed_when_all_can_leave_and_the_total_rises() {
    let leaver = |number| Leaver {
        app: AppKey::new("default", "a"),
        uid: uid(number),
        weight: 1.0,
    };
    let leaving = [leaver(1), leaver(2)];
    let begin = || Exchange::new(0.5, &leaving);
    assert!((begin().left() - 0.49).abs() < 1e-9);

    let mut agreed = begin();
    assert_eq!(agreed.answer(&uid(1), Some(0.2)), Verdict::Wait);
    assert_eq!(
        agreed.answer(&uid(1), Some(0.2)),
        Verdict::Wait,
        "heard twice"
    );
    assert_eq!(
        agreed.answer(&uid(3), Some(9.0)),
        Verdict::Wait,
        "not asked"
    );
    assert_eq!(agreed.answer(&uid(2), Some(0.27)), Verdict::Agreed);
    assert!((agreed.spent() - 0.48).abs() < 1e-9);

    let mut dear = begin();
    assert_eq!(dear.answer(&uid(1), Some(0.495)), Verdict::CalledOff);
    assert_eq!(dear.stuck(), []);

    let mut stuck = begin();
    assert_eq!(stuck.answer(&uid(2), None), Verdict::CalledOff);
    assert_eq!(stuck.answer(&uid(1), Some(0.0)), Verdict::CalledOff);
    assert_eq!(stuck.stuck(), [uid(2)]);

    // A copy that is better off elsewhere does not pay for the newcomer.
    let mut better = begin();
    better.answer(&uid(1), Some(-5.0));
    assert_eq!(better.answer(&uid(2), Some(0.495)), Verdict::CalledOff);
}

proptest! {
    #[test]
    fn those_that_leave_are_needed_and_cost_nearly_the_least(
        copies in proptest::collection::vec((0_usize..3, 1_u64..5, 0_u32..100), 1..10),
        size in 1_u64..8,
    ) {
        let mut machines = Machines { sizes: vec![8; 3], copies: Vec::new() };
        for (machine, size, loss) in copies {
            let used: u64 = machines.copies.iter()
                .filter(|copy| copy.0 == machine)
                .map(|copy| copy.1)
                .sum();
            if used + size <= 8 {
                machines.copies.push((machine, size, f64::from(loss) / 100.0));
            }
        }
        if machines.fits(size, &[]) {
            return Ok(());
        }
        let (leaving, cost) = machines.leaving(size, f64::MAX).unwrap();
        let gone: Vec<AppUid> = leaving.iter().map(|one| uid(*one)).collect();
        prop_assert!(machines.fits(size, &gone));
        for one in &gone {
            let others: Vec<AppUid> = gone.iter().copied().filter(|other| other != one).collect();
            prop_assert!(!machines.fits(size, &others), "{one:?} leaves for nothing");
        }
        let least = machines.cheapest(size).unwrap();
        prop_assert!(cost >= least - 1e-9 && cost <= 2.0 * least + 1e-9, "{cost} {least}");
    }
}

#[test]
fn an_application_with_data_does_not_bid_for_its_home() {
    let mut at = problem(&[(100.0, 0), (200.0, 0)]);
    at.policy.home = vec![Home::Site("site2".to_owned())];
    for (has_data, count) in [(false, 1), (true, 0)] {
        at.needs.has_data = has_data;
        assert_eq!(bids(&at, &appraise(&at), |_, _| Some(0.0)).len(), count);
    }
}

#[test]
fn limits_hold_exactly() {
    let stake = |loss| Stake {
        weight: 100.0,
        losses: [Some(loss); REACH],
        swaps: Swaps::NONE,
    };
    assert!(!stake(0.0).differs(&stake(1.0)), "no news");
    let (mut residents, now) = (Residents::default(), Timestamp::default());
    let app = AppKey::new("default", "a");
    residents.note(uid(0), app.clone(), stake(1.0));
    assert_eq!(residents.able(Ways::within(0), 1.5, now), []);
    residents.note(uid(1), app.clone(), stake(1.0));
    assert_eq!(
        residents.leaving(Ways::within(0), 3.0, now, |gone| gone.len() == 2),
        None
    );
    let leaver = Leaver {
        app,
        uid: uid(0),
        weight: 100.0,
    };
    let mut exchange = Exchange::new(1.5, &[leaver]);
    assert_eq!(exchange.answer(&uid(0), Some(1.0)), Verdict::Agreed);
}
