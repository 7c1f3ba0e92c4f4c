//! The answers of a node that the rules read.

use krake_model::Timestamp;
use serde::{Deserialize, Serialize};

/// The answer of `/v1/status`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct FederationStatus {
    /// Name and id of the federation.
    pub federation: FederationName,
    /// The site of the answering node.
    pub served_by: String,
    /// Whether that node has lost contact with most others.
    #[serde(default)]
    pub isolated: bool,
    /// How old that node's state of the catalog may be, in seconds. `None`: it does not have the
    /// state of all groups yet, or a group has no leader.
    #[serde(default = "just_now")]
    pub catalog_age_seconds: Option<f64>,
    /// That node's clock.
    #[serde(default)]
    pub now: Option<Timestamp>,
    /// The processes that run or wait on its machine, for each core.
    #[serde(default)]
    pub load_per_core: Option<f64>,
    /// That node's default of `migration.readyTimeout`.
    #[serde(default)]
    pub ready_timeout_seconds: Option<u64>,
    /// Why that node changes nothing: it waits until the federation has the level that it needs.
    #[serde(default)]
    pub pause: Option<String>,
    /// The sites of all members.
    pub sites: Vec<SiteStatus>,
    /// The groups of the catalog.
    pub groups: Vec<GroupStatus>,
}

impl FederationStatus {
    /// The groups that have too few live voters for a quorum.
    pub fn without_quorum(&self) -> impl Iterator<Item = &GroupStatus> + Clone {
        self.groups.iter().filter(|group| {
            let live = group.voters.iter().filter(|voter| self.is_alive(voter));
            !group.voters.is_empty() && live.count() * 2 <= group.voters.len()
        })
    }

    /// Whether the answering node counts this site as alive.
    pub fn is_alive(&self, name: &str) -> bool {
        (self.sites.iter()).any(|site| site.name == name && site.state == "Alive")
    }
}

impl SiteStatus {
    pub(crate) fn is_silent(&self) -> bool {
        !matches!(&*self.state, "Alive" | "ReadOnly")
    }
}

/// The age that counts where a node does not tell it.
#[allow(
    clippy::unnecessary_wraps,
    reason = "it is the default of an optional field"
)]
const fn just_now() -> Option<f64> {
    Some(0.0)
}

/// Name and identity of a federation.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct FederationName {
    /// Its name.
    pub name: String,
    /// Its id.
    pub id: String,
    /// Number of shards of the catalog.
    pub shards: u16,
}

/// A site as the answering node sees it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct SiteStatus {
    /// Its name.
    pub name: String,
    /// Id of its node.
    pub node: String,
    /// `Alive`, `Restarting`, `Suspect` or `Lost`.
    pub state: String,
    /// Addresses where other nodes reach it.
    #[serde(default)]
    pub addresses: Vec<String>,
    /// Since when the answering node has not heard it. That is never before the node's own start.
    #[serde(default, rename = "silentSince")]
    pub silent_since: Option<Timestamp>,
    /// Its backends that do not answer its node.
    #[serde(
        default,
        rename = "silentBackends",
        skip_serializing_if = "Vec::is_empty"
    )]
    pub silent_backends: Vec<String>,
}

/// A group of the catalog as the answering node sees it.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct GroupStatus {
    /// `meta`, or the name of a shard.
    pub group: String,
    /// The site that leads it.
    pub leader: Option<String>,
    /// How long it has had no leader, if the answering node knows that.
    #[serde(
        default,
        rename = "leaderlessSeconds",
        skip_serializing_if = "Option::is_none"
    )]
    pub leaderless_seconds: Option<u64>,
    /// Its Raft term.
    #[serde(default)]
    pub term: u64,
    /// Sites whose nodes vote.
    #[serde(default)]
    pub voters: Vec<String>,
    /// Sites whose nodes follow without a vote.
    #[serde(default)]
    pub learners: Vec<String>,
}

/// The answer of `/v1/consensus/peers`.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ConsensusPeers {
    /// The site of the answering node.
    pub served_by: String,
    /// The members.
    pub peers: Vec<ConsensusPeer>,
    /// Why the answering node does not participate, and what to do. The groups of each member are
    /// then outdated.
    #[serde(default)]
    pub missing: Option<String>,
}

/// A member of the federation as a replica of the catalog.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ConsensusPeer {
    /// Its site.
    pub site: String,
    /// Id of its node.
    pub node: String,
    /// Its replica id, the same in every group.
    pub replica: u64,
    /// `Alive`, `Suspect` or `Lost`. If the node is alive but its catalog is not: `ReadOnly` when
    /// it says so itself, else `Silent`.
    pub state: String,
    /// Whether the answering node is connected to it.
    pub connected: bool,
    /// Addresses where other nodes reach it.
    #[serde(default)]
    pub addresses: Vec<String>,
    /// Number of groups that it leads.
    pub leads: u64,
    /// Number of groups that it votes in.
    pub votes: u64,
    /// Number of groups that it follows without a vote.
    pub follows: u64,
    /// Whether other members take over its groups because its disk is slow or a replica failed, and
    /// not because its operator wants that.
    #[serde(default)]
    pub reluctant: bool,
    /// The most entries that it lacks in a group which the answering node leads.
    pub behind: Option<u64>,
    /// The group in which it lacks the most entries.
    pub behind_in: Option<String>,
    /// Round-trip time from the answering node, in milliseconds.
    pub rtt_millis: Option<f64>,
}
