//! The `extraConfig` of a machine: the data for cloud-init, its ports, and the driver's stamp.

use std::collections::BTreeSet;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use ipnet::IpNet;
use krake_machines::Port;

use crate::xml::{Element, leaf, node};

/// The property that holds a [`Stamp`].
pub(crate) const STAMP: &str = r#"config.extraConfig["krake.stamp"]"#;

/// Stands for all sources.
const ANY: &str = "any";

/// How a machine was configured. It is stored in the same step as the configuration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Stamp {
    /// The machine's name, so that a stamp that was copied from a template does not count.
    pub(crate) name: String,
    pub(crate) build: String,
    pub(crate) ports: String,
    pub(crate) sources: String,
}

fn option(key: &str, value: &str) -> Element {
    node(
        "extraConfig",
        [
            leaf("key", key),
            leaf("value", value).of_class("xsd:string"),
        ],
    )
    .of_class("OptionValue")
}

impl Stamp {
    pub(crate) fn new(
        name: String,
        build: String,
        ports: &[Port],
        sources: Option<&BTreeSet<IpNet>>,
    ) -> Self {
        // An empty value would remove the option.
        let joined = |words: Vec<String>| {
            if words.is_empty() {
                "none".to_owned()
            } else {
                words.join(",")
            }
        };
        let ports = ports
            .iter()
            .map(|one| format!("{}/{}", if one.is_udp { "udp" } else { "tcp" }, one.port));
        let sources = sources.map(|all| joined(all.iter().map(IpNet::to_string).collect()));
        Self {
            name,
            build,
            ports: joined(ports.collect()),
            sources: sources.unwrap_or_else(|| ANY.to_owned()),
        }
    }

    pub(crate) fn read(text: &str) -> Option<Self> {
        let mut words = text.split(' ').map(str::to_owned);
        Some(Self {
            name: words.next()?,
            build: words.next()?,
            ports: words.next()?,
            sources: words.next().unwrap_or_else(|| ANY.to_owned()),
        })
    }

    pub(crate) fn options(&self) -> [Element; 3] {
        let Self {
            name,
            build,
            ports,
            sources,
        } = self;
        [
            option("krake.stamp", &format!("{name} {build} {ports} {sources}")),
            option("guestinfo.krake.sources", sources),
            option("guestinfo.krake.ports", ports),
        ]
    }
}

/// The options that cloud-init's VMware datasource reads.
pub(crate) fn cloud_init(id: &str, host_name: &str, user_data: &str) -> Vec<Element> {
    let metadata = serde_json::json!({"instance-id": id, "local-hostname": host_name}).to_string();
    let data = [
        ("metadata", &*metadata),
        ("userdata", user_data),
        ("vendordata", include_str!("firewall.boothook")),
    ];
    let options = data.into_iter().flat_map(|(name, text)| {
        [
            option(&format!("guestinfo.{name}"), &STANDARD.encode(text)),
            option(&format!("guestinfo.{name}.encoding"), "base64"),
        ]
    });
    options.collect()
}
