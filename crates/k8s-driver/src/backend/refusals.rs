//! Finds out why an object has no pods, when the cluster's refusal is only in events and not in the
//! object's status.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use krake_driver::BackendError;
use krake_model::{AppUid, Viewed as _};
use kube::api::{DynamicObject, ListParams};
use tracing::debug;

use super::{Inner, Known, STATUS_TIME};
use crate::cluster::call;
use crate::ledger::ObjectRef;
use crate::readiness::{lacks_pods, tells_in_events};

/// How long the driver waits before it reads the events of an object again.
const ASKED_AGAIN: Duration = Duration::from_secs(30);

/// An object that should have pods and has none.
#[derive(Debug, Clone)]
pub(super) struct Podless {
    asked: Instant,
    /// Why the cluster refuses the pods, if it does. As in the status of a `Deployment`, it is kept
    /// until pods exist.
    pub(super) refusal: Option<String>,
}

impl Inner {
    /// Finds out why objects of an application have no pods, once their controllers have had time
    /// to create some.
    pub(super) async fn look_for_refusals(&self, app: AppUid) {
        let (due, namespace) = {
            let mut known = self.known.lock();
            let Some(entry) = known.get_mut(&app) else {
                return;
            };
            (self.unexplained(entry), entry.ledger.namespace.clone())
        };
        for (object, uid) in due {
            match self.refusal(&namespace, &uid).await {
                Ok(refusal) => {
                    if let Some(entry) = self.known.lock().get_mut(&app)
                        && let Some(podless) = entry.podless.get_mut(&object)
                    {
                        podless.refusal = refusal;
                    }
                }
                // The driver may not have the right to read events, for example.
                Err(error) => debug!(%object, %error, "why it has no pods is not known"),
            }
        }
    }

    /// Updates the list of objects without pods. Returns those whose events should be read now,
    /// with their UIDs.
    fn unexplained(&self, known: &mut Known) -> Vec<(ObjectRef, String)> {
        let ledger = &known.ledger;
        let objects = ledger.objects.iter();
        let silent = objects.filter(|object| tells_in_events(&object.api_version, &object.kind));
        let podless: BTreeMap<ObjectRef, String> = silent
            .filter_map(|object| {
                let found = self.cache.get(ledger.uid, object, &ledger.namespace)?;
                let lacks = lacks_pods(&object.kind, &found);
                lacks.then(|| (object.clone(), found.view().uid().to_owned()))
            })
            .collect();
        known
            .podless
            .retain(|object, _| podless.contains_key(object));
        let is_new = known.begun_at.is_some_and(|at| at.elapsed() < STATUS_TIME);
        if is_new || known.applying || known.deleting_since.is_some() {
            return Vec::new();
        }
        let mut due: Vec<(ObjectRef, String)> = podless.into_iter().collect();
        due.retain(|(object, _)| {
            known.podless.get(object).is_none_or(|podless| {
                podless.refusal.is_none() && podless.asked.elapsed() >= ASKED_AGAIN
            })
        });
        for (object, _) in &due {
            let podless = Podless {
                asked: Instant::now(),
                refusal: None,
            };
            known.podless.insert(object.clone(), podless);
        }
        due
    }

    async fn refusal(&self, namespace: &str, uid: &str) -> Result<Option<String>, BackendError> {
        let (resource, _) = self.cluster.resource("v1", "Event").await?;
        let api = self.api(&resource, Some(namespace));
        let params = ListParams::default().fields(&format!("involvedObject.uid={uid}"));
        let events = call("reading events", api.list(&params)).await?;
        Ok(newest_refusal(events.items))
    }
}

/// Why the last attempt to create a pod failed. `None` if it succeeded, or there are no events.
fn newest_refusal(events: Vec<DynamicObject>) -> Option<String> {
    let says = |event: &DynamicObject, reason: &str| event.data["reason"] == reason;
    let version = |event: &DynamicObject| {
        let version = event.metadata.resource_version.as_deref();
        version.and_then(|text| text.parse::<u64>().ok())
    };
    let tried = events
        .into_iter()
        .filter(|event| says(event, "FailedCreate") || says(event, "SuccessfulCreate"));
    let newest = tried.max_by_key(version)?;
    let why = newest.data["message"].as_str().unwrap_or_default();
    says(&newest, "FailedCreate").then(|| why.to_owned())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn what_was_tried_last_says_whether_pods_are_refused() {
        let refusal = |events: &[(&str, &str)]| {
            let event = |(version, reason): &(&str, &str)| {
                let event = json!({"metadata": {"resourceVersion": version}, "reason": reason, "message": version});
                serde_json::from_value(event).unwrap()
            };
            newest_refusal(events.iter().map(event).collect())
        };
        let (failed, made) = ("FailedCreate", "SuccessfulCreate");
        assert_eq!(refusal(&[]), None);
        let events = [("9", made), ("11", failed), ("10", failed), ("12", "Other")];
        assert_eq!(refusal(&events), Some("11".to_owned()));
        assert_eq!(refusal(&[("9", failed), ("10", made)]), None);
    }
}
