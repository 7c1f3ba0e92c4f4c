//! Plays days through the books of sites, and compares reports with calculations of its own.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on stops")]

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use krake_model::plain::app_of_job;
use krake_model::{AppKey, AppUid, Timestamp};
use krake_savings::{
    Amounts, Book, By, Day, History, Hour, Period, Pod, Question, Report, Resident, Run, Size,
    Watts,
};

const HOUR: i64 = 3_600_000;
/// The played day starts in the afternoon, so that it has two records at each site.
const START: i64 = 20_000 * 24 * HOUR + 15 * HOUR;
/// The grid zone of each site, its PUE, and the watts of a core.
const SITES: [(&str, f64, f64); 4] = [
    ("DE", 1.2, 5.0),
    ("FR", 1.3, 8.0),
    ("PT", 1.4, 4.0),
    ("SE-SE3", 1.1, 6.0),
];

/// Carbon and price by site and hour.
fn values() -> BTreeMap<(&'static str, i64), [f64; 2]> {
    let lines = include_str!("../../../../examples/day.csv").lines();
    let rows = lines.filter_map(|line| {
        let [hour, site, carbon, price] = line.split(',').collect::<Vec<_>>()[..] else {
            return None;
        };
        let values = [carbon.parse().ok()?, price.parse().ok()?];
        Some(((site, hour.parse().ok()?), values))
    });
    rows.collect()
}

/// What happens on a day. Times are seconds since its start.
struct Script {
    /// The cores of the application at a site, if it runs there.
    cores: fn(&str, i64) -> Option<f64>,
    is_down: fn(&str, i64) -> bool,
    lacks_carbon: fn(&str, i64) -> bool,
    allowed: Option<&'static [&'static str]>,
}

const STEADY: Script = Script {
    cores: |site, _| (site == "DE").then_some(2.0),
    is_down: |_, _| false,
    lacks_carbon: |_, _| false,
    allowed: None,
};

#[derive(Default)]
struct Stored {
    days: BTreeMap<(String, i64), Day>,
    runs: BTreeMap<(String, i64), Run>,
}

impl Stored {
    /// A node that starts continues from the stored records.
    fn open(&self, site: &str, core: f64, now: i64) -> Book {
        let days = self.days.range(..=(site.to_owned(), now));
        let day = days.map(|(_, day)| day).rfind(|day| day.place == site);
        let open = self.runs.values();
        let open = open.filter(|run| run.place == site && run.to.is_none());
        let watts = Watts {
            core,
            ..Watts::default()
        };
        Book::new(
            site,
            Hour::default(),
            watts,
            day.cloned(),
            open.cloned().collect(),
        )
    }

    fn report(&self, by: By) -> Report {
        let now = Timestamp::from_millis(START + 24 * HOUR);
        let period = Period {
            since: Timestamp::default(),
            until: now,
            now,
        };
        let present = SITES.map(|site| site.0.to_owned()).into();
        let history = History::new(self.days.values().cloned().collect(), present, period);
        let question = Question {
            by,
            site: None,
            lists_stays: true,
            capacities: &SITES.map(|(site, ..)| {
                (
                    site.to_owned(),
                    Size {
                        cores: 3.0,
                        gib: 99.0,
                        ..Size::default()
                    },
                )
            }),
        };
        Report::new(&history, self.runs.values().cloned().collect(), question)
    }
}

fn play(script: &Script) -> Stored {
    let (values, mut stored) = (values(), Stored::default());
    let uid = AppUid::new(uuid::Uuid::from_u128(1));
    for (site, pue, core) in SITES {
        let mut book = None;
        for second in (0..=24 * 3600).step_by(15) {
            let now = START + second * 1000;
            if (script.is_down)(site, second) {
                book = None;
                continue;
            }
            let book = book.get_or_insert_with(|| stored.open(site, core, now));
            let [carbon, price] = values[&(site, second / 3600 % 24)];
            let metrics = [("carbon", carbon), ("price", price), ("pue", pue)];
            let mut metrics = BTreeMap::from(metrics.map(|(name, value)| (name.to_owned(), value)));
            metrics.retain(|name, _| name != "carbon" || !(script.lacks_carbon)(site, second));
            // A new pod replaces the old one whenever the size changes.
            let mut pods = Vec::<Pod>::new();
            for at in (second - 15).max(0)..=second {
                let (cores, time) = ((script.cores)(site, at), START + at * 1000);
                let last = pods.last_mut().filter(|pod| pod.to.is_none());
                if last.as_ref().map(|pod| pod.size.cores) == cores {
                    continue;
                }
                last.into_iter().for_each(|pod| pod.to = Some(time));
                pods.extend(cores.map(|cores| Pod {
                    id: ((second << 20) + at).unsigned_abs(),
                    account: uid,
                    stamp: Some(0),
                    size: Size {
                        cores,
                        gib: 4.0,
                        ..Size::default()
                    },
                    from: match (script.is_down)(site, at) {
                        true => {
                            let before =
                                (0..at).rfind(|at| (script.cores)(site, *at) != Some(cores));
                            START + before.map_or(0, |at| at + 1) * 1000
                        }
                        false => time,
                    },
                    to: None,
                }));
            }
            book.sample(now, &metrics, &pods, |_| {
                let allowed = script
                    .allowed
                    .map(|all| all.iter().map(ToString::to_string));
                let resident = Resident {
                    allowed: allowed.map(Iterator::collect),
                    ..Resident::default()
                };
                (AppKey::new("default", "shop"), resident)
            });
            let changes = book.take_changes();
            let days = changes.days.into_iter();
            stored
                .days
                .extend(days.map(|day| ((site.to_owned(), day.start), day)));
            let runs = changes.runs.into_iter();
            stored
                .runs
                .extend(runs.map(|run| ((site.to_owned(), run.from), run)));
        }
    }
    stored
}

/// Energy, carbon and cost of a day, second by second.
fn calculate(cores: impl Fn(&str, i64) -> Option<f64>) -> [f64; 3] {
    let (values, mut sums) = (values(), [0.0; 3]);
    for (site, pue, core) in SITES {
        for second in 0..24 * 3600 {
            let Some(cores) = cores(site, second) else {
                continue;
            };
            let kwh = (cores * core + 4.0 * 0.4) * pue / 1000.0 / 3600.0;
            let [carbon, price] = values[&(site, second / 3600)];
            sums = [sums[0] + kwh, sums[1] + kwh * carbon, sums[2] + kwh * price];
        }
    }
    sums
}

#[track_caller]
fn agrees(reported: Amounts, calculated: [f64; 3]) {
    let reported = [reported.energy_kwh, reported.carbon_grams, reported.cost].map(Option::unwrap);
    let mut pairs = reported.iter().zip(calculated);
    assert!(
        pairs.all(|(one, other)| (one / other - 1.0).abs() < 0.01),
        "{reported:?} is not {calculated:?}"
    );
}

/// An autoscaler adds pods every few minutes in the afternoon.
fn scaled(second: i64) -> f64 {
    match second {
        50_000..70_000 => 2.0 + (second / 400 % 5) as f64,
        _ => 2.0,
    }
}

#[test]
fn a_played_day_agrees_within_one_percent_with_a_calculation_by_the_second() {
    let cores = |site: &str, second: i64| {
        let is_here = match site {
            "DE" => second < 9_007,
            "FR" => (8_411..40_333).contains(&second) || second >= 61_001,
            "PT" => (39_950..61_500).contains(&second),
            _ => false,
        };
        is_here.then(|| scaled(second))
    };
    let allowed: &[&str] = &["DE", "FR", "PT"];
    let stored = play(&Script {
        cores,
        allowed: Some(allowed),
        ..STEADY
    });
    let report = stored.report(By::Site);
    agrees(report.total.actual, calculate(cores));
    let only = |one: &str| calculate(|site, second| (site == one).then(|| scaled(second)));
    let each: Vec<[f64; 3]> = allowed.iter().map(|site| only(site)).collect();
    let of = |at: usize| each.iter().map(move |sums| sums[at]);
    let baselines = report.total.baselines;
    agrees(baselines.first, only("DE"));
    agrees(
        baselines.average,
        [0, 1, 2].map(|at| of(at).sum::<f64>() / 3.0),
    );
    agrees(
        baselines.best,
        [0, 1, 2].map(|at| of(at).fold(f64::MAX, f64::min)),
    );
    for group in &report.groups {
        let here = |site: &str, second| cores(site, second).filter(|_| site == group.name);
        agrees(group.figures.actual, calculate(here));
    }
    let moves = report.moves.iter().map(|one| (&*one.from, &*one.to));
    assert!(moves.eq([("DE", "FR"), ("FR", "PT"), ("PT", "FR")]));
    let stays = report.stays.iter().map(|stay| &*stay.site);
    assert!(stays.eq(["DE", "FR", "PT", "FR"]));
    assert!((report.total.hours - 24.0).abs() < 1e-6);
    assert!(report.total.hours_without_data == 0.0 && report.failures.is_empty());
    assert_eq!(report.series.len(), 24);
    assert!(stored.runs.len() < 16, "{} runs", stored.runs.len());
    assert_eq!(report.to_csv().lines().count(), 4);
}

#[test]
fn an_application_that_stays_saves_nothing_against_its_first_site_and_may_lose_against_the_best() {
    let stored = play(&STEADY);
    let total = stored.report(By::App).total;
    assert_eq!(total.actual, total.baselines.first);
    assert!(total.baselines.best.carbon_grams < total.actual.carbon_grams);
    assert_eq!((total.moves, stored.runs.len()), (0, 1));
}

#[test]
fn use_counts_in_its_own_hour() {
    let cores = |site: &str, second| {
        (site == "DE").then_some(match second {
            ..17_900 => 1.0,
            17_900..18_500 => 2.0,
            18_500..36_010 => 20.0,
            _ => 900.0,
        })
    };
    let report = play(&Script { cores, ..STEADY }).report(By::App);
    for (hour, point) in (0..).zip(&report.series) {
        let seconds = hour * 3600..(hour + 1) * 3600;
        let used = seconds.filter_map(|at| cores("DE", at)).sum::<f64>() / 3600.0;
        let reported = point.figures.core_hours;
        assert!((reported / used - 1.0).abs() < 1e-3, "{hour}: {reported}");
    }
}

#[test]
fn hours_in_which_a_node_was_down_have_no_data() {
    let is_down = |site: &str, second| site == "DE" && (3601..3 * 3600).contains(&second);
    let report = play(&Script { is_down, ..STEADY }).report(By::App);
    let hours = report
        .series
        .iter()
        .map(|one| one.figures.actual.energy_kwh.is_some());
    assert!(hours.take(4).eq([true, false, false, true]));
    assert_eq!(
        (report.total.hours, report.total.hours_without_data),
        (22.0, 2.0)
    );
    assert_eq!((report.failures.len(), report.total.moves), (1, 0));
    let known =
        |site: &str, second| (STEADY.cores)(site, second).filter(|_| !is_down(site, second));
    agrees(report.total.actual, calculate(known));
}

#[test]
fn a_short_outage_of_a_node_is_accounted_afterwards_and_stays_a_failure() {
    let is_down = |site: &str, second| site == "DE" && (3700..5400).contains(&second);
    let report = play(&Script { is_down, ..STEADY }).report(By::App);
    assert_eq!(
        (report.total.hours_without_data, report.failures.len()),
        (0.0, 1)
    );
    agrees(report.total.actual, calculate(STEADY.cores));
}

#[test]
fn crashes_lose_neither_the_first_minutes_of_a_site_nor_a_pod_that_has_gone() {
    let cores = |site: &str, second| {
        let is_here = (0..140).contains(&second) || (620..826).contains(&second);
        (site == "DE" && is_here).then_some(2.0)
    };
    let is_down = |site: &str, second| site == "DE" && [60, 180, 840].contains(&second);
    let script = Script {
        cores,
        is_down,
        ..STEADY
    };
    agrees(play(&script).report(By::App).total.actual, calculate(cores));
}

#[test]
fn a_report_ends_at_the_last_time_at_which_all_sites_write() {
    let cores = |site: &str, second| (site == "DE" && second < 24 * 3600 - 200).then_some(2.0);
    let is_down = |_: &str, second| second > 24 * 3600 - 100;
    let script = Script {
        cores,
        is_down,
        ..STEADY
    };
    let total = play(&script).report(By::App).total;
    assert!(
        (total.hours - (24.0 - 1.0 / 12.0)).abs() < 1e-6,
        "{total:?}"
    );
}

#[test]
fn a_report_ends_before_a_write_that_may_still_come_and_marks_one_that_is_overdue() {
    let minutes = |is_down: fn(&str, i64) -> bool| {
        let report = play(&Script { is_down, ..STEADY }).report(By::Site);
        let until = (report.until.as_millis() - START) as f64 / HOUR as f64;
        let total = report.total;
        [until, total.hours, total.hours_without_data].map(|hours| (hours * 60.0).round())
    };
    let is_late = |site: &str, second| site == "DE" && second > 1432 * 60;
    assert_eq!(minutes(is_late), [1430.0, 1430.0, 0.0]);
    let is_overdue = |site: &str, second| site == "DE" && second > 1429 * 60;
    assert_eq!(minutes(is_overdue), [1440.0, 1429.0, 11.0]);
}

#[test]
fn thousands_of_short_jobs_are_counted_by_the_second_in_few_records() {
    let cores = |site: &str, second: i64| (site == "DE" && second % 11 < 3).then_some(4.0);
    let stored = play(&Script { cores, ..STEADY });
    let report = stored.report(By::App);
    agrees(report.total.actual, calculate(cores));
    assert!((report.total.core_hours / (24.0 * 4.0 * 3.0 / 11.0) - 1.0).abs() < 0.01);
    assert!(stored.runs.len() <= 25, "{} runs", stored.runs.len());
}

#[test]
fn the_report_names_a_best_site_that_could_not_have_held_everything() {
    assert_eq!(play(&STEADY).report(By::App).too_small, [""; 0]);
    let cores = |site: &str, _| (site == "DE").then_some(4.0);
    let report = play(&Script { cores, ..STEADY }).report(By::App);
    assert_eq!(report.too_small, ["PT"]);
}

#[test]
fn a_lost_site_keeps_its_history_and_its_gap_ends_with_the_failover() {
    let report = play(&Script {
        cores: |site, second| (site == "DE" || site == "FR" && second >= 5400).then_some(2.0),
        is_down: |site, second| site == "DE" && second > 3600,
        ..STEADY
    })
    .report(By::App);
    assert_eq!(
        (report.total.hours, report.total.hours_without_data),
        (23.5, 0.5)
    );
    assert_eq!((report.failures[0].to, report.total.moves), (None, 1));
    // The first site has no values any more, so nothing counts as saved against it.
    assert_eq!(report.total.actual, report.total.baselines.first);
}

#[test]
fn a_move_starts_where_the_application_last_ran() {
    let report = play(&Script {
        // The move to PT is called off. DE fails later, and still has its run when FR is left.
        cores: |site, second| {
            let is_here = match site {
                "DE" => second < 9000,
                "PT" => (600..900).contains(&second),
                "FR" => (4000..6000).contains(&second),
                _ => second >= 6100,
            };
            is_here.then_some(2.0)
        },
        is_down: |site, second| site == "DE" && (3601..9000).contains(&second),
        ..STEADY
    })
    .report(By::App);
    let moves = report.moves.iter().map(|one| (&*one.from, &*one.to));
    assert!(moves.eq([("DE", "PT"), ("DE", "FR"), ("FR", "SE-SE3")]));
}

#[test]
fn a_missing_value_is_not_zero_and_a_site_with_few_values_is_not_the_best() {
    let report = play(&Script {
        lacks_carbon: |site, second| match site {
            "DE" => second <= 3600,
            "SE-SE3" => second > 7200,
            _ => false,
        },
        ..STEADY
    })
    .report(By::App);
    let first = report.series[0].figures.actual;
    assert!(first.carbon_grams.is_none() && first.cost.is_some());
    assert_eq!(report.total.hours_without_carbon, 1.0);
    let at = |place| calculate(|site, second| (site == place && second >= 3600).then_some(2.0))[1];
    let best = report.total.baselines.best.carbon_grams.unwrap();
    assert!((best / at("FR").min(at("PT")) - 1.0).abs() < 0.01, "{best}");
}

#[test]
fn without_records_nothing_is_known() {
    let report = Stored::default().report(By::App);
    assert!(report.series.is_empty() && report.total.actual.energy_kwh.is_none());
}

#[test]
fn a_second_site_has_its_own_baselines_and_is_no_move() {
    let mut stored = play(&STEADY);
    let one = stored.report(By::App).total;
    let second = stored.runs.values().map(|run| Run {
        slot: 1,
        place: "FR".to_owned(),
        first: "FR".to_owned(),
        ..run.clone()
    });
    let second = Vec::from_iter(second.map(|run| ((run.place.clone(), run.from), run)));
    stored.runs.extend(second);
    let two = stored.report(By::App).total;
    assert_eq!((two.moves, two.hours), (0, one.hours * 2.0));
    assert_eq!(two.baselines.first, two.actual);
}

#[test]
fn a_plain_job_that_moves_twice_has_two_moves_and_loses_against_its_first_site() {
    let mut stored = play(&STEADY);
    let steady = stored.runs.pop_first().unwrap().1;
    let (pool, own) = (AppKey::new("lab", "objects"), app_of_job("lab", "train"));
    // It starts a second pod at its last site.
    let runs = [
        (1, &pool, "SE-SE3"),
        (2, &own, "FR"),
        (2, &own, "DE"),
        (2, &own, "DE"),
    ];
    let runs = runs
        .into_iter()
        .zip(1..)
        .map(|((uid, app, place), hour)| Run {
            uid: AppUid::new(uuid::Uuid::from_u128(uid)),
            app: app.clone(),
            place: place.to_owned(),
            first: "SE-SE3".to_owned(),
            from: START + hour * HOUR,
            to: Some(START + (hour + 1) * HOUR),
            of_jobs: true,
            ..steady.clone()
        });
    stored.runs = runs
        .map(|run| ((run.place.clone(), run.from), run))
        .collect();
    let report = stored.report(By::App);
    let moves = report
        .moves
        .iter()
        .map(|step| [&*step.name, &step.from, &step.to]);
    let expected = [["Job/train", "SE-SE3", "FR"], ["Job/train", "FR", "DE"]];
    assert_eq!(Vec::from_iter(moves), expected);
    let groups = report
        .groups
        .iter()
        .map(|group| (&*group.name, group.figures.moves));
    assert_eq!(Vec::from_iter(groups), [("lab/objects", 2)]);
    let [actual, first] = [report.total.actual, report.total.baselines.first];
    assert!(actual.carbon_grams.unwrap() > 2.0 * first.carbon_grams.unwrap());
}

#[test]
fn an_ended_pod_that_is_listed_again_counts_once() {
    let mut book = Book::new("DE", Hour::default(), Watts::default(), None, Vec::new());
    let pod = Pod {
        id: 1,
        account: AppUid::new(uuid::Uuid::nil()),
        stamp: None,
        size: Size {
            cores: 1.0,
            ..Size::default()
        },
        from: START + 1000,
        to: Some(START + 9000),
    };
    for step in 0..50 {
        let pods = Vec::from_iter([1, 2, 40].contains(&step).then(|| pod.clone()));
        let describe = |_: &Pod| (AppKey::new("lab", "objects"), Resident::default());
        book.sample(START + 15_000 * step, &BTreeMap::new(), &pods, describe);
    }
    let runs = book.take_changes().runs.into_iter();
    let runs = Vec::from_iter(runs.map(|run| (run.from, run.to, run.size.cores)));
    assert_eq!(runs, [(pod.from, pod.to, 1.0)]);
}

/// A pod of one core. Times are seconds since the start of the day.
fn pod(account: u128, from: i64, to: Option<i64>) -> Pod {
    Pod {
        id: (account as u64) << 32 | from.unsigned_abs(),
        account: AppUid::new(uuid::Uuid::from_u128(account)),
        stamp: None,
        size: Size {
            cores: 1.0,
            ..Size::default()
        },
        from: START + from * 1000,
        to: to.map(|to| START + to * 1000),
    }
}

/// Samples the pods for three hours, except in the seconds of `down`. The cluster keeps all pods.
fn watch(pods: &[Pod], of_jobs: bool, down: Range<i64>, restarts: bool) -> Stored {
    let (mut stored, mut book) = (Stored::default(), None);
    for second in (0..=3 * 3600).step_by(15) {
        let now = START + second * 1000;
        if down.contains(&second) {
            book.take_if(|_| restarts);
            continue;
        }
        let listed = pods.iter().filter(|pod| pod.from <= now).map(|pod| Pod {
            to: pod.to.filter(|to| *to <= now),
            // A site changes the stamp of plain Jobs every five minutes.
            stamp: Some(if of_jobs { now as u64 / 300_000 } else { 0 }),
            ..pod.clone()
        });
        let book = book.get_or_insert_with(|| stored.open("DE", 5.0, now));
        let mut described = BTreeSet::new();
        book.sample(now, &BTreeMap::new(), &Vec::from_iter(listed), |pod| {
            assert!(described.insert(pod.account), "described twice");
            let app = AppKey::new("lab", pod.account.to_string());
            let resident = Resident {
                of_jobs,
                ..Resident::default()
            };
            (app, resident)
        });
        let changes = book.take_changes();
        for day in changes.days {
            stored.days.insert((day.place.clone(), day.start), day);
        }
        for run in changes.runs {
            stored.runs.insert((run.uid.to_string(), run.from), run);
        }
    }
    stored
}

/// Checks that 50 minutes of outage around a full hour change nothing but the list of failures.
#[track_caller]
fn outage_changes_nothing(pods: &[Pod], of_jobs: bool) {
    let sampled = watch(pods, of_jobs, 0..0, false);
    let expected = sampled.report(By::App);
    for restarts in [true, false] {
        let filled = watch(pods, of_jobs, 2415..5400, restarts);
        let report = filled.report(By::App);
        for hour in 0..3 {
            let [one, other] = [&report, &expected].map(|report| {
                let figures = &report.series[hour].figures;
                [figures.hours, figures.core_hours]
            });
            let is_near = (0..2).all(|at| (one[at] - other[at]).abs() < 1e-9);
            assert!(is_near, "hour {hour}: {one:?} is not {other:?}");
        }
        assert_eq!(filled.runs.len(), sampled.runs.len());
        let outages = filled.days.values().flat_map(|day| day.outages.clone());
        assert!(outages.eq([(START + 2_400_000, START + 5_400_000)]));
    }
}

#[test]
fn a_filled_in_outage_leaves_out_the_time_between_the_runs_of_a_cron_job() {
    let runs = (7..10_000).step_by(900);
    let pods = Vec::from_iter(runs.map(|at| pod(1, at, Some(at + 200))));
    outage_changes_nothing(&pods, false);
}

#[test]
fn a_filled_in_outage_counts_use_in_its_own_hour() {
    let pods = [
        pod(1, 0, None),
        pod(1, 2500, Some(3100)),
        pod(2, 1000, Some(3333)),
        pod(2, 4444, None),
        pod(3, 0, None),
        pod(3, 5391, None),
    ];
    outage_changes_nothing(&pods, false);
}

#[test]
fn a_filled_in_outage_counts_short_jobs_once_and_in_few_records() {
    let runs = (0..2000).chain(2600..3000).chain(4200..10_000).step_by(20);
    let pods = Vec::from_iter(runs.map(|at| pod(1, at, Some(at + 7))));
    outage_changes_nothing(&pods, false);
}

#[test]
fn a_filled_in_outage_leaves_out_the_same_short_pauses_between_plain_jobs() {
    for (every, length) in [(240, 60), (300, 60), (130, 100), (420, 200)] {
        let runs = (7..10_000).step_by(every);
        let pods = Vec::from_iter(runs.map(|at| pod(1, at, Some(at + length))));
        outage_changes_nothing(&pods, true);
    }
}
