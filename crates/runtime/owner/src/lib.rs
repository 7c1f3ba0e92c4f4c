//! The owner: decides where the applications of the shards that this node leads run, and keeps
//! their statuses up to date.
//!
//! `controller.rs` follows what changes, and `effects.rs` has the one loop for an application with
//! any number of sites: `loaded.rs` reads it, [`krake_owner::coordinate`] decides, `questions.rs`
//! asks sites, and `writes.rs` stores the result. `exchange.rs` carries out what applications do
//! for each other, and `tickets.rs` talks to the queues of sites.

mod apps;
pub mod controller;
mod effects;
mod exchange;
mod kept;
mod lines;
mod loaded;
mod news;
mod questions;
pub mod slots;
mod tickets;
pub mod traffic;
mod writes;

pub use self::loaded::stored;
