//! Virtual machines among the manifests: `VirtualMachine` and `HeatStack`.

use std::collections::BTreeSet;

use ipnet::IpNet;
use krake_model::cause::{Warning, WarningKind};
use krake_model::ids::is_dns_label;
use krake_model::resources::parse_quantity;
use krake_model::{Resources, Viewed as _};
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::{Map, Value, json};

use crate::encrypted::is_encrypted;
use crate::{Unreadable, digest, list, quoted};

/// The API version of both kinds.
pub const API_VERSION: &str = "krake.dev/v1";
/// The kind of machines that run on every backend that has machines.
pub const MACHINE: &str = "VirtualMachine";
/// The kind of native templates for OpenStack.
pub const STACK: &str = "HeatStack";
/// Among the kinds that a backend serves, this begins the name of each image that it has.
pub const IMAGE_PREFIX: &str = "image/";
/// The field that names the port at which a new machine has to answer.
pub const READY_PORT: &str = "readyPort";
/// The field with the further networks that may reach a machine's ports.
pub const ALLOW_FROM: &str = "allowFrom";
/// The most such networks.
const SOURCES_MAX: usize = 10;
/// The most machines of one manifest.
pub const REPLICAS_MAX: u64 = 20;
/// The most ports of one manifest.
const PORTS_MAX: usize = 20;
/// The largest user data. Nova takes 64 KiB after base64.
const USER_DATA_BYTES_MAX: usize = 32 * 1024;
/// How user data begins for cloud-init, for Cloudbase-Init, and for Ignition, in lower case.
const USER_DATA_HEADERS: [&str; 13] = [
    "#cloud-config",
    "#!",
    "#include",
    "#cloud-boothook",
    "#part-handler",
    "#upstart-job",
    "## template:",
    "content-type:",
    "#ps1",
    "rem cmd",
    "<powershell>",
    "<script>",
    "{",
];
/// The longest name, so that the number of a machine fits into its host name.
const NAME_BYTES_MAX: usize = 50;

/// A port that a machine's firewall opens.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Port {
    /// Its name, which may be empty.
    pub name: String,
    /// Its number.
    pub port: u16,
    /// Whether it is for UDP. Otherwise it is for TCP.
    pub is_udp: bool,
}

/// The port at which a new machine has to answer. `named` is [`Machine::ready_port`].
pub fn checked_port(ports: &[Port], named: Option<u16>) -> Option<u16> {
    let first = || Some(ports.iter().find(|port| !port.is_udp)?.port);
    named.or_else(first).filter(|port| *port != 0)
}

/// The warning for a copy whose machines are not all checked.
pub fn why_not_checked(has_checker: bool, all_have_ports: bool) -> Option<Warning> {
    let why = match (has_checker, all_have_ports) {
        (_, false) => "a machine has no TCP port, or `readyPort: false`",
        (false, _) => "the backend has no gateway that tries the ports of machines",
        (true, true) => return None,
    };
    Some(Warning::new(WarningKind::NotChecked, why))
}

/// What a manifest asks for.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Shape {
    /// Equal machines from an image.
    Machine {
        /// The logical name of the image.
        image: String,
        /// The text for cloud-init.
        user_data: String,
    },
    /// Whatever a Heat template describes.
    Stack {
        /// The template, as YAML or JSON.
        template: String,
        /// The values of its parameters.
        parameters: Map<String, Value>,
    },
}

/// A `VirtualMachine` or a `HeatStack`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Machine {
    /// Its name.
    pub name: String,
    /// The whole CPUs of one machine, or of a stack in all.
    pub cpu: u64,
    /// Their memory in bytes.
    pub memory: u64,
    /// Their disk in bytes.
    pub disk: u64,
    /// Whether its disks are data.
    pub keeps_disk: bool,
    /// The number of machines. For a stack it is the most that its template may create.
    pub replicas: u64,
    /// Its ports.
    pub ports: Vec<Port>,
    /// The number of the port that `readyPort` names. It is 0 for `false`.
    pub ready_port: Option<u16>,
    /// The networks that may reach its ports, besides the gateway and its namespace.
    pub allow_from: Vec<IpNet>,
    /// The rest.
    pub shape: Shape,
}

/// Whether a manifest is one of the two kinds.
pub fn is_machine(manifest: &Value) -> bool {
    manifest["apiVersion"] == API_VERSION
        && (manifest["kind"] == MACHINE || manifest["kind"] == STACK)
}

/// The machines among manifests, without those that are invalid.
pub fn all(manifests: &[Value]) -> impl Iterator<Item = Machine> {
    let machines = manifests.iter().filter(|manifest| is_machine(manifest));
    machines.filter_map(|manifest| Machine::read(manifest).ok())
}

fn wrong<T>(path: &str, message: impl Into<String>) -> Result<T, Unreadable> {
    Err(Unreadable {
        path: path.to_owned(),
        message: message.into(),
    })
}

fn known_fields(path: &str, object: &Value, known: &[&str]) -> Result<(), Unreadable> {
    let Some(fields) = object.as_object() else {
        return wrong(
            path,
            format!("must be a map with the fields {}", known.join(", ")),
        );
    };
    match fields.keys().find(|field| !known.contains(&field.as_str())) {
        Some(field) => wrong(
            &format!("{path}.{}", quoted(field.escape_debug().to_string())),
            format!("is not a field; there are {}", known.join(", ")),
        ),
        None => Ok(()),
    }
}

fn whole(path: &str, value: &Value, most: u64, default: Option<u64>) -> Result<u64, Unreadable> {
    let number = match value {
        Value::Null => default,
        Value::String(text) => text.parse().ok(),
        number => number.as_u64(),
    };
    let number = number.filter(|number| (1..=most).contains(number));
    number.map_or_else(
        || wrong(path, format!("must be a whole number from 1 to {most}")),
        Ok,
    )
}

fn bytes(path: &str, value: &Value, example: &str) -> Result<u64, Unreadable> {
    let bytes = value.as_str().and_then(|text| parse_quantity(text).ok());
    let bytes = bytes.filter(|bytes| (1 << 20..=1 << 50).contains(bytes));
    bytes.map_or_else(
        || {
            wrong(
                path,
                format!("must be a size with its unit, such as {example}"),
            )
        },
        Ok,
    )
}

fn flag(path: &str, value: &Value) -> Result<bool, Unreadable> {
    match value {
        Value::Null => Ok(true),
        Value::Bool(flag) => Ok(*flag),
        _ => wrong(path, "must be true or false, without quotes"),
    }
}

fn ports(spec: &Value) -> Result<Vec<Port>, Unreadable> {
    if !(spec["ports"].is_null() || spec["ports"].is_array())
        || list(spec, "ports").len() > PORTS_MAX
    {
        return wrong(
            ".spec.ports",
            format!("must be a list of at most {PORTS_MAX} ports, such as [22, 5432]"),
        );
    }
    let mut ports = Vec::<Port>::new();
    for (index, entry) in list(spec, "ports").iter().enumerate() {
        let path = &format!(".spec.ports[{index}]");
        let entry = &if entry.is_object() {
            entry.clone()
        } else {
            json!({"port": entry})
        };
        known_fields(path, entry, &["port", "name", "protocol"])?;
        let port = whole(path, &entry["port"], u16::MAX.into(), None)? as u16;
        let is_udp = match entry["protocol"]
            .as_str()
            .map(str::to_ascii_uppercase)
            .as_deref()
        {
            None | Some("TCP") => false,
            Some("UDP") => true,
            Some(_) => return wrong(&format!("{path}.protocol"), "must be TCP or UDP"),
        };
        let default = format!("{}-{port}", if is_udp { "udp" } else { "tcp" });
        let name = entry["name"].as_str().map_or(default, str::to_owned);
        if !is_dns_label(&name)
            || ports
                .iter()
                .any(|other| other.name == name || (other.port, other.is_udp) == (port, is_udp))
        {
            return wrong(
                path,
                "needs a number and a name that no other port has; a name has lower-case letters, digits and `-`",
            );
        }
        ports.push(Port { name, port, is_udp });
    }
    Ok(ports)
}

/// Reads a list of networks. An address stands for itself.
///
/// # Errors
/// The first entry that is neither.
pub fn networks<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<IpNet>, D::Error> {
    let read = |text: String| {
        let network = (text.parse()).or_else(|_| text.parse::<std::net::IpAddr>().map(IpNet::from));
        network.map(|it| it.trunc()).map_err(|_| {
            let text = text.escape_debug().to_string();
            serde::de::Error::custom(format!(
                "`{text:.64}` is no address or network, such as 203.0.113.0/24"
            ))
        })
    };
    Vec::deserialize(deserializer)?
        .into_iter()
        .map(read)
        .collect()
}

fn allow_from(spec: &Value) -> Result<Vec<IpNet>, Unreadable> {
    let path = &format!(".spec.{ALLOW_FROM}");
    match &spec[ALLOW_FROM] {
        Value::Null => Ok(Vec::new()),
        Value::Array(all) if all.len() <= SOURCES_MAX && all.iter().all(Value::is_string) => {
            networks(&spec[ALLOW_FROM]).or_else(|error| wrong(path, error.to_string()))
        }
        _ => wrong(
            path,
            format!("must be a list of at most {SOURCES_MAX} networks, such as [203.0.113.0/24]"),
        ),
    }
}

fn ready_port(spec: &Value) -> Result<Option<u16>, Unreadable> {
    let named = &spec[READY_PORT];
    let is_named = |port: &Port| !port.is_udp && (*named == port.port || *named == port.name);
    match (named, ports(spec)?.into_iter().find(is_named)) {
        (Value::Null, _) => Ok(None),
        (Value::Bool(false), _) => Ok(Some(0)),
        (_, Some(port)) => Ok(Some(port.port)),
        (_, None) => wrong(
            &format!(".spec.{READY_PORT}"),
            "must be the number or the name of a TCP port in `ports`, or false",
        ),
    }
}

impl Machine {
    /// Reads a manifest for which [`is_machine`] holds.
    ///
    /// # Errors
    /// The first field that is wrong.
    pub fn read(manifest: &Value) -> Result<Self, Unreadable> {
        let name = manifest.view().name();
        if !is_dns_label(name)
            || name.len() > NAME_BYTES_MAX
            || !name.starts_with(|c: char| c.is_ascii_lowercase())
        {
            return wrong(
                ".metadata.name",
                format!(
                    "must be 1 to {NAME_BYTES_MAX} lower-case letters, digits and `-`, and begin with a letter"
                ),
            );
        }
        match manifest["kind"] == STACK {
            true => Self::of_stack(name, &manifest["spec"]),
            false => Self::of_machine(name, &manifest["spec"], is_encrypted(manifest)),
        }
    }

    /// Encrypted user data is longer, and was checked in the clear.
    fn of_machine(name: &str, spec: &Value, is_encrypted: bool) -> Result<Self, Unreadable> {
        known_fields(
            ".spec",
            spec,
            &[
                "cpu", "memory", "disk", "image", "userData", "ports", READY_PORT, ALLOW_FROM,
                "replicas",
            ],
        )?;
        let disk = &if spec["disk"].is_object() {
            spec["disk"].clone()
        } else {
            json!({"size": spec["disk"]})
        };
        known_fields(".spec.disk", disk, &["size", "keep"])?;
        let image = spec["image"]
            .as_str()
            .filter(|image| image.len() <= 63 && image.split('.').all(is_dns_label));
        let Some(image) = image else {
            return wrong(
                ".spec.image",
                "must be the name of an image that sites offer, such as debian-12",
            );
        };
        let user_data = match &spec["userData"] {
            Value::Null => "",
            Value::String(text) if is_encrypted || text.len() <= USER_DATA_BYTES_MAX => text,
            _ => {
                return wrong(
                    ".spec.userData",
                    format!(
                        "must be a text of at most {USER_DATA_BYTES_MAX} bytes: write `userData: |` before it"
                    ),
                );
            }
        };
        Ok(Self {
            name: name.to_owned(),
            cpu: whole(".spec.cpu", &spec["cpu"], 1024, None)?,
            memory: bytes(".spec.memory", &spec["memory"], "2Gi")?,
            disk: bytes(".spec.disk", &disk["size"], "20Gi")?,
            keeps_disk: flag(".spec.disk.keep", &disk["keep"])?,
            replicas: whole(".spec.replicas", &spec["replicas"], REPLICAS_MAX, Some(1))?,
            ports: ports(spec)?,
            ready_port: ready_port(spec)?,
            allow_from: allow_from(spec)?,
            shape: Shape::Machine {
                image: image.to_owned(),
                user_data: user_data.to_owned(),
            },
        })
    }

    fn of_stack(name: &str, spec: &Value) -> Result<Self, Unreadable> {
        known_fields(
            ".spec",
            spec,
            &[
                "template",
                "parameters",
                "needs",
                "ports",
                READY_PORT,
                "keep",
            ],
        )?;
        let needs = &spec["needs"];
        known_fields(".spec.needs", needs, &["cpu", "memory", "disk", "machines"])?;
        let template = match &spec["template"] {
            Value::String(text) if !text.trim().is_empty() => text.clone(),
            template @ Value::Object(_) => template.to_string(),
            _ => {
                return wrong(
                    ".spec.template",
                    "must be a Heat template, as a map or as a text",
                );
            }
        };
        if !(spec["parameters"].is_null() || spec["parameters"].is_object()) {
            return wrong(".spec.parameters", "must be a map from names to values");
        }
        Ok(Self {
            name: name.to_owned(),
            cpu: whole(".spec.needs.cpu", &needs["cpu"], 100_000, None)?,
            memory: bytes(".spec.needs.memory", &needs["memory"], "2Gi")?,
            disk: if needs["disk"].is_null() {
                0
            } else {
                bytes(".spec.needs.disk", &needs["disk"], "20Gi")?
            },
            keeps_disk: flag(".spec.keep", &spec["keep"])?,
            replicas: whole(
                ".spec.needs.machines",
                &needs["machines"],
                REPLICAS_MAX,
                Some(1),
            )?,
            ports: ports(spec)?,
            ready_port: ready_port(spec)?,
            allow_from: Vec::new(),
            shape: Shape::Stack {
                template,
                parameters: spec["parameters"].as_object().cloned().unwrap_or_default(),
            },
        })
    }

    /// Whether it is a `HeatStack`.
    pub const fn is_stack(&self) -> bool {
        matches!(self.shape, Shape::Stack { .. })
    }

    /// Its kind and name, such as `VirtualMachine/db`.
    pub fn title(&self) -> String {
        format!(
            "{}/{}",
            if self.is_stack() { STACK } else { MACHINE },
            self.name
        )
    }

    /// The names of its machines, such as `db-0`. Those of a stack are not known beforehand.
    pub fn instances(&self) -> impl Iterator<Item = String> {
        let count = if self.is_stack() { 0 } else { self.replicas };
        (0..count).map(|index| format!("{}-{index}", self.name))
    }

    /// What all its machines need together. Each counts as one pod.
    pub fn resources(&self) -> Resources {
        let times = if self.is_stack() { 1 } else { self.replicas };
        Resources {
            cpu_millis: self.cpu * 1000 * times,
            memory_bytes: self.memory * times,
            pods: self.replicas,
        }
    }

    /// What its largest machine is known to need.
    pub const fn largest(&self) -> Resources {
        match self.is_stack() {
            true => Resources::ZERO,
            false => Resources {
                cpu_millis: self.cpu * 1000,
                memory_bytes: self.memory,
                pods: 1,
            },
        }
    }

    /// The image that a backend must have, as an entry of its kinds.
    pub fn image_kind(&self) -> Option<String> {
        match &self.shape {
            Shape::Machine { image, .. } => Some(format!("{IMAGE_PREFIX}{image}")),
            Shape::Stack { .. } => None,
        }
    }

    /// The fields that cannot change without rebuilding its machines, with their values.
    fn fixed(&self) -> Value {
        match &self.shape {
            Shape::Machine { image, user_data } => json!({"image": image, "userData": user_data}),
            Shape::Stack {
                template,
                parameters,
            } => json!({"template": template, "parameters": parameters}),
        }
    }

    /// A digest that differs if even machines with data would have to be rebuilt.
    pub fn content(&self) -> String {
        digest(&self.fixed())
    }

    /// A digest that differs if its machines have to be rebuilt or resized.
    pub fn build(&self) -> String {
        match &self.shape {
            Shape::Machine { image, user_data } => digest(
                &json!({"cpu": self.cpu, "memory": self.memory, "disk": self.disk, "image": image, "userData": user_data}),
            ),
            Shape::Stack { .. } => self.content(),
        }
    }
}

/// Why a machine would ignore the `userData` of a manifest, if it would. The text does not quote
/// that, because it may have secrets.
pub fn ignored_user_data(manifest: &Value) -> Option<&'static str> {
    let text = manifest["spec"]["userData"]
        .as_str()
        .filter(|_| is_machine(manifest) && !is_encrypted(manifest))?;
    let text = text.trim().to_ascii_lowercase();
    let first = text.lines().next()?;
    let mut words = first.split_whitespace();
    let is_folded = match words.next()? {
        "#cloud-config" => words.next().is_some(),
        // The first line of a script may name a program and one argument.
        word if word.starts_with("#!") => first == text && words.nth(1).is_some(),
        _ => false,
    };
    if is_folded {
        return Some(
            "its lines are joined to the first one, so cloud-init does nothing with them. Write `userData: |` instead of `userData: >`",
        );
    }
    let is_known = USER_DATA_HEADERS
        .iter()
        .any(|header| text.starts_with(header))
        || text.contains("mime-version:");
    (!is_known).then_some("cloud-init ignores a text without a header. Write `userData: |`, and begin with the line `#cloud-config`, or with `#!/bin/sh` for a script")
}

/// The machines with data that a later version gives another size, before and after.
pub fn resized(before: &[Value], after: &[Value]) -> Vec<(Machine, Machine)> {
    let pairs = all(before).filter(|old| old.keeps_disk).filter_map(|old| {
        let new = all(after).find(|new| new.title() == old.title())?;
        (new.content() == old.content() && new.build() != old.build()).then_some((old, new))
    });
    pairs.collect()
}

/// Why a later version of an application would cost a machine its data, if it would.
pub fn loss(before: &[Value], after: &[Value]) -> Option<String> {
    let after: Vec<Machine> = all(after).collect();
    all(before).filter(|old| old.keeps_disk).find_map(|old| {
        let change = match after.iter().find(|new| new.title() == old.title()) {
            None => "cannot be removed".to_owned(),
            Some(new) if !new.keeps_disk => "cannot stop keeping it".to_owned(),
            Some(new) if !old.is_stack() && new.replicas < old.replicas => "cannot get fewer replicas".to_owned(),
            Some(new) => {
                let (old, new) = (old.fixed(), new.fixed());
                let fields = old.as_object().into_iter().flatten();
                let changed: BTreeSet<&str> = fields.filter(|(field, value)| new[field] != **value).map(|(field, _)| &**field).collect();
                changed.first()?;
                format!("would be rebuilt for another {}", Vec::from_iter(changed).join(", "))
            }
        };
        Some(format!("{} has data, and {change}. Leave it as it is and add another machine, or delete the application with its data", old.title()))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::data::Claims;
    use crate::needs::needs_of;

    fn machine(change: Value) -> Value {
        let mut spec = json!({"cpu": 2, "memory": "4Gi", "disk": "20Gi", "image": "debian-12",
            "replicas": 2, "ports": [5432, {"port": 53, "protocol": "UDP"}], "userData": "password"});
        spec.as_object_mut()
            .unwrap()
            .extend(change.as_object().cloned().unwrap());
        json!({"apiVersion": API_VERSION, "kind": MACHINE, "metadata": {"name": "db"}, "spec": spec})
    }

    #[test]
    fn a_machine_needs_room_and_its_image_and_is_a_service() {
        let manifests = [machine(json!({}))];
        let needs = needs_of(&manifests).unwrap();
        assert_eq!(
            (needs.resources.cpu_millis, needs.largest.memory_bytes),
            (4000, 4 << 30)
        );
        assert_eq!(
            Vec::from_iter(needs.kinds),
            ["image/debian-12", "krake.dev/v1/VirtualMachine"]
        );
        let services = crate::services::services(&manifests);
        assert_eq!(services[0].ports, [(5432, "tcp-5432".to_owned())]);
    }

    #[test]
    fn a_disk_is_data_unless_the_manifest_says_otherwise() {
        let claims = Claims::of(&[machine(json!({}))]);
        let sources = [
            "VirtualMachine/db",
            "VirtualMachine/db-1",
            "VirtualMachine/dbx",
        ];
        assert_eq!(
            sources.map(|source| claims.creates("", source)),
            [true, true, false]
        );
        let scratch = machine(json!({"disk": {"size": "1Gi", "keep": false}}));
        assert!(claims.has_data() && !Claims::of(&[scratch]).has_data());
    }

    #[test]
    fn only_changes_that_keep_the_disks_are_no_loss() {
        let before = [machine(json!({}))];
        for (change, expected) in [
            (
                json!({"replicas": 3, "ports": [22], "memory": "4096Mi"}),
                None,
            ),
            (json!({"replicas": 1}), Some("fewer replicas")),
            (json!({"cpu": 4, "image": "other"}), Some("another image.")),
            (json!({"cpu": 4, "memory": "1Gi", "disk": "40Gi"}), None),
            (
                json!({"disk": {"size": "20Gi", "keep": false}}),
                Some("stop keeping"),
            ),
        ] {
            let found = loss(&before, &[machine(change)]);
            assert_eq!(found.is_some(), expected.is_some(), "{found:?}");
            assert!(
                found
                    .unwrap_or_default()
                    .contains(expected.unwrap_or_default())
            );
        }
        assert!(loss(&before, &[]).unwrap().contains("cannot be removed"));
    }

    #[test]
    fn only_another_size_of_a_machine_with_data_is_a_resize() {
        let count = |old: Value, new: Value| resized(&[machine(old)], &[machine(new)]).len();
        assert_eq!(count(json!({}), json!({"cpu": 4})), 1);
        assert_eq!(count(json!({}), json!({"ports": [22]})), 0);
        assert_eq!(count(json!({}), json!({"cpu": 4, "image": "other"})), 0);
        let scratch = json!({"disk": {"size": "1Gi", "keep": false}});
        assert_eq!(count(scratch, json!({})), 0);
    }

    #[test]
    fn the_first_tcp_port_is_checked_unless_the_manifest_says_otherwise() {
        let ports = json!([{"port": 53, "protocol": "UDP"}, 22, {"port": 80, "name": "web"}]);
        for (named, expected) in [
            (Value::Null, Some(22)),
            (json!(80), Some(80)),
            (json!("web"), Some(80)),
            (json!(false), None),
        ] {
            let read = Machine::read(&machine(json!({"ports": ports, READY_PORT: named}))).unwrap();
            assert_eq!(checked_port(&read.ports, read.ready_port), expected);
        }
    }

    #[test]
    fn a_wrong_field_is_named_with_its_path() {
        for (change, path) in [
            (json!({"cpu": 0.5}), ".spec.cpu"),
            (json!({"memory": 4}), ".spec.memory"),
            (json!({"userdata": ""}), ".spec.userdata"),
            (json!({"ports": [80, 80]}), ".spec.ports[1]"),
            (json!({"readyPort": 53}), ".spec.readyPort"),
            (
                json!({"disk": {"size": "1Gi", "keep": "no"}}),
                ".spec.disk.keep",
            ),
        ] {
            let errors = needs_of(&[machine(change)]).unwrap_err();
            assert_eq!(errors[0].0, format!("spec.source.manifests[0]{path}"));
        }
    }

    #[test]
    fn user_data_is_hidden() {
        let app = json!({"spec": {"source": {"manifests": [machine(json!({}))]}}});
        let shown = crate::secrets::hide(&app).unwrap().to_string();
        assert!(!shown.contains("password") && shown.contains("debian-12"));
    }

    #[test]
    fn user_data_needs_a_header_on_a_line_of_its_own() {
        let ignored = |text: &str| ignored_user_data(&machine(json!({"userData": text})));
        for fine in [
            "",
            "#cloud-config\r\npackages: [nginx]\r\n",
            "\n#cloud-config \npackages: [nginx]\n",
            "#cloud-config-archive\n- type: text/cloud-config\n",
            "#!/usr/bin/env bash\necho a b\n",
            "#include https://example.org/data\n",
            "## template: jinja\n#cloud-config\n",
            "Content-Type: multipart/mixed; boundary=a\nMIME-Version: 1.0\n",
            r#"{"ignition": {"version": "3.4.0"}}"#,
        ] {
            assert_eq!(ignored(fine), None, "{fine}");
        }
        for folded in ["#cloud-config packages:\n  - nginx\n", "#!/bin/sh echo a\n"] {
            assert!(ignored(folded).unwrap().contains("joined"), "{folded}");
        }
        for bare in ["packages: [nginx]\n", "# cloud-config\npackages: [nginx]\n"] {
            assert!(
                ignored(bare).unwrap().contains("without a header"),
                "{bare}"
            );
        }
    }
}
