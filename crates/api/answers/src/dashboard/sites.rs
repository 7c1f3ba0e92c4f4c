//! The rows of sites, and the round trips between them. A site that is cut off keeps the values of
//! its last report.

use std::collections::BTreeMap;

use krake_model::Timestamp;
use krake_model::report::SiteReport;
use serde_json::{Map, Value};

use super::event::{Backend, Encoded, Reading, RoundTrips, SeenGateway, Site};
use super::field;
use super::table::Table;
use crate::doctor::{Finding, of_backends};

/// A site, as a node sees it.
pub struct SeenSite<'a> {
    /// Its name.
    pub name: String,
    /// The Site, with its live status.
    pub object: Value,
    /// Whether it takes no new applications.
    pub cordoned: bool,
    /// Whether its applications are moving away.
    pub draining: bool,
    /// Its newest report.
    pub report: Option<&'a SiteReport>,
    /// When that report arrived.
    pub heard_at: Option<Timestamp>,
    /// Its gateways, by backend.
    pub gateways: BTreeMap<String, SeenGateway>,
}

#[derive(Default)]
pub(super) struct Sites {
    pub(super) table: Table<String, Encoded<Site>>,
    pub(super) round_trips: Table<String, Encoded<RoundTrips>>,
    pub(super) findings: Vec<Finding>,
    /// The Sites that are drained.
    pub(super) drained: Vec<Value>,
}

fn metrics(values: &Value, report: &SiteReport) -> BTreeMap<String, Reading> {
    let names = values.as_object().into_iter().flat_map(Map::keys);
    let metrics = names.chain(report.readings.keys()).map(|name| {
        let reading = report.readings.get(name);
        let source = match reading {
            Some(reading) => &reading.source,
            None if name == "load" => "backend",
            None if report.metrics.contains_key(name) => "configuration",
            None => "derived",
        };
        let problem = reading.map(|reading| reading.problem.clone());
        let metric = Reading {
            value: field(&values[name]),
            measured_at: reading.and_then(|reading| reading.measured_at),
            source: source.to_owned(),
            problem: problem.filter(|problem| !problem.is_empty()),
            forecast: report.forecasts.get(name).cloned(),
        };
        (name.clone(), metric)
    });
    metrics.collect()
}

fn row(site: &SeenSite) -> Site {
    let (spec, status) = (&site.object["spec"], &site.object["status"]);
    let backends = site.report.iter().flat_map(|report| &report.backends);
    let backends = backends.map(|(name, one)| Backend {
        name: name.clone(),
        platform: field(&spec["backends"][name]["platform"]),
        gateway: site.gateways.get(name).cloned(),
        healthy: one.healthy,
        message: one.message.clone(),
        total: one.total,
        free: one.free,
        reserved: one.reserved,
    });
    let metrics = site
        .report
        .map(|report| metrics(&status["metrics"], report));
    Site {
        name: site.name.clone(),
        operator: field(&spec["operator"]),
        labels: field(&spec["labels"]),
        location: field(&spec["location"]),
        state: field(&status["state"]),
        cordoned: site.cordoned,
        draining: site.draining,
        heard_at: site.heard_at,
        version: site.report.map(|report| report.version.clone()),
        metrics: metrics.unwrap_or_default(),
        backends: backends.collect(),
    }
}

impl Sites {
    pub(super) fn replace(&mut self, sites: Vec<SeenSite>, version: u64) {
        let exists = |name: &String| sites.iter().any(|site| site.name == *name);
        self.table.retain(version, |name, _| exists(name));
        self.round_trips.retain(version, |name, _| exists(name));
        self.findings.clear();
        self.drained.clear();
        for site in sites {
            let row = Encoded::new(&row(&site));
            self.table.put(site.name, row, version);
            self.findings.extend(of_backends(&site.object));
            self.drained.extend(site.draining.then_some(site.object));
        }
    }
}
