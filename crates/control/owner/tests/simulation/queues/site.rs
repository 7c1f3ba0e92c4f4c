//! A site with one machine, and the loop around its queue.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use krake_agent::queue::{
    Beside, Fit, News, Queue, Resident, Step, Usage, Waiter, amounts_of, weigh,
};
use krake_agent::reservations::{Reservations, Room, UNLIMITED};
use krake_driver::Workload;
use krake_model::application::CopyRole;
use krake_model::assignment::{CopyReport, ReportedState};
use krake_model::decision::Target;
use krake_model::{AppUid, Epoch, NodeId, Resources, Steady};
use krake_placement::decide::SiteState;
use krake_placement::queue::{CALL_MS, Call, Prospect, Standing, Ticket, is_preemptible};
use serde_json::Value;

use super::App;
use crate::catalog::GRACE;
use crate::checks::require;
use crate::{trace, wall};

/// The cores of each site.
pub(super) const CORES: u64 = 8;
/// How long a site keeps the capacity that an owner has reserved, in milliseconds.
const PROMISE_MS: i64 = 30_000;

/// The pods of an application.
struct Pods {
    resident: Arc<Resident>,
    needs: Resources,
    epoch: Epoch,
    /// When they have done their work, or have stopped.
    end: Steady,
    is_stopping: bool,
}

pub(super) struct Site {
    pub(super) target: Target,
    carbon: f64,
    reserve_after: Duration,
    /// When it was lost with all its pods.
    pub(super) died: Option<Steady>,
    pub(super) queue: Queue,
    pub(super) promises: Reservations,
    pods: BTreeMap<AppUid, Pods>,
    /// The free capacity in its last report.
    reported: Resources,
    /// What the present owner has been told.
    told: BTreeMap<AppUid, CopyReport>,
}

const fn cores(millis: u64) -> Resources {
    Resources {
        cpu_millis: millis,
        memory_bytes: 1 << 30,
        pods: 100,
    }
}

fn workload_of(app: &App) -> Arc<Workload> {
    let (stored, manifests) = (&app.stored, app.manifests.clone());
    Arc::new(Workload::new(stored.uid, stored.app.clone(), manifests))
}

impl Site {
    pub(super) fn new(number: usize, reserve_after: Duration) -> Self {
        Self {
            target: Target {
                node: NodeId::from_bytes([number as u8; 32]),
                site: format!("site{number}"),
                backend: "default".to_owned(),
            },
            carbon: 100.0 + 250.0 * number as f64,
            reserve_after,
            died: None,
            queue: Queue::default(),
            promises: Reservations::default(),
            pods: BTreeMap::new(),
            reported: cores(1000 * CORES),
            told: BTreeMap::new(),
        }
    }

    /// The site as an owner sees it, and for how long it has been silent.
    pub(super) fn state(&self, now: Steady) -> (SiteState, Duration) {
        let kinds = ["apps/v1/Deployment", "batch/v1/Job"].map(str::to_owned);
        let state = SiteState {
            metrics: [("carbon".to_owned(), self.carbon)].into(),
            free: self.reported,
            total: cores(1000 * CORES),
            kinds: Arc::new(kinds.into()),
            report_age: Some(Duration::ZERO),
            ..SiteState::unreported(self.target.clone())
        };
        (state, self.died.map_or(Duration::ZERO, |at| now - at))
    }

    pub(super) fn runs(&self, uid: &AppUid) -> bool {
        self.died.is_none() && self.pods.get(uid).is_some_and(|pods| !pods.is_stopping)
    }

    pub(super) fn forget_reports(&mut self) {
        self.told.clear();
    }

    pub(super) fn restart(&mut self) {
        (self.queue, self.promises) = Default::default();
    }

    /// The CPU that pods use, apart from those of some applications.
    fn used(&self, gone: &[AppUid], now: Steady) -> u64 {
        let pods = self.pods.iter();
        let pods = pods.filter(|(uid, pods)| now < pods.end && !gone.contains(uid));
        pods.map(|(_, pods)| pods.needs.cpu_millis).sum()
    }

    /// Whether an application would fit beside some promises if others were gone.
    fn fits(
        &self,
        (uid, needs): (AppUid, u64),
        beside: Beside,
        gone: &[AppUid],
        now: Steady,
    ) -> bool {
        let promised = self.promises.promised().into_iter();
        let promised = promised.filter(|(other, _)| match beside {
            Beside::All => other.uid != uid,
            Beside::Services => other.uid != uid && !other.app.is_job(),
            Beside::Nothing => false,
        });
        let promised: u64 = promised.map(|(_, needs)| needs.cpu_millis).sum();
        self.used(gone, now) + promised + needs <= 1000 * CORES
    }

    /// Reserves capacity that is free now, and that no preemption counts on.
    fn promise(
        &mut self,
        workload: Arc<Workload>,
        asked: (u64, Resources),
        millis: i64,
        now: Steady,
    ) -> bool {
        let (uid, (term, needs)) = (workload.uid, asked);
        let waiting = self.promises.waiting_beside(uid).into_iter();
        let leaving = Vec::from_iter(waiting.flat_map(|one| one.leavers));
        let firm = self.promises.promised().into_iter();
        let firm =
            firm.filter(|(it, _)| it.uid != uid && self.promises.leavers(&it.uid).is_empty());
        let firm: u64 = firm.map(|(_, needs)| needs.cpu_millis).sum();
        let is_free = self.used(&[], now) + firm + needs.cpu_millis <= 1000 * CORES;
        let room = Room {
            free: UNLIMITED,
            limit: UNLIMITED,
            taken: BTreeMap::new(),
        };
        let deadline = wall(now).plus_millis(millis);
        is_free
            && self.fits((uid, needs.cpu_millis), Beside::All, &leaving, now)
            && (self
                .promises
                .reserve(workload, term, needs, &room, deadline))
            .is_ok()
    }

    fn free(&self, now: Steady) -> Resources {
        let taken = self.used(&[], now) + self.promises.held().cpu_millis;
        cores((1000 * CORES).saturating_sub(taken))
    }

    fn usage(&self, now: Steady) -> Usage {
        let mut usage = Usage {
            free: amounts_of(&self.free(now), &[]),
            total: amounts_of(&cores(1000 * CORES), &[]),
            used: BTreeMap::new(),
        };
        let pods = self.pods.values().filter(|pods| now < pods.end);
        let pods = pods.map(|pods| (Arc::clone(&pods.resident.workload), pods.needs));
        for (workload, needs) in pods.chain(self.promises.promised()) {
            usage.count(&workload.app.namespace, &amounts_of(&needs, &[]));
        }
        usage
    }

    fn weigh(&self, ticket: &Ticket, now: Steady) -> (Prospect, Vec<Arc<Workload>>) {
        let running = self
            .pods
            .values()
            .filter(|it| now < it.end && !it.is_stopping);
        let residents = Vec::from_iter(running.map(|pods| Arc::clone(&pods.resident)));
        let stopping = self.pods.iter().filter(|(_, pods)| pods.is_stopping);
        let victims = self.queue.victims().map(|victim| victim.uid);
        let leaving = Vec::from_iter(victims.chain(stopping.map(|(uid, _)| *uid)));
        let asked = (ticket.uid, ticket.needs.cpu_millis);
        let fits = |beside, gone: &[AppUid]| self.fits(asked, beside, gone, now);
        weigh(ticket, (&residents, &leaving), &self.usage(now), fits)
    }

    /// Answers a ticket, unless the site is lost.
    pub(super) fn take(
        &mut self,
        ticket: &Ticket,
        manifests: Option<&Vec<Value>>,
        now: Steady,
    ) -> Option<Standing> {
        let standing = self.queue.renew(ticket, wall(now));
        let standing = match (standing, manifests) {
            _ if self.died.is_some() => return None,
            (Standing::Unknown, Some(_)) if self.runs(&ticket.uid) => Standing::Refused,
            (Standing::Unknown, Some(manifests)) => {
                let workload = Workload::new(ticket.uid, ticket.app.clone(), manifests.clone());
                let waiter = Waiter {
                    ticket: ticket.clone(),
                    workload: Arc::new(workload),
                };
                let known = self.queue.prospect_of(&waiter);
                let prospect = known.unwrap_or_else(|| self.weigh(ticket, now).0);
                (self.queue).add(waiter, prospect, &mut self.promises, wall(now))
            }
            (standing, _) => standing,
        };
        Some(standing)
    }

    /// Answers a request for a reservation, unless the site is lost.
    pub(super) fn reserve(&mut self, app: &App, term: u64, now: Steady) -> Option<bool> {
        let (uid, needs) = (app.stored.uid, app.stored.needs.resources);
        let may_have = self.promises.has(&uid)
            || (self.queue).may_overtake(&amounts_of(&needs, &[]), &self.usage(now).free);
        let is_reserved = may_have
            && !self.queue.is_preempting(&uid)
            && self.promise(workload_of(app), (term, needs), PROMISE_MS, now);
        match is_reserved {
            true => self.queue.served(&uid),
            false => self.queue.declined(&uid, &mut self.promises),
        }
        self.died.is_none().then_some(is_reserved)
    }

    pub(super) fn heard(&mut self, uid: &AppUid, acts: Option<bool>) {
        match acts {
            Some(true) => {}
            Some(false) => self.queue.declined(uid, &mut self.promises),
            None => self.queue.unheard(uid, &mut self.promises),
        }
    }

    pub(super) fn release(&mut self, uid: &AppUid, now: Steady) {
        trace(now, || format!("{} releases {uid}", self.target));
        self.queue.served(uid);
        self.promises.release(uid);
    }

    /// Runs a round. Returns the calls to owners.
    pub(super) fn serve(&mut self, now: Steady) -> Vec<(AppUid, Call)> {
        if self.died.is_some() {
            return Vec::new();
        }
        let (usage, time) = (self.usage(now), wall(now));
        let mut round = (self.queue).begin(usage, self.reserve_after, &mut self.promises, time);
        while let Some(step) = self.queue.next(&mut round, &self.promises) {
            match step {
                Step::Try(Waiter { ticket, workload }) => {
                    let fit = if self.runs(&ticket.uid) {
                        Fit::Refused
                    } else if self.promise(workload, (ticket.term, ticket.needs), CALL_MS, now) {
                        Fit::Reserved
                    } else {
                        Fit::Full
                    };
                    (self.queue).tried(&mut round, &ticket.uid, fit, &mut self.promises, time);
                }
                Step::Weigh(Waiter { ticket, .. }) => {
                    let weighed = self.weigh(&ticket, now);
                    (self.queue).weighed(&ticket.uid, weighed, &mut self.promises, time);
                }
            }
        }
        let backend = &self.target.backend;
        let calls = self.queue.take_news().into_iter().filter_map(|news| {
            trace(now, || format!("{}: {news:?}", self.target));
            let backend = backend.clone();
            match news {
                News::Granted(_, uid) => Some((uid, Call::Granted { uid, backend })),
                News::Preempted(_, uid) => Some((uid, Call::Preempted(self.pods.get(&uid)?.epoch))),
            }
        });
        calls.collect()
    }

    fn start(&mut self, app: &App, epoch: Epoch, now: Steady) -> Result<(), String> {
        let (stored, needs) = (&app.stored, app.stored.needs.resources);
        let preemptible = is_preemptible(&stored.app, &app.manifests);
        let resident = Resident {
            workload: workload_of(app),
            amounts: amounts_of(&needs, &[]),
            is_batch: app.run.is_some(),
            preemptible: preemptible.then_some((stored.priority, wall(now))),
        };
        let pods = Pods {
            resident: Arc::new(resident),
            needs,
            epoch,
            end: app.run.map_or(Steady::NEVER, |run| now + run),
            is_stopping: false,
        };
        self.pods.insert(stored.uid, pods);
        self.promises.release(&stored.uid);
        require(self.used(&[], now) <= 1000 * CORES, || {
            format!("{} has no capacity for {}", self.target, stored.app)
        })
    }

    /// Starts and stops pods as they are assigned, and reports about them and about the site.
    pub(super) fn follow(
        &mut self,
        apps: &mut BTreeMap<AppUid, App>,
        now: Steady,
    ) -> Result<(), String> {
        if self.died.is_some() {
            return Ok(());
        }
        self.pods.retain(|uid, _| apps.contains_key(uid));
        for (uid, app) in apps.iter_mut() {
            let copy = app.stored.copies().find(|copy| copy.target == self.target);
            let Some((role, epoch)) = copy.map(|copy| copy.role).zip(app.stored.epoch()) else {
                continue;
            };
            if role != CopyRole::Deleting && !self.runs(uid) {
                self.start(app, epoch, now)?;
            }
            let at = (self.target.node, "default");
            let mut report =
                CopyReport::new(*uid, app.stored.app.clone(), at, epoch, ReportedState::Gone);
            if let Some(pods) = self.pods.get_mut(uid) {
                pods.epoch = epoch;
                if role == CopyRole::Deleting && !std::mem::replace(&mut pods.is_stopping, true) {
                    pods.end = now + GRACE;
                }
                (report.namespace, report.ready, report.wanted) = (Some(String::new()), 1, 1);
                report.state = match (pods.is_stopping, now < pods.end, app.run) {
                    (true, true, _) => ReportedState::Deleting,
                    (true, false, _) => ReportedState::Gone,
                    (false, true, Some(_)) => ReportedState::Progressing,
                    (false, ..) => ReportedState::Ready,
                };
                report.works = report.state == ReportedState::Progressing;
                let has_ended = !pods.is_stopping && now >= pods.end;
                (report.completed)
                    .extend(has_ended.then(|| krake_workload::digest(&app.manifests[0])));
            }
            if report.state == ReportedState::Gone {
                self.pods.remove(uid);
            }
            if self.told.insert(*uid, report.clone()).as_ref() != Some(&report) {
                app.memory.report(report);
                app.due = now;
            }
        }
        if now.uptime().as_millis().is_multiple_of(2000) {
            let free = self.free(now);
            let has_more = !free.fits(&std::mem::replace(&mut self.reported, free));
            for app in apps.values_mut().filter(|_| has_more) {
                if app.memory.ask_again(&|at| *at == self.target) {
                    app.due = now;
                }
            }
        }
        Ok(())
    }
}
