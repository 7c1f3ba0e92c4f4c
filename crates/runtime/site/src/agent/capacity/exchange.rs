//! Room that others have to leave first, and the prices for it.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use krake_agent::market::{Applicant, sizes};
use krake_agent::reservations::UNLIMITED;
use krake_driver::{BackendError, Code, Survey, Trial, Workload};
use krake_model::report::Price;
use krake_model::{AppKey, AppUid, Resources, Timestamp};
use krake_node_catalog::clock::now;
use krake_node_federation::rpc::Release;
use krake_placement::exchange::{Leaver, REACH, Stake, Ways};
use krake_placement::trade::Terms;
use serde_json::json;
use tracing::debug;

use super::Capacity;
use crate::agent::SiteBackend;
use crate::agent::context::workload_of;

/// How often the site checks whether its price list has to be made again.
const LOOK: Duration = Duration::from_secs(2);
/// The pause after a price list is at least this many times as long as it took.
const REST: u32 = 10;

/// The identity of an application that does not exist.
pub(super) const NOBODY: AppUid = AppUid::new(uuid::Uuid::nil());

/// An application that asks a backend for room.
pub(crate) struct Asking<'a> {
    pub backend: &'a SiteBackend,
    pub(crate) workload: &'a Arc<Workload>,
    pub needs: Resources,
    /// The workloads to which room is promised.
    pub(crate) promised: &'a [Arc<Workload>],
}

/// Calls `look` with the answers of a survey, on a thread for long computations.
pub(super) async fn computed<T: Send + 'static>(
    survey: Box<dyn Survey>,
    look: impl FnOnce(&krake_driver::Fits<'_>) -> T + Send + 'static,
) -> Result<T, BackendError> {
    let compute = move || {
        let (mut look, mut found) = (Some(look), None);
        survey.look(&mut |fits| {
            if let Some(look) = look.take() {
                found = Some(look(fits));
            }
        });
        found
    };
    let found = tokio::task::spawn_blocking(compute).await.ok().flatten();
    found.ok_or_else(|| BackendError::new(Code::Busy, "the free capacity could not be computed"))
}

impl Capacity {
    /// Finds room for an application. Returns the copies that have to leave first.
    pub(crate) async fn find_room(
        &self,
        asking: Asking<'_>,
        terms: Terms,
    ) -> Result<Vec<Leaver>, BackendError> {
        let Asking {
            backend,
            workload,
            needs,
            promised,
        } = asking;
        let (leavers, waiting, left) = {
            let table = backend.reservations.lock();
            let left = table.left_of_limit(&self.room(backend, UNLIMITED), &[workload.uid]);
            let waiting = table.waiting_beside(workload.uid);
            (table.leavers(&workload.uid), waiting, left)
        };
        let fits = backend.driver.check_capacity(workload, promised).await;
        let objection = self.device_objection(backend, workload, &needs);
        let lacking = |why| Err(BackendError::new(Code::NoCapacity, why));
        let fits = fits.and_then(|()| objection(&[]).map_or(Ok(()), lacking));
        let after = self.in_the_way(backend, terms);
        let may_wait = terms.budget.is_some() || after.is_some() || !leavers.is_empty();
        match fits {
            // The operator's limit may still be in the way.
            Ok(()) if waiting.is_empty() && (needs.fits(&left) || !may_wait) => {
                return Ok(Vec::new());
            }
            Err(error) if !may_wait || error.code == Code::Forbidden => return Err(error),
            _ => {}
        }
        let trial = |workload: &Arc<Workload>, beside: &[Arc<Workload>]| Trial {
            workload: Arc::clone(workload),
            promised: promised.iter().chain(beside).cloned().collect(),
        };
        let others: Vec<_> = waiting
            .iter()
            .map(|one| Arc::clone(&one.workload))
            .collect();
        let mut trials = vec![trial(workload, &[])];
        for other in &others {
            trials.push(trial(other, std::slice::from_ref(workload)));
        }
        if others.len() > 1 {
            trials.push(trial(workload, &others));
        }
        let has_left = |leaver: &Leaver| !self.context.ledger.runs(&leaver.uid, &backend.name);
        let applicant = Applicant {
            terms,
            have_left: leavers.iter().all(has_left),
            leavers,
            after,
            waiting: waiting.into_iter().map(|one| one.leavers).collect(),
        };
        let now = now();
        let full = || BackendError::new(Code::NoCapacity, "it is full, and nothing leaves it");
        let may_go = applicant.may_go(backend.market.lock().residents(), now);
        if may_go.is_empty() && fits.is_err() {
            return Err(full());
        }
        let there = self.workloads(may_go);
        let survey = backend.driver.snapshot_capacity(&trials, &there).await?;
        let survey = survey.ok_or_else(full)?;
        let residents = backend.market.lock().residents().clone();
        let is_within = self.limit_without(backend, workload.uid, needs);
        let is_allowed = move |gone: &[AppUid]| is_within(gone) && objection(gone).is_none();
        let found = computed(survey, move |fits| {
            applicant.find_room(&residents, fits, is_allowed, now)
        });
        let taken = "the capacity is promised to applications that wait for others to leave";
        let why = if may_wait {
            full()
        } else {
            BackendError::new(Code::NoCapacity, taken)
        };
        found.await?.ok_or(why)
    }

    /// The copy whose place an application asks for in a swap, if it runs on this backend.
    fn in_the_way(&self, backend: &SiteBackend, terms: Terms) -> Option<Leaver> {
        let ledger = &self.context.ledger;
        let uid = terms.after.filter(|uid| ledger.runs(uid, &backend.name))?;
        Some(Leaver {
            app: ledger.app_of(&uid)?,
            uid,
            weight: terms.vacancy?.weight,
        })
    }

    /// Whether the operator's limit leaves enough for an application if others are gone.
    pub(super) fn limit_without(
        &self,
        backend: &SiteBackend,
        uid: AppUid,
        needs: Resources,
    ) -> impl Fn(&[AppUid]) -> bool + Send + use<> {
        let (room, table) = (
            self.room(backend, UNLIMITED),
            backend.reservations.lock().clone(),
        );
        move |gone| {
            let is_limited = room.limit != UNLIMITED;
            !is_limited || needs.fits(&table.left_of_limit(&room, &[gone, &[uid]].concat()))
        }
    }

    /// The workloads of those applications that run here.
    fn workloads(&self, uids: impl IntoIterator<Item = AppUid>) -> Vec<Arc<Workload>> {
        let uids = uids.into_iter();
        let assigned =
            uids.filter_map(|uid| self.context.ledger.get(&uid).filter(|one| !one.delete));
        assigned.map(|one| Arc::new(workload_of(&one))).collect()
    }

    /// Notes what owners say of their copies here. Returns which of these copies the site has.
    pub fn note_stakes(&self, stakes: Vec<(AppUid, Stake)>) -> Vec<bool> {
        let note = |(uid, stake): (AppUid, Stake)| {
            let assigned = self.context.ledger.head(&uid).filter(|one| !one.delete);
            let backend =
                assigned.and_then(|one| Some((self.context.backend(&one.backend)?, one.app)));
            let Some((backend, app)) = backend else {
                return false;
            };
            backend.market.lock().note(uid, app, stake);
            true
        };
        stakes.into_iter().map(note).collect()
    }

    /// Gives up a ticket, and a reservation unless the application has been assigned to this site.
    pub fn release(&self, release: &Release) {
        let Some(backend) = self.context.backend(&release.backend) else {
            return;
        };
        backend.with_queue(|queue, _| queue.served(&release.uid));
        let assigned = self.context.ledger.head(&release.uid);
        if assigned.is_none_or(|assigned| assigned.delete) {
            let leavers = backend.reservations.lock().leavers(&release.uid);
            backend.reservations.lock().release(&release.uid);
            // The copies that were to leave for it can take part in other exchanges again.
            backend.market.lock().occupy(&leavers, now());
        }
        backend.market.lock().avoid(&release.stuck, now());
        backend.queue.wake.notify_one();
    }

    /// Keeps the price list of a backend up to date.
    pub(crate) async fn follow_market(self: Arc<Self>, backend: Arc<SiteBackend>) {
        loop {
            tokio::time::sleep(LOOK).await;
            if !backend.driver.capabilities().exchanges || !self.context.federation.exchanges() {
                continue;
            }
            let begun = Instant::now();
            if let Err(error) = self.make_prices(&backend).await {
                debug!(backend = backend.name, %error, "no new prices");
            }
            tokio::time::sleep(begun.elapsed() * REST).await;
        }
    }

    async fn make_prices(&self, backend: &SiteBackend) -> Result<(), BackendError> {
        let Ok(inventory) = backend.inventory.lock().clone() else {
            return Ok(());
        };
        let held = backend.reservations.lock().held();
        let (basis, residents) = {
            let mut market = backend.market.lock();
            market.retain(|uid| self.context.ledger.runs(uid, &backend.name));
            let room = [inventory.free, inventory.largest, held];
            let Some(basis) = market.is_due(room, now()) else {
                return Ok(());
            };
            (basis, market.residents().clone())
        };
        let sizes = sizes(&inventory.total);
        let promised = {
            let table = backend.reservations.lock();
            let waiting = table.waiting_beside(NOBODY);
            let waiting = waiting.into_iter().map(|one| one.workload);
            let firm = table.workloads_beside(NOBODY);
            firm.into_iter().chain(waiting).collect::<Vec<_>>()
        };
        let trials: Vec<Trial> = sizes
            .iter()
            .map(|size| Trial {
                workload: Arc::new(newcomer(size)),
                promised: promised.clone(),
            })
            .collect();
        let begun = now();
        let able =
            (0..REACH).flat_map(|reach| residents.able(Ways::within(reach), f64::MAX, begun));
        let there = self.workloads(able.map(|(_, uid)| uid).collect::<BTreeSet<_>>());
        let Some(survey) = backend.driver.snapshot_capacity(&trials, &there).await? else {
            return Ok(());
        };
        let limits: Vec<_> = sizes
            .iter()
            .map(|size| self.limit_without(backend, NOBODY, Resources { pods: 1, ..*size }))
            .collect();
        let prices = computed(survey, move |fits| {
            let fits = |needs: &Resources, gone: &[AppUid]| {
                let trial = sizes.iter().position(|size| size == needs);
                trial.is_some_and(|trial| limits[trial](gone) && fits(trial, gone))
            };
            residents.prices(&sizes, begun, fits)
        });
        let prices: Vec<Price> = prices.await?;
        if backend.market.lock().list(prices, basis, begun) {
            self.changed.send_modify(|number| *number += 1);
        }
        Ok(())
    }

    /// Notes the promise of room that `leavers` still use.
    pub fn wait_for(
        &self,
        backend: &SiteBackend,
        leavers: &[Leaver],
        terms: Terms,
        now: Timestamp,
    ) -> Timestamp {
        let ttl = self.reservation_ttl.as_millis() as i64;
        let until = now.plus_millis(if terms.is_agreed { 2 * ttl } else { ttl });
        backend.market.lock().occupy(leavers, until);
        until
    }
}

/// One pod of this size.
fn newcomer(size: &Resources) -> Workload {
    let requests = json!({
        "cpu": format!("{}m", size.cpu_millis),
        "memory": size.memory_bytes.to_string(),
    });
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "krake-newcomer"},
        "spec": {"containers": [{"name": "c", "resources": {"requests": requests}}]}});
    Workload::new(NOBODY, AppKey::new("krake", "newcomer"), vec![pod])
}
