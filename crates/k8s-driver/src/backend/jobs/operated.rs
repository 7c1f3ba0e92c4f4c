//! Finds the objects of unknown operators that have work with an end, such as a workflow. A move for a
//! better score would make that work start over.

use std::collections::BTreeSet;

use krake_model::AppUid;
use krake_workload::is_custom;

use super::Jobs;
use crate::backend::Inner;
use crate::kubevirt;
use crate::ledger::ObjectRef;
use crate::readiness::runs_once;

/// A virtual machine has such a pod for as long as it runs.
fn is_unknown(object: &ObjectRef) -> bool {
    is_custom(&object.api_version)
        && object.api_version != kubevirt::VERSION
        && !runs_once(&object.api_version, &object.kind)
}

impl Jobs {
    /// Whether an object of an application has such work.
    pub(crate) fn is_operated(&self, app: AppUid, object: &ObjectRef) -> bool {
        is_unknown(object) && self.operated.lock().contains(&(app, object.title()))
    }
}

impl Inner {
    /// Looks for that work, and announces the applications for which the answer has changed.
    pub(in crate::backend) async fn look_at_operators(&self) {
        let places: BTreeSet<_> = (self.known.lock().values())
            .filter(|known| known.ledger.objects.iter().any(is_unknown))
            .map(|known| known.ledger.namespace.clone())
            .collect();
        let pods = self.capacity().with_meter(|meter| {
            let open = meter.pods.values().filter(|pod| pod.to.is_none());
            let owned = open.filter_map(|pod| pod.runs_once.as_deref());
            Vec::from_iter(
                owned
                    .filter(|pod| {
                        pod.namespace
                            .as_ref()
                            .is_some_and(|own| places.contains(own))
                    })
                    .cloned(),
            )
        });
        let (Some(pods), mut found) = (pods, BTreeSet::new()) else {
            return;
        };
        for pod in pods {
            let Ok(root) = self.root_of(&pod).await else {
                return;
            };
            found.extend(root);
        }
        let before = std::mem::replace(&mut *self.jobs.operated.lock(), found.clone());
        for (app, _) in before.symmetric_difference(&found) {
            // An error only means that there is no receiver.
            let _ = self.changes.send(*app);
        }
    }
}
