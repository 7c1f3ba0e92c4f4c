//! Whether the application can be stopped for a move without losing work or a working version.

use std::time::Duration;

use krake_model::assignment::ReportedState;
use krake_model::continuity::{Unready, UnreadyState};
use krake_model::transfer::{Motive, Transfer};

use super::Step;
use crate::classify::is_up;
use crate::world::World;
use crate::{Memory, StoredApp, revisions};

/// How long the stop waits for Jobs and hooks, unless `migration.readyTimeout` is longer.
const RUNS_TIME: Duration = Duration::from_secs(300);
/// The most objects that a message names.
const NAMED_MAX: usize = 5;

/// What speaks against the stop. Each text names the objects.
enum Gate {
    Open,
    /// The site has not reported on the newest assignment, or the plain objects do not show that
    /// yet.
    Unknown,
    /// Jobs or hooks have not ended.
    Runs(String),
    /// Objects may still become ready.
    Starts(String),
    /// Only pods of an earlier revision work, and they would not start again.
    Outdated(String),
}

fn gate(app: &StoredApp, memory: &Memory, world: &dyn World, transfer: &Transfer) -> Gate {
    let report = match memory.copies.current(app, &transfer.from) {
        _ if transfer.motive == Some(Motive::Return) => return Gate::Open,
        Some(report) if report.namespace.is_some() || report.state == ReportedState::Failed => {
            report
        }
        _ => return Gate::Unknown,
    };
    // A report may lack the list, such as that of a copy which its site has refused.
    let whole = [Unready {
        name: if report.works {
            "its Jobs"
        } else {
            "the application"
        }
        .to_owned(),
        state: if report.works {
            UnreadyState::Running
        } else {
            UnreadyState::Starting
        },
        is_outdated: !is_up(report)
            && report.ready > 0
            && revisions::last_good(app, memory).is_some(),
        serves: true,
        ..Unready::default()
    }];
    let all = match &report.unready[..] {
        [] if report.state != ReportedState::Ready => &whole,
        all => all,
    };
    let named = |is_meant: &dyn Fn(&Unready) -> bool| {
        let names = all.iter().filter(|one| is_meant(one)).map(|one| {
            let is_it = |job: &str| krake_model::jobs::title_of(job) == one.name;
            let mut own = app.outline.jobs.iter();
            let cause = if own.any(|job| job.is_suspended && is_it(&job.name)) {
                " (suspended, with completions that it would repeat; resume or delete it)"
            } else if report.jobs.iter().any(|job| job.held && is_it(&job.name)) {
                " (stopped by its site's power limit)"
            } else {
                ""
            };
            format!("{}{cause}", one.name)
        });
        Some(Vec::from_iter(names.take(NAMED_MAX)).join(", ")).filter(|names| !names.is_empty())
    };
    // A move that its user has asked for may end old pods that have neither clients nor volumes.
    let is_at_stake = |one: &Unready| {
        one.is_outdated
            && !one.withholds()
            && (one.serves || one.mounts || transfer.motive == Some(Motive::Policy))
    };
    let waited = memory
        .transfers
        .pace
        .as_ref()
        .map(|pace| world.steady() - pace.begun);
    let closed = if waited > Some(app.policy.ready_timeout) || all.iter().any(Unready::withholds) {
        named(&is_at_stake).map(Gate::Outdated)
    } else {
        // Helm waits for the object of a hook to show its end, and a removed copy reports none.
        let is_unshown = app.outline.runs.iter().any(|run| {
            report.completed.contains(&run.digest) && app.shown_running.contains(&run.title)
        });
        named(&|one| one.state == UnreadyState::Starting || is_at_stake(one))
            .map(Gate::Starts)
            .or(is_unshown.then_some(Gate::Unknown))
    };
    let runs = named(&|one| one.state == UnreadyState::Running).map(Gate::Runs);
    runs.or(closed).unwrap_or(Gate::Open)
}

/// What the stop waits for.
pub(super) fn said(
    app: &StoredApp,
    memory: &Memory,
    world: &dyn World,
    transfer: &Transfer,
) -> Option<String> {
    match gate(app, memory, world, transfer) {
        Gate::Runs(names) => Some(format!(
            "the stop waits for {names} to end, and no new Job starts; the move fails at {}",
            transfer.holds_until?.to_seconds_string()
        )),
        Gate::Starts(names) => Some(format!(
            "the stop waits up to {} s for {names} to become ready",
            app.policy.ready_timeout.as_secs()
        )),
        Gate::Open | Gate::Unknown | Gate::Outdated(_) => None,
    }
}

impl Step<'_> {
    /// Whether the application may stop now. `is_copied`: nothing else speaks against that.
    ///
    /// # Errors
    /// Why the move is given up.
    pub(super) fn pass_gate(
        &mut self,
        transfer: &Transfer,
        is_copied: bool,
    ) -> Result<bool, String> {
        let (app, now) = (self.app, self.world.now());
        let limit = RUNS_TIME.max(app.policy.ready_timeout);
        let may_run = transfer.motive != Some(Motive::Return)
            && (app.needs.kinds.contains("batch/v1/CronJob") || !app.status.jobs.is_empty());
        let hold = Some(now.plus_millis(limit.as_millis() as i64));
        let is_over = transfer.holds_until.map(|until| now > until);
        let gate = gate(app, self.memory, self.world, transfer);
        // A pod that restarts late in a long copy gets the whole time, too.
        if let (Gate::Open | Gate::Runs(_), Some(pace)) = (&gate, &mut self.memory.transfers.pace) {
            pace.begun = self.world.steady();
        }
        let holds_until = match (gate, is_over) {
            (Gate::Outdated(names), _) => {
                return Err(format!(
                    "{names} works only with pods of an earlier revision, and those would not start again on its data. Apply a corrected version, or roll back"
                ));
            }
            (Gate::Runs(names), Some(true)) => {
                return Err(format!(
                    "{names} did not end within {} s, and a stop would interrupt it. Wait for it, delete it, or raise `migration.readyTimeout`",
                    limit.as_secs()
                ));
            }
            (Gate::Runs(_), None) if is_copied => hold,
            (Gate::Open, None) if is_copied && may_run => hold,
            (Gate::Open, _) if is_copied => return Ok(true),
            // The stop has become impossible for another reason, so Jobs may start again.
            (Gate::Open | Gate::Starts(_), Some(true)) => None,
            _ => transfer.holds_until,
        };
        self.change(transfer, |one| one.holds_until = holds_until);
        Ok(false)
    }
}
