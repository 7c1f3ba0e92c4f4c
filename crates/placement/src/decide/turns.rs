//! Jobs that do not fit a site together run in turn, as in a cluster.

use krake_model::decision::{Filter, Target};
use krake_model::report::OTHERS_MAX;

use super::{Problem, SiteState, expected_metrics, filter};

/// Lowers the needs of an application to those of its largest Job, unless a site has capacity for
/// all of its Jobs now. A Job that no allowed site could ever take whole counts with one pod.
///
/// `passing` gives the refusal of a site that may end with the next free capacity. The sites in
/// `too_small` have said that their machines could never take a whole Job.
pub fn take_turns<'a>(
    problem: &mut Problem,
    passing: impl Fn(&Target) -> Option<&'a str>,
    too_small: &[Target],
) {
    let (needs, whole) = (&problem.needs, problem.needs.resources);
    if !matches!(&needs.turns[..], [_, _, ..]) && needs.turns.iter().all(|job| job.all == job.one) {
        return;
    }
    let is_allowed = |site: &&SiteState| {
        let passing = passing(&site.target);
        let mut is_allowed = site.refusals.iter().all(|why| Some(&**why) == passing);
        let is_current = problem.current.as_ref() == Some(&site.target);
        let metrics = expected_metrics(problem, site);
        filter(problem, site, &metrics, is_current, &mut |filter, _| {
            is_allowed &= matches!(filter, Filter::Capacity | Filter::Refused);
        });
        let room = site
            .room
            .as_ref()
            .filter(|room| room.others.len() < OTHERS_MAX);
        is_allowed
            && room.is_none_or(|room| needs.others.iter().all(|one| room.others.contains_key(one)))
    };
    let mut sites = Vec::from_iter(problem.sites.iter().filter(is_allowed));
    if sites.is_empty() {
        return;
    }
    sites.retain(|site| !too_small.contains(&site.target));
    if (sites.iter()).any(|site| site.refusals.is_empty() && whole.fits(&site.free)) {
        return;
    }
    let totals = Vec::from_iter(sites.iter().map(|site| site.total));
    (problem.needs).take_turns(|all| totals.iter().any(|total| all.fits(total)));
    let saved = whole.saturating_sub(&problem.needs.resources);
    problem.growth = problem.growth.saturating_sub(&saved);
}
