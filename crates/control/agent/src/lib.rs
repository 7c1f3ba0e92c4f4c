//! The decisions of a site's agent, without IO, clocks or randomness.
//!
//! 1. [`orders`] reads from the catalog what the site has to do about an application.
//! 2. [`machine`] decides the next action for one copy. A site has one machine for each copy.
//! 3. [`volumes`] decides which volumes are kept, used again, set aside and deleted.
//! 4. [`reports`] says what the owner is told.
//!
//! The simulation in `krake-owner` runs this crate together with that one, under faults.

pub mod machine;
pub mod orders;
mod replicas;
pub mod reports;
#[cfg(test)]
mod testing;
pub mod volumes;
