//! The site: its agent runs what is assigned to it, reports the results, and reserves capacity.
//!
//! `ledger.rs` keeps the assignments on disk, `reservations.rs` the promised capacity, and
//! `market.rs` what it costs if copies leave for others. `report.rs` publishes the site's report, with
//! the metrics in `values.rs`. `sources.rs` reads them from other systems.

pub mod agent;
pub mod ledger;
pub mod market;
pub mod pods;
mod proven;
pub mod report;
pub mod reservations;
pub mod sources;
pub mod units;
pub mod values;
