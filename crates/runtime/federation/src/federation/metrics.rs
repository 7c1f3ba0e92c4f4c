//! The federation's metrics as the catalog defines them, and what each site's values are worth.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use krake_gossip::{Seen, View};
use krake_model::metric::{MetricSpec, PlacementDefaultsSpec, built_in};
use krake_model::report::{Reading, SiteReport, of_backend};
use krake_model::{Genesis, NodeId, Viewed as _};
use krake_node_catalog::catalog::Catalog;
use krake_node_catalog::kinds::{DEFAULTS_NAME, METRICS, PLACEMENT_DEFAULTS};
use krake_node_catalog::records;
use krake_spec::definitions::{Definitions, Values};
use krake_spec::outlook::Outlook;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::moment::Scene;

/// The defaults for applications of a federation whose operators have not changed them.
pub fn founded_defaults(catalog: &Catalog, genesis: &Genesis) -> PlacementDefaultsSpec {
    match catalog.read(&records::founding_defaults()) {
        Some((defaults, _)) => defaults,
        None => PlacementDefaultsSpec::without_forecasts(genesis.weights.clone()),
    }
}

/// Reads the metrics from the catalog. The founding record has those that no object defines.
pub(super) fn definitions(catalog: &Catalog, genesis: &Genesis) -> Definitions {
    let mut specs = built_in(&genesis.metrics);
    let objects = catalog.read_all(&records::objects(METRICS, ""));
    for (_, object, _) in objects {
        let name = object.view().try_name();
        if let (Some(name), Some(spec)) = (name, spec_of::<MetricSpec>(&object)) {
            specs.insert(name.to_owned(), spec);
        }
    }
    let key = records::object(PLACEMENT_DEFAULTS, "", DEFAULTS_NAME);
    let object = catalog.read(&key);
    let defaults = object.and_then(|(object, _)| spec_of(&object));
    let defaults = defaults.unwrap_or_else(|| founded_defaults(catalog, genesis));
    Definitions::new(specs, defaults)
}

fn spec_of<T: DeserializeOwned>(object: &Value) -> Option<T> {
    serde_json::from_value(object.get("spec")?.clone()).ok()
}

/// The values of each site's newest report, judged once for each report and not for each decision.
#[derive(Debug, Default)]
pub struct Judged {
    /// What the last decisions were made with.
    pub(super) scene: Option<Arc<Scene>>,
    sites: BTreeMap<NodeId, JudgedReport>,
    /// The reports whose round-trip times are in `rtts`.
    met: BTreeMap<NodeId, (u64, u64)>,
    /// Round-trip times in microseconds. Each report has some of them, so they are collected.
    rtts: Arc<BTreeMap<(NodeId, NodeId), u64>>,
}

/// The values of one report.
#[derive(Debug)]
struct JudgedReport {
    freshness: (u64, u64),
    definitions: Arc<Definitions>,
    until: Option<Instant>,
    backends: BTreeMap<String, Arc<Measured>>,
}

/// The metrics of one backend.
#[derive(Debug, Default)]
pub(super) struct Measured {
    pub(super) values: Values,
    pub(super) readings: Arc<BTreeMap<String, Reading>>,
    pub(super) outlook: Arc<Outlook>,
}

/// Round-trip times that are kept: those between 150 sites. Others are estimated.
const RTTS_KEPT: usize = 150 * 149 / 2;

impl Judged {
    /// The round-trip times between nodes, by the lower id. Each is from the latest report of
    /// either.
    pub(super) fn rtts(&mut self, view: &View) -> Arc<BTreeMap<(NodeId, NodeId), u64>> {
        let is_new =
            |node: &NodeId, seen: &Seen| self.met.get(node) != Some(&seen.report.freshness());
        let new: Vec<(&NodeId, &Seen)> = view
            .iter()
            .filter(|(node, seen)| is_new(node, seen))
            .collect();
        if new.is_empty() {
            return Arc::clone(&self.rtts);
        }
        let rtts = Arc::make_mut(&mut self.rtts);
        for (node, seen) in new {
            self.met.insert(*node, seen.report.freshness());
            for (other, micros) in &seen.report.rtts_micros {
                let pair = (*node.min(other), *node.max(other));
                if rtts.len() < RTTS_KEPT || rtts.contains_key(&pair) {
                    rtts.insert(pair, *micros);
                }
            }
        }
        if self.met.len() > view.len() {
            self.met.retain(|node, _| view.contains_key(node));
            rtts.retain(|(a, b), _| view.contains_key(a) && view.contains_key(b));
        }
        Arc::clone(&self.rtts)
    }

    /// The metrics of a backend, from the newest report of its site.
    pub(super) fn of(
        &mut self,
        node: NodeId,
        seen: &Seen,
        backend: &str,
        definitions: &Arc<Definitions>,
        at: Instant,
    ) -> Arc<Measured> {
        let report = &seen.report;
        let is_current = |judged: &JudgedReport| {
            judged.freshness == report.freshness()
                && Arc::ptr_eq(&judged.definitions, definitions)
                && judged.until.is_none_or(|until| at < until)
        };
        let new = || JudgedReport {
            freshness: report.freshness(),
            definitions: Arc::clone(definitions),
            until: None,
            backends: BTreeMap::new(),
        };
        let judged = self.sites.entry(node).or_insert_with(new);
        if !is_current(judged) {
            *judged = new();
        }
        if let Some(known) = judged.backends.get(backend) {
            return Arc::clone(known);
        }
        let measured = Arc::new(measure(report, backend, definitions, seen.age(at)));
        let until = measured.values.lasts.map(|lasts| at + lasts);
        judged.until = judged.until.into_iter().chain(until).min();
        let backends = &mut judged.backends;
        backends.insert(backend.to_owned(), Arc::clone(&measured));
        measured
    }
}

/// Judges the values that a report has for a backend. The site's clock tells how old each value was
/// when it was reported, so the clocks of two sites are never compared.
fn measure(
    report: &SiteReport,
    backend: &str,
    definitions: &Definitions,
    since: Duration,
) -> Measured {
    let mut readings = of_backend(&report.readings, backend);
    // A value of the backend's own, written in the configuration, hides the site's source.
    let is_own = |metric: &str| report.metrics.contains_key(&format!("{backend}/{metric}"));
    let has_own = |metric: &str| report.readings.contains_key(&format!("{backend}/{metric}"));
    readings.retain(|metric, _| !is_own(metric) || has_own(metric));
    let age = |metric: &str| {
        let measured_at = readings.get(metric)?.measured_at?;
        Some(since + Duration::from_millis(report.observed_at.millis_since(measured_at)))
    };
    let values = definitions.judge(of_backend(&report.metrics, backend), age);
    let mut forecasts = of_backend(&report.forecasts, backend);
    let has_own = |metric: &str| {
        report
            .forecasts
            .contains_key(&format!("{backend}/{metric}"))
    };
    forecasts.retain(|metric, _| !is_own(metric) || has_own(metric));
    Measured {
        outlook: Arc::new(Outlook::new(forecasts, &values.current, definitions)),
        values,
        readings: Arc::new(readings),
    }
}

#[cfg(test)]
mod tests {
    use krake_model::Timestamp;
    use krake_model::report::PUSHED;

    use super::*;
    use crate::testing::{NOON, node};

    fn report(metrics: &[(&str, f64)], measured: &[(&str, i64)]) -> SiteReport {
        let reading = |(name, seconds): &(&str, i64)| {
            let reading = Reading {
                measured_at: Some(Timestamp::from_millis(NOON.as_millis() - seconds * 1000)),
                source: PUSHED.to_owned(),
                problem: String::new(),
            };
            ((*name).to_owned(), reading)
        };
        let metrics = metrics
            .iter()
            .map(|(name, value)| ((*name).to_owned(), *value));
        SiteReport {
            node: node(2),
            boot: 1,
            sequence: 1,
            observed_at: NOON,
            metrics: metrics.collect(),
            backends: BTreeMap::new(),
            rooms: BTreeMap::new(),
            prices: BTreeMap::new(),
            readings: measured.iter().map(reading).collect(),
            silences: BTreeMap::new(),
            forecasts: BTreeMap::new(),
            rtts_micros: BTreeMap::new(),
            unreachable: BTreeMap::new(),
            version: String::new(),
            read_only: false,
        }
    }

    fn aging() -> Definitions {
        let mut specs = built_in(&krake_model::metric::default_definitions());
        if let Some(carbon) = specs.get_mut("carbon") {
            carbon.max_age = Some("1m".to_owned());
        }
        Definitions::new(specs, PlacementDefaultsSpec::default())
    }

    #[test]
    fn a_backend_has_the_values_of_its_site_unless_it_has_its_own() {
        let metrics = [("carbon", 20.0), ("price", 0.1), ("arm/carbon", 5.0)];
        let report = report(&metrics, &[("carbon", 90)]);
        let of = |backend| measure(&report, backend, &aging(), Duration::ZERO);
        let (site, arm) = (of("default"), of("arm"));
        assert!(site.values.old.contains_key("carbon") && site.readings.contains_key("carbon"));
        assert_eq!(arm.values.current["carbon"], 5.0);
        assert!(arm.readings.is_empty(), "its own value does not age");
    }

    #[test]
    fn a_value_ages_from_its_measurement_by_the_clock_of_the_site() {
        let report = report(&[("carbon", 20.0)], &[("carbon", 50)]);
        let lasts = |since| {
            let values = measure(&report, "default", &aging(), Duration::from_secs(since)).values;
            (values.current.contains_key("carbon"), values.lasts)
        };
        assert_eq!(lasts(0), (true, Some(Duration::from_secs(10))));
        assert_eq!(lasts(11), (false, None));
    }
}
