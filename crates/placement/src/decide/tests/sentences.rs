//! The sentences of a decision, held against its numbers.

use super::*;

/// The word that follows `before` in a text, without punctuation.
fn after<'a>(text: &'a str, before: &str) -> Option<&'a str> {
    let word = text.split_once(before)?.1.split(' ').next()?;
    Some(word.trim_end_matches([',', ';', ':', ')']))
}

/// The word before `rest`.
fn before<'a>(text: &'a str, rest: &str) -> Option<&'a str> {
    text.split_once(rest)?.0.rsplit(' ').next()
}

fn number(word: Option<&str>) -> f64 {
    word.unwrap().parse().unwrap()
}

fn is_near(said: f64, value: f64) -> bool {
    (said - value).abs() <= 0.000_51_f64.max(value.abs() * 0.005)
}

/// Checks each claim of a reason.
fn check(record: &DecisionRecord) {
    let reason = &*record.reason;
    let of = |name: Option<&str>| {
        let mut all = record.candidates.iter();
        all.find(|one| Some(&*one.target.site) == name).unwrap()
    };
    let bare = |one: &Candidate| one.score.unwrap() - one.stickiness;
    let fitting = Vec::from_iter(record.candidates.iter().filter(|one| one.score.is_some()));
    let own = || of(record.previous.as_ref().map(|one| &*one.site));
    let mut compared = None;
    if let Some(best) = before(reason, " scores best of ").filter(|word| *word != "it") {
        let (best, next) = (of(Some(best)), of(after(reason, "next is ")));
        assert!(fitting.iter().all(|one| one.score <= best.score));
        assert_eq!(
            number(after(reason, " scores best of ")) as usize,
            fitting.len()
        );
        assert!(is_near(
            number(after(reason, "that fit (")),
            best.score.unwrap()
        ));
        let second = after(reason, &format!("next is {} with ", next.target));
        assert!(is_near(number(second), next.score.unwrap()));
        compared = Some(best);
    }
    if let Some(only) = before(reason, " is the only site that fits") {
        assert_eq!(fitting, [of(Some(only))]);
    }
    if reason.contains("no other site fits") {
        assert!(fitting.iter().all(|one| one.target == own().target));
    }
    if let Some(next) = after(reason, "is still the best; ") {
        let (next, gap) = (of(Some(next)), number(before(reason, " behind")));
        assert!(fitting.iter().all(|one| bare(one) <= bare(own())));
        assert!(gap > 0.0 && is_near(gap, bare(own()) - bare(next)));
        compared = Some(own());
    }
    if let Some(other) = before(reason, " is better by ") {
        let gap = number(after(reason, " is better by "));
        assert!(gap > 0.0 && is_near(gap, bare(of(Some(other))) - bare(own())));
        assert_eq!(record.outcome, Outcome::Kept);
    }
    if let Some(other) = before(reason, " is as good") {
        assert!(is_near(0.0, bare(of(Some(other))) - bare(own())));
    }
    if let Some(other) = before(reason, " is better than ") {
        assert!(bare(of(Some(other))) > own().score.unwrap());
    }
    if let Some(home) = before(reason, " is home").filter(|_| !reason.contains("is not home")) {
        assert!(of(Some(home)).home.is_some());
    }
    if let Some(ahead) = compared.filter(|_| reason.contains(" against ")) {
        let values = reason.rsplit_once(": ").unwrap().1;
        let behind = of(after(values, " at "));
        let metric = values.split(' ').next().unwrap();
        let [here, there] =
            [ahead, behind].map(|one| one.terms.iter().find(|term| term.metric == metric).unwrap());
        assert!(here.normalized > there.normalized);
        assert!(is_near(number(values.split(' ').nth(1)), here.raw.unwrap()));
        match there.raw {
            Some(raw) => assert!(is_near(number(after(values, " against ")), raw)),
            None => assert!(values.contains("no value")),
        }
    }
}

proptest! {
    #[test]
    fn each_sentence_of_a_decision_agrees_with_its_numbers(problem in any_problem()) {
        check(&decide(&problem).record);
    }

    #[test]
    fn it_moves_at_the_value_that_is_named_and_not_before(mut problem in any_problem()) {
        problem.trigger = Trigger::Plan;
        problem.better_since = None;
        problem.current = decide(&Problem { current: None, ..problem.clone() }).record.chosen;
        let said = what_would_move(&problem).unwrap_or_default();
        let conditions = said.split_once(" if ").filter(|_| said.contains("(now "));
        for condition in conditions.iter().flat_map(|(_, all)| all.split(", or ")) {
            let words = Vec::from_iter(condition.split(' '));
            let limit = number(Some(words[5]));
            let present = number(after(condition, "(now "));
            let step = (limit.abs() * 0.01 + 0.0002) * if words[3] == "rises" { 1.0 } else { -1.0 };
            let tries = [(limit - step, Outcome::Kept), (limit + step, Outcome::Moved)];
            // The sentence says nothing about values on the other side of the present one.
            let is_close = (limit - present).abs() < 2.0 * step.abs();
            for (value, outcome) in tries.into_iter().skip(usize::from(is_close)) {
                let mut tried = Problem { trigger: Trigger::SpecChanged, ..problem.clone() };
                let site = tried.sites.iter_mut().find(|one| one.target.site == words[2]);
                site.unwrap().metrics.insert(words[0].to_owned(), value);
                prop_assert_eq!(decide(&tried).record.outcome, outcome, "{}", said);
            }
        }
    }
}

#[test]
fn a_move_that_waits_for_running_work_is_not_promised_soon() {
    let mut problem = problem(vec![site("stockholm", 900.0), site("paris", 70.0)]);
    problem.policy.weights = BTreeMap::from([("carbon".to_owned(), 1.0)]);
    (problem.current, problem.trigger) = (Some(target("stockholm")), Trigger::Plan);
    assert!(what_would_move(&problem).unwrap().starts_with("soon, "));
    problem.activity = Activity::RunsJobs;
    let said = what_would_move(&problem).unwrap();
    assert!(
        said.starts_with("later, ") && said.ends_with("have ended"),
        "{said}"
    );
}

#[test]
fn a_worse_site_is_behind_and_the_way_to_it_has_units() {
    let mut problem = problem(vec![site("stockholm", 20.0), site("paris", 70.0)]);
    problem.policy.weights = BTreeMap::from([("carbon".to_owned(), 1.0)]);
    problem.current = Some(target("stockholm"));
    assert_eq!(
        decide(&problem).record.reason,
        "stockholm is still the best; paris is 0.050 behind: carbon 20 g/kWh against 70 g/kWh at paris"
    );
    let moves = |problem: &Problem| what_would_move(problem).unwrap();
    assert_eq!(
        moves(&problem),
        "to paris if carbon at stockholm rises above 170 g/kWh (now 20 g/kWh)"
    );
    problem.policy.migration_enabled = Some(false);
    assert!(
        moves(&problem)
            .starts_with("only if it has to, whatever the metrics. stockholm stays: migration is")
    );
    problem.sites[1].cordoned = true;
    assert_eq!(
        moves(&problem),
        "only when another site fits; paris: its operator takes no new apps"
    );
}

#[test]
fn a_site_without_a_report_is_not_called_full() {
    let problem = problem(vec![SiteState::unreported(target("oslo"))]);
    let rejections = &decide(&problem).record.candidates[0].rejections;
    assert_eq!(
        Vec::from_iter(rejections.iter().map(|one| one.filter)),
        [Filter::Stale]
    );
}
