//! Which groups this node hands over, and to which voter: leaders are spread evenly, and move to
//! where a group's writes come from.

use std::collections::{BTreeMap, BTreeSet};

use krake_model::ids::GroupId;
use tracing::debug;

use super::Core;
use crate::command::TransferError;
use crate::group::Group;
use crate::planted::{self, Bug};

/// Groups handed over in one look at most: each stands still for a moment.
const BALANCED_AT_ONCE: usize = 16;
/// Ticks after which earlier writes count half, see [`crate::origins`].
pub(super) const FADE_TICKS: u64 = 100;
/// Ticks for which another node has to hear more replicas than this one before it gets a group.
/// Some nodes miss a stopped one earlier than others.
const WORSE_TICKS: u64 = 40;
/// Ticks within which a group must not come back after it was handed over. If it does, the other
/// node is too far away to take over in time, or it gave the group back at once.
const HANDOVER_TICKS: u64 = 2 * SETTLED_TICKS;
/// Ticks before a failed handover is repeated, since the group stands still for a moment each time.
/// They double with each further failure, up to [`FAILED_TICKS_MAX`].
const FAILED_TICKS: u64 = 600;
const FAILED_TICKS_MAX: u64 = 16 * FAILED_TICKS;
/// The handover is repeated this many times sooner if a replica has no leader meanwhile.
const REPAIRED_SOONER: u64 = 15;
/// A leader younger than this is not moved for balance.
const SETTLED_TICKS: u64 = 50;

/// What this node does with the groups that it leads.
#[derive(Debug, Default)]
pub(super) struct Leadership {
    /// This node hands over every group that another voter can lead.
    pub(super) reluctant: bool,
    /// The last handover of each group to each replica.
    handovers: BTreeMap<(GroupId, u64), Handover>,
}

/// A handover of a group to one replica, in ticks of this node.
#[derive(Debug, Default)]
struct Handover {
    at: u64,
    /// The pause after the last failure.
    wait: u64,
    /// The end of that pause.
    not_before: u64,
}

impl Core {
    /// Sets whether this node leaves leadership to the other voters where they are up.
    pub(crate) fn set_reluctant(&mut self, reluctant: bool) {
        // The pulse tells the others, which hand nothing over to a reluctant node.
        self.outbox.pulse_due |= reluctant != self.leadership.reluctant;
        self.leadership.reluctant = reluctant;
    }

    /// Hands groups over to other live voters:
    ///
    /// - to one that leads at least two groups fewer than this node
    /// - to a far one where most of the group's writes are submitted
    /// - to one that hears replicas that this node does not hear
    /// - if this node is reluctant, to any that can lead
    ///
    /// A replica that does not hear its group's leader has none. So a group never goes to a voter
    /// that hears fewer replicas than this node.
    pub(super) fn balance(&mut self) {
        let mut leads = self.leads();
        let (own, now) = (self.settings.replica, self.ticks);
        if !planted::has(Bug::LostLinksIgnored) {
            self.note_lost_links();
        }
        self.judge_handovers();
        let mut mine = leads.get(&own).copied().unwrap_or(0);
        let mut handed_over = Vec::new();
        let partners = self.partners();
        for group in self.groups.values() {
            // A new leader would start a large snapshot again, with its own data.
            let settled = self.ticks.saturating_sub(group.leader_since_tick) > SETTLED_TICKS
                && !self.snapshots.is_sending(group.id);
            // A voter that is about to lose its vote would hand the group straight back.
            let Some(surplus) = &group.surplus else {
                continue;
            };
            if !group.is_established() || !(settled || self.leadership.reluctant) {
                continue;
            }
            let voters = group.voters();
            let audience = audience(group, &partners);
            let lost = self.peers.lost_links.recent(own, &audience, now);
            let mut lasting = lost.clone();
            lasting.retain(|id| self.peers.lost_links.lasts(own, *id, now, WORSE_TICKS));
            let hears_as_many = |id: u64| {
                self.peers
                    .lost_links
                    .recent(id, &audience, now)
                    .is_subset(&lost)
            };
            // A node that has just started misses no other one yet.
            let hears_more = |id: u64| {
                hears_as_many(id)
                    && !lasting.is_subset(&self.peers.lost_links.recent(id, &audience, now))
                    && self.is_steady(id, WORSE_TICKS)
            };
            let now_lost = self.peers.lost_links.current(own, &voters, now);
            let hears_as_many_now = |id: u64| {
                self.peers
                    .lost_links
                    .current(id, &voters, now)
                    .is_subset(&now_lost)
            };
            let is_paused = |id: u64| {
                let last = self.leadership.handovers.get(&(group.id, id));
                last.is_some_and(|handover| {
                    let sooner = if hears_more(id) { REPAIRED_SOONER } else { 1 };
                    now + handover.wait < handover.not_before + handover.wait / sooner
                })
            };
            let main_origin = group.write_origins.main();
            let far = |id: u64| self.members.all.get(&id).is_some_and(|member| member.far);
            let target = group
                .successors()
                .into_iter()
                .filter(|id| !surplus.contains(id))
                .filter_map(|id| leads.get(&id).map(|count| (*count, id)))
                .filter(|(_, id)| self.leadership.reluctant || !is_paused(*id))
                .filter(|(count, id)| {
                    let is_main_origin = main_origin == Some(*id) && far(*id);
                    // Moving here took many writes; a few are enough to stay.
                    let leaves_origin = group.write_origins.are_from(own) && far(*id);
                    let is_less_busy = count + 2 <= mine && !leaves_origin;
                    let is_wanted = is_main_origin || is_less_busy || hears_more(*id);
                    if self.leadership.reluctant {
                        hears_as_many_now(*id)
                    } else {
                        is_wanted && hears_as_many(*id)
                    }
                })
                .min_by_key(|(count, id)| {
                    let hears = (!hears_as_many(*id), !hears_more(*id));
                    (is_paused(*id), hears, main_origin != Some(*id), *count, *id)
                });
            let Some((count, id)) = target else { continue };
            debug!(group = %group.id, to = id, reluctant = self.leadership.reluctant, "leadership handed over");
            leads.insert(id, count + 1);
            mine = mine.saturating_sub(1);
            handed_over.push((group.id, id));
            if handed_over.len() == BALANCED_AT_ONCE {
                break;
            }
        }
        for handed in &handed_over {
            let handover = self.leadership.handovers.entry(*handed).or_default();
            handover.at = now;
            if !self.leadership.reluctant {
                handover.not_before = handover.not_before.min(now);
            }
        }
        self.transfer_all(handed_over);
    }

    /// For each voter with a lost link: the voters that it shares a group with. Only these report
    /// when they do not hear each other.
    fn partners(&self) -> BTreeMap<u64, BTreeSet<u64>> {
        let ends = self.peers.lost_links.ends().map(|id| (id, BTreeSet::new()));
        let mut partners: BTreeMap<u64, BTreeSet<u64>> = ends.collect();
        if partners.is_empty() {
            return partners;
        }
        for voters in self.groups.values().map(Group::voters) {
            for id in &voters {
                if let Some(partners) = partners.get_mut(id) {
                    partners.extend(&voters);
                }
            }
        }
        partners
    }

    /// Finds the handovers that failed: the group came back, or never left.
    fn judge_handovers(&mut self) {
        let now = self.ticks;
        self.leadership.handovers.retain(|(id, to), handover| {
            let leads = self.groups.get(id).is_some_and(Group::is_leader);
            let is_back = leads && now - handover.at <= HANDOVER_TICKS;
            let gave_it_back = self.peers.all.get(to).is_some_and(|peer| peer.reluctant);
            if is_back && gave_it_back {
                // It is not too far away. It may lead again as soon as its disk is quick.
                handover.at = now.saturating_sub(HANDOVER_TICKS + 1);
            } else if is_back && now > handover.not_before {
                handover.wait = (2 * handover.wait).clamp(FAILED_TICKS, FAILED_TICKS_MAX);
                handover.not_before = now + handover.wait;
            }
            now < handover.at.max(handover.not_before) + FAILED_TICKS_MAX
        });
    }

    fn transfer_all(&mut self, handed_over: Vec<(GroupId, u64)>) {
        for (id, to) in handed_over {
            self.guard(id, |group, _| group.transfer(to));
        }
    }

    /// The number of groups that each live and willing member leads. A member that is leaving is
    /// not willing, even before its pulse says so.
    fn leads(&self) -> BTreeMap<u64, usize> {
        let willing = |id: u64| {
            let peer = self.peers.all.get(&id);
            peer.is_none_or(|peer| !peer.reluctant && !peer.silent)
        };
        let members = self.members.all.values();
        let mut leads: BTreeMap<u64, usize> = members
            .filter(|member| member.alive && !member.leaving && willing(member.replica))
            .map(|member| (member.replica, 0))
            .collect();
        for group in self.groups.values() {
            if let Some(count) = group.leader().and_then(|leader| leads.get_mut(&leader)) {
                *count += 1;
            }
        }
        leads
    }

    /// Hands every group over to another voter, if there is one, and prefers voters that lead few.
    /// Returns the number of groups that this node still leads.
    pub(crate) fn hand_over(&mut self) -> usize {
        let mut leads = self.leads();
        let (mut led, mut handed_over) = (0, Vec::new());
        for group in self.groups.values() {
            if !group.is_leader() || group.voters().len() < 2 {
                continue;
            }
            led += 1;
            // Voters that are not willing come last.
            let count = |id: &u64| leads.get(id).copied().unwrap_or(usize::MAX);
            let next = group.successors().into_iter().min_by_key(count);
            if let Some(id) = next {
                handed_over.push((group.id, id));
                leads.entry(id).and_modify(|count| *count += 1);
            }
        }
        self.transfer_all(handed_over);
        led
    }

    /// Transfers the leadership of a group to the voter `to`. Returns `Ok(true)` if that has begun,
    /// `Ok(false)` if `to` leads already, and `Err(None)` if this node does not lead the group.
    pub(crate) fn transfer(&mut self, id: GroupId, to: u64) -> Result<bool, Option<TransferError>> {
        let own = self.settings.replica;
        // The peer says so, not the group: the library resets its own view of which replicas are
        // active in every election timeout.
        let is_silent = self.peers.all.get(&to).is_some_and(|peer| peer.silent);
        let begun = self.guard(id, |group, _| group.transfer_to(to, is_silent, own));
        begun.unwrap_or(Err(Some(TransferError::UnknownGroup { group: id })))
    }
}

/// The replicas that have to hear the leader of a group: its voters, and those learners that every
/// voter shares another group with. Of other learners it is not known which voters they hear.
fn audience(group: &Group, partners: &BTreeMap<u64, BTreeSet<u64>>) -> BTreeSet<u64> {
    let (voters, mut audience) = (group.voters(), group.learners());
    audience.retain(|id| {
        let partners = partners.get(id);
        partners.is_some_and(|partners| voters.is_subset(partners))
    });
    audience.extend(voters);
    audience
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use itertools::Itertools as _;
    use krake_model::ids::GroupId;

    use crate::testing::{GROUP, Net, members};
    use crate::voters::desired_voters;

    #[test]
    fn a_node_that_only_one_other_voter_hears_gets_no_group_for_evenness() {
        let mut net = Net::new(5);
        let shards = (0..9).map(GroupId::of_shard).collect();
        net.work(1, |replica| replica.bootstrap(shards).unwrap());
        let groups = |net: &Net, count: fn(&crate::group::Group) -> u64| {
            let groups = net.replicas[&1].core.groups.values();
            groups.map(count).collect::<Vec<u64>>()
        };
        net.until("all vote", |net| {
            let voters = groups(net, |group| group.voters().len() as u64);
            voters == [5; 10]
        });
        net.cut = BTreeSet::from([[2, 3], [2, 4], [2, 5]]);
        net.pass(300);
        let terms = groups(&net, |group| group.raw.raft.term);
        net.pass(600);
        assert_eq!(groups(&net, |group| group.raw.raft.term), terms);
    }

    /// The leader of each group, as each replica sees it.
    fn leaders(net: &Net) -> Vec<Option<u64>> {
        let replicas = net.replicas.values();
        let leaders = replicas.flat_map(|replica| {
            let groups = replica.core.groups.values();
            groups.map(crate::group::Group::leader).collect::<Vec<_>>()
        });
        leaders.collect()
    }

    #[test]
    fn a_node_that_does_not_hear_a_learner_hands_its_groups_over() {
        let mut net = Net::new(4);
        let shards = (0..5).map(GroupId::of_shard).collect();
        net.work(1, |replica| replica.bootstrap(shards).unwrap());
        net.until("three vote in each group, and one follows", |net| {
            let mut groups = net.replicas[&1].core.groups.values();
            groups.all(|group| (group.voters().len(), group.learners().len()) == (3, 1))
        });
        // By then all leaders have settled.
        net.pass(100);
        let (leader, group) = net.leader().unwrap();
        assert_eq!(group.learners(), BTreeSet::from([2]));
        net.work(leader, |replica| {
            replica.transfer(GROUP, 1).unwrap();
        });
        net.until("1 leads it", |net| net.group(1).unwrap().is_leader());
        net.cut = BTreeSet::from([[1, 2]]);
        net.until("all hear their leaders", |net| {
            let leaders = leaders(net);
            leaders.iter().all(|leader| matches!(leader, Some(3 | 4)))
        });
        let terms = |net: &Net| {
            let groups = net.replicas[&3].core.groups.values();
            groups.map(|group| group.raw.raft.term).collect::<Vec<_>>()
        };
        net.pass(300);
        let settled = terms(&net);
        net.pass(600);
        assert_eq!(terms(&net), settled, "leaders move endlessly");
    }

    #[test]
    fn where_two_do_not_hear_each_other_the_third_one_leads_until_they_do() {
        let mut net = Net::new(3);
        let shards = (0..5).map(GroupId::of_shard).collect();
        net.work(1, |replica| replica.bootstrap(shards).unwrap());
        let leaders = |net: &Net| leaders(net).into_iter().counts();
        let evenly = [(Some(1), 6), (Some(2), 6), (Some(3), 6)].into();
        net.until("each leads two", |net| leaders(net) == evenly);
        net.cut = BTreeSet::from([[1, 2]]);
        let all = [(Some(3), 18)].into();
        net.until("all have a leader", |net| leaders(net) == all);
        net.pass(600);
        assert_eq!(leaders(&net), all);
        net.work(3, |replica| replica.set_reluctant(true));
        net.pass(100);
        assert_eq!(leaders(&net), all, "no other node is heard by all");
        net.work(3, |replica| replica.set_reluctant(false));
        net.cut.clear();
        net.pass(300);
        assert_eq!(leaders(&net), all, "it may be cut again");
        net.pass(300);
        net.until("each leads two again", |net| leaders(net) == evenly);
    }

    #[test]
    fn a_node_that_was_reluctant_because_of_its_disk_leads_again_soon() {
        let mut net = Net::new(3);
        let shards = (0..5).map(GroupId::of_shard).collect();
        net.work(1, |replica| replica.bootstrap(shards).unwrap());
        let leads = |net: &Net| {
            let groups = net.replicas[&3].core.groups.values();
            groups.filter(|group| group.is_leader()).count()
        };
        net.until("it leads its share", |net| leads(net) == 2);
        for _ in 0..3 {
            net.work(3, |replica| replica.set_reluctant(true));
            net.until("it leads nothing", |net| leads(net) == 0);
            net.pass(30);
            net.work(3, |replica| replica.set_reluctant(false));
            let soon = (0..20).any(|_| {
                net.pass(10);
                leads(&net) == 2
            });
            assert!(soon, "it waits for a minute as if it was too far to lead");
        }
    }

    #[test]
    fn a_voter_about_to_lose_its_vote_does_not_get_the_group_back() {
        let mut net = Net::new(3);
        net.until("three vote", |net| net.voters().len() == 3);
        let members = members(2, &[]);
        let known: BTreeMap<_, _> = members.iter().map(|m| (m.replica, m.clone())).collect();
        let desired = desired_voters(GROUP, &known, &BTreeSet::from([1, 2]));
        assert_eq!(desired, BTreeSet::from([1]));
        net.work(1, |replica| {
            replica.transfer(GROUP, 2).unwrap();
        });
        net.until("2 leads", |net| net.leader().is_some_and(|(id, _)| id == 2));
        // It will be the only voter, but its operator does not want it to lead.
        net.work(1, |replica| replica.set_reluctant(true));
        net.tell(&members);
        net.until("one votes", |net| net.voters() == desired);
    }
}
