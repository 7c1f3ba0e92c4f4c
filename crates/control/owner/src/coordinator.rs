//! The one entry to the owner's decisions, for an application with any number of slots.

use std::collections::{BTreeMap, BTreeSet};

use krake_model::application::ApplicationStatus;
use krake_model::assignment::{Assigned, Tombstone};
use krake_model::decision::Target;
use krake_model::several::{SlotNumber, Variant};
use krake_model::{DecisionRecord, Resources, Steady};
use krake_placement::queue::Ticket;

use crate::ends::left_out;
use crate::plan::{Step, plan};
use crate::revisions::{assigned_earlier, next_revision};
use crate::slots::{self, Change, Commit, Slots};
use crate::status::{assign_event, status};
use crate::variant::variant_of;
use crate::world::World;
use crate::{Memory, RevisionSummary, StoredApp, jobs, queue};

/// The room that a copy needs at a site, and what would run there.
#[derive(Clone, Debug)]
pub struct Room {
    /// The site.
    pub target: Target,
    /// What the copy needs.
    pub needs: Resources,
    /// The bundle of its revision. `None`: that of the spec.
    pub bundle: Option<String>,
    /// How it differs from the manifests of that revision.
    pub variant: Option<Variant>,
    /// The digests of the Jobs that it leaves out.
    pub left_out: BTreeSet<String>,
}

impl Room {
    /// The room for an application at one site, which may run an earlier revision.
    pub fn of(
        (app, memory): (&StoredApp, &Memory),
        earlier: Option<&RevisionSummary>,
        world: &dyn World,
        target: Target,
        needs: Resources,
    ) -> Self {
        Self {
            bundle: earlier.map(|earlier| earlier.bundle.clone()),
            left_out: left_out(app, memory),
            variant: variant_of(app, earlier, world, &target),
            target,
            needs,
        }
    }
}

/// A question to sites.
#[derive(Clone, Debug)]
pub enum Ask {
    /// Which sites have the claims that the manifests only name?
    FindClaims,
    /// Does the site reserve the room for this decision?
    Reserve(Room, Box<DecisionRecord>),
    /// Does the site keep the room that the move in this assignment needs?
    Hold(Room, Box<Assigned>),
    /// Does the site take this ticket into its queue? The caller fills in the ticket's term, and
    /// passes the answer to [`Memory::ticket_answered`] of the whole application.
    Enqueue(Room, Box<Ticket>),
    /// The same for a site that has the manifests already.
    Renew(Target, Box<Ticket>),
}

/// What follows from a round. Another one follows at once, except after `Wait` and `Finish`.
#[derive(Clone, Debug)]
pub enum Next {
    /// Store the statuses that are news, and wait until something changes, or until this time.
    Wait(
        Steady,
        Box<ApplicationStatus>,
        BTreeMap<SlotNumber, ApplicationStatus>,
    ),
    /// Wait for the answer to this question, and note it in the application's memory.
    Ask(Box<Ask>),
    /// Store the status with a decision that changes no assignment.
    Explain(Box<ApplicationStatus>, Box<DecisionRecord>),
    /// Store these changes.
    Commit(Box<Commit>),
    /// One site is left. Replace all records of slots by this assignment, with its decision.
    Reunite(Box<Assigned>, Option<Box<DecisionRecord>>),
    /// Its `ttlAfterFinished` is over: delete the application, and keep its volumes.
    Expire,
    /// No copy is left at any site that is alive: remove the application.
    Finish(Option<Tombstone>),
}

/// Runs one round for an application. `stored` has its slots if it asks for several sites, or still
/// has them. Their questions are asked beside whatever comes next, so that a site that hangs delays
/// no other slot. Such a slot waits for [`Memory::answered`], except after [`Ask::Hold`].
/// Tickets are also sent beside whatever comes next.
pub fn coordinate(
    app: &StoredApp,
    stored: Option<&Slots>,
    memory: &mut Memory,
    world: &dyn World,
) -> (Vec<(SlotNumber, Ask)>, Next) {
    memory.expire_reservations(app, world.steady());
    match stored {
        Some(stored) => slots::round(app, stored, memory, world),
        None => {
            let step = plan(app, memory, world);
            let room = |memory: &Memory, target, needs| {
                let earlier = next_revision(app, memory, world);
                Room::of((app, memory), earlier, world, target, needs)
            };
            let (tickets, due) = match step {
                Step::Assign(..) => (Vec::new(), Steady::NEVER),
                _ => queue::due(app, memory, world, room),
            };
            let step = match step {
                Step::Wait(until) => Step::Wait(until.min(due)),
                step => step,
            };
            let asks = tickets.into_iter().map(|ticket| (0, ticket)).collect();
            (asks, only_slot(app, memory, world, step))
        }
    }
}

/// A single slot needs no order and no record, so the application itself is planned.
fn only_slot(app: &StoredApp, memory: &Memory, world: &dyn World, step: Step) -> Next {
    let status = || Box::new(status(app, memory, world));
    let ask = match step {
        Step::Wait(until) => {
            let status = status();
            return match jobs::kept_until(app, &status, world) {
                Some(kept) => Next::Wait(until.min(kept), status, BTreeMap::new()),
                None => Next::Expire,
            };
        }
        Step::Unplaceable(decision) | Step::Stays(decision) => {
            return Next::Explain(status(), decision);
        }
        Step::Finish(tombstone) => return Next::Finish(tombstone),
        Step::Assign(next, decision) => {
            let event = assign_event(app.assigned(), &next, decision.as_deref(), memory);
            return Next::Commit(Box::new(Commit {
                record: None,
                changes: [(0, Change::Assign(next, decision))].into(),
                events: Vec::from_iter(event),
            }));
        }
        Step::FindClaims => Ask::FindClaims,
        Step::Reserve(target, record) => {
            let earlier = next_revision(app, memory, world);
            Ask::Reserve(
                Room::of((app, memory), earlier, world, target, record.needs),
                record,
            )
        }
        Step::Hold(target) => {
            let assign = Box::new(app.next_assignment());
            let needs = app
                .decision
                .as_ref()
                .map_or(app.needs.resources, |one| one.needs);
            Ask::Hold(
                Room::of(
                    (app, memory),
                    assigned_earlier(app, &assign),
                    world,
                    target,
                    needs,
                ),
                assign,
            )
        }
    };
    Next::Ask(Box::new(ask))
}
