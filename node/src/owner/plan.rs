//! The owner's next step for one application. It follows from what is stored, reported and seen,
//! without IO, clock or randomness.
//!
//! [`plan`] looks at states, not at events. It is called again after each change of its inputs and
//! after each effect, until it returns [`Step::Wait`]. It never repeats a step on the same inputs.

mod contact;
mod deletion;
mod exchange;
pub mod leases;
mod memory;
mod migration;
mod placement;
mod restored;
mod running;
mod unplaceable;

use krake_model::application::{ApplicationSpec, CopyRole, FailoverMode};
use krake_model::decision::{Outcome, Target, Trigger};
use krake_model::{AppKey, AppUid, DecisionRecord, Epoch, NodeId, Timestamp};
use krake_placement::decide::JOB;
use krake_placement::spec::ResolvedPolicy;
use krake_workload::needs::Needs;

use self::contact::{Contact, contact, note_silence, takes_back};
use self::deletion::plan_deletion;
pub use self::exchange::{Told, displace, is_voluntary, needs_now};
use self::memory::AVOIDED_MS_MAX;
pub use self::memory::{Memory, Refusal};
use self::migration::settle;
use self::placement::plan_placement;
use self::restored::recall;
use self::running::plan_running;
use self::unplaceable::{EXCLUDED_LOOK_MS, RETRY_MS_MAX};
use crate::records::{AssignRecord, Assigned, AssignedCopy, CopyReport, ReportedState, Tombstone};
use crate::world::{Sight, World};

/// Kinds that do not run by themselves. An application of these kinds is over when its jobs are.
const PASSIVE: [&str; 9] = [
    JOB,
    "v1/ConfigMap",
    "v1/Secret",
    "v1/Service",
    "v1/ServiceAccount",
    "v1/PersistentVolumeClaim",
    "networking.k8s.io/v1/NetworkPolicy",
    "rbac.authorization.k8s.io/v1/Role",
    "rbac.authorization.k8s.io/v1/RoleBinding",
];

/// How often an application with a copy at a suspect site is checked.
const SUSPECT_LOOK_MS: i64 = 500;
/// How often an application with a copy at a lost site is checked.
const LOST_LOOK_MS: i64 = 10_000;

/// Everything that is stored about one application.
#[derive(Clone, Debug)]
pub struct StoredApp {
    /// Its namespace and name.
    pub app: AppKey,
    /// Its identity.
    pub uid: AppUid,
    /// The generation of its spec.
    pub generation: i64,
    /// The spec.
    pub spec: ApplicationSpec,
    /// What the spec needs.
    pub needs: Needs,
    /// The spec's policy with defaults filled in.
    pub policy: ResolvedPolicy,
    /// Whether it is being deleted.
    pub deleting: bool,
    /// Its assignment to sites, with the epoch of that record.
    pub assign: Option<(Assigned, Epoch)>,
    /// The decision that is shown for it.
    pub decision: Option<DecisionRecord>,
}

impl StoredApp {
    /// Whether its newest spec is assigned to the sites.
    pub fn is_newest(&self) -> bool {
        let assign = self.assign.as_ref();
        assign.is_some_and(|(assign, _)| assign.generation == self.generation)
    }

    /// Whether it may move while its site is alive. An application with volumes restarts elsewhere
    /// with empty ones, so it moves only if its user allows that.
    pub fn may_move(&self) -> bool {
        let allowed = self.policy.migration_enabled;
        allowed.unwrap_or(!self.needs.has_data)
    }
}

/// Whether a site counts as lost for an application. The site where it runs (`is_current`) counts
/// as lost only if the application does not wait for its site.
pub fn counts_as_lost(policy: &ResolvedPolicy, sight: Sight, is_current: bool) -> bool {
    let gives_up = policy.failover_mode != FailoverMode::Never && sight == Sight::Lost;
    sight != Sight::Alive && (!is_current || gives_up)
}

/// What to do next.
#[derive(Clone, Debug)]
pub enum Step {
    /// Do nothing until something changes, or until this time.
    Wait(Timestamp),
    /// Ask the site to reserve capacity, then plan again.
    Reserve(Target, Box<DecisionRecord>),
    /// Ask the site again to keep the promised capacity, then plan again.
    Hold(Target),
    /// Store this assignment, then plan again.
    Assign(Box<Assigned>, Option<Box<DecisionRecord>>),
    /// No site fits: show this decision.
    Unplaceable(Box<DecisionRecord>),
    /// It stays where it is, but for a new reason: show this decision.
    Stays(Box<DecisionRecord>),
    /// No copy is left at any site that is alive: remove the application.
    Finish(Option<Tombstone>),
}

/// Decides the next step for an application.
pub fn plan(app: &StoredApp, memory: &mut Memory, world: &dyn World) -> Step {
    let copies = app.assign.iter().flat_map(|(assign, _)| &assign.copies);
    memory.nodes = copies.map(|copy| copy.target.node).collect();
    let silent_until = note_silence(app, memory, world);
    let silent_until = silent_until.min(leases::note_ends(app, memory, world));
    match step(app, memory, world) {
        Step::Wait(until) => Step::Wait(until.min(next_verdict(app, world)).min(silent_until)),
        Step::Assign(mut next, decision) => {
            leases::set_terms(app, &mut next);
            Step::Assign(next, decision)
        }
        step => step,
    }
}

/// When to check the silent sites of its copies again. Whether a site is lost follows from time and
/// from what other members report, so no event at this node triggers the check.
fn next_verdict(app: &StoredApp, world: &dyn World) -> Timestamp {
    let copies = app.assign.iter().flat_map(|(assign, _)| &assign.copies);
    let waits =
        copies.filter_map(
            |copy| match world.sight(&copy.target.node, app.policy.detect_after) {
                Sight::Alive => None,
                Sight::Suspect => Some(SUSPECT_LOOK_MS),
                Sight::Lost => Some(LOST_LOOK_MS),
            },
        );
    let wait = waits.min().unwrap_or(i64::MAX);
    world.now().plus_millis(wait)
}

fn step(app: &StoredApp, memory: &mut Memory, world: &dyn World) -> Step {
    let now = world.now();
    let latest = now.plus_millis(AVOIDED_MS_MAX);
    memory.refusals.retain(|_, refusal| {
        refusal.generation == app.generation && now < refusal.until && refusal.until <= latest
    });
    // Before the check for isolation, because a restored federation has no other members at first.
    if let Some(next) = recall(app, memory, world) {
        return Step::Assign(Box::new(next), None);
    }
    // A node that hears few members may itself be cut off, and should not move applications from
    // sites that only it does not hear. Members that have not come back since a restore may run
    // copies that the catalog does not know.
    let is_unsure = world.awaits_members() || (!app.deleting && runs_unseen(app, world));
    if world.isolated() && is_unsure {
        return Step::Wait(now.plus_millis(1000));
    }
    if app.deleting {
        return plan_deletion(app, memory, world);
    }
    let Some((assign, epoch)) = &app.assign else {
        if let Some(step) = exchange::take_up(app, memory, world, None) {
            return step;
        }
        let waits = memory
            .waiting
            .is_some_and(|(generation, _)| generation == app.generation);
        let longest = if memory.excluded {
            2 * EXCLUDED_LOOK_MS
        } else {
            RETRY_MS_MAX
        };
        let later = memory.not_before(now, longest);
        if let Some(later) = later.filter(|_| waits && memory.reserved.is_none()) {
            return Step::Wait(later);
        }
        return plan_placement(app, memory, world, None, Trigger::SpecChanged);
    };
    if let Some(next) = leases::known_at_sites(app, memory) {
        return Step::Assign(Box::new(next), None);
    }
    if let Some(next) = settle(app, assign, *epoch, memory, world) {
        if next.copies.len() < assign.copies.len() {
            // The copy that is gone may have kept a site from taking the application.
            memory.next_look = Timestamp::default();
        }
        return Step::Assign(Box::new(next), None);
    }
    plan_running(app, assign, *epoch, memory, world)
}

/// Whether a copy may be running at a site that this node does not hear.
fn runs_unseen(app: &StoredApp, world: &dyn World) -> bool {
    let copies = app.assign.iter().flat_map(|(assign, _)| &assign.copies);
    let mut running = copies.filter(|copy| copy.role != CopyRole::Deleting);
    running.any(|copy| {
        let node = &copy.target.node;
        !world.has_left(node) && world.sight(node, app.policy.detect_after) != Sight::Alive
    })
}

/// Whether an application ends: it has a job, and nothing else that keeps running.
pub fn runs_once(needs: &Needs) -> bool {
    let is_passive = |kind: &String| PASSIVE.contains(&kind.as_str());
    needs.kinds.contains(JOB) && needs.kinds.iter().all(is_passive)
}

/// The key of a site's reports about a copy. It has the UID, because an earlier application of the
/// same name may still be reported.
pub fn reported_by(app: &StoredApp, target: &Target) -> (AppUid, NodeId, String) {
    (app.uid, target.node, target.backend.clone())
}

fn report<'a>(
    app: &StoredApp,
    memory: &'a Memory,
    target: &Target,
    epoch: Epoch,
) -> Option<&'a CopyReport> {
    let report = memory.reports.get(&reported_by(app, target));
    report.filter(|report| report.epoch == epoch)
}

/// Whether a copy has come up. A running job counts, since it may take arbitrarily long.
fn is_up(report: &CopyReport) -> bool {
    report.works || report.state == ReportedState::Ready
}

fn is_gone(app: &StoredApp, memory: &Memory, target: &Target, epoch: Epoch) -> bool {
    report(app, memory, target, epoch).is_some_and(|r| r.state == ReportedState::Gone)
}

fn set_role(copy: &mut AssignedCopy, role: CopyRole, now: Timestamp) {
    if copy.role != role {
        copy.role = role;
        copy.since = now;
    }
}

/// An assignment without copies.
fn unassigned(app: &StoredApp) -> Assigned {
    Assigned::from(AssignRecord {
        uid: app.uid,
        app: app.app.clone(),
        generation: app.generation,
        copies: Vec::new(),
        pending: None,
    })
}

/// Whether an outcome belongs into the history of decisions.
pub const fn is_change(outcome: Outcome) -> bool {
    matches!(
        outcome,
        Outcome::Placed | Outcome::Moved | Outcome::Unplaceable
    )
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::owner::testing::Play;
    use crate::testing::node;

    #[test]
    fn an_app_at_a_suspect_site_is_looked_at_often() {
        let mut play = Play::new(&[300.0, 20.0]);
        play.settle();
        play.report(2, ReportedState::Ready);
        let calm = play.settle();
        assert_eq!(calm.millis_since(play.world.now), 5000);
        // The owner checks these nodes when they fall silent.
        assert_eq!(play.memory.nodes, [node(2)].into());
        play.world.suspect.insert(node(1));
        assert_eq!(play.settle(), calm, "it does not run there");
        play.world.suspect.insert(node(2));
        assert_eq!(play.settle().millis_since(play.world.now), 500);
        assert_eq!(play.copies(), "site2:active");
        play.world.suspect.clear();
        // Other members may hear a lost site again.
        play.world.lost.insert(node(2));
        play.settle();
        assert_eq!(play.copies(), "site2:deleting site1:active");
        play.report(1, ReportedState::Ready);
        play.memory.next_look = play.world.now.plus_millis(3_600_000);
        play.app.policy.reschedule_interval = Duration::from_secs(3_600);
        assert_eq!(play.settle().millis_since(play.world.now), 10_000);
    }

    #[test]
    fn who_is_cut_off_decides_nothing() {
        let mut play = Play::new(&[300.0, 20.0]);
        play.settle();
        play.world.lost.insert(node(2));
        play.world.isolated = true;
        play.settle();
        assert_eq!(play.copies(), "site2:active");
    }

    #[test]
    fn who_may_be_cut_off_decides_what_no_silent_site_runs() {
        let mut play = Play::new(&[300.0, 20.0]);
        play.world.suspect.insert(node(2));
        play.world.isolated = true;
        play.settle();
        assert_eq!(play.copies(), "site1:active");

        // The copy at the silent site is removed when the site is back.
        let mut play = Play::new(&[300.0, 20.0]);
        play.settle();
        play.world.lost.insert(node(2));
        play.settle();
        play.world.lost.clear();
        play.world.suspect.insert(node(2));
        play.world.isolated = true;
        play.app.generation += 1;
        play.settle();
        assert!(play.app.is_newest());
        assert_eq!(play.copies(), "site2:deleting site1:active");

        // A deletion goes on, unless members that are missing since a restore may run unknown
        // copies.
        play.app.deleting = true;
        play.world.awaits = true;
        play.settle();
        assert_eq!(play.copies(), "site2:deleting site1:active");
        play.world.awaits = false;
        play.settle();
        assert_eq!(play.copies(), "site2:deleting site1:deleting");
        assert!(!play.finished, "unseen is not gone (I11)");
    }
}
