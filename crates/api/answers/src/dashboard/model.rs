//! The state that all streams of a node share, and the event that brings one stream up to date.

use std::collections::BTreeMap;

use itertools::Itertools as _;
use krake_model::metric::{Direction, MetricDefinition};
use krake_model::{AppKey, GroupId, Timestamp};

use super::applications::{Applications, StoredApp};
use super::event::{Encoded, Federation, JobCounts, Metric, RecentMove, Update, User};
use super::jobs::{self, StoredJob};
use super::scope::Scope;
use super::sites::{SeenSite, Sites};
use crate::doctor::{Finding, diagnose};
use crate::status::FederationStatus;

/// What the dashboard shows of the federation.
#[derive(Default)]
pub struct Model {
    instance: u64,
    version: u64,
    federation: Federation,
    metrics: BTreeMap<String, Metric>,
    status: Option<FederationStatus>,
    sites: Sites,
    applications: Applications,
    jobs: Vec<JobCounts>,
}

/// The findings for which a node has to ask others. Each list is empty unless the user may see it.
#[derive(Default)]
pub struct Examined {
    /// About the members of the groups.
    pub peers: Vec<Finding>,
    /// Of the checks.
    pub checks: Vec<Finding>,
}

/// What a stream has sent.
pub struct Cursor {
    /// The id of its last event.
    id: String,
    sent: Sent,
    of_applications: Vec<Finding>,
}

/// The parts of events that are replaced as a whole.
#[derive(Default)]
struct Sent {
    moves: Option<Vec<RecentMove>>,
    findings: Option<Vec<Finding>>,
    jobs: Option<Vec<JobCounts>>,
    user: Option<User>,
    federation: Option<Federation>,
    metrics: Option<BTreeMap<String, Metric>>,
}

impl Cursor {
    /// The cursor of a client that has all events up to the one with this id.
    pub fn after(id: &str) -> Self {
        Self {
            id: id.to_owned(),
            sent: Sent::default(),
            of_applications: Vec::new(),
        }
    }
}

/// The part of an event, unless the client has it.
fn unless_sent<T: Clone + PartialEq>(sent: &mut Option<T>, part: &T) -> Option<T> {
    (sent.as_ref() != Some(part)).then(|| sent.insert(part.clone()).clone())
}

impl Model {
    /// `instance` is a random number. It tells the versions of this model from those of other
    /// nodes, and from those before a restart.
    pub fn new(instance: u64) -> Self {
        Self {
            instance,
            ..Self::default()
        }
    }

    /// Begins the next version. The changes until the next call belong to it.
    pub fn next_version(&mut self) {
        self.version += 1;
    }

    /// Sets the federation's name, the node's own site, its status if it has one, and the start and
    /// the end of a played day.
    pub fn set_federation(
        &mut self,
        name: &str,
        site: &str,
        status: Option<FederationStatus>,
        played_day: Option<[Timestamp; 2]>,
    ) {
        let groups = || status.iter().flat_map(|status| &status.groups);
        let voters = groups().flat_map(|group| group.voters.clone());
        let leaders = groups().filter_map(|group| group.leader.clone());
        self.federation = Federation {
            name: name.to_owned(),
            served_by: site.to_owned(),
            isolated: status.as_ref().is_some_and(|status| status.isolated),
            groups: groups().count(),
            votes: voters.counts().into_iter().collect(),
            leads: leaders.counts().into_iter().collect(),
            played_day: played_day.into_iter().flatten().collect(),
        };
        self.status = status;
    }

    /// Replaces the definitions of all metrics.
    pub fn set_metrics(&mut self, definitions: &BTreeMap<String, MetricDefinition>) {
        let metrics = definitions.iter().map(|(name, one)| {
            let metric = Metric {
                unit: one.unit.clone(),
                min: one.min,
                max: one.max,
                lower_is_better: one.direction == Direction::LowerIsBetter,
            };
            (name.clone(), metric)
        });
        self.metrics = metrics.collect();
    }

    /// Replaces all sites.
    pub fn set_sites(&mut self, sites: Vec<SeenSite>) {
        self.sites.replace(sites, self.version);
    }

    /// Sets the milliseconds from one site to the others.
    pub fn set_round_trips(&mut self, site: String, millis: &BTreeMap<String, f64>) {
        (self.sites.round_trips).put(site, Encoded::new(millis), self.version);
    }

    /// Adds or replaces an application.
    pub fn put_application(&mut self, app: StoredApp) {
        self.applications.put(app, self.version);
    }

    /// Removes the applications that no longer exist in their shards.
    pub fn retain_applications(&mut self, exists: impl Fn(GroupId, &AppKey) -> bool) {
        (self.applications.table).retain(self.version, |key, app| exists(app.group, key));
        (self.applications.of_jobs).retain(self.version, |key, (group, _)| exists(*group, key));
    }

    /// Replaces all plain Jobs.
    pub fn set_jobs<'a>(&mut self, all: impl Iterator<Item = &'a StoredJob>) {
        self.jobs = jobs::count(all);
    }

    /// The names of all sites.
    pub fn site_names(&self) -> Vec<&str> {
        let sites = self.sites.table.after(None);
        sites.map(|(name, ..)| name.as_str()).collect()
    }

    /// An event with only the rows that have changed after the version `seen`, or with all rows.
    fn rows(&self, scope: &Scope, seen: Option<u64>, now: Timestamp) -> Update<'_> {
        let (mut sites, mut removed_sites) = (Vec::new(), Vec::new());
        for (name, row, exists) in self.sites.table.after(seen).filter(|_| scope.reads_sites) {
            match exists {
                true => sites.push(row),
                false => removed_sites.push(name),
            }
        }
        let (mut apps, mut removed_applications) = (Vec::new(), Vec::new());
        for (key, app, exists) in self.applications.table.after(seen) {
            if exists && app.is_in(scope, key) {
                apps.push(&app.row);
            } else if seen.is_some() && app.was_in(scope, key) {
                removed_applications.push(key);
            }
        }
        let trips = self.sites.round_trips.after(seen);
        let trips = trips.filter(|(_, _, exists)| *exists && scope.reads_sites);
        let trips = BTreeMap::from_iter(trips.map(|(site, times, _)| (site, times)));
        let reset = seen.is_none();
        Update {
            reset,
            now,
            sites: (reset || !sites.is_empty()).then_some(sites),
            removed_sites,
            applications: (reset || !apps.is_empty()).then_some(apps),
            removed_applications,
            round_trips: (reset || !trips.is_empty()).then_some(trips),
            ..Update::default()
        }
    }

    /// The findings of `krakectl doctor`.
    fn findings(&self, scope: &Scope, examined: Examined, of_apps: &[Finding]) -> Vec<Finding> {
        let mut findings = examined.peers;
        if scope.reads_sites {
            findings.extend_from_slice(&self.sites.findings);
        }
        findings.extend(examined.checks);
        let drained = self.sites.drained.iter().filter(|_| scope.reads_sites);
        findings.extend(drained.filter_map(|site| self.applications.staying_at(scope, site)));
        findings.extend_from_slice(of_apps);
        let Some(status) = &self.status else {
            return findings;
        };
        // A healthy federation needs no look at each application.
        match diagnose(status, findings.clone(), &[]) {
            found if found.iter().all(|one| one.sites.is_empty()) => found,
            _ => diagnose(status, findings, &self.applications.residents(scope)),
        }
    }

    /// The next server-sent event of a stream. It replaces everything if the changes after the
    /// cursor are not known, or if the user's rights have changed.
    pub fn event(
        &self,
        scope: &Scope,
        examined: Examined,
        cursor: &mut Cursor,
        now: Timestamp,
    ) -> String {
        let series = format!("{:x}-{:x}-", self.instance, scope.digest());
        let oldest = (self.sites.table.known_after).max(self.applications.table.known_after);
        let seen = cursor.id.strip_prefix(&series);
        let seen = seen.and_then(|version| version.parse().ok());
        let seen = seen.filter(|seen| (oldest..=self.version).contains(seen));
        let sent = &mut cursor.sent;
        if seen.is_none() {
            *sent = Sent::default();
        }
        let mut update = self.rows(scope, seen, now);
        let changed = (self.applications.table.changed).max(self.applications.of_jobs.changed);
        if sent.moves.is_none() || Some(changed) > seen {
            cursor.of_applications = self.applications.findings(scope);
            update.moves = unless_sent(&mut sent.moves, &self.applications.moves(scope));
        }
        let findings = self.findings(scope, examined, &cursor.of_applications);
        update.findings = unless_sent(&mut sent.findings, &findings);
        update.jobs = unless_sent(&mut sent.jobs, &jobs::visible(&self.jobs, scope));
        update.user = unless_sent(&mut sent.user, &scope.user);
        update.federation = unless_sent(&mut sent.federation, &self.federation);
        update.metrics = unless_sent(&mut sent.metrics, &self.metrics);
        cursor.id = format!("{series}{}", self.version);
        let data = serde_json::to_string(&update).unwrap_or_default();
        format!("id: {}\ndata: {data}\n\n", cursor.id)
    }
}
