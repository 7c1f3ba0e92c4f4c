//! Election times that grow while the node is starved of processor time.
//!
//! A node that stands still again and again probably shares that fate with its leaders, and an
//! election would only add work. A single pause, such as that of a migrating machine, says nothing.

/// Ticks in which the memory of a pause shrinks by one tick.
const FADE: u64 = 20;
/// The most ticks of a pause that count, so that each is forgotten after 30 s.
const PAUSE_MAX: u64 = 15;
/// An election timeout outlasts this many pauses, because sender and receiver both have them.
const OUTLASTED: u64 = 4;
/// The largest factor. It makes 4.8 s of 0.6 s, which a lease of 15 s survives.
const STRETCH_MAX: u64 = 8;

/// The two longest recent pauses of this node, the longer one first, in ticks times [`FADE`].
#[derive(Debug, Default)]
pub(crate) struct Pauses([u64; 2]);

impl Pauses {
    /// Notes that this number of ticks was missed in a row.
    pub(crate) fn note(&mut self, missed: u64) {
        let ([longest, second], new) = (self.0, missed.min(PAUSE_MAX) * FADE);
        self.0 = [longest.max(new), second.max(longest.min(new))];
    }

    /// Lets one tick pass.
    pub(super) fn fade(&mut self) {
        self.0 = self.0.map(|pause| pause.saturating_sub(1));
    }

    /// The factor by which election timeouts are longer now.
    pub(super) fn stretch(&self, election_ticks: usize) -> u64 {
        (1 + OUTLASTED * self.0[1] / (FADE * election_ticks as u64)).min(STRETCH_MAX)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use crate::replica::Replica;
    use crate::testing::{GROUP, Net};

    /// Three voters. Each has had these pauses, and has run for `since` ticks after them.
    fn after(pauses: &[u64], since: usize) -> (Net, u64) {
        let mut net = Net::new(3);
        net.until("three vote", |net| net.voters().len() == 3);
        net.pass(20);
        for (id, missed) in (1..=3).flat_map(|id| pauses.iter().map(move |one| (id, *one))) {
            net.work(id, |replica| replica.core.pauses.note(missed));
        }
        net.pass(since);
        let (leader, _) = net.leader().unwrap();
        (net, leader)
    }

    /// The ticks from the death of the leader until another replica leads.
    fn failover(pauses: &[u64], since: usize) -> usize {
        let (mut net, leader) = after(pauses, since);
        let others = BTreeSet::from_iter((1..=3).filter(|id| *id != leader));
        let links = others.iter().map(|id| [leader.min(*id), leader.max(*id)]);
        net.cut = links.collect();
        let is_led = |_: &usize| {
            net.pass(1);
            others.iter().any(|id| net.group(*id).unwrap().is_leader())
        };
        (1..200).find(is_led).unwrap()
    }

    #[test]
    fn only_recent_and_repeated_long_pauses_delay_an_election() {
        let usual = failover(&[], 0);
        assert!(usual <= 12, "{usual}");
        assert_eq!(failover(&[600], 0), usual);
        assert_eq!(failover(&[1; 50], 0), usual);
        assert!(failover(&[600, 600], 300) <= 12);
        let starved = failover(&[600, 600], 0);
        assert!((40..=96).contains(&starved), "{starved}");
    }

    #[test]
    fn starved_nodes_keep_a_leader_when_each_stands_still_for_seconds() {
        for is_awake in [false, true] {
            let (mut net, leader) = after(&[], 0);
            let term = net.group(leader).unwrap().raw.raft.term;
            for turn in 0..12 {
                for id in 1..=3 {
                    net.work(id, |replica| replica.core.pauses.note(20));
                    net.work(id, |replica| replica.core.pauses.note(20));
                }
                if is_awake {
                    net.work(leader, |replica| {
                        replica.core.groups.get_mut(&GROUP).unwrap().ping();
                    });
                }
                // One node runs for three seconds, and hears nothing.
                (0..30).for_each(|_| drop(net.work(turn % 3 + 1, Replica::tick)));
                net.pass(4);
            }
            let (now, group) = net.leader().unwrap();
            assert_eq!((now, group.raw.raft.term), (leader, term));
        }
    }
}
