//! The energy, carbon and cost of applications, and what placement has saved. Pure.

mod power;

pub use power::{Size, Watts};
