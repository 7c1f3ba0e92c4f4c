//! The catalog as a node uses it: typed records, kinds, levels, freezes, seals, and the controller
//! that follows them.

pub mod admin_token;
pub mod catalog;
pub mod clock;
pub mod controller;
pub mod custom;
pub mod frozen;
pub mod kinds;
pub mod level;
pub mod operators;
pub mod records;
pub mod restart;
pub mod sealed;
pub mod shares;
pub mod tasks;
pub mod tenants;
pub mod turns;
pub mod volumes;
