//! The record of a move that an exchange has made possible.

use krake_model::application::AppKey;
use krake_model::decision::{DecisionRecord, Outcome, Verdict};

use super::{Destination, Leg};
use crate::decide::{Choice, Judged, Problem, judge_all, order, record_of};
use crate::price::weight;

/// Records that an application goes to a site that others have left for it, or that it makes way
/// for another application.
pub fn exchanged(problem: &Problem, destination: &Destination) -> DecisionRecord {
    let mut judged = judge_all(problem);
    let price = destination.cost / weight(&problem.needs.resources);
    let score = |entry: &Judged<'_>| {
        let terms = &entry.candidate.terms;
        let weights: f64 = terms.iter().map(|term| term.weight).sum();
        let sum: f64 = terms.iter().map(|term| term.weight * term.normalized).sum();
        if weights > 0.0 { sum / weights } else { 0.0 }
    };
    let is_chosen = |entry: &Judged<'_>| entry.site.target == destination.site;
    let own = judged.iter().find(|entry| {
        let current = problem.current.as_ref();
        current == Some(&entry.site.target)
    });
    let chosen = judged.iter().find(|entry| is_chosen(entry)).map(score);
    let gain = chosen.zip(own.map(score)).map(|(new, old)| new - old);
    let reason = reason(&problem.app.namespace, destination, price, gain);
    for entry in judged.iter_mut().filter(|entry| is_chosen(entry)) {
        let value = score(entry) - price;
        // The room that was missing is promised now.
        let candidate = &mut entry.candidate;
        candidate.rejections.clear();
        candidate.verdict = Verdict::Chosen;
        candidate.score = Some(value);
        candidate.room_price = Some(price);
    }
    judged.sort_by(order);
    // The stickiness of the old site does not count in an exchange.
    judged.sort_by_key(|entry| !is_chosen(entry));
    let outcome = if problem.current.is_some() {
        Outcome::Moved
    } else {
        Outcome::Placed
    };
    let choice = Choice {
        outcome,
        chosen: Some(destination.site.clone()),
        reason,
        better_since: None,
    };
    record_of(problem, &choice, judged)
}

fn reason(namespace: &str, destination: &Destination, price: f64, gain: Option<f64>) -> String {
    // All users of the namespace read the reason, and they may not know what others run.
    let named = |app: &AppKey| match app.namespace == namespace {
        true => app.to_string(),
        false => "an application of another namespace".to_owned(),
    };
    let site = &destination.site;
    let others = match &destination.leavers[..] {
        [] => String::new(),
        [only] => format!(
            "; {} left {site} for it, at a price of {price:.3}",
            named(&only.app)
        ),
        several => format!(
            "; {} and {} more left {site} for it, at a price of {price:.3}",
            named(&several[0].app),
            several.len() - 1
        ),
    };
    let changes = match gain {
        Some(gain) if gain < 0.0 => format!("its score is {:.3} lower", -gain),
        Some(gain) => format!("its score is {gain:.3} higher"),
        None => "it had no site".to_owned(),
    };
    let Some(newcomer) = destination.newcomer.as_ref().map(named) else {
        return format!("at {site} {changes}{others}");
    };
    let makes_way = format!("it makes way for {newcomer}, which gains more");
    match (&destination.leg, destination.leavers.first()) {
        (Some(Leg::Stopover(origin)), _) => format!(
            "{makes_way}; it stays at {site} only until {} has left {}, and then goes there",
            named(&origin.leaver.app),
            origin.site
        ),
        (Some(Leg::Onward), Some(leaver)) => format!(
            "it made way for {newcomer}, and now takes the place that {} has left at {site}",
            named(&leaver.app)
        ),
        _ => format!("{makes_way}; at {site} {changes}{others}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::exchange::Leaver;
    use crate::exchange::tests::{problem, uid};
    use crate::trade::Origin;

    #[test]
    fn the_record_says_for_whom_an_application_left_and_at_which_price() {
        let at = problem(&[(500.0, 0), (100.0, 0), (200.0, 2000)]);
        let mut destination = Destination {
            site: at.sites[1].target.clone(),
            cost: 0.2,
            newcomer: None,
            leavers: vec![Leaver {
                app: AppKey::new("default", "blog"),
                uid: uid(1),
                weight: 1.0,
            }],
            leg: None,
        };
        let record = exchanged(&at, &destination);
        let why = "at site2 its score is 0.400 higher; default/blog left site2 for it, at a price of 0.100";
        assert_eq!(record.reason, why);
        let first = &record.candidates[0];
        assert_eq!(record.chosen.as_ref(), Some(&first.target));
        assert_eq!(
            (first.room_price, first.verdict),
            (Some(0.1), Verdict::Chosen)
        );
        assert!((first.score.unwrap() - 0.8).abs() < 1e-9);

        destination.leavers.clear();
        (destination.cost, destination.newcomer) = (0.0, Some(AppKey::new("default", "shop")));
        destination.site = at.sites[2].target.clone();
        let reason = exchanged(&at, &destination).reason;
        let why =
            "it makes way for default/shop, which gains more; at site3 its score is 0.300 higher";
        assert_eq!(reason, why);
        destination.newcomer = Some(AppKey::new("rivals", "shop"));
        let reason = exchanged(&at, &destination).reason;
        assert!(
            reason.contains("for an application of another namespace,"),
            "{reason}"
        );
    }

    #[test]
    fn the_records_of_a_swap_say_where_the_application_stays_in_the_end() {
        let at = problem(&[(100.0, 0), (200.0, 0), (500.0, 2000)]);
        let leaver = Leaver {
            app: AppKey::new("default", "shop"),
            uid: uid(1),
            weight: 2.0,
        };
        let origin = Origin {
            leaver: leaver.clone(),
            site: at.sites[1].target.clone(),
        };
        let mut destination = Destination {
            site: at.sites[2].target.clone(),
            cost: 0.0,
            newcomer: Some(leaver.app.clone()),
            leavers: Vec::new(),
            leg: Some(Leg::Stopover(origin.clone())),
        };
        let why = "it makes way for default/shop, which gains more; it stays at site3 only until default/shop has left site2, and then goes there";
        assert_eq!(exchanged(&at, &destination).reason, why);
        (destination.site, destination.leg) = (origin.site, Some(Leg::Onward));
        destination.leavers.push(leaver);
        let why = "it made way for default/shop, and now takes the place that default/shop has left at site2";
        assert_eq!(exchanged(&at, &destination).reason, why);
    }
}
