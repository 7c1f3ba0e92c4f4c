//! Lets a machine with a kept disk survive restarts and drains.
//!
//! cloud-init ties the guest's network to the MAC address of its first boot, and KubeVirt picks
//! another one at each start. A kept disk also cannot migrate live, and OpenShift by default refuses
//! to evict such a machine.

use krake_model::Viewed as _;
use serde_json::Value;

use super::data_of;

/// A field of a machine's template that guards against a risk.
struct Guard {
    /// The JSON pointer of the object that has it.
    parent: &'static str,
    key: &'static str,
    risk: &'static str,
}

const GUARDS: [Guard; 2] = [
    Guard {
        parent: "/spec/template/spec/domain/devices/interfaces/0",
        key: "macAddress",
        risk: "have no fixed MAC address, and may have no network after a restart",
    },
    Guard {
        parent: "/spec/template/spec",
        key: "evictionStrategy",
        risk: "have no eviction strategy, and block drains if the cluster's default is LiveMigrate",
    },
];

impl Guard {
    fn of<'a>(&self, machine: &'a Value) -> Option<&'a str> {
        machine.pointer(self.parent)?[self.key].as_str()
    }
}

/// A locally administered unicast address. It depends only on where the disk is, so a later
/// application that gets the kept disk has it, too. KubeMacPool refuses one that another machine of
/// the cluster has.
fn mac_address(namespace: &str, name: &str) -> String {
    let hash = blake3::hash(format!("{namespace}/{name}").as_bytes());
    let bytes = hash.as_bytes()[..5]
        .iter()
        .map(|byte| format!("{byte:02x}"));
    format!("02:{}", Vec::from_iter(bytes).join(":"))
}

/// Gives a new machine with a kept disk a MAC address and an eviction strategy. One that exists
/// keeps what it has, even if that is nothing: its guest knows only the address of its first boot.
pub(crate) fn prepare_restarts(manifest: &mut Value, found: Option<&Value>, namespace: &str) {
    if data_of(manifest).is_none() {
        return;
    }
    let name = manifest.view().name();
    let address = mac_address(namespace, name);
    let found = found.filter(|found| data_of(found).is_some());
    for (guard, new) in GUARDS
        .iter()
        .zip([address.as_str(), "LiveMigrateIfPossible"])
    {
        if let Some(value) = found.map_or(Some(new), |found| guard.of(found))
            && let Some(parent) = manifest.pointer_mut(guard.parent)
        {
            parent[guard.key] = value.into();
        }
    }
}

/// The risks of a machine in the cluster, as the ends of a sentence about several machines.
pub(crate) fn risks(machine: &Value) -> Vec<&'static str> {
    let lacking = GUARDS
        .iter()
        .filter(|guard| data_of(machine).is_some() && guard.of(machine).is_none());
    lacking.map(|guard| guard.risk).collect()
}

#[cfg(test)]
mod tests {
    use krake_conformance::{machine, workload};

    use super::*;
    use crate::kubevirt::{Images, rendered};

    /// KubeVirt's machine for a new application, as earlier releases sent it.
    fn released(keep: bool) -> Value {
        let images = Images::from([("debian-12".to_owned(), "disks/debian:12".to_owned())]);
        let app = workload("app", vec![machine("db", 1, keep)]);
        rendered(&app, &images, Default::default)
            .unwrap()
            .components
            .last()
            .unwrap()
            .clone()
    }

    fn prepared(manifest: &Value, found: Option<&Value>, namespace: &str) -> Value {
        let mut manifest = manifest.clone();
        prepare_restarts(&mut manifest, found, namespace);
        manifest
    }

    #[test]
    fn the_address_follows_the_disk_and_not_the_application() {
        let [first, later, other] =
            ["a", "a", "b"].map(|namespace| prepared(&released(true), None, namespace));
        let [address, strategy] = &GUARDS;
        // Kept disks depend on this value, so no release may change it.
        assert_eq!(address.of(&first), Some("02:fb:54:ed:cd:11"));
        assert_eq!(address.of(&first), address.of(&later));
        assert_ne!(address.of(&first), address.of(&other));
        assert_eq!(strategy.of(&first), Some("LiveMigrateIfPossible"));
        assert!(risks(&first).is_empty());
    }

    #[test]
    fn a_machine_that_exists_keeps_what_it_has() {
        let old = released(true);
        assert_eq!(prepared(&old, Some(&old), "a"), old);
        assert_eq!(risks(&old).len(), 2);
        let mut pooled = old.clone();
        pooled.pointer_mut(GUARDS[0].parent).unwrap()["macAddress"] = "02:00:00:00:00:07".into();
        assert_eq!(prepared(&old, Some(&pooled), "a"), pooled);
        assert_eq!(risks(&pooled), [GUARDS[1].risk]);
    }

    #[test]
    fn a_machine_needs_neither_until_it_gets_a_kept_disk() {
        let cache = released(false);
        assert_eq!(prepared(&cache, None, "a"), cache);
        assert!(risks(&cache).is_empty());
        assert!(risks(&prepared(&released(true), Some(&cache), "a")).is_empty());
    }
}
