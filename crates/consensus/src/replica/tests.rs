//! Replicas that work round by round, alone or in a network.

mod compaction;
mod limits;
mod purge;
mod recovery;
mod rounds;
mod snapshots;

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use krake_model::ids::{GroupId, NodeId};
use krake_model::revision::Revision;
use krake_model::time::Timestamp;
use tokio::sync::oneshot::{self, Receiver};

use super::{Effects, Replica};
use crate::command::{Command, Expect, Operation};
use crate::group::Group;
use crate::machine::Batch;
use crate::proposal::{Origin, Outcome, Proposal};
use crate::testing::{GROUP, Net};
use crate::wire::Frame;

struct Alone;

impl Effects for Alone {
    fn send(&mut self, _: NodeId, _: &Frame) -> bool {
        false
    }

    fn applied(&mut self, _: &BTreeMap<GroupId, Group>, _: VecDeque<Batch>) {}
}

/// Proposes a command for the node of replica `asker`.
fn put(replica: &mut Replica, group: GroupId, key: String, asker: u64) -> Receiver<Outcome> {
    put_bytes(replica, group, key, asker, 1000)
}

fn put_bytes(
    replica: &mut Replica,
    group: GroupId,
    key: String,
    asker: u64,
    bytes: usize,
) -> Receiver<Outcome> {
    let (reply, answer) = oneshot::channel();
    let put = Operation::Put {
        key,
        value: Bytes::from(vec![7; bytes]),
        expect: Expect::Any,
    };
    let origin = Origin {
        replica: asker,
        submitted: false,
        since: Revision::NONE,
    };
    let command = Command::new(vec![put]);
    let proposal = Proposal {
        group,
        command,
        origin,
        reply,
    };
    replica.propose(proposal, Timestamp::from_millis(1));
    answer
}

/// Three voters with the same log. Replica 1 leads.
fn three() -> Net {
    let mut net = Net::new(3);
    net.until("all three vote", |net| net.voters().len() == 3);
    net.until("all know all", |net| {
        let committed = |id| net.group(id).map(|group| group.raw.raft.raft_log.committed);
        let untold = net.replicas.values().any(Replica::has_deferred);
        !untold && net.flying.is_empty() && (2..=3).all(|id| committed(id) == committed(1))
    });
    assert!(net.group(1).unwrap().is_leader());
    net
}

/// Replica 1 commits an entry for the node of replica `asker`: two frames have it, and two
/// acknowledge it.
fn write_committed(net: &mut Net, key: &str, asker: u64) {
    net.work(1, |replica| {
        drop(put(replica, GROUP, key.to_owned(), asker))
    });
    net.work(1, Replica::end_deferral);
    for _ in 0..4 {
        assert!(net.deliver());
    }
}
