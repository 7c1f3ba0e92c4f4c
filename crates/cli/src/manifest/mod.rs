//! Manifests: reading them with the place of every value, and checking them before they are sent.

pub mod check;
mod encoding;
pub mod krake;
pub mod load;
mod names;
pub mod observer;
mod python_app;
mod wrap;

pub use encoding::decode;
use krake_manifests::scalar;
pub use krake_manifests::yaml;
pub use load::Document;
pub use names::with_place;
pub use wrap::Wrap;
