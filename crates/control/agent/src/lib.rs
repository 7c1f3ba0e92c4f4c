//! The decisions of a site's agent, without IO, clocks or randomness.
//!
//! 1. [`orders`] reads from the catalog what the site has to do about an application.
//! 2. [`machine`] decides the next action for one copy. A site has one machine for each copy.
//! 3. [`volumes`] decides which volumes are kept, used again, set aside and deleted.
//! 4. [`reports`] says what the owner is told.
//! 5. [`transfers`] says which volumes the site sends and receives.
//! 6. [`jobs`] says when the Jobs start that may wait.
//! 7. [`custody`] corrects the choice of volumes in a sealed namespace.
//!
//! [`reservations`] keeps the capacity that the site has promised, and [`market`] says what it costs
//! if copies leave for others. [`queue`] orders the applications that wait for capacity.
//! [`power`] says what a site takes and gives up under a power limit.
//!
//! The simulation in `krake-owner` runs this crate together with that one, under faults.

pub mod continuation;
pub mod custody;
pub mod jobs;
pub mod machine;
pub mod market;
pub mod orders;
pub mod origins;
pub mod power;
pub mod queue;
mod replicas;
pub mod reports;
pub mod requests;
pub mod reservations;
#[cfg(test)]
mod testing;
pub mod transfers;
pub mod volumes;
