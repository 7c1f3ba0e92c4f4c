//! The node: one process per site, with the catalog's replicas, the owner of the shards it leads,
//! the site's agent and the API.

pub mod access;
mod admin_token;
pub mod admission;
pub mod adoption;
pub mod api;
pub mod audit;
pub mod built_in;
pub mod catalog;
pub mod cli;
pub mod clock;
pub mod commands;
pub mod controller;
mod custom;
pub mod datadir;
pub mod dependents;
pub mod federation;
pub mod formats;
mod frozen;
mod health_log;
pub mod kinds;
pub mod level;
pub mod membership;
mod namespaces;
pub mod open_files;
mod operators;
pub mod owner;
mod plain;
pub mod quota;
pub mod records;
mod reflect;
pub mod reload;
mod restart;
pub mod rpc;
pub mod rpc_server;
pub mod run;
pub mod savings;
pub mod sealed;
mod shares;
pub mod site;
pub mod store;
mod systemd;
pub mod tasks;
#[cfg(test)]
mod testing;
mod traffic;
mod turns;
pub mod volumes;

pub use krake_config as config;
