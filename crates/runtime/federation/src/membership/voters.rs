//! How the choice of voters and leaders sees each member.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use krake_consensus::MemberInfo;
use krake_model::{Member, NodeId};
use krake_node_catalog::records::{Departure, NO_REPLICA};

/// A member that was away for this long without a break may be replaced as a voter.
const AWAY: Duration = Duration::from_secs(60);
/// A member that was present for this long without a break may replace another present voter.
const STEADY: Duration = Duration::from_secs(60);
/// A member with a longer round trip is far away. Leaders then move to where requests arrive,
/// rather than spread over the members.
const FAR: Duration = Duration::from_millis(20);
/// A member for the choice of voters and leaders. Without other knowledge it counts as steady and
/// near.
pub fn info_of(member: &Member, alive: bool) -> MemberInfo {
    MemberInfo {
        replica: member.replica,
        node: member.node,
        operator: member.site.operator.clone(),
        grid_zone: member.site.location.grid_zone.clone(),
        country: member.site.location.country.clone(),
        alive,
        heard: alive,
        steady: alive,
        leaving: false,
        cordoned: false,
        far: false,
    }
}

/// Whether each member is present, and since when that has not changed.
#[derive(Debug, Default)]
pub(super) struct Presence(BTreeMap<NodeId, (bool, Instant)>);

impl Presence {
    /// Takes the state of all members now.
    pub(super) fn note(&mut self, members: impl Iterator<Item = (NodeId, bool)>, now: Instant) {
        let mut before = std::mem::take(&mut self.0);
        self.0 = members
            .map(|(node, there)| {
                let known = before.remove(&node).filter(|(known, _)| *known == there);
                (node, known.unwrap_or((there, now)))
            })
            .collect();
    }

    /// Fills in how `member` was seen over time.
    pub(super) fn judge(&self, member: MemberInfo, now: Instant) -> MemberInfo {
        let (there, since) = self.0.get(&member.node).copied().unwrap_or((false, now));
        let time = now.saturating_duration_since(since);
        MemberInfo {
            alive: there || time < AWAY,
            heard: there,
            steady: there && time >= STEADY,
            ..member
        }
    }
}

/// All members that may vote. `giving` are the leaving members that give their votes away.
pub(super) fn infos(
    members: &[Member],
    giving: &BTreeSet<NodeId>,
    departures: &BTreeMap<NodeId, Departure>,
    rtts: &BTreeMap<NodeId, Duration>,
    judge: impl Fn(MemberInfo) -> MemberInfo,
) -> Vec<MemberInfo> {
    let members = members.iter();
    let stays =
        |member: &&Member| member.replica != NO_REPLICA && !departures.contains_key(&member.node);
    members
        .filter(stays)
        .map(|member| {
            let node = &member.node;
            judge(MemberInfo {
                leaving: giving.contains(node),
                far: rtts.get(node).is_some_and(|rtt| *rtt > FAR),
                ..info_of(member, true)
            })
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use krake_model::{GroupId, SiteRecord, Timestamp};

    use super::*;

    fn member(number: u8) -> Member {
        Member {
            node: NodeId::from_bytes([number; 32]),
            replica: u64::from(number),
            site: SiteRecord::default(),
            addresses: Vec::new(),
            joined_at: Timestamp::from_millis(0),
        }
    }

    fn left(number: u8) -> BTreeMap<NodeId, Departure> {
        let departure = Departure {
            site: "oslo".to_owned(),
            left_at: Timestamp::from_millis(1),
            forced: false,
        };
        BTreeMap::from([(member(number).node, departure)])
    }

    #[test]
    fn who_gave_its_votes_away_gets_none_back_when_it_is_let_go() {
        // The list of members may be slightly older than the departures in the catalog.
        let members = [member(1), member(2), member(3)];
        let voters = |giving: &[u8], departures| {
            let giving = giving.iter().map(|number| member(*number).node).collect();
            let infos = infos(&members, &giving, &departures, &BTreeMap::new(), |info| {
                info
            });
            let infos = infos.into_iter().map(|info| (info.replica, info)).collect();
            krake_consensus::desired_voters(GroupId::META, &infos, &BTreeSet::from([2]))
        };
        assert_eq!(voters(&[], BTreeMap::new()).len(), 3);
        assert_eq!(voters(&[3], BTreeMap::new()), BTreeSet::from([2]));
        assert_eq!(voters(&[], left(3)), BTreeSet::from([2]));
    }

    #[test]
    fn one_that_is_away_for_a_moment_begins_anew_to_be_steady_and_for_a_minute_may_be_replaced() {
        let mut presence = Presence::default();
        let start = Instant::now();
        let note = |presence: &mut Presence, there, at| {
            presence.note([(member(1).node, there)].into_iter(), at);
        };
        let judged = |presence: &Presence, at| {
            let member = presence.judge(info_of(&member(1), true), at);
            (member.alive, member.heard, member.steady)
        };
        note(&mut presence, true, start);
        note(&mut presence, true, start + STEADY);
        assert_eq!(judged(&presence, start + STEADY / 2), (true, true, false));
        assert_eq!(judged(&presence, start + STEADY), (true, true, true));
        let gone = start + STEADY;
        note(&mut presence, false, gone);
        assert_eq!(judged(&presence, gone + AWAY / 2), (true, false, false));
        note(&mut presence, false, gone + AWAY);
        assert_eq!(judged(&presence, gone + AWAY), (false, false, false));
        note(&mut presence, true, gone + AWAY);
        assert_eq!(judged(&presence, gone + AWAY), (true, true, false));
        assert_eq!(judged(&presence, gone + AWAY + STEADY), (true, true, true));
    }
}
