//! Provides the namespaces that run elsewhere, and whose Services are offered to one that runs
//! here. Such a namespace has only mirrors, and is removed like any empty one after the last.

use std::collections::{BTreeMap, BTreeSet};

use krake_driver::BackendError;
use krake_model::AppKey;

use super::Inner;

/// The place in the cluster of each of these namespaces.
pub(super) type Callees = BTreeMap<String, String>;

/// The place of a namespace of the federation, and whether the cluster has it.
pub(super) struct Provided {
    pub(super) of: String,
    pub(super) place: String,
    pub(super) outcome: Result<(), BackendError>,
}

impl Inner {
    /// Creates the places of these namespaces, and keeps only them from being removed.
    ///
    /// # Errors
    /// When a place cannot be found. The mirrors in it must then stay as they are.
    pub(super) async fn provide_callees(
        &self,
        wanted: &BTreeSet<&String>,
    ) -> Result<Vec<Provided>, BackendError> {
        (self.diversions.lock().callees).retain(|of, _| wanted.contains(of));
        let mut all = Vec::new();
        for of in wanted.iter().map(|of| (*of).clone()) {
            let known = self.diversions.lock().callees.get(&of).cloned();
            let place = match known {
                Some(place) => place,
                None => self.find_place(&of).await?,
            };
            (self.diversions.lock().callees).insert(of.clone(), place.clone());
            let outcome = self.ensure_namespace(&place, &AppKey::new(&of, "")).await;
            if outcome.is_err() {
                self.doubt_callee(&place);
            }
            all.push(Provided { of, place, outcome });
        }
        Ok(all)
    }

    /// Has a place looked for again after an error, because the operator may have deleted it.
    pub(super) fn doubt_callee(&self, place: &str) {
        if self.is_callee(place) {
            (self.diversions.lock().callees).retain(|_, known| known != place);
            self.namespaces.lock().remove(place);
        }
    }

    /// Whether a namespace of the cluster is needed for its mirrors.
    pub(super) fn is_callee(&self, place: &str) -> bool {
        let diversions = self.diversions.lock();
        diversions.callees.values().any(|known| known == place)
    }
}
