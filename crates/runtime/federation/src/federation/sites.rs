//! Reads Site objects, and joins them with reports to the states that placement compares.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use krake_gossip::{Seen, View};
use krake_model::NodeId;
use krake_model::decision::Target;
use krake_model::legacy::{self, Marker};
use krake_model::real_names::RealNames;
use krake_node_catalog::catalog::Catalog;
use krake_node_catalog::kinds::views;
use krake_node_catalog::level;
use krake_node_catalog::records::{self, GatewayRecord};
use krake_placement::decide::SiteState;
use krake_spec::place::Position;
use krake_spec::site::{position_of, stated_labels, with_derived};
use serde_json::Value;

use super::metrics::Measured;
use super::traffic;

/// The parts of a committed site that decisions use.
#[derive(Debug)]
pub struct CommittedSite {
    pub(super) name: String,
    pub(super) node: NodeId,
    labels: BTreeMap<String, String>,
    /// Whether it has derived labels. An owner of the last release lacks them, and would move
    /// applications back.
    derives_labels: bool,
    pub(super) cordoned: bool,
    pub(super) draining: bool,
    pub(super) leaving: bool,
    /// API kinds that each backend serves. Shared, because every decision reads them.
    kinds: BTreeMap<String, Arc<BTreeSet<String>>>,
    /// The namespaces that have their real name at each backend.
    pub(super) real_names: BTreeMap<String, Arc<RealNames>>,
    /// The labels that backends have of their own.
    backend_labels: BTreeMap<String, BTreeMap<String, String>>,
    /// How long each backend may be silent, where the operator has set a time.
    pub(super) lost_after: BTreeMap<String, Duration>,
    /// The namespaces that may call the site home. `None` if all may.
    home_for: Option<Arc<BTreeSet<String>>>,
    /// Where the site is, or else its country.
    pub(super) position: Option<Position>,
    /// The gateways of its backends.
    pub(super) gateways: BTreeMap<String, GatewayRecord>,
}

impl CommittedSite {
    pub(super) fn labels_of(&self, backend: &str) -> BTreeMap<String, String> {
        let mut labels = self.labels.clone();
        labels.extend(
            self.backend_labels
                .get(backend)
                .cloned()
                .unwrap_or_default(),
        );
        match self.derives_labels {
            true => with_derived(labels),
            false => labels,
        }
    }

    /// Adds what the catalog has outside the Site object.
    pub(super) fn completed(self, catalog: &Catalog) -> Self {
        let gateways = self.kinds.keys().filter_map(|backend| {
            let (record, _) = catalog.read(&records::gateway_key(&self.node, backend))?;
            Some((backend.clone(), record))
        });
        Self {
            gateways: gateways.collect(),
            derives_labels: level::is_newest(catalog),
            ..self
        }
    }
}

pub(super) fn committed_site(object: &Value) -> Option<CommittedSite> {
    let views::Site { metadata, spec } = views::of(object);
    // All backends of a site have the same namespaces.
    let home_for = spec
        .backends
        .values()
        .next()
        .and_then(|one| one.home_for.clone());
    Some(CommittedSite {
        kinds: of_each(&spec, |one| Some(Arc::new(one.kinds.clone()))),
        real_names: of_each(&spec, |one| one.real_names.clone().map(Arc::new)),
        backend_labels: of_each(&spec, |one| Some(one.labels.clone())),
        lost_after: of_each(&spec, |one| humantime::parse_duration(&one.lost_after).ok()),
        home_for: home_for.map(Arc::new),
        position: position_of(object),
        gateways: BTreeMap::new(),
        node: spec.node?,
        labels: stated_labels(object),
        derives_labels: false,
        cordoned: spec.is_cordoned(),
        draining: spec.draining,
        leaving: metadata.is_deleted(),
        name: metadata.name,
    })
}

/// A value for each backend that has one.
fn of_each<T>(
    spec: &views::SiteSpec,
    value: impl Fn(&views::Backend) -> Option<T>,
) -> BTreeMap<String, T> {
    let all = spec.backends.iter();
    all.filter_map(|(name, one)| Some((name.clone(), value(one)?)))
        .collect()
}

pub(super) fn site_states(
    site: &CommittedSite,
    view: &View,
    at: Instant,
    measured: &mut dyn FnMut(&Seen, &str) -> Arc<Measured>,
) -> Vec<SiteState> {
    let state = |backend: &str| SiteState {
        labels: site.labels_of(backend).into(),
        gateway: traffic::ability(site.gateways.get(backend)),
        no_transfers: traffic::no_transfers(site.gateways.get(backend)),
        real_names: site.real_names.get(backend).cloned().unwrap_or_default(),
        cordoned: site.cordoned,
        leaving: site.leaving,
        draining: site.draining,
        sheds: false,
        home_for: site.home_for.clone(),
        ..SiteState::unreported(Target {
            node: site.node,
            site: site.name.clone(),
            backend: backend.to_owned(),
        })
    };
    let Some(seen) = view.get(&site.node) else {
        // Without a report, the committed record names the backends. They may still run
        // applications.
        let told = site.kinds.iter().map(|(name, kinds)| SiteState {
            kinds: Arc::clone(kinds),
            ..state(name)
        });
        let told: Vec<SiteState> = told.collect();
        return if told.is_empty() {
            vec![state("default")]
        } else {
            told
        };
    };
    if seen.report.backends.is_empty() {
        return vec![SiteState {
            unhealthy: Some("it has no backend".to_owned()),
            runs_nothing: true,
            read_only: seen.report.read_only,
            report_age: Some(seen.age(at)),
            ..state("default")
        }];
    }
    let backends = &seen.report.backends;
    let cpus = backends.values().map(|backend| backend.total.cpu_millis);
    let site_cpu_millis = cpus.fold(0, u64::saturating_add);
    backends
        .iter()
        .map(|(name, backend)| {
            // The node has just started, so the state of the cluster is unknown.
            let is_asked =
                backend.healthy || legacy::read(&backend.message) != Some(Marker::NotAsked);
            let is_unhealthy = is_asked && !backend.healthy;
            let measured = measured(seen, name);
            SiteState {
                metrics: measured.values.current.clone().into(),
                old_metrics: measured.values.old.clone(),
                readings: Arc::clone(&measured.readings),
                outlook: Arc::clone(&measured.outlook),
                site_cpu_millis,
                total: backend.total,
                free: backend.free,
                room: seen.report.rooms.get(name).cloned(),
                prices: seen.report.prices.get(name).cloned().unwrap_or_default(),
                kinds: site.kinds.get(name).cloned().unwrap_or_default(),
                unhealthy: is_unhealthy.then(|| backend.message.clone()),
                read_only: seen.report.read_only,
                report_age: is_asked.then(|| seen.age(at)),
                ..state(name)
            }
        })
        .collect()
}

#[cfg(test)]
pub(super) mod tests {
    use krake_model::SignedReport;
    use krake_model::report::{BackendReport, SiteReport};
    use serde_json::json;

    use super::*;
    use crate::membership::objects;
    use crate::testing::{NOON, genesis, member, node};

    fn states(site: &CommittedSite, view: &View) -> Vec<SiteState> {
        site_states(site, view, Instant::now(), &mut |_, _| Arc::default())
    }

    pub(in crate::federation) fn committed(change: impl FnOnce(&mut Value)) -> CommittedSite {
        let (mut site, _) = objects(&member());
        change(&mut site);
        committed_site(&site).unwrap()
    }

    #[test]
    fn a_backend_has_the_labels_of_its_site_unless_it_has_its_own() {
        let site = committed(|site| {
            let labels = json!({"arch": "arm64", "country": "SE"});
            site["spec"]["backends"] = json!({"default": {}, "arm": {"labels": labels}});
        });
        let label = |backend: &str, name: &str| {
            let states = states(&site, &View::default());
            let mut states = states.into_iter();
            let state = states
                .find(|state| state.target.backend == backend)
                .unwrap();
            state.labels.get(name).cloned()
        };
        assert_eq!(label("default", "country").as_deref(), Some("NO"));
        assert_eq!(label("default", "arch"), None);
        assert_eq!(label("arm", "country").as_deref(), Some("SE"));
        assert_eq!(label("arm", "arch").as_deref(), Some("arm64"));
    }

    #[test]
    fn eu_follows_the_country_of_each_backend_from_the_newest_level_on() {
        let mut site = committed(|site| {
            site["spec"]["backends"] = json!({"default": {}, "far": {"labels": {"country": "SE"}}});
        });
        assert!(!site.labels_of("far").contains_key("eu"));
        site.derives_labels = true;
        assert_eq!(site.labels_of("default")["eu"], "false");
        assert_eq!(site.labels_of("far")["eu"], "true");
    }

    #[test]
    fn the_location_of_a_site_is_a_label_unless_its_operator_sets_another() {
        let site = committed(|_| {});
        let expected = [
            ("country", "NO"),
            ("grid-zone", "NO1"),
            ("location", "NO"),
            ("operator", "uio"),
            ("place", "Oslo"),
            ("site", "oslo"),
            ("tier", "gold"),
        ];
        let expected = expected.map(|(label, value)| (label.to_owned(), value.to_owned()));
        assert_eq!(site.labels, BTreeMap::from(expected));
        let site = committed(|site| site["spec"]["labels"]["location"] = "north".into());
        assert_eq!(site.labels["location"], "north");
        assert_eq!(site.labels["country"], "NO");
    }

    #[test]
    fn an_operator_gives_a_cluster_more_time_in_the_record_of_the_site() {
        let site = committed(|site| {
            site["spec"]["backends"] = json!({
                "default": {"kinds": [], "lostAfter": "10m"},
                "edge": {"kinds": []},
                "newer": {"kinds": [], "lostAfter": {"minutes": 10}},
            });
        });
        let expected = ("default".to_owned(), Duration::from_secs(600));
        assert_eq!(site.lost_after, BTreeMap::from([expected]));
        assert_eq!(site.kinds.len(), 3);
    }

    #[test]
    fn a_cluster_that_has_not_been_asked_yet_is_unknown() {
        let state = |healthy: bool, message: &str| {
            let backend = BackendReport {
                healthy,
                message: message.to_owned(),
                ..BackendReport::default()
            };
            let report = SiteReport {
                node: node(2),
                boot: 2,
                sequence: 1,
                observed_at: NOON,
                metrics: BTreeMap::new(),
                backends: BTreeMap::from([("default".to_owned(), backend)]),
                rooms: BTreeMap::new(),
                prices: BTreeMap::new(),
                readings: BTreeMap::new(),
                silences: BTreeMap::new(),
                forecasts: BTreeMap::new(),
                rtts_micros: BTreeMap::new(),
                unreachable: BTreeMap::new(),
                version: String::new(),
                read_only: false,
            };
            let id = genesis().federation_id().unwrap();
            let seen = Seen {
                signed: Arc::new(SignedReport::sign(&report, &id, |_| [0; 64]).unwrap()),
                report: Arc::new(report),
                arrived: Instant::now(),
            };
            let view = View::from([(node(2), seen)]);
            let mut states = states(&committed(|_| {}), &view);
            let state = states.remove(0);
            (state.is_silent(), state.report_age.is_some())
        };
        assert_eq!(state(true, ""), (false, true));
        assert_eq!(state(false, "connection refused"), (true, true));
        assert_eq!(state(false, "it has not been asked yet"), (false, false));
    }

    #[test]
    fn all_namespaces_may_call_a_site_home_unless_its_operator_names_some() {
        let home_for = |backend: Value| {
            let site = committed(|site| site["spec"]["backends"] = json!({"default": backend}));
            let states = states(&site, &View::default());
            states[0].home_for.as_deref().cloned()
        };
        assert_eq!(home_for(json!({"kinds": []})), None);
        let some = home_for(json!({"kinds": [], "homeFor": ["team-a"]}));
        assert_eq!(some, Some(BTreeSet::from(["team-a".to_owned()])));
        let none = home_for(json!({"kinds": [], "homeFor": []}));
        assert_eq!(none, Some(BTreeSet::new()));
    }

    #[test]
    fn a_site_that_is_drained_takes_nothing_and_does_not_leave() {
        let site = committed(|site| site["spec"]["draining"] = true.into());
        assert!(!site.leaving);
        let states = states(&site, &View::default());
        assert!(states[0].cordoned && states[0].draining && !states[0].leaving);
    }
}
