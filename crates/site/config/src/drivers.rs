//! The kinds of backends. Each driver reads its own keys of an entry of `[[backends]]`.

use std::sync::Arc;

use krake_driver::{Backend, BackendError};
use krake_machines::Site;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer};
use toml::{Table, Value};

/// The keys that every backend has.
const COMMON: &str =
    "name, kind, namespaces, labels, metrics, lost_after, shells and keep_volumes_for";

/// The kind of a backend, with its settings.
#[derive(Clone, Debug)]
#[allow(clippy::large_enum_variant, reason = "a site has a few")]
pub enum Driver {
    /// A Kubernetes or OpenShift cluster.
    Kubernetes(krake_k8s_driver::Settings),
    /// An OpenStack project.
    OpenStack(krake_openstack_driver::Settings),
    /// A part of a vCenter.
    Vsphere(krake_vsphere_driver::Settings),
}

impl<'de> Deserialize<'de> for Driver {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let mut keys = Table::deserialize(deserializer)?;
        let kind = keys.remove("kind").unwrap_or_else(|| "kubernetes".into());
        let read = match kind.as_str() {
            Some("kubernetes") => Value::Table(keys).try_into().map(Self::Kubernetes),
            Some("openstack") => Value::Table(keys).try_into().map(Self::OpenStack),
            Some("vsphere") => Value::Table(keys).try_into().map(Self::Vsphere),
            _ => {
                let text = format!(
                    "the kind {kind} is not \"kubernetes\", \"openstack\" or \"vsphere\"; OpenShift is \"kubernetes\""
                );
                return Err(D::Error::custom(text));
            }
        };
        read.map_err(|error| {
            let mut text = super::one_line(&error);
            if text.contains("unknown field") {
                text += &format!(" for the kind {kind}, beside {COMMON}");
            }
            D::Error::custom(text)
        })
    }
}

impl Driver {
    pub(crate) fn check(&self) -> Result<(), String> {
        match self {
            Self::Kubernetes(settings) => settings.check(),
            Self::OpenStack(settings) => settings.check(),
            Self::Vsphere(settings) => settings.check(),
        }
    }

    /// Reads the credentials. The backend need not answer yet. `country` is the site's code, or
    /// empty.
    ///
    /// # Errors
    /// When they cannot be read or used.
    pub async fn open(&self, site: Site, country: &str) -> Result<Arc<dyn Backend>, BackendError> {
        Ok(match self {
            Self::Kubernetes(settings) => Arc::new(
                settings
                    .open(site.federation, &site.name, country)
                    .await?
                    .admitting(site.namespaces),
            ),
            Self::OpenStack(settings) => Arc::new(krake_openstack_driver::open(settings, site)?),
            Self::Vsphere(settings) => Arc::new(krake_vsphere_driver::open(settings, site)?),
        })
    }
}
