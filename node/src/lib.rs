//! `krake-node`: the HTTP routes, the commands, and the start and stop of a site's process. It
//! connects the parts in `crates/runtime`.

pub mod api;
pub mod cli;
pub mod commands;
pub mod open_files;
pub mod reload;
pub mod rpc_server;
pub mod run;
mod systemd;

pub use krake_config as config;
pub use krake_node_catalog::{clock, kinds};
pub use krake_node_objects::{admission, store};
