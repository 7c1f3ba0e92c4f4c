//! Which members count as alive, suspect or lost.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use krake_gossip::{Opinions, Verdict, verdict};
use krake_model::NodeId;
use krake_node_catalog::catalog::Catalog;
use krake_node_catalog::records::NO_REPLICA;
use krake_owner::world::Liveness;

use super::Federation;
use super::sites::CommittedSite;

impl Federation {
    /// Checks that the site of this name may leave.
    ///
    /// # Errors
    /// When no other site would be left that is heard, with advice.
    pub fn may_leave(&self, name: &str) -> Result<(), String> {
        may_leave(&self.committed().sites, name, |node| self.is_unheard(node))
    }

    /// Whether a node has been silent for so long that its site is shown as lost.
    pub fn is_unheard(&self, node: &NodeId) -> bool {
        let silence = self.network.opinions().silence.get(node).copied();
        silence.is_some_and(|silence| silence >= self.lost_after)
    }

    /// Which members this node hears, and which ones the others say that they hear.
    pub fn opinions(&self) -> Opinions {
        let opinions = self.network.opinions();
        if !opinions.is_isolated() {
            return opinions;
        }
        let committed = self.committed();
        let status = self.catalog.status();
        let groups = status.borrow();
        let all = Catalog::all_groups(self.catalog.shards);
        let voters = all.iter().map(|group| Some(&groups.get(group)?.voters));
        match voters.collect::<Option<Vec<_>>>() {
            Some(voters) => among_voters(opinions, &voters, &committed.replicas),
            None => opinions,
        }
    }

    /// The number of members that this node hears, itself included, and the number of all members.
    pub fn coverage(&self) -> (usize, usize) {
        let members = self.network.member_count().max(1);
        (
            members.saturating_sub(self.network.unheard().len()),
            members,
        )
    }
}

/// Checks that another site stays, and is heard, when the site `name` leaves. If that site is
/// silent itself, another one that is leaving suffices, because its leaving is then cancelled.
fn may_leave(
    sites: &[CommittedSite],
    name: &str,
    is_unheard: impl Fn(&NodeId) -> bool,
) -> Result<(), String> {
    let (own, others): (Vec<_>, Vec<_>) = sites.iter().partition(|site| site.name == name);
    let is_gone = own.iter().any(|site| is_unheard(&site.node));
    let (silent, heard): (Vec<_>, Vec<_>) =
        others.into_iter().partition(|site| is_unheard(&site.node));
    if heard.iter().any(|site| !site.leaving || is_gone) {
        return Ok(());
    }
    Err(match silent.iter().find(|site| !site.leaving) {
        Some(CommittedSite { name: silent, .. }) => format!(
            "no other site would be left that answers. Start the node of {silent} first. If it is lost permanently, remove it: krakectl delete site {silent} --force"
        ),
        None => "the last site cannot leave: the federation would be lost with it. Stop its node and remove its data directory, or let another site join first".to_owned(),
    })
}

/// Drops members without a vote from the opinions of a node that hears no majority. Only a majority
/// can have taken their votes away, so they do not count. `groups` has the voters of each group.
///
/// Members that have not come back since a restore still count. If a group has fewer than three
/// voters, nothing is dropped, because the node that is cut off may be its majority.
fn among_voters(
    mut opinions: Opinions,
    groups: &[&BTreeSet<u64>],
    replicas: &BTreeMap<NodeId, u64>,
) -> Opinions {
    let votes = |id: &u64| groups.iter().any(|voters| voters.contains(id));
    let counts = |id: &u64| *id == NO_REPLICA || votes(id);
    if groups.iter().all(|voters| voters.len() >= 3) {
        let members = &mut opinions.members;
        members.retain(|node| replicas.get(node).is_none_or(counts));
    }
    opinions
}

/// How a node appears to the node that has these opinions.
pub fn liveness(opinions: &Opinions, node: &NodeId, detect_after: Duration) -> Liveness {
    match verdict(opinions, *node, detect_after) {
        Verdict::Alive => Liveness::Alive,
        Verdict::Lost => Liveness::Lost,
        Verdict::Suspect | Verdict::Isolated => Liveness::Suspect,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::federation::sites::tests::committed;
    use crate::testing::node;

    #[test]
    fn a_site_may_not_leave_while_no_other_one_that_stays_is_heard() {
        let site = |name: &str, number: u8, leaving: bool| {
            committed(|site| {
                site["metadata"]["name"] = name.into();
                site["spec"]["node"] = json!(node(number));
                if leaving {
                    site["metadata"]["deletionTimestamp"] = "2026-12-17T00:00:00Z".into();
                }
            })
        };
        let leave = |name: &str, sites: &[CommittedSite], silent: &[u8]| {
            may_leave(sites, name, |at| {
                silent.iter().any(|number| node(*number) == *at)
            })
        };
        let two = [site("oslo", 1, false), site("bergen", 2, false)];
        assert_eq!(leave("oslo", &two, &[]), Ok(()));
        let refused = leave("oslo", &two, &[2]).unwrap_err();
        assert!(refused.contains("krakectl delete site bergen --force"));
        assert_eq!(leave("bergen", &two, &[2]), Ok(()));
        assert!(leave("oslo", &two[..1], &[]).unwrap_err().contains("last"));
        // One of them stays, because its leaving is cancelled.
        let leaves = [site("oslo", 1, true), site("bergen", 2, false)];
        assert!(leave("bergen", &leaves, &[]).unwrap_err().contains("last"));
        assert_eq!(leave("bergen", &leaves, &[2]), Ok(()));
    }

    #[test]
    fn a_node_counts_as_lost_when_silent_members_have_lost_their_votes() {
        // Two of seven members have been away for long, and two more are silent now.
        let silent = |number: u8| Duration::from_secs(if number > 3 { 60 } else { 0 });
        let opinions = Opinions {
            own: Some(node(1)),
            members: (1..=7).map(node).collect(),
            silence: (2..=7)
                .map(|number| (node(number), silent(number)))
                .collect(),
            reported: (2..=3)
                .map(|number| (node(number), (4..=7).map(node).collect()))
                .collect(),
        };
        let replicas = (1..=7).map(|number| (node(number), u64::from(number)));
        let mut replicas: BTreeMap<NodeId, u64> = replicas.collect();
        let judged = |groups: &[&BTreeSet<u64>], replicas: &BTreeMap<NodeId, u64>| {
            let opinions = among_voters(opinions.clone(), groups, replicas);
            liveness(&opinions, &node(4), Duration::from_secs(15))
        };
        let five = BTreeSet::from([1, 2, 3, 4, 5]);
        assert_eq!(judged(&[&five, &five], &replicas), Liveness::Lost);
        // This node may be the one that is cut off, together with the two that it hears.
        let others = BTreeSet::from([1, 2, 4, 6, 7]);
        assert_eq!(judged(&[&five, &others], &replicas), Liveness::Suspect);
        let alone = BTreeSet::from([1]);
        assert_eq!(judged(&[&five, &alone], &replicas), Liveness::Suspect);
        // No majority can have taken votes from members that have not come back since a restore.
        replicas.extend([6, 7].map(|number| (node(number), NO_REPLICA)));
        assert_eq!(judged(&[&five, &five], &replicas), Liveness::Suspect);
    }
}
