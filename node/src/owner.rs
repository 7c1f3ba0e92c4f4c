//! The owner: decides where the applications of the shards that this node leads run, and keeps
//! their statuses up to date.
//!
//! `controller.rs` follows what changes, `loaded.rs` reads an application, [`krake_owner`] decides
//! the next step, and `effects.rs` carries it out. `exchange.rs` carries out what applications do
//! for each other, and `questions.rs` asks sites for room. For an application at several sites,
//! `slots.rs` reads the records and `slot_effects.rs` writes them.

mod apps;
pub mod controller;
mod effects;
mod exchange;
mod kept;
mod loaded;
mod news;
mod questions;
mod slot_effects;
pub(crate) mod slots;

pub(crate) use self::loaded::stored;
