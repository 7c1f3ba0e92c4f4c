//! The preference for a site that wants more power drawn, for example because it needs the heat.

use krake_model::decision::{Candidate, DecisionRecord};
use krake_model::metric::{POWER_USED, POWER_WANTED};
use krake_workload::jobs::runs_once;

use super::{Problem, SiteState};

/// What an unmet demand adds to a score. With the default weights, it outweighs either the
/// emissions or the other metrics, but never both.
const BONUS: f64 = 0.5;

/// What a site's demand adds to its score. Only a new Job without weights of its own follows it.
pub(crate) fn bonus(problem: &Problem, site: &SiteState) -> Option<f64> {
    let is_unmet = site.metrics.get(POWER_WANTED)? > site.metrics.get(POWER_USED)?;
    let is_new = problem.current.is_none() && runs_once(&problem.needs);
    (is_unmet && is_new && !problem.policy.has_own_weights).then_some(BONUS)
}

/// Whether another site would have been chosen without demands. The chosen site then refuses the
/// Job if others have met its demand since its report.
pub fn is_for_demand(record: &DecisionRecord) -> bool {
    let mut all = record.candidates.iter();
    let chosen = all.find(|one| Some(&one.target) == record.chosen.as_ref());
    let plain = |one: &Candidate| one.score.map(|score| score - one.demand.unwrap_or(0.0));
    chosen
        .filter(|one| one.demand.is_some())
        .is_some_and(|chosen| {
            record.candidates.iter().any(|other| {
                (other.home, other.wishes.len()) == (chosen.home, chosen.wishes.len())
                    && plain(other) > plain(chosen)
            })
        })
}
