//! Decides when an application starts from its standby, and from which capture.
//!
//! A user confirms one capture. So the standby is frozen first, and the application only stops
//! when the standby's site has reported that it still has this capture, and takes no other.

use std::time::Duration;

use krake_model::Timestamp;
use krake_model::application::{CopyRole, Pin, PinVolumes};
use krake_model::command::Action;
use krake_model::decision::Target;
use krake_model::transfer::{Motive, Stage, Transfer};

use super::choice::costly_setback;
use super::moves::note_setback;
use super::standby::{captured_at, newest, old_volumes};
use super::{Step, asked, has_stopped, is_alive, moving};
use crate::StoredApp;
use crate::classify::{State, classify};
use crate::excluded::{exclusion, is_excluded};
use crate::world::{Liveness, World};

/// How long a site may take to freeze its standby. Its movers may have to start first.
const FREEZE_TIME: Duration = Duration::from_secs(120);
/// How long a standby stays frozen for a request that was refused. With a short interval, each
/// repetition would otherwise lose the race against the next refresh.
const REPEAT_TIME: Duration = Duration::from_secs(30);

/// Why the application must not start from this capture: its user has confirmed another one.
pub(super) fn mismatch(app: &StoredApp, captured_at: Timestamp) -> Option<String> {
    let confirmed = app.confirmed_capture.filter(|at| *at != captured_at)?;
    Some(format!(
        "the standby no longer has the confirmed data of {}, but that of {}. {} starts from that",
        confirmed.to_seconds_string(),
        captured_at.to_seconds_string(),
        app.app.command(Action::UseStandby)
    ))
}

/// Whether the lease of the application's silent site has ended within `maxLoss` of the capture.
/// It ends its running time after the site was last heard.
pub(super) fn is_within_loss(
    app: &StoredApp,
    world: &dyn World,
    from: &Target,
    captured_at: Timestamp,
) -> bool {
    let lease = app.assigned().and_then(|assign| assign.lease);
    let Some((lease, policy)) = lease.zip(app.policy.data.standby.as_ref()) else {
        return false;
    };
    let age = Duration::from_millis(world.now().millis_since(captured_at));
    let silence = (age + lease.terms().run).saturating_sub(policy.max_loss);
    !lease.is_new && world.liveness(&from.node, silence) == Liveness::Lost
}

impl Step<'_> {
    /// Lets the refreshes go on when the request for a standby has ended.
    pub(super) fn thaw(&mut self) {
        let (app, now) = (self.app, self.world.now());
        let pin = app
            .policy
            .pin
            .as_ref()
            .filter(|pin| pin.volumes == Some(PinVolumes::Standby));
        let is_open = asked(app, PinVolumes::Standby).is_some();
        for one in &mut self.next.transfers {
            if one.stage == Stage::Standby && is_excluded(app, self.world, &one.to) {
                continue;
            }
            one.frozen_since.take_if(|since| {
                let is_old = Duration::from_millis(now.millis_since(*since)) > REPEAT_TIME;
                pin.is_none_or(|pin| pin.site != one.to.site) || is_old && !is_open
            });
        }
    }

    /// Begins the start from the standby, at its user's word or when its spec calls for that.
    pub(super) fn fail_over(&mut self) {
        let (app, memory) = (self.app, &*self.memory);
        let active = self.next.copy(CopyRole::Active).map(|copy| &copy.target);
        // The user may have chosen the old volumes a moment before a newer capture ended elsewhere.
        let is_chosen = |one: &Transfer| {
            app.pinned() == Some(&one.to.site) && asked(app, PinVolumes::Standby).is_some()
        };
        let newest = newest(app, memory, self.world);
        let standbys = self
            .next
            .transfers
            .iter()
            .filter(|one| one.refresh.is_some());
        let captured = standbys.filter(|one| captured_at(app, memory, one).is_some());
        let chosen = newest
            .clone()
            .into_iter()
            .chain(old_volumes(app, self.world))
            .chain(captured.cloned())
            .find(is_chosen);
        let Some(standby) = &chosen.or(newest).filter(|_| !has_stopped(self.next)) else {
            return;
        };
        // A first copy to the same site has the names of the claims, and may be complete by now.
        let is_rival = |one: &Transfer| standby.kept.is_some() && one.to.node == standby.to.node;
        let mut rivals = self.next.transfers.iter().filter(|one| is_rival(one));
        if rivals.any(|one| memory.transfers.current(app, one, &one.to).is_none()) {
            return;
        }
        let Some(captured_at) = captured_at(app, memory, standby) else {
            return;
        };
        if let Some(why) = exclusion(app, self.world, &standby.to) {
            if let Some(pin) = asked(app, PinVolumes::Standby).filter(|_| is_chosen(standby)) {
                let why = format!("its constraints exclude that site ({why})");
                self.refuse_request(pin, &standby.to, why);
            }
            return;
        }
        let is_of_data = active
            .or(self.next.pending.as_ref())
            .is_none_or(|at| *at == standby.from);
        let motive = match asked(app, PinVolumes::Standby) {
            _ if !is_of_data || !is_alive(app, self.world, &standby.to) => return,
            Some(pin) if pin.site == standby.to.site => Motive::Pin(pin.requested_at.clone()),
            _ if active.is_some() && self.is_due(standby, captured_at) => Motive::Policy,
            _ => return,
        };
        if let Some(other) = moving(self.next).cloned() {
            self.abort(&other);
        }
        if let (Motive::Pin(_), Some(pin)) = (&motive, asked(app, PinVolumes::Standby)) {
            match self.freeze(standby, captured_at) {
                Ok(true) => {}
                Ok(false) => return,
                Err(why) => return self.refuse_request(pin, &standby.to, why),
            }
        }
        self.next.transfers.retain(|one| !is_rival(one));
        self.next
            .transfers
            .extend(standby.kept.is_some().then(|| standby.clone()));
        self.stop(standby, Stage::Fencing);
        self.change(standby, |one| {
            (one.motive, one.frozen_since) = (Some(motive), None)
        });
    }

    /// Stops the refreshes. Returns whether the standby is sure to keep the confirmed capture.
    ///
    /// # Errors
    /// Why the request is refused.
    fn freeze(&mut self, standby: &Transfer, captured_at: Timestamp) -> Result<bool, String> {
        let (app, now) = (self.app, self.world.now());
        // Nothing refreshes old volumes. Without a named capture, the sites freeze
        // the standby with the stop.
        if standby.kept.is_some() || app.confirmed_capture.is_none() {
            return mismatch(app, captured_at).map_or(Ok(true), Err);
        }
        let Some(since) = standby.frozen_since else {
            self.change(standby, |one| one.frozen_since = Some(now));
            return Ok(false);
        };
        if self.is_done(standby, &standby.to) {
            return mismatch(app, captured_at).map_or(Ok(true), Err);
        }
        let is_late = Duration::from_millis(now.millis_since(since)) > FREEZE_TIME;
        match self.memory.transfers.problem(app, standby) {
            Some(problem) if is_late || problem.is_permanent => Err(problem.message),
            None if is_late => {
                Err("the site did not confirm the capture of its standby".to_owned())
            }
            _ => Ok(false),
        }
    }

    fn refuse_request(&mut self, pin: &Pin, to: &Target, why: String) {
        self.next.carry_over.pinned = Some(pin.requested_at.clone());
        note_setback(self.app, self.next, to, why, false);
    }

    /// Ends a request for the standby that has not begun, once the application is up on its own
    /// volumes. Much later, it would discard writes that its user did not know of.
    pub(super) fn drop_request(&mut self) {
        let (app, mut all) = (self.app, self.next.transfers.iter());
        if let Some((pin, copy)) = asked(app, PinVolumes::Standby).zip(app.active())
            && self.next.carry_over.pinned.as_ref() != Some(&pin.requested_at)
            && !all.any(|transfer| {
                transfer.is_frozen()
                    && transfer.to.site == pin.site
                    && is_alive(app, self.world, &transfer.to)
            })
            && pin.site != copy.target.site
            && classify(app, self.memory, self.world, &copy.target) == State::Up
            && is_alive(app, self.world, &copy.target)
            && !old_volumes(app, self.world)
                .is_some_and(|one| one.to.site == pin.site && is_alive(app, self.world, &one.to))
        {
            self.next.carry_over.pinned = Some(pin.requested_at.clone());
            if let Some(site) = self
                .world
                .sites()
                .iter()
                .find(|site| site.target.site == pin.site)
            {
                let why =
                    "the standby was not available, and the application runs on its own volumes";
                note_setback(app, self.next, &site.target, why.to_owned(), false);
            }
        }
    }

    fn is_due(&self, standby: &Transfer, captured_at: Timestamp) -> bool {
        let (app, world) = (self.app, self.world);
        let policy = app.policy.data.standby.as_ref();
        let is_lost = policy
            .and_then(|one| one.failover_after)
            .is_some_and(|after| {
                world.liveness(&standby.from.node, after.max(app.policy.detect_after))
                    == Liveness::Lost
            });
        is_lost
            && is_within_loss(app, world, &standby.from, captured_at)
            && !crate::volumes::has_word(app)
            && costly_setback(app, &standby.to).is_none()
    }
}
