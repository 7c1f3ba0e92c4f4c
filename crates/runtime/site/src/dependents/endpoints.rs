//! The Endpoints and EndpointSlices of Services, worked out from the mirror of pods.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use krake_kube_api::{Kind, MemoryStore};
use krake_model::Viewed as _;
use krake_plain::endpoints::{endpoints, slices};
use serde_json::Value;

use super::Selection;
use super::mirror::{Mirror, objects_in, replace};
use super::names::Named;

/// The shortest time between two comparisons while a client watches.
const INTERVAL: Duration = Duration::from_secs(1);
/// The pause after a comparison is at least this many times as long as it took.
const DUTY: u32 = 10;

/// The endpoints of all Services, in both forms. A namespace of `None` stands for all.
#[derive(Debug)]
pub struct Endpoints {
    /// The objects of the namespaces that clients have asked for.
    pub store: Arc<MemoryStore>,
    /// The mirror of pods.
    pub pods: Arc<Mirror>,
    writing: tokio::sync::Mutex<()>,
}

impl Endpoints {
    pub(super) fn new(pods: Arc<Mirror>) -> Self {
        Self {
            store: pods.versions.new_store(),
            pods,
            writing: tokio::sync::Mutex::default(),
        }
    }

    /// Asks the sites for their pods. Returns warnings about those that do not answer.
    pub async fn refresh(&self, kind: &Kind, namespace: Option<&str>) -> Vec<String> {
        let warnings = self.pods.refresh(&Selection::all(namespace)).await;
        self.show(kind, namespace).await;
        warnings
    }

    async fn show(&self, kind: &Kind, namespace: Option<&str>) {
        let _writing = self.writing.lock().await;
        let all = self.pods.objects(namespace).await;
        let mut pods = BTreeMap::<&str, Vec<&Value>>::new();
        for pod in &all {
            pods.entry(pod.view().namespace()).or_default().push(pod);
        }
        let services = krake_kube_kinds::find("Service").into_iter();
        let mut now = BTreeMap::<String, Named>::new();
        for service in
            services.flat_map(|kind| self.pods.in_catalog(&kind, (namespace, ""), |_, _| true))
        {
            let place = service.view().namespace();
            let pods = pods.get(place).map_or(&[][..], Vec::as_slice);
            let objects = match kind.group.is_empty() {
                true => Vec::from_iter(endpoints(&service, pods)),
                false => slices(&service, pods),
            };
            let named = objects
                .into_iter()
                .map(|one| (one.view().name().to_owned(), one));
            now.entry(place.to_owned()).or_default().extend(named);
        }
        let before = objects_in(&self.store, kind, namespace).await;
        replace(&self.store, kind, before, now).await;
    }

    /// Follows the changes of a namespace, until it is dropped.
    pub async fn follow(self: Arc<Self>, kind: Arc<Kind>, namespace: Option<String>) {
        let compare = async {
            loop {
                let begun = Instant::now();
                self.show(&kind, namespace.as_deref()).await;
                tokio::time::sleep(INTERVAL.max(begun.elapsed() * DUTY)).await;
            }
        };
        tokio::select! {
            () = Arc::clone(&self.pods).follow(Selection::all(namespace.as_deref())) => {}
            () = compare => {}
        }
    }
}
