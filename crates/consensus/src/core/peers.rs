//! The other members, and which of them this node hears. Groups that sleep trust the pulses of
//! their leader's node, so a node watches every node that it votes with.

use std::collections::{BTreeMap, BTreeSet};

use krake_model::ids::{GroupId, NodeId};
use tracing::debug;

use super::Core;
use crate::group::Group;
use crate::inspect::Counters;
use crate::voters::MemberInfo;
use crate::wire::{FRAME_MESSAGES_MAX, Pulse};

/// Pulses in which a node says that it no longer leads a group: some may be lost.
const RESIGNATION_PULSES: u64 = 3;
/// Silent peers that a node names at most. If there are more, all nodes name the same ones.
const SILENT_MAX: usize = 256;

/// Ticks for which a link still counts as lost after it has recovered. Otherwise a link that comes
/// and goes would move leaders each time.
const LINK_MEMORY_TICKS: u64 = 600;
/// A link that is lost now and was lost at a look within this many ticks was lost all the time.
const LINK_GAP_TICKS: u64 = 40;

/// The members of the federation.
#[derive(Debug, Default)]
pub(super) struct Members {
    /// By replica id.
    pub(super) all: BTreeMap<u64, MemberInfo>,
    /// The replica id of each node.
    pub(super) replicas: BTreeMap<NodeId, u64>,
}

/// Nodes that vote in a group in which this one votes, too. They hear each other in every heartbeat
/// interval.
#[derive(Debug)]
pub(super) struct Peers {
    pub(super) all: BTreeMap<u64, Peer>,
    /// Configurations have changed: `all` has to be found again.
    pub(super) outdated: bool,
    pub(super) lost_links: LostLinks,
}

impl Default for Peers {
    fn default() -> Self {
        Self {
            all: BTreeMap::new(),
            outdated: true,
            lost_links: LostLinks::default(),
        }
    }
}

/// Pairs of voters between which messages are lost, at least in one direction, or were lost lately.
#[derive(Debug, Default)]
pub(super) struct LostLinks(BTreeMap<u64, BTreeMap<u64, Loss>>);

/// One lost link, in ticks of this node.
#[derive(Debug, Clone, Copy)]
struct Loss {
    since: u64,
    last: u64,
    /// How often the link has recovered.
    recoveries: u32,
}

impl LostLinks {
    fn note(&mut self, pairs: impl Iterator<Item = (u64, u64)>, now: u64) {
        for (one, other) in pairs {
            for (from, to) in [(one, other), (other, one)] {
                let losses = self.0.entry(from).or_default();
                let loss = losses.entry(to).or_insert(Loss {
                    since: now,
                    last: now,
                    recoveries: 0,
                });
                if now - loss.last > LINK_GAP_TICKS {
                    loss.since = now;
                    loss.recoveries += 1;
                }
                loss.last = now;
            }
        }
        self.0.retain(|_, losses| {
            losses.retain(|_, loss| now - loss.last <= LINK_MEMORY_TICKS);
            !losses.is_empty()
        });
    }

    /// Voters with a link that is lost, or was lately.
    pub(super) fn ends(&self) -> impl Iterator<Item = u64> {
        self.0.keys().copied()
    }

    /// Those of `replicas` to which the link of `id` is lost at `now`, or was lately. A replica
    /// that lost most of its links at once was away, so these do not count as links that come and
    /// go.
    pub(super) fn recent(&self, id: u64, replicas: &BTreeSet<u64>, now: u64) -> BTreeSet<u64> {
        let losses = |id: u64| {
            let losses = self.0.get(&id).into_iter().flatten();
            losses.filter(|(other, _)| replicas.contains(other))
        };
        let was_away = |id: u64| {
            let once = losses(id).filter(|(_, loss)| loss.recoveries == 0);
            once.count() * 2 > replicas.len()
        };
        let counts =
            |(other, loss): &(&u64, &Loss)| loss.last == now || !was_away(id) && !was_away(**other);
        let others = losses(id).filter(counts);
        others.map(|(other, _)| *other).collect()
    }

    /// Those of `voters` to which the link of `id` is lost at `now`.
    pub(super) fn current(&self, id: u64, voters: &BTreeSet<u64>, now: u64) -> BTreeSet<u64> {
        let losses = self.0.get(&id).into_iter().flatten();
        let present = losses.filter(|(other, loss)| loss.last == now && voters.contains(other));
        present.map(|(other, _)| *other).collect()
    }

    /// Whether the link between two voters is lost and has been for at least `ticks`.
    pub(super) fn lasts(&self, one: u64, other: u64, now: u64, ticks: u64) -> bool {
        let loss = self.0.get(&one).and_then(|losses| losses.get(&other));
        loss.is_some_and(|loss| loss.last == now && now - loss.since >= ticks)
    }
}

/// What this node knows of one peer.
#[derive(Debug)]
pub(super) struct Peer {
    pub(super) heard_at: u64,
    /// The tick since which it has been heard without silence or a restart.
    steady_since: u64,
    /// The life in its last [`Pulse`]. Another one says that it has restarted.
    life: Option<u64>,
    pub(super) reluctant: bool,
    pub(super) silent: bool,
    /// Peers that it does not hear, as it says.
    unheard: BTreeSet<u64>,
}

impl Core {
    /// Finds the peers that have fallen silent, and wakes the groups that depend on them.
    pub(super) fn watch_peers(&mut self) {
        let (own, now) = (self.settings.replica, self.ticks);
        if std::mem::take(&mut self.peers.outdated) {
            let voters = self.groups.values().map(Group::voters);
            let shared: BTreeSet<u64> = voters.filter(|v| v.contains(&own)).flatten().collect();
            self.peers.all.retain(|id, _| shared.contains(id));
            for id in shared.into_iter().filter(|id| *id != own) {
                self.peers.all.entry(id).or_insert(Peer {
                    heard_at: now,
                    steady_since: now,
                    life: None,
                    reluctant: false,
                    silent: false,
                    unheard: BTreeSet::new(),
                });
            }
        }
        let (limit, stretch) = (self.settings.election_ticks as u64, self.stretch());
        let mut fell_silent = Vec::new();
        for (id, peer) in &mut self.peers.all {
            let silence = now.saturating_sub(peer.heard_at) / stretch;
            if !peer.silent && silence >= limit {
                peer.silent = true;
                fell_silent.push((*id, silence as usize));
            }
        }
        for (id, silence) in fell_silent {
            debug!(replica = id, ticks = silence, "a peer is silent");
            for group in self.groups.values_mut() {
                if group.leader() == Some(id) {
                    group.startle(silence);
                } else if group.is_leader() && group.voters().contains(&id) {
                    group.awaken(0);
                }
            }
        }
    }

    /// A member has sent something, which shows that its node is up.
    pub(super) fn hear(&mut self, sender: u64, pulse: Option<Pulse>) {
        let (now, limit) = (self.ticks, self.settings.election_ticks);
        let Some(peer) = self.peers.all.get_mut(&sender) else {
            if let Some(pulse) = pulse {
                self.help(sender, &pulse.leaderless);
            }
            return;
        };
        peer.heard_at = now;
        let is_back = std::mem::take(&mut peer.silent);
        if is_back {
            peer.steady_since = now;
        }
        let Some(pulse) = pulse else {
            if is_back {
                self.calm(sender);
            }
            return;
        };
        let known = peer.life.replace(pulse.life);
        peer.reluctant = pulse.reluctant;
        peer.unheard = pulse.unheard.iter().copied().take(SILENT_MAX).collect();
        if known.is_some_and(|known| known != pulse.life) {
            peer.steady_since = now;
            // It has restarted, so it leads nothing.
            for group in self.groups.values_mut() {
                if group.leader() == Some(sender) {
                    group.awaken(limit);
                }
            }
        } else if is_back {
            self.calm(sender);
        }
        self.help(sender, &pulse.leaderless);
    }

    /// Whether a peer has been heard for at least `ticks`, without silence or a restart.
    pub(super) fn is_steady(&self, id: u64, ticks: u64) -> bool {
        let peer = self.peers.all.get(&id);
        peer.is_some_and(|peer| !peer.silent && self.ticks - peer.steady_since >= ticks)
    }

    /// Peers that are silent.
    fn unheard(&self) -> impl Iterator<Item = u64> {
        let silent = self.peers.all.iter().filter(|(_, peer)| peer.silent);
        silent.map(|(id, _)| *id).take(SILENT_MAX)
    }

    /// Notes the lost links: those of this node, and those that its peers report.
    pub(super) fn note_lost_links(&mut self) {
        let own = self.settings.replica;
        let seen = self.unheard().map(|other| (own, other));
        let heard = self.peers.all.iter().filter(|(_, peer)| !peer.silent);
        let reported = heard.flat_map(|(id, peer)| peer.unheard.iter().map(|other| (*id, *other)));
        let pairs: Vec<(u64, u64)> = seen.chain(reported).collect();
        self.peers.lost_links.note(pairs.into_iter(), self.ticks);
    }

    /// A silent peer is heard again: the groups that it leads may sleep on.
    fn calm(&mut self, sender: u64) {
        for group in self.groups.values_mut() {
            if group.leader() == Some(sender) {
                group.calm();
            }
        }
    }

    /// A member looks for the leaders of these groups, or has just stopped leading them.
    fn help(&mut self, sender: u64, leaderless: &[GroupId]) {
        let limit = self.settings.election_ticks;
        for id in leaderless.iter().take(FRAME_MESSAGES_MAX) {
            let Some(group) = self.groups.get_mut(id) else {
                continue;
            };
            if group.is_leader() && group.others().contains(&sender) {
                self.guard(*id, |group, _| group.ping());
                self.outbox.wanted_heartbeats.insert((sender, *id));
            } else if group.leader() == Some(sender) {
                group.forsake(limit);
            }
        }
    }

    /// Puts groups to sleep in which nothing happens.
    pub(super) fn put_to_sleep(&mut self) {
        let (members, peers) = (&self.members.all, &self.peers.all);
        let is_away = |id| !members.get(&id).is_some_and(|member| member.alive);
        let is_silent = |id| peers.get(&id).is_none_or(|peer| peer.silent);
        for group in self.groups.values_mut() {
            let Some(sleeps) = group.fall_silent(is_away, is_silent) else {
                continue;
            };
            Counters::add(&self.settings.counters.slept, 1);
            for (id, sleep) in sleeps {
                self.outbox.sleeps.entry(id).or_default().push(sleep);
            }
        }
    }

    /// What this node says of itself and its groups in every heartbeat interval.
    ///
    /// It asks for the leaders of groups that have none. With `learners_due` these include the
    /// groups that this node only learns from and whose leader has been silent for long. If every
    /// pulse did, each node would send messages to every other one while a group has no majority.
    pub(super) fn pulse(&self, learners_due: bool) -> Pulse {
        let learner_timeout = self.learner_timeout();
        let seeks = |group: &&Group| {
            let raft = &group.raw.raft;
            let soon = raft.promotable() || raft.election_elapsed <= learner_timeout;
            group.is_leaderless() && (learners_due || soon)
        };
        // A follower that sleeps would otherwise take this node for the leader permanently.
        let led = |group: &&Group| {
            let ago = |at| self.ticks.saturating_sub(at);
            let limit = RESIGNATION_PULSES * self.settings.heartbeat_ticks as u64;
            group.resigned_at_tick.is_some_and(|at| ago(at) <= limit)
        };
        let named = |group: &&Group| seeks(group) || led(group);
        let leaderless = self.groups.values().filter(named);
        let leaderless = leaderless.map(|group| group.id);
        // No replica may wait for a leader whose replica has failed.
        let failed = self.failed.keys().copied();
        Pulse {
            life: self.settings.nonce() as u64,
            leaderless: failed.chain(leaderless).take(FRAME_MESSAGES_MAX).collect(),
            reluctant: self.leadership.reluctant,
            unheard: self.unheard().collect(),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;
    use std::collections::BTreeSet;

    use krake_model::ids::GroupId;
    use tokio::sync::oneshot;

    use crate::replica::Replica;
    use crate::testing::{GROUP, Net, node};

    fn sleeps(net: &Net, id: u64) -> bool {
        net.replicas[&id].details().groups[0].asleep
    }

    #[test]
    fn a_read_that_was_lost_while_the_leader_was_silent_is_asked_again() {
        let mut net = Net::new(3);
        net.until("three vote", |net| net.voters().len() == 3);
        net.until("all sleep", |net| (1..=3).all(|id| sleeps(net, id)));
        let (leader, _) = net.leader().unwrap();
        let reader = leader % 3 + 1;
        net.work(reader, |replica| {
            // It does not begin an election at once.
            let group = replica.core.groups.get_mut(&GROUP).unwrap();
            group.raw.raft.set_randomized_election_timeout(11);
        });
        // It misses the pulse of the leader just long enough to wake.
        for _ in 0..6 {
            net.work(reader, Replica::tick);
        }
        assert!(!sleeps(&net, reader));
        assert_eq!(net.group(reader).unwrap().leader(), Some(leader));
        let (reply, answer) = oneshot::channel();
        net.work(reader, |replica| replica.read(GROUP, reply));
        net.flying.clear();
        let answer = RefCell::new((answer, false));
        net.until("the read is answered", |_| {
            let (answer, answered) = &mut *answer.borrow_mut();
            *answered |= answer.try_recv().is_ok();
            *answered
        });
    }

    #[test]
    fn a_sleeping_replica_that_misses_an_election_drops_the_old_leader() {
        let mut net = Net::new(3);
        net.until("three vote", |net| net.voters().len() == 3);
        net.until("all sleep", |net| (1..=3).all(|id| sleeps(net, id)));
        let (last, _) = net.leader().unwrap();
        let (next, apart) = (last % 3 + 1, (last + 1) % 3 + 1);
        let cut = [(next, node(apart)), (apart, node(next))];
        net.work(last, |replica| {
            assert_eq!(replica.transfer(GROUP, next), Ok(true));
        });
        for _ in 0..30 {
            for id in 1..=3 {
                net.work(id, Replica::tick);
            }
            while {
                net.flying
                    .retain(|(from, to, _)| !cut.contains(&(*from, *to)));
                net.deliver()
            } {}
        }
        assert!(net.group(next).unwrap().is_leader());
        assert_eq!(net.group(apart).unwrap().leader(), None);
    }

    /// It has tried to win an election all the time, but with a pre-vote first (Ongaro 2014, §9.6).
    #[test]
    fn a_voter_that_returns_after_a_cut_deposes_no_leader() {
        let mut net = Net::new(3);
        net.until("three vote", |net| net.voters().len() == 3);
        net.pass(20);
        let led = |net: &Net| {
            let (leader, group) = net.leader().unwrap();
            (leader, group.raw.raft.term)
        };
        let before = led(&net);
        let apart = before.0 % 3 + 1;
        let others = (1..=3).filter(|id| *id != apart);
        net.cut = others.map(|id| [id.min(apart), id.max(apart)]).collect();
        net.pass(100);
        let leader = |net: &Net| net.group(apart).unwrap().leader();
        assert_eq!(leader(&net), None);
        net.cut.clear();
        net.until("it follows again", |net| leader(net).is_some());
        net.pass(20);
        assert_eq!((led(&net), leader(&net)), (before, Some(before.0)));
    }

    #[test]
    fn a_learner_that_hears_no_leader_knows_none() {
        let mut net = Net::new(4);
        net.until("three vote and one follows", |net| {
            net.voters().len() == 3 && (1..=4).all(|id| net.group(id).is_some())
        });
        let voters = net.voters();
        let follower = (1..=4).find(|id| !voters.contains(id)).unwrap();
        let leader = |net: &Net| net.group(follower).unwrap().leader();
        net.until("it knows the leader", |net| leader(net).is_some());
        for _ in 0..40 {
            net.work(follower, Replica::tick);
        }
        assert_eq!(leader(&net), None);
        // It asks for the leader, and gets an answer.
        net.until("it knows the leader again", |net| leader(net).is_some());
    }

    #[test]
    fn an_operator_sees_which_replicas_are_silent_and_which_group_failed() {
        let mut net = Net::new(3);
        let seen = |net: &Net| net.replicas[&1].details();
        net.until("three vote", |net| net.voters().len() == 3);
        net.until("all are heard", |net| seen(net).silent.is_empty());
        for _ in 0..12 {
            net.work(1, Replica::tick);
        }
        assert_eq!(seen(&net).silent, BTreeSet::from([2, 3]));
        net.until("they are heard again", |net| seen(net).silent.is_empty());

        assert!(seen(&net).failed.is_empty());
        net.work(1, |replica| replica.core.set_aside(&[GROUP]));
        let details = seen(&net);
        assert_eq!(details.failed, BTreeSet::from([GROUP]));
        assert!(details.groups.is_empty());
    }

    #[test]
    fn a_replica_that_has_not_answered_a_new_leader_does_not_seem_to_lack_everything() {
        let mut net = Net::new(3);
        net.until("three vote", |net| net.voters().len() == 3);
        net.pass(20);
        let (last, _) = net.leader().unwrap();
        let (next, away) = (last % 3 + 1, (last + 1) % 3 + 1);
        net.cut = BTreeSet::from([last, next].map(|id| [id.min(away), id.max(away)]));
        net.work(last, |replica| {
            assert_eq!(replica.transfer(GROUP, next), Ok(true));
        });
        net.until("how far the last leader is is known", |net| {
            let peers = &net.group(next).unwrap().detail().peers;
            peers.iter().map(|peer| peer.replica).eq([last])
        });
    }

    #[test]
    fn a_group_whose_replica_panics_stops_no_other_one() {
        let mut net = Net::new(1);
        let other = GroupId::of_shard(0);
        net.work(1, |replica| replica.bootstrap(vec![other]).unwrap());
        net.work(1, |replica| {
            let done: Option<()> = replica
                .core
                .guard(GROUP, |_, _| panic!("as the library might"));
            assert_eq!(done, None);
        });
        assert_eq!(net.replicas[&1].details().failed, BTreeSet::from([GROUP]));
        let revision = |net: &Net| {
            let group = &net.replicas[&1].core.groups[&other];
            let machine = group.machine.read();
            machine.last_stamp
        };
        let before = revision(&net);
        let (reply, mut answer) = oneshot::channel();
        net.work(1, |replica| {
            let put = crate::Operation::Put {
                key: "a".to_owned(),
                value: bytes::Bytes::new(),
                expect: crate::Expect::Any,
            };
            let origin = crate::proposal::Origin {
                replica: 1,
                submitted: false,
                since: before,
            };
            let command = crate::Command::new(vec![put]);
            let proposal = crate::proposal::Proposal {
                group: other,
                command,
                origin,
                reply,
            };
            replica.propose(proposal, krake_model::Timestamp::from_millis(1));
        });
        assert!(answer.try_recv().is_ok());
        assert!(revision(&net) > before);
    }
}
