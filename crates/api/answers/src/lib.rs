//! What a node answers under `/v1`, for the node, `krakectl` and the dashboard. Pure.
//!
//! The dashboard's types in `ui/src/lib/types.ts` are generated from the types here. After a
//! change, run `KRAKE_WRITE=1 cargo test -p krake-answers typescript`.

pub mod closing;
pub mod dashboard;
pub mod decisions;
pub mod doctor;
pub mod effects;
pub mod failures;
pub mod health;
pub mod recovery;
pub mod revisions;
pub mod stakes;
pub mod status;
pub mod traffic;
pub mod transfers;
#[cfg(test)]
mod typescript;
