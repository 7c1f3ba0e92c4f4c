//! Parts of the sentence that explains a decision.

use krake_model::application::ScoreStrategy;
use krake_model::decision::Term;

use super::preference::by_wishes;
use super::{Judged, Problem, gains};

/// Scores are shown with three decimals, so a smaller difference would read as none.
pub(super) const NOTICEABLE: f64 = 0.0005;

/// A value of a metric with three significant digits, and its unit.
pub(super) fn amount(problem: &Problem, metric: &str, value: f64) -> String {
    let decimals = (2.0 - value.abs().log10().floor()).clamp(0.0, 4.0) as usize;
    let rounded: f64 = format!("{value:.decimals$}").parse().unwrap_or(value);
    // The sum turns -0 into 0.
    let rounded = rounded + 0.0;
    match problem.definitions.get(metric).map(|one| &*one.unit) {
        None | Some("" | "ratio") => rounded.to_string(),
        Some(unit) => format!("{rounded} {unit}"),
    }
}

/// The value of a metric that a score counts.
pub(super) fn counted(term: &Term) -> Option<f64> {
    term.expected.map(|expected| expected.mean).or(term.raw)
}

/// The metric that adds most to the lead of one site over another, with both values.
fn lead(problem: &Problem, ahead: &Judged<'_>, behind: &Judged<'_>) -> String {
    let gain = |(own, other): &(&Term, &Term)| own.weight * (own.normalized - other.normalized);
    let pairs = ahead.candidate.terms.iter().zip(&behind.candidate.terms);
    let most = pairs
        .filter(|pair| gain(pair) > 0.0)
        .max_by(|a, b| gain(a).total_cmp(&gain(b)));
    most.map_or_else(String::new, |(own, other)| {
        let [here, there] = [own, other].map(|term| {
            counted(term).map_or_else(
                || "no value".to_owned(),
                |value| amount(problem, &term.metric, value),
            )
        });
        format!(
            ": {} {here} against {there} at {}",
            own.metric, behind.site.target
        )
    })
}

/// Why an application stays at the first of these sites, which is its own.
pub(super) fn still_best(problem: &Problem, judged: &[Judged<'_>]) -> String {
    let Some(own) = judged.first() else {
        return String::new();
    };
    let current = &own.site.target;
    let next = judged.get(1);
    let next = next.and_then(|next| Some((next, next.candidate.score? - own.candidate.score?)));
    let Some((next, difference)) = next else {
        return format!("{current} stays: no other site fits");
    };
    let (other, gap) = (&next.site.target, difference + own.candidate.stickiness);
    if gap <= -NOTICEABLE {
        let lead = lead(problem, own, next);
        return format!(
            "{current} is still the best; {other} is {:.3} behind{lead}",
            -gap
        );
    }
    if gap < NOTICEABLE {
        return format!("{current} stays: {other} is as good, but no better");
    }
    let bar = match problem.policy.uses_min_gains {
        true => format!("only a gain beyond {} counts", gains::text(problem)),
        false => format!("the stickiness is {}", stickiness_text(problem, Some(own))),
    };
    format!("{current} stays: {other} is better by {gap:.3}, but {bar}")
}

/// By how much another site has to be better, for messages.
pub(super) fn stickiness_text(problem: &Problem, own: Option<&Judged<'_>>) -> String {
    match (problem.policy.strategy, own) {
        (ScoreStrategy::Krake, Some(own)) => format!("{:.3}", own.candidate.stickiness),
        _ => problem.policy.stickiness.to_string(),
    }
}

pub(super) fn first_rejection(judged: &Judged<'_>) -> String {
    judged
        .candidate
        .rejections
        .first()
        .map_or_else(String::new, |rejection| rejection.message.clone())
}

pub(super) fn best_of(problem: &Problem, judged: &[Judged<'_>]) -> String {
    if let Some(reason) = by_wishes(judged) {
        return reason;
    }
    let suitable: Vec<(&Judged<'_>, f64)> = judged
        .iter()
        .filter_map(|j| Some((j, j.candidate.score?)))
        .collect();
    // After a move, the reader wants to know what was gained.
    let mut others = suitable.iter().skip(1).map(|(one, _)| *one);
    let left = others.find(|one| problem.current.as_ref() == Some(&one.site.target));
    match &suitable[..] {
        [] => "no site fits".to_owned(),
        [(only, score)] => format!(
            "{} is the only site that fits, of {} (score {score:.3})",
            only.site.target,
            judged.len()
        ),
        [(best, score), (next, second), ..] => format!(
            "{} scores best of {} sites that fit ({score:.3}; next is {} with {second:.3}){}",
            best.site.target,
            suitable.len(),
            next.site.target,
            lead(problem, best, left.unwrap_or(next))
        ),
    }
}

pub(super) fn unplaceable(judged: &[Judged<'_>]) -> String {
    if judged.is_empty() {
        return "the federation has no sites".to_owned();
    }
    let parts: Vec<String> = judged
        .iter()
        .take(5)
        .map(|j| format!("{}: {}", j.site.target, first_rejection(j)))
        .collect();
    let more = judged.len().saturating_sub(5);
    let rest = if more > 0 {
        format!("; and {more} more")
    } else {
        String::new()
    };
    format!(
        "none of {} sites fits: {}{rest}",
        judged.len(),
        parts.join("; ")
    )
}
