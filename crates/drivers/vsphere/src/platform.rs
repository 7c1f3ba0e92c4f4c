//! [`Platform`] for vSphere.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use ipnet::IpNet;
use krake_driver::{BackendError, Code};
use krake_machines::{Instance, Machine, Mark, Order, Platform, Room, Unit};
use krake_model::Resources;
use parking_lot::Mutex;
use tokio::task::JoinSet;

use crate::guest::Stamp;
use crate::mark::Stored;
use crate::places::Places;
use crate::soap;
use crate::unit::{Need, Vm, machine_name};
use crate::vcenter::{Record, VCenter};
use crate::xml::{Element, Reference, leaf, node};
use crate::{machine, watch};

/// The pause before a step is repeated that has met another change.
const RACE_PAUSE: Duration = Duration::from_secs(1);

/// What is done to one machine in the background.
enum Step {
    /// Clones a template for a build.
    Clone(Reference, Vec<Element>, String),
    /// Configures a clone, and powers it on.
    Configure(Reference, Arc<Places>, Box<Machine>, Stamp),
    Ports(Reference, Stamp),
    Resize(Vm, Box<Machine>, Stamp),
    Power(Reference, bool),
    Destroy(Vm),
}

impl Step {
    async fn take(self, vcenter: &VCenter, unit: &str, instance: &str) -> soap::Result<()> {
        let client = &vcenter.client;
        match self {
            Self::Clone(template, arguments, build) => {
                vcenter.with(unit, |record| {
                    record.work.cloned.insert(instance.to_owned(), build)
                });
                let report = |percent| {
                    let before = vcenter.with(unit, |record| {
                        record.work.copied.insert(instance.to_owned(), percent)
                    });
                    if before != Some(percent) {
                        vcenter.changed.notify_one();
                    }
                };
                client
                    .run_reporting("CloneVM_Task", &template, arguments, report)
                    .await
            }
            Self::Configure(vm, places, manifest, stamp) => {
                machine::configure(client, &places, &vm, &manifest, instance, &stamp).await?;
                machine::power_on(client, &vm).await
            }
            Self::Ports(vm, stamp) => {
                machine::reconfigure(client, &vm, stamp.options().into()).await
            }
            Self::Resize(vm, manifest, stamp) => {
                machine::resize(client, &vm, &manifest, &stamp).await
            }
            Self::Power(vm, true) => machine::power_on(client, &vm).await,
            Self::Power(vm, false) => machine::shut_down(client, &vm).await,
            Self::Destroy(vm) => machine::destroy(client, &vm).await,
        }
    }
}

/// The next step for each instance of an order whose folder and pool exist.
fn plan(
    order: &Order<'_>,
    Record { objects, work, .. }: &Record,
    places: &Arc<Places>,
) -> soap::Result<Vec<(String, Step)>> {
    let (mut steps, mut left) = (Vec::new(), BTreeMap::from_iter(&objects.machines));
    let (Some(folder), Some(pool)) = (&objects.folder, &objects.pool) else {
        return Ok(steps);
    };
    let mark = Mark::read(order.mark);
    let mut outdated = mark
        .as_ref()
        .map(|mark| mark.outdated.clone())
        .unwrap_or_default();
    for (manifest, instance) in order
        .machines
        .iter()
        .flat_map(|one| one.instances().map(move |name| (one, name)))
    {
        let stamp = Stamp::new(
            machine_name(order.name, &instance),
            outdated
                .remove(&instance)
                .unwrap_or_else(|| manifest.build()),
            &manifest.ports,
            mark.as_ref()
                .and_then(|mark| mark.sources_of(&manifest.name)),
        );
        let has_data = order.protected.contains(&instance);
        let step = match left.remove(&instance) {
            None if has_data => continue,
            None => Step::Clone(
                places.template(machine::source(manifest)?.0)?,
                machine::clone_arguments(
                    manifest,
                    &stamp.name,
                    folder,
                    pool,
                    &places.datastore.clone()?,
                ),
                manifest.build(),
            ),
            Some(vm) if order.rebuild.contains(&instance) && !has_data => Step::Destroy(vm.clone()),
            Some(vm) => match vm.need(Some(&stamp), has_data) {
                Need::Nothing => continue,
                // The version has changed while the clone was running.
                Need::Configuration
                    if work
                        .cloned
                        .get(&instance)
                        .is_some_and(|build| *build != stamp.build) =>
                {
                    Step::Destroy(vm.clone())
                }
                Need::Configuration => Step::Configure(
                    vm.reference.clone(),
                    Arc::clone(places),
                    Box::new(manifest.clone()),
                    stamp,
                ),
                Need::Ports => Step::Ports(vm.reference.clone(), stamp),
                Need::Size if work.refused.contains(&instance) => continue,
                Need::Size => Step::Resize(vm.clone(), Box::new(manifest.clone()), stamp),
                Need::Removal => Step::Destroy(vm.clone()),
            },
        };
        steps.push((instance, step));
    }
    left.retain(|instance, vm| vm.need(None, order.protected.contains(*instance)) == Need::Removal);
    steps.extend(
        left.into_iter()
            .map(|(instance, vm)| (instance.clone(), Step::Destroy(vm.clone()))),
    );
    Ok(steps)
}

/// The specification of a pool without reservations and limits.
fn pool_spec() -> Element {
    let allocation = |name| {
        let shares = node("shares", [leaf("shares", 0), leaf("level", "normal")]);
        node(
            name,
            [
                leaf("reservation", 0),
                leaf("expandableReservation", true),
                leaf("limit", -1),
                shares,
            ],
        )
    };
    node(
        "spec",
        ["cpuAllocation", "memoryAllocation"].map(allocation),
    )
}

pub(crate) struct Vsphere {
    vcenter: Arc<VCenter>,
    /// The watch and the steps. They end with the driver.
    background: Mutex<JoinSet<()>>,
}

impl Vsphere {
    pub(crate) fn start(vcenter: VCenter) -> Self {
        let (vcenter, mut background) = (Arc::new(vcenter), JoinSet::new());
        background.spawn(watch::follow(Arc::clone(&vcenter)));
        Self {
            vcenter,
            background: Mutex::new(background),
        }
    }

    /// Begins the steps that `choose` finds for a unit, except for instances that are in a step, or
    /// that the vCenter cannot see.
    fn begin(
        &self,
        unit: &str,
        choose: impl FnOnce(&Record) -> soap::Result<Vec<(String, Step)>>,
    ) -> Result<(), BackendError> {
        let steps = self.vcenter.with(unit, |record| {
            let mut steps = choose(record)?;
            steps.retain(|(instance, _)| {
                record
                    .objects
                    .machines
                    .get(instance)
                    .and_then(Vm::unseen)
                    .is_none()
            });
            steps.retain(|(instance, _)| record.work.running.insert(instance.clone()));
            soap::Result::Ok(steps)
        })?;
        let mut background = self.background.lock();
        while background.try_join_next().is_some() {}
        for (instance, step) in steps {
            background.spawn(work(
                Arc::clone(&self.vcenter),
                unit.to_owned(),
                instance,
                step,
            ));
        }
        Ok(())
    }

    /// Replaces the mark that a folder has `stored`.
    async fn store_mark(
        &self,
        folder: &Reference,
        stored: &Stored,
        mark: &str,
    ) -> Result<(), BackendError> {
        let (client, (head, pieces)) = (&self.vcenter.client, stored.split(mark));
        for (name, value) in pieces {
            let piece = match stored.pieces.get(&name) {
                Some((_, old)) if *old == value => continue,
                Some((piece, _)) => piece.clone(),
                None => {
                    client
                        .create("CreateFolder", folder, vec![leaf("name", name)])
                        .await?
                }
            };
            self.set_attribute(&piece, &value).await?;
        }
        self.set_attribute(folder, &head).await
    }

    async fn set_attribute(&self, folder: &Reference, value: &str) -> Result<(), BackendError> {
        let (client, places) = (&self.vcenter.client, self.vcenter.places().await?);
        let arguments = vec![
            folder.named("entity"),
            leaf("key", &places.field),
            leaf("value", value),
        ];
        client
            .call(
                "SetField",
                &client.manager("customFieldsManager").await?,
                arguments,
            )
            .await?;
        Ok(())
    }
}

async fn work(vcenter: Arc<VCenter>, unit: String, instance: String, step: Step) {
    let is_resize = matches!(step, Step::Resize(..));
    let subject = if is_resize {
        "the new size of machine"
    } else {
        "machine"
    };
    let failure = match step.take(&vcenter, &unit, &instance).await {
        Ok(()) => None,
        // The next read shows what is left to do after an outage or a task of another client.
        Err(fault)
            if fault.error.code == Code::Unreachable
                || matches!(
                    &*fault.kind,
                    "ConcurrentAccess"
                        | "DuplicateName"
                        | "InvalidPowerState"
                        | "ManagedObjectNotFound"
                        | "TaskInProgress"
                ) =>
        {
            tokio::time::sleep(RACE_PAUSE).await;
            None
        }
        Err(fault) => Some(BackendError::new(
            fault.error.code,
            format!("{subject} {instance}: {}", fault.error.message),
        )),
    };
    // The step ends only when its effect is known. Otherwise it would be taken twice.
    while vcenter.read(&unit).await.is_err() {
        tokio::time::sleep(RACE_PAUSE * 5).await;
    }
    vcenter.with(&unit, |record| {
        record.work.running.remove(&instance);
        record.work.copied.remove(&instance);
        record.work.failed.remove(&instance);
        record.work.refused.remove(&instance);
        (record.work.refused).extend((is_resize && failure.is_some()).then(|| instance.clone()));
        record
            .work
            .failed
            .extend(failure.map(|failure| (instance, failure)));
    });
    vcenter.changed.notify_one();
}

#[async_trait]
impl Platform for Vsphere {
    fn kind(&self) -> &'static str {
        "vsphere"
    }

    fn has_console(&self) -> bool {
        false
    }

    fn has_groups(&self) -> bool {
        false
    }

    fn allowed_sources(&self) -> &[IpNet] {
        &self.vcenter.settings.allowed_sources
    }

    fn why_guests_choose(&self) -> Option<&'static str> {
        self.vcenter.settings.subnets.is_empty().then_some(
            "a guest could have the gateway dial any address; the site's operator has to set `subnets` to the networks of the machines, such as [\"10.20.0.0/24\"]",
        )
    }

    async fn identity(&self) -> Result<String, BackendError> {
        let content = self.vcenter.client.content().await?;
        Ok(content
            .all("about")
            .map(|about| about.text_of("instanceUuid"))
            .collect())
    }

    async fn room(&self) -> Result<Room, BackendError> {
        const FREE: &str = "summary.freeSpace";
        let places = self.vcenter.places().await?;
        let free_disk = match &places.datastore {
            Ok(datastore) => self
                .vcenter
                .client
                .get(datastore, &[FREE])
                .await?
                .number(FREE),
            Err(_) => Some(0),
        };
        let records = self.vcenter.records.lock();
        let machines = records
            .values()
            .flat_map(|record| record.objects.machines.values());
        let sizes = machines.map(|vm| Resources {
            cpu_millis: vm.cpu * 1000,
            memory_bytes: vm.memory,
            pods: 1,
        });
        let images = places.templates.iter().filter(|(_, found)| found.is_ok());
        Ok(Room {
            total: places.total,
            free: sizes.fold(places.total, |free, size| free.saturating_sub(&size)),
            largest: places.largest,
            free_disk,
            images: images.map(|(name, _)| name.clone()).collect(),
            takes_stacks: false,
        })
    }

    async fn list(&self, prefix: &str) -> Result<Vec<Unit>, BackendError> {
        let mut health = self.vcenter.health.subscribe();
        if let Ok(Some(Err(error))) = health.wait_for(Option::is_some).await.as_deref() {
            return Err(error.clone());
        }
        let mut units = self.vcenter.units();
        units.retain(|unit| unit.name.starts_with(prefix));
        Ok(units)
    }

    async fn read(&self, name: &str) -> Result<Option<Unit>, BackendError> {
        self.vcenter.read(name).await?;
        Ok(self.vcenter.unit(name))
    }

    async fn changed(&self, _is_busy: bool) {
        let _ =
            tokio::time::timeout(Duration::from_secs(10), self.vcenter.changed.notified()).await;
    }

    async fn check(
        &self,
        _namespace: &str,
        machines: &[Machine],
    ) -> Result<Resources, BackendError> {
        let (places, mut all) = (self.vcenter.places().await?, Resources::ZERO);
        places.datastore.clone()?;
        places.network.clone()?;
        for manifest in machines {
            places.template(machine::source(manifest)?.0)?;
            let (memory, most) = (machine::memory(manifest), places.largest);
            if manifest.cpu * 1000 > most.cpu_millis || memory > most.memory_bytes {
                let text = format!(
                    "machine {} is too large: the backend's largest has {} CPUs and {} MiB of memory",
                    manifest.name,
                    most.cpu_millis / 1000,
                    most.memory_bytes >> 20
                );
                return Err(BackendError::new(Code::NoCapacity, text));
            }
            all = all.saturating_add(&Resources {
                memory_bytes: memory * manifest.replicas,
                ..manifest.resources()
            });
        }
        Ok(all)
    }

    async fn build(&self, _unit: Option<&Unit>, order: &Order<'_>) -> Result<(), BackendError> {
        let (client, places) = (&self.vcenter.client, self.vcenter.places().await?);
        let (objects, name) = (
            self.vcenter.read(order.name).await?,
            leaf("name", order.name),
        );
        let folder = match objects.folder {
            Some(folder) => folder,
            None => {
                client
                    .create("CreateFolder", &places.folder, vec![name.clone()])
                    .await?
            }
        };
        if objects.is_mark_damaged || objects.mark.as_deref() != Some(order.mark) {
            self.store_mark(&folder, &objects.stored, order.mark)
                .await?;
        }
        if objects.pool.is_none() {
            client
                .create("CreateResourcePool", &places.pool, vec![name, pool_spec()])
                .await?;
        }
        self.vcenter.read(order.name).await?;
        self.vcenter.with(order.name, |Record { work, .. }| {
            work.refused.retain(|one| !order.resize.contains(one));
            work.failed.retain(|one, _| work.refused.contains(one));
        });
        self.begin(order.name, |record| plan(order, record, &places))
    }

    async fn set_mark(&self, unit: &Unit, mark: &str) -> Result<(), BackendError> {
        let objects = self.vcenter.read(&unit.name).await?;
        self.store_mark(&Reference::new("Folder", &unit.id), &objects.stored, mark)
            .await
    }

    async fn power(&self, instance: &Instance, is_on: bool) -> Result<(), BackendError> {
        let vm = Reference::new("VirtualMachine", &instance.id);
        let unit = self
            .vcenter
            .records
            .lock()
            .iter()
            .find_map(|(name, record)| {
                (record.objects.machines.get(&instance.name)?.reference == vm).then(|| name.clone())
            });
        let unit = unit.ok_or_else(|| {
            BackendError::new(Code::Busy, format!("machine {} is gone", instance.name))
        })?;
        self.begin(&unit, |_| {
            Ok(vec![(instance.name.clone(), Step::Power(vm, is_on))])
        })
    }

    async fn remove(&self, unit: &Unit) -> Result<(), BackendError> {
        let (client, name) = (&self.vcenter.client, &unit.name);
        let was_idle = self
            .vcenter
            .with(name, |record| record.work.running.is_empty());
        let objects = self.vcenter.read(name).await?;
        if !was_idle || !objects.machines.is_empty() {
            return self.begin(name, |record| {
                let machines = record
                    .objects
                    .machines
                    .iter()
                    .filter(|(_, vm)| !vm.is_being_cloned());
                Ok(machines
                    .map(|(instance, vm)| (instance.clone(), Step::Destroy(vm.clone())))
                    .collect())
            });
        }
        let pieces = Vec::from_iter(objects.stored.pieces.values().map(|(piece, _)| piece));
        for folder in objects.folder.iter().chain(pieces.iter().copied()) {
            // A vCenter destroys a folder with all that it contains.
            let content = client.get(folder, &["childEntity"]).await?;
            if content
                .all("childEntity")
                .flat_map(|all| &all.children)
                .any(|child| pieces.iter().all(|piece| piece.id != child.text))
            {
                let text = format!(
                    "the folder {name} contains objects that Krake has not made, or that were renamed: move them out of it"
                );
                return Err(BackendError::new(Code::Busy, text));
            }
        }
        // The folder goes last, because it has the mark.
        for object in objects.pool.iter().chain(&objects.folder) {
            let destroy = client.run("Destroy_Task", object, vec![]);
            match tokio::time::timeout(client.limit, destroy).await {
                Ok(destroyed) => destroyed?,
                Err(_) => break,
            }
        }
        Ok(())
    }

    async fn console(&self, _: &Instance, _: Option<u32>) -> Result<String, BackendError> {
        Err(BackendError::new(
            Code::Unsupported,
            "vSphere has no console log: open the machine's console in the vSphere Client",
        ))
    }

    async fn problems(&self) -> Vec<String> {
        match self.vcenter.find_places().await {
            Ok(places) => [places.problems(), self.vcenter.problems()].concat(),
            Err(fault) => vec![fault.error.message],
        }
    }
}
