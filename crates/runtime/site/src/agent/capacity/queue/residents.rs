//! What a queue has to know of the applications at its backend: their shares, and whether a ticket
//! would fit without some of them.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::sync::Arc;
use std::time::Duration;

use krake_agent::queue::{Beside, Resident, Usage, Waiter, amounts_of, weigh};
use krake_agent::reservations::UNLIMITED;
use krake_driver::{BackendError, Code, Trial, Workload};
use krake_model::{AppUid, Resources};
use krake_placement::queue::{Prospect, is_preemptible, priority_of};
use krake_workload::data::Claims;
use krake_workload::jobs::JobView;
use krake_workload::jobs::runs_once;
use krake_workload::needs::needs_of;
use serde_json::Value;
use tokio::time::Instant;

use crate::agent::SiteBackend;
use crate::agent::capacity::Capacity;
use crate::agent::capacity::exchange::{NOBODY, computed};
use crate::agent::context::workload_of;
use crate::agent::power::id_of;

/// How long the residents are kept after the last ticket.
const KEPT_FOR: Duration = Duration::from_secs(60);

/// The residents of a backend, so that a round parses only the manifests that have changed.
#[derive(Default)]
pub(super) struct Residents {
    /// Each has a stamp of all that it was made from, and its needs in sums.
    known: BTreeMap<AppUid, (u64, Resources, Arc<Resident>)>,
    used: Option<Instant>,
}

impl Residents {
    pub(super) fn forget_unused(&mut self) {
        if self.used.take_if(|at| at.elapsed() > KEPT_FOR).is_some() {
            self.known.clear();
        }
    }
}

fn is_batch(workload: &Workload) -> bool {
    needs_of(&workload.components).is_ok_and(|needs| runs_once(&needs))
}

/// Makes the Jobs beside an application's workloads a resident of their own, because they will end.
fn apart_from_jobs(resident: Arc<Resident>) -> Vec<Arc<Resident>> {
    let (whole, is_job) = (&resident.workload, |one: &Value| {
        JobView::job(one).is_some()
    });
    if resident.is_batch || !whole.components.iter().any(is_job) {
        return vec![resident];
    }
    let (jobs, others) = whole.components.iter().cloned().partition(is_job);
    let part = |uid, components, is_batch| {
        let workload = Workload {
            part_of: Some(whole.uid),
            ..Workload::new(uid, whole.app.clone(), components)
        };
        Arc::new(Resident {
            workload: Arc::new(workload),
            is_batch,
            ..Resident::clone(&resident)
        })
    };
    vec![
        part(whole.uid, others, false),
        part(id_of(whole.uid, ""), jobs, true),
    ]
}

impl Capacity {
    fn resident(&self, uid: &AppUid) -> Option<(Resources, Arc<Resident>)> {
        let (federation, assignment) = (&self.context.federation, self.context.ledger.get(uid)?);
        let (share, workload) = (self.share(&assignment), workload_of(&assignment));
        let preemptible = is_preemptible(&workload.app, &workload.components).then(|| {
            let assign = (federation.catalog).assignment_at(&workload.app, federation.own);
            let assign = assign.ok().flatten();
            let since = assign.and_then(|(it, _)| Some(it.copy_at(federation.own)?.since));
            (priority_of(&workload.components), since.unwrap_or_default())
        });
        let resident = Resident {
            amounts: amounts_of(&share, &self.running_manifests(&assignment)),
            is_batch: is_batch(&workload),
            preemptible,
            workload: Arc::new(workload),
        };
        Some((share, Arc::new(resident)))
    }

    /// The applications that are assigned to a backend.
    pub(crate) fn residents(&self, backend: &SiteBackend) -> Vec<Arc<Resident>> {
        let mut residents = backend.queue.residents.lock();
        let mut before = std::mem::take(&mut residents.known);
        for (uid, generation, epoch) in self.context.ledger.generations_at(&backend.name) {
            let report = self.outbox.last(&(uid, backend.name.clone()), |one| {
                let failed = one.unready.iter().filter(|it| it.digest.is_some()).count();
                (one.state as u8, one.wanted, one.completed.len(), failed)
            });
            let mut hasher = DefaultHasher::new();
            let widths = self.widths(&(uid, backend.name.clone()));
            (generation, epoch.term, epoch.index, report, widths).hash(&mut hasher);
            let stamp = hasher.finish();
            let known = before.remove(&uid).filter(|known| known.0 == stamp);
            let read = || self.resident(&uid).map(|(share, it)| (stamp, share, it));
            residents
                .known
                .extend(known.or_else(read).map(|it| (uid, it)));
        }
        residents.used = Some(Instant::now());
        let all = residents.known.iter();
        if self.limit != UNLIMITED {
            // The next inventory would free the share of an ended Job only later.
            *backend.own.lock() = all.clone().map(|(uid, it)| (*uid, it.1)).collect();
        }
        all.map(|(_, it)| Arc::clone(&it.2)).collect()
    }

    /// The capacity of a backend, and what each namespace uses or has been promised.
    pub(super) fn usage(&self, backend: &SiteBackend) -> Result<Usage, BackendError> {
        let silent = |why| BackendError::new(Code::Unreachable, why);
        let residents = self.residents(backend);
        let (total, free, _) = self.offer(backend).map_err(silent)?;
        let others = backend
            .inventory
            .lock()
            .as_ref()
            .map(|it| it.others.clone())
            .ok();
        let mut usage = Usage {
            total: amounts_of(&total, &[]),
            free: amounts_of(&free, &[]),
            used: BTreeMap::new(),
        };
        for one in &residents {
            usage.count(&one.workload.app.namespace, &one.amounts);
        }
        // A backend tells only how much of its other resources is free.
        for (name, free) in others.unwrap_or_default() {
            let used: u64 = usage.used.values().filter_map(|it| it.get(&*name)).sum();
            usage.total.insert(name.as_str().into(), free + used);
            usage.free.insert(name.into(), free);
        }
        let assigned = BTreeSet::from_iter(residents.iter().map(|one| one.workload.uid));
        let promised = backend.reservations.lock().promised();
        for (workload, needs) in promised.iter().filter(|it| !assigned.contains(&it.0.uid)) {
            let amounts = amounts_of(needs, &workload.components);
            usage.count(&workload.app.namespace, &amounts);
        }
        Ok(usage)
    }

    /// The prospect of a ticket, with the Jobs that would have to give way.
    pub(super) async fn weigh(
        &self,
        backend: &SiteBackend,
        Waiter { ticket, workload }: &Waiter,
        usage: &Usage,
    ) -> Result<(Prospect, Vec<Arc<Workload>>), BackendError> {
        let needs = ticket.needs;
        if !needs.fits(&self.limit) {
            return Ok((Prospect::Never, Vec::new()));
        }
        let residents = Vec::from_iter(
            self.residents(backend)
                .into_iter()
                .flat_map(apart_from_jobs),
        );
        let (leaving, promised) = backend.with_queue(|queue, promises| {
            (
                Vec::from_iter(queue.victims().cloned()),
                promises.promised(),
            )
        });
        let promised = Vec::from_iter(promised.into_iter().map(|(workload, _)| workload));
        let (jobs, services): (Vec<_>, _) = promised.iter().cloned().partition(|it| is_batch(it));
        // In the order of `Beside`.
        let trials = [promised, services, Vec::new()].map(|promised| Trial {
            workload: Arc::clone(workload),
            promised,
        });
        let there = residents.iter().map(|one| &one.workload).chain(&leaving);
        let there = BTreeMap::from_iter(there.map(|one| (one.uid, Arc::clone(one))));
        let there = Vec::from_iter(there.into_values());
        let Some(survey) = backend.driver.snapshot_capacity(&trials, &there).await? else {
            let is_never = (self.offer(backend)).is_ok_and(|it| !ticket.needs.fits(&it.0));
            let prospect = match is_never {
                true => Prospect::Never,
                false => Prospect::Blocked,
            };
            return Ok((prospect, Vec::new()));
        };
        let is_within = self.limit_without(backend, ticket.uid, needs);
        let objection = self.power_objection(workload, self.power.least_of(workload, needs));
        let of_devices = self.device_objection(backend, workload, &needs);
        let is_allowed = move |gone: &[AppUid]| {
            is_within(gone) && objection(gone).or_else(|| of_devices(gone)).is_none()
        };
        let [leaving, jobs] =
            [leaving, jobs].map(|all| Vec::from_iter(all.iter().map(|it| it.uid)));
        let is_bound = !Claims::of(&workload.components).named.is_empty();
        let (ticket, usage) = (ticket.clone(), usage.clone());
        computed(survey, move |fits| {
            let fits = |beside, gone: &[AppUid]| {
                // An application that is no resident makes the survey count ending pods as gone.
                let with_ending = [gone, &jobs, &[NOBODY]].concat();
                match beside {
                    Beside::All => is_allowed(gone) && fits(0, gone),
                    // A survey knows no volumes, so it may find room that the ticket cannot use.
                    Beside::Services if is_bound && fits(0, &[]) => false,
                    Beside::Services => is_allowed(&with_ending) && fits(1, &with_ending),
                    Beside::Nothing => fits(2, &with_ending),
                }
            };
            weigh(&ticket, (&residents, &leaving), &usage, fits)
        })
        .await
    }
}
