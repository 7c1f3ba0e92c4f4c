//! What a decision may know about the federation.
//!
//! The node implements [`World`] with what it sees, and tests with what they simulate.

use std::sync::Arc;
use std::time::Duration;

use krake_model::decision::Target;
use krake_model::{NodeId, Steady, Timestamp};
use krake_placement::decide::SiteState;
use krake_placement::near::Geography;
use krake_spec::definitions::Definitions;

/// Whether the node of a site is heard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Liveness {
    /// Its node was heard recently.
    Alive,
    /// Its node is silent, but does not count as lost (yet).
    Suspect,
    /// A majority of the members has not heard its node for too long.
    Lost,
}

impl Liveness {
    /// The name that people and programs see.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Alive => "Alive",
            Self::Suspect => "Suspect",
            Self::Lost => "Lost",
        }
    }
}

/// What the owner of an application sees of the federation.
pub trait World {
    /// All backends of all sites as candidates. The owner's plan fills in `lost`.
    fn sites(&self) -> &[SiteState];
    /// How the site of a node appears to an application that waits `detect_after`.
    fn liveness(&self, node: &NodeId, detect_after: Duration) -> Liveness;
    /// Whether a node has announced that it stops in order, and has not reported since.
    fn is_restarting(&self, _node: &NodeId) -> bool {
        false
    }
    /// How long the cluster of a backend may be silent before it counts as lost, by the wish of its
    /// operator. Applications may give it more time.
    fn lost_after(&self, target: &Target) -> Duration;
    /// How long the cluster of a backend has been silent at least, as its site has reported.
    fn silence(&self, target: &Target) -> Duration;
    /// Whether the node left the federation permanently. It reports nothing about its copies any
    /// more, and its operator decides what happens to them.
    fn has_left(&self, node: &NodeId) -> bool;
    /// Why a backend can neither send nor receive volumes.
    fn transfer_refusal(&self, target: &Target) -> Option<String> {
        let site = self.sites().iter().find(|site| site.target == *target)?;
        site.no_transfers.as_deref().map(str::to_owned)
    }
    /// Whether this node hears too few members to judge the others.
    fn isolated(&self) -> bool;
    /// Whether all members take part in exchanges of applications.
    fn exchanges(&self) -> bool {
        false
    }
    /// How often a node has started.
    fn boot(&self, _node: &NodeId) -> u64 {
        0
    }
    /// Whether some members have not come back since the catalog was restored from a backup.
    fn awaits_members(&self) -> bool;
    /// Metric definitions of the federation.
    fn definitions(&self) -> &Arc<Definitions>;
    /// Where the sites are.
    fn geography(&self) -> &Geography;
    /// The name of this node's site, which signs the decision.
    fn decided_by(&self) -> &str;
    /// The time of the decision, for records.
    fn now(&self) -> Timestamp;
    /// The same moment on the steady clock, for all timers.
    fn steady(&self) -> Steady;
}
