//! What is stored with each unit, so that a node finds its applications again.

use std::collections::{BTreeMap, BTreeSet};

use ipnet::IpNet;
use krake_model::volume::Keeping;
use krake_model::{AppKey, AppUid, Epoch};
use krake_workload::machines::{Machine, Port, checked_port};
use serde::{Deserialize, Serialize};

/// The mark of a unit, as JSON. New fields need defaults.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mark {
    /// The application's identity.
    pub uid: AppUid,
    /// Its name.
    pub app: AppKey,
    /// The newest epoch that was applied.
    pub epoch: Epoch,
    /// Its manifests.
    pub parts: Vec<Part>,
    /// The instances and stacks that keep their disks and have run, and so have data.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub data: BTreeSet<String>,
    /// The instances of an earlier version that wait for their turn, each with its [`Part::build`].
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub outdated: BTreeMap<String, String>,
    /// The instances that were resized last, and those before them whose resize may have failed.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub resized: BTreeSet<String>,
    /// The new or resized instances and stacks that have not answered at their port yet.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub unchecked: BTreeSet<String>,
    /// Set if the unit is a kept volume, and no copy any more.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub kept: Option<Keeping>,
    /// Whether the kept unit has been seen powered off. Its operator may start it after that.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_off: bool,
    /// Whether the kept unit was set aside for a new copy.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_aside: bool,
}

/// What has to be known of a manifest without its application.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Part {
    /// Its name.
    pub name: String,
    /// The number of its machines. `None` for a stack.
    pub replicas: Option<u64>,
    /// Whether its disks are data.
    pub keeps_disk: bool,
    /// The bytes of each of them.
    pub disk: u64,
    /// See [`Machine::build`].
    pub build: String,
    /// Its ports.
    pub ports: Vec<Port>,
    /// See [`Machine::ready_port`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ready_port: Option<u16>,
    /// See [`Machine::content`]. The marks of 0.5.0 lack it, and get it with their next build.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub content: Option<String>,
    /// See [`Machine::allow_from`].
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub allow_from: Vec<IpNet>,
    /// The only networks that may reach its ports. `None` admits all.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sources: Option<BTreeSet<IpNet>>,
}

impl Part {
    /// `before` has the parts of the mark that is stored.
    pub(crate) fn of(machine: &Machine, before: &[Self]) -> Self {
        let build = machine.build();
        let same = (before.iter()).find(|part| part.name == machine.name && part.build == build);
        Self {
            name: machine.name.clone(),
            replicas: (!machine.is_stack()).then_some(machine.replicas),
            keeps_disk: machine.keeps_disk,
            disk: machine.disk,
            build,
            ports: machine.ports.clone(),
            ready_port: machine.ready_port,
            content: same.map_or_else(|| Some(machine.content()), |part| part.content.clone()),
            allow_from: machine.allow_from.clone(),
            sources: None,
        }
    }

    pub(crate) fn checked_port(&self) -> Option<u16> {
        checked_port(&self.ports, self.ready_port)
    }

    /// The names of what is built as a whole: its instances, or the stack.
    pub fn pieces(&self) -> Vec<String> {
        match self.replicas {
            Some(count) => (0..count)
                .map(|index| format!("{}-{index}", self.name))
                .collect(),
            None => vec![self.name.clone()],
        }
    }

    /// Its kind and name.
    pub(crate) fn title(&self) -> String {
        let kind = self.replicas.map_or(krake_workload::machines::STACK, |_| {
            krake_workload::machines::MACHINE
        });
        format!("{kind}/{}", self.name)
    }
}

impl Mark {
    /// Reads the text of a mark.
    pub fn read(text: &str) -> Option<Self> {
        serde_json::from_str(text).ok()
    }

    /// The [`Part::build`] that a piece of a part has now.
    pub fn build_of<'a>(&'a self, part: &'a Part, piece: &str) -> &'a str {
        self.outdated.get(piece).unwrap_or(&part.build)
    }

    /// The sources of the part with this name. See [`Part::sources`].
    pub fn sources_of(&self, name: &str) -> Option<&BTreeSet<IpNet>> {
        self.parts
            .iter()
            .find(|part| part.name == name)?
            .sources
            .as_ref()
    }

    pub(crate) fn text(&self) -> String {
        serde_json::to_string(self).unwrap_or_default()
    }
}
