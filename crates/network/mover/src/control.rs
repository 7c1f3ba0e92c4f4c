//! What a driver and its movers tell each other.
//!
//! The driver connects to [`CONTROL_PORT`] on the pod's loopback address. It writes an [`Order`] as
//! one line of JSON, and reads a [`Status`] as one line, any number of times. A mover follows its
//! last order, and does nothing before the first one.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;

use krake_model::Timestamp;
use krake_model::transfer::{Alarm, Left, Problem, Progress, Refresh};
use serde::{Deserialize, Serialize};

/// Where a mover takes orders.
pub const CONTROL_PORT: u16 = 17_470;
/// Where a receiver takes the data, and a sender the calls of the first sender.
pub const DATA_PORT: u16 = 17_471;
/// Where the sidecar takes requests to pause its pod.
pub const PAUSE_PORT: u16 = 17_472;
/// The directory below which a mover has each volume, under the name of its claim.
pub const VOLUMES: &str = "/volumes";
/// The directory for a mover's caches and spool. It may be empty after a restart.
pub const SCRATCH: &str = "/scratch";

/// What the sidecar knows of the token with which senders pause its pod.
pub fn token_digest(token: &str) -> String {
    blake3::hash(token.as_bytes()).to_string()
}

/// What a mover has to do.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Order {
    /// The movers of a transfer derive their keys from it. It changes with the sending site.
    pub secret: [u8; 32],
    /// The present task.
    pub task: Task,
    /// Set for a standby. The receiver then never damages its last capture, whatever the task.
    pub refresh: Option<Refresh>,
    /// The operator's limit for this mover.
    pub bytes_per_second: Option<u64>,
    /// For a sender: where it reaches its receiver.
    pub receiver: Option<SocketAddr>,
    /// For the first sender, which leads the captures: all other senders. `None` for these, and
    /// while one of them has no address.
    pub followers: Option<Vec<SocketAddr>>,
    /// For the first sender: the sidecars of the running pods that may write the volumes.
    pub sidecars: Vec<SocketAddr>,
    /// For the first sender: the token that these sidecars take.
    pub pause_token: Option<String>,
    /// For a receiver: the newest capture that the driver has seen complete. A volume that has lost
    /// its records to [`Task::Final`] or [`Task::Promote`] is at least that new. For a sender: the
    /// standby's capture, in case the receiver does not answer.
    pub captured_at: Option<Timestamp>,
    /// For the sender of a standby: when the containers that may write the volumes have started.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub starts: Option<BTreeSet<Timestamp>>,
    /// For a sender: when a transfer brought the volumes here, and so created all of their files.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub arrived_at: Option<Timestamp>,
    /// For a sender: the volumes that are the standby until its first capture, if a pod has
    /// restarted since it arrived.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub succeeds: Option<Left>,
    /// For a sender: the alarm that the owner has stored.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub alarm: Option<Alarm>,
    /// For a sender whose volume is the clone of a snapshot: that has every write before this time.
    /// It captures the clone once.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub snapshot: Option<Timestamp>,
    /// For the sender of a precopy: no pod can be paused, so only the last pass is a capture.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub skips_captures: bool,
    /// For the sender of a standby: whether the data may replace the capture. `None`: the driver
    /// does not judge that.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub proof: Option<Proof>,
    /// The user of the application. A mover becomes it if the storage refuses root.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub user: Option<User>,
}

/// What the containers that write the volumes show about the data.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Proof {
    /// Nothing speaks against it, as far as Kubernetes has reported.
    Given,
    /// The sender refreshes and looks for emptied volumes, but commits nothing. The task is
    /// [`Task::Wait`].
    Pending,
}

impl Order {
    /// Whether no capture may be committed.
    pub fn is_held(&self) -> bool {
        self.proof == Some(Proof::Pending)
    }

    /// Whether another sender leads the one that gets it.
    pub(crate) const fn is_for_follower(&self) -> bool {
        self.refresh.is_some() && self.followers.is_none() && self.snapshot.is_none()
    }
}

/// The user of a pod.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct User {
    /// Its number.
    pub id: u32,
    /// Its groups, beginning with the primary one.
    pub groups: Vec<u32>,
}

/// The task of a mover.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Task {
    /// A sender begins no pass and no pause. A receiver takes what comes.
    #[default]
    Wait,
    /// Capture the volumes at the intervals of [`Order::refresh`].
    Refresh,
    /// Repeat passes while the application runs.
    Precopy,
    /// Nothing writes the volumes since the stop with this number. Copy the rest, verify it, and
    /// leave nothing in the volumes but the application's files.
    Final(u32),
    /// For a receiver: take nothing more, bring the volumes to the capture of this instant, and
    /// leave nothing in them but the application's files.
    Promote(Timestamp),
}

/// For a receiver: take nothing more, and touch nothing. Once this is done at all receivers, their
/// [`common_capture`] no longer changes.
pub const FENCE: Task = Task::Promote(Timestamp::from_millis(0));

/// The state of a mover.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Status {
    /// Whether the task of the order that this answers is done. [`Task::Precopy`] is done while the
    /// other mover is connected, all can be read and written, and more passes would gain little.
    pub is_done: bool,
    /// The numbers of a sender. A receiver only counts the bytes that it has compared.
    pub progress: Progress,
    /// What a receiver has of each volume, by the name of its claim.
    pub captures: BTreeMap<String, Captures>,
    /// What holds the task up.
    pub problem: Option<Problem>,
    /// From a sender: the volumes that look emptied.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub alarm: Option<Alarm>,
    /// Whether it would notice that. A node uses no mover that would not.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub guards: bool,
    /// The [`Order::snapshot`] that it follows.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub snapshot: Option<Timestamp>,
}

/// The instants to which a receiver can bring a volume.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Captures {
    /// The last capture that all volumes had completely. This volume cannot go back before it.
    pub committed: Option<Timestamp>,
    /// A newer one that is complete in this volume, and maybe not in the others.
    pub prepared: Option<Timestamp>,
}

/// The newest instant to which the receivers of all parts can bring their volumes. A volume without
/// any capture is newer than that instant, and [`Task::Promote`] leaves it empty.
pub fn common_capture(receivers: &[Status]) -> Option<Timestamp> {
    let mut all = receivers.iter().flat_map(|status| status.captures.values());
    let newest = all.clone().filter_map(|one| one.committed).max();
    let has_it =
        |one: &Captures| one.committed.is_none() || [one.committed, one.prepared].contains(&newest);
    newest.filter(|_| all.all(has_it))
}
