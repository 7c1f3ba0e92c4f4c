//! Placement: decides at which site an application runs.
//!
//! The code is pure: it does no IO and reads no clock, and equal inputs give the same decision at
//! every node, byte for byte.
//!
//! A decision takes three steps:
//!
//! 1. [`krake_spec`] checks what the user wrote and fills in defaults.
//! 2. [`krake_workload::needs`] adds up what the manifests need from a site.
//! 3. [`decide::decide`] filters and scores the sites, chooses one, and records why.
//!
//! [`near`] is about the latency from where users are. For several sites, [`wishes`] judges each
//! site by the others, and [`shares`] divides pods between them. [`window`] chooses the hour of a
//! Job that may wait, and [`pauses`] the hours of one that can be interrupted. [`queue`] has the
//! messages about applications that wait for capacity.
//!
//! Five more modules make the federation as a whole better than its single decisions:
//!
//! - [`appraisal`] says what each site is worth to an application, without writing a record.
//! - [`exchange`] lets an application into a full site if others can leave it at a smaller loss.
//! - [`swap`] lets those that leave take the place of the application that comes.
//! - [`trade`] is the part of one application in exchanges, step by step.
//! - [`pace`] limits how often applications move.

pub mod appraisal;
pub mod decide;
pub mod exchange;
pub mod near;
pub mod pace;
pub mod pauses;
pub mod price;
pub mod queue;
pub mod shares;
pub mod swap;
pub mod trade;
pub mod waiting;
pub mod window;
pub mod wishes;
