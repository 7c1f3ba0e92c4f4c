//! Holds back the Jobs that a site cannot suspend, by not creating them: Pods, operators' kinds,
//! and those that Kueue suspends.

use std::collections::BTreeMap;

use krake_driver::{BackendError, Code, Hold, Observed, Phase, TimedJob, Workload};
use krake_model::jobs::{JobKind, JobState};
use krake_model::{Timestamp, Viewed as _};
use krake_workload::digest;
use krake_workload::jobs::JobView;
use krake_workload::shipped::origin;
use serde_json::{Value, json};

use super::waiting::{has_only_jobs, order_of};
use crate::backend::objects::reference;
use crate::backend::{Inner, Known};
use crate::cache::Cache;
use crate::cluster::call;
use crate::ledger::ObjectRef;
use krake_workload::hooks::Chart;

/// A Job that is held back in this way.
#[derive(Debug, Clone)]
pub(crate) struct Turn {
    /// The UID of its plain object, if it is one.
    uid: String,
    since: Timestamp,
    /// Whether the node has started it, so that the next apply creates it.
    pub(crate) has_come: bool,
    /// Whether an apply has failed to create it since.
    is_tried: bool,
}

/// Those of a copy.
pub(crate) type Withheld = BTreeMap<ObjectRef, Turn>;

/// Whether the Job of this manifest is not created yet.
pub(crate) fn waits(turns: &Withheld, manifest: &Value) -> bool {
    !turns.is_empty()
        && ObjectRef::of(manifest)
            .and_then(|object| turns.get(&object))
            .is_some_and(|turn| !turn.has_come)
}

impl Known {
    /// Records that a Pod which must not start twice is gone before its end.
    pub(in crate::backend) fn note_lost(&mut self, object: &ObjectRef, digest: String) {
        self.ledger.failed.push((object.clone(), digest));
        (self.has_run, self.noted) = (true, false);
    }

    /// Whether an object is held back in this way.
    pub(in crate::backend) fn withholds(&self, object: &ObjectRef) -> bool {
        self.turns.get(object).is_some_and(|turn| !turn.has_come)
    }

    /// Takes the Jobs that an apply has not created. The turn of one may have come meanwhile.
    pub(in crate::backend) fn take_turns(&mut self, mut turns: Withheld) {
        for (object, turn) in &mut turns {
            let known = self.turns.get(object).filter(|known| known.uid == turn.uid);
            turn.is_tried = turn.has_come;
            turn.has_come |= known.is_some_and(|known| known.has_come);
        }
        self.turns = turns;
    }

    /// Adds the Jobs that wait, and that no watch shows, to the observation of their copy.
    pub(in crate::backend) fn show_withheld(&self, cache: &Cache, observed: &mut Observed) {
        let waiting = |object: &ObjectRef, created: Timestamp| TimedJob {
            name: JobKind::named(&object.api_version, &object.kind)
                .unwrap_or(JobKind::Job)
                .label(&object.name),
            component: object.title(),
            state: JobState::Waiting,
            created,
            measured: None,
            is_paused: false,
            started: None,
        };
        // A Job must not be overtaken by a later one that the watch shows first.
        let unseen = self.applied.iter().filter(|(object, applied)| {
            applied.waits
                && cache
                    .get(self.ledger.uid, object, &self.ledger.namespace)
                    .is_none()
        });
        observed
            .jobs
            .extend(unseen.map(|(object, _)| waiting(object, crate::meter::now())));
        for (object, turn) in &self.turns {
            observed
                .jobs
                .extend((!turn.has_come).then(|| waiting(object, turn.since)));
            observed.continues |= turn.has_come && !turn.is_tried;
            // Beside other workloads, it counts as little as a suspended Job that waits.
            if has_only_jobs(&self.ledger) && observed.phase == Phase::Ready {
                (observed.phase, observed.works) = (Phase::Progressing, true);
                observed.wanted += 1;
                observed.message = Some(format!("{object}: it waits for its turn at the site"));
            }
        }
    }
}

impl Inner {
    /// Finds the Jobs of a version that are held back, or whose turn has come since the last apply.
    /// The ledger lists one only from its start on, so the others leave the chart.
    pub(in crate::backend) async fn withhold(
        &self,
        workload: &Workload,
        chart: &mut Chart<'_>,
    ) -> Result<Withheld, BackendError> {
        let (mut turns, mut before) = (Withheld::new(), None);
        for manifest in &chart.plain {
            if let Some(job) = JobView::in_queue(manifest).filter(|job| !job.is_suspendable()) {
                let before =
                    before.get_or_insert_with(|| self.known.lock().get(&workload.uid).cloned());
                let object = reference(manifest)?;
                let turn = self
                    .turn_of(workload, (&object, manifest, job), before.as_ref())
                    .await?;
                turns.extend(turn.map(|turn| (object, turn)));
            }
        }
        let listed = before
            .flatten()
            .map(|known| known.ledger.objects)
            .unwrap_or_default();
        let is_listed =
            |one: &Value| ObjectRef::of(one).is_some_and(|one| listed.iter().any(|it| it.is(&one)));
        chart
            .plain
            .retain(|one| !waits(&turns, one) || is_listed(one));
        Ok(turns)
    }

    /// Says whether a Job still waits for its turn, or has got it since the last apply.
    ///
    /// It also finds a Pod that has gone while the node was down, and that must not start twice.
    async fn turn_of(
        &self,
        workload: &Workload,
        (object, manifest, job): (&ObjectRef, &Value, JobView<'_>),
        before: Option<&Known>,
    ) -> Result<Option<Turn>, BackendError> {
        let (uid, _) = origin(manifest).unwrap_or_default();
        let is_held = order_of(workload, object).hold == Some(Hold::Turn);
        let earlier = before.and_then(|known| known.turns.get(object));
        if let Some(turn) = earlier.filter(|turn| turn.uid == uid) {
            return Ok(is_held.then(|| turn.clone()));
        }
        let version = (object.clone(), digest(manifest));
        let ledger = before.map(|known| &known.ledger);
        let was_created = job.starts_once()
            && before.is_some_and(|known| known.begun_at.is_none() && known.plain.is_none())
            && ledger.is_some_and(|it| it.epoch == workload.epoch && it.objects.contains(object));
        let has_ended =
            ledger.is_some_and(|it| it.finished.contains(&version) || it.failed.contains(&version));
        if has_ended || !(is_held || was_created) {
            return Ok(None);
        }
        let place = self.place_of(workload);
        let read = async {
            let api = self.api_for(object, &place).await?;
            call(&object.to_string(), api.get_opt(&object.name)).await
        };
        // An Application has no UID that tells a Job from an earlier one which has just been removed.
        let watched = self
            .cache
            .get(workload.uid, object, &place)
            .filter(|_| !uid.is_empty());
        let live = match watched {
            Some(live) => live,
            None => match read.await {
                Ok(live) => json!(live).into(),
                Err(error) if error.code.is_temporary() => {
                    return Err(BackendError::new(Code::Unreachable, error.message));
                }
                // The apply shows what is wrong with the kind.
                Err(_) => return Ok(None),
            },
        };
        if live.is_null() && was_created {
            if let Some(known) = self.known.lock().get_mut(&workload.uid) {
                known.note_lost(object, version.1);
            }
            return Ok(None);
        }
        let is_earlier = origin(&live).map_or(live.view().is_deleted(), |(other, _)| other != uid);
        let is_resumed = object.job(&live).is_some_and(JobView::is_suspended_by_user);
        Ok(
            (is_held && (live.is_null() || is_earlier || is_resumed)).then(|| Turn {
                uid: uid.to_owned(),
                since: crate::meter::now(),
                has_come: false,
                is_tried: false,
            }),
        )
    }
}
