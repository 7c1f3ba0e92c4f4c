//! The steps that change one machine. Each waits for its tasks.

use std::time::{Duration, Instant};

use krake_driver::Code;
use krake_machines::{Machine, Shape};

use crate::guest::{self, Stamp};
use crate::places::{self, Places};
use crate::soap::{Client, Fault, Result};
use crate::unit::{POWER, Vm};
use crate::xml::{Element, Reference, leaf, node};

/// The time that a guest gets to shut down.
const SHUTDOWN_TIME: Duration = Duration::from_secs(60);
const DEVICES: &str = "config.hardware.device";

/// The image and the user data of a manifest.
pub(crate) fn source(machine: &Machine) -> Result<(&str, &str)> {
    match &machine.shape {
        Shape::Machine { image, user_data } => Ok((image, user_data)),
        Shape::Stack { .. } => Err(Fault::new(
            Code::Unsupported,
            format!(
                "HeatStack/{} needs OpenStack, and this backend is vSphere",
                machine.name
            ),
        )),
    }
}

/// The memory of a machine in bytes. vSphere takes only multiples of 4 MiB.
pub(crate) const fn memory(machine: &Machine) -> u64 {
    machine.memory.next_multiple_of(4 << 20)
}

fn size(cpu: u64, memory: u64) -> [Element; 3] {
    [
        leaf("numCPUs", cpu),
        leaf("numCoresPerSocket", 1),
        leaf("memoryMB", memory >> 20),
    ]
}

/// The arguments of `CloneVM_Task`. The clone stays powered off.
pub(crate) fn clone_arguments(
    machine: &Machine,
    name: &str,
    folder: &Reference,
    pool: &Reference,
    datastore: &Reference,
) -> Vec<Element> {
    let location = node(
        "location",
        [datastore.named("datastore"), pool.named("pool")],
    );
    let spec = [
        location,
        leaf("template", false),
        node("config", size(machine.cpu, memory(machine))),
        leaf("powerOn", false),
    ];
    vec![
        folder.named("folder"),
        leaf("name", name),
        node("spec", spec),
    ]
}

fn edit(mut device: Element) -> Element {
    "device".clone_into(&mut device.name);
    node("deviceChange", [leaf("operation", "edit"), device])
}

fn first_disk(config: &Element) -> Option<&Element> {
    let mut devices = config.all(DEVICES).flat_map(|all| &all.children);
    devices.find(|device| device.class.as_deref() == Some("VirtualDisk"))
}

/// The change that gives a disk the size of a manifest, if it is smaller.
fn growth(disk: &Element, machine: &Machine) -> Option<Element> {
    let (mut disk, bytes) = (disk.clone(), machine.disk.next_multiple_of(1 << 20));
    (disk.number("capacityInKB") < Some(bytes >> 10)).then(|| {
        disk.replace(leaf("capacityInKB", bytes >> 10));
        disk.replace(leaf("capacityInBytes", bytes));
        edit(disk)
    })
}

/// Restarts a machine with the size of its manifest, or else with the size that it had.
pub(crate) async fn resize(
    client: &Client,
    vm: &Vm,
    machine: &Machine,
    stamp: &Stamp,
) -> Result<()> {
    let own = &vm.reference;
    // The disk grows while the guest runs, so a full datastore costs no restart.
    let config = client.get(own, &[DEVICES]).await?;
    if let Some(change) = first_disk(&config).and_then(|disk| growth(disk, machine)) {
        reconfigure(client, own, vec![change]).await?;
    }
    if vm.is_on {
        shut_down(client, own).await?;
    }
    let spec = |size: [Element; 3], stamp: Option<&Stamp>| {
        Vec::from_iter(
            size.into_iter()
                .chain(stamp.into_iter().flat_map(Stamp::options)),
        )
    };
    let started = async {
        let wanted = size(machine.cpu, memory(machine));
        reconfigure(client, own, spec(wanted, Some(stamp))).await?;
        power_on(client, own).await
    };
    match started.await {
        Err(fault) if fault.error.code != Code::Unreachable => {
            // If this fails, the machine never had the new size, or its start fails next.
            let _ = reconfigure(
                client,
                own,
                spec(size(vm.cpu, vm.memory), vm.stamp.as_ref()),
            )
            .await;
            power_on(client, own).await.and(Err(fault))
        }
        started => started,
    }
}

/// Gives a clone its disk size, its network, its data for cloud-init and its stamp, in one task.
pub(crate) async fn configure(
    client: &Client,
    places: &Places,
    vm: &Reference,
    machine: &Machine,
    instance: &str,
    stamp: &Stamp,
) -> Result<()> {
    let ((image, user_data), mut spec) = (source(machine)?, Vec::new());
    let config = client.get(vm, &[DEVICES]).await?;
    let devices = || config.all(DEVICES).flat_map(|all| &all.children);
    let lacks = |what| {
        Fault::new(
            Code::Unsupported,
            format!("the template of the image {image} has no {what}"),
        )
    };
    spec.extend(growth(
        first_disk(&config).ok_or_else(|| lacks("disk"))?,
        machine,
    ));
    if let Some(network) = places.network.clone()? {
        let adapter = devices().find(|device| device.child("addressType").is_some());
        let mut adapter = adapter.ok_or_else(|| lacks("network adapter"))?.clone();
        adapter.replace(places::backing(client, &network).await?);
        spec.push(edit(adapter));
    }
    spec.extend(guest::cloud_init(
        &format!("{}-{}", stamp.name, vm.id),
        instance,
        user_data,
    ));
    spec.extend(stamp.options());
    reconfigure(client, vm, spec).await
}

pub(crate) async fn reconfigure(client: &Client, vm: &Reference, spec: Vec<Element>) -> Result<()> {
    client
        .run("ReconfigVM_Task", vm, vec![node("spec", spec)])
        .await
}

pub(crate) async fn power_on(client: &Client, vm: &Reference) -> Result<()> {
    client.run("PowerOnVM_Task", vm, vec![]).await
}

/// Asks the guest to shut down, because its disk is kept. Cuts the power if that does not work.
pub(crate) async fn shut_down(client: &Client, vm: &Reference) -> Result<()> {
    if client.call("ShutdownGuest", vm, vec![]).await.is_ok() {
        let begun = Instant::now();
        while begun.elapsed() < SHUTDOWN_TIME {
            if client.get(vm, &[POWER]).await?.text_of(POWER) != "poweredOn" {
                return Ok(());
            }
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
    }
    client.run("PowerOffVM_Task", vm, vec![]).await
}

pub(crate) async fn destroy(client: &Client, vm: &Vm) -> Result<()> {
    if vm.is_on {
        client.run("PowerOffVM_Task", &vm.reference, vec![]).await?;
    }
    client.run("Destroy_Task", &vm.reference, vec![]).await
}
