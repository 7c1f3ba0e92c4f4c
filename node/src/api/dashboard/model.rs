//! What the dashboard shows of the federation, and the event that brings one stream up to date.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use itertools::Itertools as _;
use krake_doctor::answers::FederationStatus;
use krake_doctor::{Finding, of_status};
use krake_model::metric::Direction;
use serde_json::{Value, json};

use super::applications::Applications;
use super::findings::Examinations;
use super::scope::Scope;
use super::sites::Sites;
use crate::access::Caller;
use crate::api::{ApiState, status};
use crate::clock::now;
use crate::federation::Federation;

/// How long the model is used for further streams before it is updated.
const LASTS: Duration = Duration::from_millis(900);

pub(super) struct Model {
    /// Tells the versions of this model from those of other nodes, and from those before a restart.
    instance: u64,
    version: u64,
    updated_at: Option<Instant>,
    federation: Value,
    metrics: Value,
    of_status: Vec<Finding>,
    sites: Sites,
    applications: Applications,
    examinations: Examinations,
}

/// What a stream has sent.
pub(super) struct Cursor {
    /// The id of its last event.
    id: String,
    /// The parts of events that are replaced as a whole, by their names.
    parts: BTreeMap<&'static str, String>,
    of_applications: Vec<Finding>,
}

impl Cursor {
    /// The cursor of a client that has all events up to the one with this id.
    pub(super) fn after(id: &str) -> Self {
        Self {
            id: id.to_owned(),
            parts: BTreeMap::new(),
            of_applications: Vec::new(),
        }
    }

    /// The part of an event, unless the client has it.
    fn part(&mut self, name: &'static str, value: &Value) -> Option<String> {
        let part = format!("\"{name}\":{value}");
        (self.parts.insert(name, part.clone()).as_ref() != Some(&part)).then_some(part)
    }
}

/// The part of an event with these items, which are JSON. An empty list is left out.
fn list(name: &str, items: &[impl std::fmt::Display], is_needed: bool) -> Option<String> {
    (is_needed || !items.is_empty()).then(|| format!("\"{name}\":[{}]", items.iter().format(",")))
}

impl Model {
    pub(super) fn new() -> Self {
        Self {
            instance: rand::random(),
            version: 0,
            updated_at: None,
            federation: Value::Null,
            metrics: Value::Null,
            of_status: Vec::new(),
            sites: Sites::default(),
            applications: Applications::default(),
            examinations: Examinations::default(),
        }
    }

    fn update(&mut self, federation: &Federation) {
        self.version += 1;
        self.sites.update(federation, self.version);
        self.applications.update(&federation.catalog, self.version);
        let status = status::of(federation).ok();
        let status: Option<FederationStatus> =
            status.and_then(|one| serde_json::from_value(one.0).ok());
        self.of_status = status.iter().flat_map(of_status).collect();
        self.federation = json!({
            "name": federation.genesis.name,
            "servedBy": &*federation.site,
            "isolated": status.is_some_and(|status| status.isolated),
        });
        let definitions = federation.definitions();
        let metrics = definitions.iter().map(|(name, one)| {
            let lower = one.direction == Direction::LowerIsBetter;
            let metric =
                json!({"unit": one.unit, "min": one.min, "max": one.max, "lowerIsBetter": lower});
            (name.clone(), metric)
        });
        self.metrics = metrics.collect();
        self.updated_at = Some(Instant::now());
    }

    /// The rows that have changed after the version `seen`, or all rows.
    fn rows(&self, scope: &Scope, seen: Option<u64>) -> Vec<String> {
        let (mut sites, mut removed_sites) = (Vec::new(), Vec::new());
        for (name, row, exists) in self.sites.table.after(seen).filter(|_| scope.reads_sites) {
            match exists {
                true => sites.push(row),
                false => removed_sites.push(json!(name)),
            }
        }
        let (mut apps, mut removed_apps) = (Vec::new(), Vec::new());
        for (key, app, exists) in self.applications.table.after(seen) {
            if exists && app.is_in(scope, key) {
                apps.push(&app.json);
            } else if seen.is_some() && app.was_in(scope, key) {
                removed_apps.push(json!({"namespace": key.namespace, "name": key.name}));
            }
        }
        let trips = self.sites.round_trips.after(seen);
        let trips = trips.filter(|(_, _, exists)| *exists && scope.reads_sites);
        let trips = trips
            .map(|(site, times, _)| format!("{}:{times}", json!(site)))
            .join(",");
        let is_first = seen.is_none();
        let parts = [
            list("sites", &sites, is_first),
            list("removedSites", &removed_sites, false),
            list("applications", &apps, is_first),
            list("removedApplications", &removed_apps, false),
            (is_first || !trips.is_empty()).then(|| format!("\"roundTrips\":{{{trips}}}")),
        ];
        parts.into_iter().flatten().collect()
    }

    /// The findings in the order of `krakectl doctor`, without those of single applications.
    fn findings(&mut self, shared: &ApiState, scope: &Scope) -> Vec<Finding> {
        let mut findings = self.of_status.clone();
        if scope.reads_peers {
            findings.extend(self.examinations.of_peers(shared));
        }
        if scope.reads_sites {
            findings.extend_from_slice(&self.sites.findings);
        }
        if scope.reads_checks {
            findings.extend(self.examinations.of_checks(shared));
        }
        let drained = self.sites.drained.iter().filter(|_| scope.reads_sites);
        findings.extend(drained.filter_map(|site| self.applications.staying_at(scope, site)));
        findings
    }

    /// The next event of a stream. It replaces everything if the changes after the cursor are not
    /// known, or if the user's rights have changed.
    pub(super) fn event(
        &mut self,
        shared: &ApiState,
        caller: &Caller,
        cursor: &mut Cursor,
    ) -> String {
        if self.updated_at.is_none_or(|at| at.elapsed() >= LASTS) {
            self.update(&shared.parts.federation);
        }
        let sites = self.sites.table.after(None).map(|(name, ..)| name.as_str());
        let scope = Scope::of(&shared.parts.access, caller, &sites.collect::<Vec<_>>());
        let series = format!("{:x}-{:x}-", self.instance, scope.digest());
        let oldest = self
            .sites
            .table
            .known_after
            .max(self.applications.table.known_after);
        let seen = cursor
            .id
            .strip_prefix(&series)
            .and_then(|version| version.parse().ok());
        let seen = seen.filter(|seen| (oldest..=self.version).contains(seen));
        if seen.is_none() {
            cursor.parts.clear();
        }
        let mut parts = vec![format!(
            "\"reset\":{},\"now\":{}",
            seen.is_none(),
            json!(now())
        )];
        if cursor.parts.is_empty() || Some(self.applications.table.changed) > seen {
            cursor.of_applications = self.applications.findings(&scope);
            parts.extend(cursor.part("moves", &json!(self.applications.moves(&scope))));
        }
        let mut findings = self.findings(shared, &scope);
        findings.extend_from_slice(&cursor.of_applications);
        parts.extend(cursor.part("findings", &json!(findings)));
        parts.extend(cursor.part("user", &scope.user));
        parts.extend(cursor.part("federation", &self.federation));
        parts.extend(cursor.part("metrics", &self.metrics));
        parts.extend(self.rows(&scope, seen));
        cursor.id = format!("{series}{}", self.version);
        format!("id: {}\ndata: {{{}}}\n\n", cursor.id, parts.join(","))
    }
}
