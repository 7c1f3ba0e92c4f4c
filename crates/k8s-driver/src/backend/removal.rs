//! Removes all objects of an application, in an order in which each one can be deleted.

use std::time::{Duration, Instant};

use futures::future::{BoxFuture, FutureExt};
use futures::stream::{self, StreamExt};
use krake_driver::BackendError;
use krake_workload::is_custom;

use super::{AT_ONCE, Inner};
use crate::ledger::{Ledger, ObjectRef};

/// How long the rest of an application waits for its custom objects to be deleted.
const CUSTOM_TIME: Duration = Duration::from_secs(60);

impl Inner {
    /// Removes the objects of an application. Returns those that still exist.
    ///
    /// Custom objects are deleted first, because the controller that has to remove their finalizers
    /// may be part of the same application. `begun` is when the deletion was first requested.
    pub(super) async fn remove_all(
        &self,
        ledger: &Ledger,
        begun: Instant,
    ) -> Result<Vec<String>, BackendError> {
        let objects = ledger.objects.iter();
        let (custom, rest): (Vec<_>, Vec<_>) =
            objects.partition(|object| is_custom(&object.api_version));
        let left = self.remove_together(ledger, &custom).await;
        let is_gone = left.as_ref().is_ok_and(Vec::is_empty);
        if !is_gone && begun.elapsed() < CUSTOM_TIME {
            return left;
        }
        let rest = self.remove_together(ledger, &rest).await;
        Ok([left?, rest?].concat())
    }

    /// Removes objects in any order. Returns those that still exist.
    async fn remove_together(
        &self,
        ledger: &Ledger,
        objects: &[&ObjectRef],
    ) -> Result<Vec<String>, BackendError> {
        let removals: Vec<BoxFuture<'_, _>> = objects
            .iter()
            .map(|object| {
                let removal = async move {
                    let gone = self.remove_one(ledger.uid, object, &ledger.namespace);
                    Ok::<_, BackendError>((!gone.await?).then(|| object.to_string()))
                };
                removal.boxed()
            })
            .collect();
        // Try all of them: one that cannot be removed must not keep the others.
        let results: Vec<_> = stream::iter(removals)
            .buffer_unordered(AT_ONCE)
            .collect()
            .await;
        results.into_iter().filter_map(Result::transpose).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;
    use std::sync::Arc;

    use krake_driver::{Backend, Deletion};
    use krake_model::Epoch;
    use serde_json::json;

    use crate::KubernetesBackend;
    use crate::testing::{Objects, config, made, noted, uid};

    const LEVER: &str = "/apis/example.org/v1/namespaces/krake-default/levers/a";
    const CONTROLLER: &str = "/apis/apps/v1/namespaces/krake-default/deployments/controller";

    /// A cluster with an application of two objects: a custom object with a finalizer, and the
    /// controller that removes it.
    async fn cluster(directory: &Path) -> (Arc<Objects>, KubernetesBackend) {
        let mut lever = made("a");
        lever["metadata"]["finalizers"] = json!(["example.org/controller"]);
        let objects = Arc::<Objects>::default();
        objects.found.lock().extend([
            (LEVER.to_owned(), lever),
            (CONTROLLER.to_owned(), made("controller")),
            noted(&[
                ["apps/v1", "Deployment", "controller"],
                ["example.org/v1", "Lever", "a"],
            ]),
        ]);
        let address = objects.serve().await;
        let backend = KubernetesBackend::new(config(directory, &address)).await;
        (objects, backend.unwrap())
    }

    #[tokio::test]
    async fn a_custom_object_goes_before_the_controller_that_lets_it_go() {
        let scratch = tempfile::tempdir().unwrap();
        let (objects, backend) = cluster(scratch.path()).await;
        for _ in 0..3 {
            let left = backend.delete(uid(), Epoch::default()).await.unwrap();
            assert_eq!(left, Deletion::InProgress(vec!["Lever `a`".to_owned()]));
            assert!(objects.found.lock().contains_key(CONTROLLER));
        }
        objects.found.lock().remove(LEVER);
        let left = backend.delete(uid(), Epoch::default()).await.unwrap();
        assert_eq!(left, Deletion::Gone);
        assert!(objects.found.lock().is_empty());
    }
}
