//! `spec.placement.near`: where the users of an application are. For such an application, the
//! metric `latency` of a site is the round-trip time from these places.
//!
//! Between sites the time is measured. From any other place it is estimated: over the distance to
//! the nearest site, and from there as measured.

use std::collections::BTreeMap;
use std::sync::Arc;

use krake_model::NodeId;
use krake_model::report::Reading;
use krake_spec::place::{Place, Position};

use crate::decide::SiteState;
use crate::wishes::OtherSlots;
use krake_spec::definitions::Definitions;

/// The metric that these places change.
const LATENCY: &str = "latency";

/// Where the sites are, and the round-trip times between them.
#[derive(Debug, Clone, Default)]
pub struct Geography {
    /// The position of each node's site, if it is known.
    pub positions: BTreeMap<NodeId, Position>,
    /// Measured round-trip times in microseconds. The lower id comes first.
    pub rtts_micros: Arc<BTreeMap<(NodeId, NodeId), u64>>,
}

/// A round-trip time, and how it is known.
#[derive(Debug, Clone, Copy, PartialEq)]
struct Latency {
    millis: f64,
    is_measured: bool,
}

impl Geography {
    fn measured(&self, a: NodeId, b: NodeId) -> Option<f64> {
        if a == b {
            return Some(0.0);
        }
        let micros = self.rtts_micros.get(&(a.min(b), a.max(b)))?;
        Some(*micros as f64 / 1000.0)
    }

    /// The time between two nodes, estimated if it has not been measured.
    fn between(&self, a: NodeId, b: NodeId) -> Option<Latency> {
        if let Some(millis) = self.measured(a, b) {
            return Some(Latency {
                millis,
                is_measured: true,
            });
        }
        let (a, b) = (self.positions.get(&a)?, self.positions.get(&b)?);
        Some(estimated(*a, *b))
    }

    /// The time from any place to a node: by way of the site that is nearest to the place.
    fn of_place(&self, place: Position, to: NodeId) -> Option<Latency> {
        let sites = self.positions.iter();
        let distances = sites.map(|(node, position)| (place.distance(*position), *node));
        let nearest =
            distances.min_by(|one, other| one.0.total_cmp(&other.0).then(one.1.cmp(&other.1)));
        let (_, nearest) = nearest?;
        if let Some(rest) = self.measured(nearest, to) {
            return Some(Latency {
                millis: place.millis_to(*self.positions.get(&nearest)?) + rest,
                is_measured: false,
            });
        }
        Some(estimated(place, *self.positions.get(&to)?))
    }
}

fn estimated(from: Position, to: Position) -> Latency {
    Latency {
        millis: from.millis_to(to),
        is_measured: false,
    }
}

/// Sets the latency of all sites to the time from the place that is farthest from each. A site for
/// which one of the times is unknown has no latency.
///
/// With several sites, each place counts its nearest copy. While other slots still look for a site,
/// their share of the farthest places is left to them.
pub fn set_latency(
    sites: &mut [SiteState],
    (near, other_slots): (&[Place], &OtherSlots),
    geography: &Geography,
    definitions: &Definitions,
) {
    if near.is_empty() {
        return;
    }
    let names: BTreeMap<String, NodeId> = sites
        .iter()
        .map(|site| (site.target.site.clone(), site.target.node))
        .collect();
    let between = |place: &Place, node: NodeId| match place {
        Place::Site(name) => geography.between(*names.get(name)?, node),
        Place::Point(_, position) => geography.of_place(*position, node),
    };
    let order = |one: &Latency, other: &Latency| one.millis.total_cmp(&other.millis);
    let served = |place: &Place| {
        let copies = other_slots.placed.iter();
        copies
            .filter_map(|copy| between(place, copy.node))
            .min_by(order)
    };
    let served: Vec<Option<Latency>> = near.iter().map(served).collect();
    let decided = other_slots.placed.len() + 1;
    let counted = (near.len() * decided / (decided + other_slots.searching)).max(1);
    for site in sites {
        let node = site.target.node;
        let from = |(place, served): (&Place, &Option<Latency>)| {
            let own = between(place, node)?;
            let nearest = served.filter(|served| served.millis < own.millis);
            Some((nearest.unwrap_or(own), place.to_string()))
        };
        let all: Option<Vec<(Latency, String)>> = near.iter().zip(&served).map(from).collect();
        let farthest = all.and_then(|mut all| {
            all.sort_by(|one, other| order(&one.0, &other.0));
            all.into_iter().nth(counted - 1)
        });
        site.old_metrics.remove(LATENCY);
        let readings = Arc::make_mut(&mut site.readings);
        readings.remove(LATENCY);
        match farthest {
            Some((latency, place)) => {
                let how = if latency.is_measured {
                    "measured"
                } else {
                    "estimated"
                };
                // Fractions that no estimate has would only make records differ.
                let millis = (latency.millis * 10.0).round() / 10.0;
                site.metrics.insert(LATENCY.to_owned(), millis);
                let reading = Reading {
                    measured_at: None,
                    source: format!("{how} from {place}"),
                    problem: String::new(),
                };
                readings.insert(LATENCY.to_owned(), reading);
            }
            None => {
                site.metrics.remove(LATENCY);
            }
        }
        definitions.derive_all(&mut site.metrics);
    }
}

#[cfg(test)]
mod tests {
    use krake_model::metric::{PlacementDefaultsSpec, built_in, default_definitions};

    use super::*;
    use crate::exchange::tests::problem;

    const PARIS: Position = Position {
        latitude: 48.86,
        longitude: 2.35,
    };
    const MADRID: Position = Position {
        latitude: 40.42,
        longitude: -3.7,
    };
    const STOCKHOLM: Position = Position {
        latitude: 59.33,
        longitude: 18.07,
    };

    fn node(number: u8) -> NodeId {
        NodeId::from_bytes([number; 32])
    }

    /// Paris is 1, Madrid 2 and Stockholm 3. Madrid and Stockholm have not met.
    fn geography() -> Geography {
        let rtts = [((1, 2), 21_000), ((1, 3), 32_000)];
        let rtts = rtts.map(|((a, b), micros)| ((node(a), node(b)), micros));
        Geography {
            positions: [(node(1), PARIS), (node(2), MADRID), (node(3), STOCKHOLM)].into(),
            rtts_micros: Arc::new(rtts.into()),
        }
    }

    #[test]
    fn distances_are_those_of_maps() {
        assert!((PARIS.distance(MADRID) - 1053.0).abs() < 5.0);
        assert!((PARIS.distance(STOCKHOLM) - 1543.0).abs() < 5.0);
        assert_eq!(PARIS.distance(PARIS), 0.0);
    }

    #[test]
    fn times_between_sites_are_measured_and_others_go_by_way_of_the_nearest_site() {
        let geography = geography();
        let measured = geography.between(node(2), node(1)).unwrap();
        assert_eq!((measured.millis, measured.is_measured), (21.0, true));
        let unmet = geography.between(node(2), node(3)).unwrap();
        assert!(
            !unmet.is_measured && (30.0..60.0).contains(&unmet.millis),
            "{unmet:?}"
        );
        let Ok(Place::Point(_, lisbon)) = Place::parse("pt") else {
            panic!("a country");
        };
        let from = |number| geography.of_place(lisbon, node(number)).unwrap().millis;
        // Madrid is 500 km away, and Paris is 21 ms behind it.
        assert!((10.0..14.0).contains(&from(2)), "{}", from(2));
        assert!((from(1) - from(2) - 21.0).abs() < 1e-9);
        // Nothing has been measured between Madrid and Stockholm, so the distance counts.
        assert!((45.0..60.0).contains(&from(3)), "{}", from(3));
    }

    #[test]
    fn a_site_has_the_latency_of_the_farthest_place_and_derived_metrics_follow() {
        let mut specs = built_in(&default_definitions());
        let mut twice = specs["emissions"].clone();
        twice.expression = Some("2 * latency".to_owned());
        specs.insert("twice".to_owned(), twice);
        let definitions = Definitions::new(specs, PlacementDefaultsSpec::default());
        let mut geography = geography();
        Arc::make_mut(&mut geography.rtts_micros).insert((node(1), node(3)), 32_140);
        let latencies = |near: &[&str]| {
            let mut sites = problem(&[(1.0, 0); 3]).sites;
            let near: Vec<Place> = near.iter().map(|one| Place::parse(one).unwrap()).collect();
            set_latency(
                &mut sites,
                (&near, &OtherSlots::default()),
                &geography,
                &definitions,
            );
            [LATENCY, "twice"].map(|name| sites[0].metrics.get(name).copied())
        };
        assert_eq!(latencies(&["site/site2"]), [Some(21.0), Some(42.0)]);
        let both = ["site/site2", "site/site3"];
        assert_eq!(latencies(&both), [Some(32.1), Some(64.2)]);
        assert_eq!(latencies(&["site/site2", "site/unknown"]), [None; 2]);
    }
}
