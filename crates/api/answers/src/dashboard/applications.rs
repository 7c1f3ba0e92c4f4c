//! The rows of applications, and their moves.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use itertools::Itertools as _;
use krake_model::condition::ConditionType::{
    JobsFailing, Placed, Ready, StartedWithoutData, WishesMet,
};
use krake_model::condition::Reason;
use krake_model::decision::Target;
use krake_model::{AppKey, GroupId, Revision, Timestamp, Viewed as _};
use krake_workload::data::deletion::data_of;
use serde::Deserialize;
use serde_json::Value;

use super::event::{self, AppCopy, AppTransfer, Encoded, RecentMove};
use super::field;
use super::scope::Scope;
use super::table::Table;
use crate::decisions::DecisionSummary;
use crate::doctor::{Finding, Resident, of_staying, worst};
use crate::health::{Assessment, Health, HealthState};
use crate::transfers;

/// The most moves that a stream has.
const MOVES_MAX: usize = 100;
/// The most characters of a message. The application's page reads the whole one.
const MESSAGE_MAX: usize = 300;

/// An application, as a node has read it from its replica.
pub struct StoredApp {
    /// Its namespace and name.
    pub key: AppKey,
    /// Its shard.
    pub group: GroupId,
    /// The Application.
    pub object: Value,
    /// Its Placement.
    pub placement: Placement,
    /// The last change of either.
    pub modified: Revision,
    /// Its health.
    pub assessment: Assessment,
}

#[derive(PartialEq)]
pub(super) struct App {
    pub(super) row: Encoded<event::App>,
    pub(super) group: GroupId,
    resident: Resident,
    /// Also the sites where it was before. Their operators must learn that it has left.
    sites_ever: BTreeSet<String>,
    moves: Vec<RecentMove>,

    findings: Vec<Finding>,
}

#[derive(Default)]
pub(super) struct Applications {
    pub(super) table: Table<AppKey, App>,
    /// The shards and findings of the applications of plain Jobs. They have no rows.
    pub(super) of_jobs: Table<AppKey, (GroupId, Vec<Finding>)>,
}

/// A Placement without its scores, which are most of it.
#[derive(Default, Deserialize)]
#[serde(default)]
pub struct Placement {
    status: Decisions,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Decisions {
    decision: Option<Decision>,
    history: Vec<DecisionSummary>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Decision {
    decided_at: Timestamp,
    chosen: Option<Target>,
    previous: Option<Target>,
    reason: String,
}

fn shortened(text: &str) -> String {
    match text.char_indices().nth(MESSAGE_MAX) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text.to_owned(),
    }
}

fn moves(app: &AppKey, Decisions { decision, history }: Decisions) -> Vec<RecentMove> {
    let site = |target: Option<Target>| target.map(|target| target.site);
    let newest = decision.map(|one| {
        (
            site(one.previous),
            site(one.chosen),
            one.decided_at,
            one.reason,
        )
    });
    let site = |target: Option<String>| Some(target?.split('/').next()?.to_owned());
    let earlier = history.into_iter();
    let earlier = earlier.map(|one| {
        (
            site(one.previous),
            site(one.chosen),
            one.decided_at,
            one.reason,
        )
    });
    let all = newest
        .into_iter()
        .chain(earlier)
        .filter_map(|(from, to, at, reason)| {
            Some(RecentMove {
                namespace: app.namespace.clone(),
                name: app.name.clone(),
                from: from?,
                to: to?,
                at,
                reason: shortened(&reason),
            })
        });
    all.filter(|one| one.from != one.to).dedup().collect()
}

fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn row(app: &AppKey, object: &Value, version: Revision, health: Health) -> event::App {
    let (metadata, status) = (&object["metadata"], &object["status"]);
    let active = || items(&status["copies"]).filter(|copy| copy["role"] == "active");
    let count = match status["sites"].as_str() {
        Some(sites) => Some(format!("{sites} sites")),
        None => active().next().and_then(|copy| field(&copy["ready"])),
    };
    let count = count.filter(|_| !matches!(&*health.phase, "Unknown" | "Refused"));
    let wishes = WishesMet.of(object).filter(|one| one["status"] == "False");
    let ready = Ready.of(object).or_else(|| Placed.of(object));
    let unready = ready.filter(|ready| ready["status"] != "True");
    let loss = StartedWithoutData.of(object);
    let failing = JobsFailing.of(object);
    let phase = match status["phase"].as_str() {
        Some("Running" | "Moving") if health.state < HealthState::Degraded => &health.phase,
        Some("Running" | "Moving") if loss.is_some() => "StartedWithoutData",
        Some("Running") if failing.is_some() => "Degraded",
        Some("Running") if unready.is_some_and(|one| one["reason"] == Reason::RolledBack) => {
            "RolledBack"
        }
        phase => phase.unwrap_or("Pending"),
    };
    let copies = items(&status["copies"]).map(|copy| AppCopy {
        site: field(&copy["site"]),
        role: field(&copy["role"]),
        state: field(&copy["state"]),
        slot: field(&copy["slot"]),
    });
    let message = |condition: &Value| shortened(condition["message"].as_str().unwrap_or_default());
    event::App {
        namespace: app.namespace.clone(),
        name: app.name.clone(),
        labels: field(&metadata["labels"]),
        created_at: field(&metadata["creationTimestamp"]),
        phase: phase.to_owned(),
        health: Health {
            cause: health.cause.as_deref().map(shortened),
            ..health
        },
        loss: loss.map(message),
        sites: active().map(|copy| field(&copy["site"])).collect(),
        several: status["sites"].is_string(),
        ready: count,
        rollout: field(&status["rollout"]),
        wishes: wishes.map(message).unwrap_or_default(),
        message: unready.or(failing).map(message).unwrap_or_default(),
        unready_since: unready.and_then(|one| field(&one["lastTransitionTime"])),
        copies: copies.collect(),
        addresses: field(&status["addresses"]),
        pin: field(&object["spec"]["placement"]["pin"]["site"]),
        data: data_of(object),
        transfer: transfers::transfer_of(object).map(|one| AppTransfer {
            activity: shortened(&transfers::activity(&one)),
            numbers: transfers::numbers(&one),
            percent: (one.progress.done_bytes.saturating_mul(100)
                / one.progress.total_bytes.max(1))
            .min(100),
            from: one.from,
            to: one.to,
        }),
        move_trouble: transfers::failure(object)
            .or_else(|| transfers::too_slow(object))
            .map(shortened),
        standby: transfers::standby_of(object),
        standby_trouble: transfers::standby_trouble(object).map(shortened),
        data_from: field(&status["dataFrom"]),
        jobs: field(&status["jobs"]),
        version: version.number().to_string(),
    }
}

impl App {
    pub(super) fn is_in(&self, scope: &Scope, key: &AppKey) -> bool {
        scope.namespaces.has(&key.namespace)
            || self.resident.sites().any(|site| scope.sites.has(site))
    }

    pub(super) fn was_in(&self, scope: &Scope, key: &AppKey) -> bool {
        scope.namespaces.has(&key.namespace)
            || self.sites_ever.iter().any(|site| scope.sites.has(site))
    }
}

impl Applications {
    pub(super) fn put(&mut self, stored: StoredApp, version: u64) {
        let (app, object) = (stored.key, stored.object);
        if app.is_job() {
            return (self.of_jobs).put(app, (stored.group, stored.assessment.findings), version);
        }
        let resident = Resident::of(&object);
        let Assessment {
            health, findings, ..
        } = stored.assessment;
        let before = self
            .table
            .last(&app)
            .into_iter()
            .flat_map(|last| &last.sites_ever);
        let new = App {
            row: Encoded::new(&row(&app, &object, stored.modified, health)),
            group: stored.group,
            sites_ever: before.chain(resident.sites()).cloned().collect(),
            resident,
            moves: moves(&app, stored.placement.status),

            findings,
        };
        self.table.put(app, new, version);
    }

    fn visible(&self, scope: &Scope) -> impl Iterator<Item = (&AppKey, &App)> {
        let all = self.table.after(None).map(|(key, app, _)| (key, app));
        all.filter(|(key, app)| app.is_in(scope, key))
    }

    /// The newest moves, newest first. They are part of decisions, which a site's operator may not
    /// read.
    pub(super) fn moves(&self, scope: &Scope) -> Vec<RecentMove> {
        let apps = self
            .visible(scope)
            .filter(|(key, _)| scope.namespaces.has(&key.namespace));
        let moves = apps.flat_map(|(_, app)| &app.moves);
        moves
            .k_smallest_by_key(MOVES_MAX, |one| Reverse(one.at))
            .cloned()
            .collect()
    }

    pub(super) fn findings(&self, scope: &Scope) -> Vec<Finding> {
        let jobs = self.of_jobs.after(None);
        let jobs = jobs.filter(|(key, ..)| scope.namespaces.has(&key.namespace));
        let of_apps = self.visible(scope).flat_map(|(_, app)| &app.findings);
        worst(of_apps.chain(jobs.flat_map(|(_, (_, findings), _)| findings)))
    }

    pub(super) fn residents(&self, scope: &Scope) -> Vec<(&AppKey, &Resident)> {
        let all = self.visible(scope);
        all.map(|(key, app)| (key, &app.resident)).collect()
    }

    /// The finding for a drained Site at which applications stay.
    pub(super) fn staying_at(&self, scope: &Scope, site: &Value) -> Option<Finding> {
        let name = site.view().try_name()?;
        let there = self
            .visible(scope)
            .filter(|(_, app)| app.resident.runs_at(|site| site == name));
        of_staying(name, &Vec::from_iter(there.map(|(key, _)| key.clone())))
    }
}
