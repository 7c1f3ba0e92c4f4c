//! Decides when the pods of an application get the sidecar. Each change restarts them, and a
//! sidecar that cannot start would keep them from becoming ready.

use std::time::{Duration, Instant};

use krake_driver::{BackendError, Workload};
use kube::api::{Api, DynamicObject};
use serde_json::{Value, json};
use tracing::warn;

use super::round::Round;
use crate::backend::Inner;
use crate::cluster::call;
use crate::ledger::ObjectRef;
use crate::movers::security::Confinement;
use crate::movers::{is_deleted, name_of, sidecar};

/// How long the driver waits before it tries again to add sidecars.
const RETRY_PAUSE: Duration = Duration::from_secs(60);

impl Inner {
    /// A manifest with the sidecar, if it gets one now.
    pub(in crate::backend) async fn with_sidecar(
        &self,
        workload: &Workload,
        manifest: &Value,
        api: &Api<DynamicObject>,
        place: &str,
    ) -> Result<Option<Value>, BackendError> {
        let is_pod = manifest["kind"] == "Pod";
        if (workload.pause_token.is_none() && !is_pod) || !sidecar::is_for(manifest) {
            return Ok(None);
        }
        let live = json!(call("looking for a sidecar", api.get_opt(name_of(manifest))).await?);
        let present = sidecar::of(&live);
        if is_pod && !live.is_null() {
            // The containers of a Pod cannot change.
            return Ok(present.and_then(|present| sidecar::added(manifest, present.clone())));
        }
        let proven = self.moving.lock().proven_image(place);
        let image = match present {
            Some(present) => present["image"].as_str().map(str::to_owned),
            None if proven.is_none() && (live.is_null() || is_deleted(&live)) => {
                self.mover_image().await.ok().and_then(Result::ok)
            }
            None => proven,
        };
        let Some((image, token)) = image.zip(workload.pause_token.as_ref()) else {
            return Ok(None);
        };
        let namespace = json!(self.read_namespace(place).await?);
        let confinement = Confinement::of(&namespace, self.config.pod_security);
        let changed = sidecar::render(manifest, token, &image, confinement)
            .and_then(|container| sidecar::added(manifest, container));
        if let Some(changed) = changed.as_ref().filter(|_| present.is_none())
            && let Err(error) = self.probe_change(workload, changed).await
        {
            warn!(app = %workload.app, %error, "pods run without the sidecar that pauses them for their standby");
            return Ok(None);
        }
        Ok(changed)
    }

    /// Whether the pods of a manifest have the sidecar, or would start with it.
    pub(in crate::backend) fn counts_sidecar(
        &self,
        workload: &Workload,
        manifest: &Value,
        place: &str,
    ) -> bool {
        if workload.pause_token.is_none() || !sidecar::is_for(manifest) {
            return false;
        }
        match ObjectRef::of(manifest).and_then(|one| self.cache.get(workload.uid, &one, place)) {
            Some(live) => sidecar::of(&live).is_some(),
            None => matches!(self.moving.lock().means, Some((Ok(_), _))),
        }
    }
}

impl Round<'_> {
    /// Has the application applied again if it lacks sidecars, once a mover has proven the image.
    pub(super) fn ask_for_sidecars(&self) {
        let workload = &self.order.workload;
        let lacks_one = workload.components.iter().any(|manifest| {
            let live = ObjectRef::of(manifest)
                .and_then(|one| self.inner.cache.get(workload.uid, &one, self.place));
            live.is_some_and(|live| {
                sidecar::is_outdated(manifest, workload.pause_token.as_deref(), &live)
            })
        });
        let due = self.remembered(|one| {
            let has_waited = one.reapplied_at.is_none_or(|at| at.elapsed() > RETRY_PAUSE);
            (lacks_one && has_waited && one.proven_image.is_some())
                .then(|| one.reapplied_at = Some(Instant::now()))
        });
        if due.is_some() {
            self.inner.rewire(workload.uid);
        }
    }
}
