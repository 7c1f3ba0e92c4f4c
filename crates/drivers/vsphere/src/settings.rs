//! The driver's part of the node's configuration.

use std::collections::BTreeMap;
use std::path::PathBuf;

use ipnet::IpNet;
use krake_model::ids::is_dns_label;
use krake_model::resources::parse_quantity;
use reqwest::Url;

/// The driver's keys of an entry of `[[backends]]`.
#[derive(Debug, Clone, serde::Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Settings {
    /// The address of the vCenter.
    pub url: String,
    /// The account.
    pub username: String,
    /// The file with its password. It is read at each login.
    pub password_file: PathBuf,
    /// The certificates to trust instead of the system's.
    pub ca_file: Option<PathBuf>,
    /// The inventory path of the folder in which each application gets a folder.
    pub folder: String,
    /// The inventory path of the pool in which each application gets a pool.
    pub resource_pool: String,
    /// The inventory path of the datastore for disks.
    pub datastore: String,
    /// The inventory path of a port group that replaces the template's.
    pub network: Option<String>,
    /// The networks in which machines get their addresses. A guest reports its address itself, so
    /// closed namespaces need these.
    #[serde(default, deserialize_with = "krake_machines::networks")]
    pub subnets: Vec<IpNet>,
    /// Further networks that may reach the ports of machines in closed namespaces.
    #[serde(default, deserialize_with = "krake_machines::networks")]
    pub allowed_sources: Vec<IpNet>,
    /// The inventory paths of templates, by the logical names of images.
    pub images: BTreeMap<String, String>,
    /// The virtual CPUs that the site offers. The default is the threads of all hosts.
    pub cpu: Option<u32>,
    /// The memory that the site offers. The default is that of all hosts, or the pool's limit.
    pub memory: Option<String>,
    /// The time limit of one request. The default is 30.
    pub timeout_seconds: Option<u16>,
}

impl Settings {
    /// Checks what the types do not.
    ///
    /// # Errors
    /// The key, what is wrong with it, and what to do.
    pub fn check(&self) -> Result<(), String> {
        self.endpoint()?;
        let paths = [
            ("folder", &self.folder),
            ("resource_pool", &self.resource_pool),
            ("datastore", &self.datastore),
        ];
        let mut paths = paths
            .into_iter()
            .chain(self.network.iter().map(|path| ("network", path)))
            .chain(self.images.values().map(|path| ("images", path)));
        if let Some((key, path)) = paths.find(|(_, path)| !path.starts_with('/')) {
            return Err(format!(
                "{key}: {path:?} is no inventory path: begin with the datacenter, as in /dc1/vm/krake"
            ));
        }
        if self.images.is_empty() {
            return Err(
                "images is empty: add a template, such as debian-12 = \"/dc1/vm/debian-12\""
                    .to_owned(),
            );
        }
        if let Some(name) = self
            .images
            .keys()
            .find(|name| !name.split('.').all(is_dns_label))
        {
            return Err(format!(
                "images: {name:?} is no name of an image: use lower-case letters, digits, `-` and `.`"
            ));
        }
        if self.memory.is_some() && self.memory_bytes().is_none_or(|bytes| bytes < 1 << 20) {
            return Err("memory must be a size with its unit, such as \"512Gi\"".to_owned());
        }
        for (key, number) in [
            ("cpu", self.cpu),
            ("timeout_seconds", self.timeout_seconds.map(u32::from)),
        ] {
            if number == Some(0) {
                return Err(format!("{key} must be at least 1"));
            }
        }
        Ok(())
    }

    pub(crate) fn memory_bytes(&self) -> Option<u64> {
        parse_quantity(self.memory.as_ref()?).ok()
    }

    pub(crate) fn endpoint(&self) -> Result<Url, String> {
        let url = Url::parse(&self.url).ok();
        url.filter(|url| {
            url.scheme() == "https" && url.username().is_empty() && url.password().is_none()
        })
        .and_then(|url| url.join("/sdk").ok())
        .ok_or_else(|| {
            "url must be an https address without credentials, such as https://vcenter.example.org"
                .to_owned()
        })
    }
}
