//! Whether an application is placed, stays or moves, and when.

use krake_model::command::Action;
use krake_model::decision::{Filter, Outcome, Rejection, Target, Trigger};
use krake_model::several::Strict;
use krake_model::time::Timestamp;
use krake_model::transfer::DataMigration;
use krake_spec::constraint::Constraint;

use super::filters::filter_of;
use super::preference::{by_wishes, continues, explain, explain_move, is_drawn, mended};
use super::problem::Activity;
use super::scores::{limits_load, weighs_load};
use super::wording::{best_of, first_rejection, stickiness_text, still_best, unplaceable};
use super::{Judged, Problem, SiteState, gains};

pub(crate) struct Choice {
    pub(crate) outcome: Outcome,
    pub(crate) chosen: Option<Target>,
    pub(crate) reason: String,
    pub(crate) better_since: Option<(Target, Timestamp)>,
}

pub(super) fn choose(problem: &Problem, judged: &[Judged<'_>]) -> Choice {
    let best = judged.first().filter(|j| j.candidate.score.is_some());
    let own = judged
        .iter()
        .find(|j| problem.current.as_ref() == Some(&j.site.target));
    let stay = |reason: String, better_since| Choice {
        outcome: Outcome::Kept,
        chosen: problem.current.clone(),
        reason,
        better_since,
    };
    let Some(best) = best else {
        // A running copy stays as long as no other site fits.
        if let Some(own) = own.filter(|own| !own.site.lost) {
            let why = first_rejection(own);
            return stay(
                format!(
                    "{} stays although {why}: no other site fits",
                    own.site.target
                ),
                None,
            );
        }
        return Choice {
            outcome: Outcome::Unplaceable,
            chosen: None,
            reason: unplaceable(judged),
            better_since: None,
        };
    };
    let Some(current) = &problem.current else {
        let mut reason = explain(problem, judged, best_of(problem, judged));
        if let Some(bonus) = best.candidate.demand {
            reason += &format!("; it wants more power drawn, which adds {bonus} to its score");
        }
        return Choice {
            outcome: Outcome::Placed,
            chosen: Some(best.site.target.clone()),
            reason,
            better_since: None,
        };
    };
    let moved = |reason: String| Choice {
        outcome: Outcome::Moved,
        chosen: Some(best.site.target.clone()),
        reason,
        better_since: None,
    };
    if best.site.target == *current {
        return stay(
            explain(
                problem,
                judged,
                by_wishes(judged).unwrap_or_else(|| still_best(problem, judged)),
            ),
            None,
        );
    }
    // The owner copies the volumes then. A better score is not worth that downtime.
    let is_urged = || own.is_some_and(|own| is_sent_away(problem, own)) || is_drawn(best, own);
    let follows = problem.policy.data.migration == Some(DataMigration::Copy) && is_urged();
    if let Some(reason) = held_by_data(problem, current, own).filter(|_| !follows) {
        return stay(reason, None);
    }
    let leaves = own.is_some_and(|own| own.site.leaving);
    let is_done = problem.has_ended && problem.trigger != Trigger::SpecChanged && !leaves;
    if own.is_none_or(|own| own.site.lost && !is_done) {
        let what = match own {
            Some(own) if own.site.is_silent() => "the cluster of ",
            _ => "",
        };
        let why = format!("{what}{current} is lost");
        return moved(explain_move(problem, judged, &why));
    }
    if is_done {
        let why = match problem.activity {
            Activity::Failed => "it has failed",
            // A new owner has no report yet, and must not start a Job again that may have ended.
            Activity::RunsJobs if !problem.jobs_done => "its Jobs may still run there",
            Activity::RunsJobs | Activity::Serves | Activity::Idle => "it has completed",
        };
        return stay(format!("{current} stays: {why}"), None);
    }
    // The user's setting keeps an application from moving to a better site, not from leaving one
    // that cannot run it.
    let fails = own.is_some_and(|own| own.site.runs_nothing || !own.site.refusals.is_empty());
    if problem.policy.migration_enabled == Some(false) && !fails {
        return stay(
            format!("{current} stays: migration is disabled (spec.migration.enabled)"),
            None,
        );
    }
    timed(problem, current, own, best, judged, moved, stay)
}

/// Why the application stays with its data, whatever speaks for another site.
///
/// `None` if it has no data, if its user allows it to restart elsewhere with empty volumes, or if
/// its site will not come back or could not run it.
fn held_by_data(problem: &Problem, current: &Target, own: Option<&Judged<'_>>) -> Option<String> {
    let comes_back = |site: &SiteState| !site.leaving && !site.lost;
    let is_there = match own {
        Some(own) => comes_back(own.site) && own.site.refusals.is_empty(),
        // The operator may have renamed the backend.
        None => {
            let mut sites = problem.sites.iter();
            sites.any(|site| site.target.node == current.node && comes_back(site))
        }
    };
    if !is_there || !problem.needs.has_data || problem.policy.migration_enabled == Some(true) {
        return None;
    }
    let although = match own.map(first_rejection) {
        Some(why) if why.is_empty() => String::new(),
        Some(why) => format!(" although {why}"),
        None => " although its site no longer has this backend".to_owned(),
    };
    let advice = match problem.policy.data.guards() {
        true => "and a better score never moves data".to_owned(),
        false => format!(
            "which {} or {} takes along; to restart it elsewhere with empty volumes, set `spec.migration.enabled: true`",
            problem.app.command(Action::Set("--copy-data")),
            problem.app.command(Action::CopyData("SITE"))
        ),
    };
    Some(format!(
        "{current} stays{although}: it has volumes, {advice}"
    ))
}

/// Whether the application's site breaks a hard condition, so that the application leaves at once.
///
/// Two conditions do not count. A missing kind: an API server that is starting does not know all of
/// its kinds. And a limit on the load: all applications with such a limit would leave together, for
/// the same emptier site.
fn is_driven_out(problem: &Problem, own: &Judged<'_>) -> bool {
    let site = own.site;
    let metrics = site.own_metrics();
    let breaks = |constraint: &Constraint| {
        let is_known = filter_of(constraint, &metrics) == Filter::Metric;
        !limits_load(problem, constraint)
            && is_known
            && constraint.check(&site.labels, &metrics).is_err()
    };
    let mut rejections = own.candidate.rejections.iter();
    rejections.any(|rejection| match rejection.filter {
        Filter::Stale | Filter::Lost | Filter::Kind => false,
        Filter::Metric => problem.policy.require.iter().any(breaks),
        Filter::Cordoned | Filter::Label | Filter::Capacity | Filter::Refused => true,
    })
}

/// Whether the application's site is drained, or breaks a constraint.
fn is_sent_away(problem: &Problem, own: &Judged<'_>) -> bool {
    let mut rejections = own.candidate.rejections.iter();
    is_driven_out(problem, own)
        && rejections.any(|one| {
            matches!(
                one.filter,
                Filter::Cordoned | Filter::Label | Filter::Metric
            )
        })
}

/// Decides whether to move to a better site now or to wait.
///
/// The other site must stay better for a while, unless the user has just changed the spec or the
/// current site breaks a hard condition.
fn timed(
    problem: &Problem,
    current: &Target,
    own: Option<&Judged<'_>>,
    best: &Judged<'_>,
    judged: &[Judged<'_>],
    moved: impl Fn(String) -> Choice,
    stay: impl Fn(String, Option<(Target, Timestamp)>) -> Choice,
) -> Choice {
    let broken: Vec<&Rejection> = own
        .iter()
        .flat_map(|own| &own.candidate.rejections)
        .collect();
    let mended = mended(best, own);
    // An application follows its neighbour at once, because that one has waited already.
    let hard = own.is_some_and(|own| own.site.runs_nothing || is_driven_out(problem, own))
        || mended.is_some_and(|wish| wish.key == Strict::With);
    let why = match (broken.first(), mended) {
        (Some(rejection), _) => format!("{current}: {}", rejection.message),
        _ if is_drawn(best, own) => {
            format!("{} is home and has been able to take it", best.site.target)
        }
        (None, Some(wish)) => format!("{current} violates a preference: {}", wish.message),
        (None, None) if problem.policy.uses_min_gains => format!(
            "{} is better than {current} by more than the minimum gain ({})",
            best.site.target,
            gains::text(problem)
        ),
        (None, None) => format!(
            "{} is better than {current} by more than the stickiness {}",
            best.site.target,
            stickiness_text(problem, own)
        ),
    };
    let is_optional = broken.is_empty() && problem.policy.migration_enabled.is_none();
    if problem.has_pending_job() && is_optional {
        let price = match problem.needs.has_data {
            true => "; that also allows a start with empty volumes",
            false => "",
        };
        return stay(
            format!(
                "{current} stays: it has a Job, which would start over elsewhere; to allow that, set `spec.migration.enabled: true`{price}"
            ),
            None,
        );
    }
    let is_asked = hard || mended.is_some() || is_drawn(best, own);
    let is_for_score = !is_asked && broken.iter().all(|one| one.filter == Filter::Stale);
    if let Some(hold) = problem.restrictions.hold.as_ref().filter(|_| is_for_score) {
        return stay(format!("{current} stays: {hold}"), None);
    }
    let since = problem
        .better_since
        .as_ref()
        .filter(|(before, _)| continues(best, before, judged))
        .map_or(problem.now, |(_, since)| *since);
    let lasted = problem.now.millis_since(since);
    let hold = hold(problem, own);
    // The lead keeps its time, or a frequent CronJob would prevent every move.
    if problem.activity == Activity::RunsJobs && is_optional {
        let reason = format!("{why}; it moves when its running Jobs and Pods have ended");
        return stay(reason, Some((best.site.target.clone(), since)));
    }
    if hard || problem.trigger == Trigger::SpecChanged || lasted >= hold {
        return moved(explain_move(problem, judged, &why));
    }
    let (lasted, hold) = (lasted / 1000, hold / 1000);
    let reason = if problem.trigger == Trigger::Plan {
        // Only the application's owner knows since when the other site has been better.
        format!("{why}; it moves when that has lasted for {hold} s")
    } else {
        format!("{why} for {lasted} s; it moves after {hold} s")
    };
    stay(reason, Some((best.site.target.clone(), since)))
}

/// For how many milliseconds another site has to be better before the application moves.
///
/// If the load matters, the time is up to twice as long, and differs between applications.
/// Otherwise all applications that see the same emptier site would move there at once, and later
/// back. The same holds for two applications that wish to be apart.
fn hold(problem: &Problem, own: Option<&Judged<'_>>) -> u64 {
    let hold = problem.policy.hold_for.as_millis() as u64;
    let is_for_load = |own: &&Judged<'_>| match own.candidate.score {
        Some(_) => {
            weighs_load(problem) || own.site.wishes.iter().any(|wish| wish.key == Strict::Apart)
        }
        // No site metric but the load lets the application wait here; all others make it leave at
        // once.
        None => {
            let mut rejections = own.candidate.rejections.iter();
            rejections.any(|rejection| rejection.filter == Filter::Metric)
        }
    };
    let spread = own.filter(is_for_load).map_or(0, |own| own.tie[0]);
    hold + hold * u64::from(spread) / 256
}
