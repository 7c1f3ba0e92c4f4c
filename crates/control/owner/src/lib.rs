//! The decisions of an application's owner, without IO, clocks or randomness.
//!
//! [`coordinate`] returns what to do next for one application, and the status that its user sees.
//! Both follow from what is stored ([`StoredApp`]), what the owner remembers ([`Memory`]), and what
//! it sees of the federation ([`world::World`]).
//!
//! An application has a slot for each of its sites, and `plan.rs` finds the next step of a slot:
//!
//! 1. `classify.rs` gives each copy one named state.
//! 2. [`krake_model::phase::Phase`] names the phase of the move from the assignment.
//! 3. `migration.rs` continues a move, and `running.rs` decides whether one should begin.
//! 4. `placement.rs` chooses its site, within the limits that `volumes.rs` sets.
//! 5. `transfers.rs` copies the volumes, for a move or a standby.
//! 6. `queue.rs` keeps its tickets while all sites are full.
//!
//! A new copy continues the old one: `controllers.rs` passes on what the cluster remembers,
//! `singletons.rs` what must not run twice, and `holds.rs` says what prevents a move for a score.
//!
//! `batch.rs` has the rules for a plain Job that is placed by itself.
//!
//! If there are several slots, `slots.rs` first gives each of them an order.
//!
//! `tests/simulation` runs this crate together with that of the agent, under faults.

mod app;
mod batch;
pub mod bursts;
mod classify;
mod continuity;
mod controllers;
mod coordinator;
mod deletion;
mod departed;
pub mod ends;
pub mod exchange;
mod excluded;
pub mod full_names;
mod holds;
mod jobs;
pub mod leases;
mod left_behind;
mod losses;
mod memory;
mod migration;
mod placement;
mod plan;
mod queue;
pub mod restart;
mod restored;
mod revision_summary;
mod revisions;
mod roles;
mod running;
mod singletons;
pub mod slots;
pub mod stakes;
pub mod status;
#[cfg(test)]
mod testing;
pub mod transfers;
mod turns;
mod unplaceable;
pub mod variant;
mod volumes;
pub mod what_if;
pub mod wishes;
mod work;
pub mod world;

pub use self::app::StoredApp;
pub use self::coordinator::{Ask, Next, Room, coordinate};
pub use self::jobs::anticipate;
pub use self::memory::Memory;
pub use self::placement::counts_as_lost;
use self::plan::{Step, plan};
pub use self::revision_summary::RevisionSummary;
pub use self::volumes::{explain, restrict};
