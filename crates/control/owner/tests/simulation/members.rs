//! What happens to the members of the federation: they restart in order, leave and join again, or
//! are missing after a restore, and a leader may hear none of them.

use std::ops::Range;
use std::time::Duration;

use krake_model::application::{CopyRole, FailoverMode};
use krake_model::assignment::Assigned;
use krake_model::decision::Target;
use krake_model::{NodeId, Steady};
use krake_owner::restart::RESTART_TIME;
use krake_workload::data::allows_empty_volumes;
use rand::RngExt as _;

use crate::catalog::{App, DETECT_AFTER};
use crate::checks::{Seen, require};
use crate::site::Process;
use crate::{Simulation, trace};

/// The state of the members beside their outages.
#[derive(Default)]
pub(crate) struct Members {
    /// The sites whose nodes have left, as they were then.
    pub(crate) departed: Vec<Target>,
    /// When the leader hears no other node, although its shard still commits.
    pub(crate) isolation: Range<Steady>,
    /// When members are missing after a restore.
    pub(crate) missing: Range<Steady>,
}

impl Members {
    pub(crate) fn has_left(&self, node: &NodeId) -> bool {
        self.departed.iter().any(|target| target.node == *node)
    }
}

impl Simulation {
    /// A time that begins now, and lasts for a number of seconds in this range.
    fn span(&mut self, seconds: Range<u64>) -> Range<Steady> {
        self.now..self.now + Duration::from_secs(self.random.random_range(seconds))
    }

    /// A node stops in order. Sometimes it stays away for longer than applications wait for it.
    pub(crate) fn restart(&mut self, site: usize) {
        let time = self.span(20..160);
        self.sites[site].stop(time);
        self.sites[site].announced = self.sites[site].silent.clone();
    }

    /// A site is drained and leaves. Its cluster stays, and joins again with a new node.
    pub(crate) fn depart(&mut self, site: usize) {
        let (drain, away) = (self.span(0..40), self.span(50..120));
        self.sites[site].away = Some(drain.end..away.end);
    }

    pub(crate) fn isolate(&mut self) {
        self.members.isolation = self.span(20..60);
    }

    /// One node starts alone from a backup that has every commit. The others come back later.
    pub(crate) fn restore(&mut self, site: usize) {
        self.elect(site);
        self.members.missing = self.span(20..60);
        for other in (0..self.sites.len()).filter(|other| *other != site) {
            self.sites[other].stop(self.members.missing.clone());
        }
    }

    /// Lets the sites leave and join whose time has come.
    pub(crate) fn change_members(&mut self) {
        let now = self.now;
        for number in 0..self.sites.len() {
            let site = &mut self.sites[number];
            let Some(away) = site.away.clone() else {
                continue;
            };
            let target = site.target.clone();
            if now >= away.end {
                trace(now, || format!("{target} joins again"));
                let byte = 100 + self.members.departed.len() as u8;
                site.target.node = NodeId::from_bytes([byte; 32]);
                (site.away, site.process) = (None, Process::default());
                self.owner.reconsider();
            } else if now >= away.start && !self.members.has_left(&target.node) {
                trace(now, || format!("{target} has left"));
                site.stop(away);
                site.replica.clear();
                for app in 0..self.catalog.len() {
                    self.commit(app, |app| {
                        app.volumes.retain(|one| one.spec.target != target);
                        for tombstone in app.end.iter_mut().flatten() {
                            tombstone.targets.retain(|one| *one != target);
                        }
                    });
                }
                self.members.departed.push(target);
                self.owner.reconsider();
            }
        }
    }

    /// How long the node of a site has to be silent before an application may fail over.
    pub(crate) fn patience(&self, app: &App, site: usize) -> Duration {
        let site = &self.sites[site];
        let waits = site.announced.contains(&self.now)
            && !site.draining
            && app.stored.policy.failover_mode != FailoverMode::Exclusive;
        if waits { RESTART_TIME } else { DETECT_AFTER }
    }

    /// Notes which of these events the active copies go through.
    pub(crate) fn note_members(&mut self, app: usize) {
        let (now, app) = (self.now, self.catalog[app].last().unwrap());
        for (assign, _) in app.assignments() {
            let data_at = assign.carry_over.data_at.as_ref();
            let is_away = data_at.is_some_and(|at| self.members.has_left(&at.node));
            let Some(active) = assign.copy(CopyRole::Active) else {
                self.checks.saw(Seen::WaitForData, is_away);
                continue;
            };
            let is_back = is_away && data_at.is_some_and(|at| at.is_same_place(&active.target));
            self.checks.saw(Seen::ReturnToData, is_back);
            if active.target == self.sites[self.owner.site].target {
                continue;
            }
            let outlasts = |time: &Range<Steady>| {
                time.contains(&now) && now - time.start > DETECT_AFTER + Duration::from_secs(2)
            };
            let mut sites = self.sites.iter();
            let restarts = sites.any(|at| at.target == active.target && outlasts(&at.announced));
            let fails_over = app.stored.policy.failover_mode == FailoverMode::Prompt;
            for (seen, happens) in [
                (Seen::WaitForRestart, restarts),
                (Seen::Isolation, outlasts(&self.members.isolation)),
                (Seen::MissingMembers, outlasts(&self.members.missing)),
            ] {
                self.checks.saw(seen, happens && fails_over);
            }
        }
    }

    /// A leader that may be cut off starts no copy beside one that it does not see, and data at a
    /// site that has left is only given up at its user's word.
    pub(crate) fn check_members(
        &self,
        app: &App,
        before: Option<&Assigned>,
        next: &Assigned,
    ) -> Result<(), String> {
        let (name, now) = (&next.app, self.now);
        require(
            !self.members.missing.contains(&now) || !self.is_isolated(),
            || format!("I11: {name} is assigned while members are missing, at {now:?}"),
        )?;
        let own = &self.sites[self.owner.site].target;
        let old = before.and_then(|before| before.copy(CopyRole::Active));
        let Some(new) = next.copy(CopyRole::Active).map(|copy| &copy.target) else {
            return Ok(());
        };
        let leaves_unseen = old.is_some_and(|old| {
            ![own, new].contains(&&old.target) && !self.members.has_left(&old.target.node)
        });
        require(!self.is_isolated() || !leaves_unseen, || {
            format!("I11: an isolated leader moves {name} at {now:?}")
        })?;
        require(!self.members.has_left(&new.node), || {
            format!("I5: {name} is assigned to {new}, which has left, at {now:?}")
        })?;
        let data_at = before.and_then(|before| before.carry_over.data_at.as_ref());
        let abandons = old.is_none()
            && data_at.is_some_and(|at| self.members.has_left(&at.node) && !at.is_same_place(new));
        let (policy, failover) = (&app.stored.policy, app.spec.failover.as_ref());
        let may_abandon = policy.pin.is_some()
            || allows_empty_volumes(policy.migration_enabled, failover.and_then(|one| one.mode));
        require(!abandons || may_abandon, || {
            format!("I13: {name} starts at {new} without its data, at {now:?}")
        })
    }
}
