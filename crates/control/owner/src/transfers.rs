//! Copying the volumes of an application: for a move, and for its standby.
//!
//! - `choice.rs` says whether a move takes the volumes along, and which sites can receive them.
//! - `moves.rs` leads a move, or a start from the standby, through its stages.
//! - `gate.rs` makes the stop wait for Jobs and rollouts.
//! - `alarm.rs` protects the standby of volumes that look emptied.
//! - `hold.rs` protects the standby of data that has not proven itself since a crash.
//! - `standby.rs` keeps a standby, and freezes one at a site that the constraints exclude.
//! - `start.rs` decides when the application starts from it, and from which capture.
//! - `foresight.rs` tells a command what these rules would do.
//! - `shown.rs` writes the status.
//!
//! One assignment, that of `Step::commit`, makes the receiving site the one with the data. Before
//! it, the application can only start again at its old site. After it, it never starts on the old
//! volumes without its user's word (I13).

pub(crate) mod alarm;
mod choice;
pub(crate) mod foresight;
mod gate;
mod hold;
mod moves;
pub(crate) mod shown;
mod standby;
mod start;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use krake_model::application::{CopyRole, Pin, PinVolumes};
use krake_model::assignment::Assigned;
use krake_model::decision::Target;
use krake_model::transfer::{Motive, Problem, Shape, Stage, Transfer, TransferReport};
use krake_model::{Epoch, NodeId, Steady};
use krake_workload::digest;
use serde_json::json;

pub use self::alarm::{loss_id, open as open_alarm};
pub(crate) use self::choice::handover;
pub(crate) use self::choice::{is_guarded, motive, refusal};
pub(crate) use self::moves::{plan_move, turn_back};
pub(crate) use self::standby::{next_check, pass_on};
use crate::classify::{State, classify};
use crate::excluded::is_excluded;
use crate::variant::variant_at;
use crate::world::{Liveness, World};
use crate::{Memory, StoredApp};

/// What the owner remembers of the transfers of an application.
#[derive(Clone, Debug, Default)]
pub(crate) struct Watch {
    /// The newest report of each node about each transfer, with the assignment that it follows.
    reports: BTreeMap<(String, NodeId), (Epoch, TransferReport)>,
    /// How the move gets on.
    pace: Option<Box<moves::Pace>>,
    /// The sites that could not hold the standby: until when they are avoided, and why.
    avoided: BTreeMap<Target, (Steady, String)>,
}

impl Watch {
    /// Takes a site's report.
    pub(crate) fn report(&mut self, node: NodeId, epoch: Epoch, report: TransferReport) {
        let key = (report.id.clone(), node);
        if self.reports.get(&key).is_none_or(|known| known.0 <= epoch) {
            self.reports.insert(key, (epoch, report));
        }
    }

    fn newest(&self, transfer: &Transfer, at: &Target) -> Option<&TransferReport> {
        Some(&self.reports.get(&(transfer.id.clone(), at.node))?.1)
    }

    /// The report of a site, if it is about the newest assignment.
    fn current(
        &self,
        app: &StoredApp,
        transfer: &Transfer,
        at: &Target,
    ) -> Option<&TransferReport> {
        let (epoch, report) = self.reports.get(&(transfer.id.clone(), at.node))?;
        (Some(*epoch) == app.epoch()).then_some(report)
    }

    /// What holds a transfer up, with the site that says so. A receiver that is not ready makes the
    /// sender fail too, so its reason comes first.
    fn problem(&self, app: &StoredApp, transfer: &Transfer) -> Option<Problem> {
        let sites = [Some(&transfer.to), sender_of(transfer)];
        // Older receivers complain when the sender of a snapshot leaves.
        let sent = self.current(app, transfer, &transfer.from);
        let is_refreshed = transfer.stage == Stage::Standby
            && sent.is_some_and(|one| one.problem.is_none() && one.progress.passes > 0);
        let problems = sites.into_iter().flatten().filter_map(|at| {
            let problem = self.current(app, transfer, at)?.problem.as_ref();
            let problem = problem.filter(|one| one.is_permanent || !is_refreshed)?;
            Some(Problem {
                message: format!("{at}: {}", problem.message),
                is_permanent: problem.is_permanent,
            })
        });
        problems.min_by_key(|problem| !problem.is_permanent)
    }
}

/// The site with the data, unless the application is about to start without it.
fn sender_of(transfer: &Transfer) -> Option<&Target> {
    let starts =
        transfer.is_frozen() || matches!(transfer.stage, Stage::Fencing | Stage::Promoting);
    (!starts).then_some(&transfer.from)
}

/// The transfer at whose end the application changes its site. There is one at most.
pub(crate) fn moving(assign: &Assigned) -> Option<&Transfer> {
    assign.transfers.iter().find(|one| one.motive.is_some())
}

/// The committed move whose volumes the new site has not taken yet. In a sealed namespace, it needs
/// the old site's node for that.
pub(crate) fn handing_over<'a>(app: &'a StoredApp, memory: &Memory) -> Option<&'a Transfer> {
    let (assign, active) = (app.assigned()?, app.active()?);
    let copied = assign
        .carry_over
        .copied
        .as_ref()
        .filter(|one| one.to == active.target)?;
    assign.transfers.iter().find(|one| {
        let waits = match memory.transfers.current(app, one, &one.to) {
            Some(report) => !report.is_done && report.problem.iter().all(|it| !it.is_permanent),
            None => app.status.transfer.is_some() && memory.copies.current(app, &one.to).is_none(),
        };
        waits && (one.stage, &one.from, &one.to) == (Stage::Committed, &copied.from, &copied.to)
    })
}

/// Whether the application is down for a transfer. Only that transfer starts it again.
pub(crate) fn has_stopped(assign: &Assigned) -> bool {
    moving(assign).is_some_and(|transfer| transfer.stage != Stage::Precopy)
}

/// The pin with this word about volumes, unless that has been used.
pub(crate) fn asked(app: &StoredApp, word: PinVolumes) -> Option<&Pin> {
    let used = app.carry_over().and_then(|one| one.pinned.as_ref());
    let pin = app.policy.pin.as_deref();
    pin.filter(|pin| pin.volumes == Some(word) && used != Some(&pin.requested_at))
}

fn is_alive(app: &StoredApp, world: &dyn World, target: &Target) -> bool {
    world.liveness(&target.node, app.policy.detect_after) == Liveness::Alive
}

/// A transfer that has not begun.
fn draft(app: &StoredApp, world: &dyn World, from: &Target, to: &Target) -> Transfer {
    Transfer {
        id: digest(&json!([app.uid, app.epoch(), to])),
        from: from.clone(),
        to: to.clone(),
        stage: Stage::Standby,
        motive: None,
        stops: 0,
        volumes: BTreeMap::new(),
        refresh: None,
        variant: variant_at(app, world, to),
        holds_until: None,
        alarm: None,
        succeeds: None,
        kept: None,
        is_cold: app.policy.data.is_cold,
        frozen_since: None,
    }
}

/// Begins a move with data. If `to` holds the standby, most of the data is there already.
pub(crate) fn begin(
    app: &StoredApp,
    world: &dyn World,
    (from, to): (&Target, &Target),
    motive: Motive,
    next: &mut Assigned,
) {
    let standby = next
        .transfers
        .extract_if(.., |one| one.to == *to && one.stage == Stage::Standby)
        .next();
    next.transfers.push(Transfer {
        stage: Stage::Precopy,
        motive: Some(motive),
        ..standby.unwrap_or_else(|| draft(app, world, from, to))
    });
}

/// Continues the transfers after reports from the sites.
pub(crate) fn advance(
    app: &StoredApp,
    memory: &mut Memory,
    world: &dyn World,
    next: &mut Assigned,
) {
    let (watch, now) = (&mut memory.transfers, world.steady());
    watch.reports.retain(|(id, _), (epoch, _)| {
        // A report can be faster than this node's look at its own assignment.
        Some(*epoch) > app.epoch() || next.transfers.iter().any(|one| one.id == *id)
    });
    watch.avoided.retain(|_, (until, _)| now < *until);
    if next.transfers.is_empty() && app.policy.data.standby.is_none() {
        return;
    }
    let before = next.transfers.clone();
    let mut step = Step {
        app,
        memory,
        world,
        next,
    };
    // Reports are about the stored stages, so each assignment takes one step only.
    for take in [
        Step::follow_alarms,
        Step::follow_volumes,
        Step::thaw,
        Step::fail_over,
        Step::drop_request,
        Step::continue_move,
        Step::finish,
        Step::keep_standby,
    ] {
        take(&mut step);
        if step.next.transfers != before {
            break;
        }
    }
    // Last, because a move that is given up turns into a standby again.
    step.freeze_excluded();
}

/// An assignment whose transfers are being changed.
struct Step<'a> {
    app: &'a StoredApp,
    memory: &'a mut Memory,
    world: &'a dyn World,
    next: &'a mut Assigned,
}

impl Step<'_> {
    fn is_done(&self, transfer: &Transfer, at: &Target) -> bool {
        let report = self.memory.transfers.current(self.app, transfer, at);
        report.is_some_and(|report| report.is_done)
    }

    fn change(&mut self, transfer: &Transfer, change: impl FnOnce(&mut Transfer)) {
        let mut all = self.next.transfers.iter_mut();
        if let Some(found) = all.find(|one| one.id == transfer.id) {
            change(found);
        }
    }

    /// Ends a transfer. Its receiving site deletes the volumes, unless it has kept them.
    fn end(&mut self, transfer: &Transfer) {
        self.next.transfers.retain(|one| one.id != transfer.id);
    }

    /// Tells the receivers which volumes the running application has.
    fn follow_volumes(&mut self) {
        let (app, all) = (self.app, self.next.transfers.iter_mut());
        for transfer in all.filter(|one| matches!(one.stage, Stage::Standby | Stage::Precopy)) {
            let report = self.memory.transfers.current(app, transfer, &transfer.from);
            let runs = app.active().is_some_and(|at| at.target == transfer.from);
            // A capture that lacks a new volume could not be kept.
            let follows = runs && !is_excluded(app, self.world, &transfer.to);
            if let Some(report) = report.filter(|report| follows && !report.volumes.is_empty()) {
                let has_data = standby::captured_at(app, self.memory, transfer).is_some()
                    && transfer
                        .alarm
                        .as_ref()
                        .is_none_or(|one| !one.is_accepted || !one.is_emptied());
                let is_up = classify(app, self.memory, self.world, &transfer.from) == State::Up;
                let mut lost = std::mem::replace(&mut transfer.volumes, report.volumes.clone());
                // The sender does not refresh a standby that has a volume which its own site may
                // have lost.
                lost.retain(|name, old| {
                    let is_replaced = |new: &Shape| !old.id.is_empty() && new.id != old.id;
                    has_data
                        && report.volumes.get(name).map_or(
                            !is_up
                                || transfer
                                    .alarm
                                    .iter()
                                    .any(|one| one.is_emptied() || !one.is_accepted),
                            is_replaced,
                        )
                });
                transfer.volumes.extend(lost);
                transfer.variant = variant_at(app, self.world, &transfer.to);
            }
        }
    }

    /// Whether the copy on the volumes of a committed transfer may still become ready. Its site
    /// holds Helm's hooks back until that transfer ends.
    fn is_starting(&self, transfer: &Transfer) -> bool {
        let (app, next) = (self.app, &*self.next);
        let is_new = next.copy(CopyRole::Active).is_some_and(|copy| {
            let waited = u128::from(self.world.now().millis_since(copy.since));
            copy.target == transfer.to && waited <= app.policy.ready_timeout.as_millis()
        });
        next.back.is_some() || app.is_composed && is_new && next.carry_over.data_at.is_some()
    }

    /// Ends the transfers that lead to no move any more, once their volumes are kept.
    fn finish(&mut self) {
        for transfer in &self.next.transfers.clone() {
            let is_done = self.is_done(transfer, &transfer.to);
            let problem = self.memory.transfers.problem(self.app, transfer);
            match transfer.stage {
                _ if transfer.motive.is_some() => {}
                _ if self.world.has_left(&transfer.to.node) => self.end(transfer),
                // A new epoch would delay the copy that is starting.
                Stage::Committed if is_done && !self.is_starting(transfer) => self.end(transfer),
                Stage::Promoting if is_done => {
                    self.change(transfer, |one| one.stage = Stage::Committed);
                }
                Stage::Promoting if problem.is_some_and(|one| one.is_permanent) => {
                    self.end(transfer);
                }
                _ => {}
            }
        }
    }
}
