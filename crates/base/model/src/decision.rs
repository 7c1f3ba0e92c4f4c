//! Decision records: the inputs, verdicts and scores of a placement decision, stored so that it can
//! be explained.

use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

use crate::application::AppKey;
use crate::forecast::Origin;
use crate::ids::{AppUid, NodeId};
use crate::legacy::{self, Marker};
use crate::resources::Resources;
use crate::time::Timestamp;

/// The largest size of a stored decision record as JSON.
pub const DECISION_BYTES_MAX: usize = 32 * 1024;

/// What made the application's owner decide.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub enum Trigger {
    /// The application is new, or its spec changed.
    SpecChanged,
    /// The report of a site changed.
    ReportChanged,
    /// The application's site counts as lost.
    SiteLost,
    /// The interval between two looks at all sites has passed.
    Timer,
    /// The chosen site refused a reservation.
    ReservationRefused,
    /// The site could not run the application.
    SiteFailed,
    /// A user asked with `plan`. Nothing is stored.
    Plan,
}

/// The result of a decision.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub enum Outcome {
    /// The application had no site and gets one.
    Placed,
    /// The application stays where it is.
    Kept,
    /// The application moves to another site.
    Moved,
    /// No site fits.
    Unplaceable,
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(self, f)
    }
}

/// One backend of one site: what placement chooses.
#[derive(
    Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, schemars::JsonSchema,
)]
pub struct Target {
    /// The id of the site's node.
    pub node: NodeId,
    /// The site's name.
    pub site: String,
    /// The backend's name.
    pub backend: String,
}

impl Target {
    /// Whether both are the same backend. A site that joins again has another node.
    pub fn is_same_place(&self, other: &Self) -> bool {
        self.site == other.site && self.backend == other.backend
    }
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.backend == "default" {
            f.write_str(&self.site)
        } else {
            write!(f, "{}/{}", self.site, self.backend)
        }
    }
}

/// The record of one decision.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct DecisionRecord {
    /// `d-` and the first eight characters of a hash of the record. Equal inputs give equal ids.
    pub id: String,
    /// The application's namespace and name.
    pub app: AppKey,
    /// The application's identity. Absent in a plan for an application that does not exist yet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub uid: Option<AppUid>,
    /// Which of several sites of the application it is about.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub slot: Option<crate::several::SlotNumber>,
    /// The generation of the spec that was used.
    pub generation: i64,
    /// When the decision was made, by the deciding node's clock.
    pub decided_at: Timestamp,
    /// The site whose node decided.
    pub decided_by: String,
    /// Why the decision was made at this time.
    pub trigger: Trigger,
    /// The result.
    pub outcome: Outcome,
    /// Where the application runs from now on. `None` if no site fits.
    pub chosen: Option<Target>,
    /// Where the application ran before.
    pub previous: Option<Target>,
    /// One sentence that explains the result to people.
    pub reason: String,
    /// The kind of that reason. A stored record may lack it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(skip)]
    pub basis: Option<Basis>,
    /// The weight of each metric.
    pub weights: BTreeMap<String, f64>,
    /// The stickiness that the policy sets, or the most that `minGains` can add to a score.
    pub stickiness: f64,
    /// What a move must gain in each metric, in its unit. Empty if the policy sets a stickiness.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub min_gains: BTreeMap<String, f64>,
    /// What the application needs: the sum over its manifests, or more where an autoscaler has
    /// added pods.
    pub needs: Resources,
    /// API kinds that the application needs, as `group/version/Kind`.
    pub required_kinds: Vec<String>,
    /// The sites that were considered: first the suitable ones, best first, with home before all
    /// others, then the filtered ones by name. A stored decision has only the best of them.
    pub candidates: Vec<Candidate>,
    /// How many further sites were considered, by the first filter that excluded them, or as
    /// `suitable`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub others: BTreeMap<String, usize>,
}

impl DecisionRecord {
    /// The best site that would have been chosen, had it answered in time.
    pub fn given_up(&self) -> Option<&Target> {
        // A site that is filtered has no score, but it has the terms of one.
        let rank = |one: &Candidate| {
            let weights: f64 = one.terms.iter().map(|term| term.weight).sum();
            let sum: f64 = (one.terms.iter())
                .map(|term| term.weight * term.normalized)
                .sum();
            let score = one.score.unwrap_or(sum / weights.max(f64::MIN_POSITIVE));
            (one.home.unwrap_or(u32::MAX), one.wishes.len(), -score)
        };
        let is_silent = |one: &&Candidate| matches!(&one.rejections[..], [only] if legacy::read(&only.message) == Some(Marker::GivenUp));
        let mut all = self.candidates.iter();
        let chosen = all.find(|one| Some(&one.target) == self.chosen.as_ref())?;
        let silent = self.candidates.iter().filter(is_silent);
        let best = silent.fold(
            chosen,
            |best, one| if rank(one) < rank(best) { one } else { best },
        );
        (best.target != chosen.target).then_some(&best.target)
    }

    /// The basis, also in a stored record that has only the text.
    pub fn known_basis(&self) -> Basis {
        let basis = self.basis.or_else(|| crate::legacy::read(&self.reason));
        basis.unwrap_or(Basis::Merit)
    }
}

/// The kind of reason that a decision gives.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Basis {
    /// The reason compares the sites, so an update of the application does not outdate it.
    Merit,
    /// A move would leave claims behind that no manifest uses.
    Anchor,
    /// A pin or another rule keeps the application at its site. Unknown kinds are read as this.
    #[serde(other)]
    Stay,
}

/// The verdict on a candidate.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
pub enum Verdict {
    /// The application runs here.
    Chosen,
    /// The application could have run here.
    Suitable,
    /// A filter excluded this candidate.
    Filtered,
}

/// One candidate of a decision: a site's backend with its score.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Candidate {
    /// The backend and its site.
    pub target: Target,
    /// The verdict.
    pub verdict: Verdict,
    /// The weighted mean of the terms, plus stickiness and demand. `None` if filtered.
    pub score: Option<f64>,
    /// What the stickiness added to the score. 0 where the application does not run.
    pub stickiness: f64,
    /// What the site's unmet demand for power added to the score of a new Job.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub demand: Option<f64>,
    /// The position in `spec.placement.home` of the entry that means this site, counted from 1.
    /// `None` if it is not home.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub home: Option<u32>,
    /// The preferences that the application would violate at this site. Sites with fewer come
    /// first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub wishes: Vec<String>,
    /// What it takes the application to get capacity at this site although it is full, in points of
    /// its score: the losses of others that leave for it. `None` if the site is not full, or if
    /// nothing leaves it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub room_price: Option<f64>,
    /// Each metric's part of the score, in order of metric name.
    pub terms: Vec<Term>,
    /// Values of the site that are far older than the intervals of their sources.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
    /// Why it was filtered: all reasons, not only the first.
    pub rejections: Vec<Rejection>,
    /// Age of the site's report at the decision, in milliseconds.
    pub report_age_ms: u64,
    /// The free capacity that was used.
    pub free: Resources,
}

/// One metric's part of a score.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Term {
    /// The metric's name.
    pub metric: String,
    /// The reported value in the metric's unit. `None` if the site does not report it.
    pub raw: Option<f64>,
    /// The mean of the coming hours, which counts in place of `raw`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expected: Option<Expected>,
    /// The value that counts, as 0 (worst) to 1 (best).
    pub normalized: f64,
    /// The metric's weight.
    pub weight: f64,
    /// The values that a derived metric was computed from. Otherwise the value itself, if it has a
    /// source. Empty for values that are written in the site's configuration.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub parts: Vec<Part>,
}

/// The mean of a metric in the coming hours.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
pub struct Expected {
    /// The mean in the metric's unit.
    pub mean: f64,
    /// The number of hours, with the present one.
    pub hours: usize,
    /// Where the forecast comes from.
    pub origin: Origin,
}

/// A value that a score was computed from.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Part {
    /// The metric's name.
    pub metric: String,
    /// The value in the metric's unit.
    pub value: f64,
    /// Whether the site does not report the metric, so that its definition says what to assume.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub assumed: bool,
    /// The source of the value. Absent for one that is written in the site's configuration.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub source: Option<String>,
    /// When the value was measured, by the site's clock.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub measured_at: Option<Timestamp>,
}

/// One reason why a site was excluded.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, schemars::JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Rejection {
    /// The filter that excluded it.
    pub filter: Filter,
    /// One sentence with the numbers that were used.
    pub message: String,
}

/// The filters that exclude sites, in the order in which they are applied.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, schemars::JsonSchema,
)]
pub enum Filter {
    /// The site counts as lost, its cluster does not answer, or its node cannot take changes.
    Lost,
    /// The site is cordoned, being drained, or leaving the federation.
    Cordoned,
    /// The site has no report, or one that is too old, or does not report a metric that a
    /// constraint needs.
    Stale,
    /// A label constraint does not hold.
    Label,
    /// A metric constraint does not hold.
    Metric,
    /// The site's cluster does not serve a kind that the application needs, or lacks a gateway.
    Kind,
    /// The site does not have enough free capacity.
    Capacity,
    /// The site recently refused the application or failed to run it.
    Refused,
}

impl fmt::Display for Filter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Lost => "lost",
            Self::Cordoned => "cordoned",
            Self::Stale => "stale",
            Self::Label => "label",
            Self::Metric => "metric",
            Self::Kind => "kind",
            Self::Capacity => "capacity",
            Self::Refused => "refused",
        })
    }
}
