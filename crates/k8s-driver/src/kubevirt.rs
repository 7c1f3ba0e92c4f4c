//! KubeVirt: the objects that a `krake.dev/v1` `VirtualMachine` becomes, and what they say.
//!
//! A kept disk is an ordinary claim that CDI fills with the image. No other object owns it, so the
//! rules for kept volumes apply to it unchanged.

mod render;
mod restarts;

use std::collections::BTreeMap;

use krake_driver::Answered;
use krake_model::Viewed as _;
use krake_model::keys::{BUILD, CONTENT_ANNOTATION, DATA_ANNOTATION, UNCHECKED_ANNOTATION};
use krake_workload::list;
use krake_workload::machines::{API_VERSION, IMAGE_PREFIX, MACHINE};
use serde_json::{Value, json};

pub(crate) use self::render::{Sources, rendered};
pub(crate) use self::restarts::{prepare_restarts, risks};
use crate::readiness::Health;

/// The API version of KubeVirt's machines.
pub(crate) const VERSION: &str = "kubevirt.io/v1";
/// The kind that owns the pod of a running machine. It has the machine's name.
pub(crate) const INSTANCE: &str = "VirtualMachineInstance";
/// CDI's kind that says from where a claim is filled.
pub(crate) const SOURCE: &str = "VolumeImportSource";
/// The container that prints the serial console of a machine.
const CONSOLE: &str = "guest-console-log";
const NO_DISK_YET: &str = "its disk is not ready yet";

/// References to container disks, by the logical names of images.
pub type Images = BTreeMap<String, String>;

/// Adds machines and their images to the sorted kinds of a cluster that has KubeVirt.
pub(crate) fn add_kinds(kinds: &mut Vec<String>, images: &Images) {
    if !images.is_empty() && kinds.contains(&format!("{VERSION}/{MACHINE}")) {
        kinds.push(format!("{API_VERSION}/{MACHINE}"));
        kinds.extend(images.keys().map(|name| format!("{IMAGE_PREFIX}{name}")));
        kinds.sort();
    }
}

/// The build of a rendered machine, disk or source.
pub(crate) fn build_of(object: &Value) -> Option<&str> {
    object.view().annotation(BUILD)
}

/// Whether a machine with data can become another one and keep its disk.
pub(crate) fn is_resized_by(found: &Value, manifest: &Value) -> bool {
    let [old, new] =
        [found, manifest].map(|one| &one["metadata"]["annotations"][CONTENT_ANNOTATION]);
    data_of(manifest).is_some() && old == new
}

/// The port at which a machine has not been seen to answer.
pub(crate) fn unchecked_port(machine: &Value) -> Option<u16> {
    let port = machine.view().annotation(UNCHECKED_ANNOTATION)?;
    port.parse()
        .ok()
        .filter(|_| machine["apiVersion"] == VERSION)
}

/// Whether a gateway checks a machine, and has no answer yet.
pub(crate) fn is_awaited(machine: &Value, answered: &Answered) -> bool {
    let id = machine.view().uid();
    unchecked_port(machine).is_some() && answered.as_ref().is_some_and(|all| !all.contains(id))
}

/// The machine whose data an object holds, as `Kind/name`.
pub(crate) fn data_of(object: &Value) -> Option<&str> {
    object.view().annotation(DATA_ANNOTATION)
}

/// Whether an object is a kept disk that has a volume, or a machine that runs on one.
pub(crate) fn has_data(object: &Value) -> bool {
    let status = &object["status"];
    data_of(object).is_some() && (status["phase"] == "Bound" || status["ready"] == true)
}

/// The pod that KubeVirt starts for a rendered machine, as far as its room is concerned.
pub(crate) fn launcher(manifest: &Value) -> Option<Value> {
    build_of(manifest).filter(|_| manifest["apiVersion"] == VERSION)?;
    let template = &manifest["spec"]["template"];
    let container =
        json!({"name": "compute", "resources": template["spec"]["domain"]["resources"]});
    Some(
        json!({"apiVersion": "v1", "kind": "Pod", "metadata": template["metadata"],
        "spec": {"containers": [container], "volumes": template["spec"]["volumes"]}}),
    )
}

/// The container of a pod that prints a machine's console, if it has one.
pub(crate) fn console_of(spec: &Value) -> Option<&'static str> {
    let lists = ["containers", "initContainers"].into_iter();
    let mut containers = lists.flat_map(|key| list(spec, key));
    containers
        .any(|one| one["name"] == CONSOLE)
        .then_some(CONSOLE)
}

/// Whether the scheduler refuses a machine only because CDI is still filling its disk. That takes
/// minutes, and would take as long at another site.
pub(crate) fn waits_for_disk(refusal: &str) -> bool {
    refusal.contains("unbound immediate PersistentVolumeClaims")
}

/// The health of a machine. Its `observedGeneration` is that of its last start, so it is ignored.
pub(crate) fn health(machine: &Value) -> Health {
    let status = &machine["status"];
    let state = status["printableStatus"].as_str().unwrap_or_default();
    if status["ready"] == true && matches!(state, "Running" | "Migrating") {
        return unchecked_port(machine).map_or_else(Health::done, |port| {
            Health::waiting(format!("the machine does not answer at port {port} yet"))
        });
    }
    let said = |kind: &str, is: &str| {
        let mut conditions = list(status, "conditions").iter();
        let found = conditions.find(|one| one["type"] == kind && one["status"] == is)?;
        found["message"].as_str().filter(|text| !text.is_empty())
    };
    let unscheduled = said("PodScheduled", "False");
    if unscheduled.is_some_and(waits_for_disk) {
        return Health::waiting(NO_DISK_YET);
    }
    let what = match state {
        "" => "KubeVirt has not written a status yet".to_owned(),
        "ErrorUnschedulable" => "no node can run the machine".to_owned(),
        "ErrImagePull" | "ImagePullBackOff" => "its image cannot be pulled".to_owned(),
        "ErrorPvcNotFound" => "its disk does not exist".to_owned(),
        "Provisioning" | "WaitingForVolumeBinding" => NO_DISK_YET.to_owned(),
        "CrashLoopBackOff" => "the machine crashes again and again".to_owned(),
        "Running" => "the machine runs, but is not ready".to_owned(),
        state => format!("the machine is {state}"),
    };
    let failure = said("Failure", "True").or(said("Synchronized", "False"));
    let is_refused = failure.is_some_and(|why| why.contains("forbidden"));
    Health {
        broken: matches!(state, "CrashLoopBackOff" | "DataVolumeError"),
        refused: is_refused || state == "ErrorUnschedulable",
        ..Health::waiting(match failure.or(unscheduled) {
            Some(why) => format!("{what}: {why}"),
            None => what,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn machines_are_offered_only_with_kubevirt_and_images() {
        let kinds = |served: &str, images: &Images| {
            let mut kinds = vec![served.to_owned()];
            add_kinds(&mut kinds, images);
            kinds
        };
        let images = Images::from([("debian-12".to_owned(), "disks/debian:12".to_owned())]);
        let own = "kubevirt.io/v1/VirtualMachine";
        let all = ["image/debian-12", "krake.dev/v1/VirtualMachine", own];
        assert_eq!(kinds(own, &images), all);
        assert_eq!(kinds(own, &Images::new()), [own]);
        assert_eq!(kinds("v1/Pod", &images), ["v1/Pod"]);
    }

    #[test]
    fn the_status_of_a_machine_gives_its_reason() {
        let of = |state: &str, ready: bool, conditions: Value| {
            health(
                &json!({"status": {"printableStatus": state, "ready": ready, "conditions": conditions}}),
            )
        };
        assert!(of("Running", true, json!([])).is_ready());
        assert!(!of("Stopping", true, json!([])).is_ready());
        assert!(of("CrashLoopBackOff", false, json!([])).broken);
        let why = json!([{"type": "PodScheduled", "status": "False", "message": "no kvm"}]);
        let homeless = of("ErrorUnschedulable", false, why);
        assert!(homeless.refused);
        assert_eq!(
            homeless.message.unwrap(),
            "no node can run the machine: no kvm"
        );
        let why =
            json!([{"type": "Synchronized", "status": "False", "message": "forbidden: quota"}]);
        assert!(of("Starting", false, why).refused);
    }
}
