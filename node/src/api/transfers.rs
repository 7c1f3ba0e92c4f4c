//! Moves with data and standbys, for `/metrics`, `krakectl doctor` and `krake-node leave`.

use std::sync::atomic::AtomicU64;

use krake_answers::doctor::APPLICATIONS_MAX;
use krake_answers::transfers::standby_of;
use krake_model::application::CopyRole;
use krake_model::condition::ConditionType;
use krake_model::{AppKey, GroupId, Timestamp, Viewed as _};
use krake_node_catalog::catalog::{self, Catalog};
use krake_node_catalog::clock::now;
use krake_node_catalog::records;
use krake_node_federation::federation::Federation;
use krake_owner::world::World as _;
use krake_workload::data::follows;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use serde_json::Value;

/// The Applications in these groups whose JSON contains `text`. Parsing all would take too long.
pub(super) fn containing(
    catalog: &Catalog,
    groups: Vec<GroupId>,
    text: &str,
) -> impl Iterator<Item = (AppKey, Value)> {
    const PREFIX: &str = "applications/";
    let entries = groups
        .into_iter()
        .flat_map(|group| catalog.list(group, PREFIX));
    entries.filter_map(move |(key, entry)| {
        str::from_utf8(&entry.value)
            .ok()
            .filter(|json| json.contains(text))?;
        let (namespace, name) = key.strip_prefix(PREFIX)?.split_once('/')?;
        Some((AppKey::new(namespace, name), catalog::parse(&key, &entry)?))
    })
}

/// The problem and the help for each application whose data is to follow it, and whose site cannot
/// send that. A standby has a condition for this.
pub(super) fn findings(federation: &Federation) -> Vec<(String, String)> {
    let (catalog, moment) = (&federation.catalog, federation.moment());
    let apps = containing(catalog, catalog.shard_groups(), r#""data":"copy""#);
    let stuck = apps
        .filter(|(_, object)| follows(object))
        .filter_map(|(app, _)| {
            let (assign, _) = catalog.read(&records::assign_key(&app))?;
            let at = &assign
                .copies
                .iter()
                .find(|copy| copy.role == CopyRole::Active)?
                .target;
            let why = moment.transfer_refusal(at)?;
            Some((
                format!(
                    "{app} has migration.data: copy, but its volumes cannot leave {}",
                    at.site
                ),
                why,
            ))
        });
    stuck.take(APPLICATIONS_MAX).collect()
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
    let current = ConditionType::StandbyCurrent.of(app)?;
    let standby = standby_of(app);
    let data_from = app.app_view().data_from().unwrap_or_default();
    let captured_at = standby.as_ref().and_then(|one| one.captured_at);
    Some([
        Some(f64::from(current["status"] == "True")),
        Some(captured_at.map_or(f64::INFINITY, |at| now.millis_since(at) as f64 / 1000.0)),
        standby.map(|one| one.max_loss_seconds as f64),
        data_from.map(|at| at.as_millis() as f64 / 1000.0),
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
        led.retain(|group| catalog.leads(*group));
        for (key, app) in containing(&catalog, led, ConditionType::StandbyCurrent.as_str()) {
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
