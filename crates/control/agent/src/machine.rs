//! The state machine of one copy that should run.

use std::time::Duration;

use krake_driver::{BackendError, Observed, Phase};
use krake_model::application::{Assignment, FailoverMode};
use krake_model::assignment::{CopyReport, ReportedState};
use krake_model::{Epoch, NodeId, Steady};
use krake_workload::data::Claims;
use krake_workload::title;
use krake_workload::variant::source_digest;
use serde_json::Value;

use crate::orders::Run;
use crate::replicas;
use crate::reports::Reports;

/// The pause after the first failure. It doubles with each further one.
pub const PAUSE_MIN: Duration = Duration::from_millis(200);
/// The longest pause.
pub const PAUSE_MAX: Duration = Duration::from_secs(15);
/// When repairs of a copy follow each other sooner than this, another program keeps changing it
/// back, and the pauses between repairs grow.
const REPAIRS_APART: Duration = Duration::from_secs(1);

/// A backend's answer: the identity of its cluster, and the copy there.
pub type Answer = Result<(Option<String>, Option<Observed>), BackendError>;

/// The state of a copy. The first one that applies counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum State<'a> {
    /// Its backend does not answer.
    Unknown(&'a BackendError),
    /// It began in another cluster than the one that its backend is now.
    Stranded,
    /// Nothing of it exists.
    Absent,
    /// This process has not applied all of its assignment.
    Outdated(&'a Observed),
    /// Another client has changed it.
    Drifted(&'a Observed),
    /// It is as assigned.
    Applied(&'a Observed),
}

/// What to do about a copy.
#[derive(Clone, Debug, PartialEq)]
pub enum Action {
    /// Send this report. Nothing else is needed until something changes.
    Report(CopyReport),
    /// Send this report, and try again after a pause.
    Retry(CopyReport),
    /// Wait until the catalog is known to be up to date.
    AwaitCatalog,
    /// Wait this long.
    Pause(Duration),
    /// Apply these manifests. With `reserve`, count their room as taken first.
    Apply {
        /// The manifests.
        manifests: Vec<Value>,
        /// Whether their pods are not counted yet.
        reserve: bool,
    },
}

/// What a site remembers of a copy. It is lost with the process.
#[derive(Clone, Copy, Debug, Default)]
pub struct Machine {
    /// The assignment that was last applied.
    applied: Option<Epoch>,
    /// The assignment for which room was last reserved.
    reserved: Option<Epoch>,
    /// When the last repair ended, and the shortest pause before the next one.
    repair: Option<(Steady, Duration)>,
}

impl Machine {
    /// Names the state of the copy, and sets the cluster that it is in. `obeyed` is the site's last
    /// assignment. An application that waits for its site gets a cluster only when it has come up
    /// there.
    pub fn classify<'a>(
        &self,
        run: &mut Run,
        obeyed: Option<&Assignment>,
        answer: &'a Answer,
    ) -> State<'a> {
        let assignment = &mut run.assignment;
        let obeyed = obeyed.filter(|obeyed| !obeyed.delete && obeyed.backend == assignment.backend);
        let begun = obeyed.and_then(|obeyed| obeyed.cluster.as_ref());
        assignment.cluster = begun.cloned();
        let (now, observed) = match answer {
            Ok((now, observed)) => (now.as_ref(), observed.as_ref()),
            Err(error) => return State::Unknown(error),
        };
        // Until this process has applied it, the driver reports data whenever there may be some.
        let has_begun =
            observed.is_some_and(|one| one.ready > 0 || (one.has_data && self.applied.is_some()));
        if now.is_some() && (has_begun || run.failover == FailoverMode::Prompt) {
            assignment.cluster = now.cloned();
        }
        // An obeyed assignment keeps its ended Jobs, but the backend may have refused all of it.
        if observed.is_none() && Claims::of(&assignment.manifests).has_data() {
            assignment.manifests.retain(|one| {
                let end = run.told.left_out.get(&title(one));
                end.is_none_or(|end| end.digest != source_digest(one))
            });
        }
        match observed {
            None if begun.zip(now).is_some_and(|(begun, now)| begun != now) => State::Stranded,
            None => State::Absent,
            Some(observed) if self.applied != Some(assignment.epoch) || observed.continues => {
                State::Outdated(observed)
            }
            Some(observed) if observed.drifted => State::Drifted(observed),
            Some(observed) => State::Applied(observed),
        }
    }

    /// The next action, after the assignment is in the site's ledger. `is_newest` says whether the
    /// order is the newest one that the site can know.
    pub fn step(
        &mut self,
        node: NodeId,
        run: &Run,
        state: State<'_>,
        is_newest: bool,
        now: Steady,
    ) -> Action {
        let assignment = &run.assignment;
        let reports = Reports { node, assignment };
        let may_wait = run.failover != FailoverMode::Prompt;
        let is_counted = match state {
            State::Unknown(error) => {
                // While the backend does not answer, it may be another cluster than the copy's.
                let waits = may_wait && assignment.cluster.is_some();
                let report = reports.state(ReportedState::Progressing, Some(error.message.clone()));
                return Action::Retry(CopyReport { waits, ..report });
            }
            State::Applied(observed) => return Action::Report(reports.observed(observed)),
            _ if !is_newest => return Action::AwaitCatalog,
            State::Stranded if may_wait => {
                let why = format!(
                    "backend `{}` is another cluster now, and the application waits for its former one; with `spec.failover.mode: prompt` it would restart with empty volumes",
                    assignment.backend
                );
                return Action::Report(CopyReport {
                    waits: true,
                    ..reports.failed(None, why, false)
                });
            }
            State::Drifted(_) => match self.before_repair(now) {
                Some(pause) => return Action::Pause(pause),
                None => true,
            },
            // The node may have applied it before it restarted.
            State::Outdated(observed) => {
                observed.phase == Phase::Ready || observed.epoch == assignment.epoch
            }
            State::Stranded | State::Absent => self.applied == Some(assignment.epoch),
        };
        let mut manifests = assignment.manifests.clone();
        if self.applied.is_none()
            || matches!(state, State::Outdated(observed) if observed.continues)
        {
            // The driver keeps the number of an object that exists already.
            replicas::start_with(&mut manifests, &run.replicas);
        }
        let is_reserved = self.reserved.replace(assignment.epoch) == Some(assignment.epoch);
        Action::Apply {
            manifests,
            reserve: !is_counted && !is_reserved,
        }
    }

    /// Notes the end of an apply, and its assignment if it has succeeded.
    pub fn applied(&mut self, epoch: Option<Epoch>, now: Steady) {
        self.applied = epoch.or(self.applied);
        if let Some((ended, _)) = &mut self.repair {
            *ended = now;
        }
    }

    /// Makes the next step apply the copy again, because it was stopped or its backend was reset.
    pub const fn restart(&mut self) {
        self.applied = None;
    }

    /// How long to wait before a repair. `None`: it starts now.
    fn before_repair(&mut self, now: Steady) -> Option<Duration> {
        let next = match self.repair.map(|(ended, pause)| (now - ended, pause)) {
            Some((since, pause)) if since < pause => return Some(pause - since),
            Some((since, pause)) if since < pause * 2 + REPAIRS_APART => {
                (pause * 2).clamp(PAUSE_MIN, PAUSE_MAX)
            }
            _ => Duration::ZERO,
        };
        self.repair = Some((now, next));
        None
    }
}

#[cfg(test)]
mod tests {
    use krake_model::application::CopyRole;
    use serde_json::json;

    use super::*;
    use crate::testing::{epoch, ready, records, run, target};

    fn step(machine: &mut Machine, run: &mut Run, answer: &Answer, millis: i64) -> Action {
        let obeyed = run.assignment.clone();
        let state = machine.classify(run, Some(&obeyed), answer);
        machine.step(
            target().node,
            run,
            state,
            true,
            Steady::default().plus_millis(millis),
        )
    }

    #[test]
    fn repairs_that_another_program_undoes_become_rarer() {
        let (mut machine, mut run) = (
            Machine::default(),
            run(&records(CopyRole::Active, &[]), None),
        );
        machine.applied(Some(epoch(2)), Steady::default());
        let drifted = Ok((
            None,
            Some(Observed {
                drifted: true,
                ..ready()
            }),
        ));
        let is_repair = |at: &i64| {
            matches!(
                step(&mut machine, &mut run, &drifted, *at),
                Action::Apply { reserve: false, .. }
            )
        };
        let repairs: Vec<i64> = (0..4000).step_by(100).filter(is_repair).collect();
        assert_eq!(repairs, [0, 100, 300, 700, 1500, 3100]);
    }

    #[test]
    fn an_ended_job_of_a_refused_assignment_does_not_start() {
        let claim = json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "data"}});
        let job = json!({"apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": "seed"}});
        let mut records = records(CopyRole::Active, &[claim, job.clone()]);
        let refused = run(&records, None).assignment;
        let (assign, _) = records.assign.as_mut().unwrap();
        assign.carry_over.completed.insert(source_digest(&job));
        for (observed, has_job) in [(Some(ready()), true), (None, false)] {
            let mut run = run(&records, Some(&refused));
            step(&mut Machine::default(), &mut run, &Ok((None, observed)), 0);
            assert_eq!(run.assignment.manifests.contains(&job), has_job);
        }
    }

    #[test]
    fn a_copy_with_data_waits_for_the_cluster_in_which_it_began() {
        for (failover, waits) in [(FailoverMode::Never, true), (FailoverMode::Prompt, false)] {
            let mut run = Run {
                failover,
                ..run(&records(CopyRole::Active, &[]), None)
            };
            let mut machine = Machine::default();
            step(
                &mut machine,
                &mut run,
                &Ok((Some("old".to_owned()), Some(ready()))),
                0,
            );
            let action = step(
                &mut machine,
                &mut run,
                &Ok((Some("new".to_owned()), None)),
                1,
            );
            assert_eq!(
                matches!(action, Action::Report(CopyReport { waits: true, .. })),
                waits
            );
        }
    }
}
