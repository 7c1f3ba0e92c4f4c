//! Shared by the end-to-end tests and the benchmark: a testnet of real processes, used through its
//! command line like a user would, and kubectl.
#![allow(
    clippy::missing_panics_doc,
    reason = "a test that cannot go on stops with the reason"
)]

pub mod contract;
pub mod debian;
pub mod differential;
pub mod kubelet;
pub mod lab;
pub mod openid;
pub mod terminal;
pub mod testnet;

pub use testnet::{
    Site, Testnet, kubectls, library, program, refused, run_within, succeeded, unplaceable_app,
    wait_for,
};
