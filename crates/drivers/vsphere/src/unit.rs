//! What the vCenter has of a unit, and what that means. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use krake_driver::BackendError;
use krake_machines::{Instance, Mark, Progress, State, Unit};

use crate::collector::Object;
use crate::guest::{STAMP, Stamp};
use crate::places::Places;
use crate::xml::Reference;

pub(crate) const POWER: &str = "runtime.powerState";
pub(crate) const CONNECTION: &str = "runtime.connectionState";
pub(crate) const ADDRESS: &str = "guest.ipAddress";
const CPU: &str = "config.hardware.numCPU";
const MEMORY: &str = "config.hardware.memoryMB";
/// The properties of a machine that [`Vm`] needs.
pub(crate) const PROPERTIES: &[&str] = &[
    "name", "parent", POWER, CONNECTION, ADDRESS, CPU, MEMORY, STAMP,
];

/// The name of an instance's machine. Other machines in the folder do not have its suffix.
pub(crate) fn machine_name(unit: &str, instance: &str) -> String {
    format!(
        "{instance}-{}",
        &blake3::hash(unit.as_bytes()).to_hex()[..10]
    )
}

#[derive(Debug, Clone)]
pub(crate) struct Vm {
    pub(crate) reference: Reference,
    pub(crate) is_on: bool,
    /// Why the vCenter cannot manage it.
    broken: Option<String>,
    address: Option<IpAddr>,
    pub(crate) cpu: u64,
    pub(crate) memory: u64,
    stamp: Option<Stamp>,
}

/// What a machine that exists needs next.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Need {
    Nothing,
    Configuration,
    Ports,
    Removal,
}

impl Vm {
    fn read(
        Object {
            reference,
            properties,
        }: &Object,
    ) -> Self {
        let (is_on, connection) = (
            properties.text_of(POWER) == "poweredOn",
            properties.text_of(CONNECTION),
        );
        let is_usable = |address: &IpAddr| match address {
            IpAddr::V4(address) => !address.is_link_local(),
            IpAddr::V6(address) => !address.is_unicast_link_local(),
        };
        let stamp = properties
            .child(STAMP)
            .and_then(|option| Stamp::read(option.text_of("value")));
        Self {
            reference: reference.clone(),
            is_on,
            broken: (!matches!(connection, "connected" | ""))
                .then(|| format!("the vCenter reports it as {connection}")),
            address: properties
                .text_of(ADDRESS)
                .parse()
                .ok()
                .filter(|address| is_on && is_usable(address)),
            cpu: properties.number(CPU).unwrap_or(0),
            memory: properties.number(MEMORY).unwrap_or(0) << 20,
            stamp: stamp.filter(|stamp| stamp.name == properties.text_of("name")),
        }
    }

    /// A vCenter lists a clone without its configuration while it copies the disks.
    pub(crate) const fn is_being_cloned(&self) -> bool {
        self.cpu == 0 && self.broken.is_none()
    }

    pub(crate) fn need(&self, wanted: Option<&Stamp>, has_data: bool) -> Need {
        match (&self.stamp, wanted) {
            _ if self.is_being_cloned() => Need::Nothing,
            (Some(own), Some(wanted)) if own.build == wanted.build => {
                if own.ports == wanted.ports || self.broken.is_some() {
                    Need::Nothing
                } else {
                    Need::Ports
                }
            }
            _ if has_data => Need::Nothing,
            (None, Some(_)) if !self.is_on && self.broken.is_none() => Need::Configuration,
            _ => Need::Removal,
        }
    }
}

/// The objects of a unit.
#[derive(Debug, Clone, Default)]
pub(crate) struct Objects {
    pub(crate) folder: Option<Reference>,
    pub(crate) pool: Option<Reference>,
    pub(crate) mark: Option<String>,
    /// Its machines, by the names of their instances.
    pub(crate) machines: BTreeMap<String, Vm>,
}

/// The driver's work on the instances of a unit.
#[derive(Debug, Default)]
pub(crate) struct Work {
    pub(crate) running: BTreeSet<String>,
    pub(crate) failed: BTreeMap<String, BackendError>,
}

/// Sorts objects into the units whose names begin with `prefix`.
pub(crate) fn group(
    objects: &[Object],
    places: &Places,
    prefix: &str,
) -> BTreeMap<String, Objects> {
    let (mut units, mut folders) = (BTreeMap::<String, Objects>::new(), BTreeMap::new());
    for Object {
        reference,
        properties,
    } in objects
    {
        let (name, parent) = (properties.text_of("name"), properties.reference("parent"));
        let parent = parent.as_ref().filter(|_| name.starts_with(prefix));
        if reference.kind == "ResourcePool" && parent == Some(&places.pool) {
            units.entry(name.to_owned()).or_default().pool = Some(reference.clone());
        } else if reference.kind == "Folder" && parent == Some(&places.folder) {
            let mut fields = properties.all("customValue").flat_map(|all| &all.children);
            let mark = fields
                .find(|field| field.text_of("key") == places.field)
                .map(|field| field.text_of("value"));
            let unit = units.entry(name.to_owned()).or_default();
            unit.folder = Some(reference.clone());
            unit.mark = mark.filter(|mark| !mark.is_empty()).map(str::to_owned);
            folders.insert(reference, name);
        }
    }
    for vm in objects
        .iter()
        .filter(|object| object.reference.kind == "VirtualMachine")
    {
        if let Some(&name) = vm
            .properties
            .reference("parent")
            .and_then(|parent| folders.get(&parent))
            && let Some(instance) = vm
                .properties
                .text_of("name")
                .strip_suffix(&machine_name(name, ""))
            && let Some(unit) = units.get_mut(name)
        {
            unit.machines.insert(instance.to_owned(), Vm::read(vm));
        }
    }
    units
}

impl Objects {
    pub(crate) fn unit(&self, name: &str, work: &Work) -> Option<Unit> {
        let id = self.folder.as_ref().or(self.pool.as_ref())?.id.clone();
        let mark = self.mark.as_deref().and_then(Mark::read);
        let has_data = |instance: &String| {
            mark.as_ref()
                .is_some_and(|mark| mark.data.contains(instance))
        };
        let mut wanted = BTreeMap::new();
        for part in mark.iter().flat_map(|mark| &mark.parts) {
            for instance in part.pieces() {
                let stamp = Stamp::new(
                    machine_name(name, &instance),
                    part.build.clone(),
                    &part.ports,
                );
                wanted.insert(instance, stamp);
            }
        }
        let mut is_incomplete = mark.is_none()
            || self.pool.is_none()
            || wanted
                .keys()
                .any(|one| !self.machines.contains_key(one) && !has_data(one));
        let mut instances = Vec::new();
        for (instance, vm) in self.machines.iter().filter(|(_, vm)| !vm.is_being_cloned()) {
            let need = vm.need(wanted.get(instance), has_data(instance));
            is_incomplete |= need != Need::Nothing;
            let is_current = matches!(need, Need::Nothing | Need::Ports);
            let state = match &vm.broken {
                Some(why) => State::Broken(why.clone()),
                // A kept unit is never built, so its machines have to show their power state.
                None if !is_current && mark.as_ref().is_none_or(|mark| mark.kept.is_none()) => {
                    State::Changing
                }
                None if vm.is_on => State::Running,
                None if work.running.contains(instance) => State::Changing,
                None => State::Stopped,
            };
            instances.push(Instance {
                name: instance.clone(),
                part: instance.rsplit_once('-').unwrap_or_default().0.to_owned(),
                id: vm.reference.id.clone(),
                state,
                address: vm.address,
                public_address: vm.address,
                created: None,
            });
        }
        let progress = match work.failed.values().next() {
            Some(error) => Progress::Failed(error.clone()),
            None if !work.running.is_empty() || instances.len() < self.machines.len() => {
                Progress::Working
            }
            None if is_incomplete => Progress::Incomplete,
            None => Progress::Done,
        };
        Some(Unit {
            name: name.to_owned(),
            id,
            mark: self.mark.clone(),
            progress,
            instances,
        })
    }
}
