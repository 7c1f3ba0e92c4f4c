//! OpenStack as a backend, through Heat.
//!
//! Each copy of an application is one stack, and the stack's tags hold its mark. The state of the
//! machines comes from Nova, because Heat does not notice when they change.

mod cinder;
mod client;
mod clouds;
mod errors;
mod groups;
mod native;
mod offer;
mod platform;
mod settings;
mod stacks;
mod tags;
mod template;
mod units;

use krake_driver::{BackendError, Code};
use krake_machines::{Machines, Site};

pub use settings::Settings;

/// Reads the credentials. The backend need not answer yet.
///
/// # Errors
/// When a file that the settings name cannot be used.
pub fn open(settings: &Settings, site: Site) -> Result<Machines, BackendError> {
    let client = client::Client::new(settings.clouds_file.clone(), settings.cloud.clone())
        .map_err(|why| BackendError::new(Code::Invalid, why))?;
    Ok(Machines::new(
        platform::OpenStack::new(client, settings.clone(), &site.prefix()),
        site,
    ))
}

/// The items of a JSON array. Any other value has none.
fn items(value: &serde_json::Value) -> &[serde_json::Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

/// A JSON string. Any other value is empty.
fn text(value: &serde_json::Value) -> &str {
    value.as_str().unwrap_or_default()
}
