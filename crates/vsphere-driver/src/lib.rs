//! VMware vSphere as a backend.

use krake_driver::{BackendError, Code};
use krake_machines::{Machines, Site};

/// The driver's keys of an entry of `[[backends]]`.
#[derive(Debug, Clone, serde::Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Settings {}

impl Settings {
    /// Checks what the types do not.
    ///
    /// # Errors
    /// The key, what is wrong with it, and what to do.
    pub fn check(&self) -> Result<(), String> {
        Ok(())
    }
}

/// Reads the credentials. The backend need not answer yet.
///
/// # Errors
/// When a file that the settings name cannot be used.
pub fn open(_settings: &Settings, _site: Site) -> Result<Machines, BackendError> {
    Err(BackendError::new(Code::Unsupported, "not written yet"))
}
