//! VMware vSphere as a backend, through the SOAP API of a vCenter.
//!
//! A unit is a folder and a resource pool of the same name. A custom field of the folder holds the
//! mark. A machine is cloned from a template, configured in one step, and only then powered on.

mod collector;
mod guest;
mod machine;
mod mark;
mod places;
mod platform;
mod settings;
mod soap;
mod unit;
mod vcenter;
mod watch;
mod xml;

use krake_driver::BackendError;
use krake_machines::{Machines, Site};

pub use settings::Settings;

/// Reads the credentials. The backend need not answer yet. It must be called in a Tokio runtime.
///
/// # Errors
/// When a file that the settings name cannot be used.
pub fn open(settings: &Settings, site: Site) -> Result<Machines, BackendError> {
    let vcenter = vcenter::VCenter::new(settings, site.prefix())?;
    Ok(Machines::new(platform::Vsphere::start(vcenter), site))
}
