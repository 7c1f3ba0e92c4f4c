//! The flavours, images and networks that the project has of those in the settings.

use std::collections::BTreeMap;

use krake_driver::{BackendError, Code};
use krake_machines::{Machine, Room};
use krake_model::Resources;
use reqwest::Method;
use serde_json::Value;

use crate::client::{Client, Service, with_query};
use crate::{Settings, text};

/// Stands for a quota without a limit. It is small enough to be multiplied and added up.
const UNLIMITED: u64 = 1 << 30;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Flavor {
    pub(crate) id: String,
    pub(crate) name: String,
    pub(crate) cpu: u64,
    pub(crate) memory: u64,
    pub(crate) disk: u64,
}

#[derive(Debug, Clone, Default)]
pub(crate) struct Image {
    pub(crate) id: String,
    memory_min: u64,
    disk_min: u64,
}

#[derive(Debug, Default)]
pub(crate) struct Offer {
    /// The flavours that the settings allow.
    pub(crate) flavors: Vec<Flavor>,
    images: BTreeMap<String, Image>,
    pub(crate) network: String,
    pub(crate) floating_network: Option<String>,
    /// Why no machine can be attached.
    network_problem: Option<String>,
    pub(crate) problems: Vec<String>,
}

fn number(value: &Value) -> u64 {
    value.as_u64().unwrap_or_default()
}

fn is_id(name: &str) -> bool {
    name.len() == 36 && name.chars().all(|c| c == '-' || c.is_ascii_hexdigit())
}

async fn network(
    client: &Client,
    key: &str,
    name: &str,
) -> Result<Result<String, String>, BackendError> {
    let path = with_query(
        "networks",
        &[(if is_id(name) { "id" } else { "name" }, name)],
    );
    Ok(
        match &client.list(Service::Neutron, &path, "networks").await?[..] {
            [one] if key == "floating_network" && one["router:external"] != true => Err(format!(
                "{key}: `{name}` is not external; see `openstack network list --external`"
            )),
            [one] => Ok(text(&one["id"]).to_owned()),
            [] => Err(format!(
                "{key}: the project has no network `{name}`; see `openstack network list`"
            )),
            _ => Err(format!(
                "{key}: several networks have the name `{name}`; use the id"
            )),
        },
    )
}

/// The image with this id, or the newest one with this name.
async fn image(client: &Client, name: &str) -> Result<Option<Image>, BackendError> {
    let found = if is_id(name) {
        client
            .if_exists(Service::Glance, Method::GET, &format!("images/{name}"))
            .await?
    } else {
        let path = with_query(
            "images",
            &[
                ("name", name),
                ("status", "active"),
                ("sort", "created_at:desc"),
            ],
        );
        client
            .list(Service::Glance, &path, "images")
            .await?
            .into_iter()
            .next()
    };
    Ok(found
        .filter(|image| image["status"] == "active")
        .map(|image| Image {
            id: text(&image["id"]).to_owned(),
            memory_min: number(&image["min_ram"]) << 20,
            disk_min: (number(&image["min_disk"]) << 30).max(number(&image["virtual_size"])),
        }))
}

impl Flavor {
    pub(crate) fn is(&self, name: &str) -> bool {
        self.name == name || self.id == name
    }
}

impl Offer {
    pub(crate) async fn read(client: &Client, settings: &Settings) -> Result<Self, BackendError> {
        let mut offer = Self::default();
        let flavors = client
            .list(Service::Nova, "flavors/detail", "flavors")
            .await?;
        let flavors = flavors.iter().map(|flavor| Flavor {
            id: text(&flavor["id"]).to_owned(),
            name: text(&flavor["name"]).to_owned(),
            cpu: number(&flavor["vcpus"]),
            memory: number(&flavor["ram"]) << 20,
            disk: number(&flavor["disk"]) << 30,
        });
        let is_allowed = |flavor: &Flavor| {
            settings.flavors.is_empty() || settings.flavors.iter().any(|name| flavor.is(name))
        };
        offer.flavors = flavors.filter(is_allowed).collect();
        for name in &settings.flavors {
            if !offer.flavors.iter().any(|flavor| flavor.is(name)) {
                offer.problems.push(format!(
                    "flavors: the project has no flavour `{name}`; see `openstack flavor list`"
                ));
            }
        }
        if offer.flavors.iter().all(|flavor| flavor.disk == 0) {
            offer.problems.push(
                "flavors: none has a root disk, and machines do not boot from volumes".to_owned(),
            );
        }
        for (logical, name) in &settings.images {
            match image(client, name).await? {
                Some(image) => drop(offer.images.insert(logical.clone(), image)),
                None => offer.problems.push(format!("images.{logical}: the project has no active image `{name}`; see `openstack image list`")),
            }
        }
        match network(client, "network", &settings.network).await? {
            Ok(id) => offer.network = id,
            Err(problem) => offer.network_problem = Some(problem),
        }
        if let Some(name) = &settings.floating_network {
            match network(client, "floating_network", name).await? {
                Ok(id) => offer.floating_network = Some(id),
                Err(problem) => drop(offer.network_problem.get_or_insert(problem)),
            }
        }
        offer.problems.extend(offer.network_problem.clone());
        Ok(offer)
    }

    /// The image for a new machine, and the smallest flavour that fits both.
    pub(crate) fn choose(
        &self,
        machine: &Machine,
        image: &str,
    ) -> Result<(&Image, &Flavor), BackendError> {
        let refused =
            |code, why: &str| BackendError::new(code, format!("{}: {why}", machine.title()));
        if let Some(problem) = &self.network_problem {
            return Err(refused(
                Code::Unsupported,
                &format!("the site's configuration is wrong: {problem}"),
            ));
        }
        let image = self.images.get(image).ok_or_else(|| {
            refused(
                Code::Unsupported,
                &format!("this site has no image `{image}`"),
            )
        })?;
        let (memory, disk) = (
            machine.memory.max(image.memory_min),
            machine.disk.max(image.disk_min),
        );
        let fitting = self
            .flavors
            .iter()
            .filter(|one| one.cpu >= machine.cpu && one.memory >= memory && one.disk >= disk);
        let flavor = fitting.min_by_key(|one| (one.cpu, one.memory, one.disk, &one.name)).ok_or_else(|| {
            let code = if self.flavors.is_empty() { Code::Unsupported } else { Code::NoCapacity };
            let (memory, disk) = (memory.div_ceil(1 << 20), disk.div_ceil(1 << 30));
            refused(code, &format!("no flavour of this site has {} CPU, {memory} MiB of memory and {disk} GiB of disk", machine.cpu))
        })?;
        Ok((image, flavor))
    }

    /// The room under Nova's absolute limits.
    pub(crate) fn room(&self, limits: &Value) -> Room {
        let resources = |[cpu, memory, pods]: [u64; 3]| Resources {
            cpu_millis: cpu * 1000,
            memory_bytes: memory << 20,
            pods,
        };
        let total = ["maxTotalCores", "maxTotalRAMSize", "maxTotalInstances"]
            .map(|key| limits[key].as_u64().unwrap_or(UNLIMITED).min(UNLIMITED));
        let used = ["totalCoresUsed", "totalRAMUsed", "totalInstancesUsed"]
            .map(|key| number(&limits[key]));
        let most = |of: fn(&Flavor) -> u64| self.flavors.iter().map(of).max().unwrap_or_default();
        Room {
            total: resources(total),
            free: resources(total).saturating_sub(&resources(used)),
            largest: resources([most(|one| one.cpu), most(|one| one.memory >> 20), 1]),
            images: self.images.keys().cloned().collect(),
            ..Room::default()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_smallest_flavour_fits_the_machine_and_its_image() {
        let flavor = |name: &str, cpu, memory: u64, disk: u64| Flavor {
            name: name.to_owned(),
            cpu,
            memory: memory << 30,
            disk: disk << 30,
            ..Flavor::default()
        };
        let offer = Offer {
            flavors: vec![
                flavor("large", 4, 8, 80),
                flavor("diskless", 1, 1, 0),
                flavor("small", 1, 2, 20),
                flavor("tiny", 1, 1, 1),
            ],
            images: [("light", 0), ("heavy", 10 << 30)]
                .map(|(name, disk_min)| {
                    (
                        name.to_owned(),
                        Image {
                            disk_min,
                            ..Image::default()
                        },
                    )
                })
                .into(),
            ..Offer::default()
        };
        let choose = |cpu, image| {
            let machine = Machine::read(&krake_conformance::machine("a", cpu, false)).unwrap();
            offer
                .choose(&machine, image)
                .map(|(_, flavor)| &*flavor.name)
                .map_err(|error| error.code)
        };
        assert_eq!(choose(1, "light"), Ok("tiny"));
        assert_eq!(choose(1, "heavy"), Ok("small"));
        assert_eq!(choose(2, "light"), Ok("large"));
        assert_eq!(choose(5, "light"), Err(Code::NoCapacity));
        assert_eq!(choose(1, "other"), Err(Code::Unsupported));
    }
}
