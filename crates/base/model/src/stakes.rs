//! What it costs to empty a site, or to change a policy. A node answers with these in JSON.

use serde::{Deserialize, Serialize};

/// How a site is emptied.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Emptying {
    /// It is drained, and stays a member.
    Drain,
    /// It leaves the federation after its applications.
    Leave,
    /// It leaves without waiting for them.
    Force,
}

/// What happens to something at a site that is emptied.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Outcome {
    /// An application moves with its volumes.
    Copied,
    /// An application restarts elsewhere, and its volumes stay.
    StartsEmpty,
    /// An application would move, but no site takes it.
    Blocked,
    /// An application stays, because of its data or its spec.
    Stays,
    /// An application loses its site, and waits for its data.
    StaysBehind,
    /// An application that runs nothing has volumes there.
    Rests,
    /// An application runs there that a restored catalog does not know.
    Forgotten,
    /// A kept volume stays.
    Kept,
    /// A standby is replaced by one at another site.
    StandbyMoves,
    /// A standby has no successor.
    StandbyStays,
    /// A standby may have the only intact data of its application.
    OnlyStandby,
    /// No other site has a public gateway.
    LastGateway,
    /// Another site is lost, so the catalog has no quorum without this one.
    Quorum,
    /// An application moves without data, or its move has not ended. An outcome of a later version
    /// counts as this one, so that a drain waits for it.
    #[serde(other)]
    Moves,
}

impl Outcome {
    /// Whether a drain waits for it to end.
    pub const fn is_awaited(self) -> bool {
        matches!(
            self,
            Self::Copied | Self::StartsEmpty | Self::Blocked | Self::StandbyMoves | Self::Moves
        )
    }
}

/// An application, a standby or a kept volume at a site that is emptied.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Stake {
    /// `NAMESPACE/NAME` of the application, or of the claim of a kept volume; or the name of a
    /// gateway or site.
    pub name: String,
    /// What happens to it.
    pub outcome: Outcome,
    /// Its data and the reason, for people.
    pub detail: String,
    /// Whether it has data at the site.
    pub has_data: bool,
    /// Whether Pods fail, because they do not start twice.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub fails: bool,
    /// Changes while its volumes are copied and that makes progress.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub progress: Option<String>,
}

impl Stake {
    /// One without data.
    pub fn new(name: &impl ToString, outcome: Outcome, detail: impl Into<String>) -> Self {
        Self {
            name: name.to_string(),
            outcome,
            detail: detail.into(),
            has_data: false,
            fails: false,
            progress: None,
        }
    }

    /// One with data.
    pub fn of_data(name: &impl ToString, outcome: Outcome, detail: impl Into<String>) -> Self {
        Self {
            has_data: true,
            ..Self::new(name, outcome, detail)
        }
    }

    /// Whether an operator has to know of it before the site leaves.
    pub fn is_cost(&self) -> bool {
        self.has_data || self.outcome == Outcome::LastGateway
    }
}

/// The answer of `/v1/stakes/SITE`.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Stakes {
    /// All that the site has.
    pub stakes: Vec<Stake>,
}

/// What a changed spec costs, beside the move of its application.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Costs {
    /// The data that is copied or stays behind, for people.
    pub data: Vec<String>,
    /// The running Jobs of the namespace whose site the new policy excludes.
    pub jobs: Vec<DisplacedJob>,
}

/// A running Job whose site a new policy excludes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DisplacedJob {
    /// The name of the Job.
    pub name: String,
    /// The array of which it is a part.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub array: Option<String>,
    /// The site where it runs.
    pub from: String,
    /// The site where it starts over. `None`: no site fits, so it keeps running.
    pub to: Option<String>,
    /// Whether it lacks such a site only because the sites that suit it are full.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub waits: bool,
    /// Whether it fails instead, because it must not start twice.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub fails: bool,
}

impl DisplacedJob {
    /// The name by which its user knows it.
    pub fn shown(&self) -> &str {
        self.array.as_deref().unwrap_or(&self.name)
    }

    /// Whether it violates the policy until its end, because no other site suits it.
    pub const fn is_stuck(&self) -> bool {
        self.to.is_none() && !self.waits
    }
}
