//! The state that the handle and the tasks of the network share.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use krake_model::ids::{FederationId, NodeId};
use krake_model::report::SignedReport;
use libp2p::PeerId;
use parking_lot::{Mutex, RwLock};
use tokio::sync::{Semaphore, watch};
use tracing::debug;

use super::round_trips::RoundTrips;
use crate::behaviour::MemberSet;
use crate::types::{Peer, Traffic, node_id, peer_id};
use crate::verdict::Opinions;
use crate::view::{self, View};

/// The largest number of requests that are answered at a time. Further requests wait in their
/// streams.
const CALLS_AT_ONCE: usize = 512;
/// How long a peer that is not a member may stay connected: long enough to join.
pub(super) const OUTSIDER_TIME: Duration = Duration::from_secs(30);
/// How long a connection is kept after a request to join, although the peer is a member by now. The
/// answer may still be on its way.
const JOIN_ANSWER_TIME: Duration = Duration::from_secs(1);

pub(super) struct Shared {
    pub(super) own: NodeId,
    pub(super) federation: FederationId,
    pub(super) members: MemberSet,
    pub(super) peers: RwLock<Vec<Peer>>,
    pub(super) view: watch::Sender<View>,
    pub(super) heard: RwLock<BTreeMap<NodeId, Heard>>,
    pub(super) rtts: RwLock<BTreeMap<NodeId, RoundTrips>>,
    pub(super) connected: watch::Sender<BTreeSet<NodeId>>,
    /// Those of them that are connected only through a relay.
    pub(super) relayed: RwLock<BTreeSet<NodeId>>,
    /// The peers that asked to join within [`OUTSIDER_TIME`], and the time of the last request.
    joining: Mutex<BTreeMap<PeerId, Instant>>,
    pub(super) calls: Arc<Semaphore>,
    pub(super) traffic: Traffic,
}

/// When a member was heard last.
#[derive(Debug, Clone, Copy)]
pub(super) struct Heard {
    pub(super) last: Instant,
    /// The same, counting only connections of the swarm.
    pub(super) over_swarm: Instant,
    /// The member was heard, or was already a member when this node started.
    pub(super) has_met: bool,
    /// The member was heard since this node started.
    pub(super) is_known: bool,
}

impl Heard {
    pub(super) fn now() -> Self {
        let now = Instant::now();
        Self {
            last: now,
            over_swarm: now,
            has_met: true,
            is_known: true,
        }
    }
}

impl Shared {
    pub(super) fn new(own: NodeId, federation: FederationId, members: MemberSet) -> Self {
        Self {
            own,
            federation,
            members,
            peers: RwLock::default(),
            view: watch::channel(View::new()).0,
            heard: RwLock::default(),
            rtts: RwLock::default(),
            connected: watch::channel(BTreeSet::new()).0,
            relayed: RwLock::default(),
            joining: Mutex::default(),
            calls: Arc::new(Semaphore::new(CALLS_AT_ONCE)),
            traffic: Traffic::default(),
        }
    }

    /// The node id of a peer, if it is a member.
    pub(super) fn member(&self, peer: &PeerId) -> Option<NodeId> {
        node_id(peer).filter(|_| self.is_member(peer))
    }

    pub(super) fn heard(&self, node: NodeId) {
        if let Some(heard) = self.heard.write().get_mut(&node) {
            *heard = Heard::now();
        }
    }

    /// Records a sign of life over a direct connection. It does not show that the swarm's
    /// connection works.
    pub(super) fn heard_directly(&self, node: NodeId) {
        if let Some(heard) = self.heard.write().get_mut(&node) {
            heard.last = Instant::now();
            heard.has_met = true;
            heard.is_known = true;
        }
    }

    pub(super) fn count_direct(&self) {
        self.traffic
            .direct_connections
            .fetch_add(1, Ordering::Relaxed);
    }

    /// Records that a ping was answered after `rtt`.
    pub(super) fn measured(&self, node: NodeId, rtt: Duration) {
        self.heard(node);
        self.rtts.write().entry(node).or_default().note(rtt);
    }

    pub(super) fn asks_to_join(&self, peer: PeerId) {
        let mut joining = self.joining.lock();
        joining.retain(|_, at| at.elapsed() < OUTSIDER_TIME);
        joining.insert(peer, Instant::now());
    }

    pub(super) fn is_joining(&self, peer: &PeerId) -> bool {
        let joining = self.joining.lock();
        joining
            .get(peer)
            .is_some_and(|at| at.elapsed() < JOIN_ANSWER_TIME)
    }

    pub(super) fn is_member(&self, peer: &PeerId) -> bool {
        self.members.read().contains(peer)
    }

    /// Adds a valid report of a member to the view. Returns whether it was new.
    pub(super) fn take_report(&self, signed: SignedReport) -> bool {
        let report = match signed.open(&self.federation) {
            Ok(report) => report,
            Err(error) => {
                debug!(%error, "a report was refused");
                return false;
            }
        };
        let node = report.node;
        if node != self.own && !peer_id(node).is_some_and(|peer| self.is_member(&peer)) {
            return false;
        }
        let now = Instant::now();
        let taken = self
            .view
            .send_if_modified(|view| view::insert(view, signed, report, now));
        if taken {
            self.heard(node);
        }
        taken
    }

    /// How long each other member has been silent.
    pub(super) fn silence(&self, now: Instant) -> BTreeMap<NodeId, Duration> {
        let heard = self.heard.read();
        heard
            .iter()
            .filter(|(node, _)| **node != self.own)
            .map(|(node, heard)| (*node, now.saturating_duration_since(heard.last)))
            .collect()
    }

    pub(super) fn opinions(&self, now: Instant) -> Opinions {
        let heard = self.heard.read();
        let met = heard.iter().filter(|(_, heard)| heard.has_met);
        let members: Vec<NodeId> = met.map(|(id, _)| *id).collect();
        drop(heard);
        let view = self.view.borrow();
        Opinions {
            own: Some(self.own),
            members: members.into_iter().chain([self.own]).collect(),
            silence: self.silence(now),
            reported: view
                .iter()
                .filter(|(node, _)| **node != self.own)
                .map(|(node, seen)| (*node, seen.report.unreachable.keys().copied().collect()))
                .collect(),
        }
    }
}
