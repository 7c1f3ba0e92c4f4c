//! What happens to volumes when copies come and go (I13).
//!
//! A volume that no copy uses any more is *kept*: its backend stores a note with it, and the site
//! publishes it as a Volume object. Only [`chores`] deletes kept volumes that have data.

use krake_driver::{BackendError, Claim, Code, VolumeChange};
use krake_model::application::{AppPhase, ApplicationStatus, Assignment};
use krake_model::assignment::Assigned;
use krake_model::command::Action;
use krake_model::decision::Target;
use krake_model::transfer::Left;
use krake_model::volume::{Keeping, KeptReason, KeptVolume, Retention, VolumeSpec, Writes};
use krake_model::{NodeId, Timestamp};
use krake_workload::data::Claims;

/// How long before its end the deletion of a volume is announced, at most.
const NOTICE_MAX_MS: i64 = 7 * 86_400_000;

/// What happens to the volumes of a copy that is removed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Disposal {
    /// They are kept.
    Keep(KeptReason),
    /// The application has fewer sites now. They are kept as after a move, but without an end,
    /// because no other site has their data.
    Retire,
    /// Their user has deleted them. Those that the backend's own rules would keep are kept.
    Delete,
}

/// Which kept volumes of its application a copy starts with. It always gets back those that an
/// earlier version of the same copy had.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reuse {
    /// None, because the newest data is elsewhere or its user wants empty volumes.
    Nothing,
    /// Those of a deleted application of the same name.
    Inherited,
    /// Those that it had last, because they have the newest data.
    Last,
    /// Those that it had last, and it does not start without them. A transfer has brought them, or
    /// its site has joined again and its user has not allowed empty volumes.
    Required,
    /// The newest ones, even if they were set aside, because its user has asked for them.
    Any,
    /// None, and it does not start with new ones either. Its machines have had data at this site,
    /// and its user has not said what replaces that.
    Undecided,
}

/// The volumes of a backend, as far as they concern one copy.
#[derive(Clone, Copy, Debug)]
pub struct Volumes<'a> {
    /// The copy.
    pub assignment: &'a Assignment,
    /// Its claims.
    pub claims: &'a [Claim],
    /// The volumes that the backend keeps.
    pub kept: &'a [KeptVolume],
    /// The time.
    pub now: Timestamp,
    /// How long the site keeps volumes.
    pub retention: Retention,
}

impl Volumes<'_> {
    fn keep(&self, claim: &Claim, reason: KeptReason) -> VolumeChange {
        let mut origin = claim.origin.clone().map(Box::new);
        // No user has removed a claim that is missing in a restored catalog.
        let incarnation = self.assignment.epoch.incarnation;
        let is_forgotten =
            reason == KeptReason::Removed && origin.iter().any(|one| one.incarnation < incarnation);
        (origin.iter_mut()).for_each(|one| one.is_forgotten = is_forgotten);
        let may_expire = self.retention != Retention::Forever && !claim.outlasts && !is_forgotten;
        let keeping = Keeping {
            app: self.assignment.app.clone(),
            uid: self.assignment.uid,
            epoch: self.assignment.epoch,
            claim: claim.name.clone(),
            source: claim.source.clone(),
            reason,
            since: self.now,
            until: self.retention.end(false, self.now).filter(|_| may_expire),
            may_expire,
            writes: Some(Writes::OnlyHere),
            was_removed: false,
            origin,
        };
        VolumeChange::Keep(claim.location.clone(), keeping)
    }

    /// What has to change before the copy is removed.
    pub fn before_removal(&self, disposal: Disposal) -> Vec<VolumeChange> {
        let (reason, keeps_all) = match disposal {
            Disposal::Keep(reason) => (reason, true),
            Disposal::Delete => (KeptReason::Deleted, false),
            Disposal::Retire => {
                let without_end = Self {
                    retention: Retention::Forever,
                    ..*self
                };
                return without_end.before_removal(Disposal::Keep(KeptReason::Moved));
            }
        };
        let kept = self
            .claims
            .iter()
            .filter(|claim| keeps_all || claim.outlasts);
        let kept = kept.map(|claim| self.keep(claim, reason));
        // A later copy at this site must not take these for its own.
        let removed = self.kept.iter().filter(|volume| self.was_removed(volume));
        let removed = removed
            .filter(|_| disposal == Disposal::Keep(KeptReason::Moved))
            .map(|volume| {
                let keeping = Keeping {
                    reason: KeptReason::Moved,
                    was_removed: true,
                    ..volume.keeping.clone()
                };
                VolumeChange::Keep(volume.location.clone(), keeping)
            });
        kept.chain(removed).collect()
    }

    /// Keeps claims that an earlier copy has left without a note.
    pub fn keep_left(&self, left: &[Claim]) -> Vec<VolumeChange> {
        let keep = |claim| self.keep(claim, KeptReason::Moved);
        left.iter().map(keep).collect()
    }

    /// Whether an earlier version of this copy had the volume.
    fn was_removed(&self, volume: &KeptVolume) -> bool {
        (volume.keeping.reason, volume.keeping.uid) == (KeptReason::Removed, self.assignment.uid)
    }

    /// What has to change before manifests with the claims `wanted` are applied. `is_new`: nothing
    /// of the copy exists yet.
    ///
    /// # Errors
    /// When the copy would start with data that its user has not asked for.
    pub fn before_apply(
        &self,
        wanted: &Claims,
        reuse: Reuse,
        is_new: bool,
        site: &str,
    ) -> Result<Vec<VolumeChange>, BackendError> {
        let Assignment { app, uid, .. } = self.assignment;
        if is_new && reuse == Reuse::Undecided {
            return Err(BackendError::new(
                Code::Invalid,
                format!(
                    "its machines had data at {site}, and are missing or kept there: {abandon_data} starts new ones, and `--use-kept-volumes` kept ones ({volumes})",
                    abandon_data = app.command(Action::AbandonData("SITE")),
                    volumes = app.command(Action::Volumes)
                ),
            ));
        }
        let dropped = self
            .claims
            .iter()
            .filter(|claim| !wanted.creates(&claim.name, &claim.source));
        let mut changes: Vec<VolumeChange> = dropped
            .map(|claim| self.keep(claim, KeptReason::Removed))
            .collect();
        let namesakes = self.kept.iter().filter(|volume| {
            let keeping = &volume.keeping;
            let is_left = is_new && keeping.reason == KeptReason::Moved && keeping.app == *app;
            keeping.app.namespace == app.namespace
                && (wanted.creates(&keeping.claim, &keeping.source)
                    || is_left && wanted.named.contains(&keeping.claim))
        });
        let mut has_reused = false;
        for volume in namesakes.clone().filter(|volume| volume.is_in_place()) {
            let is_allowed = match reuse {
                Reuse::Nothing | Reuse::Undecided => false,
                // A restore can bring back the deleted application itself.
                Reuse::Inherited => {
                    volume.keeping.is_left_to(*uid) || volume.keeping.reason == KeptReason::Deleted
                }
                Reuse::Last | Reuse::Required | Reuse::Any => true,
            };
            let volume = volume.clone();
            changes.push(if !volume.bound {
                VolumeChange::Delete(volume)
            } else if self.was_removed(&volume)
                && volume.can_set_aside
                && wanted.is_always_new(&volume.keeping.claim)
            {
                VolumeChange::SetAside(volume)
            } else if self.was_removed(&volume) || (is_allowed && volume.keeping.app == *app) {
                has_reused = true;
                VolumeChange::Reuse(volume, *uid)
            } else if volume.can_set_aside {
                VolumeChange::SetAside(volume)
            } else {
                return Err(in_the_way(&volume, &app.name, site));
            });
        }
        if reuse == Reuse::Required && is_new && !has_reused {
            let message = format!(
                "{site} has joined again without the application's data, or has lost it. Give that site its former cluster, or start with empty volumes: {}, or at several sites {}",
                app.command(Action::AbandonData("SITE")),
                app.command(Action::FailOver)
            );
            return Err(BackendError::new(Code::Invalid, message));
        }
        if reuse == Reuse::Any && is_new && !has_reused {
            let aside =
                namesakes.filter(|volume| volume.keeping.app == *app && !volume.is_in_place());
            let newest = aside.clone().map(|volume| volume.keeping.epoch).max();
            let aside = aside.filter(|volume| Some(volume.keeping.epoch) == newest);
            changes.extend(aside.map(|volume| VolumeChange::Reuse(volume.clone(), *uid)));
        }
        Ok(changes)
    }
}

fn in_the_way(volume: &KeptVolume, name: &str, site: &str) -> BackendError {
    let Keeping { claim, app, .. } = &volume.keeping;
    let advice = if app.name == name {
        format!(
            "{use_kept} starts with that data; `--abandon-data` starts with empty volumes at another site, or here after the kept volume is deleted",
            use_kept = app.command(Action::UseKept(site))
        )
    } else {
        "rename the claim, or delete the kept volume".to_owned()
    };
    let message = format!(
        "claim `{claim}` is a kept volume of {} with older data, and this site cannot set it aside: {advice} ({volumes})",
        app.name,
        volumes = app.command(Action::Volumes)
    );
    BackendError::new(Code::Forbidden, message)
}

/// A Volume object of the catalog.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Published {
    /// What it says.
    pub spec: VolumeSpec,
    /// Whether its user has deleted it.
    pub is_deleted: bool,
    /// When the site has announced the end of the volume.
    pub announced: Option<Timestamp>,
}

/// A step that brings kept volumes and Volume objects in line.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Chore {
    /// Write the object.
    Publish(VolumeSpec),
    /// Write an event that names the end of the volume, and note that in the object.
    Announce(VolumeSpec),
    /// Store this note with the volume. It has another end, or says that the volume was copied.
    Renew(KeptVolume),
    /// Delete the volume.
    Delete(KeptVolume),
    /// Delete the object, because its volume is gone or is used again.
    Withdraw(VolumeSpec),
}

/// What the last move has left, if this volume at `node` is part of that.
pub fn left_by<'a>(assign: &'a Assigned, node: NodeId, volume: &KeptVolume) -> Option<&'a Left> {
    let copied = assign.carry_over.copied.as_ref()?;
    let is_own = (copied.from.node, assign.uid) == (node, volume.keeping.uid);
    copied
        .left
        .as_ref()
        .filter(|left| is_own && left.has(&volume.keeping))
}

/// What the catalog says about the application that has left a volume.
#[derive(Clone, Copy, Debug)]
pub struct Successor<'a> {
    /// Its assignment.
    pub assign: &'a Assigned,
    /// Its status.
    pub status: &'a ApplicationStatus,
    /// Whether it has virtual machines whose disks are data.
    pub has_machines: bool,
}

impl Successor<'_> {
    /// Whether nothing says that it may need an older copy of its data.
    fn has_its_data(&self) -> bool {
        let status = self.status;
        let is_away = matches!(
            status.phase,
            None | Some(AppPhase::Lost | AppPhase::Unplaceable)
        );
        let is_in_doubt = status.standby.iter().any(|standby| standby.has_crashed);
        !is_away && !is_in_doubt && status.losses.is_empty()
    }

    /// Whether it has started on empty volumes since it left this one, and its user has confirmed
    /// that. The catalog forgets a confirmed loss, maybe before the site with the volume is back.
    /// So the origins have to tell.
    fn has_given_up(&self, keeping: &Keeping) -> bool {
        let (Some(present), own) = (&self.status.origin, keeping.origin.as_deref()) else {
            return false;
        };
        let is_new = |id| own.is_none_or(|own| !own.confirmed.contains(id));
        let began_later = match (present.began, own) {
            // Disks have no origin. A machine starts on a new one, or on one that was kept.
            (None, None) => self.has_machines && self.assign.carry_over.rewound.is_none(),
            (began, own) => began > own.and_then(|own| own.began),
        };
        // Each of several sites has data of its own.
        let is_left = keeping.reason == KeptReason::Moved
            && !keeping.was_removed
            && self.status.sites.is_none();
        is_left && began_later && present.confirmed.iter().any(is_new)
    }
}

/// The note that a volume at `node` should have now. It has an end only while the site may delete
/// it, so its time starts again after each reason to keep it. `is_named`: an application at the
/// site names its claim.
pub fn review(
    (node, volume): (NodeId, &KeptVolume),
    app: Option<Successor<'_>>,
    is_named: bool,
    retention: Retention,
    now: Timestamp,
) -> Keeping {
    let mut keeping = volume.keeping.clone();
    let app = app.filter(|app| app.assign.uid == keeping.uid);
    let left = app.and_then(|app| left_by(app.assign, node, volume));
    if left.is_some() && keeping.writes == Some(Writes::OnlyHere) {
        keeping.writes = Some(Writes::Copied);
    }
    let is_copied = keeping.writes == Some(Writes::Copied);
    let is_expendable = match app {
        Some(app) => app.has_its_data() && (is_copied || app.has_given_up(&keeping)),
        // The deletion of an application says nothing new about the volumes of its earlier moves.
        None => is_copied && keeping.until.is_some(),
    };
    let is_in_use = is_named || left.is_some_and(|left| left.is_standby);
    keeping.may_expire |= keeping.until.is_some();
    let end = retention.end(is_expendable, now);
    let end = end.filter(|_| keeping.may_expire && !is_in_use);
    keeping.until = end.map(|end| keeping.until.unwrap_or(end));
    keeping
}

/// The chores for one backend. `review` gives the note that a volume should have: see [`review`].
pub fn chores(
    target: &Target,
    kept: &[KeptVolume],
    published: &[Published],
    (retention, now): (Retention, Timestamp),
    review: impl Fn(&KeptVolume) -> Keeping,
) -> Vec<Chore> {
    let is_of = |object: &Published, volume: &KeptVolume| object.spec.volume.is(volume);
    let gone = published
        .iter()
        .filter(|object| !kept.iter().any(|volume| is_of(object, volume)));
    let withdrawn = gone.map(|object| Chore::Withdraw(object.spec.clone()));
    let others = kept.iter().filter_map(|volume| {
        let spec = VolumeSpec {
            target: target.clone(),
            volume: volume.clone(),
        };
        let object = match published.iter().find(|object| is_of(object, volume)) {
            _ if !volume.bound && volume.keeping.reason == KeptReason::Moved => {
                return Some(Chore::Delete(spec.volume));
            }
            Some(object) if object.is_deleted => return Some(Chore::Delete(spec.volume)),
            Some(object) if object.spec == spec => object,
            _ => return Some(Chore::Publish(spec)),
        };
        let keeping = review(volume);
        if keeping != volume.keeping {
            return Some(Chore::Renew(KeptVolume {
                keeping,
                ..spec.volume
            }));
        }
        let until = keeping.until?;
        let notice = (retention.time(true)?.as_millis() as i64 / 2).min(NOTICE_MAX_MS);
        // After a late announcement, such as by a site that was down, the user still has time.
        let due = object.announced.map_or(until.plus_millis(-notice), |at| {
            until.max(at.plus_millis(notice / 2))
        });
        let chore = if object.announced.is_some() {
            Chore::Delete(spec.volume)
        } else {
            Chore::Announce(spec)
        };
        (now >= due).then_some(chore)
    });
    withdrawn.chain(others).collect()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use krake_model::AppUid;
    use krake_model::application::CopyRole;
    use krake_model::transfer::Copied;
    use serde_json::{Value, json};

    use super::*;
    use crate::orders::Order;
    use crate::testing::{UID, epoch, records, run, target};

    const DAY: i64 = 86_400_000;
    const CHOSEN: Retention = Retention::For(Duration::from_millis(30 * DAY as u64));

    fn day(number: i64) -> Timestamp {
        Timestamp::from_millis(number * DAY)
    }

    fn with<T>(claims: &[Claim], kept: &[KeptVolume], ask: impl Fn(&Volumes<'_>) -> T) -> T {
        let assignment = &run(&records(CopyRole::Active, &[]), None).assignment;
        ask(&Volumes {
            assignment,
            claims,
            kept,
            now: Timestamp::from_millis(0),
            retention: CHOSEN,
        })
    }

    fn claim(outlasts: bool) -> Claim {
        Claim {
            name: "data".to_owned(),
            location: "ns/data".to_owned(),
            outlasts,
            ..Claim::default()
        }
    }

    fn kept(reason: KeptReason) -> KeptVolume {
        let VolumeChange::Keep(location, keeping) =
            with(&[], &[], |all| all.keep(&claim(false), reason))
        else {
            unreachable!()
        };
        KeptVolume {
            keeping,
            id: "1".to_owned(),
            location,
            size: "1Gi".to_owned(),
            bound: true,
            can_set_aside: true,
        }
    }

    fn start(kept: &[KeptVolume], reuse: Reuse) -> Result<Vec<VolumeChange>, BackendError> {
        let wanted = Claims {
            declared: ["data".to_owned()].into(),
            ..Claims::default()
        };
        with(&[], kept, |all| {
            all.before_apply(&wanted, reuse, true, "oslo")
        })
    }

    #[test]
    fn a_site_that_has_joined_again_starts_a_copy_only_with_its_data() {
        let mut records = records(CopyRole::Active, &[]);
        let former = Target {
            node: krake_model::NodeId::from_bytes([2; 32]),
            ..target()
        };
        records.assign.as_mut().unwrap().0.carry_over.data_at = Some(former);
        let reuse = run(&records, None).reuse;
        assert_eq!(start(&[], reuse).unwrap_err().code, Code::Invalid);
        let changes = start(&[kept(KeptReason::Moved)], reuse).unwrap();
        assert!(matches!(changes[..], [VolumeChange::Reuse(..)]));
    }

    #[test]
    fn a_deletion_keeps_only_what_the_backend_would_keep_and_that_without_end() {
        let changes = with(&[claim(false), claim(true)], &[], |all| {
            all.before_removal(Disposal::Delete)
        });
        let keeping = Keeping {
            until: None,
            may_expire: false,
            ..kept(KeptReason::Deleted).keeping
        };
        assert_eq!(changes, [VolumeChange::Keep("ns/data".to_owned(), keeping)]);
    }

    #[test]
    fn a_site_that_is_given_up_keeps_its_volumes_without_end() {
        let mut records = records(CopyRole::Deleting, &[]);
        records
            .assign
            .as_mut()
            .unwrap()
            .0
            .carry_over
            .retired
            .insert(records.own);
        let [(_, Order::Remove(removal))] = &records.orders(&Default::default(), |_| None)[..]
        else {
            panic!("the copy is not removed");
        };
        let changes = with(&[claim(false)], &[], |all| {
            all.before_removal(removal.disposal)
        });
        let keeping = Keeping {
            until: None,
            may_expire: false,
            ..kept(KeptReason::Moved).keeping
        };
        assert_eq!(changes, [VolumeChange::Keep("ns/data".to_owned(), keeping)]);
    }

    #[test]
    fn a_claim_that_the_next_version_lacks_is_kept_and_returns_with_a_later_one() {
        let changes = with(&[claim(false)], &[], |all| {
            all.before_apply(&Claims::default(), Reuse::Last, false, "")
        });
        let volume = kept(KeptReason::Removed);
        assert_eq!(
            changes,
            Ok(vec![VolumeChange::Keep(
                "ns/data".to_owned(),
                volume.keeping.clone()
            )])
        );
        assert_eq!(
            start(std::slice::from_ref(&volume), Reuse::Nothing),
            Ok(vec![VolumeChange::Reuse(volume, UID)])
        );
    }

    #[test]
    fn a_claim_that_a_restored_catalog_lacks_is_marked_and_has_no_end() {
        let mut assignment = run(&records(CopyRole::Active, &[]), None).assignment;
        let claims = [Claim {
            origin: Some(Default::default()),
            ..claim(false)
        }];
        for (incarnation, is_forgotten) in [(0, false), (1, true)] {
            assignment.epoch.incarnation = incarnation;
            let assignment = &assignment;
            let changes = with(&claims, &[], |all| {
                let all = Volumes { assignment, ..*all };
                all.before_apply(&Claims::default(), Reuse::Last, false, "")
            });
            let Ok([VolumeChange::Keep(_, keeping)]) = changes.as_deref() else {
                panic!("it is not kept");
            };
            assert_eq!(keeping.origin.as_ref().unwrap().is_forgotten, is_forgotten);
            assert_eq!(keeping.until.is_none(), is_forgotten);
        }
    }

    #[test]
    fn a_claim_that_is_only_named_does_not_get_older_data() {
        let older = [kept(KeptReason::Moved)];
        let wanted = Claims {
            named: ["data".to_owned()].into(),
            ..Claims::default()
        };
        let changes = with(&[], &older, |all| {
            all.before_apply(&wanted, Reuse::Nothing, true, "")
        });
        assert_eq!(changes, Ok(vec![VolumeChange::SetAside(older[0].clone())]));
    }

    /// The end that a volume has on day 90, if its application has this status.
    fn end_of(volume: &KeptVolume, status: &Value, retention: Retention) -> Option<Timestamp> {
        let assign = &records(CopyRole::Active, &[]).assign.unwrap().0;
        let app = Successor {
            assign,
            status: &serde_json::from_value(status.clone()).unwrap(),
            has_machines: volume.keeping.source.starts_with("VirtualMachine/"),
        };
        let app = (status["phase"] != "Deleting").then_some(app);
        review((target().node, volume), app, false, retention, day(90)).until
    }

    fn changed(mut volume: KeptVolume, change: impl FnOnce(&mut Keeping)) -> KeptVolume {
        change(&mut volume.keeping);
        volume
    }

    fn loss() -> Value {
        json!([{"id": "a", "dataAt": target(), "emptyAt": target()}])
    }

    #[test]
    fn the_only_copy_has_an_end_only_if_the_operator_has_chosen_a_time() {
        let (running, default) = (json!({"phase": "Running"}), Retention::default());
        for reason in [KeptReason::Moved, KeptReason::Removed, KeptReason::Deleted] {
            let changes = with(&[claim(false)], &[], |all| {
                let retention = default;
                Volumes { retention, ..*all }.before_removal(Disposal::Keep(reason))
            });
            let new = changed(kept(reason), |one| one.until = None);
            let note = VolumeChange::Keep(new.location.clone(), new.keeping.clone());
            assert_eq!(changes, [note]);
            assert_eq!(end_of(&new, &running, default), None);
            assert_eq!(end_of(&new, &running, CHOSEN), Some(day(120)));
            for writes in [None, Some(Writes::OnlyHere), Some(Writes::Standby)] {
                // Version 0.8 has noted an end for each of these.
                let old = changed(kept(reason), |one| {
                    (one.may_expire, one.writes) = (false, writes);
                });
                assert_eq!(end_of(&old, &running, default), None);
                assert_eq!(end_of(&old, &json!({"phase": "Deleting"}), default), None);
                assert_eq!(end_of(&old, &running, Retention::Forever), None);
                assert_eq!(end_of(&old, &running, CHOSEN), Some(day(30)));
            }
        }
    }

    #[test]
    fn a_copied_volume_has_an_end_while_its_application_has_its_data() {
        let copied = changed(kept(KeptReason::Moved), |one| {
            one.writes = Some(Writes::Copied);
        });
        let held =
            json!({"id": "", "site": "", "maxLossSeconds": 1, "bytes": 1, "hasCrashed": true});
        for (status, expected) in [
            (json!({"phase": "Running"}), Some(day(30))),
            (json!({"phase": "Deleting"}), Some(day(30))),
            (json!({"phase": "Lost"}), None),
            (json!({"phase": "Unplaceable"}), None),
            (json!({"phase": "Running", "losses": loss()}), None),
            (json!({"phase": "Degraded", "standby": held}), None),
        ] {
            let end = end_of(&copied, &status, Retention::default());
            assert_eq!(end, expected, "{status}");
        }
        let waiting = changed(copied, |one| one.until = None);
        let lasting = changed(waiting.clone(), |one| one.may_expire = false);
        for (volume, phase, expected) in [
            (&waiting, "Running", Some(day(120))),
            (&waiting, "Deleting", None),
            (&lasting, "Running", None),
        ] {
            let status = json!({"phase": phase});
            assert_eq!(end_of(volume, &status, Retention::default()), expected);
        }
    }

    #[test]
    fn a_volume_gets_an_end_when_an_empty_start_without_it_is_confirmed() {
        let left = |source: &str, origin: Value| {
            changed(kept(KeptReason::Moved), |one| {
                (one.until, one.source) = (None, source.to_owned());
                one.origin = serde_json::from_value(origin).unwrap();
            })
        };
        let claim = left("", json!({"began": day(1), "confirmed": ["old"]}));
        let dropped = changed(claim.clone(), |one| one.reason = KeptReason::Removed);
        let (disk, unknown) = (left("VirtualMachine/a", Value::Null), left("", Value::Null));
        for (volume, began, confirmed, is_open, has_end) in [
            (&claim, Some(day(2)), "new", false, true),
            (&claim, Some(day(2)), "old", false, false),
            (&claim, Some(day(2)), "new", true, false),
            // It has started from its standby, which lacks the last writes of this volume.
            (&claim, Some(day(1)), "new", false, false),
            (&dropped, Some(day(2)), "new", false, false),
            (&disk, None, "new", false, true),
            (&disk, None, "new", true, false),
            (&unknown, None, "new", false, false),
        ] {
            let status = json!({"phase": "Running", "losses": if is_open { loss() } else { json!([]) },
                "origin": {"began": began, "confirmed": [confirmed]}});
            let end = end_of(volume, &status, Retention::default());
            assert_eq!(end, has_end.then(|| day(120)), "{status} {volume:?}");
        }
    }

    #[test]
    fn the_time_of_a_volume_begins_when_it_is_neither_named_nor_the_standby() {
        let (mut volume, node) = (kept(KeptReason::Moved), target().node);
        let mut assign = records(CopyRole::Active, &[]).assign.unwrap().0;
        let status = &serde_json::from_value(json!({"phase": "Running"})).unwrap();
        for (is_named, is_standby, now, expected) in [
            (false, true, 1, None),
            (false, false, 2, Some(day(32))),
            (false, false, 3, Some(day(32))),
            (true, false, 4, None),
            (false, false, 5, Some(day(35))),
        ] {
            assign.carry_over.copied = Some(Box::new(Copied {
                from: target(),
                to: target(),
                captured_at: None,
                later: Vec::new(),
                left: Some(Left {
                    at: day(0),
                    epoch: volume.keeping.epoch,
                    claims: ["data".to_owned()].into(),
                    is_standby,
                }),
            }));
            let app = Some(Successor {
                assign: &assign,
                status,
                has_machines: false,
            });
            let retention = Retention::default();
            volume.keeping = review((node, &volume), app, is_named, retention, day(now));
            let Keeping {
                until,
                writes,
                since,
                ..
            } = volume.keeping;
            assert_eq!(
                (until, writes, since),
                (expected, Some(Writes::Copied), day(0))
            );
        }
    }

    #[test]
    fn a_job_set_that_is_created_again_gets_its_claim_back_only_if_it_retains_it() {
        let kept = [kept(KeptReason::Removed)];
        for (is_retained, expected) in [
            (true, VolumeChange::Reuse(kept[0].clone(), UID)),
            (false, VolumeChange::SetAside(kept[0].clone())),
        ] {
            let wanted = Claims {
                of_job_sets: [("data".to_owned(), is_retained)].into(),
                ..Claims::default()
            };
            let changes = with(&[], &kept, |all| {
                all.before_apply(&wanted, Reuse::Last, false, "")
            });
            assert_eq!(changes, Ok(vec![expected]));
        }
    }

    #[test]
    fn older_data_is_set_aside_or_keeps_the_copy_from_starting() {
        let mut older = [kept(KeptReason::Moved)];
        assert_eq!(
            start(&older, Reuse::Inherited),
            Ok(vec![VolumeChange::SetAside(older[0].clone())])
        );
        assert_eq!(
            start(&older, Reuse::Last),
            Ok(vec![VolumeChange::Reuse(older[0].clone(), UID)])
        );
        older[0].can_set_aside = false;
        let why = start(&older, Reuse::Inherited).unwrap_err().message;
        assert!(
            why.contains("--use-kept-volumes") && why.contains("--abandon-data"),
            "{why}"
        );
        older[0].keeping.reason = KeptReason::Deleted;
        older[0].keeping.uid = AppUid::new(uuid::Uuid::from_u128(2));
        assert_eq!(
            start(&older, Reuse::Inherited),
            Ok(vec![VolumeChange::Reuse(older[0].clone(), UID)])
        );
    }

    #[test]
    fn machines_that_had_data_are_not_replaced_by_empty_ones() {
        for kept in [&[][..], &[kept(KeptReason::Moved)]] {
            let why = start(kept, Reuse::Undecided).unwrap_err().message;
            assert!(why.contains("had data at oslo"), "{why}");
        }
    }

    #[test]
    fn only_its_user_brings_back_the_newest_volume_that_was_set_aside() {
        let aside = [3, 5].map(|index| {
            let mut volume = KeptVolume {
                location: format!("ns/data-{index}"),
                ..kept(KeptReason::Moved)
            };
            volume.keeping.epoch = epoch(index);
            volume
        });
        assert_eq!(start(&aside, Reuse::Last), Ok(Vec::new()));
        assert_eq!(
            start(&aside, Reuse::Any),
            Ok(vec![VolumeChange::Reuse(aside[1].clone(), UID)])
        );
    }

    #[test]
    fn a_volume_is_published_then_announced_then_deleted() {
        let kept = [kept(KeptReason::Moved)];
        let spec = VolumeSpec {
            target: target(),
            volume: kept[0].clone(),
        };
        let unchanged = |volume: &KeptVolume| volume.keeping.clone();
        let on = |number: i64, objects: &[Published]| {
            chores(&target(), &kept, objects, (CHOSEN, day(number)), unchanged)
        };
        assert_eq!(on(99, &[]), [Chore::Publish(spec.clone())]);
        let mut objects = [Published {
            spec: spec.clone(),
            is_deleted: false,
            announced: None,
        }];
        assert_eq!(on(22, &objects), []);
        assert_eq!(on(23, &objects), [Chore::Announce(spec.clone())]);
        for (announced, last) in [(23, 29), (40, 43)] {
            objects[0].announced = Some(Timestamp::from_millis(announced * DAY));
            assert_eq!(on(last, &objects), []);
            assert_eq!(on(last + 1, &objects), [Chore::Delete(kept[0].clone())]);
        }
        // The end that version 0.8 has announced does not come.
        let late = (Retention::default(), day(99));
        let spared = chores(&target(), &kept, &objects, late, |volume| {
            review((target().node, volume), None, false, late.0, late.1)
        });
        let without_end = changed(kept[0].clone(), |one| one.until = None);
        assert_eq!(spared, [Chore::Renew(without_end)]);
        assert_eq!(
            chores(&target(), &[], &objects, late, unchanged),
            [Chore::Withdraw(spec)]
        );
    }
}
