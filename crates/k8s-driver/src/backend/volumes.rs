//! Kept volumes: claims that no application has any more.
//!
//! A kept claim has the label [`KEPT_LABEL`] instead of its application's, so no version of the
//! driver removes it with that application. Its namespace is its owner. Kubernetes then does not
//! collect it with any other owner, even one that an operator adds again.

use std::sync::Arc;
use std::time::{Duration, Instant};

use async_trait::async_trait;
use krake_driver::{BackendError, Claim, Code, VolumeChange, Volumes, Workload};
use krake_model::keys::{
    CAPTURED, DATA_ANNOTATION, FEDERATION_LABEL, KEEPING_ANNOTATION, KEPT_LABEL, ORIGIN_ANNOTATION,
    REUSED_ANNOTATION, SITE_LABEL, TRANSFER, UID_LABEL,
};
use krake_model::origin::Origin;
use krake_model::transfer::Left;
use krake_model::volume::{Keeping, KeptReason, KeptVolume, Writes};
use krake_model::{AppKey, AppUid, Epoch, Timestamp, plain};
use krake_workload::data::{CLAIM, mounted_by};
use kube::ResourceExt as _;
use kube::api::{
    Api, DeleteParams, DynamicObject, ListParams, Patch, PatchParams, PostParams, Preconditions,
};
use serde_json::{Value, json};

use super::adoption::adopted;
use super::projects::created_for;
use super::{Inner, KubernetesBackend};
use crate::cluster::{call, call_unless};
use crate::ledger::ObjectRef;
use crate::movers::{busy, refused};

/// The kind of the volumes behind claims.
const VOLUME: &str = "PersistentVolume";
/// How long the driver remembers whether it may patch persistent volumes.
const RIGHT_AGE: Duration = Duration::from_secs(10);
/// The longest part of a claim's name that it keeps when it is set aside.
const NAME_MAX: usize = 200;

/// The persistent volume of a claim, unless another claim has taken it.
fn volume_of(claim: &DynamicObject) -> Option<&str> {
    let name = claim.data["spec"]["volumeName"].as_str();
    name.filter(|name| !name.is_empty() && claim.data["status"]["phase"] != "Lost")
}

fn kept(claim: &DynamicObject) -> Option<KeptVolume> {
    let keeping = serde_json::from_str(claim.annotations().get(KEEPING_ANNOTATION)?);
    with_note(claim, keeping.ok()?)
}

/// A bound claim without an owner, in a namespace of the federation.
fn unowned(claim: &DynamicObject, place: &DynamicObject) -> Option<KeptVolume> {
    let source = adopted(place).map(|_| format!("Namespace/{}", place.name_any()));
    let keeping = Keeping {
        app: AppKey::new(created_for(place)?, plain::APP),
        uid: claim.uid()?.parse().ok()?,
        epoch: Epoch::default(),
        claim: claim.name_any(),
        source: source.unwrap_or_default(),
        reason: KeptReason::Unowned,
        since: Timestamp::from_millis(claim.creation_timestamp()?.0.as_millisecond()),
        until: None,
        may_expire: false,
        writes: Some(Writes::OnlyHere),
        was_removed: false,
        origin: None,
    };
    with_note(claim, keeping)
}

fn with_note(claim: &DynamicObject, keeping: Keeping) -> Option<KeptVolume> {
    let size = [
        "/status/capacity/storage",
        "/spec/resources/requests/storage",
    ];
    let size = size
        .iter()
        .find_map(|pointer| claim.data.pointer(pointer)?.as_str());
    Some(KeptVolume {
        keeping,
        id: claim.uid()?,
        location: format!("{}/{}", claim.namespace()?, claim.name_any()),
        size: size.unwrap_or_default().to_owned(),
        bound: volume_of(claim).is_some(),
        can_set_aside: false,
    })
}

async fn merge(api: &Api<DynamicObject>, name: &str, patch: &Value) -> Result<(), BackendError> {
    let (what, params) = (format!("changing `{name}`"), PatchParams::default());
    call(&what, api.patch(name, &params, &Patch::Merge(patch)))
        .await
        .map(drop)
}

/// Deletes a claim, unless it has changed since it was read.
async fn delete(api: &Api<DynamicObject>, claim: &DynamicObject) -> Result<(), BackendError> {
    let (name, mut params) = (claim.name_any(), DeleteParams::background());
    params.preconditions = Some(Preconditions {
        uid: claim.uid(),
        resource_version: claim.resource_version(),
    });
    let what = format!("deleting claim `{name}`");
    call_unless(404, &what, api.delete(&name, &params))
        .await
        .map(drop)
}

impl Inner {
    /// The kept claims of the applications of a namespace of the federation, or of all.
    pub(super) async fn kept_claims(
        &self,
        namespace: Option<&str>,
    ) -> Result<Vec<(DynamicObject, KeptVolume)>, BackendError> {
        let api = match self.core(CLAIM, None).await {
            Err(error) if error.code == Code::Unsupported => return Ok(Vec::new()),
            api => api?,
        };
        let params = ListParams::default().labels(KEPT_LABEL);
        let mut claims = Vec::new();
        for claim in call("reading the kept volumes", api.list(&params)).await? {
            if let Some(volume) =
                kept(&claim).filter(|_| self.is_own(claim.metadata.labels.as_ref()))
                && namespace.is_none_or(|name| volume.keeping.app.namespace == name)
                && self
                    .is_for(&claim.namespace().unwrap_or_default(), &volume.keeping.app)
                    .await?
            {
                claims.push((claim, volume));
            }
        }
        Ok(claims)
    }

    pub(super) async fn kept_volumes(&self) -> Result<Vec<KeptVolume>, BackendError> {
        let mut volumes = Vec::new();
        for (claim, mut volume) in self.kept_claims(None).await? {
            volume.can_set_aside = self.may_rebind(volume_of(&claim)).await?
                && !(self.would_share(volume_of(&claim), &volume.keeping.claim)).await?;
            volumes.push(volume);
        }
        Ok(volumes)
    }

    /// Whether an object is the persistent volume of a kept claim. Kubernetes would not let it go.
    pub(super) async fn holds_kept_claim(
        &self,
        object: &ObjectRef,
        found: &DynamicObject,
    ) -> Result<bool, BackendError> {
        let text = |key: &str| found.data["spec"]["claimRef"][key].as_str();
        let Some((namespace, name)) = text("namespace")
            .zip(text("name"))
            .filter(|_| object.kind == VOLUME)
        else {
            return Ok(false);
        };
        let api = self.core(CLAIM, Some(namespace)).await?;
        let claim = call_unless(404, "reading a claim", api.get(name)).await?;
        Ok(claim.is_some_and(|claim| claim.labels().contains_key(KEPT_LABEL)))
    }

    /// Whether the driver may give a persistent volume to another claim.
    async fn may_rebind(&self, volume: Option<&str>) -> Result<bool, BackendError> {
        let known = self
            .may_rebind
            .lock()
            .filter(|(_, at)| at.elapsed() < RIGHT_AGE);
        let (Some(volume), None) = (volume, known) else {
            return Ok(volume.is_some() && known.is_some_and(|(may, _)| may));
        };
        let tried = async {
            let (api, params) = (
                self.core(VOLUME, None).await?,
                PatchParams::default().dry_run(),
            );
            call_unless(
                404,
                "checking a right",
                api.patch(volume, &params, &Patch::Merge(json!({}))),
            )
            .await
        };
        let may = match tried.await {
            Ok(None) => return Ok(false),
            Err(error) if error.code.is_temporary() => return Err(error),
            answer => answer.is_ok(),
        };
        *self.may_rebind.lock() = Some((may, Instant::now()));
        Ok(may)
    }

    /// The API of the claims beside a kept volume, and its claim if that still exists.
    async fn claim_of(
        &self,
        volume: &KeptVolume,
    ) -> Result<(Api<DynamicObject>, Option<DynamicObject>), BackendError> {
        let (namespace, name) = volume.location.split_once('/').unwrap_or_default();
        let api = self.core(CLAIM, Some(namespace)).await?;
        let claim = call_unless(404, "reading a kept volume", api.get(name)).await?;
        let is_it = |claim: &DynamicObject| {
            let is_unowned = volume.keeping.reason == KeptReason::Unowned;
            claim.uid().as_ref() == Some(&volume.id) && kept(claim).is_none() == is_unowned
        };
        Ok((api, claim.filter(is_it)))
    }

    pub(super) async fn keep(&self, location: &str, keeping: &Keeping) -> Result<(), BackendError> {
        let (namespace, name) = location.split_once('/').unwrap_or_default();
        let owner = self
            .read_namespace(namespace)
            .await?
            .and_then(|found| found.uid());
        let owner = owner.ok_or_else(|| busy(format!("namespace `{namespace}` was not found")))?;
        let mut metadata = json!({
            "labels": {UID_LABEL: null, TRANSFER: null, KEPT_LABEL: keeping.reason},
            "annotations": {KEEPING_ANNOTATION: json!(keeping).to_string(), REUSED_ANNOTATION: null,
                ORIGIN_ANNOTATION: null, TRANSFER: null, CAPTURED: null},
            "ownerReferences": [{"apiVersion": "v1", "kind": "Namespace", "name": namespace, "uid": owner}],
        });
        for (key, own) in self.marks() {
            metadata["labels"][key] = own.into();
        }
        merge(
            &self.core(CLAIM, Some(namespace)).await?,
            name,
            &json!({"metadata": metadata}),
        )
        .await
    }

    async fn reuse(&self, volume: &KeptVolume, uid: AppUid) -> Result<(), BackendError> {
        let (api, Some(claim)) = self.claim_of(volume).await? else {
            return Ok(());
        };
        let Keeping {
            claim: name,
            source,
            ..
        } = &volume.keeping;
        if claim.metadata.deletion_timestamp.is_some() {
            return Err(busy(format!("claim `{name}` is still being deleted")));
        }
        if claim.name_any() != *name && !self.rename(&api, &claim, name).await? {
            // The application has a claim of this name again.
            return Ok(());
        }
        let is_listed =
            source.starts_with(CLAIM) || claim.annotations().contains_key(DATA_ANNOTATION);
        let label = is_listed.then_some(uid);
        let origin = (volume.keeping.origin.as_ref()).map(|origin| json!(origin).to_string());
        let metadata = json!({
            "labels": {UID_LABEL: label, KEPT_LABEL: null, FEDERATION_LABEL: null, SITE_LABEL: null},
            "annotations": {KEEPING_ANNOTATION: null, REUSED_ANNOTATION: format!("{uid} {source}"),
                ORIGIN_ANNOTATION: origin},
            "ownerReferences": null,
        });
        merge(&api, name, &json!({"metadata": metadata})).await
    }

    pub(super) async fn set_aside(&self, volume: &KeptVolume) -> Result<(), BackendError> {
        let (api, Some(claim)) = self.claim_of(volume).await? else {
            return Ok(());
        };
        let name = format!("{:.NAME_MAX$}-kept-{:.8}", volume.keeping.claim, volume.id);
        if claim.metadata.deletion_timestamp.is_none() {
            self.rename(&api, &claim, &name).await?;
        }
        Self::has_gone(&api, &claim, &format!("renamed to `{name}`")).await
    }

    /// Gives the volumes that a move has left the names of their claims again. They stay kept.
    /// Returns the instant of their data.
    pub(super) async fn put_back(
        &self,
        workload: &Workload,
        left: &Left,
    ) -> Result<Option<Timestamp>, BackendError> {
        let (all, mut times) = (
            self.kept_claims(Some(&workload.app.namespace)).await?,
            Vec::new(),
        );
        for name in &left.claims {
            let own = all
                .iter()
                .filter(|(claim, KeptVolume { keeping, bound, .. })| {
                    let exists = *bound && claim.metadata.deletion_timestamp.is_none();
                    exists
                        && (keeping.uid, &keeping.claim) == (workload.uid, name)
                        && left.has(keeping)
                });
            let newest = own.max_by_key(|(_, one)| (one.keeping.epoch, !one.is_in_place()));
            let (claim, volume) = newest
                .ok_or_else(|| refused(format!("the kept volume of claim `{name}` is gone")))?;
            let api = self
                .core(CLAIM, claim.metadata.namespace.as_deref())
                .await?;
            if !volume.is_in_place() && !self.rename(&api, claim, name).await? {
                return Err(refused(format!(
                    "another claim has the name `{name}`; remove it"
                )));
            }
            times.push(volume.keeping.since);
        }
        Ok(times.into_iter().min())
    }

    async fn unowned_claims(&self) -> Result<Vec<KeptVolume>, BackendError> {
        self.load().await?;
        let params =
            ListParams::default().labels(&format!("!{KEPT_LABEL},!{TRANSFER},!{UID_LABEL}"));
        let mut claims = call(
            "reading the claims",
            self.core(CLAIM, None).await?.list(&params),
        )
        .await?
        .items;
        claims.retain(|one| {
            one.owner_references().is_empty() && one.data["status"]["phase"] == "Bound"
        });
        let mut volumes = Vec::new();
        if claims.is_empty() {
            return Ok(volumes);
        }
        let apps = Vec::from_iter(
            self.known
                .lock()
                .iter()
                .map(|(uid, one)| (*uid, one.ledger.namespace.clone())),
        );
        for (uid, place) in apps {
            let own = self.data_of_operators(uid).await?;
            claims.retain(|one| {
                own.is_empty()
                    || one.namespace().as_ref() != Some(&place)
                    || !own.contains(&one.name_any())
            });
        }
        for place in self.own_namespaces().await? {
            let here = claims
                .iter()
                .filter(|one| one.metadata.namespace == place.metadata.name);
            volumes.extend(here.filter_map(|claim| unowned(claim, &place)));
        }
        Ok(volumes)
    }

    async fn has_gone(
        api: &Api<DynamicObject>,
        claim: &DynamicObject,
        fate: &str,
    ) -> Result<(), BackendError> {
        let name = claim.name_any();
        match call_unless(404, "reading a kept volume", api.get(&name)).await? {
            Some(found) if found.uid() == claim.uid() => Err(busy(format!(
                "the kept claim `{name}` is still being {fate}"
            ))),
            _ => Ok(()),
        }
    }

    /// Gives the volume of a claim to a new claim of another name, and deletes the old one. The
    /// volume always belongs to a claim that exists, so Kubernetes never reclaims it. `false`: the
    /// name belongs to a claim of another volume.
    async fn rename(
        &self,
        api: &Api<DynamicObject>,
        claim: &DynamicObject,
        name: &str,
    ) -> Result<bool, BackendError> {
        self.check_unused(claim).await?;
        let (mut spec, what) = (
            claim.data["spec"].clone(),
            format!("creating claim `{name}`"),
        );
        let Some(volume) = spec["volumeName"].as_str().map(str::to_owned) else {
            return Err(busy(format!("claim `{}` has no volume", claim.name_any())));
        };
        if let Some(spec) = spec.as_object_mut() {
            spec.retain(|key, _| !key.starts_with("dataSource"));
        }
        let mut annotations = claim.annotations().clone();
        // With these, Kubernetes would take the new claim for one that has lost its volume.
        annotations.retain(|key, _| !key.starts_with("pv.kubernetes.io/"));
        let metadata = json!({"name": name, "labels": claim.labels(), "annotations": annotations, "ownerReferences": claim.owner_references()});
        let new = json!({"apiVersion": "v1", "kind": CLAIM, "metadata": metadata, "spec": spec});
        let new: DynamicObject =
            serde_json::from_value(new).map_err(|error| busy(format!("{what}: {error}")))?;
        let new = match call_unless(409, &what, api.create(&PostParams::default(), &new)).await? {
            Some(new) => new,
            None => call(&what, api.get(name)).await?,
        };
        if new.labels().contains_key(TRANSFER) {
            return Err(busy(format!("claim `{name}` still belongs to a transfer")));
        }
        if new.data["spec"]["volumeName"] != volume.as_str() {
            return Ok(false);
        }
        if new.metadata.deletion_timestamp.is_some() {
            return Err(busy(format!("claim `{name}` is still being deleted")));
        }
        let reference = json!({"name": name, "uid": new.uid(), "resourceVersion": null});
        merge(
            &self.core(VOLUME, None).await?,
            &volume,
            &json!({"spec": {"claimRef": reference}}),
        )
        .await?;
        // The old claim changes now: Kubernetes marks it as lost.
        let mut old = claim.clone();
        old.metadata.resource_version = None;
        delete(api, &old).await.map(|()| true)
    }

    /// Fails while a pod mounts the claim. Deletes the pods that stay only for their logs, because
    /// Kubernetes keeps a claim even for a pod that has ended.
    async fn check_unused(&self, claim: &DynamicObject) -> Result<(), BackendError> {
        let (name, api) = (
            claim.name_any(),
            self.core("Pod", claim.metadata.namespace.as_deref())
                .await?,
        );
        let pods = call("listing pods", api.list(&ListParams::default())).await?;
        let mounts = |pod: &&DynamicObject| mounted_by(&pod.data["spec"]).any(|one| one == name);
        let (ended, others): (Vec<_>, Vec<_>) =
            (pods.iter().filter(mounts)).partition(|pod| self.jobs.is_of_ended_job(pod));
        for pod in ended {
            let (name, params) = (pod.name_any(), DeleteParams::default());
            call_unless(404, "deleting an ended pod", api.delete(&name, &params)).await?;
        }
        match others.first() {
            Some(pod) => Err(busy(format!(
                "pod `{}` still mounts the kept claim `{name}`",
                pod.name_any()
            ))),
            None => Ok(()),
        }
    }

    pub(super) async fn delete_volume(&self, volume: &KeptVolume) -> Result<(), BackendError> {
        let (api, Some(claim)) = self.claim_of(volume).await? else {
            return Ok(());
        };
        if volume_of(&claim).is_some() != volume.bound {
            return Err(busy(format!("claim `{}` has changed", claim.name_any())));
        }
        self.check_unused(&claim).await?;
        self.spare_directory(Some(&volume.id)).await?;
        delete(&api, &claim).await?;
        Self::has_gone(&api, &claim, "removed").await
    }
}

#[async_trait]
impl Volumes for KubernetesBackend {
    async fn claims(&self, uid: AppUid) -> Result<Vec<Claim>, BackendError> {
        let inner = &self.inner();
        match inner.ledger_of(uid).await? {
            Some(ledger) => inner.own_claims(&ledger).await,
            None => Ok(Vec::new()),
        }
    }

    async fn left_claims(&self, workload: &Workload) -> Result<Vec<Claim>, BackendError> {
        self.inner().left_claims(workload).await
    }

    async fn kept_volumes(&self) -> Result<Vec<KeptVolume>, BackendError> {
        self.inner().kept_volumes().await
    }

    async fn unowned_claims(&self) -> Result<Vec<KeptVolume>, BackendError> {
        match self.inner().unowned_claims().await {
            Err(error) if matches!(error.code, Code::Unsupported | Code::Forbidden) => {
                Ok(Vec::new())
            }
            found => found,
        }
    }

    async fn claims_changed(&self) {
        let changed = Arc::clone(&self.inner().claims_changed);
        changed.notified().await;
    }

    async fn change_volume(&self, change: &VolumeChange) -> Result<(), BackendError> {
        let inner = &self.inner();
        match change {
            VolumeChange::Keep(location, keeping) => inner.keep(location, keeping).await,
            VolumeChange::Reuse(volume, uid) => inner.reuse(volume, *uid).await,
            VolumeChange::SetAside(volume) => inner.set_aside(volume).await,
            VolumeChange::Delete(volume) => inner.delete_volume(volume).await,
        }
    }

    async fn note_origin(&self, location: &str, origin: &Origin) -> Result<(), BackendError> {
        self.inner().note_origin(location, origin).await
    }

    async fn has_claims(&self, app: &AppKey, names: &[String]) -> Result<bool, BackendError> {
        self.inner().has_claims(app, names).await
    }
}
