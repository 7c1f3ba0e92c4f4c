//! Refreshes a standby from CSI snapshots. Each refresh has a snapshot, a clone and a sender of its
//! own, and the cluster shows how far it is.

use std::time::{Duration, Instant};

use krake_driver::{BackendError, Code};
use krake_model::keys::{SNAPSHOTS, TRANSFER};
use krake_model::{Timestamp, Viewed as _};
use krake_mover::control::Order;
use kube::api::ListParams;
use serde::Deserialize as _;
use serde_json::{Value, json};
use tracing::warn;

use super::round::Round;
use super::{CLAIMS, seconds_since};
use crate::backend::Inner;
use crate::backend::release::merge;
use crate::cluster::call_unless;
use crate::movers::pods::is_running;
use crate::movers::report::Answer;
use crate::movers::snapshots::{
    CLASS, Class, Experience, GROUP, Refreshes, SNAPSHOT, clone_of, is_clone, is_unproven,
};
use crate::movers::{MANUAL, busy, named, refused};

/// What follows from a class that is not used.
const PAUSES: &str = "standbys pause their pods in spite of `snapshot_class`";
/// How long the driver remembers whether it can use the class.
const CLASS_AGE: Duration = Duration::from_secs(30);
/// How long a class that has worked may be missing, as during an upgrade of its driver. The change
/// to pauses restarts pods.
const CLASS_PATIENCE: Duration = Duration::from_secs(600);
/// For so many seconds, a clone that is being provisioned is not deleted. Its volume would be left.
const PROVISIONING_SECONDS: i64 = 600;
/// So many snapshots may wait for their deletion, which the snapshot controller can put off.
const DELETED_MAX: usize = 2;
/// The snapshot controller retries, so its errors count only after so many seconds.
const ERROR_SECONDS: i64 = 15;
/// After so many seconds of errors, a snapshot has failed, unless its volume has had one before.
const TRIAL_SECONDS: i64 = 40;
/// Until so many seconds, or the interval of refreshes, it is normal that the storage is busy.
const PATIENCE_SECONDS: i64 = 120;
/// After so many seconds without a sender, another snapshot is tried.
const LIMIT_SECONDS: i64 = 3600;

/// The operator's class or the reason against it, when that was read, and when it has last worked.
pub(super) type Means = (Result<Class, String>, Instant, Instant);

/// Whether a provisioner has been asked for the volume of a claim.
fn is_provisioned(claim: &Value) -> bool {
    claim.view().has("volume.kubernetes.io/storage-provisioner")
}

fn age(object: &Value) -> i64 {
    seconds_since(object, "creationTimestamp")
        .unwrap_or(0)
        .max(0)
}

impl Inner {
    /// The class for the snapshots of standbys, or why the site does not use the one that its
    /// operator has named.
    pub(in crate::backend) async fn snapshot_class(
        &self,
    ) -> Result<Option<Result<Class, String>>, BackendError> {
        let (name, known) = {
            let moving = self.moving.lock();
            let name = moving.policy.snapshot_class.clone();
            (name, moving.snapshots.clone())
        };
        let Some(name) = name else {
            return Ok(None);
        };
        if let Some((class, ..)) = known.as_ref().filter(|one| one.1.elapsed() < CLASS_AGE) {
            return Ok(Some(class.clone()));
        }
        let now = Instant::now();
        let (class, worked) = match (self.read_class(&name).await?, known) {
            (Err(_), Some((Ok(class), _, at))) if now - at < CLASS_PATIENCE => (Ok(class), at),
            (class, _) => (class, now),
        };
        let before = (self.moving.lock().snapshots).replace((class.clone(), now, worked));
        if let Err(why) = &class
            && before.is_none_or(|(before, ..)| before != class)
        {
            warn!("{PAUSES}: {why}");
        }
        Ok(Some(class))
    }

    async fn read_class(&self, name: &str) -> Result<Result<Class, String>, BackendError> {
        let mut lacking = Vec::new();
        let classes = match self.values(CLASS, None, &ListParams::default()).await {
            Err(error) if error.code == Code::Unsupported => return Ok(Err(error.message)),
            Err(error) if error.code == Code::Forbidden => {
                lacking.push("list volumesnapshotclasses".to_owned());
                Vec::new()
            }
            classes => classes?,
        };
        for (group, resource, verbs) in [
            (GROUP, "volumesnapshots", &["list", "create", "delete"][..]),
            ("", "persistentvolumes", &["get", "patch"]),
        ] {
            for verb in verbs {
                let right = json!({"verb": verb, "group": group, "resource": resource});
                if self.lacks_right(right).await {
                    lacking.push(format!("{verb} {resource}"));
                }
            }
        }
        if !lacking.is_empty() {
            return Ok(Err(format!(
                "the node lacks the permissions to {}, which examples/cluster-role.yaml has",
                lacking.join(", ")
            )));
        }
        let class = named(&classes, name).map_or(Err("does not exist".to_owned()), Class::read);
        let spacing = self.moving.lock().policy.snapshot_interval;
        let class = class.map(|class| Class {
            spacing: spacing.unwrap_or(class.spacing),
            ..class
        });
        Ok(class.map_err(|why| format!("the VolumeSnapshotClass `{name}` {why}")))
    }

    /// The finding of `doctor` about a class that is not used.
    pub(in crate::backend) async fn snapshot_problem(&self) -> Option<String> {
        let why = self.snapshot_class().await.ok()??.err()?;
        Some(format!("{PAUSES}: {why}"))
    }

    /// Reads the class once, so that the log names one that is not used before any standby exists.
    pub(in crate::backend) async fn look_at_snapshot_class(&self) {
        if self.moving.lock().snapshots.is_none() {
            self.snapshot_problem().await;
        }
    }

    /// Deletes clones and snapshots, as far as that is possible now.
    pub(super) async fn discard_refreshes(
        &self,
        clones: &[&Value],
        snapshots: &[&Value],
    ) -> Result<(), BackendError> {
        let is_pending = |clone: &Value| clone["status"]["phase"] == "Pending";
        for clone in clones.iter().filter(|one| !one.view().is_deleted()) {
            let is_source =
                |one: &&Value| one.view().name() == clone.view().name() && !one.view().is_deleted();
            let is_coming =
                is_pending(clone) && is_provisioned(clone) && snapshots.iter().any(is_source);
            if !is_coming || age(clone) > PROVISIONING_SECONDS {
                match self.release_clone(clone).await {
                    Err(error) if error.code.is_temporary() => return Err(error),
                    _ => self.discard(CLAIMS, clone).await?,
                }
            }
        }
        for snapshot in snapshots {
            // The snapshot controller would put its deletion off for a quarter of an hour.
            let is_read =
                |clone: &&Value| clone.view().name() == snapshot.view().name() && is_pending(clone);
            if !clones.iter().any(is_read) {
                self.discard(SNAPSHOT, snapshot).await?;
            }
        }
        Ok(())
    }

    /// Lets the volume of a clone go with its claim, also if its storage class retains volumes.
    /// [`Self::discard`] retains it again if another volume has its directory.
    async fn release_clone(&self, claim: &Value) -> Result<(), BackendError> {
        let Some(name) = claim["spec"]["volumeName"].as_str() else {
            return Ok(());
        };
        let api = self.core("PersistentVolume", None).await?;
        let volume = json!(call_unless(404, "reading the volume of a clone", api.get(name)).await?);
        let spec = &volume["spec"];
        if spec["persistentVolumeReclaimPolicy"] == "Retain"
            && spec["claimRef"]["uid"] == claim.view().uid()
        {
            let patch = json!({"spec": {"persistentVolumeReclaimPolicy": "Delete"}});
            merge(&api, name, &patch).await?;
        }
        Ok(())
    }
}

impl Round<'_> {
    fn refreshes<T>(&self, using: impl FnOnce(&mut Refreshes) -> T) -> Option<T> {
        self.remembered(|one| Some(using(&mut one.refreshes)))
    }

    async fn snapshots(&self) -> Result<Vec<Value>, BackendError> {
        let params =
            ListParams::default().labels(&format!("{TRANSFER}={}", self.order.transfer.id));
        let mut all = self
            .inner
            .values(SNAPSHOT, Some(self.place), &params)
            .await?;
        all.retain(|one| self.owns(one));
        Ok(all)
    }

    fn clones(&self) -> impl Iterator<Item = &Value> {
        (self.claims.iter()).filter(|one| self.owns(one) && is_clone(one))
    }

    /// Deletes the snapshots and clones that do not have this name.
    async fn keep_only(&self, snapshots: &[Value], name: &str) -> Result<(), BackendError> {
        let clones = Vec::from_iter(self.clones().filter(|one| one.view().name() != name));
        let snapshots = Vec::from_iter(snapshots.iter().filter(|one| one.view().name() != name));
        self.inner.discard_refreshes(&clones, &snapshots).await
    }

    /// Removes the senders with all that they read.
    pub(super) async fn stop_sending(&self) -> Result<(), BackendError> {
        self.remove_movers(|_| true).await?;
        self.drop_snapshots().await
    }

    /// Deletes what earlier refreshes have left, while the sender does not read snapshots.
    pub(super) async fn drop_snapshots(&self) -> Result<(), BackendError> {
        let is_served = self.inner.cluster.known(SNAPSHOT.0, SNAPSHOT.1).is_some();
        if is_served && self.remembered(|one| Some(one.may_have_snapshots)) == Some(true) {
            let snapshots = match self.snapshots().await {
                Err(error) if !error.code.is_temporary() => Vec::new(),
                found => found?,
            };
            self.keep_only(&snapshots, "").await?;
            let is_left = !snapshots.is_empty() || self.clones().next().is_some();
            self.remembered(|one| Some(std::mem::replace(&mut one.may_have_snapshots, is_left)));
        }
        Ok(())
    }

    /// Notes on a claim whether its snapshots work, so that a restart of the node changes nothing.
    async fn note(
        &self,
        class: &Class,
        claim: &Value,
        failure: Option<String>,
    ) -> Result<(), BackendError> {
        let class = class.name.clone();
        let note = json!(Experience { class, failure }).to_string();
        let patch = json!({"metadata": {"annotations": {SNAPSHOTS: note}}});
        let api = self.inner.api_of(CLAIMS, Some(self.place)).await?;
        merge(&api, claim.view().name(), &patch).await
    }

    /// Why a claim gets no snapshots, although the driver of the class has provisioned it.
    pub(super) async fn why_no_snapshots(
        &self,
        class: &Class,
        claim: &Value,
    ) -> Result<Option<String>, BackendError> {
        if let Some(experience) = class.experience(claim) {
            return Ok(experience.failure);
        }
        let Some(name) = claim["spec"]["volumeName"].as_str() else {
            return Ok(None);
        };
        let api = self.inner.core("PersistentVolume", None).await?;
        let volume = json!(call_unless(404, "reading a volume", api.get(name)).await?);
        // The claim of a migrated in-tree volume names the CSI driver, too.
        let is_foreign = !volume.is_null() && volume["spec"]["csi"].is_null();
        Ok(is_foreign.then(|| format!("the volume `{name}` is no CSI volume")))
    }

    /// Takes the next step of a refresh. `order` is that for a sender of the claim itself.
    pub(super) async fn refresh(&self, class: &Class, claim: &Value, order: Order) -> Answer {
        self.remembered(|one| Some(std::mem::replace(&mut one.may_have_snapshots, true)));
        let (all, now) = (self.snapshots().await?, Instant::now());
        let every = order.refresh.map_or(0, |one| one.every_millis / 1000);
        let patience = PATIENCE_SECONDS.max(every as i64);
        let last = || self.refreshes(|all| all.status.clone()).flatten();
        let has_capture = self.order.captured_at.is_some();
        // The last capture also tells a node that has restarted.
        let is_allowed = (self.order.captured_at).is_none_or(|at| {
            u128::from(crate::meter::now().millis_since(at)) >= class.spacing.as_millis()
        });
        let is_unfit =
            |one: &Value| one.view().is_deleted() || has_capture && is_unproven(one, &order);
        let current = all.iter().find(|one| !is_unfit(one));
        self.keep_only(&all, current.map_or("", |it| it.view().name()))
            .await?;
        let Some(snapshot) = current else {
            self.remove_movers(|_| true).await?;
            match self.clones().chain(all.get(DELETED_MAX)).next() {
                Some(left) if seconds_since(left, "deletionTimestamp") > Some(patience) => {
                    let name = left.view().name();
                    return Err(busy(format!(
                        "the storage has not deleted the snapshot or clone `{name}`; see {MANUAL}"
                    )));
                }
                None if self.refreshes(|all| all.is_due(&order, class.spacing, now))
                    == Some(true)
                    && is_allowed =>
                {
                    let (id, time) = (&self.order.transfer.id, jiff::Timestamp::now());
                    let name = format!("krake-{id}-{}", time.as_second());
                    self.create(SNAPSHOT, class.snapshot(&name, claim), "")
                        .await?;
                }
                _ => {}
            }
            return Ok(last());
        };
        let (name, age) = (snapshot.view().name(), age(snapshot));
        let error = snapshot["status"]["error"]["message"].as_str();
        let error = error.filter(|_| snapshot["status"]["readyToUse"] != true);
        let is_ready = snapshot["status"]["readyToUse"] == true;
        let is_trial = class.experience(claim).is_none();
        let answer = self.read_snapshot(snapshot, claim, &order).await;
        let is_over = match &answer {
            Ok(Some(status)) => {
                self.refreshes(|all| all.is_over(status, &order, now)) == Some(true)
            }
            // A long first copy outlasts an answer that is missing.
            _ if self
                .pods
                .iter()
                .any(|pod| self.owns(pod) && is_running(pod)) =>
            {
                false
            }
            _ => {
                age > error.map_or(LIMIT_SECONDS, |_| {
                    if is_trial { TRIAL_SECONDS } else { patience }
                })
            }
        };
        if is_trial && (is_over || matches!(answer, Ok(Some(_)))) {
            let has_failed = !matches!(answer, Ok(Some(_)));
            let gives_up = self.refreshes(|all| all.count(has_failed)) == Some(true);
            let cause = error.unwrap_or(if is_ready {
                "their clones get no volume"
            } else {
                "they do not become ready"
            });
            if gives_up || !has_failed {
                let cause = String::from_iter(cause.chars().take(300));
                let failure = gives_up.then(|| format!("its snapshots have failed: {cause}"));
                self.note(class, claim, failure).await?;
            }
        }
        if is_over {
            self.refreshes(|all| all.end(&order, Duration::from_secs(age as u64), now));
            self.remove_movers(|_| true).await?;
            self.keep_only(&all, "").await?;
        }
        match (answer, error) {
            (_, Some(why)) if age > ERROR_SECONDS => Err(busy(format!(
                "the snapshot `{name}` has failed: {why}; see {MANUAL}"
            ))),
            (Ok(None), _) if age > patience => Err(busy(format!(
                "the snapshot `{name}` or its clone is not ready; see {MANUAL}"
            ))),
            (Err(error), _) if age > patience || !error.code.is_temporary() => Err(error),
            _ => Ok(last()),
        }
    }

    /// Gives a snapshot that is ready its clone and its sender.
    async fn read_snapshot(&self, snapshot: &Value, claim: &Value, order: &Order) -> Answer {
        let name = snapshot.view().name();
        let Some(clone) = self.clones().find(|one| one.view().name() == name) else {
            if snapshot["status"]["readyToUse"] == true && age(snapshot) <= LIMIT_SECONDS {
                self.create(CLAIMS, clone_of(snapshot, claim), "").await?;
            }
            return Ok(None);
        };
        if clone.view().is_deleted() {
            return self.remove_movers(|_| true).await.map(|()| None);
        }
        self.require_own_directories(&[clone]).await?;
        // The storage takes the snapshot after this time, so that has all earlier writes.
        let at = Timestamp::deserialize(&snapshot["metadata"]["creationTimestamp"]);
        let order = Order {
            snapshot: Some(at.map_err(|error| refused(format!("snapshot `{name}`: {error}")))?),
            ..order.clone()
        };
        let parts = self.run_movers(&[claim], Some(clone)).await?;
        let answer = self.ask_all(&parts, |_| order.clone()).await.pop();
        answer.unwrap_or(Ok(None))
    }
}
