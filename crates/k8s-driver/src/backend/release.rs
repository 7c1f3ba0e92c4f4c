//! Lets a namespace go: removes Krake's marks, and leaves its objects to their earlier tools.

use std::collections::BTreeSet;

use futures::future::{BoxFuture, FutureExt as _};
use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use krake_driver::{BackendError, Code, Release};
use krake_model::keys::{ADOPTED, KEPT_LABEL, ORIGIN_ANNOTATION, REUSED_ANNOTATION, is_reserved};
use krake_model::{AppUid, Viewed as _};
use krake_workload::data::CLAIM;
use krake_workload::list;
use kube::ResourceExt as _;
use kube::api::{Api, DeleteParams, DynamicObject, ListParams, Patch, PatchParams};
use serde_json::{Value, json};

use super::adoption::adopted;
use super::instances::labelled;
use super::objects::scrubbed;
use super::places::MANAGED_BY;
use super::projects::{DESCRIPTION, created_for, requested_for};
use super::{AT_ONCE, Inner, MANAGER};
use crate::cluster::{call, call_unless, write};
use crate::ledger::{Ledger, ObjectRef};

/// The release of which an object is one of Helm's records.
pub(super) fn helm_release_of(object: &Value) -> Option<&str> {
    let name = object.view().label("name");
    name.filter(|_| object["type"] == "helm.sh/release.v1")
}

pub(super) async fn merge(
    api: &Api<DynamicObject>,
    name: &str,
    patch: &Value,
) -> Result<(), BackendError> {
    let params = PatchParams {
        field_manager: Some(MANAGER.to_owned()),
        ..PatchParams::default()
    };
    let what = format!("changing `{name}`");
    write(&what, api.patch(name, &params, &Patch::Merge(patch)))
        .await
        .map(drop)
}

/// Adds to a merge patch what removes Krake's labels and annotations from this very object.
fn unmarking(found: &DynamicObject, mut patch: Value) -> Value {
    let metadata = &mut patch["metadata"];
    metadata["uid"] = json!(found.uid());
    for (part, marks) in [
        ("labels", found.labels()),
        ("annotations", found.annotations()),
    ] {
        for key in marks.keys().filter(|key| is_reserved(key)) {
            metadata[part][key] = Value::Null;
        }
    }
    patch
}

/// The field managers of a plain object take the driver's place. Their next apply then has no
/// conflict with it, and removes the fields that it drops.
fn handed_back(found: &DynamicObject, mut patch: Value) -> Value {
    let of_federation = list(&patch["metadata"], "managedFields").iter();
    let mut managers = Vec::from_iter(of_federation.cloned());
    managers.retain(|one| one.get("subresource").is_none());
    let others = found.managed_fields().iter().map(|one| json!(one));
    let others: Vec<Value> = others
        .filter(|other| {
            let keys = ["manager", "operation", "subresource"];
            let is_same = |one: &Value| keys.iter().all(|key| one[key] == other[key]);
            other["manager"] != MANAGER && !managers.iter().any(is_same)
        })
        .collect();
    managers.extend(others);
    patch["metadata"]["managedFields"] = managers.into();
    patch
}

impl Inner {
    pub(super) async fn place_to_release(&self, of: &str) -> Result<Option<String>, BackendError> {
        let place = self.find_place(of).await?;
        let found = self.read_namespace(&place).await?;
        if found.is_none_or(|found| created_for(&found) != Some(of)) {
            return Ok(None);
        }
        self.try_to_change(&place).await.map(|()| Some(place))
    }

    /// See [`krake_driver::Adoption::release`].
    pub(super) async fn release(&self, release: &Release) -> Result<(), BackendError> {
        self.load().await?;
        let place = &release.place;
        // Once the namespace has no mark, Helm may have written newer records.
        let found = self.read_namespace(place).await?;
        if let Some(found) = found.filter(|found| created_for(found).is_some()) {
            self.write_helm_records(&found, &release.helm).await?;
        }
        // This comes before the ledgers go, because the driver removes its empty namespaces.
        self.give_back(place).await?;
        for uid in &release.apps {
            self.release_app(*uid, release).await?;
        }
        self.release_claims(place).await
    }

    /// Removes Krake's marks from a namespace. Its Pod Security level stays.
    pub(super) async fn give_back(&self, name: &str) -> Result<(), BackendError> {
        let found = self.read_namespace(name).await?;
        if let Some(found) = found.filter(|found| created_for(found).is_some()) {
            self.unconfine(name).await?;
            let mut patch = json!({"metadata": {"annotations": {ADOPTED: null}}});
            let (key, krake) = MANAGED_BY;
            if found.labels().get(key).is_some_and(|by| by == krake) {
                patch["metadata"]["labels"][key] = Value::Null;
            }
            if requested_for(&found).is_some() {
                patch["metadata"]["annotations"][DESCRIPTION] = Value::Null;
            }
            let api = self.core("Namespace", None).await?;
            merge(&api, name, &unmarking(&found, patch)).await?;
        }
        self.namespaces.lock().remove(name);
        self.places.lock().forget(name);
        self.confinement.forget_place(name);
        Ok(())
    }

    /// Makes the cluster's records of the federation's Helm releases equal to `records`.
    async fn write_helm_records(
        &self,
        namespace: &DynamicObject,
        records: &[Value],
    ) -> Result<(), BackendError> {
        let mut releases = adopted(namespace).unwrap_or_default().releases;
        let current = records.iter().filter_map(helm_release_of);
        releases.extend(current.map(str::to_owned));
        if releases.is_empty() {
            return Ok(());
        }
        let api = self.core("Secret", Some(&namespace.name_any())).await?;
        let mut written = BTreeSet::new();
        for record in records {
            let name = record.view().name();
            let (params, patch) = (PatchParams::apply(MANAGER).force(), Patch::Apply(record));
            let applied = write(
                &format!("Secret `{name}`"),
                api.patch(name, &params, &patch),
            )
            .await;
            applied.map_err(|error| scrubbed(error, record))?;
            written.insert(name);
        }
        let params = ListParams::default().labels("owner=helm");
        for found in call("reading Helm's releases", api.list_metadata(&params)).await? {
            let (name, release) = (found.name_any(), found.labels().get("name"));
            if release.is_some_and(|of| releases.contains(of)) && !written.contains(name.as_str()) {
                let (what, params) = (format!("Secret `{name}`"), DeleteParams::background());
                call_unless(404, &what, api.delete(&name, &params)).await?;
            }
        }
        Ok(())
    }

    async fn release_app(&self, uid: AppUid, release: &Release) -> Result<(), BackendError> {
        let api = self.core("ConfigMap", Some(&release.place)).await?;
        let name = Ledger::name(uid);
        // After a restart, the driver has not loaded the ledgers of a namespace without its label.
        let noted = json!(call("reading the ledger", api.get_opt(&name)).await?);
        let ledger = self.ledger_of(uid).await?;
        let ledger = ledger.or_else(|| Ledger::from_config_map(&noted));
        let objects = ledger.map(|ledger| ledger.objects).unwrap_or_default();
        let calls: Vec<BoxFuture<'_, _>> = objects
            .iter()
            .map(|object| self.release_object(uid, object, release).boxed())
            .collect();
        let calls = stream::iter(calls).buffer_unordered(AT_ONCE);
        calls.try_collect::<()>().await?;
        self.forget(uid);
        self.forget_orders(uid);
        self.rewired.notify_one();
        let params = DeleteParams::background();
        call_unless(404, "removing the ledger", api.delete(&name, &params))
            .await
            .map(drop)
    }

    async fn release_object(
        &self,
        uid: AppUid,
        object: &ObjectRef,
        release: &Release,
    ) -> Result<(), BackendError> {
        let api = match self.api_for(object, &release.place).await {
            Err(error) if error.code == Code::Unsupported => return Ok(()),
            api => api?,
        };
        let found = match call(&object.to_string(), api.get_opt(&object.name)).await {
            // The ledger also lists objects that the driver had no right to write.
            Err(error) if error.code == Code::Forbidden => None,
            found => found?,
        };
        let Some(found) = found.filter(|found| labelled(&found.metadata) == Some(uid)) else {
            return Ok(());
        };
        let mut patches = release.patches.iter();
        let patch = patches.find(|patch| ObjectRef::of(patch).as_ref() == Some(object));
        let patch = patch.map_or_else(|| json!({}), |patch| handed_back(&found, patch.clone()));
        merge(&api, &object.name, &unmarking(&found, patch)).await
    }

    /// Makes kept claims ordinary ones, so that no time limit of this site ends them.
    async fn release_claims(&self, place: &str) -> Result<(), BackendError> {
        let api = self.core(CLAIM, Some(place)).await?;
        for claim in call("reading the claims", api.list(&ListParams::default())).await? {
            let patch = if claim.labels().contains_key(KEPT_LABEL) {
                json!({"metadata": {"ownerReferences": null}})
            } else if [REUSED_ANNOTATION, ORIGIN_ANNOTATION]
                .iter()
                .any(|key| claim.annotations().contains_key(*key))
            {
                json!({})
            } else {
                continue;
            };
            if self.is_own(Some(claim.labels())) {
                merge(&api, &claim.name_any(), &unmarking(&claim, patch)).await?;
            }
        }
        Ok(())
    }
}
