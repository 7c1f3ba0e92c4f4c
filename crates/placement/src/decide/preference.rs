//! Home and wishes come before the score: their rules, and how a decision explains them.

use krake_model::decision::Target;

use krake_model::several::Strict;

use super::wording::{best_of, first_rejection};
use super::{Judged, Problem, SiteState};

/// The position in `spec.placement.home` of the first entry that means this site, counted from 1.
/// `None` if there is none, or if the site's operator does not let the application's namespace call
/// it home.
pub(crate) fn home(problem: &Problem, site: &SiteState) -> Option<u32> {
    let position = problem
        .policy
        .home
        .iter()
        .position(|home| site.matches(home))?;
    is_allowed(problem, site).then(|| u32::try_from(position + 1).unwrap_or(u32::MAX))
}

fn is_allowed(problem: &Problem, site: &SiteState) -> bool {
    let namespaces = site.home_for.as_ref();
    namespaces.is_none_or(|namespaces| namespaces.contains(&problem.app.namespace))
}

/// The order of a site by its position in `spec.placement.home`: the lowest comes first. All sites
/// that are not home are equal.
pub(crate) fn rank(home: Option<u32>) -> u32 {
    home.unwrap_or(u32::MAX)
}

/// Whether the application runs at one of its homes.
pub(crate) fn is_at_home(problem: &Problem) -> bool {
    let is_current = |site: &&SiteState| problem.current.as_ref() == Some(&site.target);
    let has_home = !problem.policy.home.is_empty();
    let own = problem.sites.iter().find(is_current).filter(|_| has_home);
    own.is_some_and(|own| home(problem, own).is_some())
}

/// Whether the application prefers `best` to its own site because of `spec.placement.home`,
/// whatever their scores.
pub(super) fn is_drawn(best: &Judged<'_>, own: Option<&Judged<'_>>) -> bool {
    rank(best.candidate.home) < rank(own.and_then(|own| own.candidate.home))
}

/// The wish that the application breaks at its own site and not at `best`.
pub(super) fn mended<'a>(
    best: &Judged<'_>,
    own: Option<&Judged<'a>>,
) -> Option<&'a crate::wishes::Wish> {
    let own = &own?.site.wishes;
    let is_mended = |wish: &&_| !best.site.wishes.contains(wish);
    let mended = own
        .iter()
        .filter(is_mended)
        .filter(|_| best.site.wishes.len() < own.len());
    mended.min_by_key(|wish| wish.key != Strict::With)
}

/// Explains why the first of these sites is chosen, if a wish has decided against a better score.
pub(super) fn by_wishes(judged: &[Judged<'_>]) -> Option<String> {
    let best = judged.first()?;
    judged.iter().find_map(|other| {
        let is_better = other.candidate.score > best.candidate.score;
        let wish = mended(best, Some(other)).filter(|_| is_better)?;
        Some(format!(
            "{} violates the fewest preferences; {} scores better, but {}",
            best.site.target, other.site.target, wish.message
        ))
    })
}

/// Whether the time for which another site has been better includes the time before this decision.
/// `before` was the better site then.
///
/// Home must have been able to take the application for the whole time, so the lead of other sites
/// does not count for it.
pub(super) fn continues(best: &Judged<'_>, before: &Target, judged: &[Judged<'_>]) -> bool {
    let mut homes = judged.iter().filter(|site| site.candidate.home.is_some());
    best.candidate.home.is_none() || homes.any(|site| site.site.target == *before)
}

/// Explains why the first of these sites is chosen. `by_score` explains it for an application
/// without a home.
pub(super) fn explain(problem: &Problem, judged: &[Judged<'_>], by_score: String) -> String {
    let (Some(wanted), Some(best)) = (problem.policy.home.first(), judged.first()) else {
        return by_score;
    };
    let missed = match (best.candidate.home, missed(problem, judged)) {
        (Some(1), _) => String::new(),
        (_, Some(site)) if site.candidate.home.is_some() => {
            format!(
                "{} is home, but: {}; ",
                site.site.target,
                first_rejection(site)
            )
        }
        (_, Some(site)) => format!(
            "{} is not home: its operator allows that for other namespaces only; ",
            site.site.target
        ),
        (_, None) => format!("no site matches the home `{wanted}`; "),
    };
    let Some(home) = best.candidate.home else {
        return format!("{missed}{by_score}");
    };
    let is_equal =
        |site: &&Judged<'_>| site.candidate.score.is_some() && site.candidate.home == Some(home);
    let too = if missed.is_empty() { "" } else { ", too" };
    let scores = match judged.iter().filter(is_equal).count() {
        0 | 1 => String::new(),
        equal => format!("; it scores best of {equal} such sites"),
    };
    format!("{missed}{} is home{too}{scores}", best.site.target)
}

/// The site that the first entry of `spec.placement.home` means, if possible one that is home.
fn missed<'a, 'b>(problem: &Problem, judged: &'a [Judged<'b>]) -> Option<&'a Judged<'b>> {
    let wanted = problem.policy.home.first()?;
    let meant = judged.iter().filter(|site| site.site.matches(wanted));
    meant.min_by_key(|site| rank(site.candidate.home))
}

/// Explains a move. `why` says what is wrong with the current site, or how much better the new one
/// is. It is left out if home explains the move.
pub(super) fn explain_move(problem: &Problem, judged: &[Judged<'_>], why: &str) -> String {
    let reason = explain(problem, judged, best_of(problem, judged));
    let current = problem.current.as_ref();
    let own = judged
        .iter()
        .find(|site| Some(&site.site.target) == current);
    let is_fit = own.is_some_and(|own| own.candidate.score.is_some());
    let is_drawn = is_fit && judged.first().is_some_and(|best| is_drawn(best, own));
    let is_missed = missed(problem, judged)
        .is_some_and(|site| site.candidate.home.is_some() && Some(&site.site.target) == current);
    if is_drawn || is_missed {
        reason
    } else {
        format!("{why}; {reason}")
    }
}
