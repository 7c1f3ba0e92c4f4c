//! Says whom the pods of this site are accounted to, and describes those accounts.

use std::hash::{DefaultHasher, Hash, Hasher as _};

use krake_driver::PodTime;
use krake_model::application::CopyRole;
use krake_model::decision::Trigger;
use krake_model::plain::app_of;
use krake_model::{AppKey, AppUid, Timestamp, Viewed as _};
use krake_node_catalog::kinds::{spec_of, views};
use krake_node_catalog::records;
use krake_node_federation::federation::Federation;
use krake_placement::appraisal::allowed_places;
use krake_placement::decide::SiteState;
use krake_savings::{Hour, Resident, Run};
use krake_spec::{Defaults, resolve};
use krake_workload::needs::Needs;
use serde::Deserialize as _;
use serde_json::Value;

use super::moved::{MovedJob, Past};
use super::stored::runs_prefix;
use crate::agent::{RunningJob, account_named};

/// How far the clocks of two sites may differ, in milliseconds.
const CLOCKS_DIFFER_MS: i64 = 3_600_000;

pub(super) fn hash(value: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

/// A number that changes when applications may be allowed at other places than before.
pub(super) fn stamp_of(sites: &[SiteState]) -> u64 {
    hash(Vec::from_iter(sites.iter().map(|site| {
        let devices = site.room.iter().flat_map(|room| room.others.keys());
        let offer = (
            site.kinds.len(),
            site.gateway as u8,
            Vec::from_iter(devices),
        );
        (
            &site.target.backend,
            &*site.labels,
            site.runs_nothing,
            offer,
        )
    })))
}

/// Whom a pod is accounted to.
#[derive(Clone, Copy)]
pub(super) enum Payer<'a> {
    /// Its application.
    App(AppUid),
    /// A Job of this application that may have waited. Only its own hours were shifted.
    Job(AppUid, RunningJob),
    /// All plain Jobs and unowned pods of its namespace that are alike, and have waited for so many
    /// milliseconds. Thousands of them then need few records.
    Pool(u64),
    /// A plain Job that has come from another site, and has waited for so many milliseconds.
    Moved(&'a MovedJob, u64),
}

impl<'a> Payer<'a> {
    pub(super) fn of(
        pod: &PodTime,
        job: Option<RunningJob>,
        past: Option<&'a Past>,
        hour: Hour,
    ) -> Self {
        let step = hour.millis().unsigned_abs().div_ceil(4);
        match (pod.uid.filter(|_| !pod.app.is_job()), job) {
            (Some(uid), None) => Self::App(uid),
            (Some(uid), Some(job)) => Self::Job(uid, job),
            (None, job) if let Some(Past::Elsewhere(moved)) = past => {
                Self::Moved(moved, job.map_or(0, |job| job.waited))
            }
            (None, job) => Self::Pool(job.map_or(0, |job| (job.waited + step / 2) / step * step)),
        }
    }

    pub(super) fn account(self, pod: &PodTime, place: &str) -> AppUid {
        match self {
            Self::App(uid) => uid,
            Self::Job(_, job) => job.account,
            Self::Moved(job, _) => job.account,
            Self::Pool(waited) => {
                let devices = Vec::from_iter(pod.devices.iter().map(|(name, _)| &**name));
                let namespace = &pod.app.namespace;
                account_named(&format!(
                    "{namespace} {place} {waited} {}",
                    devices.join(" ")
                ))
            }
        }
    }
}

/// What describing needs to know.
pub(super) struct Surroundings<'a> {
    pub(super) federation: &'a Federation,
    pub(super) defaults: &'a Defaults,
    pub(super) sites: &'a [SiteState],
    /// The place of the accounts.
    pub(super) place: &'a str,
}

impl Surroundings<'_> {
    /// The account of a pod. Its application may be gone by now.
    pub(super) fn describe(&self, payer: Payer<'_>, pod: &PodTime) -> (AppKey, Resident) {
        let app = match payer {
            Payer::Pool(_) | Payer::Moved(..) => app_of(&pod.app.namespace),
            Payer::App(_) | Payer::Job(..) => pod.app.clone(),
        };
        let object = (self.federation).application(&app, |one| one.application().ok()?.cloned());
        let object = object.unwrap_or_default();
        let (spec, definitions) = (spec_of(&object).0, self.federation.definitions());
        let (mut policy, needs, _) = resolve(&spec, &app.namespace, &definitions, self.defaults);
        (self.federation).confine(&app.namespace, &mut policy.require);
        let needs = match payer {
            Payer::Pool(_) | Payer::Moved(..) => Needs {
                resources: pod.requests,
                others: pod
                    .devices
                    .iter()
                    .map(|(name, _)| name.to_string())
                    .collect(),
                kinds: [krake_workload::jobs::JOB.to_owned()].into(),
                ..Needs::default()
            },
            Payer::App(_) | Payer::Job(..) => needs,
        };
        let (history, waited) = match payer {
            Payer::App(uid) => (self.history(uid, &app, &object), None),
            Payer::Job(uid, job) => (self.history(uid, &app, &object), Some(job.waited)),
            Payer::Pool(waited) => (Some(Resident::default()), Some(waited)),
            Payer::Moved(job, waited) => (Some(self.arrival(job)), Some(waited)),
        };
        let is_deleted = object.is_null() || object.view().is_deleted();
        let resident = Resident {
            // Without its policy, nothing may count as saved.
            allowed: match object.is_null() {
                true => Some(vec![self.place.to_owned()]),
                false => allowed_places(&policy, &needs, self.sites, self.place),
            },
            // An application may be deleted between its move and the next sample.
            has_left: history.is_none() && !is_deleted,
            waited: waited.unwrap_or(0),
            of_jobs: waited.is_some(),
            ..history.unwrap_or_default()
        };
        match payer {
            Payer::Moved(job, _) => (job.app.clone(), resident),
            Payer::App(_) | Payer::Job(..) | Payer::Pool(_) => (app, resident),
        }
    }

    /// How a plain Job came here. It notes no backends, so any with Jobs stands for its first site.
    fn arrival(&self, job: &MovedJob) -> Resident {
        let mut places = self.sites.iter();
        let first = places.find(|place| {
            place.target.site == job.first && place.kinds.contains(krake_workload::jobs::JOB)
        });
        Resident {
            first: Some(first.map_or_else(|| job.first.clone(), |place| place.target.to_string())),
            failover: job.failover,
            ..Resident::default()
        }
    }

    /// How an application came here. `None` if the catalog does not assign it to this site.
    fn history(&self, uid: AppUid, app: &AppKey, object: &Value) -> Option<Resident> {
        let (catalog, own) = (&self.federation.catalog, self.federation.own);
        let all = catalog.assignments(app).ok()?;
        let (slot, ..) = all.iter().find(|(_, assigned, _)| {
            let copy = assigned.copy_at(own).filter(|_| assigned.uid == uid);
            copy.is_some_and(|copy| copy.role != CopyRole::Deleting)
        })?;
        // Only an application at several sites has records of its slots.
        let decision = match catalog.read(&records::slot_key(app, *slot)) {
            Some((record, _)) => record.decision,
            None => catalog
                .read(&records::placement_key(app).view::<views::Placement>())
                .and_then(|(one, _)| one.status.decision),
        };
        let trigger = decision.map(|one| one.trigger);
        let earlier = catalog.list(catalog.group_of(app), &runs_prefix(app));
        let created = Timestamp::deserialize(&object["metadata"]["creationTimestamp"]);
        let created = created.map_or(0, |created| created.as_millis() - CLOCKS_DIFFER_MS);
        let newest = (earlier.iter().rev())
            .filter_map(|(key, entry)| krake_node_catalog::catalog::parse::<Run>(key, entry))
            // Earlier applications of this name are older. The runs of its Jobs lie in between.
            .take_while(|run| run.from >= created)
            .find(|run| run.uid == uid && run.slot == *slot);
        Some(Resident {
            slot: *slot,
            first: newest.map(|run| run.first),
            failover: matches!(trigger, Some(Trigger::SiteLost | Trigger::SiteFailed)),
            ..Resident::default()
        })
    }
}
