//! What has to end until a ticket fits, and which Jobs are preempted for it.

use std::cmp::Reverse;
use std::sync::Arc;

use krake_driver::Workload;
use krake_model::{AppUid, Timestamp};
use krake_placement::queue::{Prospect, Ticket};
use krake_workload::requests::Amounts;

use super::Usage;

/// The most Jobs that are considered for one preemption. Each costs two questions about machines.
const CANDIDATES_MAX: usize = 256;

/// An application that is assigned to the backend.
#[derive(Clone, Debug)]
pub struct Resident {
    /// What it runs.
    pub workload: Arc<Workload>,
    /// What it needs now.
    pub amounts: Amounts,
    /// Whether it has only Jobs, so that its capacity will be freed.
    pub is_batch: bool,
    /// Its priority and the time of its assignment, if it may be preempted.
    pub preemptible: Option<(i64, Timestamp)>,
}

/// The promises that count in a question about capacity.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Beside {
    /// All of them.
    All,
    /// Those to applications that have more than Jobs.
    Services,
    /// None.
    Nothing,
}

/// Finds the prospect of a ticket that does not fit now, with the Jobs to preempt for it.
///
/// `leaving` has been preempted for other tickets. `fits` says whether the ticket would fit if some
/// applications were gone.
pub fn weigh(
    ticket: &Ticket,
    (residents, leaving): (&[Arc<Resident>], &[AppUid]),
    usage: &Usage,
    fits: impl Fn(Beside, &[AppUid]) -> bool,
) -> (Prospect, Vec<Arc<Workload>>) {
    let fits_without = |beside, gone: &[&Resident]| {
        let gone = gone.iter().map(|one| one.workload.uid);
        fits(beside, &Vec::from_iter(gone.chain(leaving.iter().copied())))
    };
    let mut all = Vec::from_iter(residents.iter().map(|one| &**one));
    all.retain(|one| !leaving.contains(&one.workload.uid));
    let victims = victims(ticket, &all, usage, |gone| fits_without(Beside::All, gone));
    let jobs = Vec::from_iter(all.iter().copied().filter(|one| one.is_batch));
    let prospect = if !victims.is_empty() {
        Prospect::Preempt
    } else if fits_without(Beside::Services, &jobs) {
        Prospect::Later
    } else if fits_without(Beside::Nothing, &all) {
        Prospect::Blocked
    } else {
        Prospect::Never
    };
    let victims = victims.iter().map(|one| Arc::clone(&one.workload));
    (prospect, victims.collect())
}

/// Jobs without which the ticket fits, and none of which could stay. Empty if there are none.
///
/// The namespace with the largest share gives way first. Within it, the lowest priority does, and
/// then the Job that has started last, because it loses least work.
fn victims<'a>(
    ticket: &Ticket,
    residents: &[&'a Resident],
    usage: &Usage,
    fits: impl Fn(&[&Resident]) -> bool,
) -> Vec<&'a Resident> {
    let candidates = residents.iter().filter_map(|one| {
        let ((priority, since), namespace) = (one.preemptible?, &one.workload.app.namespace);
        let is_outranked = *namespace == ticket.app.namespace && priority < ticket.rank.priority;
        let place = (
            Reverse(usage.share(namespace)),
            namespace,
            priority,
            Reverse(since),
        );
        ((ticket.rank.is_lost || is_outranked) && !one.amounts.is_empty()).then_some((place, *one))
    });
    let mut candidates = Vec::from_iter(candidates);
    candidates.sort_by_key(|(place, _)| *place);
    let mut gone = Vec::from_iter(candidates.iter().take(CANDIDATES_MAX).map(|(_, one)| *one));
    if gone.is_empty() || !fits(&gone) {
        return Vec::new();
    }
    let enough = (0..gone.len()).find(|count| fits(&gone[..*count]));
    gone.truncate(enough.unwrap_or(gone.len()));
    for at in (0..gone.len()).rev() {
        let spared = gone.remove(at);
        if !fits(&gone) {
            gone.insert(at, spared);
        }
    }
    gone
}
