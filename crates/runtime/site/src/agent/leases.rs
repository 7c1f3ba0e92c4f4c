//! Leases of this site's exclusive copies: the node renews them, and stops the copies without one.
//!
//! To renew a lease, the node reads the copy's assignment from the catalog, linearizably. That
//! takes one question to the leader of each group, however many copies there are. [`krake_lease`]
//! says why this keeps an application from running twice.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use krake_agent::machine::{Machine, PAUSE_MIN};
use krake_lease::{GUARD_MARGIN, RENEWAL_MAX, Tenant};
use krake_model::application::{Assignment, CopyRole};
use krake_model::{AppKey, AppUid, GroupId};
use krake_node_catalog::clock::steady;
use krake_node_catalog::records::{CopyReport, Lease, ReportedState};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tracing::{debug, info, warn};

use super::context::{Context, part};
use super::outbox::Outbox;

/// How often the leases are checked.
const LOOK_INTERVAL: Duration = Duration::from_millis(250);
/// How long a running copy waits for one renewal. On starved nodes a read may take longer than the
/// time between renewals, and a new read would be no quicker.
const RENEWAL_PATIENCE: Duration = RENEWAL_MAX.saturating_mul(2);
/// How often a copy is stopped while it has no lease. A command that was on its way may have
/// started it again.
const STOP_INTERVAL: Duration = Duration::from_secs(2);

/// A copy that this site runs only with a lease.
#[derive(Debug)]
struct Held {
    app: AppKey,
    backend: String,
    number: u64,
    tenant: Tenant,
    /// When it is to be stopped again. `None`: it was not stopped.
    stop_at: Option<Duration>,
}

part! {
    /// The leases of all exclusive copies of this site.
    pub(super) struct Leases {
        uses { context: Context, outbox: Outbox }
        state {
            held: Mutex<BTreeMap<AppUid, Held>>,
            /// Groups that are being read.
            reading: Mutex<BTreeSet<GroupId>>,
            added: Notify,
        }
    }
}

impl Leases {
    /// Notes a copy that is assigned to this site, with its lease if it needs one.
    fn note(&self, assignment: &Assignment, lease: Option<Lease>) {
        let mut held = self.held.lock();
        let Some(lease) = lease else {
            held.remove(&assignment.uid);
            return;
        };
        let new = || Held {
            app: assignment.app.clone(),
            backend: assignment.backend.clone(),
            number: lease.number,
            tenant: Tenant::new(lease.terms(), steady()),
            stop_at: None,
        };
        let known = held.entry(assignment.uid).or_insert_with(new);
        known.number = lease.number;
        known.backend.clone_from(&assignment.backend);
        drop(held);
        self.added.notify_one();
    }

    /// How long a copy may run from now on. `None`: its lease has ended, or was never confirmed.
    fn left(&self, uid: &AppUid) -> Option<Duration> {
        let (held, now) = (self.held.lock(), steady());
        let tenant = held.get(uid)?.tenant;
        tenant.may_start(now).then(|| tenant.end() - now)
    }

    /// The number of a copy, if it is exclusive.
    pub(super) fn number(&self, uid: &AppUid) -> Option<u64> {
        self.held.lock().get(uid).map(|held| held.number)
    }

    /// Forgets a copy that is gone from its backend.
    pub(super) fn forget(&self, uid: &AppUid, backend: &str) {
        let mut held = self.held.lock();
        if held.get(uid).is_some_and(|held| held.backend == backend) {
            held.remove(uid);
        }
    }

    /// The copies that have to be stopped now, with their backends.
    fn ended(&self) -> Vec<(AppUid, String)> {
        let (mut held, now) = (self.held.lock(), steady());
        let is_due = |held: &Held| {
            held.tenant.must_stop(now) && held.stop_at.is_none_or(|stop_at| stop_at <= now)
        };
        let ended = held.iter_mut().filter(|(_, held)| is_due(held));
        let stopped = ended.map(|(uid, held)| {
            if held.stop_at.is_none() {
                warn!(app = %held.app, "this site cannot confirm its lease, so it stops its copy; the data stays");
            }
            held.stop_at = Some(now + STOP_INTERVAL);
            (*uid, held.backend.clone())
        });
        stopped.collect()
    }

    /// The groups of the copies whose leases have to be renewed now.
    fn due(&self, group_of: impl Fn(&AppKey) -> GroupId) -> BTreeSet<GroupId> {
        let (held, now) = (self.held.lock(), steady());
        let due = held
            .values()
            .filter(|held| held.tenant.next_renewal() <= now);
        due.map(|held| group_of(&held.app)).collect()
    }

    /// Makes sure that this site may run a copy. Returns for how long, or `None` if it needs no
    /// lease.
    ///
    /// # Errors
    /// When the lease cannot be confirmed, with the pause before the next attempt.
    pub(super) async fn take_lease(
        &self,
        assignment: &Assignment,
        lease: Option<Lease>,
    ) -> Result<Option<Duration>, Duration> {
        let uid = &assignment.uid;
        self.note(assignment, lease);
        if lease.is_none() {
            return Ok(None);
        }
        if self.left(uid).is_none() {
            let catalog = &self.context.federation.catalog;
            self.renew(catalog.group_of(&assignment.app), RENEWAL_MAX)
                .await;
        }
        if let Some(left) = self.left(uid) {
            return Ok(Some(left));
        }
        let message = "this site cannot confirm its lease (failover.mode: exclusive): it does not reach a quorum, or its disk is full";
        let report = self
            .context
            .reports(assignment)
            .state(ReportedState::Progressing, Some(message.to_owned()));
        self.outbox.note(CopyReport {
            retry_elsewhere: true,
            ..report
        });
        Err(self.context.queue.backoff(&assignment.app).max(PAUSE_MIN))
    }

    /// Renews leases, and stops copies without one.
    pub(super) async fn keep_leases(self: Arc<Self>) {
        loop {
            if self.held.lock().is_empty() {
                self.added.notified().await;
            }
            let catalog = &self.context.federation.catalog;
            for group in self.due(|app| catalog.group_of(app)) {
                if self.reading.lock().insert(group) {
                    let leases = self.clone();
                    catalog.tasks.spawn_once("leases", async move {
                        leases.renew(group, RENEWAL_PATIENCE).await;
                        leases.reading.lock().remove(&group);
                    });
                }
            }
            for (uid, backend) in self.ended() {
                catalog
                    .tasks
                    .spawn_once("leases", self.clone().stop(uid, backend));
            }
            tokio::time::sleep(LOOK_INTERVAL).await;
        }
    }

    /// Renews the leases of all copies in a group that are still assigned to this site.
    async fn renew(&self, group: GroupId, patience: Duration) {
        // The lease counts from here: another site may take over that long after the read began.
        let begun = steady();
        let catalog = &self.context.federation.catalog;
        if let Err(error) = catalog.catch_up_within(&[group], patience).await {
            debug!(%group, %error, "the leases could not be renewed");
            return;
        }
        let own = self.context.federation.own;
        let (mut renewed, mut restarted) = (Vec::new(), Vec::new());
        for (uid, held) in self.held.lock().iter_mut() {
            if catalog.group_of(&held.app) != group {
                continue;
            }
            let assign = catalog.assignment_at(&held.app, own).ok().flatten();
            let Some((assign, _)) = assign.filter(|(assign, _)| assign.uid == *uid) else {
                continue;
            };
            let mut copies = assign.copies.iter();
            let is_here = copies.any(|copy| {
                copy.target.node == own
                    && copy.target.backend == held.backend
                    && copy.role != CopyRole::Deleting
            });
            let Some(lease) = assign.lease.filter(|_| is_here) else {
                continue;
            };
            held.tenant.renew(lease.terms(), begun);
            let now = steady();
            if held.tenant.may_start(now) {
                let time = held.tenant.end() - now + GUARD_MARGIN;
                renewed.push((*uid, held.backend.clone(), time));
                if held.stop_at.take().is_some() {
                    restarted.push((*uid, held.backend.clone(), held.app.clone()));
                }
            }
        }
        for (uid, backend, app) in restarted {
            info!(%app, "this site has its lease again, and starts its copy");
            if let Some(backend) = self.context.backend(&backend) {
                backend.machine(uid, Machine::restart);
            }
            self.context.queue.extend([app]);
        }
        // The guard gives the node more time than a call may take.
        join_all(renewed.into_iter().map(|(uid, backend, time)| async move {
            let Some(backend) = self.context.backend(&backend) else {
                return;
            };
            if let Err(error) = backend.driver.renew_lease(uid, time).await {
                debug!(%uid, %error, "the guard could not be told of a renewed lease");
            }
        }))
        .await;
    }

    async fn stop(self: Arc<Self>, uid: AppUid, backend: String) {
        let Some(backend) = self.context.backend(&backend) else {
            return;
        };
        if let Err(error) = backend.driver.fence(uid).await {
            warn!(%uid, %error, "a copy without a lease could not be stopped yet");
        }
    }
}
