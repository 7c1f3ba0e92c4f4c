//! Logs the health of groups and members: new leaders and voters, groups without a leader, silent
//! and read-only members.
//!
//! There may be a thousand groups, so changes that happen together share one line per node.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use krake_consensus::GroupStatus;
use krake_model::{GroupId, NodeId};
use krake_node_catalog::catalog::Catalog;
use tokio::time::MissedTickBehavior;
use tracing::{info, warn};

use crate::federation::Federation;

/// Changes within this time share their lines.
const INTERVAL: Duration = Duration::from_secs(1);
/// How long a group may lack a leader before that is logged. An election takes about a second, and
/// may fail a few times.
const VACANCY: Duration = Duration::from_secs(5);
/// Groups that one line names. The level `debug` has the others.
const NAMED_MAX: usize = 10;

/// Whether a group has a leader, as far as this node knows.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Office {
    Held,
    Vacant(Instant),
    /// The office is vacant, and that was logged.
    Missed,
}

/// The last known leader and voters of a group.
#[derive(Debug)]
struct Reign {
    office: Office,
    leader: Option<u64>,
    term: u64,
    /// Empty while they are not known.
    voters: BTreeSet<u64>,
}

/// Changes of groups that are to be logged.
#[derive(Debug, Default, PartialEq, Eq)]
struct Elections {
    /// Groups by their new leader and the one before.
    led: BTreeMap<(u64, Option<u64>), Vec<GroupId>>,
    /// Groups by the voters that were added and removed.
    voters: BTreeMap<(Vec<u64>, Vec<u64>), Vec<GroupId>>,
    /// Groups that have had no leader for [`VACANCY`].
    vacant: Vec<GroupId>,
}

/// The state of the groups that was logged last.
#[derive(Debug, Default)]
struct Reigns(BTreeMap<GroupId, Reign>);

impl Reigns {
    /// `status` lacks groups without a replica here. They count as groups without a leader.
    fn take(
        &mut self,
        groups: impl IntoIterator<Item = GroupId>,
        status: &BTreeMap<GroupId, GroupStatus>,
        now: Instant,
    ) -> Elections {
        let mut news = Elections::default();
        for group in groups {
            let reign = self.0.entry(group).or_insert(Reign {
                office: Office::Vacant(now),
                leader: None,
                term: 0,
                voters: BTreeSet::new(),
            });
            let status = status.get(&group);
            let voters = status.map(|status| &status.voters);
            let is_new = |voters: &&BTreeSet<u64>| !voters.is_empty() && **voters != reign.voters;
            if let Some(voters) = voters.filter(is_new) {
                let before = std::mem::replace(&mut reign.voters, voters.clone());
                if !before.is_empty() {
                    let added = voters.difference(&before).copied().collect();
                    let removed = before.difference(voters).copied().collect();
                    let groups = news.voters.entry((added, removed)).or_default();
                    groups.push(group);
                }
            }
            let led = status.and_then(|status| Some((status.leader?, status.term)));
            let Some((leader, term)) = led else {
                reign.office = match reign.office {
                    Office::Held => Office::Vacant(now),
                    Office::Vacant(since) if now.duration_since(since) >= VACANCY => {
                        news.vacant.push(group);
                        Office::Missed
                    }
                    office => office,
                };
                continue;
            };
            if term != reign.term || reign.office == Office::Missed {
                let change = (leader, reign.leader);
                news.led.entry(change).or_default().push(group);
            }
            (reign.office, reign.leader, reign.term) = (Office::Held, Some(leader), term);
        }
        news
    }
}

/// Replaces `told` by `now`. Returns the nodes that were added and removed.
fn changes(
    told: &mut BTreeSet<NodeId>,
    now: BTreeSet<NodeId>,
) -> (BTreeSet<NodeId>, BTreeSet<NodeId>) {
    let new = now.difference(told).copied().collect();
    let gone = told.difference(&now).copied().collect();
    *told = now;
    (new, gone)
}

/// Writes the log until the program ends.
pub async fn keep(federation: Federation) {
    let mut interval = tokio::time::interval(INTERVAL);
    interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let status = federation.catalog.status();
    let mut reigns = Reigns::default();
    let (mut unheard, mut read_only) = (BTreeSet::new(), BTreeSet::new());
    loop {
        interval.tick().await;
        let groups = Catalog::all_groups(federation.catalog.shards);
        let news = reigns.take(groups, &status.borrow(), Instant::now());
        tell_elections(&federation, &news);

        let silent = federation.network.unheard().into_iter();
        let silent = silent.filter(|(_, silence)| *silence >= federation.lost_after);
        let (lost, back) = changes(&mut unheard, silent.map(|(node, _)| node).collect());
        if let Some(sites) = sites(&federation, &lost) {
            warn!(sites, "members are silent");
        }
        if let Some(sites) = sites(&federation, &back) {
            info!(sites, "members are heard again");
        }
        let (full, back) = changes(&mut read_only, federation.read_only());
        if let Some(sites) = sites(&federation, &full) {
            warn!(sites, "members are read-only: their disks are full or hang");
        }
        if let Some(sites) = sites(&federation, &back) {
            info!(sites, "members are no longer read-only");
        }
    }
}

/// The site names of these nodes, without those that are no longer members. `None`: there are none.
fn sites(federation: &Federation, nodes: &BTreeSet<NodeId>) -> Option<String> {
    if nodes.is_empty() {
        return None;
    }
    let members = federation.catalog.members().into_iter();
    let members = members.filter(|member| nodes.contains(&member.node));
    let names: Vec<String> = members.map(|member| member.site.name).collect();
    (!names.is_empty()).then(|| names.join(", "))
}

fn tell_elections(federation: &Federation, news: &Elections) {
    if *news == Elections::default() {
        return;
    }
    let members = federation.catalog.members().into_iter();
    let names: BTreeMap<u64, String> = members.map(|m| (m.replica, m.site.name)).collect();
    let name = |replica: u64| {
        let known = names.get(&replica).cloned();
        known.unwrap_or_else(|| replica.to_string())
    };
    for ((leader, before), groups) in &news.led {
        info!(
            leader = name(*leader),
            before = before.map(name),
            groups = described(federation, groups),
            "leadership changed"
        );
    }
    for ((added, removed), groups) in &news.voters {
        let named = |replicas: &[u64]| {
            let sites: Vec<String> = replicas.iter().copied().map(name).collect();
            (!sites.is_empty()).then(|| sites.join(", "))
        };
        info!(
            added = named(added),
            removed = named(removed),
            groups = described(federation, groups),
            "voters changed"
        );
    }
    if !news.vacant.is_empty() {
        warn!(
            groups = described(federation, &news.vacant),
            "groups have no leader for {} s: nothing in them can be changed, as far as this node knows",
            VACANCY.as_secs()
        );
    }
}

/// Names groups, with their terms and the index up to which they are applied here.
fn described(federation: &Federation, groups: &[GroupId]) -> String {
    let catalog = &federation.catalog;
    let status = catalog.status();
    let named = groups.iter().take(NAMED_MAX).map(|group| {
        let term = status.borrow().get(group).map_or(0, |status| status.term);
        let index = catalog.staleness(*group).index;
        format!("{group} (term {term}, index {index})")
    });
    let named: Vec<String> = named.collect();
    match groups.len().saturating_sub(NAMED_MAX) {
        0 => named.join(", "),
        more => format!("{} and {more} more", named.join(", ")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GROUPS: u16 = 1000;

    /// All groups, with the term and the leader that `of` returns.
    fn status(of: impl Fn(u16) -> (u64, Option<u64>)) -> BTreeMap<GroupId, GroupStatus> {
        let group = |number| {
            let (term, leader) = of(number);
            let status = GroupStatus {
                group: GroupId::of_shard(number),
                leader,
                leads: false,
                term,
                voters: BTreeSet::new(),
                learners: BTreeSet::new(),
                is_joint: false,
                failed: false,
            };
            (status.group, status)
        };
        (0..GROUPS).map(group).collect()
    }

    fn groups() -> impl Iterator<Item = GroupId> {
        (0..GROUPS).map(GroupId::of_shard)
    }

    #[test]
    fn one_lost_leader_of_many_groups_is_told_by_who_leads_them_now() {
        let (mut reigns, start) = (Reigns::default(), Instant::now());
        let before = status(|_| (1, Some(1)));
        let news = reigns.take(groups(), &before, start);
        assert_eq!(news.led.keys().collect::<Vec<_>>(), [&(1, None)]);
        assert_eq!(reigns.take(groups(), &before, start), Elections::default());

        // They have no leader for a moment, which is too short to be logged.
        let vacant = reigns.take(groups(), &status(|_| (1, None)), start);
        assert_eq!(vacant, Elections::default());
        let after = status(|number| (2, Some(2 + u64::from(number % 2))));
        let news = reigns.take(groups(), &after, start + VACANCY / 2);
        assert_eq!(
            news.led.keys().collect::<Vec<_>>(),
            [&(2, Some(1)), &(3, Some(1))]
        );
        assert_eq!(
            news.led.values().map(Vec::len).sum::<usize>(),
            usize::from(GROUPS)
        );
    }

    #[test]
    fn groups_whose_voters_changed_alike_are_told_of_together_and_once() {
        let (mut reigns, now) = (Reigns::default(), Instant::now());
        let mut take = |voters: [u64; 3]| {
            let mut status = status(|_| (1, Some(1)));
            for group in status.values_mut() {
                group.voters = BTreeSet::from(voters);
            }
            reigns.take(groups(), &status, now).voters
        };
        // The first known voters are no change.
        assert_eq!(take([1, 2, 3]), BTreeMap::new());
        let all: Vec<GroupId> = groups().collect();
        let change = (vec![4], vec![3]);
        assert_eq!(take([1, 2, 4]), BTreeMap::from([(change, all)]));
        assert_eq!(take([1, 2, 4]), BTreeMap::new());
    }

    #[test]
    fn a_group_without_a_leader_is_told_of_once_and_again_when_it_has_one() {
        let (mut reigns, start) = (Reigns::default(), Instant::now());
        let led = status(|_| (1, Some(1)));
        reigns.take(groups(), &led, start);
        // The replica here failed, so the group has no status.
        let mut without = led.clone();
        without.remove(&GroupId::of_shard(7));
        let mut take = |status, after| reigns.take(groups(), status, start + after);
        assert_eq!(take(&without, Duration::ZERO), Elections::default());
        assert_eq!(take(&without, VACANCY).vacant, [GroupId::of_shard(7)]);
        assert_eq!(take(&without, VACANCY * 2), Elections::default());
        // The same leader may be heard again, in the same term.
        let back = take(&led, VACANCY * 2).led;
        assert_eq!(
            back,
            BTreeMap::from([((1, Some(1)), vec![GroupId::of_shard(7)])])
        );
    }

    #[test]
    fn members_are_told_of_when_they_go_and_when_they_come_back() {
        let node = |number| NodeId::from_bytes([number; 32]);
        let mut told = BTreeSet::new();
        let both = BTreeSet::from([node(1), node(2)]);
        let nobody = BTreeSet::new();
        assert_eq!(
            changes(&mut told, both.clone()),
            (both.clone(), nobody.clone())
        );
        assert_eq!(
            changes(&mut told, both.clone()),
            (nobody.clone(), nobody.clone())
        );
        let one = BTreeSet::from([node(2)]);
        assert_eq!(changes(&mut told, one), (nobody, BTreeSet::from([node(1)])));
    }
}
