//! Which objects an application may own: the site admits their kind, and their name is free.

use krake_driver::{BackendError, Code, Workload};
use krake_model::AppKey;
use krake_model::keys::{APP_ANNOTATION, UID_LABEL};

use super::Inner;
use super::mirrors::is_service;
use super::objects::brought;
use super::sharing::may_inherit;
use crate::cluster::call_unless;
use crate::ledger::{Ledger, ObjectRef};

/// Whether this is the service account that Kubernetes creates in every namespace. Pods have it
/// unless they name another one, and people give it `imagePullSecrets`. So an application may take
/// it over, but its end must not be the end of the account.
pub(super) fn is_default_account(object: &ObjectRef) -> bool {
    let ObjectRef {
        api_version,
        kind,
        name,
    } = object;
    (api_version.as_str(), kind.as_str(), name.as_str()) == ("v1", "ServiceAccount", "default")
}

/// The kind that objects of this kind exist to create, so that a site that denies it denies both.
///
/// Pods and ReplicaSets are not among them: nearly every application creates some, and a site that
/// denies these kinds means those that no Deployment, StatefulSet or Job looks after.
fn created_by(object: &ObjectRef) -> Option<ObjectRef> {
    (object.has_kind(krake_workload::jobs::JobKind::CronJob))
        .then(|| super::jobs::job_named(&object.name))
}

pub(super) fn taken(object: &ObjectRef, other: &str) -> BackendError {
    BackendError::new(
        Code::Conflict,
        format!("{object} belongs to application {other}; rename one of the two"),
    )
}

/// Like [`taken`], for an apply of `own`. Another application of the same name is an earlier one,
/// whose objects go when its pods have ended.
pub(super) fn still_taken(object: &ObjectRef, own: &AppKey, other: &str) -> BackendError {
    if own.to_string() != other {
        return taken(object, other);
    }
    let why = format!("{object} of an earlier application of this name is still being removed");
    BackendError::new(Code::Busy, why)
}

impl Inner {
    /// Refuses an object that belongs to another application, or that Krake has neither created nor
    /// adopted.
    ///
    /// Also refuses a new object (`is_new`) while an earlier one of the application with the same
    /// name is being deleted.
    pub(super) async fn check_owner(
        &self,
        workload: &Workload,
        object: &ObjectRef,
        namespace: &str,
        is_new: bool,
    ) -> Result<(), BackendError> {
        let found = self
            .cluster
            .resource(&object.api_version, &object.kind)
            .await;
        let (resource, namespaced) = match found {
            // Without the kind, no such object can exist.
            Err(error)
                if error.code == Code::Unsupported && brought(workload, object).is_some() =>
            {
                return Ok(());
            }
            found => found?,
        };
        let api = self.api(&resource, namespaced.then_some(namespace));
        // Ask etcd, not the API server's cache: an object that is missing there may exist, and the
        // driver would take it over.
        let what = object.to_string();
        let mut components = workload.components.iter().filter(|_| is_service(object));
        let found = match components.find(|one| ObjectRef::of(one).as_ref() == Some(object)) {
            Some(service) => {
                self.take_over(&api, (namespace.to_owned(), object.name.clone()), service)
                    .await?
            }
            None => call_unless(404, &what, api.get(&object.name)).await?,
        };
        let Some(found) = found else {
            return Ok(());
        };
        let label = found
            .metadata
            .labels
            .as_ref()
            .and_then(|labels| labels.get(UID_LABEL));
        match label {
            Some(uid) if *uid == workload.uid.to_string() => {
                if is_new && found.metadata.deletion_timestamp.is_some() {
                    return Err(BackendError::new(
                        Code::Busy,
                        format!("{object} is still being removed"),
                    ));
                }
                Ok(())
            }
            _ if may_inherit(&workload.app, object, &found) => Ok(()),
            Some(uid) => {
                let other = found
                    .metadata
                    .annotations
                    .as_ref()
                    .and_then(|annotations| annotations.get(APP_ANNOTATION))
                    .unwrap_or(uid);
                Err(still_taken(object, &workload.app, other))
            }
            None if self.take_adopted(workload, &api, object, &found).await? => Ok(()),
            None if is_default_account(object) => Ok(()),
            None => Err(BackendError::new(
                Code::Forbidden,
                format!(
                    "{object} exists in {namespace} and was not created by Krake; rename yours or remove that one"
                ),
            )),
        }
    }

    pub(super) fn admit_kind(
        &self,
        object: &ObjectRef,
        namespaced: bool,
    ) -> Result<(), BackendError> {
        let name = match object.api_version.split_once('/') {
            Some((group, _)) => format!("{group}/{}", object.kind),
            None => object.kind.clone(),
        };
        let is_among = |names: &[String]| self.cluster.is_among(names, object);
        let is_denied =
            |object: &ObjectRef| self.cluster.is_among(&self.config.denied_kinds, object);
        let reason = if is_denied(object) {
            format!("this site does not admit {name}; its operator can change `denied_kinds`")
        } else if created_by(object).is_some_and(|made| is_denied(&made)) {
            format!("this site does not admit Jobs, which {object} creates")
        } else if Ledger::reserves(object) {
            format!("{object} has a name that Krake uses for its own objects; rename it")
        } else if !namespaced && !is_among(&self.config.cluster_scoped_kinds) {
            format!("{object} belongs to the whole cluster, which this site does not admit")
        } else {
            return Ok(());
        };
        Err(BackendError::new(Code::Forbidden, reason))
    }
}
