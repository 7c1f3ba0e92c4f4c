//! What the catalog tells a site to do about an application.

use std::collections::BTreeMap;

use krake_model::application::{ApplicationSpec, Assignment, CopyRole, FailoverMode, PinVolumes};
use krake_model::assignment::{Assigned, AssignedCopy, Lease, Tombstone};
use krake_model::jobs::JobStatus;
use krake_model::origin::DataOrigin;
use krake_model::several::Bundle;
use krake_model::transfer::Stage;
use krake_model::volume::KeptReason;
use krake_model::{AppUid, Epoch, NodeId, Timestamp, Viewed as _};
use krake_spec::failover_mode;
use krake_workload::data::{Claims, allows_empty_volumes};
use krake_workload::history::{History, digest_of};
use krake_workload::hooks::HOOK;
use krake_workload::jobs::has_end;
use krake_workload::needs::needs_of;
use krake_workload::shipped::{is_shipped, origin};
use krake_workload::variant::{render, source_digest};
use serde_json::Value;

use crate::continuation::Continuation;
use crate::jobs::JobWindows;
use crate::origins::Told;
use crate::volumes::{Disposal, Reuse};

/// Higher than every epoch of a catalog.
pub const LAST: Epoch = Epoch {
    incarnation: u32::MAX,
    term: u64::MAX,
    index: u64::MAX,
};

/// Whether a site must refuse an assignment, because it has obeyed a later one. The removal of a
/// copy without an assignment keeps the epoch of that copy, and comes after it.
pub fn is_stale(assignment: &Assignment, obeyed: &Assignment) -> bool {
    (obeyed.epoch, obeyed.delete) > (assignment.epoch, assignment.delete)
}

/// What an agent reads of an Application object.
#[derive(Clone, Debug)]
pub struct Application {
    /// Its identity.
    pub uid: AppUid,
    /// The generation of its spec.
    pub generation: i64,
    /// Its spec, as far as this version can read it.
    pub spec: ApplicationSpec,
    /// Why this version cannot read all of the spec.
    pub unread: Option<String>,
    /// What its user has said about its volumes, if it is being deleted.
    pub deletion: Option<Disposal>,
    /// Whether its status names claims that sites have found.
    pub has_claims: bool,
    /// Where its status says that the data of these claims comes from.
    pub origin: Option<DataOrigin>,
    /// The ids of the losses of data that its user has confirmed.
    pub confirmed: Vec<String>,
    /// The capture of its standby, by its status.
    pub captured_at: Option<Timestamp>,
    /// Its earlier revisions. Only needed while one of them is assigned.
    pub history: Option<History>,
    /// The bundle that the assignment of this site names.
    pub bundle: Option<Bundle>,
    /// The Jobs in its status.
    pub jobs: Vec<JobStatus>,
    /// Its annotation [`krake_model::keys::START_NOW`].
    pub start_now: String,
}

/// What a site's replica of the catalog has under the name of an application.
#[derive(Clone, Debug)]
pub struct Records {
    /// The site's node.
    pub own: NodeId,
    /// How often the catalog was restored from a backup.
    pub incarnation: u32,
    /// The application.
    pub application: Option<Application>,
    /// Its assignment, with the epoch of that record. Of several, it is the one that names the
    /// site.
    pub assign: Option<(Assigned, Epoch)>,
    /// The tombstones of deleted applications of this name.
    pub tombstones: Vec<Tombstone>,
    /// Whether the application may return to the copy that the site had before it joined again.
    pub is_awaited: bool,
}

/// The copies that a site has, or may have, under the name of an application. Each has the epoch of
/// its assignment, unless the site has been told to remove it.
pub type Held = BTreeMap<AppUid, Option<Epoch>>;

/// What a site has to do about one copy.
#[derive(Clone, Debug, PartialEq)]
pub enum Order {
    /// Run it.
    Run(Box<Run>),
    /// Remove it.
    Remove(Removal),
    /// Leave it. The restored catalog does not know it, because it was created after the backup.
    Leave,
    /// Report it. It was assigned to this site after the backup, and its owner decides.
    Report,
    /// Report that it cannot run, for this reason. An earlier version stays as it is.
    Refuse(Box<Assignment>, String),
    /// Wait, because the catalog is being changed.
    Wait,
}

/// The order to run a copy.
#[derive(Clone, Debug, PartialEq)]
pub struct Run {
    /// What to run, and where.
    pub assignment: Assignment,
    /// Whether it may start anew in another cluster.
    pub failover: FailoverMode,
    /// The number of pods with which its autoscaled objects start.
    pub replicas: BTreeMap<String, u32>,
    /// The lease without which it must not run.
    pub lease: Option<Lease>,
    /// Which kept volumes it starts with.
    pub reuse: Reuse,
    /// What the catalog says about its data.
    pub told: Told,
    /// Whether it has a standby, for which its pods are paused.
    pub has_standby: bool,
    /// Whether it starts again after a transfer has stopped it.
    pub is_copied: bool,
    /// Whether no new run of a Job starts, because a move waits for those that run.
    pub holds_runs: bool,
    /// Whether a copy at another site is about to replace it.
    pub is_outgoing: bool,
    /// What it takes over from other copies, and leaves to them.
    pub continuation: Continuation,
    /// What the catalog says about its Jobs that may wait.
    pub jobs: JobWindows,
    /// The weights of its spec. `None`: those of the federation.
    pub weights: Option<BTreeMap<String, f64>>,
}

/// The order to remove a copy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Removal {
    /// The epoch of the assignment, or [`LAST`] if none names the copy any more.
    pub epoch: Epoch,
    /// The backend that the assignment names.
    pub backend: Option<String>,
    /// What happens to its volumes.
    pub disposal: Disposal,
    /// What the catalog says about their data.
    pub told: Told,
    /// Whether the application is down until this copy is gone, and need not wait for pods without
    /// a volume.
    pub is_urgent: bool,
}

impl Records {
    /// The copy that is assigned to the site, with its assignment.
    pub fn own_copy(&self) -> Option<(&Assigned, Epoch, &AssignedCopy)> {
        let (assign, epoch) = self.assign.as_ref()?;
        Some((assign, *epoch, assign.copy_at(self.own)?))
    }

    /// The copies that the site has, or may have, without an assignment. Only the newest state of
    /// the catalog may decide about them.
    pub fn unassigned(&self, held: &Held) -> Held {
        let mut all = held.clone();
        for tombstone in &self.tombstones {
            if tombstone
                .targets
                .iter()
                .any(|target| target.node == self.own)
            {
                all.entry(tombstone.uid).or_default();
            }
        }
        if let Some((assign, ..)) = self.own_copy() {
            all.remove(&assign.uid);
        }
        all
    }

    /// The order for each copy. Removals come first, so that a new application finds the volumes of
    /// a deleted one among the kept ones. `obeyed` returns the site's last assignment of a copy.
    pub fn orders(
        &self,
        held: &Held,
        obeyed: impl Fn(&AppUid) -> Option<Assignment>,
    ) -> Vec<(AppUid, Order)> {
        let unassigned = self.unassigned(held).into_iter().map(|(uid, epoch)| {
            let is_deleted = self.tombstones.iter().any(|tombstone| tombstone.uid == uid);
            let is_older = epoch.is_some_and(|epoch| epoch.incarnation < self.incarnation);
            let order = match self.application_of(uid) {
                Some(application) if self.is_awaited && application.deletion.is_none() => {
                    Order::Wait
                }
                _ if is_deleted || !is_older => Order::Remove(self.removal(uid, LAST, None)),
                Some(_) => Order::Report,
                None => Order::Leave,
            };
            (uid, order)
        });
        let assigned = self.own_copy().map(|(assign, epoch, copy)| {
            let order = match copy.role {
                CopyRole::Deleting => Order::Remove(self.removal(
                    assign.uid,
                    epoch,
                    Some(copy.target.backend.clone()),
                )),
                CopyRole::Active | CopyRole::Outgoing => {
                    let obeyed = obeyed(&assign.uid).filter(|obeyed| !obeyed.delete);
                    self.run(assign, epoch, copy, obeyed)
                }
            };
            (assign.uid, order)
        });
        unassigned.chain(assigned).collect()
    }

    /// Whether the site still has a copy that its owner has forgotten, as after the site has left
    /// and joined again. A new copy would take over its volumes, which have older data (I13).
    pub fn has_leftover(&self, uid: AppUid, held: &Held) -> bool {
        let is_removed = |(one, order): &(AppUid, Order)| {
            *one == uid && matches!(order, Order::Remove(removal) if removal.epoch == LAST)
        };
        held.get(&uid).is_some_and(Option::is_some)
            && self.own_copy().is_none()
            && self.orders(held, |_| None).iter().any(is_removed)
    }

    fn application_of(&self, uid: AppUid) -> Option<&Application> {
        self.application
            .as_ref()
            .filter(|application| application.uid == uid)
    }

    /// Volumes are deleted only if the catalog has their user's word (I13).
    fn removal(&self, uid: AppUid, epoch: Epoch, backend: Option<String>) -> Removal {
        let mut tombstones = self.tombstones.iter();
        let mut assign = self.assign.iter();
        let is_retired = assign.any(|(assign, _)| assign.carry_over.retired.contains(&self.own));
        let disposal = match self.application_of(uid) {
            Some(application) => application.deletion.unwrap_or(match is_retired {
                true => Disposal::Retire,
                false => Disposal::Keep(KeptReason::Moved),
            }),
            None if tombstones.any(|one| one.uid == uid && one.deletes_volumes) => Disposal::Delete,
            None => Disposal::Keep(KeptReason::Deleted),
        };
        let own = self.assign.as_ref().filter(|(one, _)| one.uid == uid);
        Removal {
            epoch,
            backend,
            disposal,
            told: own.map_or_else(Told::default, |(one, _)| Told::of_leaving(one, self.own)),
            is_urgent: self.assign.iter().any(|(assign, _)| {
                let mut stops = assign
                    .transfers
                    .iter()
                    .filter(|one| one.from.node == self.own);
                assign.uid == uid
                    && assign.lease.is_none()
                    && stops.any(|one| matches!(one.stage, Stage::Stopping | Stage::Fencing))
            }),
        }
    }

    fn run(
        &self,
        assign: &Assigned,
        epoch: Epoch,
        copy: &AssignedCopy,
        obeyed: Option<Assignment>,
    ) -> Order {
        let Some(application) = self.application_of(assign.uid) else {
            return Order::Wait;
        };
        let is_active = copy.role == CopyRole::Active;
        let mut assignment = Assignment {
            uid: assign.uid,
            app: assign.app.clone(),
            backend: copy.target.backend.clone(),
            cluster: None,
            epoch,
            delete: false,
            generation: assign.generation,
            manifests: Vec::new(),
        };
        let has_bundle = assign
            .variant
            .as_ref()
            .is_some_and(|one| one.bundle.is_some());
        let is_same = |obeyed: &Assignment| obeyed.generation == assign.generation;
        match (obeyed, &application.unread) {
            // The copy that a move can go back to stays as it is (I14).
            (Some(obeyed), _) if !is_active => {
                (assignment.generation, assignment.manifests) =
                    (obeyed.generation, obeyed.manifests);
            }
            _ if has_bundle != application.bundle.is_some() => return Order::Wait,
            _ if !has_bundle && application.generation != assign.generation => return Order::Wait,
            // An earlier version of this node could read the spec.
            (Some(obeyed), Some(_)) if is_same(&obeyed) => assignment.manifests = obeyed.manifests,
            (_, Some(why)) if is_active => return Order::Refuse(Box::new(assignment), why.clone()),
            (_, Some(_)) => return Order::Wait,
            (obeyed, None) => {
                assignment.manifests =
                    manifests(application, assign, &copy.target.site, obeyed.as_ref());
                (assignment.manifests).retain(|one| !is_deferred(one, assign, obeyed.as_ref()));
            }
        }
        let mut needs = needs_of(&assignment.manifests).unwrap_or_default();
        needs.has_data |= application.has_claims;
        Order::Run(Box::new(Run {
            continuation: Continuation::of(assign, self.own, &assignment.manifests),
            assignment,
            failover: failover_mode(&application.spec, &needs),
            replicas: if is_active {
                assign.replicas.clone()
            } else {
                BTreeMap::new()
            },
            lease: assign.lease,
            reuse: reuse(application, assign, copy),
            told: Told::of(application, (assign, epoch), copy),
            has_standby: application.spec.standby.is_some(),
            is_copied: ends_transfer(assign, copy),
            holds_runs: assign.holds_runs(),
            is_outgoing: copy.role == CopyRole::Outgoing,
            jobs: JobWindows {
                submissions: assign.carry_over.jobs.clone(),
                shown: application.jobs.clone(),
                start_now: application.start_now.clone(),
            },
            weights: (application.spec.placement.as_ref()).and_then(|one| one.weights.clone()),
        }))
    }
}

/// The manifests of the assigned revision, without the work that has ended or still runs elsewhere.
pub(crate) fn manifests(
    application: &Application,
    assign: &Assigned,
    site: &str,
    obeyed: Option<&Assignment>,
) -> Vec<Value> {
    let newest = &application.spec.source.manifests;
    let earlier = || {
        let fallback = assign.carry_over.fallback.as_ref();
        let fallback = fallback.filter(|fallback| fallback.instead_of == digest_of(newest))?;
        let history = application.history.as_ref()?;
        history.manifests(history.find(&fallback.revision)?, newest)
    };
    let own = || earlier().unwrap_or_else(|| newest.clone());
    let mut manifests = match (&assign.variant, &application.bundle) {
        (Some(variant), Some(bundle)) => {
            render(&bundle.manifests, &bundle.overrides, variant, site)
        }
        (Some(variant), None) => render(&own(), &application.spec.overrides, variant, site),
        (None, _) => own(),
    };
    if !assign.carry_over.completed.is_empty() {
        manifests.retain(|manifest| {
            !assign
                .carry_over
                .completed
                .contains(&source_digest(manifest))
                || obeyed.is_some_and(|obeyed| obeyed.manifests.contains(manifest))
        });
    }
    if let Some(awaited) = &assign.awaited {
        manifests.retain(|manifest| !awaited.titles.contains(&krake_workload::title(manifest)));
    }
    manifests
}

/// Whether a plain Job or Pod that the site does not have yet waits for the end of a move with
/// data, or of a start from the standby. After the commit only hooks wait, because the other
/// objects may need a Job to become ready.
fn is_deferred(manifest: &Value, assign: &Assigned, obeyed: Option<&Assignment>) -> bool {
    let is_arriving = assign.carry_over.copied.as_ref().is_some_and(|copied| {
        let mut committed = assign.transfers.iter().filter(|one| one.to == copied.to);
        let is_unproven = assign.carry_over.data_at.as_ref() == Some(&copied.to);
        assign.back.is_some() || is_unproven && committed.any(|one| one.stage == Stage::Committed)
    });
    let waits = assign.holds_runs() || is_arriving && manifest.view().has(HOOK);
    let uid = |manifest| origin(manifest).map(|(uid, _)| uid);
    let mut present = obeyed.iter().flat_map(|obeyed| &obeyed.manifests);
    waits
        && is_shipped(manifest)
        && has_end(manifest)
        && present.all(|one| uid(one) != uid(manifest))
}

/// Whether a copy starts on the volumes that a transfer has brought, or was about to take away.
fn ends_transfer(assign: &Assigned, copy: &AssignedCopy) -> bool {
    let past = &assign.carry_over;
    let has_stopped = past.copied.is_some()
        || !past.setbacks.is_empty()
        || assign.transfers.iter().any(|one| one.stops > 0);
    has_stopped && past.data_at.as_ref() == Some(&copy.target)
}

/// Whether a spec lets its application start on empty volumes without a confirmation.
pub(crate) fn may_start_empty(spec: &ApplicationSpec) -> bool {
    !spec.guards_data()
        && allows_empty_volumes(
            spec.migration.as_ref().and_then(|one| one.enabled),
            spec.failover.as_ref().and_then(|one| one.mode),
        )
}

fn reuse(application: &Application, assign: &Assigned, copy: &AssignedCopy) -> Reuse {
    let pin = application
        .spec
        .placement
        .as_ref()
        .and_then(|placement| placement.pin.as_ref());
    let pin = pin.filter(|pin| pin.site == copy.target.site);
    let word = pin.and_then(|pin| pin.volumes);
    let has_disks = || {
        !Claims::of(&application.spec.source.manifests)
            .machines
            .is_empty()
    };
    // A word that has brought the application here says nothing about the loss of its data.
    let is_new =
        pin.is_some_and(|pin| assign.carry_over.pinned.as_ref() != Some(&pin.requested_at));
    let unless_told = |reuse| match word.filter(|_| is_new) {
        Some(PinVolumes::Kept) => Reuse::Any,
        Some(PinVolumes::Empty) => Reuse::Nothing,
        Some(PinVolumes::Copy | PinVolumes::Standby) | None => reuse,
    };
    if assign.carry_over.data_at.is_none() && application.has_claims && has_disks() {
        // The machines were here.
        return unless_told(Reuse::Undecided);
    }
    let may_be_empty = may_start_empty(&application.spec);
    match (&assign.carry_over.data_at, word) {
        (Some(at), Some(PinVolumes::Kept)) if *at == copy.target => Reuse::Any,
        _ if ends_transfer(assign, copy) => unless_told(Reuse::Required),
        (Some(at), _) if *at == copy.target => Reuse::Last,
        // The site has joined again, maybe with another cluster.
        (Some(at), _) if at.is_same_place(&copy.target) => unless_told(match may_be_empty {
            true => Reuse::Last,
            false => Reuse::Required,
        }),
        (Some(_), _) | (None, Some(PinVolumes::Empty)) => Reuse::Nothing,
        (None, _) => Reuse::Inherited,
    }
}

#[cfg(test)]
mod tests {
    use krake_model::Timestamp;
    use krake_model::assignment::Fallback;
    use krake_workload::history::Origin;
    use serde_json::json;

    use krake_workload::digest;

    use super::*;
    use crate::testing::{UID, epoch, records, run, target};

    fn removal(records: &Records) -> Removal {
        match records
            .orders(&Held::from([(UID, Some(epoch(1)))]), |_| None)
            .remove(0)
        {
            (_, Order::Remove(removal)) => removal,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn only_a_new_word_replaces_machines_that_had_data() {
        let machine = json!({"apiVersion": "krake.dev/v1", "kind": "VirtualMachine", "metadata": {"name": "db"},
            "spec": {"cpu": 1, "memory": "1Gi", "disk": "1Gi", "image": "debian"}});
        let mut records = records(CopyRole::Active, &[machine]);
        assert_eq!(run(&records, None).reuse, Reuse::Inherited);
        records.application.as_mut().unwrap().has_claims = true;
        assert_eq!(run(&records, None).reuse, Reuse::Undecided);
        records.assign.as_mut().unwrap().0.carry_over.pinned = Some("then".to_owned());
        for (word, at, reuse) in [
            ("empty", "then", Reuse::Undecided),
            ("empty", "now", Reuse::Nothing),
            ("kept", "now", Reuse::Any),
        ] {
            let placement = json!({"pin": {"site": "oslo", "volumes": word, "requestedAt": at}});
            let spec = &mut records.application.as_mut().unwrap().spec;
            spec.placement = serde_json::from_value(placement).unwrap();
            assert_eq!(run(&records, None).reuse, reuse, "{word} {at}");
        }
    }

    #[test]
    fn volumes_are_deleted_only_at_the_word_of_their_user() {
        let mut records = records(CopyRole::Deleting, &[]);
        assert_eq!(
            removal(&records).disposal,
            Disposal::Keep(KeptReason::Moved)
        );
        records.application.as_mut().unwrap().deletion = Some(Disposal::Delete);
        assert_eq!(removal(&records).disposal, Disposal::Delete);
        let app = records.assign.take().unwrap().0.app;
        records.application = None;
        let kept = Disposal::Keep(KeptReason::Deleted);
        assert_eq!(
            (removal(&records).epoch, removal(&records).disposal),
            (LAST, kept)
        );
        for (deletes_volumes, disposal) in [(false, kept), (true, Disposal::Delete)] {
            let (app, targets, deleted_at) = (app.clone(), vec![target()], Timestamp::default());
            records.tombstones = vec![Tombstone {
                uid: UID,
                app,
                targets,
                deleted_at,
                deletes_volumes,
                data: None,
            }];
            assert_eq!(removal(&records).disposal, disposal);
        }
    }

    #[test]
    fn a_copy_from_before_a_restore_is_not_removed() {
        let mut records = records(CopyRole::Active, &[]);
        (records.assign, records.incarnation) = (None, 1);
        let held = Held::from([(UID, Some(epoch(1)))]);
        assert_eq!(records.orders(&held, |_| None), [(UID, Order::Report)]);
        records.application = None;
        assert_eq!(records.orders(&held, |_| None), [(UID, Order::Leave)]);
    }

    #[test]
    fn an_outgoing_copy_keeps_its_manifests() {
        let obeyed = run(&records(CopyRole::Active, &[json!(1)]), None).assignment;
        let next = run(&records(CopyRole::Outgoing, &[json!(2)]), Some(&obeyed));
        assert_eq!(next.assignment.manifests, [json!(1)]);
    }

    #[test]
    fn a_fallback_runs_the_earlier_revision_until_there_is_a_new_one() {
        let (good, bad) = ([json!(1)], [json!(2)]);
        let mut history = History::begin(&good, Origin::default());
        let [before, after] = [&good, &bad]
            .map(|all| serde_json::from_value(json!({"source": {"manifests": all}})).unwrap());
        history.push(&before, &after, Origin::default(), None);
        let fallback = Fallback {
            revision: digest_of(&good),
            instead_of: digest_of(&bad),
            is_untried: false,
        };
        for (newest, runs) in [(&bad, &good), (&[json!(3)], &[json!(3)])] {
            let mut records = records(CopyRole::Active, newest);
            records.application.as_mut().unwrap().history = Some(history.clone());
            records.assign.as_mut().unwrap().0.carry_over.fallback = Some(fallback.clone());
            assert_eq!(run(&records, None).assignment.manifests, runs);
        }
    }

    #[test]
    fn a_completed_job_stays_where_it_ran_and_is_left_out_elsewhere() {
        let both = [json!({"kind": "Job"}), json!({"kind": "Deployment"})];
        let mut records = records(CopyRole::Active, &both);
        let obeyed = run(&records, None).assignment;
        records
            .assign
            .as_mut()
            .unwrap()
            .0
            .carry_over
            .completed
            .insert(digest(&both[0]));
        assert_eq!(run(&records, Some(&obeyed)).assignment.manifests, both);
        assert_eq!(run(&records, None).assignment.manifests, both[1..]);
    }
}
