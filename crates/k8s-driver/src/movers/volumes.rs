//! The volumes of an application at the sending site, and the pods that mount them.

use std::collections::{BTreeMap, BTreeSet};

use krake_driver::{BackendError, TransferOrder};
use krake_model::keys::{KEEPING_ANNOTATION, UID_LABEL};
use krake_model::transfer::{Left, Shape};
use krake_model::volume::Keeping;
use krake_model::{Timestamp, Viewed as _};
use krake_workload::data::{CLAIM, Claims, is_numbered, mounted_by, templates_of};
use krake_workload::pods::spec_in;
use krake_workload::requests::amounts;
use krake_workload::{list, title};
use serde::Deserialize as _;
use serde_json::Value;

use super::pods::{has_ended, is_mover};
use super::{noted, refused, transfer_of};
use crate::trouble;

/// The manifest that a claim comes from, and the claim or its template in that manifest.
pub(crate) fn source_of<'a>(manifests: &'a [Value], claim: &str) -> Option<(&'a Value, &'a Value)> {
    let mut all = manifests.iter();
    let declared = all.find(|one| one["kind"] == CLAIM && one.view().name() == claim);
    declared.map(|one| (one, one)).or_else(|| {
        let mut sets = manifests
            .iter()
            .filter(|one| one["apiVersion"] == "apps/v1");
        sets.find_map(|set| {
            let mut templates = templates_of(set).zip(list(&set["spec"], "volumeClaimTemplates"));
            Some((set, templates.find(|(name, _)| is_numbered(claim, name))?.1))
        })
    })
}

/// The storage that a claim requests, in bytes.
pub(crate) fn bytes_of(claim: &Value) -> u64 {
    let requests = amounts(claim.pointer("/spec/resources/requests"));
    requests.get("storage").copied().unwrap_or(0)
}

fn has_mode(claim: &Value, mode: &str) -> bool {
    list(&claim["spec"], "accessModes").contains(&mode.into())
}

/// Whether pods on several machines can mount a claim.
fn is_shared(claim: &Value) -> bool {
    has_mode(claim, "ReadWriteMany") || !has_mode(claim, "ReadWriteOnce") && !is_exclusive(claim)
}

/// Whether only one pod can mount a claim.
pub(crate) fn is_exclusive(claim: &Value) -> bool {
    has_mode(claim, "ReadWriteOncePod")
}

/// Refuses a claim that has no files.
pub(crate) fn check_mountable(claim: &Value) -> Result<(), BackendError> {
    match claim["spec"]["volumeMode"] == "Block" {
        true => Err(refused(format!(
            "claim `{}` is a block volume, and Krake copies only file systems",
            claim.view().name()
        ))),
        false => Ok(()),
    }
}

/// The refusal of a claim that an operator has created.
pub(crate) fn of_custom_kind(claim: &str) -> BackendError {
    refused(format!(
        "claim `{claim}` belongs to an object of a custom kind, which Krake cannot start on a copy; use the replication or the backups of its operator"
    ))
}

/// The volumes of the application among the claims of its namespace. The answer stays the same
/// while its pods end and its claims become kept volumes.
pub(crate) fn shapes(
    order: &TransferOrder,
    claims: &[Value],
) -> Result<BTreeMap<String, Shape>, BackendError> {
    let (workload, manifests) = (&order.workload, &order.workload.components);
    let wanted = Claims::of(manifests);
    if let Some(machine) = wanted.machines.first() {
        return Err(refused(format!(
            "{machine} has its data on a disk, and Krake does not copy the disks of machines"
        )));
    }
    if let Some(claim) = wanted.named.first() {
        return Err(refused(format!(
            "the manifests mount claim `{claim}` but do not create it, so Krake cannot create it at another site; add the claim to the manifests"
        )));
    }
    let keeping = |claim| noted::<Keeping>(claim, KEEPING_ANNOTATION);
    let own = claims
        .iter()
        .filter_map(keeping)
        .filter(|one| one.uid == workload.uid);
    let last = own.map(|one| one.epoch).max();
    let (mut shapes, mut local) = (BTreeMap::new(), BTreeSet::new());
    for claim in claims {
        // A claim that has lost its volume still counts, or the standby would drop the only copy.
        let was_bound = matches!(claim["status"]["phase"].as_str(), Some("Bound" | "Lost"));
        if claim.view().is_deleted() || transfer_of(claim).is_some() || !was_bound {
            continue;
        }
        let (name, kept) = (claim.view().name(), keeping(claim));
        let is_own = match (&kept, claim.view().label(UID_LABEL)) {
            (Some(kept), _) => {
                (kept.uid, &*kept.claim) == (workload.uid, name)
                    && (Some(kept.epoch) == last || order.transfer.volumes.contains_key(name))
            }
            (None, Some(uid)) => uid == workload.uid.to_string(),
            (None, None) => !wanted.declared.contains(name),
        };
        if is_own && kept.is_some_and(|kept| wanted.custom.contains(&kept.source)) {
            return Err(of_custom_kind(name));
        }
        if let Some((source, _)) = source_of(manifests, name).filter(|_| is_own) {
            check_mountable(claim)?;
            let shape = Shape {
                id: claim.view().uid().to_owned(),
                source: title(source),
                bytes: bytes_of(claim),
                part: name.to_owned(),
            };
            shapes.insert(name.to_owned(), shape);
            // A shared claim would join volumes that are on different machines.
            local.extend((!is_shared(claim)).then_some(name));
        }
    }
    for group in manifests.iter().flat_map(|one| together(one, &local)) {
        let parts = BTreeSet::from_iter(group.iter().map(|name| shapes[*name].part.clone()));
        for shape in shapes.values_mut().filter(|one| parts.contains(&one.part)) {
            shape.part = parts.first().cloned().unwrap_or_default();
        }
    }
    Ok(shapes)
}

/// For each pod of a manifest, those of `claims` that it mounts.
pub(crate) fn together<'a>(manifest: &Value, claims: &BTreeSet<&'a str>) -> Vec<Vec<&'a str>> {
    let mounted = spec_in(manifest)
        .into_iter()
        .flat_map(|(_, pod)| mounted_by(pod));
    let common = Vec::from_iter(mounted.filter_map(|name| claims.get(name).copied()));
    let mut pods = BTreeMap::from([("", common.clone())]);
    for template in templates_of(manifest) {
        for claim in claims.iter().filter(|one| is_numbered(one, &template)) {
            let number = &claim[template.len()..];
            pods.entry(number)
                .or_insert_with(|| common.clone())
                .push(claim);
        }
    }
    pods.into_values().filter(|one| !one.is_empty()).collect()
}

/// The pods that mount one of these claims and have not ended, without movers.
pub(crate) fn users(pods: &[Value], is_meant: impl Fn(&str) -> bool) -> Vec<&Value> {
    let others = pods.iter().filter(|pod| !has_ended(pod) && !is_mover(pod));
    others
        .filter(|pod| mounted_by(&pod["spec"]).any(&is_meant))
        .collect()
}

/// The last starts of the containers of these pods. The run of a Job is no restart.
pub(crate) fn starts(pods: &[&Value]) -> BTreeSet<Timestamp> {
    let lasting = pods
        .iter()
        .filter(|pod| pod["spec"]["restartPolicy"] == "Always");
    let states = lasting.flat_map(|pod| containers(pod)).flat_map(|one| {
        [
            &one["state"]["running"],
            &one["state"]["terminated"],
            &one["lastState"]["terminated"],
        ]
    });
    states
        .filter_map(|state| Timestamp::deserialize(&state["startedAt"]).ok())
        .collect()
}

/// Whether a pod has restarted, or has replaced another, since the data of `earlier` was here.
pub(crate) fn has_restarted(
    pods: &[&Value],
    earlier: &Left,
    arrived_at: Option<Timestamp>,
) -> bool {
    /// The first pods after a move are created within this time.
    const START_MILLIS: i64 = 6000;
    let moved = arrived_at.or(earlier.is_standby.then_some(earlier.at));
    // Kubernetes rounds its times down to a second.
    let captured = Some(earlier.at.plus_millis(-1000));
    let since = captured.max(moved.map(|at| at.plus_millis(START_MILLIS)));
    pods.iter().any(|pod| {
        let created = pod.view().created();
        created > since || containers(pod).any(|one| one["restartCount"].as_u64() > Some(0))
    })
}

fn containers(pod: &Value) -> impl Iterator<Item = &Value> {
    let fields = ["initContainerStatuses", "containerStatuses"].into_iter();
    fields.flat_map(|field| list(&pod["status"], field))
}

/// Whether the kubelet has mounted the volumes of a pod. It pulls no image before that.
fn has_mounted(pod: &Value) -> bool {
    let has_begun = |container: &Value| {
        let reason = container["state"]["waiting"]["reason"].as_str();
        reason.is_none_or(|reason| !trouble::STARTING.contains(&reason))
    };
    pod["status"]["phase"] != "Pending" || containers(pod).any(has_begun)
}

/// The pod that has to mount a claim before a sender may. The kubelet applies no `fsGroup` to a
/// local volume that is mounted already, so that pod could never write it.
pub(crate) fn first_user<'a>(pods: &'a [Value], claim: &str) -> Option<&'a Value> {
    let all = users(pods, |one| one == claim);
    let is_mounted = all.iter().any(|pod| has_mounted(pod));
    all.into_iter()
        .find(|pod| !is_mounted && !pod.view().is_deleted())
}

/// The containers of a pod's spec that mount a claim writable. `templates` are the claim templates
/// of its StatefulSet.
pub(crate) fn writers<'a>(spec: &'a Value, templates: &[Value]) -> Vec<&'a Value> {
    let volumes = list(spec, "volumes").iter().filter(|volume| {
        let claim = &volume["persistentVolumeClaim"];
        claim.is_object() && claim["readOnly"] != true
    });
    let templates = templates.iter().map(|template| &template["metadata"]);
    let names = Vec::from_iter(volumes.chain(templates).map(|one| &one["name"]));
    let writes = |mount: &Value| mount["readOnly"] != true && names.contains(&&mount["name"]);
    let all = list(spec, "containers")
        .iter()
        .chain(list(spec, "initContainers"));
    all.filter(|one| list(one, "volumeMounts").iter().any(writes))
        .collect()
}

/// The pod beside which the sender of these claims has to run. It is the newest one, because that
/// waits for the volume while a sender holds it on another machine.
pub(crate) fn neighbour<'a>(pods: &'a [Value], claims: &[&Value]) -> Option<&'a Value> {
    let is_local = |name: &str| {
        claims
            .iter()
            .any(|one| one.view().name() == name && !is_shared(one))
    };
    let placed = users(pods, is_local).into_iter();
    let placed = placed.filter(|pod| pod["spec"]["nodeName"].is_string());
    placed.max_by_key(|pod| {
        // A pod that runs and stays holds the volume itself.
        let runs = pod["status"]["phase"] == "Running";
        (
            !pod.view().is_deleted(),
            runs,
            pod["metadata"]["creationTimestamp"].as_str(),
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_first_pods_after_a_move_are_no_restart() {
        let at = Timestamp::from_millis(10_500);
        for (second, is_standby, expected) in [
            (9, false, false),
            (10, false, true),
            (14, false, true),
            (14, true, false),
            (17, true, true),
        ] {
            let created = Timestamp::from_millis(second * 1000);
            let pod = serde_json::json!({"metadata": {"creationTimestamp": created}});
            let earlier = Left {
                at,
                epoch: Default::default(),
                claims: [].into(),
                is_standby,
            };
            assert_eq!(has_restarted(&[&pod], &earlier, None), expected, "{second}");
        }
    }
}
