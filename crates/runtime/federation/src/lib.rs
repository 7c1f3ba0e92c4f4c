//! The federation as one node sees it: the view, calls to other nodes, membership, the audit trail
//! and the data directory.

pub mod audit;
pub mod built_in;
pub mod datadir;
pub mod federation;
pub mod health_log;
pub mod lookup;
pub mod membership;
pub mod rpc;
pub mod set_aside;

// The crate `krake-fixtures` would return the types of another build of this crate.
#[cfg(test)]
extern crate self as krake_node_federation;
#[cfg(test)]
#[allow(dead_code, reason = "other crates use the rest")]
#[path = "../../../../tests/fixtures/src/lib.rs"]
mod testing;
