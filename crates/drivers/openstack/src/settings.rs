//! The driver's part of the node's configuration.

use std::collections::BTreeMap;
use std::path::PathBuf;

use ipnet::IpNet;
use krake_model::ids::is_dns_label;

/// The driver's keys of an entry of `[[backends]]`.
#[derive(Debug, Clone, serde::Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Settings {
    /// The path of `clouds.yaml`. By default it is searched for as the `openstack` command does.
    pub clouds_file: Option<PathBuf>,
    /// The entry of that file. It may be left out if the file has only one.
    pub cloud: Option<String>,
    /// The name or id of the network that machines are attached to.
    pub network: String,
    /// The name or id of an external network. Machines with ports get floating addresses there.
    pub floating_network: Option<String>,
    /// The name or id in Glance for each logical name of an image.
    #[serde(default)]
    pub images: BTreeMap<String, String>,
    /// The names or ids of the flavours to choose among. An empty list allows all.
    #[serde(default)]
    pub flavors: Vec<String>,
    /// The availability zone of new machines. By default Nova chooses one.
    pub availability_zone: Option<String>,
    /// Whether new machines get their user data on a config drive. A network without the metadata
    /// service needs that.
    #[serde(default)]
    pub config_drive: bool,
    /// The namespaces whose applications may have a `HeatStack`.
    #[serde(default)]
    pub heat_stack_namespaces: Vec<String>,
    /// Further networks that may reach the ports of machines in closed namespaces.
    #[serde(default, deserialize_with = "krake_machines::networks")]
    pub allowed_sources: Vec<IpNet>,
}

impl Settings {
    /// Checks what the types do not.
    ///
    /// # Errors
    /// The key, what is wrong with it, and what to do.
    pub fn check(&self) -> Result<(), String> {
        if self.network.is_empty() {
            return Err("network: is empty; take a name from `openstack network list`".to_owned());
        }
        if self.floating_network.as_deref() == Some("") {
            return Err("floating_network: is empty; remove it, or take a name from `openstack network list --external`".to_owned());
        }
        if self.availability_zone.as_deref() == Some("") {
            return Err("availability_zone: is empty; remove it, or take a name from `openstack availability zone list --compute`".to_owned());
        }
        if self.images.is_empty() && self.heat_stack_namespaces.is_empty() {
            return Err("images: no machine can start without one; add a line such as `images.debian-12 = \"Debian 12\"`".to_owned());
        }
        for (logical, image) in &self.images {
            if logical.len() > 63 || !logical.split('.').all(is_dns_label) {
                return Err(format!(
                    "images: `{logical}` cannot be named in a manifest; use lower-case letters, digits, `-` and `.`"
                ));
            }
            if image.is_empty() {
                return Err(format!(
                    "images.{logical}: is empty; take a name from `openstack image list`"
                ));
            }
        }
        match self
            .heat_stack_namespaces
            .iter()
            .find(|name| !is_dns_label(name))
        {
            Some(name) => Err(format!(
                "heat_stack_namespaces: `{name}` is not the name of a namespace; list each one in full"
            )),
            None => Ok(()),
        }
    }
}
