//! Names the objects that are not ready or have not ended. A move with data decides by them when it
//! stops the application, and when the application is back.

use krake_model::continuity::{Unready, UnreadyState};
use krake_model::jobs::JobState;
use krake_model::{Timestamp, Viewed as _};
use krake_workload::hooks::Event;
use krake_workload::jobs::{JobKind, JobView, Suspension};
use krake_workload::list;
use krake_workload::rollouts::has_older_pods;
use krake_workload::shipped::has_ended_as;
use serde::Deserialize as _;
use serde_json::Value;

use super::{Inner, Known};
use crate::ledger::{Ledger, ObjectRef, Progress};
use crate::readiness::{Health, runs_once};

/// The hook that keeps a release from being done. It has so many ready pods.
pub(super) fn hook(ledger: &Ledger, ready: u32) -> Option<Unready> {
    let release = ledger.release.as_ref()?;
    let (name, state) = match &release.progress {
        Progress::Done => return None,
        Progress::Next => ("a hook".to_owned(), UnreadyState::Running),
        Progress::Awaits(_, object) => (object.title(), UnreadyState::Running),
        Progress::Failed(_) => ("a hook".to_owned(), UnreadyState::Failed),
    };
    Some(Unready {
        name,
        state,
        ready,
        is_outdated: !release.is_applied && release.event == Event::Upgrade,
        ..Unready::default()
    })
}

/// When work began. Not every operator says so, and a controller says it a moment late. A Pod
/// without that time has no Kubernetes node yet.
fn start_of(object: &ObjectRef, found: &Value) -> Option<Timestamp> {
    let stated = Timestamp::deserialize(&found["status"]["startTime"]).ok();
    let created = found.view().created();
    stated.or(created.filter(|_| !object.has_kind(JobKind::Pod)))
}

fn has_one_try(object: &ObjectRef, found: &Value) -> bool {
    let spec = &found["spec"];
    object.has_kind(JobKind::Pod) && spec["restartPolicy"] == "Never"
        || [spec, &spec["runPolicy"]]
            .iter()
            .any(|it| it["backoffLimit"] == 0)
}

impl Inner {
    /// Whether an object is work that a stop would interrupt.
    fn is_running(&self, known: &Known, object: &ObjectRef, found: Option<&Value>) -> bool {
        let has_end = runs_once(&object.api_version, &object.kind)
            && !known.ledger.has_finished(object)
            && !known.ledger.has_failed(object);
        let Some(found) = found else {
            return has_end && known.applied.contains_key(object);
        };
        if object.has_kind(JobKind::CronJob) {
            return list(&found["status"], "active").iter().any(|run| {
                let mut timed = self.jobs.timed(&self.cache, &known.ledger).into_iter();
                !timed.any(|job| run["name"] == job.name && job.state == JobState::Waiting)
            });
        }
        if self.jobs.is_operated(known.ledger.uid, object) {
            return true;
        }
        // A suspended Job would start over at another site. One that is placed by itself stays anyway.
        let has_progress = found["status"]["succeeded"].as_u64() > Some(0);
        let has_work = match object.job(found).and_then(JobView::suspension) {
            None => true,
            Some(Suspension::Lease) => false,
            Some(Suspension::Site) => has_progress,
            Some(Suspension::User | Suspension::Kueue) => {
                has_progress && !known.ledger.app.is_job()
            }
        };
        has_end
            && !has_ended_as(&object.kind, found)
            && has_work
            && (found["spec"]["restartPolicy"] != "Always" || object.job(found).is_some())
    }

    /// The entry of an object, unless it is ready and does no work with an end.
    pub(super) fn unready(
        &self,
        known: &Known,
        object: &ObjectRef,
        found: Option<&Value>,
        health: &Health,
    ) -> Option<Unready> {
        let place = &known.ledger.namespace;
        let has_trouble = || {
            self.capacity.get().is_some_and(|all| {
                all.trouble(object, place).is_some() || all.why_unplaced(object, place).is_some()
            })
        };
        let state = if self.is_running(known, object, found) {
            UnreadyState::Running
        } else if health.is_ready() {
            return None;
        } else if health.broken
            && found.map_or(object.has_kind(JobKind::Job), |found| {
                object.job(found).is_some() || has_ended_as(&object.kind, found)
            })
        {
            UnreadyState::Failed
        } else if health.broken || health.refused || has_trouble() {
            UnreadyState::Stuck
        } else {
            UnreadyState::Starting
        };
        let work = found.filter(|_| state == UnreadyState::Running);
        Some(Unready {
            name: object.title(),
            state,
            started: work.and_then(|found| start_of(object, found)),
            has_one_try: work.is_some_and(|found| has_one_try(object, found)),
            ready: health.ready,
            is_outdated: health.ready > 0
                && object.api_version == "apps/v1"
                && object.kind != "ReplicaSet"
                && found.is_some_and(has_older_pods),
            ..Unready::default()
        })
    }
}
