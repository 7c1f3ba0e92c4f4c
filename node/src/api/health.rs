//! This node's view for the health of applications, and that health as metrics.

use std::sync::Arc;
use std::time::{Duration, Instant};

use krake_answers::health::{self, HealthState, View};
use krake_node_catalog::clock::now;
use krake_node_federation::federation::Federation;
use krake_node_objects::store::Overlay;
use parking_lot::Mutex;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use serde_json::{Value, json};

use super::{live_status, status, transfers};

/// How long a view is used. A list or a watch needs one for each application.
const LASTS: Duration = Duration::from_millis(250);

/// The source of views.
pub(crate) struct Views {
    federation: Federation,
    ready_timeout: Duration,
    last: Mutex<Option<(Instant, Arc<View>)>>,
}

impl Views {
    pub(crate) fn new(federation: &Federation, ready_timeout: Duration) -> Arc<Self> {
        Arc::new(Self {
            federation: federation.clone(),
            ready_timeout,
            last: Mutex::default(),
        })
    }

    pub(super) fn now(&self) -> Arc<View> {
        let last = self.last.lock().clone();
        if let Some((_, view)) = last.filter(|(at, _)| at.elapsed() < LASTS) {
            return view;
        }
        let status = status::typed(&self.federation, self.ready_timeout);
        let view = Arc::new(status.map_or_else(|| View::at(now()), |one| View::of(&one, now())));
        *self.last.lock() = Some((Instant::now(), Arc::clone(&view)));
        view
    }
}

impl Overlay for Views {
    fn add(&self, plural: &str, object: &mut Value) {
        match plural {
            "sites" => live_status::add_site(&self.federation, object),
            "nodes" => live_status::add_node(&self.federation, object),
            "applications" if object["status"].is_object() => {
                object["status"]["health"] = json!(health::of(object, &self.now()).health);
            }
            _ => {}
        }
    }
}

/// Adds the health of the applications that this node owns, and of those that have no owner.
pub(super) async fn register(registry: &mut Registry, views: &Views) {
    let counts = Family::<[(&str, &str); 1], Gauge>::default();
    let troubled = Family::<[(&str, String); 4], Gauge>::default();
    registry.register(
        "applications",
        "Applications in the shards that this node leads or that have no quorum",
        counts.clone(),
    );
    registry.register(
        "application_health",
        "1 for each of these applications that needs attention",
        troubled.clone(),
    );
    let (catalog, view) = (views.federation.catalog.clone(), views.now());
    let reading = tokio::task::spawn_blocking(move || {
        for state in HealthState::ALL {
            counts.get_or_create(&[("health", state.name())]).set(0);
        }
        let mut groups = catalog.shard_groups();
        groups.retain(|group| catalog.leads(*group) || !view.has_quorum(*group));
        let all = transfers::containing(&catalog, groups, "");
        for (key, app) in all.filter(|(key, _)| !key.is_job()) {
            let assessed = health::of(&app, &view);
            let state = assessed.health.state.name();
            counts.get_or_create(&[("health", state)]).inc();
            let severities = assessed.findings.iter().map(|finding| finding.severity);
            if let Some(severity) = severities.min()
                && assessed.health.state.is_trouble()
            {
                let labels = [
                    ("namespace", key.namespace),
                    ("application", key.name),
                    ("health", state.to_owned()),
                    ("urgency", severity.name().to_owned()),
                ];
                troubled.get_or_create(&labels).set(1);
            }
        }
    });
    // The other metrics are of use without these.
    let _ = reading.await;
}
