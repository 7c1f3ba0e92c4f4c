//! The part of the driver that handles Jobs and CronJobs. It has its own state, and gets the
//! cluster, the watches and a ledger as arguments.

pub(super) mod continuing;
mod cron;
pub(super) mod ended;
mod missed;
mod operated;
pub(super) mod schedules;
pub(super) mod waiting;
pub(super) mod withheld;

use std::collections::BTreeMap;
use std::sync::Arc;

use krake_driver::KeepsJob;
use krake_model::{AppUid, Timestamp};
use krake_workload::jobs::JobKind;
use parking_lot::Mutex;
use serde_json::Value;

use crate::cache::Cache;
use crate::ledger::{Ledger, ObjectRef};

/// Labels that say which site an object belongs to.
pub(super) type Marks = [(&'static str, String); 2];

/// What the driver knows about Jobs. Its locks are taken after `Inner::known`.
#[derive(Default)]
pub(super) struct Jobs {
    /// The runs of each application's CronJobs, by the UID of the CronJob.
    runs: Mutex<BTreeMap<AppUid, BTreeMap<String, cron::Runs>>>,
    /// The CronJobs that make up for missed runs, and until when each waits for the present one.
    pub(super) behind: Mutex<BTreeMap<(AppUid, ObjectRef), Timestamp>>,
    /// The work of the custom objects of unknown kinds, by their titles.
    operated: Mutex<BTreeMap<(AppUid, String), operated::Operated>>,
    /// The ended Jobs, by their namespace in the cluster and their label.
    ended: Mutex<BTreeMap<(String, String), ended::Job>>,
    /// The node's judgement of these.
    pub(super) keeps: Mutex<Option<KeepsJob>>,
    /// Keeps a Job from relying on a shared object whose last user is removing it.
    pub(super) sharing: tokio::sync::RwLock<()>,
}

pub(super) fn job_named(name: &str) -> ObjectRef {
    ObjectRef::of_job(JobKind::Job, name)
}

/// An application's objects of a kind, as the watches show them.
pub(super) fn of_kind<'a>(
    cache: &'a Cache,
    ledger: &'a Ledger,
    kind: JobKind,
) -> impl Iterator<Item = (&'a ObjectRef, Arc<Value>)> {
    let objects = ledger
        .objects
        .iter()
        .filter(move |object| object.has_kind(kind));
    objects.filter_map(|object| Some((object, cache.get(ledger.uid, object, &ledger.namespace)?)))
}
