//! The site: its agent runs what is assigned to it, reports the results, and reserves capacity.
//!
//! `ledger.rs` keeps the assignments on disk. `report.rs` publishes the site's report, with the
//! metrics that `sources.rs` reads from other systems.

#[allow(
    clippy::disallowed_methods,
    reason = "a sealed namespace is neither adopted nor released"
)]
pub mod adoption;
pub mod agent;
pub mod dependents;
mod forecasts;
pub mod ledger;
pub mod own_record;
pub mod pods;
mod proven;
pub mod report;
pub mod savings;
pub mod sources;
