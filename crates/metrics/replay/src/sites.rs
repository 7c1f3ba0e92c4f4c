//! The sites of a replay: those of a federation, or one for each zone of the table.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use krake_model::decision::Target;
use krake_model::resources::{parse_quantity, parse_quantity_millis};
use krake_model::{NodeId, Resources, Viewed as _};
use krake_placement::decide::SiteState;
use krake_spec::expose::Gateway;
use krake_spec::site::{labels_of, position_of};
use serde_json::{Value, json};

use crate::table::{Series, Table};

/// The room of a zone. It is small enough to be added up without an overflow.
const ROOM: Resources = Resources {
    cpu_millis: 1 << 50,
    memory_bytes: 1 << 60,
    pods: 1 << 40,
};

/// A backend with its recorded values.
pub(crate) struct Site<'a> {
    /// Its state while nothing runs there, with the values that the table does not have.
    pub(crate) state: SiteState,
    pub(crate) position: Option<krake_spec::place::Position>,
    pub(crate) series: &'a Series,
    /// The name under which the table has it.
    pub(crate) zone: String,
}

fn healthy(target: Target, site: &Value) -> SiteState {
    SiteState {
        labels: labels_of(site).into(),
        gateway: Gateway::Ingresses,
        no_transfers: None,
        report_age: Some(Duration::ZERO),
        ..SiteState::unreported(target)
    }
}

/// A site for each zone. A zone such as `SE-SE3` or `DK1` begins with its country.
pub(crate) fn of_zones<'a>(table: &'a Table, kinds: BTreeSet<String>) -> Vec<Site<'a>> {
    let kinds = Arc::new(kinds);
    let site = |(number, (name, series)): (usize, (&String, &'a Series))| {
        let zone = name.to_uppercase();
        let country = zone.split(|c: char| !c.is_ascii_alphabetic()).next();
        let country = country.filter(|country| country.len() == 2);
        let object = json!({"metadata": {"name": name},
            "spec": {"location": {"gridZone": zone, "country": country}}});
        let mut id = [0; 32];
        id[..8].copy_from_slice(&(number as u64).to_be_bytes());
        let target = Target {
            node: NodeId::from_bytes(id),
            site: name.clone(),
            backend: "default".to_owned(),
        };
        Site {
            state: SiteState {
                free: ROOM,
                kinds: Arc::clone(&kinds),
                ..healthy(target, &object)
            },
            position: position_of(&object),
            series,
            zone: name.clone(),
        }
    };
    table.zones().enumerate().map(site).collect()
}

/// The backends of a Site, if the table has its name, its grid zone or its country.
pub(crate) fn of_object<'a>(table: &'a Table, object: &Value) -> Option<Vec<Site<'a>>> {
    let labels = labels_of(object);
    let names = ["site", "grid-zone", "country"].into_iter();
    let mut names = names.filter_map(|label| labels.get(label));
    let (zone, series) = names.find_map(|name| Some((name.to_lowercase(), table.of(name)?)))?;
    let node: NodeId = object["spec"]["node"].as_str()?.parse().ok()?;
    let site = object.view().try_name()?;
    let values: BTreeMap<String, f64> = read(&object["status"]["metrics"]).unwrap_or_default();
    let backend = |(name, status): (&String, &Value)| {
        let record = &object["spec"]["backends"][name];
        let text = |field: &str| status[field].as_str().unwrap_or_default();
        let target = Target {
            node,
            site: site.to_owned(),
            backend: name.clone(),
        };
        let mut state = SiteState {
            free: Resources {
                cpu_millis: parse_quantity_millis(text("totalCpu")).unwrap_or_default(),
                memory_bytes: parse_quantity(text("totalMemory")).unwrap_or_default(),
                pods: status["totalPods"].as_u64().unwrap_or_default(),
            },
            kinds: Arc::new(serde_json::from_value(record["kinds"].clone()).unwrap_or_default()),
            metrics: krake_model::report::of_backend(&values, name).into(),
            ..healthy(target, object)
        };
        state
            .labels
            .extend(read(&record["labels"]).into_iter().flatten());
        Site {
            state,
            position: position_of(object),
            series,
            zone: zone.clone(),
        }
    };
    Some(
        object["status"]["backends"]
            .as_object()?
            .iter()
            .map(backend)
            .collect(),
    )
}

fn read<T: serde::de::DeserializeOwned>(map: &Value) -> Option<BTreeMap<String, T>> {
    serde_json::from_value(map.clone()).ok()
}
