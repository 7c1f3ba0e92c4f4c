//! The decisions of an application's owner, without IO, clocks or randomness.
//!
//! [`plan`] returns the next step for one application, and [`status::status`] what its user sees.
//! Both follow from what is stored ([`StoredApp`]), what the owner remembers ([`Memory`]), and what
//! it sees of the federation ([`world::World`]).
//!
//! Each step first classifies, then decides:
//!
//! 1. `classify.rs` gives each copy one named state.
//! 2. [`krake_model::phase::Phase`] names the phase of the move from the assignment.
//! 3. `migration.rs` continues a move, and `running.rs` decides whether one should begin.
//! 4. `placement.rs` chooses its site, within the limits that `affinity.rs` sets.
//!
//! An application at several sites has a slot for each. [`slots::coordinate`] gives each slot an
//! order, and runs [`plan`] for it.
//!
//! `tests/simulation` runs this crate together with that of the agent, under faults.

mod affinity;
mod app;
mod classify;
mod deletion;
mod departed;
pub mod exchange;
pub mod leases;
mod losses;
mod memory;
mod migration;
mod placement;
mod plan;
pub mod restart;
mod restored;
mod revisions;
mod roles;
mod running;
pub mod slots;
pub mod status;
#[cfg(test)]
mod testing;
mod unplaceable;
pub mod variant;
pub mod what_if;
pub mod wishes;
pub mod world;

pub use self::affinity::{explain, restrict};
pub use self::app::{Revision, StoredApp};
pub use self::memory::Memory;
pub use self::placement::counts_as_lost;
pub use self::plan::{Step, plan};
pub use self::revisions::{assigned_earlier, next_revision};
