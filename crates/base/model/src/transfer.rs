//! Transfers: the copying of an application's volumes to another site, for a move or a standby.
//!
//! The owner stores each [`Transfer`] in the assignment. Both sites act on its [`Stage`], and
//! answer with a [`TransferReport`]. All of it is JSON.

use std::collections::{BTreeMap, BTreeSet};

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::decision::Target;
use crate::legacy::{self, Marker};
use crate::several::Variant;
use crate::volume::Keeping;
use crate::{Epoch, Timestamp};

/// Whether Krake copies the volumes of an application without a command of its user.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum DataMigration {
    /// A drain, a broken constraint and the way home take the volumes along.
    Copy,
    /// The volumes never move, not even when their site leaves the federation.
    Never,
}

/// A copy of the volumes at a second site: `spec.standby`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", deny_unknown_fields, default)]
pub struct StandbySpec {
    /// Time between two refreshes. Default: `5m`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub every: Option<String>,
    /// How old the standby may be. The status warns earlier, and the application never starts from
    /// an older one by itself. Default: three times `every`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_loss: Option<String>,
    /// How long a refresh may pause the pods that write the volumes. A refresh that needs longer
    /// fails. Default: `5s`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub max_pause: Option<String>,
    /// How long the site must be silent before the application starts from the standby by itself.
    /// This needs `failover.mode: exclusive`. Without this field, the application waits for its
    /// site or for `krakectl move --use-standby`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub failover_after: Option<String>,
}

/// The copying of an application's volumes to one backend.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Transfer {
    /// Identifies it, and the volumes at `to`: 16 hexadecimal digits.
    pub id: String,
    /// The backend with the data. For a standby, it changes when the application moves.
    pub from: Target,
    /// The backend that receives the data.
    pub to: Target,
    /// How far it is.
    pub stage: Stage,
    /// Why the application is to start at `to`. `None`: it is not.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub motive: Option<Motive>,
    /// How often the application was stopped for it. A last pass counts only for its own stop.
    #[serde(default)]
    pub stops: u32,
    /// The volumes by the names of their claims. Empty until `from` has reported them.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub volumes: BTreeMap<String, Shape>,
    /// Set if `to` holds the standby, also while the application moves there.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub refresh: Option<Refresh>,
    /// How the manifests at `to` would differ from those in the Application.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub variant: Option<Variant>,
    /// Set while the stop waits for Jobs and hooks. No new run starts, and the move fails at this
    /// time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub holds_until: Option<Timestamp>,
    /// Set while the standby may have the only data.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub alarm: Option<Alarm>,
    /// The standby until this one has a capture: the old volumes of a move, or another transfer.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub succeeds: Option<Left>,
    /// Set if it copies nothing, because the application returns to these volumes at `to`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kept: Option<Left>,
    /// Whether no mover mounts the volumes at `from` while the application runs.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_cold: bool,
    /// When its user asked for a start from this standby. The application runs on until `to` has
    /// confirmed that it takes no more captures.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub frozen_since: Option<Timestamp>,
}

/// Says that volumes may have lost or damaged the data which their standby has.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Alarm {
    /// The claims of these volumes.
    pub claims: BTreeSet<String>,
    /// The capture that has the data. A newer one ends an alarm about emptied volumes.
    pub captured_at: Timestamp,
    /// Whether the user has accepted the loss, so that a refresh may replace this capture.
    #[serde(default)]
    pub is_accepted: bool,
    /// Set if the cause is a [`Doubt`] and no emptied volume. The alarm then ends with that doubt.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub doubted_at: Option<Timestamp>,
    /// See [`Doubt::crashed`].
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub crashed: BTreeMap<String, String>,
}

impl Alarm {
    /// Whether the volumes look emptied.
    pub const fn is_emptied(&self) -> bool {
        self.doubted_at.is_none()
    }
}

/// Says that the containers which write the volumes have not proven that the data works. Such data
/// replaces no capture.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Doubt {
    /// The claims of these volumes.
    pub claims: BTreeSet<String>,
    /// When the container has started, ended or become unready.
    pub since: Timestamp,
    /// What speaks against the data.
    pub evidence: Evidence,
    /// The same as a sentence that names the container.
    pub message: String,
    /// What has crashed first under each claim, as `WORKLOAD/CONTAINER`, or as `WORKLOAD` for an
    /// init container. Only that can prove the data.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub crashed: BTreeMap<String, String>,
}

/// What speaks against the data in a volume, from the weakest to the strongest.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum Evidence {
    /// A container is new, or has just become unready.
    Started,
    /// A container has crashed, and may recover. Or a Job has written the data while the container
    /// was not ready. The doubt outlasts their pods.
    Crashed,
    /// It has not recovered.
    Failing,
}

/// The kept volumes that a verified last pass has left at the old site.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Left {
    /// When the application was stopped.
    pub at: Timestamp,
    /// The lowest epoch in their notes. Volumes of earlier copies have lower ones.
    pub epoch: Epoch,
    /// Their claims.
    pub claims: BTreeSet<String>,
    /// Whether they count as the standby.
    pub is_standby: bool,
}

impl Left {
    /// Whether a kept volume of the application at that site is one of them.
    pub fn has(&self, keeping: &Keeping) -> bool {
        keeping.epoch >= self.epoch && self.claims.contains(&keeping.claim)
    }
}

impl Transfer {
    /// The names of its parts, each of which has a mover at both sites.
    pub fn parts(&self) -> BTreeSet<&str> {
        self.volumes.values().map(|shape| &*shape.part).collect()
    }

    /// Whether its capture must stay as it is, because its user has asked to start from it.
    pub const fn is_frozen(&self) -> bool {
        self.frozen_since.is_some()
            || matches!(
                (self.stage, &self.motive),
                (Stage::Fencing, Some(Motive::Pin(_)))
            )
    }

    /// Whether it would replace a capture with data that is in doubt. A first capture replaces
    /// nothing, except the old volumes of a move. An application that stops for a move proves
    /// nothing more, so only a crash counts then.
    pub fn is_at_stake(&self, doubt: &Doubt) -> bool {
        let has_crashed = doubt.evidence > Evidence::Started;
        let runs = matches!(self.stage, Stage::Standby | Stage::Precopy | Stage::Fencing);
        (self.succeeds.as_ref()).is_none_or(|left| left.is_standby && has_crashed)
            && (runs || has_crashed)
    }

    /// Whether its user has accepted the data in spite of this doubt.
    pub fn accepts(&self, doubt: &Doubt) -> bool {
        let mut alarm = self.alarm.iter();
        alarm
            .any(|one| one.is_accepted && (one.is_emptied() || doubt.claims.is_subset(&one.claims)))
    }

    /// The name under which gateways know the receiver of a part. No Service has such a name.
    pub fn door(id: &str, part: &str) -> String {
        format!("_{id}.{part}")
    }
}

/// The stages of a transfer. A move has `Precopy`, `Stopping`, `Final` and `Committed`. A start
/// from the standby has `Fencing`, `Promoting` and `Committed`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum Stage {
    /// The application runs, and the volumes are refreshed at intervals.
    Standby,
    /// The application runs, and passes follow each other.
    Precopy,
    /// The old copy is being removed. The movers wait.
    Stopping,
    /// The old copy is gone. The last pass copies the rest, and verifies it.
    Final,
    /// The old copy may still run at a lost site. Refreshes go on if they can, unless the user
    /// has asked for the start.
    Fencing,
    /// The receivers bring the volumes to their newest capture, and take nothing more.
    Promoting,
    /// The volumes at `to` are complete. That site ends its movers, and keeps the volumes.
    Committed,
}

/// Why an application goes where its volumes are copied to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Motive {
    /// Its user has asked for it, in the pin with this `requestedAt`.
    Pin(String),
    /// Its policy calls for it.
    Policy,
    /// It did not become ready after a move, and goes back.
    Return,
}

/// What the receiving site has to know of a volume.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct Shape {
    /// Identifies the volume at the sending site. A new claim of the same name has another id.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub id: String,
    /// The object among the manifests that its claim comes from, as `Kind/name`.
    pub source: String,
    /// The storage that its claim requests, in bytes.
    pub bytes: u64,
    /// Volumes that one pod mounts are in the same part. It has the name of its first claim.
    pub part: String,
}

/// How a standby is refreshed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Refresh {
    /// Time between two captures.
    pub every_millis: u64,
    /// The longest pause of the pods.
    pub max_pause_millis: u64,
}

/// What one of its two sites says about a transfer.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub struct TransferReport {
    /// The transfer.
    pub id: String,
    /// From the sending site: the volumes that the application has now. Empty if they are unknown.
    pub volumes: BTreeMap<String, Shape>,
    /// The numbers of all parts together. The status shows those of the sending site.
    pub progress: Progress,
    /// Whether the site has done what the stage asks. In `Precopy`, all checks have passed, and
    /// more passes would not shorten the last one. In `Final` and `Promoting`, the volumes are
    /// complete and on disk. In `Committed`, they are kept. A frozen standby takes no more
    /// captures.
    pub is_done: bool,
    /// From the receiving site: the instant that the volumes show, or can be brought to.
    pub captured_at: Option<Timestamp>,
    /// What holds the transfer up.
    pub problem: Option<Problem>,
    /// From the sending site: the volumes that look emptied.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub alarm: Option<Alarm>,
    /// From the sending site: why its data has not proven itself. It is unknown without `volumes`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub doubt: Option<Doubt>,
    /// From the sending site: the least time between two snapshots, if its storage limits them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub spacing_millis: Option<u64>,
    /// From the sending site: why its refreshes pause the pods, although it has snapshots.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub fallback: Option<String>,
}

/// What holds a transfer up.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Problem {
    /// What failed, and what to do.
    pub message: String,
    /// Whether waiting cannot help, as with a missing storage class or an unreadable file.
    pub is_permanent: bool,
}

/// The numbers of a transfer.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase", default)]
pub struct Progress {
    /// The passes that have ended.
    pub passes: u32,
    /// The size of all files.
    pub total_bytes: u64,
    /// How much of that the present pass has sent, or found unchanged.
    pub done_bytes: u64,
    /// The bytes that have crossed the network, in all passes.
    pub sent_bytes: u64,
    /// How fast `done_bytes` has grown lately.
    pub bytes_per_second: u64,
    /// How long the last pass would take, once that is known. The application is down for this
    /// time, and for its own restart.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub last_pass_millis: Option<u64>,
    /// How long the last pause for a standby took.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_pause_millis: Option<u64>,
}

impl Progress {
    /// The seconds until the present pass ends.
    pub const fn seconds_left(&self) -> Option<u64> {
        (self.total_bytes.saturating_sub(self.done_bytes)).checked_div(self.bytes_per_second)
    }
}

/// The last transfer with which an application has changed its site.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Copied {
    /// Where the data was.
    pub from: Target,
    /// Where it went.
    pub to: Target,
    /// The instant of the standby, if the application has started from that.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub captured_at: Option<Timestamp>,
    /// The Jobs and revisions that came after that instant.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub later: Vec<String>,
    /// The old volumes, after a move.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub left: Option<Left>,
}

/// A move with data that was given up.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Setback {
    /// Where the application was to go.
    pub to: Target,
    /// The generation of its spec.
    pub generation: i64,
    /// Why it was given up.
    pub message: String,
    /// Whether the application was down for it. This generation then does not try that site again.
    pub was_stopped: bool,
    /// Whether its user or its policy no longer asked for it. A stored record may lack this.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_cancelled: bool,
}

impl Setback {
    /// Whether the move has failed, and was not just cancelled.
    pub fn is_failure(&self) -> bool {
        !self.is_cancelled && legacy::read(&self.message) != Some(Marker::Cancelled)
    }
}

/// A move with data, or a start from the standby, that is under way: `status.transfer`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct TransferStatus {
    /// The site with the data.
    pub from: String,
    /// The site that receives it.
    pub to: String,
    /// How far it is.
    pub stage: Stage,
    /// Its numbers.
    pub progress: Progress,
    /// What holds it up.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub message: Option<String>,
}

/// The standby of an application: `status.standby`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct StandbyStatus {
    /// The id of its transfer.
    pub id: String,
    /// The site that holds it.
    pub site: String,
    /// It has every write before this time. Absent until the first refresh has ended.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub captured_at: Option<Timestamp>,
    /// How old it may be.
    pub max_loss_seconds: u64,
    /// The size of all files.
    pub bytes: u64,
    /// How long the last pause of the pods took. Absent if no refresh has needed one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_pause_millis: Option<u64>,
    /// The Jobs and revisions that came after `capturedAt`, with their times.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub later: BTreeMap<String, Timestamp>,
    /// Whether it consists of the kept volumes that the last move has left.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_kept: bool,
    /// The ids with which `krakectl confirm` ends the wait for proven data.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub holds: Vec<String>,
    /// Whether one of these waits follows a crash, or a Job that wrote while the pods were not
    /// ready.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_crashed: bool,
    /// Whether its data was captured without proof, and the pods have not stayed ready since. It
    /// may then have the same damage as their volumes.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_unproven: bool,
    /// How much the first capture of its successor has sent so far.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub successor_bytes: Option<u64>,
    /// Why it has no successor, although its site may not hold it any more.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub no_successor: Option<String>,
}
