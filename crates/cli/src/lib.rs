//! `krakectl`, the command line of a Krake federation, and a client library for its API.
//!
//! [`client`] connects to any node and fails over to the next one. [`context`] reads the file that
//! says which nodes there are.

mod cli;
pub mod client;
pub mod context;
mod manifest;

pub use cli::main;
pub use cli::savings::table as report_text;
pub use client::Client;
pub use manifest::decode as decode_text;
