//! The snapshot and the clone from which a standby is refreshed, and when a refresh begins and ends.

use std::time::{Duration, Instant};

use krake_model::keys::SNAPSHOTS;
use krake_model::{Timestamp, Viewed as _};
use krake_mover::control::{Order, Status};
use krake_workload::data::CLAIM;
use krake_workload::requests::amounts;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::claims::quantity;
use super::volumes::bytes_of;

pub(crate) const GROUP: &str = "snapshot.storage.k8s.io";
pub(crate) const SNAPSHOT: (&str, &str) = ("snapshot.storage.k8s.io/v1", "VolumeSnapshot");
pub(crate) const CLASS: (&str, &str) = (SNAPSHOT.0, "VolumeSnapshotClass");
/// How long a sender's problem lasts before it is reported. After twice that time, or the interval of
/// refreshes, the next snapshot is tried.
const TROUBLE_MIN: Duration = Duration::from_secs(10);

/// The CSI drivers whose snapshots are archives of a directory that is still being written.
const ARCHIVING: [&str; 2] = ["nfs.csi.k8s.io", "hostpath.csi.k8s.io"];

/// The CSI drivers of clouds that allow only six snapshots of a disk in an hour.
const LIMITED: [&str; 2] = ["pd.csi.storage.gke.io", "dobs.csi.digitalocean.com"];
const LIMITED_SPACING: Duration = Duration::from_secs(600);
/// After so many failed snapshots of a volume that has never had one, its standby uses pauses.
const FAILURES_MAX: u32 = 3;

/// The annotation [`SNAPSHOTS`] of a claim.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct Experience {
    pub(crate) class: String,
    /// Why its snapshots do not work. `None` once one has worked.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) failure: Option<String>,
}

/// Why the snapshots of a class do not show one instant, as the rest of a sentence about it.
pub(crate) fn why_torn(class: &Value) -> Option<String> {
    let driver = ARCHIVING.iter().find(|name| class["driver"] == **name)?;
    Some(format!(
        "is not used, because its driver {driver} archives a live directory file by file, so a copy of a database would be torn"
    ))
}

/// A VolumeSnapshotClass that the site can use.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Class {
    pub(crate) name: String,
    /// Its CSI driver.
    pub(crate) driver: String,
    /// The least time between two snapshots of a volume.
    pub(crate) spacing: Duration,
}

impl Class {
    /// Reads the object. The error says why it cannot be used.
    pub(crate) fn read(class: &Value) -> Result<Self, String> {
        if let Some(why) = why_torn(class) {
            return Err(why);
        }
        let own = Self {
            name: class.view().name().to_owned(),
            driver: class["driver"].as_str().unwrap_or_default().to_owned(),
            spacing: match LIMITED.iter().any(|name| class["driver"] == *name) {
                true => LIMITED_SPACING,
                false => Duration::ZERO,
            },
        };
        let why = "has `deletionPolicy: Retain`, so each refresh would leave a snapshot behind";
        (class["deletionPolicy"] == "Delete")
            .then_some(own)
            .ok_or_else(|| why.to_owned())
    }

    /// Whether its driver has provisioned a claim.
    pub(crate) fn serves(&self, claim: &Value) -> bool {
        let annotations = &claim["metadata"]["annotations"];
        ["volume", "volume.beta"].iter().any(|prefix| {
            annotations[format!("{prefix}.kubernetes.io/storage-provisioner")] == self.driver
        })
    }

    /// What is known of its snapshots of a claim.
    pub(crate) fn experience(&self, claim: &Value) -> Option<Experience> {
        super::noted(claim, SNAPSHOTS).filter(|one: &Experience| one.class == self.name)
    }

    pub(crate) fn snapshot(&self, name: &str, claim: &Value) -> Value {
        json!({"apiVersion": SNAPSHOT.0, "kind": SNAPSHOT.1, "metadata": {"name": name},
            "spec": {"volumeSnapshotClassName": self.name,
                "source": {"persistentVolumeClaimName": claim.view().name()}}})
    }
}

/// The claim for the clone of a snapshot. It has the snapshot's name.
pub(crate) fn clone_of(snapshot: &Value, claim: &Value) -> Value {
    let restored = json!({"storage": snapshot["status"]["restoreSize"]});
    let restored = amounts(Some(&restored)).get("storage").copied();
    let (name, bytes) = (
        snapshot.view().name(),
        bytes_of(claim).max(restored.unwrap_or(0)),
    );
    json!({"apiVersion": "v1", "kind": CLAIM, "metadata": {"name": name}, "spec": {
        "accessModes": claim["spec"]["accessModes"],
        "storageClassName": claim["spec"]["storageClassName"],
        "resources": {"requests": {"storage": quantity(bytes)}},
        "dataSource": {"apiGroup": GROUP, "kind": SNAPSHOT.1, "name": name}}})
}

/// Whether a claim of a transfer is a clone. Received claims have no source.
pub(crate) fn is_clone(claim: &Value) -> bool {
    claim["spec"]["dataSource"]["kind"] == SNAPSHOT.1
}

/// What the driver remembers of the refreshes of one standby. Without it, one is due at once.
#[derive(Debug, Clone, Default)]
pub(crate) struct Refreshes {
    /// The last result of a sender. Before there is one, its last answer.
    pub(crate) status: Option<Status>,
    /// When the last refresh ended, how long it took, and the order of its sender.
    ended: Option<(Instant, Duration, Order)>,
    troubled_since: Option<Instant>,
    /// The failed snapshots of a volume that has never had one.
    failures: u32,
}

fn interval(order: &Order) -> Duration {
    Duration::from_millis(order.refresh.map_or(0, |one| one.every_millis))
}

/// Whether an order would capture a snapshot from before the start that has proven the data. That
/// may have the damage which was repaired since.
pub(crate) fn is_unproven(snapshot: &Value, order: &Order) -> bool {
    let taken = snapshot.view().created();
    let is_accepted = order.alarm.as_ref().is_some_and(|one| one.is_accepted);
    let is_proven = order.proof.is_some() && !order.is_held() && !is_accepted;
    is_proven && taken < order.starts.iter().flatten().last().copied()
}

impl Refreshes {
    /// Whether the next snapshot is due. A restart of the application may have emptied its disk, and
    /// the user waits for the refresh after a confirmation or a hold.
    /// Two snapshots are at least `spacing` apart.
    pub(crate) fn is_due(&self, order: &Order, spacing: Duration, now: Instant) -> bool {
        let news = |order: &Order| {
            let start: Option<Timestamp> = order.starts.iter().flatten().last().copied();
            (
                start,
                order.alarm.as_ref().is_some_and(|one| one.is_accepted),
            )
        };
        self.ended.as_ref().is_none_or(|(at, took, before)| {
            let (every, (old, new)) = (interval(order), (news(before), news(order)));
            let rest = every.saturating_sub(*took).max(every / 4);
            let is_wanted = now - *at >= rest
                || self.failures > 0
                || new.0 > old.0
                || new.1 && !old.1
                || before.is_held() && !order.is_held();
            is_wanted && now - *at + *took >= spacing
        })
    }

    /// Takes a sender's answer. Returns whether its snapshot has served, or will not.
    pub(crate) fn is_over(&mut self, status: &Status, order: &Order, now: Instant) -> bool {
        let problem = status.problem.as_ref();
        self.troubled_since = problem.map(|_| self.troubled_since.unwrap_or(now));
        let has_lasted = |time| self.troubled_since.is_some_and(|since| now - since > time);
        // The gateway needs a moment to let a new sender in.
        let counts = problem.is_some_and(|one| one.is_permanent || has_lasted(TROUBLE_MIN));
        let is_first = problem.is_none()
            && self
                .status
                .iter()
                .all(|last| last.progress.passes == 0 && last.problem.is_none());
        if status.is_done || counts || is_first {
            self.status = Some(status.clone());
        }
        status.is_done || has_lasted(interval(order).max(2 * TROUBLE_MIN))
    }

    /// Notes whether a snapshot of a volume has failed that has never had one. Returns whether to
    /// give them up.
    pub(crate) const fn count(&mut self, has_failed: bool) -> bool {
        let gives_up = has_failed && self.failures + 1 >= FAILURES_MAX;
        self.failures = if has_failed && !gives_up {
            self.failures + 1
        } else {
            0
        };
        gives_up
    }

    /// Notes the end of a refresh.
    pub(crate) fn end(&mut self, order: &Order, took: Duration, now: Instant) {
        (self.ended, self.troubled_since) = (Some((now, took, order.clone())), None);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_class_whose_snapshots_are_archives_is_not_used() {
        let read =
            |driver: &str| Class::read(&json!({"driver": driver, "deletionPolicy": "Delete"}));
        for driver in ["nfs.csi.k8s.io", "hostpath.csi.k8s.io"] {
            assert!(read(driver).unwrap_err().contains(driver));
        }
        assert_eq!(read("rbd.csi.ceph.com").unwrap().driver, "rbd.csi.ceph.com");
    }

    #[test]
    fn a_snapshot_from_before_the_start_that_proves_the_data_is_not_captured() {
        let at = |second: i64| Timestamp::from_millis(second * 1000);
        let order = Order {
            starts: Some([at(10), at(100)].into()),
            proof: Some(krake_mover::control::Proof::Given),
            ..Order::default()
        };
        for (taken, expected) in [(99, true), (100, false)] {
            let snapshot = json!({"metadata": {"creationTimestamp": at(taken)}});
            assert_eq!(is_unproven(&snapshot, &order), expected);
        }
    }

    #[test]
    fn snapshots_keep_the_distance_that_a_cloud_demands() {
        let class = json!({"driver": "pd.csi.storage.gke.io", "deletionPolicy": "Delete"});
        let spacing = Class::read(&class).unwrap().spacing;
        let (mut refreshes, order, now) = (Refreshes::default(), Order::default(), Instant::now());
        let seconds = Duration::from_secs;
        refreshes.end(&order, seconds(20), now);
        assert!(refreshes.is_due(&order, Duration::ZERO, now));
        assert!(!refreshes.is_due(&order, spacing, now + seconds(579)));
        assert!(refreshes.is_due(&order, spacing, now + seconds(580)));
    }

    #[test]
    fn only_three_failures_in_a_row_end_the_snapshots() {
        let mut refreshes = Refreshes::default();
        let ends = [true, true, false, true, true, true].map(|failed| refreshes.count(failed));
        assert_eq!(ends, [false, false, false, false, false, true]);
    }
}
