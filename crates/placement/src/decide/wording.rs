//! Parts of the sentence that explains a decision.

use krake_model::application::ScoreStrategy;

use super::preference::by_wishes;
use super::{Judged, Problem};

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

pub(super) fn best_of(judged: &[Judged<'_>]) -> String {
    if let Some(reason) = by_wishes(judged) {
        return reason;
    }
    let suitable: Vec<(&Judged<'_>, f64)> = judged
        .iter()
        .filter_map(|j| Some((j, j.candidate.score?)))
        .collect();
    match &suitable[..] {
        [] => "no site fits".to_owned(),
        [(only, score)] => format!(
            "{} is the only site that fits, of {} (score {score:.3})",
            only.site.target,
            judged.len()
        ),
        [(best, score), (next, second), ..] => format!(
            "{} scores best of {} sites that fit ({score:.3}; next is {} with {second:.3})",
            best.site.target,
            suitable.len(),
            next.site.target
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
