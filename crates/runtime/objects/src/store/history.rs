//! Writes the history of an application in the same command as its new manifests or overrides.

use krake_kube_api::ApiError;
use krake_kube_api::store::revision_of;
use krake_model::keys::CHANGED_BY;
use krake_model::{AppKey, Revision, Viewed as _};
use krake_node_catalog::catalog::Catalog;
use krake_node_catalog::clock::now;
use krake_node_catalog::kinds::spec_of;
use krake_node_catalog::records;
use krake_workload::history::{History, Origin};
use krake_workload::list;
use serde_json::Value;

use super::{CatalogStore, read_error};

/// The annotation in which users of Kubernetes note why they changed an object.
const CHANGE_CAUSE: &str = "kubernetes.io/change-cause";

fn origin(application: &Value, created_at: String) -> Origin {
    let noted = |key: &str| {
        application
            .view()
            .annotation(key)
            .unwrap_or_default()
            .to_owned()
    };
    Origin {
        created_at,
        changed_by: noted(CHANGED_BY),
        change_cause: noted(CHANGE_CAUSE),
    }
}

/// The history of a stored application. Without a stored one, it has only its present manifests.
pub fn history_of(catalog: &Catalog, app: &AppKey, application: &Value) -> History {
    let stored = catalog.read(&records::history_key(app));
    stored.map_or_else(
        || {
            let created = application["metadata"]["creationTimestamp"]
                .as_str()
                .unwrap_or_default();
            History::begin(
                application.manifests(),
                origin(application, created.to_owned()),
            )
        },
        |(history, _)| history,
    )
}

impl CatalogStore {
    /// The new history, if `object` has other manifests or overrides than the revision that it
    /// replaces.
    pub(super) async fn history(
        &self,
        app: &AppKey,
        object: &Value,
        replaces: Revision,
    ) -> Result<Option<History>, ApiError> {
        if object["metadata"]["generation"] == 1 {
            return Ok(None);
        }
        let (catalog, group, key) = (
            &self.catalog,
            self.catalog.group_of(app),
            records::app_key(app),
        );
        let is_same = |old: &Value| {
            old.manifests() == object.manifests()
                && list(&old["spec"], "overrides") == list(&object["spec"], "overrides")
        };
        let ahead = self.ahead.get(catalog, &key);
        if ahead.is_some_and(|old| revision_of(&old) == replaces.number() && is_same(&old)) {
            return Ok(None);
        }
        if catalog.revision(group) < replaces {
            catalog
                .catch_up(&[group])
                .await
                .map_err(|error| read_error(&error))?;
        }
        // If the application has changed since, the write fails anyway.
        let old = self.catalog.read(&key);
        let Some((old, _)) = old.filter(|(old, entry)| entry.modified == replaces && !is_same(old))
        else {
            return Ok(None);
        };
        let mut history = history_of(&self.catalog, app, &old);
        let ready = old["status"]["lastReady"]["revision"].as_str();
        history.note_services(old.manifests(), object.manifests(), now());
        history.push(
            &spec_of(&old).0,
            &spec_of(object).0,
            origin(object, now().to_seconds_string()),
            ready,
        );
        Ok(Some(history))
    }
}
