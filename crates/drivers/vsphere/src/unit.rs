//! What the vCenter has of a unit, and what that means.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use ipnet::IpNet;
use krake_driver::BackendError;
use krake_machines::{Instance, Mark, Progress, State, Unit};

use crate::collector::Object;
use crate::guest::{STAMP, Stamp};
use crate::mark::{PIECE, Stored};
use crate::places::Places;
use crate::xml::{Element, Reference};

pub(crate) const POWER: &str = "runtime.powerState";
pub(crate) const CONNECTION: &str = "runtime.connectionState";
pub(crate) const ADDRESS: &str = "guest.ipAddress";
/// The adapters as the guest reports them. Its main address may be that of a container bridge.
pub(crate) const ADAPTERS: &str = "guest.net";
const CPU: &str = "config.hardware.numCPU";
const MEMORY: &str = "config.hardware.memoryMB";
const CREATED: &str = "config.createDate";
/// The properties of a machine that [`Vm`] needs.
pub(crate) const PROPERTIES: &[&str] = &[
    "name", "parent", POWER, CONNECTION, ADDRESS, ADAPTERS, CPU, MEMORY, CREATED, STAMP,
];

/// How long a machine may be inaccessible, orphaned or invalid before it counts as broken. An
/// outage of its storage or a failover of its host ends by itself.
const BROKEN_AFTER: Duration = Duration::from_secs(300);
/// What helps against clones that get one address from DHCP.
pub(crate) const OWN_ID: &str = "each machine needs its own /etc/machine-id, so run `cloud-init clean --machine-id` in the template";

/// The names of the machines that report each address, and since when.
pub(crate) type Addresses = BTreeMap<IpAddr, Vec<(String, Option<Instant>)>>;

/// The name of an instance's machine. Other machines in the folder do not have its suffix.
pub(crate) fn machine_name(unit: &str, instance: &str) -> String {
    format!(
        "{instance}-{}",
        &blake3::hash(unit.as_bytes()).to_hex()[..10]
    )
}

/// A machine that the vCenter cannot manage. Its guest may well be running.
#[derive(Debug, Clone)]
struct Lost {
    connection: String,
    /// `None` if only its host is disconnected, which says nothing about the machine.
    broken_at: Option<Instant>,
    was_on: bool,
}

#[derive(Debug, Clone)]
pub(crate) struct Vm {
    pub(crate) reference: Reference,
    pub(crate) is_on: bool,
    lost: Option<Lost>,
    address: Option<IpAddr>,
    /// When the read began that first showed this address.
    pub(crate) since: Option<Instant>,
    /// Whether its guest reports addresses, but none in the operator's subnets.
    is_astray: bool,
    pub(crate) cpu: u64,
    pub(crate) memory: u64,
    created: Option<String>,
    pub(crate) stamp: Option<Stamp>,
}

/// What a machine that exists needs next.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Need {
    Nothing,
    Configuration,
    Ports,
    Size,
    Removal,
}

impl Vm {
    fn read(
        Object {
            reference,
            properties,
        }: &Object,
        subnets: &[IpNet],
    ) -> Self {
        let (is_on, connection) = (
            properties.text_of(POWER) == "poweredOn",
            properties.text_of(CONNECTION),
        );
        let is_usable = |address: &IpAddr| match address {
            IpAddr::V4(address) => !address.is_link_local(),
            IpAddr::V6(address) => !address.is_unicast_link_local(),
        };
        let adapters = properties.all(ADAPTERS).flat_map(|all| &all.children);
        let others = adapters
            .flat_map(|adapter| adapter.all("ipAddress"))
            .map(|it| &*it.text);
        let reported = [properties.text_of(ADDRESS)]
            .into_iter()
            .chain(others.filter(|_| !subnets.is_empty()));
        let mut reported = reported
            .filter_map(|text| text.parse().ok())
            .filter(|it| is_on && is_usable(it))
            .peekable();
        let has_any = reported.peek().is_some();
        let address =
            reported.find(|ip| subnets.is_empty() || subnets.iter().any(|it| it.contains(ip)));
        let stamp = properties
            .child(STAMP)
            .and_then(|option| Stamp::read(option.text_of("value")));
        Self {
            reference: reference.clone(),
            is_on,
            lost: (!matches!(connection, "connected" | "")).then(|| Lost {
                connection: connection.to_owned(),
                broken_at: (connection != "disconnected").then(|| Instant::now() + BROKEN_AFTER),
                was_on: is_on,
            }),
            address,
            since: None,
            is_astray: has_any && address.is_none(),
            cpu: properties.number(CPU).unwrap_or(0),
            memory: properties.number(MEMORY).unwrap_or(0) << 20,
            created: Some(properties.text_of(CREATED).to_owned()).filter(|time| !time.is_empty()),
            stamp: stamp.filter(|stamp| stamp.name == properties.text_of("name")),
        }
    }

    /// Keeps what was known of a machine that is lost, because the vCenter may report none of it.
    fn remember(&mut self, before: &Self) {
        let Some(lost) = self
            .lost
            .as_mut()
            .filter(|_| self.reference == before.reference)
        else {
            return;
        };
        let earlier = before.lost.as_ref();
        lost.was_on |= earlier.map_or(before.is_on, |earlier| earlier.was_on);
        lost.broken_at = lost
            .broken_at
            .map(|at| earlier.and_then(|one| one.broken_at).unwrap_or(at));
        self.address = self.address.or(before.address);
        self.stamp = self.stamp.take().or_else(|| before.stamp.clone());
        (self.cpu, self.memory) = (self.cpu.max(before.cpu), self.memory.max(before.memory));
    }

    /// Its connection state, if it is lost and does not count as broken. It is left alone then.
    pub(crate) fn unseen(&self) -> Option<&str> {
        let lost = self.lost.as_ref()?;
        let is_broken = lost.broken_at.is_some_and(|at| at <= Instant::now());
        (!is_broken).then_some(&lost.connection)
    }

    /// The address that its guest reports now.
    pub(crate) fn reported_address(&self) -> Option<IpAddr> {
        self.address.filter(|_| self.lost.is_none())
    }

    /// Its address, unless another machine has reported it as long. So no guest can take the address
    /// of another one, or cut its traffic.
    fn own_address(&self, all: &Addresses) -> Option<IpAddr> {
        self.address.filter(|address| {
            let holders = all.get(address).into_iter().flatten();
            match self.lost {
                Some(_) => holders.count() == 0,
                None => holders.filter(|(_, since)| *since <= self.since).count() <= 1,
            }
        })
    }

    /// Its state, if the vCenter cannot manage it.
    fn lost_state(&self) -> Option<State> {
        let Lost {
            connection, was_on, ..
        } = self.lost.as_ref()?;
        Some(match self.unseen() {
            Some(_) => State::Impaired {
                is_on: *was_on,
                why: format!("is in an unknown state: the vCenter reports it as {connection}"),
            },
            None => State::Broken(format!("the vCenter reports it as {connection}")),
        })
    }

    /// A vCenter lists a clone without its configuration while it copies the disks.
    pub(crate) const fn is_being_cloned(&self) -> bool {
        self.cpu == 0 && self.lost.is_none()
    }

    pub(crate) fn need(&self, wanted: Option<&Stamp>, has_data: bool) -> Need {
        match (&self.stamp, wanted) {
            _ if self.is_being_cloned() || self.unseen().is_some() => Need::Nothing,
            (Some(own), Some(wanted)) if own.build == wanted.build => {
                if (&own.ports, &own.sources) == (&wanted.ports, &wanted.sources)
                    || self.lost.is_some()
                {
                    Need::Nothing
                } else {
                    Need::Ports
                }
            }
            (Some(_), Some(_)) if has_data && self.lost.is_none() => Need::Size,
            _ if has_data => Need::Nothing,
            (None, Some(_)) if !self.is_on && self.lost.is_none() => Need::Configuration,
            _ => Need::Removal,
        }
    }
}

/// The objects of a unit.
#[derive(Debug, Clone, Default)]
pub(crate) struct Objects {
    pub(crate) folder: Option<Reference>,
    pub(crate) pool: Option<Reference>,
    pub(crate) stored: Stored,
    /// If the stored mark is damaged, this is the last one that was read, or else its head.
    pub(crate) mark: Option<String>,
    pub(crate) is_mark_damaged: bool,
    /// Its machines, by the names of their instances.
    pub(crate) machines: BTreeMap<String, Vm>,
}

/// The driver's work on the instances of a unit.
#[derive(Debug, Default)]
pub(crate) struct Work {
    pub(crate) running: BTreeSet<String>,
    pub(crate) failed: BTreeMap<String, BackendError>,
    /// The instances that could not get their size. Each further attempt would cost a restart.
    pub(crate) refused: BTreeSet<String>,
    /// The build for which each instance was last cloned. A clone has no stamp yet.
    pub(crate) cloned: BTreeMap<String, String>,
    /// The percentage of each running clone that is done.
    pub(crate) copied: BTreeMap<String, u64>,
}

impl Work {
    fn progress(&self) -> Progress {
        let clones = self.copied.iter();
        let clones = Vec::from_iter(clones.map(|(name, percent)| format!("{name} ({percent}%)")));
        if clones.is_empty() {
            Progress::Working
        } else {
            Progress::Advancing(format!("the vCenter is cloning {}", clones.join(", ")))
        }
    }
}

/// The value of a folder's attribute for marks.
fn attribute(folder: &Element, places: &Places) -> String {
    let mut fields = folder.all("customValue").flat_map(|all| &all.children);
    let field = fields.find(|field| field.text_of("key") == places.field);
    field.map_or("", |field| field.text_of("value")).to_owned()
}

/// Sorts objects into the units whose names begin with `prefix`.
pub(crate) fn group(
    objects: &[Object],
    places: &Places,
    (prefix, subnets): (&str, &[IpNet]),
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
            let unit = units.entry(name.to_owned()).or_default();
            unit.folder = Some(reference.clone());
            unit.stored.head = attribute(properties, places);
            folders.insert(reference, name);
        }
    }
    for object in objects {
        let (kind, properties) = (&object.reference.kind, &object.properties);
        let parent = properties.reference("parent");
        let Some(&name) = parent.and_then(|parent| folders.get(&parent)) else {
            continue;
        };
        let (own, unit) = (
            properties.text_of("name"),
            units.entry(name.to_owned()).or_default(),
        );
        if kind == "Folder" && own.starts_with(PIECE) {
            let piece = (object.reference.clone(), attribute(properties, places));
            unit.stored.pieces.insert(own.to_owned(), piece);
        } else if kind == "VirtualMachine"
            && let Some(instance) = own.strip_suffix(&machine_name(name, ""))
        {
            unit.machines
                .insert(instance.to_owned(), Vm::read(object, subnets));
        }
    }
    for unit in units
        .values_mut()
        .filter(|unit| !unit.stored.head.is_empty())
    {
        let mark = unit.stored.join();
        unit.is_mark_damaged = mark.is_none();
        unit.mark = mark.or_else(|| Some(unit.stored.head.clone()));
    }
    units
}

impl Objects {
    /// Keeps what an earlier read has seen, and this one could not.
    pub(crate) fn remember(&mut self, before: &Self, begun: Instant) {
        if self.is_mark_damaged && self.folder == before.folder && before.mark.is_some() {
            self.mark.clone_from(&before.mark);
        }
        for (instance, vm) in &mut self.machines {
            vm.since = Some(begun);
            if let Some(before) = before.machines.get(instance) {
                vm.remember(before);
                if before.address == vm.address {
                    vm.since = before.since;
                }
            }
        }
    }

    pub(crate) fn unit(&self, name: &str, work: &Work, addresses: &Addresses) -> Option<Unit> {
        let id = self.folder.as_ref().or(self.pool.as_ref())?.id.clone();
        let mark = self.mark.as_deref().and_then(Mark::read);
        let has_data = |instance: &String| {
            mark.as_ref()
                .is_some_and(|mark| mark.data.contains(instance))
        };
        let mut wanted = BTreeMap::new();
        for (mark, part) in mark
            .iter()
            .flat_map(|mark| mark.parts.iter().map(move |part| (mark, part)))
        {
            for instance in part.pieces() {
                let stamp = Stamp::new(
                    machine_name(name, &instance),
                    mark.build_of(part, &instance).to_owned(),
                    &part.ports,
                    part.sources.as_ref(),
                );
                wanted.insert(instance, stamp);
            }
        }
        let mut is_incomplete = mark.is_none()
            || self.is_mark_damaged
            || self.pool.is_none()
            || wanted
                .keys()
                .any(|one| !self.machines.contains_key(one) && !has_data(one));
        let mut instances = Vec::new();
        for (instance, vm) in self.machines.iter().filter(|(_, vm)| !vm.is_being_cloned()) {
            let need = vm.need(wanted.get(instance), has_data(instance));
            is_incomplete |= need != Need::Nothing;
            let is_current = matches!(need, Need::Nothing | Need::Ports)
                || (need == Need::Size && !work.running.contains(instance));
            let address = vm.own_address(addresses);
            let state = match vm.lost_state() {
                Some(state) => state,
                // A kept unit is never built, so its machines have to show their power state.
                None if !is_current && mark.as_ref().is_none_or(|mark| mark.kept.is_none()) => {
                    State::Changing
                }
                None if address != vm.address => State::Impaired {
                    is_on: true,
                    why: format!(
                        "shares its address with another machine, and gets no traffic: {OWN_ID}"
                    ),
                },
                None if vm.is_astray => State::Impaired {
                    is_on: true,
                    why: "reports no address in the site's `subnets`, and gets no traffic"
                        .to_owned(),
                },
                None if vm.is_on => State::Running,
                None if work.running.contains(instance) => State::Changing,
                None => State::Stopped,
            };
            instances.push(Instance {
                name: instance.clone(),
                part: instance.rsplit_once('-').unwrap_or_default().0.to_owned(),
                id: vm.reference.id.clone(),
                state,
                address,
                public_address: address,
                created: vm.created.clone(),
            });
        }
        let progress = match work.failed.values().next() {
            Some(error) => Progress::Failed(error.clone()),
            None if !work.running.is_empty() || instances.len() < self.machines.len() => {
                work.progress()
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::xml::{leaf, node};

    fn vm(properties: &[(&str, &str)]) -> Vm {
        let object = Object {
            reference: Reference::new("VirtualMachine", "vm-1"),
            properties: node("", properties.iter().map(|(name, text)| leaf(name, text))),
        };
        Vm::read(&object, &["10.0.0.0/24".parse().unwrap()])
    }

    #[test]
    fn only_an_address_in_the_subnets_counts_and_its_earlier_holder_keeps_it() {
        let at = |address| vm(&[(POWER, "poweredOn"), (ADDRESS, address)]);
        for foreign in ["127.0.0.1", "172.17.0.1", "10.0.1.1"] {
            assert!(at(foreign).address.is_none() && at(foreign).is_astray);
        }
        let (first, mut second) = (at("10.0.0.1"), at("10.0.0.1"));
        second.since = Some(Instant::now());
        let holders = vec![("a".into(), first.since), ("b".into(), second.since)];
        let all = [(first.address.unwrap(), holders)].into();
        assert_eq!(
            (first.own_address(&all), second.own_address(&all)),
            (first.address, None)
        );
    }

    #[test]
    fn a_lost_machine_keeps_its_address_until_another_one_reports_it() {
        let mut lost = vm(&[(CONNECTION, "disconnected")]);
        lost.remember(&vm(&[
            (POWER, "poweredOn"),
            (ADDRESS, "10.0.0.1"),
            (CPU, "2"),
        ]));
        assert!(matches!(
            lost.lost_state(),
            Some(State::Impaired { is_on: true, .. })
        ));
        assert_eq!((lost.need(None, false), lost.cpu), (Need::Nothing, 2));
        let address = lost.own_address(&Addresses::new()).unwrap();
        assert_eq!(
            lost.own_address(&[(address, vec![("other".into(), None)])].into()),
            None
        );
    }

    #[test]
    fn a_machine_is_broken_after_a_while_unless_only_its_host_is_lost() {
        for (connection, is_broken) in [
            ("inaccessible", true),
            ("orphaned", true),
            ("disconnected", false),
        ] {
            let mut before = vm(&[(CONNECTION, connection)]);
            assert_eq!(before.unseen(), Some(connection));
            let mut now = before.clone();
            before.lost.as_mut().unwrap().broken_at = Some(Instant::now());
            now.remember(&before);
            assert_eq!(
                matches!(now.lost_state(), Some(State::Broken(_))),
                is_broken
            );
        }
    }
}
