//! Moves with data and standbys, for `/metrics`, `krakectl doctor` and `krake-node leave`.

use std::sync::atomic::AtomicU64;

use krake_model::application::ApplicationStatus;
use krake_model::transfer::STANDBY_CURRENT;
use krake_model::{AppKey, GroupId, Timestamp};
use krake_workload::list;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use serde::Deserialize as _;
use serde_json::Value;

use crate::catalog::{self, Catalog};
use crate::clock::now;

/// The Applications in these groups whose JSON contains `text`. Parsing all would take too long.
fn containing(
    catalog: &Catalog,
    groups: Vec<GroupId>,
    text: &str,
) -> impl Iterator<Item = (AppKey, Value)> {
    const PREFIX: &str = "applications/";
    let entries = groups
        .into_iter()
        .flat_map(|group| catalog.host.list(group, PREFIX).0);
    entries.filter_map(move |(key, entry)| {
        str::from_utf8(&entry.value)
            .ok()
            .filter(|json| json.contains(text))?;
        let (namespace, name) = key.strip_prefix(PREFIX)?.split_once('/')?;
        Some((AppKey::new(namespace, name), catalog::parse(&key, &entry)?))
    })
}

/// The names and helps of the values of [`samples`].
const METRICS: [(&str, &str); 4] = [
    (
        "standby_current",
        "1 while the standby of an application is well within its maxLoss",
    ),
    (
        "standby_age_seconds",
        "Age of the data in the standby of an application; infinite without a complete one",
    ),
    (
        "standby_max_loss_seconds",
        "How old the standby of an application may be",
    ),
    (
        "standby_data_from_timestamp_seconds",
        "Time of the standby from which an application has started",
    ),
];

fn samples(app: &Value, now: Timestamp) -> Option<[Option<f64>; 4]> {
    let mut conditions = list(&app["status"], "conditions").iter();
    let current = conditions.find(|one| one["type"] == STANDBY_CURRENT)?;
    let status = ApplicationStatus::deserialize(&app["status"]).ok()?;
    let captured_at = status.standby.as_ref().and_then(|one| one.captured_at);
    Some([
        Some(f64::from(current["status"] == "True")),
        Some(captured_at.map_or(f64::INFINITY, |at| now.millis_since(at) as f64 / 1000.0)),
        status.standby.map(|one| one.max_loss_seconds as f64),
        status.data_from.map(|at| at.as_millis() as f64 / 1000.0),
    ])
}

/// Adds the standbys of the applications that this node owns, so that each is at one node.
pub(super) async fn register(registry: &mut Registry, catalog: &Catalog) {
    let families = METRICS.map(|(name, help)| {
        let family = Family::<[(&str, String); 2], Gauge<f64, AtomicU64>>::default();
        registry.register(name, help, family.clone());
        family
    });
    let catalog = catalog.clone();
    let reading = tokio::task::spawn_blocking(move || {
        let mut led = catalog.shard_groups();
        led.retain(|group| catalog.host.leads(*group));
        for (key, app) in containing(&catalog, led, STANDBY_CURRENT) {
            let labels = [("namespace", key.namespace), ("application", key.name)];
            for (family, value) in families
                .iter()
                .zip(samples(&app, now()).unwrap_or_default())
            {
                if let Some(value) = value {
                    family.get_or_create(&labels).set(value);
                }
            }
        }
    });
    // The other metrics are of use without these.
    let _ = reading.await;
}
