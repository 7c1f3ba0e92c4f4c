//! Purges: a write of [`PURGE_KEY`] makes every node remove from its files the values of that group
//! that were replaced or deleted up to this write.
//!
//! One pass serves all groups that wait. Each makes a snapshot and drops its log, and then the disk
//! replaces all segments. The pass is noted only at its end, so it begins again after a crash.

use std::collections::BTreeMap;
use std::sync::Arc;

use krake_model::ids::GroupId;
use krake_model::revision::Revision;
use parking_lot::RwLock;

use crate::core::Core;
use crate::disk::{Disk, DiskError, Purged};

/// The key whose write asks for a purge of its group. Its value means nothing.
pub const PURGE_KEY: &str = "purge";

/// The shortest pause between two passes, in ticks. It doubles while requests keep coming.
const PAUSE_TICKS_MIN: u64 = 10;
/// The longest pause. A pass writes the snapshots of its groups and all logs again.
const PAUSE_TICKS_MAX: u64 = 100;
/// Ticks for which a leader keeps entries that another replica lacks. That replica would need a
/// snapshot otherwise, which ends its watches.
const PATIENCE_TICKS: u64 = 20;

/// The purges of one node.
#[derive(Debug)]
pub(super) struct Purges {
    /// What is finished. Other threads read it.
    pub(super) done: Arc<RwLock<Purged>>,
    pass: Option<Pass>,
    ticks: u64,
    /// The tick at which the last pass ended.
    ended_at: u64,
    /// Ticks between that and the next pass.
    pause: u64,
}

#[derive(Debug)]
struct Pass {
    began_at: u64,
    /// For each group: the revision of its request, and the last entry that has to go.
    groups: BTreeMap<GroupId, (Revision, u64)>,
}

impl Purges {
    pub(super) fn new(done: Purged) -> Self {
        Self {
            done: Arc::new(RwLock::new(done)),
            pass: None,
            ticks: 0,
            ended_at: 0,
            pause: 0,
        }
    }

    /// Ends the pass. The next one serves the requests that it has left.
    pub(super) fn end_pass(&mut self) {
        (self.pass, self.ended_at) = (None, self.ticks);
    }

    /// Begins a pass if one is due, and asks its groups for their snapshots.
    pub(super) fn tick(&mut self, core: &mut Core) {
        self.ticks += 1;
        if self.pass.is_none() && self.ticks >= self.ended_at + self.pause {
            self.begin_pass(core);
        }
        let Some(pass) = &mut self.pass else {
            return;
        };
        let is_patient = self.ticks < pass.began_at + PATIENCE_TICKS;
        pass.groups.retain(|id, (_, last)| {
            let Some(group) = core.groups.get(id) else {
                return false;
            };
            if group.raw.store().first() > *last {
                return true;
            }
            // A joint configuration has no snapshot, and must not delay the other groups.
            if group.is_joint() {
                return false;
            }
            if !(is_patient && group.is_lacked(*last)) {
                core.guard(*id, |group, _| group.drop_log(*last));
            }
            true
        });
    }

    fn begin_pass(&mut self, core: &Core) {
        let done = self.done.read();
        let waiting = core.groups.iter().filter_map(|(id, group)| {
            let machine = group.machine.read();
            let asked = machine.get(PURGE_KEY)?.modified;
            (done.get(id) < Some(&asked)).then_some((*id, (asked, machine.applied)))
        });
        let groups: BTreeMap<_, _> = waiting.collect();
        if groups.is_empty() {
            return;
        }
        let is_in_a_row = self.ticks <= self.ended_at + 2 * self.pause;
        let pause = if is_in_a_row { 2 * self.pause } else { 0 };
        self.pause = pause.clamp(PAUSE_TICKS_MIN, PAUSE_TICKS_MAX);
        let began_at = self.ticks;
        self.pass = Some(Pass { began_at, groups });
    }

    /// Continues the pass on the disk, between rounds. After an error nothing may be written any
    /// more.
    pub(super) fn proceed(&mut self, disk: &mut Disk) -> Result<(), DiskError> {
        let Some(Pass { groups, .. }) = &self.pass else {
            return Ok(());
        };
        if !disk.is_purging() {
            if groups.is_empty() {
                self.end_pass();
                return Ok(());
            }
            if groups.iter().any(|(id, (_, last))| disk.needs(*id, *last)) {
                return Ok(());
            }
            disk.begin_purge(groups.iter().map(|(id, (asked, _))| (*id, *asked)))?;
        }
        if disk.continue_purge()? {
            self.done.write().clone_from(disk.purged());
            self.end_pass();
        }
        Ok(())
    }
}
