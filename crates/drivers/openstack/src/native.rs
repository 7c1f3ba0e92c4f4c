//! Checks the template of a `HeatStack`, which Heat runs with the site's credentials.

use krake_driver::{BackendError, Code};
use krake_machines::Machine;
use krake_model::Resources;
use serde_json::Value;

use crate::offer::Flavor;
use crate::{items, text};

pub(crate) const SERVER: &str = "OS::Nova::Server";
const GROUP: &str = "OS::Heat::ResourceGroup";
/// Heat downloads a type that is a URL, and several of its other types fetch templates or grow
/// beyond their preview. So only these are admitted.
const SERVICES: [&str; 4] = ["Nova", "Neutron", "Cinder", "Octavia"];
const HELPERS: [&str; 7] = [
    "CloudConfig",
    "MultipartMime",
    "None",
    "RandomString",
    "ResourceGroup",
    "SoftwareConfig",
    "Value",
];

fn check_resource(resource: &Value) -> Result<(), String> {
    let kind = text(&resource["type"]);
    let is_admitted = match kind
        .strip_prefix("OS::")
        .and_then(|rest| rest.split_once("::"))
    {
        Some(("Heat", name)) => HELPERS.contains(&name),
        Some((service, name)) => {
            SERVICES.contains(&service)
                && name.chars().all(|c| c == ':' || c.is_ascii_alphanumeric())
        }
        None => false,
    };
    if !is_admitted {
        return Err(format!(
            "has the type {}; write out a type of OS::{{{}}} or OS::Heat::{{{}}}",
            resource["type"],
            SERVICES.join(","),
            HELPERS.join(",")
        ));
    }
    if let Some(key) = ["external_id", "deletion_policy"]
        .iter()
        .find(|key| resource.get(key).is_some())
    {
        return Err(format!(
            "has `{key}`; remove it, because a stack must own and delete all its resources"
        ));
    }
    match kind {
        GROUP => check_resource(&resource["properties"]["resource_def"]),
        _ => Ok(()),
    }
}

/// Parses a template. Heat gets the result as JSON, so it cannot read the text in another way.
pub(crate) fn read(machine: &Machine, template: &str) -> Result<Value, BackendError> {
    let invalid =
        |why: String| BackendError::new(Code::Invalid, format!("{}: {why}", machine.title()));
    let template: Value = serde_saphyr::from_str(template).map_err(|error| {
        let line = error.location().map(|at| format!(" in line {}", at.line()));
        invalid(format!(
            "its template is not valid YAML{}",
            line.unwrap_or_default()
        ))
    })?;
    let Some(resources) = template["resources"]
        .as_object()
        .filter(|_| template["heat_template_version"].is_string())
    else {
        return Err(invalid(
            "its template needs `heat_template_version` and `resources`".to_owned(),
        ));
    };
    for (name, resource) in resources {
        check_resource(resource).map_err(|why| invalid(format!("resource `{name}` {why}")))?;
    }
    Ok(template)
}

fn flatten<'a>(preview: &'a Value, all: &mut Vec<&'a Value>) {
    match preview {
        Value::Array(nested) => nested.iter().for_each(|one| flatten(one, all)),
        resource => all.push(resource),
    }
}

fn amount(value: &Value) -> u64 {
    value
        .as_u64()
        .or_else(|| text(value).parse().ok())
        .unwrap_or_default()
}

/// The room that the resources of a preview take. It must not exceed the declared needs.
pub(crate) fn size(
    machine: &Machine,
    preview: &Value,
    flavors: &[Flavor],
) -> Result<Resources, BackendError> {
    let refused =
        |code, why: String| BackendError::new(code, format!("{}: {why}", machine.title()));
    let (mut resources, mut size, mut volumes) = (Vec::new(), Resources::ZERO, 0_u64);
    flatten(preview, &mut resources);
    for resource in resources {
        let (name, properties) = (&resource["resource_name"], &resource["properties"]);
        match text(&resource["resource_type"]) {
            SERVER => {
                let flavor = flavors
                    .iter()
                    .find(|flavor| flavor.is(text(&properties["flavor"])));
                let flavor = flavor.ok_or_else(|| {
                    refused(
                        Code::Unsupported,
                        format!(
                            "this site does not offer the flavour {} of server {name}",
                            properties["flavor"]
                        ),
                    )
                })?;
                size = size.saturating_add(&Resources {
                    cpu_millis: flavor.cpu * 1000,
                    memory_bytes: flavor.memory,
                    pods: 1,
                });
                let devices = ["block_device_mapping", "block_device_mapping_v2"]
                    .iter()
                    .flat_map(|key| items(&properties[key]));
                volumes = devices
                    .map(|device| amount(&device["volume_size"]))
                    .fold(volumes, u64::saturating_add);
            }
            "OS::Cinder::Volume" => volumes = volumes.saturating_add(amount(&properties["size"])),
            GROUP if properties["count"] != 0 => {
                return Err(refused(
                    Code::Invalid,
                    format!("Heat cannot preview the members of group {name}"),
                ));
            }
            _ => {}
        }
    }
    for (field, unit, takes, declared) in [
        ("machines", "", size.pods, machine.replicas),
        ("cpu", "", size.cpu_millis / 1000, machine.cpu),
        (
            "memory",
            "Mi",
            size.memory_bytes >> 20,
            machine.memory >> 20,
        ),
        ("disk", "Gi", volumes, machine.disk >> 30),
    ] {
        if takes > declared {
            return Err(refused(
                Code::Invalid,
                format!(
                    "its template takes more than it declares: set needs.{field} to {takes}{unit}"
                ),
            ));
        }
    }
    Ok(size)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn no_type_makes_heat_fetch_a_url() {
        let group = |member: Value| json!({"type": GROUP, "properties": {"resource_def": member}});
        assert_eq!(check_resource(&group(json!({"type": SERVER}))), Ok(()));
        for resource in [
            json!({"type": "https://templates.invalid/a.yaml"}),
            json!({"type": "OS::Nova::a.yaml"}),
            json!({"type": "AWS::CloudFormation::Stack"}),
            json!({"type": "OS::Heat::Stack"}),
            json!({"type": SERVER, "external_id": "1"}),
            group(json!({"type": {"get_param": "type"}})),
            group(json!({"get_param": "member"})),
        ] {
            assert!(check_resource(&resource).is_err(), "{resource}");
        }
    }
}
