//! Shared by the end-to-end tests, the system tests and the benchmark: a testnet of real processes,
//! used through its command line like a user would.
#![allow(
    clippy::missing_panics_doc,
    reason = "a test that cannot go on stops with the reason"
)]

mod api;
pub mod apps;
pub mod bad_manifests;
pub mod chromium;
mod client;
pub mod contract;
pub mod custom;
pub mod differential;
pub mod grid;
pub mod helm;
pub mod jobs;
mod kubectl;
pub mod lab;
pub mod npm;
pub mod openid;
pub mod postgres;
pub mod sealed;
pub mod terminal;
pub mod testnet;

pub use kubectl::{kubectl, kubectls};
pub use testnet::{
    Site, Testnet, curl, library, program, refused, run_within, signal, succeeded, unplaceable_app,
    wait_for, while_asking,
};
