//! What happens to volumes when copies come and go (I13).
//!
//! A volume that no copy uses any more is *kept*: its backend stores a note with it, and the site
//! publishes it as a Volume object. Only [`chores`] deletes kept volumes that have data.

use std::time::Duration;

use krake_driver::{BackendError, Claim, Code, VolumeChange};
use krake_model::application::Assignment;
use krake_model::assignment::Assigned;
use krake_model::command::Action;
use krake_model::decision::Target;
use krake_model::transfer::Left;
use krake_model::volume::{Keeping, KeptReason, KeptVolume, VolumeSpec, Writes};
use krake_model::{NodeId, Timestamp};
use krake_workload::data::Claims;

/// How long before its end the deletion of a volume is announced, at most.
const NOTICE_MAX_MS: i64 = 7 * 86_400_000;
/// How often the end of a volume that is in use is put off, within the time for which it is kept.
const RENEWALS: i64 = 30;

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
    /// How long the site keeps volumes. `None`: without end.
    pub keep_for: Option<Duration>,
}

impl Volumes<'_> {
    fn keep(&self, claim: &Claim, reason: KeptReason) -> VolumeChange {
        let mut origin = claim.origin.clone().map(Box::new);
        // No user has removed a claim that is missing in a restored catalog.
        let incarnation = self.assignment.epoch.incarnation;
        let is_forgotten =
            reason == KeptReason::Removed && origin.iter().any(|one| one.incarnation < incarnation);
        (origin.iter_mut()).for_each(|one| one.is_forgotten = is_forgotten);
        let keep_for = self.keep_for.filter(|_| !claim.outlasts && !is_forgotten);
        let keeping = Keeping {
            app: self.assignment.app.clone(),
            uid: self.assignment.uid,
            epoch: self.assignment.epoch,
            claim: claim.name.clone(),
            source: claim.source.clone(),
            reason,
            since: self.now,
            until: keep_for.map(|time| self.now.plus_millis(time.as_millis() as i64)),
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
                    keep_for: None,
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
    /// Store this note with the volume. It has a later end, or says that the volume was copied.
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

/// The chore for a volume at `node` whose writes the last move has taken along.
pub fn mark_copied(node: NodeId, volume: &KeptVolume, assign: &Assigned) -> Option<Chore> {
    left_by(assign, node, volume)?;
    let mut volume = volume.clone();
    let before = volume.keeping.writes.replace(Writes::Copied);
    (before == Some(Writes::OnlyHere)).then_some(Chore::Renew(volume))
}

/// The chores for one backend. `is_needed` says whether an application at the site names a volume.
pub fn chores(
    target: &Target,
    kept: &[KeptVolume],
    published: &[Published],
    now: Timestamp,
    is_needed: impl Fn(&KeptVolume) -> bool,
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
        let Keeping {
            reason,
            since,
            until,
            ..
        } = volume.keeping;
        let object = match published.iter().find(|object| is_of(object, volume)) {
            _ if !volume.bound && reason == KeptReason::Moved => {
                return Some(Chore::Delete(spec.volume));
            }
            Some(object) if object.is_deleted => return Some(Chore::Delete(spec.volume)),
            Some(object) if object.spec == spec => object,
            _ => return Some(Chore::Publish(spec)),
        };
        let until = until?;
        let time = until.millis_since(since) as i64;
        if now >= since.plus_millis(time / RENEWALS) && is_needed(volume) {
            let mut volume = spec.volume;
            (volume.keeping.since, volume.keeping.until) = (now, Some(now.plus_millis(time)));
            return Some(Chore::Renew(volume));
        }
        let notice = (time / 2).min(NOTICE_MAX_MS);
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
    use krake_model::AppUid;
    use krake_model::application::CopyRole;

    use super::*;
    use crate::orders::Order;
    use crate::testing::{UID, epoch, records, run, target};

    const DAY: i64 = 86_400_000;

    fn with<T>(claims: &[Claim], kept: &[KeptVolume], ask: impl Fn(&Volumes<'_>) -> T) -> T {
        let assignment = &run(&records(CopyRole::Active, &[]), None).assignment;
        let keep_for = Some(Duration::from_millis(30 * DAY as u64));
        ask(&Volumes {
            assignment,
            claims,
            kept,
            now: Timestamp::from_millis(0),
            keep_for,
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

    #[test]
    fn the_time_of_a_volume_begins_when_its_use_ends() {
        let volume = kept(KeptReason::Removed);
        let spec = VolumeSpec {
            target: target(),
            volume: volume.clone(),
        };
        let published = [Published {
            spec,
            is_deleted: false,
            announced: None,
        }];
        let now = Timestamp::from_millis(90 * DAY);
        let [Chore::Renew(renewed)] = &chores(&target(), &[volume], &published, now, |_| true)[..]
        else {
            panic!("it is not renewed");
        };
        assert_eq!(renewed.keeping.until, Some(now.plus_millis(30 * DAY)));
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
        let on = |day: i64, objects: &[Published]| {
            chores(
                &target(),
                &kept,
                objects,
                Timestamp::from_millis(day * DAY),
                |_| false,
            )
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
        let late = Timestamp::from_millis(99 * DAY);
        let needed = chores(&target(), &kept, &objects, late, |_| true);
        assert!(matches!(needed[..], [Chore::Renew(_)]));
        assert_eq!(
            chores(&target(), &[], &objects, late, |_| false),
            [Chore::Withdraw(spec)]
        );
    }
}
