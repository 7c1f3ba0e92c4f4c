//! An application that no site fits: what is shown, and when it is tried again.

use krake_model::decision::{Candidate, Filter, Outcome, Rejection};
use krake_model::{DecisionRecord, Steady};
use krake_placement::decide::{BEST_STORED, Decision, remoteness, summarize};
use krake_workload::jobs::runs_once;

use crate::{Memory, Step, StoredApp, queue};

/// The shortest pause before an application that no site fits is tried again. The pause doubles, as
/// in Kubernetes' scheduler (`podInitialBackoffSeconds`, `podMaxBackoffSeconds`). Changes at a site
/// also trigger a new attempt.
const RETRY_MS_MIN: i64 = 1_000;
/// The longest such pause.
const RETRY_MS_MAX: i64 = 10_000;
/// The pause when only a changed site record or spec can help. Such changes trigger an attempt
/// themselves, so this one is a safety net. Applications wait between this time and twice as long,
/// since there may be very many of them.
const EXCLUDED_CHECK_MS: i64 = 300_000;

/// Shows that no site fits, unless that is shown already, and sets the time of the next attempt.
pub(crate) fn wait_for_site(
    app: &StoredApp,
    memory: &mut Memory,
    decision: Decision,
    now: Steady,
) -> Step {
    memory.search.reserved = None;
    // A new owner continues with the decision that the last one has shown.
    let stored = app.decision.as_ref();
    let stored = stored.filter(|stored| stored.outcome == Outcome::Unplaceable);
    let shown = memory.search.unplaceable.take();
    let shown = shown.or_else(|| stored.cloned().map(Box::new));
    let shown = shown.filter(|shown| still_holds(shown, &decision.record));
    let is_shown = shown.is_some();
    let mut shown = shown.unwrap_or_else(|| Box::new(decision.record.clone()));
    summarize(&mut shown, BEST_STORED, app.pinned());
    memory.search.excluded = is_excluded(&shown, &decision.record);
    let bars = |site: &Candidate| {
        let refusal = memory.backoff.refusals.get(&site.target);
        let is_lasting = |one: &Rejection| matches!(one.filter, Filter::Label | Filter::Kind);
        refusal.is_some_and(|one| one.failed)
            || queue::is_never(memory, &site.target)
            || site.rejections.iter().any(is_lasting)
    };
    memory.search.is_barred = runs_once(&app.needs) && decision.record.candidates.iter().all(bars);
    // These fields are not read again, and very many applications may wait.
    shown.weights.clear();
    shown.required_kinds = Vec::new();
    for candidate in &mut shown.candidates {
        candidate.terms = Vec::new();
    }
    memory.search.unplaceable = Some(shown);

    let generation = decision.record.generation;
    let before = memory
        .search
        .waiting
        .filter(|(known, _)| *known == generation);
    let (_, since) = *memory
        .search
        .waiting
        .insert(before.unwrap_or((generation, now)));
    let wait = if memory.search.excluded {
        let share = i64::from(app.uid.as_uuid().as_bytes()[0]);
        EXCLUDED_CHECK_MS + EXCLUDED_CHECK_MS * share / 256
    } else {
        let waited = now.millis_since(since) as i64;
        waited.clamp(RETRY_MS_MIN, RETRY_MS_MAX)
    };
    memory.search.next_decision = now.plus_millis(wait);
    if is_shown {
        Step::Wait(memory.search.next_decision)
    } else {
        Step::Unplaceable(Box::new(decision.record))
    }
}

/// Whether only the committed records of the sites exclude the application: their labels, their API
/// kinds, or a cordon. It does not hold if another reason is shown, which may end sooner, or if the
/// application runs somewhere, where it may stay.
fn is_excluded(shown: &DecisionRecord, record: &DecisionRecord) -> bool {
    let is_committed = |rejection: &Rejection| {
        matches!(
            rejection.filter,
            Filter::Label | Filter::Kind | Filter::Cordoned
        )
    };
    let mut sites = record.candidates.iter();
    let shown = shown.candidates.iter();
    let mut told = shown.filter_map(|candidate| candidate.rejections.first());
    record.previous.is_none()
        && sites.all(|site| site.rejections.iter().any(is_committed))
        && told.all(is_committed)
}

/// Whether the shown decision still holds: the first reason against each of its sites is still among
/// the reasons, and no other site comes closer. While a site restarts, another reason comes first,
/// and the numbers change all the time.
fn still_holds(shown: &DecisionRecord, record: &DecisionRecord) -> bool {
    let count = shown.candidates.len() + shown.others.values().sum::<usize>();
    let mut closest = Vec::from_iter(shown.candidates.iter().map(remoteness));
    closest.sort_unstable();
    let farthest = closest.into_iter().take(BEST_STORED).next_back();
    let mut found = 0;
    let holds = record.candidates.iter().all(|now| {
        let Some(told) = shown.candidates.iter().find(|one| one.target == now.target) else {
            return Some(remoteness(now)) >= farthest;
        };
        found += 1;
        let first = told.rejections.first();
        first.is_some_and(|first| is_still_said(first, now))
    });
    holds
        && shown.generation == record.generation
        && (found, count) == (shown.candidates.len(), record.candidates.len())
}

/// Whether an earlier reason against a site is still among the reasons. For measured values and for
/// a site that is away, only the kind of reason counts, because the details change all the time.
fn is_still_said(told: &Rejection, site: &Candidate) -> bool {
    let now = &site.rejections;
    let words = |rejection: &Rejection| rejection.message.replace(char::is_numeric, "");
    let has = |filter: Filter| now.iter().any(|now| now.filter == filter);
    let is_silent = has(Filter::Lost) || site.report_age_ms == u64::MAX;
    match told.filter {
        // A site that restarts, or whose cluster does not answer yet, does not report everything.
        Filter::Metric | Filter::Kind if is_silent && has(Filter::Stale) => true,
        Filter::Label | Filter::Kind | Filter::Cordoned => now.contains(told),
        // Their messages contain ages and free capacity.
        Filter::Stale | Filter::Refused => now.iter().any(|now| words(now) == words(told)),
        filter => has(filter),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::time::Duration;

    use krake_placement::decide::SiteState;
    use serde_json::json;

    use super::*;
    use crate::plan::plan;
    use crate::testing::Play;
    use crate::testing::node;

    #[test]
    fn an_app_that_fits_nowhere_is_tried_again_less_and_less_often() {
        let mut play = Play::new(&[30.0]);
        play.world.lost.insert(node(1));
        let mut waits = Vec::new();
        for _ in 0..7 {
            let wait = play.settle().millis_since(play.world.now);
            waits.push(wait);
            play.pass(wait as i64);
        }
        assert_eq!(waits, [1000, 1000, 2000, 4000, 8000, 10_000, 10_000]);
        // A changed spec starts with the shortest pause.
        play.app.generation += 1;
        assert_eq!(play.settle().millis_since(play.world.now), 1000);
        // It is tried earlier only when a site has news.
        play.world.lost.clear();
        play.settle();
        assert_eq!(play.copies(), "");
        play.memory.ask_again(&|_| false);
        play.settle();
        assert_eq!(play.copies(), "site1:active");
    }

    #[test]
    fn an_app_that_site_records_exclude_is_retried_rarely() {
        type Change = fn(&mut SiteState);
        let cases: [(bool, Change); 5] = [
            (true, |site| site.cordoned = true),
            (true, |site| site.kinds = BTreeSet::new().into()),
            (false, |site| site.report_age = None),
            (false, |site| site.unhealthy = Some("timeout".to_owned())),
            (false, |site| site.refusals.push("full".to_owned())),
        ];
        let wait = |play: &mut Play| {
            play.pass(0);
            play.settle().millis_since(play.world.now)
        };
        for (is_excluded, change) in cases {
            let mut play = Play::new(&[30.0, 40.0]);
            play.world.sites[0].leaving = true;
            change(&mut play.world.sites[1]);
            let expected = if is_excluded { 300_000 } else { 1000 };
            assert_eq!(wait(&mut play), expected);
            play.world.lost.insert(node(1));
            assert_eq!(wait(&mut play), expected);
            assert_eq!(play.memory.ask_again(&|_| true), !is_excluded);
        }
        // A site is shown as away, which has to be corrected when it is back.
        let mut play = Play::new(&[30.0]);
        play.world.sites[0].cordoned = true;
        play.world.lost.insert(node(1));
        assert_eq!(wait(&mut play), 1000);
        assert!(play.memory.ask_again(&|_| true));
        play.world.lost.clear();
        assert_eq!(wait(&mut play), 300_000);
        // A changed spec is decided at once.
        let mut play = Play::new(&[30.0]);
        play.world.sites[0].cordoned = true;
        play.settle();
        play.world.sites[0].cordoned = false;
        play.settle();
        assert_eq!(play.copies(), "", "the owner has not been told");
        play.app.generation += 1;
        play.settle();
        assert_eq!(play.copies(), "site1:active");
    }

    #[test]
    fn little_is_remembered_of_each_app_and_all_of_its_decision_is_shown() {
        assert!(size_of::<Memory>() <= 512, "{}", size_of::<Memory>());
        let mut play = Play::new(&[30.0]);
        play.world.sites[0].cordoned = true;
        play.settle();
        let lengths = |record: &DecisionRecord| {
            let terms = record.candidates[0].terms.len();
            [record.weights.len(), record.required_kinds.len(), terms]
        };
        assert_eq!(play.app.decision.as_ref().map(lengths), Some([1; 3]));
        let remembered = play.memory.search.unplaceable.as_deref();
        assert_eq!(remembered.map(lengths), Some([0; 3]));
    }

    #[test]
    fn an_app_that_fits_nowhere_says_so_once_whatever_the_numbers() {
        let mut play = Play::with(
            &[300.0],
            json!({"placement": {"weights": {"carbon": 1.0}, "require": ["carbon < 100"]}}),
        );
        let mut told = 0;
        for carbon in 300..310 {
            let now = &mut play.world.sites[0].metrics;
            now.insert("carbon".to_owned(), f64::from(carbon));
            play.pass(20_000);
            let step = plan(&play.app, &mut play.memory, &play.world);
            told += usize::from(matches!(step, Step::Unplaceable(_)));
        }
        assert_eq!(told, 1);
    }

    #[test]
    fn a_site_that_starts_again_is_no_news_for_an_app_that_it_does_not_suit() {
        let nowhere = json!({"placement": {"require": ["site is nowhere"]}});
        // The record of very many sites lacks some reasons.
        for count in [2, 120] {
            let mut play = Play::with(&vec![300.0; count], nowhere.clone());
            let is_told = |play: &mut Play| {
                play.pass(20_000);
                let step = plan(&play.app, &mut play.memory, &play.world);
                let Step::Unplaceable(decision) = step else {
                    return false;
                };
                play.app.decision = Some(*decision);
                true
            };
            assert!(is_told(&mut play));
            play.world.lost.insert(node(2));
            assert!(!is_told(&mut play), "it is away");
            play.memory = Memory::default();
            assert!(!is_told(&mut play), "another owner says the same");
            play.world.lost.clear();
            assert!(!is_told(&mut play), "it is back");
            let site = &mut play.world.sites[1];
            site.labels.insert("site".to_owned(), "nowhere".to_owned());
            site.cordoned = true;
            assert!(is_told(&mut play), "what was said of it is not so any more");
        }
    }

    /// The reason that is shown against the first site, after 20 s.
    fn shown_reason(play: &mut Play) -> String {
        play.pass(20_000);
        play.settle();
        let decision = play.app.decision.as_ref().unwrap();
        assert_eq!(decision.outcome, Outcome::Unplaceable);
        decision.candidates[0].rejections[0].message.clone()
    }

    #[test]
    fn an_app_that_fits_nowhere_shows_what_speaks_against_a_site_now() {
        let mut play = Play::new(&[30.0]);
        play.refusing.insert(node(1));
        for (refusal, shown) in [
            ("it could not be asked", "it could not be asked"),
            ("3 pods are left", "3 pods are left"),
            ("2 pods are left", "3 pods are left"),
        ] {
            play.refusal = refusal;
            assert_eq!(shown_reason(&mut play), shown);
        }
        let require = json!({"placement": {"require": ["tier = 1", "country = NO"]}});
        let mut play = Play::with(&[30.0], require);
        for (tier, shown) in [
            ("3", "`tier = 1`: tier is 3"),
            ("2", "`tier = 1`: tier is 2"),
            ("1", "`country = NO`: it has no label country"),
        ] {
            let labels = &mut play.world.sites[0].labels;
            labels.insert("tier".to_owned(), tier.to_owned());
            assert_eq!(shown_reason(&mut play), shown);
        }
        let require = json!({"placement": {"require": ["carbon < 10"]}});
        let mut play = Play::with(&[30.0], require);
        play.world.sites[0].metrics.clear();
        for (report_age, shown) in [
            (None, "it has not reported yet"),
            (
                Some(Duration::ZERO),
                "`carbon < 10`: it does not report carbon",
            ),
        ] {
            play.world.sites[0].report_age = report_age;
            assert_eq!(shown_reason(&mut play), shown);
        }
    }

    #[test]
    fn missing_metrics_of_a_starting_site_do_not_change_the_shown_reason() {
        let require = json!({"placement": {"require": ["carbon < 100"]}});
        let mut play = Play::with(&[300.0], require);
        let measured = "`carbon < 100`: carbon is 300";
        assert_eq!(shown_reason(&mut play), measured);
        play.world.sites[0].metrics.clear();
        play.world.sites[0].unhealthy = Some("connection refused".to_owned());
        assert_eq!(shown_reason(&mut play), measured);
        play.world.sites[0].unhealthy = None;
        play.world.sites[0].report_age = None;
        assert_eq!(shown_reason(&mut play), measured);
        play.world.sites[0].report_age = Some(Duration::ZERO);
        let missing = "`carbon < 100`: it does not report carbon";
        assert_eq!(shown_reason(&mut play), missing, "its cluster answers");

        let mut play = Play::new(&[300.0]);
        play.world.sites[0].kinds = BTreeSet::new().into();
        let served = "its cluster does not serve v1/ConfigMap";
        assert_eq!(shown_reason(&mut play), served);
        play.world.sites[0].report_age = None;
        assert_eq!(shown_reason(&mut play), served);
    }
}
