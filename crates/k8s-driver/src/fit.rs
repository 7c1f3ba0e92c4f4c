//! Whether a workload fits into a cluster, machine by machine: what the scheduler will say,
//! computed before anything is applied.
//!
//! [`fits`] is a pure function of the cluster's machines and pods, the pods that the workload will
//! create, and the workloads to which room is promised. A yes holds for all pods, wherever the
//! scheduler places the ones before them (`fit/sure.rs` has the argument). For a single pod the
//! answer is exact. For several different ones a no may be too careful.
//!
//! These things are not looked at: dynamic resource claims, the number of devices that a DRA driver
//! has, limits on the number of volumes of a machine, claims that have no volume yet, priorities (a
//! pod that fits only because it displaces others counts as one that does not fit), and the
//! additional pods of a rolling update.
//!
//! Begin with `question.rs`, which says for one pod and one machine why they do not match.

mod amounts;
mod cluster;
mod devices;
mod exchange;
mod explain;
mod growth;
mod pods;
mod question;
mod selector;
mod summary;
mod sure;
#[cfg(test)]
mod tests;
mod workload;

use std::collections::BTreeSet;

use krake_model::legacy::TOO_WIDE;

pub use self::amounts::shown;
pub(crate) use self::cluster::JOB_SET_NAME;
pub use self::cluster::{ClusterState, Machine, Placed, Shared};
pub use self::devices::Devices;
pub use self::exchange::Snapshot;
pub use self::growth::Growth;
pub(crate) use self::growth::quantity;
pub use self::pods::Pods;
pub use self::summary::{Summary, summary};
pub use self::workload::{Demand, Reach, Volumes, uses};

use self::explain::explain;
use self::question::{Bonds, Coming, Question, Refusal, meets};
use self::sure::Race;

/// How many different Jobs of a workload are checked by themselves. The smaller ones are left out,
/// so that a sweep does not hold up other requests.
const SHAPES_MAX: usize = 16;

/// Why a workload does not fit, for people, with the numbers.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct NoRoom(String);

/// Checks whether all pods of `demand` will find a machine in `cluster`, and leave enough room for
/// the pods of `promised` that do not exist yet.
///
/// Pods that exist already keep their place, unless they request something else than the manifests
/// say now: then the new ones replace them.
///
/// # Errors
/// Why not.
pub fn fits(
    cluster: &ClusterState<'_>,
    demand: &Demand,
    promised: &[Demand],
) -> Result<(), NoRoom> {
    let future = future(cluster);
    let ask = |demand: &Demand| answer(&Question::new(cluster, &future, demand, promised));
    let mut later = demand.later.iter().rev().take(SHAPES_MAX);
    let found = ask(demand).and_then(|()| later.try_for_each(|job| ask(&demand.during(job))));
    found.map_err(|NoRoom(why)| match is_too_wide(cluster, &future, demand) {
        true => NoRoom(why + TOO_WIDE),
        false => NoRoom(why),
    })
}

/// Whether the parallel pods of a Job would not fit even after the end of all Jobs in the cluster.
fn is_too_wide(cluster: &ClusterState<'_>, future: &[Machine], demand: &Demand) -> bool {
    let all = demand.groups.iter().chain(demand.later.iter().rev());
    let wide = all.filter(|job| job.in_turn.is_some() && job.count > 1);
    wide.take(SHAPES_MAX).any(|job| {
        let alone = demand.during(job);
        let mut question = Question::of_each_pod(cluster, future, &alone, &[])
            .without(|pod| pod.leaving || pod.owner.0 == "Job");
        question.coming.retain(|one| one.group.is_some());
        answer(&question).is_err()
    })
}

/// Whether all pods of `demand` are known to have a machine. For a `DaemonSet` that is never
/// certain.
pub fn has_all(cluster: &ClusterState<'_>, demand: &Demand) -> bool {
    demand.groups.iter().all(|group| {
        let (there, are_older) = question::running(cluster.pods, group, demand);
        !group.everywhere && !are_older && there >= group.count
    })
}

/// The machines that the cluster can add by itself.
fn future(cluster: &ClusterState<'_>) -> Vec<Machine> {
    let growth = cluster.growth;
    growth.map_or_else(Vec::new, |growth| {
        growth.machines(cluster.machines.values())
    })
}

/// How many pods of a group are sure to find a place, and why not more.
struct Found {
    sure: u64,
    refusals: Vec<Option<Refusal>>,
    free: Vec<Vec<u64>>,
}

fn answer(question: &Question<'_>) -> Result<(), NoRoom> {
    if let Some(why) = question.exceeded_limit() {
        return Err(NoRoom(why));
    }
    let (own, others): (Vec<usize>, Vec<usize>) =
        (0..question.coming.len()).partition(|index| question.coming[*index].promised_to.is_none());
    let is_several = own.len() > 1;
    let wanted = |index: &usize| question.coming[*index].group.is_some();
    // The machines to which pods of the workload may go.
    let mut is_wanted = vec![false; question.spots.len()];
    for index in own.into_iter().filter(wanted) {
        let found = find(question, index);
        let coming = &question.coming[index];
        for (is_wanted, refusal) in is_wanted.iter_mut().zip(&found.refusals) {
            *is_wanted |= coming.count > 0 && refusal.is_none();
        }
        if found.sure < coming.count {
            let mut why = explain(question, coming, &found);
            if is_several && let Some(group) = coming.group {
                why = format!("{} {}: {why}", group.object.0, group.object.1);
            }
            if !others.is_empty() && answer(&question.without_promises()).is_ok() {
                why.push_str("; the rest is promised to applications that are about to start");
            }
            return Err(NoRoom(why));
        }
    }
    let mut without_own = None;
    for index in others {
        let coming = &question.coming[index];
        let found = find(question, index);
        if found.sure >= coming.count {
            continue;
        }
        let is_sure = |question: &Question<'_>| find(question, index).sure >= coming.count;
        let mut machines = found.refusals.iter().zip(&is_wanted);
        let competes = machines.any(|(refusal, is_wanted)| refusal.is_none() && *is_wanted);
        // A promise that could not be kept anyway is no reason to refuse. But `sure` is only a
        // bound: a promise that was sure may seem at risk after other pods have started.
        if is_sure(without_own.get_or_insert_with(|| question.without_own()))
            || competes && is_sure(&question.only(index))
        {
            let whom = coming.promised_to.unwrap_or_default();
            let why = format!(
                "the capacity that it needs is promised to {whom}, which is about to start"
            );
            return Err(NoRoom(why));
        }
    }
    Ok(())
}

fn find(question: &Question<'_>, index: usize) -> Found {
    let coming = &question.coming[index];
    let free = question.free_for(index);
    let bonds = question.bonds(coming.footprint, coming.pod());
    let spots = question.spots.iter().zip(&free);
    let refusals: Vec<_> = spots
        .map(|(spot, free)| question.refusal(spot, free, coming, &bonds))
        .collect();
    let open = refusals.iter().enumerate();
    let open: Vec<usize> = open
        .filter(|(_, refusal)| refusal.is_none())
        .map(|(spot, _)| spot)
        .collect();
    let sure = if coming.count == 0 {
        0
    } else if coming.is_everywhere() {
        let race = Race::new(question, index, &bonds, &free);
        everywhere(question, coming, &bonds, &race, &refusals)
    } else {
        let race = Race::new(question, index, &bonds, &free);
        together(question, coming, &bonds, &race, &open)
    };
    Found {
        sure,
        refusals,
        free,
    }
}

/// Whether every machine that a `DaemonSet` wants has room for its pod: 1 or 0. It must want at
/// least one, or the application would run nowhere.
fn everywhere(
    question: &Question<'_>,
    daemon: &Coming<'_>,
    bonds: &Bonds<'_>,
    race: &Race<'_>,
    refusals: &[Option<Refusal>],
) -> u64 {
    let wants = |spot: usize| {
        let machine = question.spots[spot].machine;
        daemon
            .pod()
            .is_some_and(|pod| question::refusal_by_kind(machine, pod).is_none())
    };
    let wanted: Vec<usize> = (0..refusals.len()).filter(|spot| wants(*spot)).collect();
    let awaits = |spot: &usize| question.awaits(&question.spots[*spot], daemon);
    let awaited: Vec<usize> = wanted.iter().copied().filter(awaits).collect();
    // Each pod must be near others, which may come to other machines.
    let is_alone = daemon.pod().is_some_and(|pod| !pod.attracts.is_empty()) && !bonds.has_company();
    let is_sure = |spot: &usize| refusals[*spot].is_none() && race.sure(&[*spot], 1) > 0;
    let are_sure = awaited.iter().all(is_sure) && (!is_alone || awaited.is_empty());
    u64::from(!wanted.is_empty() && are_sure)
}

/// How many pods are sure to find a place on `open` machines. Pods that must be near others go
/// where the first of those goes, and there must be room for them wherever that is.
fn together(
    question: &Question<'_>,
    coming: &Coming<'_>,
    bonds: &Bonds<'_>,
    race: &Race<'_>,
    open: &[usize],
) -> u64 {
    let attracts = coming.pod().map_or(&[][..], |pod| &pod.attracts);
    if attracts.is_empty() || bonds.has_company() {
        return race.sure(open, coming.count);
    }
    let leads = |other: &&Coming<'_>| {
        other.count > 0 && attracts.iter().all(|near| meets(near, other.footprint))
    };
    let leaders: Vec<&Coming<'_>> = question.coming.iter().filter(leads).collect();
    if let [only] = leaders.as_slice()
        && coming.count == 1
        && std::ptr::eq(*only, coming)
    {
        return race.sure(open, 1);
    }
    let place = |spot: usize| {
        let labels = attracts
            .iter()
            .map(|near| question.spots[spot].label(&near.key));
        labels.collect::<Option<Vec<&str>>>()
    };
    let takes = |leader: &Coming<'_>, spot: usize| {
        let machine = question.spots[spot].machine;
        let accepts = |pod| question::refusal_by_kind(machine, pod).is_none();
        leader.pod().is_none_or(accepts)
    };
    let spots = 0..question.spots.len();
    let places: BTreeSet<Option<Vec<&str>>> = spots
        .filter(|spot| leaders.iter().any(|leader| takes(leader, *spot)))
        .map(place)
        .collect();
    let sure = |place_of_leader: &Option<Vec<&str>>| {
        let near = |spot: &usize| place_of_leader.is_some() && place(*spot) == *place_of_leader;
        let near: Vec<usize> = open.iter().copied().filter(near).collect();
        race.sure(&near, coming.count)
    };
    places.iter().map(sure).min().unwrap_or_default()
}
