//! What the drivers for virtual machines share.
//!
//! A driver implements [`Platform`], which only reads and builds. [`Machines`] makes a
//! [`krake_driver::Backend`] of it: it keeps all units in memory, so that applications at rest cost
//! no request, and it has the rules about epochs, data, drift and deadlines.

mod backend;
mod cache;
mod confinement;
mod copies;
mod instances;
mod judge;
mod mark;
mod platform;
mod traffic;
mod volumes;

pub use backend::{Machines, Site};
pub use krake_workload::machines::{Machine, Port, Shape, networks};
pub use mark::{Mark, Part};
pub use platform::{Instance, Order, Platform, Progress, Room, State, Unit};
