//! Sends the same requests to `crates/api/kube-api` and to a real API server, and reports every
//! difference between their answers.
//!
//! A [`Server`] is one of the two. [`generate`] creates a sequence of [`Request`]s from a seed
//! alone, so that a part of it can be repeated. Placeholders stand for values that only the server
//! knows: revisions, UIDs and generated names. [`normal`] removes from an answer what may differ.

mod compare;
mod definition;
mod generate;
mod request;
mod server;

pub use compare::{Names, differences, normal};
pub use definition::definition;
pub use generate::{Dice, generate};
pub use request::{Body, Edit, Request};
pub use server::{Answer, Server, Watch};
