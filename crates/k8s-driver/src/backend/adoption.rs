//! Takes over the objects of a namespace that the site's operator has given to the federation.
//!
//! An adopted plain object has the UID of its object in the cluster. No user can choose a UID, so
//! that UID and the operator's mark on the namespace are the proof that the driver may take it.

use std::collections::{BTreeMap, BTreeSet};

use async_trait::async_trait;
use futures::future::{BoxFuture, FutureExt as _};
use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use krake_driver::{Adoption, BackendError, Code, Contents, Release, Workload, admit_namespace};
use krake_model::keys::{ADOPTED, LEDGER_LABEL, NAMESPACE_LABEL, UID_LABEL};
use krake_model::{Timestamp, Viewed as _};
use krake_workload::digest;
use krake_workload::shipped::origin;
use kube::ResourceExt as _;
use kube::api::{Api, DynamicObject, ListParams, Patch, PatchParams};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::objects::{reference, scrubbed};
use super::projects::created_for;
use super::release::{helm_release_of, merge};
use super::{AT_ONCE, Inner, KubernetesBackend, MANAGER};
use crate::cluster::{call, write};
use crate::ledger::{Ledger, ObjectRef, POD_SECURITY_LABEL};
use crate::readiness::runs_once;

/// The most objects of one kind that are read.
const LISTED_MAX: u32 = 10_000;
/// The fields whose change would restart pods, or give a Service another address.
const UNTOUCHED: [&str; 3] = ["/spec/template", "/spec/clusterIP", "/spec/ports"];

/// What the driver has to remember of an adoption.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Adopted {
    /// The UIDs of the objects that run once. The driver never creates these.
    runs: BTreeSet<String>,
    /// The names of Helm's releases. Their Secrets in the cluster are outdated from now on.
    pub(super) releases: BTreeSet<String>,
    /// When it was adopted. It stays open until the site's operator closes it after that.
    pub(super) at: Timestamp,
}

/// What was noted on a namespace, if it is adopted.
pub(super) fn adopted(namespace: &DynamicObject) -> Option<Adopted> {
    let note = namespace.annotations().get(ADOPTED)?;
    Some(serde_json::from_str(note).unwrap_or_default())
}

/// The field managers of an object that the driver is about to apply for the first time.
///
/// An apply removes a field only if no other manager owns it, so the earlier ones go. The driver
/// does not get their fields, and its first apply therefore removes none. The exception is the time
/// to live of a Job, which the federation keeps. The label is there because a cluster would take an
/// empty list for an object whose fields all belong to an unknown manager.
fn managers(object: &ObjectRef, found: &DynamicObject) -> Value {
    let mut fields = json!({"f:metadata": {"f:labels": {format!("f:{UID_LABEL}"): {}}}});
    if object.kind == "Job" {
        fields["f:spec"] = json!({"f:ttlSecondsAfterFinished": {}});
    }
    let own = json!({"manager": MANAGER, "operation": "Apply", "apiVersion": object.api_version,
        "fieldsType": "FieldsV1", "fieldsV1": fields});
    let others = found.managed_fields().iter();
    let others = others.filter(|one| one.subresource.is_some());
    others.map(|one| json!(one)).chain([own]).collect()
}

/// Whether objects of a kind only describe others.
fn is_about_others(api_version: &str, kind: &str) -> bool {
    kind == "Event" || api_version.contains("metrics.k8s.io/")
}

impl Inner {
    pub(super) async fn adoption_of(
        &self,
        namespace: &str,
    ) -> Result<Option<Adopted>, BackendError> {
        let found = match self.read_namespace(namespace).await {
            // A node without this right cannot have adopted anything.
            Err(error) if error.code == Code::Forbidden => None,
            found => found?,
        };
        let own = found.filter(|found| self.is_own(Some(found.labels())));
        Ok(own.as_ref().and_then(adopted))
    }

    /// Prepares an object without an application for its first apply, if the operator has given it
    /// to this one. Returns whether that is so.
    pub(super) async fn take_adopted(
        &self,
        workload: &Workload,
        api: &Api<DynamicObject>,
        object: &ObjectRef,
        found: &DynamicObject,
    ) -> Result<bool, BackendError> {
        let (uid, namespace) = (found.uid().unwrap_or_default(), &workload.app.namespace);
        let mut origins = workload.components.iter().filter_map(origin);
        if !origins.any(|(own, _)| own == uid) || self.adoption_of(namespace).await?.is_none() {
            return Ok(false);
        }
        let patch = json!({"metadata": {"uid": uid, "managedFields": managers(object, found)}});
        merge(api, &object.name, &patch).await.map(|()| true)
    }

    /// Notes an adopted Job or Pod as finished if it is gone. The cluster may have removed it
    /// before the driver saw its end, and it must not run again.
    pub(super) async fn has_run_unseen(
        &self,
        manifest: &Value,
        ledger: &Ledger,
    ) -> Result<bool, BackendError> {
        let (object, namespace) = (reference(manifest)?, &ledger.namespace);
        if *namespace != ledger.app.namespace || !runs_once(&object.api_version, &object.kind) {
            return Ok(false);
        }
        let (uid, _) = origin(manifest).unwrap_or_default();
        let noted = self.adoption_of(namespace).await?;
        if !noted.is_some_and(|noted| noted.runs.contains(uid)) {
            return Ok(false);
        }
        let (api, what) = (self.api_for(&object, namespace).await?, object.to_string());
        if call(&what, api.get_opt(&object.name)).await?.is_some() {
            return Ok(false);
        }
        if let Some(known) = self.known.lock().get_mut(&ledger.uid) {
            known.ledger.finished.push((object, digest(manifest)));
            (known.has_run, known.noted) = (true, false);
        }
        Ok(true)
    }

    /// The API that serves an object of an application in this namespace.
    pub(super) async fn api_for(
        &self,
        object: &ObjectRef,
        namespace: &str,
    ) -> Result<Api<DynamicObject>, BackendError> {
        let (version, kind) = (&object.api_version, &object.kind);
        let (resource, namespaced) = self.cluster.resource(version, kind).await?;
        Ok(self.api(&resource, namespaced.then_some(namespace)))
    }

    /// The kinds in namespaces, each in one version, as `apiVersion` and kind.
    pub(super) async fn kinds_to_read(
        &self,
        preferred: &[String],
    ) -> Result<Vec<(String, String)>, BackendError> {
        let mut all = self.cluster.kinds().await?;
        all.sort_by_key(|name| preferred.contains(name));
        let mut chosen = BTreeMap::new();
        for (version, kind) in all.iter().filter_map(|name| name.rsplit_once('/')) {
            if let Some((resource, true)) = self.cluster.known(version, kind)
                && !is_about_others(version, kind)
            {
                let name = (version.to_owned(), kind.to_owned());
                chosen.insert((resource.group, resource.kind), name);
            }
        }
        Ok(chosen.into_values().collect())
    }

    async fn read_kind(
        &self,
        version: &str,
        kind: &str,
        namespace: &str,
    ) -> Result<Vec<Value>, BackendError> {
        let (resource, _) = self.cluster.resource(version, kind).await?;
        let api = self.api(&resource, Some(namespace));
        let params = ListParams::default().limit(LISTED_MAX);
        let list = match call(&resource.plural, api.list(&params)).await {
            // Some kinds are only questions, such as reviews of access.
            Err(error) if error.code == Code::Invalid => return Ok(Vec::new()),
            list => list?,
        };
        if list.metadata.continue_.is_some_and(|more| !more.is_empty()) {
            let why = format!("there are more than {LISTED_MAX} {}", resource.plural);
            return Err(BackendError::new(Code::NoCapacity, why));
        }
        let typed = list.items.into_iter().map(|item| {
            let mut object = json!(item);
            (object["apiVersion"], object["kind"]) = (version.into(), kind.into());
            object
        });
        Ok(typed.collect())
    }

    /// Refuses a namespace that Krake uses already, or that cannot be marked.
    async fn check_free(&self, name: &str) -> Result<(), BackendError> {
        let refuse = |why: String| Err(BackendError::new(Code::Conflict, why));
        let Some(found) = self.read_namespace(name).await? else {
            return refuse(format!("the cluster has no namespace {name}"));
        };
        if found.metadata.deletion_timestamp.is_some() {
            return refuse(format!("the cluster is deleting the namespace {name}"));
        }
        if let Some(of) = created_for(&found).filter(|of| *of != name) {
            return refuse(format!(
                "{name} is the place of a federation's namespace {of}"
            ));
        }
        let ledgers = self.core("ConfigMap", Some(name)).await?;
        let params = ListParams::default().labels(LEDGER_LABEL).limit(1);
        let ledgers = call("looking for ledgers", ledgers.list(&params)).await?;
        if !ledgers.items.is_empty() || !self.is_own(Some(found.labels())) {
            return refuse(format!(
                "a site of Krake uses {name} already: `kubectl get configmaps -n {name} -l {LEDGER_LABEL} --show-labels` shows which"
            ));
        }
        let place = self.find_place(name).await?;
        let other = self.read_namespace(&place).await?;
        if place != name && other.is_some_and(|other| created_for(&other) == Some(name)) {
            return refuse(format!(
                "the federation's {name} has the namespace {place} in this cluster: wait until the site has removed it, or run `krake-node release {name}`"
            ));
        }
        self.try_to_change(name).await
    }

    /// Fails if the node may not change a namespace.
    pub(super) async fn try_to_change(&self, name: &str) -> Result<(), BackendError> {
        let (api, what) = (
            self.core("Namespace", None).await?,
            format!("changing namespace `{name}`"),
        );
        let (params, patch) = (PatchParams::default().dry_run(), Patch::Merge(json!({})));
        call(&what, api.patch(name, &params, &patch))
            .await
            .map(drop)
    }

    /// Tries the first apply of an object.
    async fn try_to_take(&self, workload: &Workload, manifest: &Value) -> Result<(), BackendError> {
        let (object, namespace) = (reference(manifest)?, &workload.app.namespace);
        self.admit_kind(&object, true)?;
        self.admit_uses(workload, manifest)?;
        let (api, what) = (self.api_for(&object, namespace).await?, object.to_string());
        let next = (self.prepare(workload, manifest, &api, namespace, true)).await?;
        let before = json!(call(&what, api.get_opt(&object.name)).await?);
        let params = PatchParams::apply(MANAGER).force().dry_run();
        let after = write(
            &what,
            api.patch(&object.name, &params, &Patch::Apply(&next)),
        )
        .await;
        let after = json!(after.map_err(|error| scrubbed(error, manifest))?);
        let differs = |at: &&str| !before.is_null() && before.pointer(at) != after.pointer(at);
        UNTOUCHED.into_iter().find(differs).map_or(Ok(()), |at| {
            let field = at[1..].replace('/', ".");
            let why = format!("{what}: the cluster would change its {field}, as a webhook does");
            Err(BackendError::new(Code::Invalid, why))
        })
    }
}

/// The message of a permanent error.
fn obstacle(checked: Result<(), BackendError>) -> Result<Option<String>, BackendError> {
    match checked {
        Err(error) if error.code.is_temporary() => Err(error),
        checked => Ok(checked.err().map(|error| error.message)),
    }
}

#[async_trait]
impl Adoption for KubernetesBackend {
    async fn contents(
        &self,
        namespace: &str,
        preferred: &[String],
    ) -> Result<Option<Contents>, BackendError> {
        let inner = &self.inner();
        let Some(found) = inner.read_namespace(namespace).await? else {
            return Ok(None);
        };
        let mut contents = Contents {
            pod_security: found.labels().get(POD_SECURITY_LABEL).cloned(),
            ..Contents::default()
        };
        inner.cluster.look_again();
        let kinds = inner.kinds_to_read(preferred).await?;
        let reads: Vec<BoxFuture<'_, _>> = kinds
            .iter()
            .map(|(version, kind)| inner.read_kind(version, kind, namespace).boxed())
            .collect();
        let lists: Vec<_> = stream::iter(reads).buffered(AT_ONCE).collect().await;
        for ((version, kind), list) in kinds.iter().zip(lists) {
            match list {
                Ok(objects) => contents.objects.extend(objects),
                Err(error) => (contents.unread).push((format!("{version}/{kind}"), error.message)),
            }
        }
        Ok(Some(contents))
    }

    async fn obstacles(&self, workload: &Workload) -> Result<Vec<String>, BackendError> {
        let (inner, namespace) = (&self.inner(), &workload.app.namespace);
        inner.load().await?;
        let admitted = admit_namespace(&self.admitted, namespace);
        if let Some(why) = obstacle(admitted.and(inner.check_free(namespace).await))? {
            return Ok(vec![why]);
        }
        let tries: Vec<BoxFuture<'_, _>> = (workload.components.iter())
            .map(|one| inner.try_to_take(workload, one).map(obstacle).boxed())
            .collect();
        let tried: Vec<_> = stream::iter(tries).buffered(AT_ONCE).try_collect().await?;
        let rights = self
            .rights
            .under(inner.confinement.tenancy().is_strict, false);
        let rights = rights.refusals(&workload.components, &[]);
        let rights = rights.into_values();
        Ok(tried.into_iter().flatten().chain(rights).collect())
    }

    async fn mark(&self, namespace: &str, objects: &[Value]) -> Result<(), BackendError> {
        let inner = &self.inner();
        let run = |object: &Value| {
            let ends = object["kind"] == "Job"
                || object["kind"] == "Pod" && object["spec"]["restartPolicy"] != "Always";
            let uid = object.view().try_uid();
            uid.filter(|_| ends).map(str::to_owned)
        };
        let releases = objects.iter().filter_map(helm_release_of);
        let note = Adopted {
            runs: objects.iter().filter_map(run).collect(),
            releases: releases.map(str::to_owned).collect(),
            at: crate::meter::now(),
        };
        let mut metadata = json!({"labels": {NAMESPACE_LABEL: namespace},
            "annotations": {ADOPTED: json!(note).to_string()}});
        for (key, own) in inner.marks() {
            metadata["labels"][key] = own.into();
        }
        let api = inner.core("Namespace", None).await?;
        inner.namespaces.lock().remove(namespace);
        merge(&api, namespace, &json!({"metadata": metadata})).await
    }

    async fn unmark(&self, namespace: &str) -> Result<(), BackendError> {
        self.inner().give_back(namespace).await
    }

    async fn is_adopted(&self, namespace: &str) -> Result<bool, BackendError> {
        Ok(self.inner().adoption_of(namespace).await?.is_some())
    }

    async fn place_to_release(&self, namespace: &str) -> Result<Option<String>, BackendError> {
        self.inner().place_to_release(namespace).await
    }

    async fn release(&self, release: &Release) -> Result<(), BackendError> {
        self.inner().release(release).await
    }
}
