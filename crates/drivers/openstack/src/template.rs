//! The Heat template of a unit. Pure.
//!
//! A resource is named after its machine or manifest. All but servers have a suffix after `_`.

use krake_driver::BackendError;
use krake_machines::{Machine, Order, Shape};
use serde_json::{Map, Value, json};

use crate::native::{self, SERVER};
use crate::offer::Offer;

/// The keys of a server's metadata that name its stack's id, its manifest and itself.
pub(crate) const STACK_KEY: &str = "krake.stack";
pub(crate) const PART_KEY: &str = "krake.part";
pub(crate) const NAME_KEY: &str = "krake.name";
pub(crate) const PORT_SUFFIX: &str = "_port";
pub(crate) const STACK_SUFFIX: &str = "_stack";

/// A stack's template with its files and the values of its parameters.
#[derive(Debug, Default)]
pub(crate) struct Template {
    resources: Map<String, Value>,
    values: Map<String, Value>,
    files: Map<String, Value>,
}

impl Template {
    /// `before` has the resources of the stack's present template.
    pub(crate) fn of(
        order: &Order<'_>,
        offer: &Offer,
        before: &Value,
    ) -> Result<Self, BackendError> {
        let mut template = Self::default();
        for machine in order.machines {
            match &machine.shape {
                Shape::Stack {
                    template: text,
                    parameters,
                } => template.nest(machine, text, parameters)?,
                Shape::Machine { image, user_data } => {
                    template.add_shared(machine, user_data);
                    for name in machine.instances() {
                        let is_protected = order.protected.contains(&name);
                        let stays = is_protected || !order.rebuild.contains(&name);
                        // An existing machine keeps its definition, whatever the site offers now.
                        let own = match before.get(&name).filter(|_| stays) {
                            Some(server) => [
                                server.clone(),
                                before[format!("{name}{PORT_SUFFIX}")].clone(),
                            ],
                            None if is_protected => continue,
                            None => server_and_port(machine, &name, image, offer)?,
                        };
                        template.add_machine(machine, &name, own, offer, before);
                    }
                }
            }
        }
        Ok(template)
    }

    fn add_shared(&mut self, machine: &Machine, user_data: &str) {
        let rules = machine.ports.iter().flat_map(|port| {
            let protocol = if port.is_udp { "udp" } else { "tcp" };
            ["IPv4", "IPv6"].map(|family| json!({"ethertype": family, "protocol": protocol, "port_range_min": port.port, "port_range_max": port.port}))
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
        [server, port]: [Value; 2],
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

/// The security group belongs to the port: Heat replaces a server whose own groups change.
fn server_and_port(
    machine: &Machine,
    name: &str,
    image: &str,
    offer: &Offer,
) -> Result<[Value; 2], BackendError> {
    let ((image, flavor), part) = (offer.choose(machine, image)?, &machine.name);
    Ok([
        json!({"type": SERVER, "properties": {
            "name": name, "image": image.id, "flavor": flavor.id,
            "networks": [{"port": {"get_resource": format!("{name}{PORT_SUFFIX}")}}],
            "user_data_format": "RAW", "user_data": {"get_param": format!("{part}_data")}, "user_data_update_policy": "IGNORE",
            "metadata": {STACK_KEY: {"get_param": "OS::stack_id"}, PART_KEY: part, NAME_KEY: name}}}),
        json!({"type": "OS::Neutron::Port", "properties": {
            "network": offer.network, "security_groups": [{"get_resource": format!("{part}_firewall")}]}}),
    ])
}
