use proptest::prelude::*;

use super::*;
use crate::waiting::Waiting;
use crate::window::best_start;
use crate::window::tests::{at, site};

const VALLEYS: &[f64] = &[100.0, 100.0, 400.0, 400.0, 100.0, 100.0, 400.0, 400.0];

fn hours(count: f64) -> Duration {
    Duration::from_secs_f64(count * 3600.0)
}

fn window(duration: f64, within: f64) -> Window {
    Window {
        submitted: at(0.0),
        deadline: at(within),
        duration: hours(duration),
        seed: 0,
        is_resumable: true,
    }
}

fn with<T>(carbon: &[f64], now: f64, using: impl FnOnce(Hours<'_>) -> T) -> T {
    using(Hours {
        site: &site("a", carbon, at(now)),
        weights: &[("carbon".to_owned(), 1.0)].into(),
        definitions: &Definitions::default(),
        now: at(now),
    })
}

/// The plan of a Job that has started at hour 0.
fn started(window: Window) -> JobStatus {
    let waiting = Waiting {
        name: "a",
        window,
        shown: &[],
        start_now: "",
    };
    waiting.at("a", at(0.0))
}

#[test]
fn a_job_runs_in_both_valleys_and_repeats_what_its_restart_loses() {
    let start = with(VALLEYS, 0.0, |it| {
        let window = window(3.5, 8.0);
        best_start(&[it.site], it.weights, it.definitions, &window, it.now).unwrap()
    });
    assert_eq!(start.hours, [(at(0.0), at(2.0)), (at(4.0), at(5.6))]);
    assert_eq!(start.gains["carbon"].1, 100.0);
}

#[test]
fn a_pause_must_gain_more_than_its_restart_costs() {
    let runs = |peak| {
        let carbon = [400.0, 400.0, peak, 400.0, 400.0, 400.0, 400.0];
        with(&carbon, 0.0, |it| it.first(&window(4.0, 7.0)).len())
    };
    assert_eq!([runs(430.0), runs(460.0)], [1, 2]);
}

#[test]
fn a_job_pauses_unless_it_must_run_or_has_used_its_pauses() {
    let window = window(3.5, 8.0);
    let plan = |last: &JobStatus, now, is_running, must_run| {
        with(VALLEYS, now, |it| {
            it.replan(&window, last, is_running, must_run)
        })
    };
    let last = started(window);
    assert_eq!(plan(&last, 0.7, true, false), plan(&last, 1.9, true, false));
    let paused = plan(&last, 2.0, true, false);
    assert_eq!((paused.start, paused.pauses), (at(4.0), 1));
    assert_eq!(plan(&paused, 3.0, false, false), paused);
    assert_eq!(plan(&paused, 3.0, false, true).start, at(3.0));
    let blind = with(&[400.0], 3.0, |it| {
        it.replan(&window, &paused, false, false)
    });
    assert_eq!(blind, paused, "a failed source ends no pause");
    assert_eq!(plan(&last, 2.0, true, true).start, at(0.0));
    let spent = JobStatus {
        pauses: PAUSES_MAX,
        ..last.clone()
    };
    assert_eq!(plan(&spent, 2.0, true, false).hours.len(), 1);
    // It takes longer than its user has said.
    assert_eq!(plan(&last, 3.6, true, false), plan(&last, 3.9, true, false));
}

#[test]
fn an_array_gets_work_only_in_good_hours() {
    let next = |now, left| with(VALLEYS, now, |it| it.next_run(at(8.0), hours(left)));
    assert_eq!(next(1.9, 2.0), at(1.9));
    assert_eq!(next(2.0, 1.9), at(4.0));
    assert_eq!(next(2.0, 6.0), at(2.0));
    assert_eq!(next(9.0, 1.0), at(9.0));
}

proptest! {
    #[test]
    fn a_job_ends_in_time_with_few_pauses_however_the_forecast_changes(
        forecasts in prop::collection::vec(prop::collection::vec(-200.0..1000.0, 1..60), 1..4),
        duration in 0.1..20.0,
        slack in 0.0..30.0,
        seed: u64,
    ) {
        let window = Window { seed, ..window(duration, duration + slack) };
        let (mut last, mut is_running) = (started(window), true);
        for (step, carbon) in (0..).zip(forecasts.iter().cycle()) {
            let now = f64::from(step) * 0.7;
            let plan = with(carbon, now, |it| it.replan(&window, &last, is_running, false));
            let end = plan.hours.last().unwrap().1;
            // This loop looks less often than a site.
            prop_assert!(end <= window.deadline.plus_millis(42 * 60_000), "{plan:?}");
            prop_assert!(plan.hours.len() <= PAUSES_MAX as usize + 1);
            prop_assert!(plan.hours.windows(2).all(|pair| pair[0].1 < pair[1].0));
            if end <= at(now + 0.7) {
                break;
            } else if is_running != (plan.start <= at(now)) {
                (last, is_running) = (plan, !is_running);
            }
        }
    }
}
