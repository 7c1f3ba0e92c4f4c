//! Holds back the plain Jobs that a site cannot suspend, by not creating them: Pods, operators' kinds,
//! and those that Kueue suspends.

use std::collections::BTreeMap;

use krake_driver::{BackendError, Code, Hold, Observed, Phase, TimedJob, Workload};
use krake_model::Timestamp;
use krake_model::jobs::{JobKind, JobState};
use krake_workload::digest;
use krake_workload::jobs::JobView;
use krake_workload::shipped::origin;
use serde_json::{Value, json};

use super::waiting::{has_only_jobs, order_of};
use crate::backend::{Inner, Known};
use crate::cluster::call;
use crate::ledger::ObjectRef;

/// A Job that is held back in this way.
#[derive(Debug, Clone)]
pub(crate) struct Turn {
    /// The UID of its plain object.
    uid: String,
    since: Timestamp,
    /// Whether the node has started it, so that the next apply creates it.
    pub(crate) has_come: bool,
}

/// Those of a copy.
pub(crate) type Withheld = BTreeMap<ObjectRef, Turn>;

impl Known {
    /// Records that a Pod which must not start twice is gone before its end.
    pub(in crate::backend) fn note_lost(&mut self, object: &ObjectRef, digest: String) {
        self.ledger.failed.push((object.clone(), digest));
        (self.has_run, self.noted) = (true, false);
    }

    /// Adds the Jobs that are held back in this way to the observation of their copy.
    pub(in crate::backend) fn show_withheld(&self, observed: &mut Observed) {
        for (object, turn) in self.plain.iter().flat_map(|plain| &plain.withheld) {
            let kind = JobKind::named(&object.api_version, &object.kind).unwrap_or(JobKind::Job);
            observed.jobs.extend((!turn.has_come).then(|| TimedJob {
                name: kind.label(&object.name),
                component: object.title(),
                state: JobState::Waiting,
                created: turn.since,
                measured: None,
                is_paused: false,
                started: None,
            }));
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
    /// Says whether a plain object still waits for its turn, or has got it since the last apply.
    ///
    /// It also finds a Pod that has gone while the node was down, and that must not start twice.
    pub(in crate::backend) async fn turn_of(
        &self,
        workload: &Workload,
        (object, manifest): (&ObjectRef, &Value),
        before: Option<&Known>,
    ) -> Result<Option<Turn>, BackendError> {
        let Some(job) = JobView::job(manifest).filter(|job| !job.is_suspendable()) else {
            return Ok(None);
        };
        let (uid, _) = origin(manifest).unwrap_or_default();
        let is_held = order_of(workload, object).hold == Some(Hold::Turn);
        let earlier = before.and_then(|known| known.plain.as_ref()?.withheld.get(object));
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
        let live = match self.cache.get(workload.uid, object, &place) {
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
        let is_earlier = origin(&live).is_some_and(|(other, _)| other != uid);
        let is_resumed = object.job(&live).is_some_and(JobView::is_suspended_by_user);
        Ok(
            (is_held && (live.is_null() || is_earlier || is_resumed)).then(|| Turn {
                uid: uid.to_owned(),
                since: crate::meter::now(),
                has_come: false,
            }),
        )
    }
}
