//! The flavours, images and networks that the project has of those in the settings.

use std::collections::BTreeMap;

use krake_driver::{BackendError, Code};
use krake_machines::{Machine, Room};
use krake_model::Resources;
use reqwest::Method;
use serde_json::Value;

use crate::cinder::{self, Quota};
use crate::client::{Client, Service, with_query};
use crate::{Settings, items, text};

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
    pub(crate) zone: Option<String>,
    pub(crate) config_drive: bool,
    /// Whether the site has both a flavour without a disk and Cinder.
    has_volumes: bool,
    pub(crate) volume_zone: Option<String>,
    /// Why Cinder cannot be used now.
    volume_problem: Option<BackendError>,
    /// Why no machine can be built: the network or the zone is wrong.
    obstacle: Option<String>,
    pub(crate) problems: Vec<String>,
}

/// What a new machine is built of.
#[derive(Debug)]
pub(crate) struct Choice<'a> {
    pub(crate) image: &'a Image,
    pub(crate) flavor: &'a Flavor,
    /// The GiB of the volume that it boots from, if the flavour has no disk.
    pub(crate) volume: Option<u64>,
}

/// A quota. OpenStack writes -1 for one without a limit.
pub(crate) fn limit(value: &Value) -> u64 {
    value.as_u64().unwrap_or(UNLIMITED).min(UNLIMITED)
}

/// Whether a list of zones from Nova or Cinder has one that is available under this name.
pub(crate) fn has_zone(answer: &Value, name: &str) -> bool {
    items(&answer["availabilityZoneInfo"])
        .iter()
        .any(|zone| zone["zoneName"] == name && zone["zoneState"]["available"] == true)
}

pub(crate) fn number(value: &Value) -> u64 {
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
            disk_min: (number(&image["min_disk"]) << 30)
                .max(number(&image["virtual_size"]))
                .max(number(&image["size"])),
        }))
}

impl Flavor {
    pub(crate) fn is(&self, name: &str) -> bool {
        self.name == name || self.id == name
    }
}

impl Offer {
    pub(crate) async fn read(client: &Client, settings: &Settings) -> Result<Self, BackendError> {
        let mut offer = Self {
            zone: settings.availability_zone.clone(),
            config_drive: settings.config_drive,
            ..Self::default()
        };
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
        offer.read_volumes(client).await?;
        for (logical, name) in &settings.images {
            match image(client, name).await? {
                Some(image) => drop(offer.images.insert(logical.clone(), image)),
                None => offer.problems.push(format!("images.{logical}: the project has no active image `{name}`; see `openstack image list`")),
            }
        }
        match network(client, "network", &settings.network).await? {
            Ok(id) => offer.network = id,
            Err(problem) => offer.obstacle = Some(problem),
        }
        if let Some(name) = &settings.floating_network {
            match network(client, "floating_network", name).await? {
                Ok(id) => offer.floating_network = Some(id),
                Err(problem) => drop(offer.obstacle.get_or_insert(problem)),
            }
        }
        if let Some(name) = &settings.availability_zone {
            let zones = client
                .call(Service::Nova, Method::GET, "os-availability-zone", None)
                .await?;
            if !has_zone(&zones, name) {
                offer.obstacle.get_or_insert(format!("availability_zone: no zone `{name}` is available; see `openstack availability zone list --compute`"));
            }
        }
        offer.problems.extend(offer.obstacle.clone());
        Ok(offer)
    }

    fn has_local_disks(&self) -> bool {
        self.flavors.iter().any(|flavor| flavor.disk > 0)
    }

    /// A failure of Cinder is no error here, because machines with local disks do not need it.
    async fn read_volumes(&mut self, client: &Client) -> Result<(), BackendError> {
        if self.flavors.iter().all(|flavor| flavor.disk > 0) {
            return Ok(());
        }
        self.has_volumes = client.has(Service::Cinder).await?;
        if self.has_volumes {
            match cinder::zone(client, self.zone.as_deref()).await {
                Ok(zone) => self.volume_zone = zone,
                Err(error) => {
                    self.problems.push(format!(
                        "flavors: those without a root disk cannot be used now: {error}"
                    ));
                    self.volume_problem = Some(error);
                }
            }
        } else if !self.has_local_disks() {
            self.problems.push(
                "flavors: none has a root disk, and Keystone lists no endpoint of Cinder"
                    .to_owned(),
            );
        }
        Ok(())
    }

    /// Reads what is left of Cinder's quota, if machines can boot from volumes.
    pub(crate) async fn quota(&self, client: &Client) -> Option<Quota> {
        match self.has_volumes && self.volume_problem.is_none() {
            true => Quota::read(client).await,
            false => None,
        }
    }

    /// The same, if it limits all machines. A room cannot say that only some of them need volumes.
    pub(crate) async fn quota_of_all(&self, client: &Client) -> Option<Quota> {
        match self.has_local_disks() {
            true => None,
            false => self.quota(client).await,
        }
    }

    /// The image for a new machine, and the smallest flavour that fits both. A volume is taken
    /// from `quota`. A flavour whose volume does not fit there is the last resort, because a machine
    /// that is rebuilt frees its old volume first.
    pub(crate) fn choose(
        &self,
        machine: &Machine,
        image: &str,
        quota: &mut Option<Quota>,
    ) -> Result<Choice<'_>, BackendError> {
        let refused =
            |code, why: &str| BackendError::new(code, format!("{}: {why}", machine.title()));
        if let Some(problem) = &self.obstacle {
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
        let size = disk.div_ceil(1 << 30).max(1);
        let left = quota.and_then(|quota| quota.after(size.saturating_mul(1 << 30)));
        let fitting = self.flavors.iter().filter(|one| {
            let has_disk = if one.disk == 0 {
                self.has_volumes
            } else {
                one.disk >= disk
            };
            one.cpu >= machine.cpu && one.memory >= memory && has_disk
        });
        let smallest = fitting.min_by_key(|one| {
            let needs_volume = one.disk == 0;
            (
                needs_volume && left.is_none(),
                one.cpu,
                one.memory,
                needs_volume,
                one.disk,
                &one.name,
            )
        });
        let flavor = smallest.ok_or_else(|| self.lacks_flavor(machine, memory, disk))?;
        let volume = (flavor.disk == 0).then_some(size);
        if volume.is_some() {
            if let Some(problem) = &self.volume_problem {
                return Err(refused(problem.code, &problem.message));
            }
            *quota = left;
        }
        Ok(Choice {
            image,
            flavor,
            volume,
        })
    }

    /// The smallest flavour to which Nova can resize a machine. `local` is the size that its local
    /// disk has now, and `None` if it boots from a volume.
    pub(crate) fn resize(
        &self,
        machine: &Machine,
        image: &str,
        local: Option<u64>,
    ) -> Result<&Flavor, BackendError> {
        let least = self.images.get(image).map_or(0, |image| image.memory_min);
        let (memory, disk) = (
            machine.memory.max(least),
            local.map_or(0, |now| now.max(machine.disk)),
        );
        let fits =
            |one: &&Flavor| one.cpu >= machine.cpu && one.memory >= memory && one.disk >= disk;
        let fitting = self.flavors.iter().filter(fits);
        let smallest = fitting.min_by_key(|one| (one.cpu, one.memory, one.disk, &one.name));
        smallest.ok_or_else(|| self.lacks_flavor(machine, memory, disk))
    }

    fn lacks_flavor(&self, machine: &Machine, memory: u64, disk: u64) -> BackendError {
        let code = if self.flavors.is_empty() {
            Code::Unsupported
        } else {
            Code::NoCapacity
        };
        let (title, cpu) = (machine.title(), machine.cpu);
        let (memory, disk) = (memory.div_ceil(1 << 20), disk.div_ceil(1 << 30));
        BackendError::new(
            code,
            format!(
                "{title}: no flavour of this site has {cpu} CPU, {memory} MiB of memory and {disk} GiB of disk"
            ),
        )
    }

    /// The room under Nova's absolute limits, and under [`Offer::quota_of_all`].
    pub(crate) fn room(&self, limits: &Value, quota: Option<Quota>) -> Room {
        let resources = |[cpu, memory, pods]: [u64; 3]| Resources {
            cpu_millis: cpu * 1000,
            memory_bytes: memory << 20,
            pods,
        };
        let total = ["maxTotalCores", "maxTotalRAMSize", "maxTotalInstances"]
            .map(|key| limit(&limits[key]));
        let used = ["totalCoresUsed", "totalRAMUsed", "totalInstancesUsed"]
            .map(|key| number(&limits[key]));
        let most = |of: fn(&Flavor) -> u64| self.flavors.iter().map(of).max().unwrap_or_default();
        let mut free = resources(total).saturating_sub(&resources(used));
        free.pods = free.pods.min(quota.map_or(u64::MAX, |quota| quota.volumes));
        Room {
            total: resources(total),
            free,
            free_disk: quota.map(|quota| quota.bytes),
            largest: resources([most(|one| one.cpu), most(|one| one.memory >> 20), 1]),
            images: self.images.keys().cloned().collect(),
            ..Room::default()
        }
    }
}

#[cfg(test)]
pub(crate) mod tests {
    use serde_json::json;

    use super::*;

    pub(crate) const PLENTY: Option<Quota> = Some(Quota {
        bytes: 1 << 40,
        volumes: 10,
    });

    pub(crate) fn offer(has_volumes: bool) -> Offer {
        let flavor = |name: &str, cpu, memory: u64, disk: u64| Flavor {
            id: name.to_owned(),
            name: name.to_owned(),
            cpu,
            memory: memory << 30,
            disk: disk << 30,
        };
        let image = |(name, disk_min): (&str, u64)| {
            (
                name.to_owned(),
                Image {
                    id: name.to_owned(),
                    disk_min,
                    ..Image::default()
                },
            )
        };
        Offer {
            flavors: vec![
                flavor("large", 4, 8, 80),
                flavor("diskless", 1, 1, 0),
                flavor("diskless-2", 2, 1, 0),
                flavor("small", 1, 2, 20),
                flavor("tiny", 1, 1, 1),
            ],
            images: [("debian-12", 0), ("heavy", 10 << 30), ("vast", 100 << 30)]
                .map(image)
                .into(),
            network: "private".to_owned(),
            has_volumes,
            ..Offer::default()
        }
    }

    fn choose<'a>(
        offer: &'a Offer,
        cpu: u64,
        image: &str,
        quota: &mut Option<Quota>,
    ) -> Result<(&'a str, Option<u64>), Code> {
        let machine = Machine::read(&krake_conformance::machine("a", cpu, false)).unwrap();
        let choice = offer
            .choose(&machine, image, quota)
            .map_err(|error| error.code)?;
        Ok((&choice.flavor.name, choice.volume))
    }

    #[test]
    fn the_smallest_flavour_fits_the_machine_and_its_image() {
        let offer = offer(false);
        let of = |cpu, image| choose(&offer, cpu, image, &mut None);
        assert_eq!(of(1, "debian-12"), Ok(("tiny", None)));
        assert_eq!(of(1, "heavy"), Ok(("small", None)));
        assert_eq!(of(2, "debian-12"), Ok(("large", None)));
        assert_eq!(of(5, "debian-12"), Err(Code::NoCapacity));
        assert_eq!(of(1, "vast"), Err(Code::NoCapacity));
        assert_eq!(of(1, "other"), Err(Code::Unsupported));
    }

    #[test]
    fn a_smaller_flavour_without_a_disk_gets_a_volume_while_the_quota_lasts() {
        let offer = offer(true);
        let quota = &mut Some(Quota {
            bytes: 15 << 30,
            volumes: 2,
        });
        assert_eq!(choose(&offer, 1, "debian-12", quota), Ok(("tiny", None)));
        assert_eq!(
            choose(&offer, 1, "heavy", quota),
            Ok(("diskless", Some(10)))
        );
        assert_eq!(choose(&offer, 1, "heavy", quota), Ok(("small", None)));
        assert_eq!(
            choose(&offer, 2, "debian-12", quota),
            Ok(("diskless-2", Some(1)))
        );
        assert_eq!(choose(&offer, 2, "debian-12", quota), Ok(("large", None)));
        assert_eq!(
            choose(&offer, 1, "vast", quota),
            Ok(("diskless", Some(100)))
        );
    }

    #[test]
    fn a_failure_of_cinder_stops_only_machines_that_need_a_volume() {
        let mut offer = offer(true);
        offer.volume_problem = Some(BackendError::new(Code::Unreachable, "down"));
        assert_eq!(choose(&offer, 1, "heavy", &mut None), Ok(("small", None)));
        assert_eq!(choose(&offer, 1, "vast", &mut None), Err(Code::Unreachable));
    }

    #[test]
    fn the_quota_of_volumes_limits_disks_and_machines() {
        let limits = json!({"maxTotalInstances": 40, "totalInstancesUsed": 1});
        let room = |quota| {
            let room = offer(true).room(&limits, quota);
            (room.free.pods, room.free_disk)
        };
        assert_eq!(room(None), (39, None));
        assert_eq!(room(PLENTY), (10, Some(1 << 40)));
    }
}
