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
    let size = [
        leaf("numCPUs", machine.cpu),
        leaf("numCoresPerSocket", 1),
        leaf("memoryMB", memory(machine) >> 20),
    ];
    let spec = [
        location,
        leaf("template", false),
        node("config", size),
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

/// Gives a clone its disk size, its network, its data for cloud-init and its stamp, in one task.
pub(crate) async fn configure(
    client: &Client,
    places: &Places,
    vm: &Reference,
    machine: &Machine,
    instance: &str,
    stamp: &Stamp,
) -> Result<()> {
    const DEVICES: &str = "config.hardware.device";
    let ((image, user_data), mut spec) = (source(machine)?, Vec::new());
    let config = client.get(vm, &[DEVICES]).await?;
    let devices = || config.all(DEVICES).flat_map(|all| &all.children);
    let lacks = |what| {
        Fault::new(
            Code::Unsupported,
            format!("the template of the image {image} has no {what}"),
        )
    };
    let disk = devices().find(|device| device.class.as_deref() == Some("VirtualDisk"));
    let (mut disk, bytes) = (
        disk.ok_or_else(|| lacks("disk"))?.clone(),
        machine.disk.next_multiple_of(1 << 20),
    );
    if disk.number("capacityInKB") < Some(bytes >> 10) {
        disk.replace(leaf("capacityInKB", bytes >> 10));
        disk.replace(leaf("capacityInBytes", bytes));
        spec.push(edit(disk));
    }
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
