//! The placement decision: filters and scores the sites, chooses one, and records why.

mod choice;
pub(crate) mod demand;
mod filters;
pub(crate) mod gains;
pub(crate) mod preference;
mod problem;
mod record;
mod scores;
mod shared;
mod tipping;
mod turns;
mod wording;

use krake_model::decision::{DecisionRecord, Target, Verdict};
use krake_model::time::Timestamp;
pub use krake_workload::jobs::JOB;

pub(crate) use self::choice::Choice;
use self::choice::choose;
pub use self::demand::is_for_demand;
use self::filters::broken;
pub(crate) use self::filters::filter;
pub use self::problem::{Activity, Problem, Restrictions, SiteState};
pub(crate) use self::record::record_of;
pub use self::record::{BEST_STORED, remoteness, shorten, summarize};
pub(crate) use self::scores::{
    Judged, bonus, depends_on_load, expected_metrics, judge_all, normalized, order, tie,
};
pub use self::shared::SharedMap;
pub use self::tipping::what_would_move;
pub use self::turns::take_turns;

/// A decision, and what the next one needs to know about it.
#[derive(Debug, Clone, PartialEq)]
pub struct Decision {
    /// The record of the decision, with all sites.
    pub record: DecisionRecord,
    /// Constraints that do not hold at the site where the application is kept. `None` if none is
    /// known to be broken, but the site does not report all metrics that the constraints need.
    pub broken: Option<Vec<String>>,
    /// The site that is better than the current one by more than the stickiness, and since when
    /// another site has been.
    pub better_since: Option<(Target, Timestamp)>,
}

/// Decides where an application runs.
///
/// A site's score is the weighted mean of its normalised metrics (0 worst, 1 best), over the coming
/// hours where they have forecasts. A metric that the site does not report counts as worst. The
/// current site gets the stickiness on top, or else what the minimum gains of the metrics give it;
/// with the strategy `Krake`, the stickiness counts as one more metric instead. Ties are broken by
/// a rendezvous hash of application and node (Thaler and Ravishankar 1998).
///
/// Sites that the policy calls home come before all others, whatever their scores. Sites that
/// break fewer wishes come next.
pub fn decide(problem: &Problem) -> Decision {
    let mut judged = judge_all(problem);
    judged.sort_by(order);
    let choice = choose(problem, &judged);
    for entry in &mut judged {
        if choice.chosen.as_ref() == Some(&entry.site.target) {
            entry.candidate.verdict = Verdict::Chosen;
        }
    }
    let record = record_of(problem, &choice, judged);
    Decision {
        broken: broken(problem, &record),
        record,
        better_since: choice.better_since,
    }
}

#[cfg(test)]
mod tests;
