//! The Jobs and claims that controllers have created for applications, what users can do to
//! dependents, and the events of objects.

use std::collections::{BTreeMap, BTreeSet};

use krake_driver::{Alteration, BackendError, Code, Dependent, DependentKind, is_shown_as_claim};
use krake_model::Viewed as _;
use kube::ResourceExt as _;
use kube::api::{Api, DeleteParams, DynamicObject, ListParams, Patch, PatchParams, Preconditions};
use serde_json::{Value, json};

use super::Inner;
use super::instances::labelled;
use crate::cluster::{call, status_code, write};
use crate::ledger::Ledger;

impl Inner {
    /// The ledgers of the applications of a namespace of the federation, or of all.
    pub(super) async fn ledgers_in(
        &self,
        namespace: Option<&str>,
    ) -> Result<Vec<Ledger>, BackendError> {
        self.load().await?;
        let known = self.known.lock();
        let ledgers = known.values().map(|known| &known.ledger);
        let ledgers = ledgers.filter(|one| namespace.is_none_or(|name| one.app.namespace == name));
        Ok(ledgers.cloned().collect())
    }

    pub(super) async fn api_for_dependents(
        &self,
        kind: DependentKind,
        place: &str,
    ) -> Result<Api<DynamicObject>, BackendError> {
        let version = match kind.group() {
            "" => "v1".to_owned(),
            group => format!("{group}/v1"),
        };
        let (resource, _) = self.cluster.resource(&version, kind.name()).await?;
        Ok(self.api(&resource, Some(place)))
    }

    /// The Jobs whose owner is an object of an application.
    pub(super) async fn owned_jobs(
        &self,
        namespace: Option<&str>,
    ) -> Result<Vec<Dependent>, BackendError> {
        let mut ledgers = self.ledgers_in(namespace).await?;
        ledgers.retain(|ledger| {
            let mut objects = ledger.objects.iter();
            objects.any(|one| {
                one.has_kind(krake_workload::jobs::JobKind::CronJob)
                    || krake_workload::is_custom(&one.api_version)
            })
        });
        let places: BTreeSet<&String> = ledgers.iter().map(|one| &one.namespace).collect();
        let mut found = Vec::new();
        for place in places {
            let api = self.api_for_dependents(DependentKind::Job, place).await?;
            for job in call("listing Jobs", api.list(&ListParams::default())).await? {
                let root = self.root_of(&job.metadata).await?.map(|(uid, _)| uid);
                let mut here = ledgers.iter().filter(|one| one.namespace == *place);
                let ledger = here.find(|one| Some(one.uid) == root);
                found.extend(ledger.map(|ledger| dependent(&ledger.app, job)));
            }
        }
        Ok(found)
    }

    /// A Job that no application has any more. The cache may lack its last status.
    pub(super) async fn kept_job(
        &self,
        namespace: &str,
        name: &str,
    ) -> Result<Option<Value>, BackendError> {
        let Some(kept) = self.jobs.ended_job(namespace, name) else {
            return Ok(None);
        };
        let api = self
            .api_for_dependents(DependentKind::Job, kept.view().namespace())
            .await?;
        Ok(call("reading a Job", api.get_opt(name))
            .await?
            .map(|job| json!(job)))
    }

    /// The claims that controllers have created, and the kept ones that they would get back.
    pub(super) async fn controlled_claims(
        &self,
        namespace: Option<&str>,
    ) -> Result<Vec<Dependent>, BackendError> {
        let mut found = BTreeMap::new();
        let ledgers = self.ledgers_in(namespace).await?;
        for (app, claim) in self.created_claims(&ledgers).await? {
            // A claim with this label is a manifest, if only of another application.
            if labelled(&claim.metadata).is_none() {
                found.insert(claim.uid(), dependent(app, claim));
            }
        }
        // These are read last, so that a claim which is being kept right now is in one of the lists.
        for (mut claim, volume) in self.kept_claims(namespace).await? {
            found.remove(&claim.uid());
            if is_shown_as_claim(&volume) {
                claim.metadata.owner_references = None;
                found.insert(claim.uid(), dependent(&volume.keeping.app, claim));
            }
        }
        Ok(found.into_values().collect())
    }

    pub(super) async fn alter(
        &self,
        (kind, object): (DependentKind, &Value),
        alteration: &Alteration,
        dry_run: bool,
    ) -> Result<Option<Value>, BackendError> {
        let (api, name) = (
            self.api_for_dependents(kind, object.view().namespace())
                .await?,
            object.view().name(),
        );
        let deletes = matches!(alteration, Alteration::Delete { .. });
        let place = object.view().namespace();
        if deletes && kind == DependentKind::Claim && self.adoption_of(place).await?.is_some() {
            let message = format!(
                "the claims of an adopted namespace are always kept: ask the site's operator to run `kubectl delete pvc {name} -n {place}` in the cluster"
            );
            return Err(BackendError::new(Code::Forbidden, message));
        }
        if deletes && kind == DependentKind::Claim && !dry_run {
            self.spare_directory(Some(object.view().uid())).await?;
        }
        if !deletes && kind == DependentKind::Pod {
            self.require_own(object).await?;
        }
        let params = PatchParams {
            dry_run,
            ..PatchParams::default()
        };
        // A UID cannot be changed, so the cluster refuses a patch with it for another object.
        let mut patch = json!({"metadata": {"uid": object.view().uid()}});
        let request = async {
            match alteration {
                Alteration::Delete { grace_seconds } => {
                    let params = DeleteParams {
                        dry_run,
                        grace_period_seconds: *grace_seconds,
                        preconditions: Some(Preconditions {
                            uid: Some(object.view().uid().to_owned()),
                            resource_version: None,
                        }),
                        ..DeleteParams::background()
                    };
                    let deleted = api.delete(name, &params).await?;
                    Ok(deleted.either(|left| json!(left), |_| object.clone()))
                }
                Alteration::Grow(size) => {
                    patch["spec"] = json!({"resources": {"requests": {"storage": size}}});
                    Ok(json!(api.patch(name, &params, &Patch::Merge(patch)).await?))
                }
                Alteration::Relabel(metadata) => {
                    for part in ["labels", "annotations"]
                        .into_iter()
                        .filter(|it| metadata[it].is_object())
                    {
                        patch["metadata"][part] = metadata[part].clone();
                    }
                    Ok(json!(api.patch(name, &params, &Patch::Merge(patch)).await?))
                }
                Alteration::Debug(containers) => {
                    patch["spec"] = json!({"ephemeralContainers": containers});
                    let (part, patch) = ("ephemeralcontainers", Patch::Strategic(patch));
                    Ok(json!(
                        api.patch_subresource(part, name, &params, &patch).await?
                    ))
                }
            }
        };
        let request = async {
            match request.await {
                Err(error) if matches!(status_code(&error), Some(404 | 409)) => Ok(None),
                answer => answer.map(Some),
            }
        };
        write(&format!("{}/{name}", kind.name()), request).await
    }

    /// The events of a component or a dependent of the applications of a namespace.
    pub(super) async fn events_about(
        &self,
        namespace: &str,
        (kind, name): (&str, &str),
    ) -> Result<Vec<Value>, BackendError> {
        let (mut objects, mut events) = (Vec::new(), Vec::new());
        for ledger in self.ledgers_in(Some(namespace)).await? {
            let mut own = ledger.objects.iter();
            let object = own.find(|one| one.kind == kind && one.name == name);
            let found = object.and_then(|one| self.cache.get(ledger.uid, one, &ledger.namespace));
            if let Some(found) = found {
                events.extend(self.jobs.failure_event(ledger.uid, &found));
                objects.push(Value::clone(&found));
            }
        }
        let dependents = if kind == DependentKind::Job.name() {
            objects.extend(self.jobs.ended_job(namespace, name));
            self.owned_jobs(Some(namespace)).await?
        } else if kind == DependentKind::Claim.name() {
            self.controlled_claims(Some(namespace)).await?
        } else {
            Vec::new()
        };
        let dependents = dependents.into_iter().map(|one| one.object);
        objects.extend(dependents.filter(|object| object.view().name() == name));
        for object in objects {
            let api = self.core("Event", object.view().try_namespace());
            let params = ListParams::default()
                .fields(&format!("involvedObject.uid={}", object.view().uid()));
            let found = call("reading events", api.await?.list(&params)).await?;
            events.extend(found.iter().map(|event| json!(event)));
        }
        Ok(events)
    }
}

fn dependent(app: &krake_model::AppKey, mut object: DynamicObject) -> Dependent {
    object.metadata.managed_fields = None;
    Dependent {
        app: app.clone(),
        object: json!(object),
    }
}
