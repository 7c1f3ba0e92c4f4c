//! What the dashboard shows of the federation, and the events that keep its pages current.
//!
//! A node feeds one [`Model`] from its replicas. Each stream has a [`Cursor`], and gets an event
//! with the changes that the [`Scope`] of its user covers.

mod applications;
mod event;
mod jobs;
mod model;
mod scope;
mod site_jobs;
mod sites;
mod table;

use serde::de::DeserializeOwned;
use serde_json::Value;

pub use self::applications::{Placement, StoredApp};
pub use self::event::SeenGateway;
#[cfg(test)]
pub(crate) use self::event::Update;
pub use self::jobs::{JobDetails, JobRow, StoredJob};
pub use self::model::{Cursor, Examined, Model};
pub use self::scope::Scope;
pub use self::site_jobs::{SiteJob, jobs_of};
pub use self::sites::SeenSite;

/// A field of a stored object, or the default if the object lacks it.
fn field<T: DeserializeOwned + Default>(value: &Value) -> T {
    T::deserialize(value).unwrap_or_default()
}
