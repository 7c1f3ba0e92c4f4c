//! Checks a version whole, as far as a dry run can tell, before its first object is changed.

use futures::future::{BoxFuture, FutureExt};
use futures::stream::{self, StreamExt, TryStreamExt};
use krake_driver::{BackendError, Code, Workload};
use krake_workload::hooks::Chart;
use krake_workload::{digest, is_custom};
use kube::api::{Api, DynamicObject, Patch, PatchParams, PostParams};
use serde_json::{Value, json};

use super::apply::Begun;
use super::objects::{DUPLICATES, brought, other_strategy, reference, scrubbed};
use super::{AT_ONCE, Inner, MANAGER, hooks};
use crate::cluster::{call, call_unless, write};
use crate::ledger::ObjectRef;
use crate::readiness::{end_of, judge, runs_once};

/// Parts of refusals that may end when the other objects of the version are applied.
const PASSING: [&str; 6] = [
    "not found",
    "does not exist",
    "is already allocated",
    "failed quota",
    "does not support dry run",
    DUPLICATES,
];

/// Checks that the cluster would create an object, once the one of the same name is gone.
pub(super) async fn try_create(
    api: &Api<DynamicObject>,
    what: &str,
    manifest: &Value,
) -> Result<(), BackendError> {
    let params = PostParams {
        dry_run: true,
        ..PostParams::default()
    };
    let next = serde_json::from_value(manifest.clone())
        .map_err(|error| BackendError::new(Code::Invalid, format!("{what}: {error}")))?;
    // The cluster reports a taken name last, so a conflict means that all else is fine. An
    // exceeded quota does not count: removing the old object frees its share.
    match call_unless(409, what, api.create(&params, &next)).await {
        Err(error) if error.code != Code::NoCapacity => Err(scrubbed(error, manifest)),
        _ => Ok(()),
    }
}

/// Whether a refusal would be the same in the real apply.
fn is_final(error: &BackendError) -> bool {
    matches!(error.code, Code::Invalid | Code::Forbidden)
        && !PASSING.iter().any(|words| error.message.contains(words))
}

impl Inner {
    /// Refuses a version of which the cluster would refuse an object, or the pods of one.
    pub(super) async fn try_version(
        &self,
        workload: &Workload,
        chart: &Chart<'_>,
        begun: &Begun,
        are_hooks_done: bool,
    ) -> Result<(), BackendError> {
        let release = begun.ledger.release.as_ref();
        // A hook may prepare what the cluster would refuse now, so the objects are tried again.
        let is_twice =
            !chart.hooks.is_empty() && release.is_some_and(|release| !release.is_applied);
        if (are_hooks_done && !is_twice)
            || (!are_hooks_done && release.is_some_and(hooks::has_begun))
        {
            return Ok(());
        }
        let may_be_prepared = |manifest: &Value, error: &BackendError| {
            let is_fixed = ["immutable", "updates to statefulset"]
                .iter()
                .any(|words| error.message.contains(words));
            let is_custom = manifest["apiVersion"].as_str().is_some_and(is_custom);
            is_twice && !are_hooks_done && (is_custom || is_fixed && manifest["kind"] != "Job")
        };
        let is_changed = |manifest: &&Value| {
            let before = ObjectRef::of(manifest).and_then(|object| begun.unchanged.get(&object));
            before != Some(&digest(manifest))
        };
        let plain = chart
            .plain
            .iter()
            .copied()
            .filter(is_changed)
            .map(|one| (one, false));
        let hooks = hooks::pending(release, chart)
            .into_iter()
            .filter(|_| !are_hooks_done)
            .map(|one| (one, true));
        let changed: Vec<(&Value, bool)> = plain.chain(hooks).collect();
        if begun.is_first && changed.len() < 2 {
            return Ok(());
        }
        let tries: Vec<BoxFuture<'_, _>> = changed
            .into_iter()
            .map(|(manifest, is_hook)| {
                let tried = async move {
                    match self
                        .try_object(workload, manifest, &begun.ledger.namespace, is_hook)
                        .await
                    {
                        // The pods of a first version were probed before it came here.
                        Ok(true) if !begun.is_first => self.probe_change(workload, manifest).await,
                        Err(error) if is_final(&error) && !may_be_prepared(manifest, &error) => {
                            Err(error)
                        }
                        _ => Ok(()),
                    }
                };
                tried.boxed()
            })
            .collect();
        stream::iter(tries).buffered(AT_ONCE).try_collect().await
    }

    /// Tries to apply one object. Returns whether it may create other pods than before.
    async fn try_object(
        &self,
        workload: &Workload,
        manifest: &Value,
        namespace: &str,
        is_hook: bool,
    ) -> Result<bool, BackendError> {
        let object = reference(manifest)?;
        if self.why_withheld(workload.uid, &object).is_some() {
            return Ok(false);
        }
        if brought(workload, &object).is_some() {
            // Its definition may change first.
            return Ok(false);
        }
        let (version, kind) = (&object.api_version, &object.kind);
        let (resource, namespaced) = self.cluster.resource(version, kind).await?;
        let (api, what) = (
            self.api(&resource, namespaced.then_some(namespace)),
            object.to_string(),
        );
        let manifest = self
            .prepare(workload, manifest, &api, namespace, namespaced)
            .await?;
        if is_hook {
            return try_create(&api, &what, &manifest).await.map(|()| true);
        }
        let params = PatchParams::apply(MANAGER).force().dry_run();
        match write(
            &what,
            api.patch(&object.name, &params, &Patch::Apply(&manifest)),
        )
        .await
        {
            Ok(next) => {
                let is_seen =
                    next.data["status"]["observedGeneration"].as_i64() == next.metadata.generation;
                Ok(!is_seen && end_of(&next.data).is_none())
            }
            // The apply gets around this one.
            Err(error)
                if error.message.contains("rollingUpdate")
                    && other_strategy(&object, &manifest).is_some() =>
            {
                Ok(true)
            }
            Err(error) if error.code == Code::Invalid && runs_once(version, kind) => {
                let running = call(&what, api.get_opt(&object.name))
                    .await?
                    .map(|one| json!(one));
                let is_over =
                    |one: &Value| judge(version, kind, one).broken || end_of(one).is_some();
                match running.as_ref().is_none_or(is_over) {
                    true => try_create(&api, &what, &manifest).await.map(|()| true),
                    false => Err(error),
                }
            }
            Err(error) => Err(scrubbed(error, &manifest)),
        }
    }
}
