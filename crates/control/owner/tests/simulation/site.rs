//! A site: its replica of the catalog, its ledger, and the loop around the agent's decisions.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use krake_agent::machine::{Action, Machine};
use krake_agent::orders::{Held, LAST, Order, Removal, Run};
use krake_agent::reports::Reports;
use krake_agent::volumes::{Chore, Published, Reuse, Volumes, chores};
use krake_driver::{BackendError, Code, VolumeChange};
use krake_lease::{GUARD_MARGIN, Tenant};
use krake_model::application::{Assignment, CopyRole};
use krake_model::assignment::{CopyReport, ReportedState};
use krake_model::decision::Target;
use krake_model::volume::Retention;
use krake_model::{AppUid, NodeId, Steady};
use krake_workload::data::Claims;
use krake_workload::jobs::skipping::Finished;
use rand::RngExt as _;

use crate::catalog::App;
use crate::cluster::Cluster;
use crate::custody::{Holding, Sealed, holdings};
use crate::exchanges::Market;
use crate::{Mistake, Simulation, trace, wall};

/// How long sites keep volumes.
const RETENTION: Retention = Retention::For(Duration::from_secs(300));

/// What a node loses when it crashes.
#[derive(Default)]
pub(crate) struct Process {
    machines: BTreeMap<AppUid, Machine>,
    tenants: BTreeMap<AppUid, Tenant>,
    /// The orders for each application, and the version of the replica that they are from.
    orders: BTreeMap<usize, (usize, Vec<(AppUid, Order)>)>,
    /// The last report about each application, with the term of the owner that has it.
    sent: BTreeMap<usize, (u64, CopyReport)>,
    /// The same for each transfer.
    pub(crate) told: BTreeMap<String, (u64, CopyReport)>,
}

pub(crate) struct Site {
    pub(crate) target: Target,
    pub(crate) carbon: f64,
    pub(crate) draining: bool,
    /// When its node is down, and when it is down or cut off.
    pub(crate) down: Range<Steady>,
    pub(crate) silent: Range<Steady>,
    /// When its gateway is down.
    pub(crate) jammed: Range<Steady>,
    /// When its node is down after it has announced that.
    pub(crate) announced: Range<Steady>,
    /// When it is no member. It is drained until then.
    pub(crate) away: Option<Range<Steady>>,
    pub(crate) market: Market,
    pub(crate) power: crate::power::Power,
    pub(crate) pauses: crate::pauses::Pauses,
    /// The version of each application in its replica.
    pub(crate) replica: BTreeMap<usize, usize>,
    pub(crate) process: Process,
    pub(crate) cluster: Cluster,
    pub(crate) holdings: BTreeMap<AppUid, Holding>,
    pub(crate) ledger: BTreeMap<AppUid, Assignment>,
}

impl Site {
    fn held(&self, uid: AppUid) -> Held {
        let obeyed = self.ledger.get(&uid);
        let obeyed = obeyed.filter(|one| !one.delete || self.cluster.copies.contains_key(&uid));
        obeyed.iter().map(|one| (uid, Some(one.epoch))).collect()
    }

    pub(crate) fn new(number: usize, apps: &[App]) -> Self {
        Self {
            target: Target {
                node: NodeId::from_bytes([number as u8; 32]),
                site: format!("site{number}"),
                backend: "default".to_owned(),
            },
            carbon: 100.0 + 250.0 * number as f64,
            draining: false,
            down: Range::default(),
            silent: Range::default(),
            jammed: Range::default(),
            announced: Range::default(),
            away: None,
            market: Market::default(),
            power: Default::default(),
            pauses: Default::default(),
            replica: BTreeMap::new(),
            process: Process::default(),
            cluster: Cluster {
                can_set_aside: number != 1,
                ..Cluster::default()
            },
            holdings: holdings(apps),
            ledger: BTreeMap::new(),
        }
    }

    /// Stops its node for a time.
    pub(crate) fn stop(&mut self, time: Range<Steady>) {
        (self.silent, self.down, self.process) = (time.clone(), time, Process::default());
    }

    /// Whether its movers reach no other site. They do not need its node.
    pub(crate) fn is_jammed(&self, now: Steady) -> bool {
        let is_cut_off =
            self.silent.contains(&now) && (self.away.is_some() || !self.down.contains(&now));
        is_cut_off || self.jammed.contains(&now)
    }

    pub(crate) fn has_obeyed_newer(&self, assignment: &Assignment) -> bool {
        let known = self.ledger.get(&assignment.uid);
        known.is_some_and(|known| known.epoch > assignment.epoch)
    }

    /// Stores an assignment unless the site has obeyed a newer one.
    fn offer(&mut self, assignment: &Assignment, mistake: Option<Mistake>) -> bool {
        let known = self.ledger.get(&assignment.uid);
        let is_stale = known.is_some_and(|known| krake_agent::orders::is_stale(assignment, known))
            && mistake != Some(Mistake::NoFencing);
        if !is_stale && known != Some(assignment) {
            self.ledger.insert(assignment.uid, assignment.clone());
        }
        !is_stale
    }

    fn change_volumes(
        &mut self,
        assignment: &Assignment,
        now: Steady,
        decide: impl FnOnce(&Volumes<'_>) -> Result<Vec<VolumeChange>, BackendError>,
    ) -> Result<(), BackendError> {
        let (claims, kept) = (&self.cluster.claims(assignment.uid), &self.cluster.kept());
        for change in decide(&Volumes {
            assignment,
            claims,
            kept,
            now: wall(now),
            retention: match self.holdings.contains_key(&assignment.uid) {
                true => Retention::Forever,
                false => RETENTION,
            },
        })? {
            trace(now, || format!("{} {change:?}", self.target));
            self.cluster.change(change);
        }
        Ok(())
    }

    fn run(
        &mut self,
        mut run: Run,
        sealed: Option<&Sealed<'_>>,
        finished: Option<&Finished>,
        now: Steady,
        mistake: Option<Mistake>,
    ) -> Option<CopyReport> {
        if sealed.is_some_and(|sealed| sealed.awaits_volumes(self)) {
            return None;
        }
        let (uid, node) = (run.assignment.uid, self.target.node);
        let tenant = self.process.tenants.get(&uid);
        if run.lease.is_some() && !tenant.is_some_and(|tenant| tenant.may_start(now.uptime())) {
            return None;
        }
        let guarded = tenant.map(|tenant| Steady::default() + tenant.end() + GUARD_MARGIN);
        let answer = match self.cluster.silent.contains(&now) {
            true => Err(BackendError::new(Code::Unreachable, "no answer")),
            false => Ok((None, self.cluster.observe(uid, now))),
        };
        let mut machine = self.process.machines.get(&uid).copied().unwrap_or_default();
        let state = machine.classify(&mut run, self.ledger.get(&uid), &answer);
        let assignment = &run.assignment;
        if !self.offer(assignment, mistake) {
            return None;
        }
        let mut report = match machine.step(node, &run, state, true, now) {
            Action::Report(report) | Action::Retry(report) => Some(report),
            Action::AwaitCatalog | Action::Pause(_) => None,
            Action::Apply { .. } if self.cluster.receives(&assignment.app.name) => None,
            Action::Apply { manifests, .. } if assignment.app.is_job() => {
                (self.cluster).apply_part(assignment, manifests.first()?, finished, now)?;
                machine.applied(Some(assignment.epoch), now);
                None
            }
            Action::Apply { manifests, .. } => {
                let (before, wanted) = (self.cluster.observe(uid, now), Claims::of(&manifests));
                let reuse = if mistake == Some(Mistake::ReusesVolumes) {
                    Reuse::Last
                } else {
                    run.reuse
                };
                let change = |site: &mut Self, reuse| {
                    site.change_volumes(assignment, now, |volumes| {
                        volumes.before_apply(&wanted, reuse, before.is_none(), "")
                    })
                };
                let refusal = match sealed {
                    Some(sealed) => sealed
                        .prepare_volumes(self, &run, before.is_none(), change)
                        .err(),
                    None => change(self, reuse).err(),
                };
                if refusal.is_none() {
                    self.cluster.apply(assignment, &manifests, now);
                    let copy = self.cluster.copies.get_mut(&uid).unwrap();
                    copy.controllers.apply(&run, now, mistake);
                    self.power.apply(&run, now, mistake);
                    // The driver writes the lease for the guard before any pod.
                    if let Some(end) = guarded.filter(|_| mistake != Some(Mistake::NoGuard)) {
                        self.cluster.copies.get_mut(&uid).unwrap().guarded_until = Some(end);
                    }
                    machine.applied(Some(assignment.epoch), now);
                }
                refusal
                    .map(|error| Reports { node, assignment }.not_applied(before.as_ref(), &error))
            }
        };
        if let (Ok((_, Some(observed))), Some(report)) = (&answer, &mut report) {
            run.report_parked(Some(observed), report);
            run.report_rollouts(observed, |_, template| template.clone(), report);
        }
        if answer.is_ok() {
            self.start_jobs(&run, now, mistake);
            self.tend_resumable(&run, report.as_mut(), now, mistake);
            self.cluster.note_origins(uid, &run.told, now);
        }
        self.process.machines.insert(uid, machine);
        report
    }

    fn remove(
        &mut self,
        mut noted: Assignment,
        removal: &Removal,
        now: Steady,
        mistake: Option<Mistake>,
    ) -> Option<CopyReport> {
        let uid = noted.uid;
        if removal.epoch == LAST {
            noted.epoch = self
                .ledger
                .get(&uid)
                .map(|known| known.epoch)
                .unwrap_or_default();
        }
        if self.cluster.silent.contains(&now) || !self.offer(&noted, mistake) {
            return None;
        }
        self.cluster.note_origins(uid, &removal.told, now);
        if mistake != Some(Mistake::DeletesVolumes) {
            self.change_volumes(&noted, now, |volumes| {
                Ok(volumes.before_removal(removal.disposal))
            })
            .ok()?;
        }
        let is_gone = self.cluster.delete(uid, now) || mistake == Some(Mistake::EarlyGone);
        self.power.remove(&noted.app.name);
        self.pauses.remove();
        self.process.machines.remove(&uid);
        self.process.tenants.remove(&uid);
        let state = if is_gone {
            ReportedState::Gone
        } else {
            ReportedState::Deleting
        };
        Some(
            Reports {
                node: self.target.node,
                assignment: &noted,
            }
            .state(state, None),
        )
    }
}

impl Simulation {
    pub(crate) fn run_sites(&mut self) -> Result<(), String> {
        for site in 0..self.sites.len() {
            self.sites[site].cluster.pass(self.now);
            if self.sites[site].down.contains(&self.now) {
                continue;
            }
            for app in 0..self.catalog.len() {
                let uid = self.app(app).stored.uid;
                if self.is_ended_part(app) && !self.sites[site].cluster.copies.contains_key(&uid) {
                    continue;
                }
                let is_connected = !self.sites[site].silent.contains(&self.now);
                if is_connected && self.random.random_bool(0.7) {
                    self.sites[site]
                        .replica
                        .insert(app, self.catalog[app].len() - 1);
                }
                self.keep_lease(site, app, is_connected);
                self.serve_transfers(site, app, is_connected);
                let report = self.reconcile(site, app);
                if is_connected {
                    self.tend_volumes(site, app);
                    // A site repeats a report that was lost.
                    if !(self.has_array && self.random.random_bool(0.3)) {
                        self.send(site, app, report);
                    }
                }
            }
            self.check_deleted(site)?;
        }
        Ok(())
    }

    fn keep_lease(&mut self, site: usize, app: usize, is_connected: bool) {
        let (stored, now) = (&self.catalog[app].last().unwrap().stored, self.now);
        let Site {
            target,
            process,
            cluster,
            ..
        } = &mut self.sites[site];
        let assign = stored.assigned().filter(|assign| {
            assign
                .copy_at(target.node)
                .is_some_and(|copy| copy.role != CopyRole::Deleting)
        });
        if let Some(lease) = assign
            .and_then(|assign| assign.lease)
            .filter(|_| is_connected)
        {
            let tenant = process
                .tenants
                .entry(stored.uid)
                .or_insert_with(|| Tenant::new(lease.terms(), now.uptime()));
            tenant.renew(lease.terms(), now.uptime());
        }
        let (Some(tenant), Some(copy)) = (
            process.tenants.get(&stored.uid),
            cluster.copies.get_mut(&stored.uid),
        ) else {
            return;
        };
        if self.mistake != Some(Mistake::NoGuard) {
            copy.guarded_until = Some(Steady::default() + tenant.end() + GUARD_MARGIN);
        }
        if tenant.must_stop(now.uptime()) {
            copy.stopped.get_or_insert(now);
        }
        if copy.stopped.is_some() {
            process.machines.entry(stored.uid).or_default().restart();
        }
    }

    pub(crate) fn has_leftover(&self, site: usize, app: usize) -> bool {
        let (site, app) = (&self.sites[site], self.app(app));
        let uid = app.stored.uid;
        app.records(&site.target).has_leftover(uid, &site.held(uid))
    }

    fn reconcile(&mut self, site: usize, app: usize) -> Option<CopyReport> {
        let (versions, now) = (&self.catalog[app], self.now);
        let version = *self.sites[site].replica.get(&app)?;
        let (site, sealed) =
            Sealed::at(&mut self.sites, site, &versions[version], now, self.mistake);
        let stored = &versions[version].stored;
        if site
            .process
            .orders
            .get(&app)
            .is_none_or(|(known, _)| *known != version)
        {
            let held = site.held(stored.uid);
            let records = versions[version].records(&site.target);
            let is_newest = version + 1 == versions.len() && !site.silent.contains(&self.now);
            if !is_newest && !records.unassigned(&held).is_empty() {
                return None;
            }
            let orders = records.orders(&held, |uid| site.ledger.get(uid).cloned());
            site.process.orders.insert(app, (version, orders));
        }
        match site.process.orders[&app].1.first()?.clone() {
            (_, Order::Run(run)) => {
                let finished = versions[version].finished.as_ref();
                site.run(*run, sealed.as_ref(), finished, now, self.mistake)
            }
            (uid, Order::Remove(removal)) => {
                let (app, backend) = (stored.app.clone(), site.target.backend.clone());
                let noted = Assignment {
                    uid,
                    app,
                    backend,
                    cluster: None,
                    epoch: removal.epoch,
                    delete: true,
                    generation: 0,
                    manifests: Vec::new(),
                };
                site.remove(noted, &removal, self.now, self.mistake)
            }
            (_, Order::Wait | Order::Leave | Order::Report | Order::Refuse(..)) => None,
        }
    }

    fn send(&mut self, site: usize, app: usize, report: Option<CopyReport>) {
        let (sent, term) = (&mut self.sites[site].process.sent, self.owner.term);
        let Some(report) = report.or_else(|| Some(sent.get(&app)?.1.clone())) else {
            return;
        };
        if sent
            .get(&app)
            .is_none_or(|(to, known)| *to != term || *known != report)
        {
            trace(self.now, || {
                format!(
                    "site{site} reports {} {:?} {} at {}",
                    report.app, report.state, report.ready, report.epoch
                )
            });
            sent.insert(app, (term, report.clone()));
            self.owner.take(app, report);
        }
    }

    fn tend_volumes(&mut self, site: usize, app: usize) {
        let (
            Site {
                target, cluster, ..
            },
            now,
        ) = (&self.sites[site], wall(self.now));
        let mut kept = cluster.kept();
        kept.retain(|volume| volume.keeping.uid == self.app(app).stored.uid);
        let own = self
            .app(app)
            .volumes
            .iter()
            .filter(|one| one.spec.target == *target);
        let published: Vec<Published> = own.cloned().collect();
        if cluster.silent.contains(&self.now) {
            return;
        }
        let times = (RETENTION, now);
        for chore in chores(target, &kept, &published, times, |one| one.keeping.clone()) {
            let (spec, written) = match chore {
                Chore::Delete(volume) => {
                    self.sites[site]
                        .cluster
                        .change(VolumeChange::Delete(volume));
                    continue;
                }
                Chore::Renew(_) => unreachable!("no note changes"),
                Chore::Publish(spec) => (spec, Some(None)),
                Chore::Announce(spec) => (spec, Some(Some(now))),
                Chore::Withdraw(spec) => (spec, None),
            };
            self.commit(app, |app| {
                app.volumes.retain(|one| {
                    one.spec.volume.id != spec.volume.id || one.spec.target != spec.target
                });
                app.volumes.extend(written.map(|announced| Published {
                    spec,
                    is_deleted: false,
                    announced,
                }));
            });
            self.owner.reconsider();
        }
    }
}
