//! What the owner remembers about an application between steps, such as the sites that did not take
//! it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use krake_lease::Waits;
use krake_model::decision::Target;
use krake_model::{AppUid, DecisionRecord, Epoch, NodeId, Timestamp};
use krake_placement::trade::Trade;

use super::leases::End;
use super::{StoredApp, Told};
use crate::records::CopyReport;

/// How long a site is avoided after an application failed there. The time doubles with each further
/// failure.
const FAILURE_TTL_MS: i64 = 60_000;
/// How long a site is avoided after it refused. The time doubles with each further refusal. News
/// from the site end it earlier.
const REFUSAL_TTL_MS: i64 = 10_000;
/// The longest time for which a site is avoided.
pub(super) const AVOIDED_MS_MAX: i64 = 600_000;

/// How often a site is asked again to keep the capacity that a move needs. A site keeps it for
/// `limits.reservation_ttl`, which is 30 s by default.
pub(super) const HOLD_MS: i64 = 10_000;
/// The same after the site could not keep it.
const HOLD_AGAIN_MS: i64 = 2_000;

/// After this many decisions that found it at the best site while no site changed, an application
/// dozes: its decisions become rare until [`Memory::wake`].
const DOZES_AFTER: u8 = 3;
/// The time between the decisions of a dozing application, in its usual intervals and at most.
const DOZE: (i64, i64) = (12, 300_000);

/// What the owner remembers about an application between steps. It is lost with leadership, and
/// rebuilt from reports. There may be very many of these, so rare fields are boxed.
#[derive(Clone, Debug, Default)]
pub struct Memory {
    /// The newest report about each copy, by [`super::reported_by`].
    pub reports: BTreeMap<(AppUid, NodeId, String), CopyReport>,
    /// The nodes of all sites in the assignment.
    pub nodes: BTreeSet<NodeId>,
    /// The epoch of the last assignment whose copy was ready.
    pub was_ready: Option<Epoch>,
    /// Sites that are avoided because they refused the application, or it failed there.
    pub refusals: BTreeMap<Target, Refusal>,
    /// The generation that failed last at each site, and for how many milliseconds the site was
    /// avoided then.
    failures: Pauses,
    /// The same for the sites that refused it.
    refused: Pauses,
    /// Since when no pod of its copy is ready, while one finds no room in its cluster.
    pub(super) homeless_since: Option<Timestamp>,
    /// Since when the clusters of its copies have been silent.
    pub silent_since: BTreeMap<Target, Timestamp>,
    /// The copies of an exclusive application that are to end.
    pub(super) ends: Waits<End>,
    /// When the next request is due to keep the capacity that a move needs.
    pub(super) next_hold: Timestamp,
    /// A granted reservation, with its decision.
    pub reserved: Option<Box<(Target, DecisionRecord)>>,
    /// The site that is better than the current one, and since when.
    pub better_since: Option<(Target, Timestamp)>,
    /// The target of the last decision, with the constraints that do not hold there.
    pub broken: Option<(Target, Vec<String>)>,
    /// When the next decision is due.
    pub next_look: Timestamp,
    /// How many decisions in a row have found it at the best site, while no site changed.
    pub(super) rested: u8,
    /// The decision that is shown while no site fits, without weights, kinds and terms.
    pub unplaceable: Option<Box<DecisionRecord>>,
    /// The generation that waits for a site, and since when.
    pub waiting: Option<(i64, Timestamp)>,
    /// Whether the committed record of each site excludes it, so that no report can help.
    pub excluded: bool,
    /// Its part in exchanges.
    pub trade: Box<Trade>,
    /// What its site knows of it for exchanges.
    pub told: Option<Box<Told>>,
    /// What its site has to learn.
    pub untold: Option<Box<Told>>,
}

/// The last generation that a site did not take, and for how many milliseconds the site was avoided
/// then.
type Pauses = BTreeMap<Target, (i64, i64)>;

/// The next pause for a site: twice as long as the last one for the same generation.
fn next_pause(pauses: &mut Pauses, target: &Target, generation: i64, first: i64) -> i64 {
    let before = pauses.get(target).filter(|(known, _)| *known == generation);
    let millis = before.map_or(first, |(_, millis)| (2 * millis).min(AVOIDED_MS_MAX));
    pauses.insert(target.clone(), (generation, millis));
    millis
}

/// Why, and until when, a site is avoided for an application.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Refusal {
    pub(super) until: Timestamp,
    pub(super) reason: String,
    /// The generation that it is about.
    pub(super) generation: i64,
    /// Whether the application failed there. Otherwise the site refused, or could not be asked.
    pub(super) failed: bool,
}

impl Memory {
    /// Whether the cluster of the copy at `target` has been silent for `limit`.
    pub fn is_silent(&self, target: &Target, now: Timestamp, limit: Duration) -> bool {
        let since = self.silent_since.get(target);
        since.is_some_and(|since| now.millis_since(*since) >= limit.as_millis() as u64)
    }

    /// Notes that the policy of `target` does not admit this generation. Returns whether that is
    /// new.
    pub fn forbid(
        &mut self,
        target: Target,
        generation: i64,
        reason: String,
        now: Timestamp,
    ) -> bool {
        let noted = (generation, FAILURE_TTL_MS);
        let before = self.failures.insert(target.clone(), noted);
        let until = now.plus_millis(FAILURE_TTL_MS);
        self.note(target, now, until, reason, (generation, true));
        before.is_none_or(|(known, _)| known != generation)
    }

    /// Notes that `target` refused this generation.
    pub fn refuse(&mut self, target: Target, generation: i64, reason: String, now: Timestamp) {
        let millis = next_pause(&mut self.refused, &target, generation, REFUSAL_TTL_MS);
        let until = now.plus_millis(millis);
        self.note(target, now, until, reason, (generation, false));
    }

    /// Notes that `target` could not be asked.
    pub fn not_asked(&mut self, target: Target, generation: i64, reason: String, now: Timestamp) {
        let until = now.plus_millis(REFUSAL_TTL_MS);
        self.note(target, now, until, reason, (generation, false));
    }

    /// Notes that a site no longer keeps capacity for a move. If the application is to start there,
    /// the move ends. Otherwise it may go back there, and the site is asked again soon: it may not
    /// have noticed yet that the old copy is gone.
    pub fn not_held(&mut self, app: &StoredApp, target: Target, reason: String, now: Timestamp) {
        let assign = app.assign.as_ref().map(|(assign, _)| assign);
        if assign.is_some_and(|assign| assign.pending.as_ref() == Some(&target)) {
            self.refuse(target, app.generation, reason, now);
        } else {
            self.next_hold = now.plus_millis(HOLD_AGAIN_MS);
        }
    }

    /// Notes that this generation failed at `target`.
    pub(super) fn fail(&mut self, target: Target, generation: i64, reason: String, now: Timestamp) {
        let millis = next_pause(&mut self.failures, &target, generation, FAILURE_TTL_MS);
        let until = now.plus_millis(millis);
        self.note(target, now, until, reason, (generation, true));
    }

    fn note(
        &mut self,
        target: Target,
        now: Timestamp,
        until: Timestamp,
        reason: String,
        (generation, failed): (i64, bool),
    ) {
        self.reserved = None;
        // Another site is chosen at once.
        self.next_look = Timestamp::default();
        if !failed {
            // Earlier refusals last a while longer, so that every site is asked once before the
            // first one is asked again.
            let least = now.plus_millis(REFUSAL_TTL_MS);
            let refusals = self.refusals.values_mut().filter(|known| !known.failed);
            refusals.for_each(|known| known.until = known.until.max(least));
        }
        let refusal = Refusal {
            until,
            reason,
            generation,
            failed,
        };
        self.refusals.insert(target, refusal);
    }

    /// Forgets the refusals of the sites that are `is_meant`, because they have more room or are
    /// back. Returns whether the application waits for a site.
    pub fn ask_again(&mut self, is_meant: impl Fn(&Target) -> bool) -> bool {
        self.refusals
            .retain(|target, refusal| refusal.failed || !is_meant(target));
        self.refused.retain(|target, _| !is_meant(target));
        let waits = self.waiting.is_some() && !self.excluded;
        if waits {
            self.next_look = Timestamp::default();
        }
        waits
    }

    /// The time until the next decision, given the usual one.
    pub(super) fn pause(&self, interval: Duration) -> i64 {
        let usual = interval.as_millis() as i64;
        match self.rested >= DOZES_AFTER {
            true => (usual * DOZE.0).min(DOZE.1).max(usual),
            false => usual,
        }
    }

    /// Notes that a site has changed. Returns whether the application dozed, and needs a decision.
    pub fn wake(&mut self) -> bool {
        let dozed = std::mem::take(&mut self.rested) >= DOZES_AFTER;
        if dozed {
            self.next_look = Timestamp::default();
        }
        dozed
    }

    /// Forgets what speaks against these sites, because their records have changed.
    pub fn forget(&mut self, sites: &BTreeSet<String>) {
        let is_other = |target: &Target| !sites.contains(&target.site);
        self.refusals.retain(|target, _| is_other(target));
        self.refused.retain(|target, _| is_other(target));
        self.failures.retain(|target, _| is_other(target));
    }

    /// When the next decision is due, or `None` if it is due now. A time more than `longest`
    /// milliseconds ahead counts as due, since the clock must have been set back.
    pub(super) fn not_before(&self, now: Timestamp, longest: i64) -> Option<Timestamp> {
        let later = now < self.next_look && self.next_look <= now.plus_millis(longest);
        later.then_some(self.next_look)
    }
}

#[cfg(test)]
mod tests {
    use crate::owner::testing::Play;
    use crate::records::ReportedState;
    use crate::testing::node;

    #[test]
    fn a_site_that_said_no_is_asked_again_when_something_speaks_for_it_or_after_a_while() {
        let mut play = Play::new(&[30.0]);
        play.refusing.insert(node(1));
        play.settle();
        play.pass(1000);
        play.settle();
        assert_eq!(play.asked.len(), 1, "it said no a second ago");
        assert!(play.memory.ask_again(|at| at.node == node(2)));
        play.settle();
        assert_eq!(play.asked.len(), 1, "another one has more room");
        assert!(play.memory.ask_again(|at| at.node == node(1)));
        play.settle();
        assert_eq!(play.asked.len(), 2, "it may still say no");
        // The request did not end the wait.
        assert_eq!(play.settle().millis_since(play.world.now), 1000);
        play.pass(9_999);
        play.settle();
        assert_eq!(play.asked.len(), 2);
        play.refusing.clear();
        play.pass(1);
        play.settle();
        assert_eq!(play.copies(), "site1:active");
        assert!(!play.memory.ask_again(|_| true), "it waits for nothing");
    }

    #[test]
    fn a_site_that_keeps_saying_no_is_asked_more_and_more_rarely() {
        let mut play = Play::new(&[30.0]);
        play.refusing.insert(node(1));
        play.settle();
        let mut asked = vec![0];
        for second in 1..2_000 {
            play.pass(1000);
            play.settle();
            if play.asked.len() > asked.len() {
                asked.push(second);
            }
        }
        let waits: Vec<i64> = asked.windows(2).map(|two| two[1] - two[0]).collect();
        assert_eq!(waits, [10, 20, 40, 80, 160, 320, 600, 600]);
        // A changed spec, or a changed record of the site, may change the answer.
        play.app.generation += 1;
        play.settle();
        assert_eq!(play.asked.len(), asked.len() + 1);
        play.memory.forget(&["site2".to_owned()].into());
        play.pass(1000);
        play.settle();
        assert_eq!(play.asked.len(), asked.len() + 1);
        play.memory.forget(&["site1".to_owned()].into());
        play.pass(1000);
        play.settle();
        assert_eq!(play.asked.len(), asked.len() + 2);
    }

    #[test]
    fn sites_that_take_long_to_say_no_are_asked_once_each() {
        let mut play = Play::new(&[30.0, 40.0, 50.0, 60.0]);
        play.refusing.extend((1..=4).map(node));
        // Together they take longer than a refusal lasts.
        play.answer_time = 4_000;
        play.settle();
        assert_eq!(play.asked, ["site1", "site2", "site3", "site4"]);
        play.pass(10_000);
        play.settle();
        assert_eq!(play.asked.len(), 8);
    }

    #[test]
    fn a_clock_that_is_set_back_stops_nothing() {
        let mut play = Play::new(&[30.0]);
        play.refusing.insert(node(1));
        play.settle();
        play.refusing.clear();
        play.world.now = play.world.now.plus_millis(-3_600_000);
        play.settle();
        assert_eq!(play.copies(), "site1:active");
    }

    #[test]
    fn nothing_speaks_for_a_site_where_the_app_failed() {
        let mut play = Play::new(&[30.0]);
        play.settle();
        play.report(1, ReportedState::Failed);
        play.settle();
        let refused = play.memory.refusals.clone();
        assert_eq!(refused.len(), 1);
        play.memory.ask_again(|_| true);
        assert_eq!(play.memory.refusals, refused);
    }

    #[test]
    fn a_corrected_app_is_tried_again_where_it_failed() {
        let mut play = Play::new(&[30.0]);
        play.settle();
        play.report(1, ReportedState::Failed);
        play.settle();
        assert_eq!(play.memory.refusals.len(), 1);
        play.app.generation += 1;
        play.settle();
        assert!(play.memory.refusals.is_empty());
        play.report(1, ReportedState::Failed);
        play.settle();
        assert_eq!(play.memory.refusals.len(), 1);
        play.report(1, ReportedState::Ready);
        play.settle();
        assert!(play.memory.refusals.is_empty(), "it runs there");
    }

    #[test]
    fn a_site_where_the_app_fails_again_is_avoided_for_longer() {
        let mut play = Play::new(&[500.0, 300.0]);
        play.settle();
        play.world.sites[0].metrics.insert("carbon".to_owned(), 0.0);
        let mut tried = Vec::new();
        for second in 0..600 {
            play.pass(1000);
            play.settle();
            if play.copies().contains("site1:active") {
                tried.push(second);
                play.report(1, ReportedState::Failed);
                play.settle();
                play.report(1, ReportedState::Gone);
            }
        }
        let waits: Vec<i64> = tried.windows(2).map(|two| two[1] - two[0]).collect();
        assert!(tried.len() == 4, "{tried:?}");
        assert!(waits.is_sorted() && waits[2] > 3 * waits[0], "{waits:?}");
    }
}
