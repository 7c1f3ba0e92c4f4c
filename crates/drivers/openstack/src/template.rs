//! The Heat template of a unit. Pure.
//!
//! A resource is named after its machine or manifest. All but servers have a suffix after `_`.

use std::collections::{BTreeMap, BTreeSet};

use ipnet::IpNet;
use krake_driver::BackendError;
use krake_machines::{Machine, Mark, Order, Shape};
use serde_json::{Map, Value, json};

use crate::cinder::Quota;
use crate::native::{self, SERVER};
use crate::offer::{Choice, Offer};

/// The keys of a server's metadata that name its stack's id, its manifest and itself.
pub(crate) const STACK_KEY: &str = "krake.stack";
pub(crate) const PART_KEY: &str = "krake.part";
pub(crate) const NAME_KEY: &str = "krake.name";
pub(crate) const PORT_SUFFIX: &str = "_port";
pub(crate) const STACK_SUFFIX: &str = "_stack";
pub(crate) const VOLUME_SUFFIX: &str = "_volume";

/// A stack's template with its files and the values of its parameters.
#[derive(Debug, Default)]
pub(crate) struct Template {
    resources: Map<String, Value>,
    values: Map<String, Value>,
    files: Map<String, Value>,
}

impl Template {
    /// `before` has the resources of the stack's present template. `disks` has the machines that
    /// are resized, with the GiB that their disks have now. `group` is the security group of their
    /// namespace, if some admit only certain sources.
    pub(crate) fn of(
        (order, group): (&Order<'_>, Option<&str>),
        offer: &Offer,
        mut quota: Option<Quota>,
        before: &Value,
        disks: &BTreeMap<&str, u64>,
    ) -> Result<Self, BackendError> {
        let (mut template, mark) = (Self::default(), Mark::read(order.mark));
        for machine in order.machines {
            match &machine.shape {
                Shape::Stack {
                    template: text,
                    parameters,
                } => template.nest(machine, text, parameters)?,
                Shape::Machine { image, user_data } => {
                    let sources = mark
                        .as_ref()
                        .and_then(|mark| mark.sources_of(&machine.name));
                    template.add_shared(machine, user_data, sources.zip(group));
                    for name in machine.instances() {
                        let is_protected = order.protected.contains(&name);
                        let stays = is_protected || !order.rebuild.contains(&name);
                        // An existing machine keeps its definition, whatever the site offers now.
                        let mut own = match before.get(&name).filter(|_| stays) {
                            Some(server) => [
                                server.clone(),
                                before[format!("{name}{PORT_SUFFIX}")].clone(),
                                before[format!("{name}{VOLUME_SUFFIX}")].clone(),
                            ],
                            None if is_protected => continue,
                            None => {
                                let choice = offer.choose(machine, image, &mut quota)?;
                                new_machine(&machine.name, &name, &choice, offer)
                            }
                        };
                        if let (Some(&now), [server, _, volume]) = (disks.get(&*name), &mut own) {
                            let local = volume.is_null().then_some(now << 30);
                            let flavor = offer.resize(machine, image, local)?;
                            server["properties"]["flavor"] = flavor.id.as_str().into();
                            if let Some(size) = volume.pointer_mut("/properties/size") {
                                *size = now.max(machine.disk.div_ceil(1 << 30)).into();
                            }
                        }
                        // They belong to the port: Heat replaces a server whose own groups change.
                        if let Some(groups) = own[1].pointer_mut("/properties/security_groups") {
                            let firewall =
                                json!({"get_resource": format!("{}_firewall", machine.name)});
                            *groups = [firewall]
                                .into_iter()
                                .chain(group.map(Value::from))
                                .collect();
                        }
                        template.add_machine(machine, &name, own, offer, before);
                    }
                }
            }
        }
        Ok(template)
    }

    /// `admitted` has the only networks that may reach the ports, and the group that may, too.
    fn add_shared(
        &mut self,
        machine: &Machine,
        user_data: &str,
        admitted: Option<(&BTreeSet<IpNet>, &str)>,
    ) {
        let mut sources = Vec::from(["IPv4", "IPv6"].map(|family| json!({"ethertype": family})));
        if let Some((networks, group)) = admitted {
            for source in &mut sources {
                (source["remote_mode"], source["remote_group_id"]) =
                    ("remote_group_id".into(), group.into());
            }
            sources.extend(networks.iter().map(|network| {
                let family = if network.addr().is_ipv4() {
                    "IPv4"
                } else {
                    "IPv6"
                };
                json!({"ethertype": family, "remote_ip_prefix": network})
            }));
        }
        let rules = machine.ports.iter().flat_map(|port| {
            sources.iter().cloned().map(|mut rule| {
                rule["protocol"] = if port.is_udp { "udp" } else { "tcp" }.into();
                (rule["port_range_min"], rule["port_range_max"]) =
                    (port.port.into(), port.port.into());
                rule
            })
        });
        let firewall = json!({"type": "OS::Neutron::SecurityGroup", "properties": {"rules": Vec::from_iter(rules)}});
        self.resources
            .insert(format!("{}_firewall", machine.name), firewall);
        // Heat replaces user data that looks like a UUID with the software config of that id.
        let is_like_id = (32..64).contains(&user_data.len()) && !user_data.contains('\n');
        let end = if is_like_id { "\n" } else { "" };
        self.values.insert(
            format!("{}_data", machine.name),
            format!("{user_data}{end}").into(),
        );
    }

    fn add_machine(
        &mut self,
        machine: &Machine,
        name: &str,
        [server, port, volume]: [Value; 3],
        offer: &Offer,
        before: &Value,
    ) {
        let (port_name, address_name) = (format!("{name}{PORT_SUFFIX}"), format!("{name}_address"));
        let address = before.get(&address_name).cloned().or_else(|| {
            let properties = json!({"floating_network": offer.floating_network.as_ref()?, "port_id": {"get_resource": port_name}});
            Some(json!({"type": "OS::Neutron::FloatingIP", "properties": properties}))
        });
        self.resources.extend(
            address
                .filter(|_| !machine.ports.is_empty())
                .map(|address| (address_name, address)),
        );
        self.resources
            .extend([(name.to_owned(), server), (port_name, port)]);
        if !volume.is_null() {
            self.resources
                .insert(format!("{name}{VOLUME_SUFFIX}"), volume);
        }
    }

    /// Adds a `HeatStack` as a nested stack.
    pub(crate) fn nest(
        &mut self,
        machine: &Machine,
        template: &str,
        parameters: &Map<String, Value>,
    ) -> Result<(), BackendError> {
        let (file, values) = (
            format!("{}.yaml", machine.name),
            format!("{}_parameters", machine.name),
        );
        // Heat would evaluate functions in values that are part of the template.
        let properties = Map::from_iter(
            parameters
                .keys()
                .map(|key| (key.clone(), json!({"get_param": [values, key]}))),
        );
        self.resources.insert(
            format!("{}{STACK_SUFFIX}", machine.name),
            json!({"type": file, "properties": properties}),
        );
        self.files
            .insert(file, native::read(machine, template)?.to_string().into());
        self.values.insert(values, parameters.clone().into());
        Ok(())
    }

    /// The body of a request that creates, updates or previews a stack.
    pub(crate) fn body(self) -> Value {
        let declared = self.values.iter().map(|(name, value)| {
            (
                name.clone(),
                json!({"type": if value.is_string() { "string" } else { "json" }, "hidden": true}),
            )
        });
        let template = json!({"heat_template_version": "2018-08-31", "parameters": Map::from_iter(declared), "resources": self.resources});
        json!({"template": template, "parameters": self.values, "files": self.files, "disable_rollback": true})
    }
}

/// The server, the port and the volume of a new machine. The volume is null if it has a local disk.
fn new_machine(part: &str, name: &str, choice: &Choice<'_>, offer: &Offer) -> [Value; 3] {
    let mut server = json!({
        "name": name, "flavor": choice.flavor.id,
        "networks": [{"port": {"get_resource": format!("{name}{PORT_SUFFIX}")}}],
        "user_data_format": "RAW", "user_data": {"get_param": format!("{part}_data")}, "user_data_update_policy": "IGNORE",
        "metadata": {STACK_KEY: {"get_param": "OS::stack_id"}, PART_KEY: part, NAME_KEY: name}});
    if let Some(zone) = &offer.zone {
        server["availability_zone"] = zone.as_str().into();
    }
    if offer.config_drive {
        server["config_drive"] = true.into();
    }
    let mut volume = Value::Null;
    if let Some(size) = choice.volume {
        // The volume belongs to the stack, so its data outlives a server that is deleted by hand.
        // Nova would also give up on a volume of its own that takes three minutes to fill.
        volume = json!({"type": "OS::Cinder::Volume", "properties": {"image": choice.image.id, "size": size}});
        if let Some(zone) = &offer.volume_zone {
            volume["properties"]["availability_zone"] = zone.as_str().into();
        }
        server["block_device_mapping_v2"] = json!([{"boot_index": 0, "delete_on_termination": false,
            "volume_id": {"get_resource": format!("{name}{VOLUME_SUFFIX}")}}]);
    } else {
        server["image"] = choice.image.id.as_str().into();
    }
    let port = json!({"type": "OS::Neutron::Port", "properties": {"network": offer.network, "security_groups": []}});
    [json!({"type": SERVER, "properties": server}), port, volume]
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::offer::tests::{PLENTY, offer};

    /// The resources for `db-0` with two CPUs. It has data if it was there before.
    fn resources(offer: &Offer, before: &Value) -> Value {
        resized(offer, before, &BTreeMap::new())
    }

    fn resized(offer: &Offer, before: &Value, disks: &BTreeMap<&str, u64>) -> Value {
        let order = Order {
            name: "stack",
            mark: "",
            namespace: "default",
            machines: &[Machine::read(&krake_conformance::machine("db", 2, true)).unwrap()],
            rebuild: &BTreeSet::new(),
            resize: &BTreeSet::new(),
            protected: &before
                .get("db-0")
                .map(|_| "db-0".to_owned())
                .into_iter()
                .collect(),
        };
        Template::of((&order, None), offer, PLENTY, before, disks)
            .unwrap()
            .resources
            .into()
    }

    fn with_all_keys() -> Offer {
        let mut offer = offer(true);
        (offer.zone, offer.volume_zone) = (Some("east".to_owned()), Some("east".to_owned()));
        offer.config_drive = true;
        offer
    }

    #[test]
    fn a_machine_of_an_earlier_release_keeps_its_template() {
        let rule = |family: &str| json!({"ethertype": family, "protocol": "tcp", "port_range_min": 5432, "port_range_max": 5432});
        let released = json!({
            "db_firewall": {"type": "OS::Neutron::SecurityGroup", "properties": {"rules": [rule("IPv4"), rule("IPv6")]}},
            "db-0_port": {"type": "OS::Neutron::Port", "properties": {"network": "private", "security_groups": [{"get_resource": "db_firewall"}]}},
            "db-0": {"type": "OS::Nova::Server", "properties": {
                "name": "db-0", "image": "debian-12", "flavor": "large", "networks": [{"port": {"get_resource": "db-0_port"}}],
                "user_data_format": "RAW", "user_data": {"get_param": "db_data"}, "user_data_update_policy": "IGNORE",
                "metadata": {"krake.stack": {"get_param": "OS::stack_id"}, "krake.part": "db", "krake.name": "db-0"}}}});
        assert_eq!(resources(&with_all_keys(), &released), released);
        assert_eq!(resources(&offer(false), &Value::Null), released);
    }

    #[test]
    fn a_closed_machine_admits_only_its_sources_and_its_group() {
        let db = Machine::read(&krake_conformance::machine("db", 2, true)).unwrap();
        let (mut template, sources) =
            (Template::default(), ["10.0.0.9/32".parse().unwrap()].into());
        template.add_shared(&db, "", Some((&sources, "g")));
        let rules = crate::items(&template.resources["db_firewall"]["properties"]["rules"]).iter();
        let sources = rules.map(|it| {
            it["remote_group_id"]
                .as_str()
                .or(it["remote_ip_prefix"].as_str())
        });
        assert!(sources.eq(["g", "g", "10.0.0.9/32"].map(Some)));
    }

    #[test]
    fn a_resize_keeps_the_kind_of_disk_and_never_shrinks_it() {
        let (offer, disks) = (offer(true), BTreeMap::from([("db-0", 20)]));
        let mut before = json!({"db-0": {"properties": {"flavor": "small"}}});
        let local = resized(&offer, &before, &disks);
        assert_eq!(local["db-0"]["properties"]["flavor"], "large");
        before["db-0_volume"] = json!({"properties": {"size": 900}});
        let next = resized(&offer, &before, &disks);
        assert_eq!(next["db-0"]["properties"]["flavor"], "diskless-2");
        assert_eq!(next["db-0_volume"]["properties"]["size"], 20);
    }

    #[test]
    fn a_volume_belongs_to_the_stack_and_stays_whatever_the_site_offers() {
        let first = resources(&with_all_keys(), &Value::Null);
        assert_eq!(
            first["db-0_volume"]["properties"],
            json!({"image": "debian-12", "size": 1, "availability_zone": "east"})
        );
        let server = &first["db-0"]["properties"];
        assert_eq!(
            server["block_device_mapping_v2"],
            json!([{"boot_index": 0, "delete_on_termination": false, "volume_id": {"get_resource": "db-0_volume"}}])
        );
        assert!(server["image"].is_null());
        assert_eq!(server["config_drive"], true);
        assert_eq!(server["availability_zone"], "east");
        assert_eq!(resources(&offer(false), &first), first);
    }
}
