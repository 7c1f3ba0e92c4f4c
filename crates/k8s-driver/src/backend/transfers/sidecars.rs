//! Decides when the pods of an application get the sidecar, and when they lose it. Each change
//! restarts them, and a sidecar that cannot start would keep them from becoming ready.

use std::sync::Arc;
use std::time::{Duration, Instant};

use krake_driver::{BackendError, Workload};
use krake_model::cause::{Warning, WarningKind};
use krake_model::{AppUid, Viewed as _};
use krake_workload::data::copying::mounted_once;
use kube::api::{Api, DynamicObject, ListParams};
use serde_json::{Value, json};
use tracing::{debug, warn};

use super::PODS;
use super::round::Round;
use crate::backend::Inner;
use crate::backend::claims::may_have_claims;
use crate::backend::release::merge;
use crate::cluster::call;
use crate::ledger::{Ledger, ObjectRef};
use crate::movers::placement::selects;
use crate::movers::security::Confinement;
use crate::movers::sidecar::{self, Verdict};
use crate::movers::templates::{self, Built};
use crate::readiness;

/// How long the driver waits before it tries again to add sidecars.
const RETRY_PAUSE: Duration = Duration::from_secs(60);
/// Only OpenShift has this kind. It gives all pods of a project the same SELinux level itself.
const CONSTRAINTS: (&str, &str) = ("security.openshift.io/v1", "SecurityContextConstraints");

fn is_ready(live: &Value) -> bool {
    readiness::judge("apps/v1", live["kind"].as_str().unwrap_or_default(), live).is_ready()
}

impl Inner {
    /// Adds to a manifest what movers need of its pods.
    pub(in crate::backend) async fn fit_for_movers(
        &self,
        workload: &Workload,
        manifest: &mut Value,
        api: &Api<DynamicObject>,
        place: &str,
    ) -> Result<(), BackendError> {
        if !templates::mounts_claims(manifest) {
            return Ok(());
        }
        let live = json!(
            call(
                "reading a pod template",
                api.get_opt(manifest.view().name())
            )
            .await?
        );
        let (mut built, is_rollout) = Built::next(manifest, &live);
        let (had_sidecar, mut restarts) = (sidecar::of(&live).is_some(), is_rollout);
        built.failure.take_if(|_| workload.pause_token.is_none());
        let image = match built.failure {
            None => {
                self.sidecar_image(workload, (manifest, &live), place, is_rollout)
                    .await?
            }
            Some(_) => None,
        };
        if let Some((image, token)) = image.zip(workload.pause_token.as_ref()) {
            let namespace = json!(self.read_namespace(place).await?);
            let confinement = Confinement::of(&namespace, self.config.pod_security);
            let container = sidecar::render(manifest, token, &image, confinement);
            if let Some(mut changed) = container.and_then(|it| sidecar::added(manifest, it)) {
                templates::bypass_mesh(&mut changed, &namespace, &live, restarts || !had_sidecar);
                if had_sidecar || self.admits_sidecar(workload, &changed).await {
                    *manifest = changed;
                }
            }
        } else if let Some(present) = sidecar::of(&live).filter(|_| manifest["kind"] == "Pod")
            && let Some(same) = sidecar::added(manifest, present.clone())
        {
            *manifest = same;
        }
        let has_sidecar = sidecar::of(manifest).is_some();
        if has_sidecar && !had_sidecar {
            built.is_trial |= match live.is_null() {
                true => workload.is_copied,
                false => !is_rollout && is_ready(&live),
            };
        }
        restarts |= has_sidecar != had_sidecar;
        if self.cluster.known(CONSTRAINTS.0, CONSTRAINTS.1).is_none() {
            let minor = self.cluster.minor().await?;
            templates::add_level(manifest, &workload.app.namespace, &live, (restarts, minor));
        }
        built.note(manifest);
        Ok(())
    }

    async fn admits_sidecar(&self, workload: &Workload, manifest: &Value) -> bool {
        let probed = self.probe_change(workload, manifest).await;
        let refused = probed.inspect_err(|error| {
            warn!(app = %workload.app, %error, "pods run without the sidecar that pauses them for their standby");
        });
        refused.is_ok()
    }

    /// Whether the refreshes of an application need the sidecar. `None`: its sender has not told
    /// yet, but it will probably read snapshots.
    async fn needs_pause(&self, workload: &Workload) -> Result<Option<bool>, BackendError> {
        let told = self.moving.lock().pauses(workload.uid);
        let has_class = self.snapshot_class().await?.is_some_and(|one| one.is_ok());
        Ok(match mounted_once(&workload.components) {
            Some(_) => Some(false),
            None if has_class && templates::has_one_claim(&workload.components) => told,
            None => told.or(Some(true)),
        })
    }

    /// The image of the sidecar, if the pods of a manifest have one from now on.
    async fn sidecar_image(
        &self,
        workload: &Workload,
        (manifest, live): (&Value, &Value),
        place: &str,
        is_rollout: bool,
    ) -> Result<Option<String>, BackendError> {
        // The containers of a Pod cannot change.
        let is_fixed = manifest["kind"] == "Pod" && !live.is_null();
        if is_fixed || workload.pause_token.is_none() || !sidecar::is_for(manifest) {
            return Ok(None);
        }
        let needs_pause = self.needs_pause(workload).await?;
        let proven = self.moving.lock().proven_image(place);
        // The user has expected snapshots, which need no restart.
        let waits = !is_rollout && self.moving.lock().falls_back(workload.uid);
        Ok(match sidecar::of(live) {
            Some(_) if is_rollout && needs_pause == Some(false) => None,
            Some(_) if is_rollout && proven.is_some() => proven,
            Some(present) => present["image"].as_str().map(str::to_owned),
            None if needs_pause != Some(true) || waits => None,
            None if proven.is_none() && (live.is_null() || live.view().is_deleted()) => {
                self.mover_image().await.ok().and_then(Result::ok)
            }
            None => proven,
        })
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

    /// The controllers of an application that keep pods running.
    pub(super) fn controllers<'a>(
        &'a self,
        ledger: &'a Ledger,
    ) -> impl Iterator<Item = (&'a ObjectRef, Arc<Value>)> {
        let all = (ledger.objects.iter()).filter(|one| one.api_version == "apps/v1");
        all.filter_map(|one| Some((one, self.cache.get(ledger.uid, one, &ledger.namespace)?)))
    }

    /// Says why pods run without their sidecar.
    pub(in crate::backend) fn why_no_sidecar(&self, ledger: &Ledger) -> Option<Warning> {
        ledger.objects.iter().any(may_have_claims).then_some(())?;
        self.controllers(ledger).find_map(|(object, live)| {
            let why = Built::of(&live).failure?;
            let text = format!(
                "{object} runs without the sidecar that pauses it for its standby, until its next rollout: {why}"
            );
            Some(Warning::new(WarningKind::Other, &text))
        })
    }

    /// Removes the sidecars that keep pods from running, and ends the trial of those that do not.
    pub(in crate::backend) async fn look_at_sidecars(&self, uid: AppUid) {
        let (objects, place) = {
            let known = self.known.lock();
            let ledger = known.get(&uid).map(|known| &known.ledger);
            let Some(ledger) = ledger.filter(|it| it.objects.iter().any(may_have_claims)) else {
                return;
            };
            let open = self.controllers(ledger).filter(|(_, live)| {
                sidecar::of(live).is_some() && (Built::of(live).is_trial || !is_ready(live))
            });
            let open = Vec::from_iter(open.map(|(object, live)| (object.clone(), live)));
            (open, ledger.namespace.clone())
        };
        for (object, live) in objects {
            match self.judge_sidecar(&object, &live, &place).await {
                Ok(true) => self.rewire(uid),
                Ok(false) => {}
                Err(error) => debug!(%object, %error, "the sidecar is judged later"),
            }
        }
    }

    /// Notes the verdict on the object. Returns whether its sidecar has to go.
    async fn judge_sidecar(
        &self,
        object: &ObjectRef,
        live: &Value,
        place: &str,
    ) -> Result<bool, BackendError> {
        let params = ListParams::default().match_any();
        let mut pods = self.values(PODS, Some(place), &params).await?;
        pods.retain(|pod| selects(&live["spec"]["selector"], pod) && !pod.view().is_deleted());
        let mut built = Built::of(live);
        match sidecar::judge(&pods, built.is_trial, jiff::Timestamp::now()) {
            _ if built.failure.is_some() => return Ok(true),
            Verdict::Fails(why) => built.failure = Some(why),
            Verdict::Works if built.is_trial && is_ready(live) => built.is_trial = false,
            Verdict::Works | Verdict::Open => return Ok(false),
        }
        let version = &live["metadata"]["resourceVersion"];
        let mut patch = json!({"metadata": {"resourceVersion": version}});
        built.note(&mut patch);
        let api = self.api_of((&object.api_version, &object.kind), Some(place));
        merge(&api.await?, &object.name, &patch).await?;
        Ok(built.failure.is_some())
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
            (lacks_one && has_waited && !one.falls_back && one.proven_image.is_some())
                .then(|| one.reapplied_at = Some(Instant::now()))
        });
        if due.is_some() {
            self.inner.rewire(workload.uid);
        }
    }
}
