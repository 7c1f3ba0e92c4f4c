//! The rows of sites, and the round trips between them. A site that is cut off keeps the values of
//! its last report.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use krake_doctor::{Finding, of_backends};
use krake_gossip::Seen;
use krake_model::member::Location;
use krake_model::report::SiteReport;
use krake_model::{GroupId, NodeId, Timestamp};
use krake_owner::world::World as _;
use serde::Deserialize as _;
use serde_json::{Map, Value, json};

use super::table::Table;
use crate::clock::now;
use crate::federation::Federation;
use crate::kinds::{is_cordoned, is_draining};
use crate::store::Overlay as _;

/// How often round trips are read. Their number grows with the square of the sites.
const ROUND_TRIPS_INTERVAL: Duration = Duration::from_secs(10);

#[derive(Default)]
pub(super) struct Sites {
    pub(super) table: Table<String, String>,
    pub(super) round_trips: Table<String, String>,
    pub(super) findings: Vec<Finding>,
    /// The Sites that are drained.
    pub(super) drained: Vec<Value>,
    /// When the newest report of each node arrived, by both clocks. Converting it once keeps the
    /// row of a silent site the same.
    arrivals: BTreeMap<NodeId, (Instant, Timestamp)>,
    round_trips_at: Option<Instant>,
}

fn metrics(values: &Value, report: &SiteReport) -> Map<String, Value> {
    let names = values.as_object().into_iter().flat_map(Map::keys);
    let metrics = names.chain(report.readings.keys()).map(|name| {
        let reading = report.readings.get(name);
        let source = match reading {
            Some(reading) => &reading.source,
            None if name == "load" => "backend",
            None if report.metrics.contains_key(name) => "configuration",
            None => "derived",
        };
        let measured_at = reading.and_then(|reading| reading.measured_at);
        let mut metric =
            json!({"value": values[name], "measuredAt": measured_at, "source": source});
        if let Some(reading) = reading.filter(|reading| !reading.problem.is_empty()) {
            metric["problem"] = reading.problem.as_str().into();
        }
        (name.clone(), metric)
    });
    metrics.collect()
}

fn row(site: &Value, report: Option<&SiteReport>, heard_at: Option<Timestamp>) -> Value {
    let (spec, status) = (&site["spec"], &site["status"]);
    let backends = report.iter().flat_map(|report| &report.backends);
    let backends = backends.map(|(name, one)| {
        json!({
            "name": name, "healthy": one.healthy, "message": one.message,
            "total": one.total, "free": one.free, "reserved": one.reserved,
        })
    });
    json!({
        "name": site["metadata"]["name"],
        "operator": spec["operator"].as_str().unwrap_or_default(),
        "labels": spec.get("labels").unwrap_or(&json!({})),
        "location": Location::deserialize(&spec["location"]).unwrap_or_default(),
        "state": status["state"],
        "cordoned": is_cordoned(site),
        "draining": is_draining(site),
        "heardAt": heard_at,
        "version": report.map(|report| &report.version),
        "metrics": report.map(|report| metrics(&status["metrics"], report)).unwrap_or_default(),
        "backends": backends.collect::<Vec<_>>(),
    })
}

impl Sites {
    fn arrival(&mut self, seen: &Seen) -> Timestamp {
        let known = self.arrivals.get(&seen.report.node);
        if let Some((_, time)) = known.filter(|(arrived, _)| *arrived == seen.arrived) {
            return *time;
        }
        let time = now().plus_millis(-(seen.age(Instant::now()).as_millis() as i64));
        self.arrivals.insert(seen.report.node, (seen.arrived, time));
        time
    }

    pub(super) fn update(&mut self, federation: &Federation, version: u64) {
        if federation
            .catalog
            .host
            .check_here(&[GroupId::META])
            .is_err()
        {
            return;
        }
        let view = federation.network.view().borrow().clone();
        let mut names = BTreeMap::new();
        self.findings.clear();
        self.drained.clear();
        for (_, mut site, _) in federation
            .catalog
            .read_all::<Value>(GroupId::META, "sites/")
        {
            if is_draining(&site) {
                self.drained.push(site.clone());
            }
            let node = site["spec"]["node"]
                .as_str()
                .and_then(|node| node.parse().ok());
            let (Some(node), Some(name)) = (node, site["metadata"]["name"].as_str()) else {
                continue;
            };
            let name = name.to_owned();
            federation.add("sites", &mut site);
            let seen = view.get(&node);
            let heard_at = seen.map(|seen| match federation.is_unheard(&node) {
                // Another node may have passed on the report long after it was made.
                true => self.arrival(seen).min(seen.report.observed_at),
                false => self.arrival(seen),
            });
            let row = row(&site, seen.map(|seen| &*seen.report), heard_at);
            self.table.put(name.clone(), row.to_string(), version);
            self.findings.extend(of_backends(&site));
            names.insert(node, name);
        }
        self.arrivals.retain(|node, _| names.contains_key(node));
        let exists = |site: &String, _: &String| names.values().any(|name| name == site);
        self.table.retain(version, exists);
        self.round_trips.retain(version, exists);
        if self
            .round_trips_at
            .is_none_or(|at| at.elapsed() >= ROUND_TRIPS_INTERVAL)
        {
            self.update_round_trips(federation, &names, version);
        }
    }

    fn update_round_trips(
        &mut self,
        federation: &Federation,
        names: &BTreeMap<NodeId, String>,
        version: u64,
    ) {
        self.round_trips_at = Some(Instant::now());
        let moment = federation.moment();
        let measured = &moment.geography().rtts_micros;
        for (node, name) in names {
            let times = names.iter().filter_map(|(other, name)| {
                let micros = measured.get(&(*node, *other))?;
                Some((name, (*micros as f64 / 100.0).round() / 10.0))
            });
            let times = json!(times.collect::<BTreeMap<_, _>>());
            self.round_trips
                .put(name.clone(), times.to_string(), version);
        }
    }
}
