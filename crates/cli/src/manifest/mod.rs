//! Manifests: reading them with the place of every value, and checking them before they are sent.

pub mod check;
mod encoding;
mod hooks;
pub mod krake;
pub mod load;
mod names;
pub mod observer;
mod python_app;
mod scalar;
mod wrap;
pub mod yaml;

pub use encoding::decode;
pub use load::Document;
pub use names::with_place;
pub use wrap::Wrap;
