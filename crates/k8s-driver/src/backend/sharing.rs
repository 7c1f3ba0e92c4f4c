//! Objects that several plain Jobs at a site use, also together with the rest of their namespace.
//!
//! The ledger of each user lists such an object, and the last one removes it. The copy of the
//! namespace keeps it up to date if that is here. Otherwise it has no label, and the Job with the
//! newest version writes it.

use krake_driver::{BackendError, Workload};
use krake_model::keys::{APP_ANNOTATION, ENDED_LABEL, OBJECT};
use krake_model::{AppKey, AppUid};
use krake_workload::jobs::SHARED;
use krake_workload::shipped::origin;
use kube::ResourceExt as _;
use kube::api::DynamicObject;
use serde_json::{Value, json};

use super::Inner;
use super::instances::labelled;
use super::objects::reference;
use crate::cluster::call;
use crate::ledger::{Ledger, ObjectRef};

/// Whether other applications may have an object too.
pub(super) fn is_shared(app: &AppKey, object: &ObjectRef) -> bool {
    app.is_plain()
        && SHARED.contains(&object.kind.as_str())
        && !krake_workload::is_custom(&object.api_version)
}

/// Whether an application only uses an object, and does not watch it.
pub(super) fn is_borrowed(app: &AppKey, object: &ObjectRef) -> bool {
    app.is_job() && is_shared(app, object)
}

/// Whether two applications may both have an object.
pub(super) fn may_share([own, other]: [&AppKey; 2], object: &ObjectRef) -> bool {
    is_shared(own, object) && other.is_plain() && own.namespace == other.namespace
}

/// The application that an annotation names.
pub(super) fn app_named(annotation: &str) -> Option<AppKey> {
    let (namespace, name) = annotation.split_once('/')?;
    Some(AppKey::new(namespace, name))
}

/// Whether an application may replace or remove an object that another one has applied: a shared
/// one, or a Job that is only kept for its log.
pub(super) fn may_inherit(app: &AppKey, object: &ObjectRef, found: &DynamicObject) -> bool {
    let annotations = found.annotations();
    let other = annotations
        .get(APP_ANNOTATION)
        .and_then(|name| app_named(name));
    let is_related = |other: AppKey| other.is_plain() && other.namespace == app.namespace;
    annotations.contains_key(OBJECT)
        && other.is_some_and(is_related)
        && (is_shared(app, object) || app.is_plain() && found.labels().contains_key(ENDED_LABEL))
}

impl Inner {
    /// Writes an object that a Job uses, unless the site has the same or a newer version.
    pub(super) async fn borrow(
        &self,
        workload: &Workload,
        manifest: &Value,
        ledger: &Ledger,
    ) -> Result<(), BackendError> {
        let object = reference(manifest)?;
        let api = self.api_for(&object, &ledger.namespace).await?;
        let _turn = self.jobs.sharing.write().await;
        let found = call(&object.to_string(), api.get_opt(&object.name)).await?;
        if let Some(found) = found.filter(|found| may_inherit(&workload.app, &object, found)) {
            let is_watched = labelled(&found.metadata).is_some_and(|uid| {
                let known = self.known.lock();
                let owner = known.get(&uid).filter(|one| one.deleting_since.is_none());
                owner.is_some_and(|one| one.ledger.objects.contains(&object))
            });
            let generation = |object: &Value| origin(object).map(|(_, generation)| generation);
            if is_watched || generation(&json!(found)) >= generation(manifest) {
                return Ok(());
            }
        }
        self.make_way(workload, manifest, ledger).await?;
        self.apply_one(workload, manifest, ledger).await.map(drop)
    }

    /// Leaves a shared object to the other applications that have it. Returns whether there are any.
    pub(super) fn leave_to_others(&self, uid: AppUid, object: &ObjectRef, namespace: &str) -> bool {
        let mut known = self.known.lock();
        let others = self.names.lock().holders(&known, uid, (namespace, object));
        let is_user = |own: &AppKey| {
            others
                .iter()
                .any(|one| may_share([own, &one.ledger.app], object))
        };
        let has_users = known.get(&uid).is_some_and(|own| is_user(&own.ledger.app));
        // Two users that go at the same time must not leave it to each other.
        if let Some(own) = known.get_mut(&uid).filter(|_| has_users) {
            own.ledger.objects.retain(|one| one != object);
        }
        has_users
    }
}
