//! Namespaces that are frozen, because a site's operator is adopting or releasing them.
//!
//! Neither fits into one command. So `frozen/NAMESPACE` says what is under way, and lets the site's
//! node finish or undo it after any interruption. Until then the API refuses writes, the composer
//! rests, and the site leaves the copies that are being released alone.

use std::collections::BTreeMap;

use krake_consensus::Entry;
use krake_kube_api::{ApiError, Kind};
use krake_model::decision::Target;
use krake_model::kinds::{KRAKE, RBAC};
use krake_model::plain::{APP, app_of};
use krake_model::{AppKey, AppUid, GroupId, Viewed as _};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::catalog::Catalog;
use crate::kinds::access::{LIMIT_RANGES, QUOTAS};
use crate::records::{Home, Key, Prefix};

/// The prefix of the records.
pub const PREFIX: &str = "frozen/";

/// How far an adoption or a release is.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Stage {
    /// The site writes the objects into the catalog. An interruption undoes that.
    Copying,
    /// The adoption is committed, and the site applies the objects for the first time.
    TakingOver,
    /// The release is committed. The site unmarks the objects, and then deletes their records.
    Releasing,
}

/// The record of a frozen namespace, in the shard of its plain objects. A release also has it in
/// the shard of each application, so that no replica shows their end without it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Freeze {
    /// How far it is.
    pub stage: Stage,
    /// The backend that has the namespace.
    pub target: Target,
    /// The name of the namespace there.
    pub place: String,
    /// The applications that are adopted or released, by name.
    pub apps: BTreeMap<String, AppUid>,
    /// The keys and UIDs of the objects that an adoption writes, or of the rights that a release
    /// deletes.
    pub objects: BTreeMap<String, String>,
}

impl Freeze {
    /// Whether the application of this name is frozen. Those at other sites outlast a release.
    fn holds(&self, name: &str) -> bool {
        self.stage != Stage::Releasing || self.apps.contains_key(name)
    }
}

/// The record of a namespace.
pub fn key(namespace: &str) -> Key<Freeze> {
    key_beside(&app_of(namespace))
}

fn key_beside(app: &AppKey) -> Key<Freeze> {
    Key::new(Home::App(app.clone()), format!("{PREFIX}{}", app.namespace))
}

/// The records of all namespaces.
pub fn all() -> Prefix<Freeze> {
    Prefix::new(None, PREFIX)
}

/// The shard of a namespace's plain objects.
pub fn group(catalog: &Catalog, namespace: &str) -> GroupId {
    catalog.group_of(&app_of(namespace))
}

/// The record in this node's replica.
pub fn of(catalog: &Catalog, namespace: &str) -> Option<(Freeze, Entry)> {
    catalog.read(&key(namespace))
}

/// The stage at which the plain objects of a namespace are frozen.
pub fn stage_of_objects(catalog: &Catalog, namespace: &str) -> Option<Stage> {
    let (freeze, _) = of(catalog, namespace)?;
    freeze.holds(APP).then_some(freeze.stage)
}

/// Whether a site's operator is releasing an application from this site.
pub fn is_released(catalog: &Catalog, app: &AppKey, site: &str) -> bool {
    let keys = [key_beside(app), key(&app.namespace)];
    keys.iter()
        .filter_map(|key| catalog.read(key))
        .any(|(freeze, _)| {
            freeze.stage == Stage::Releasing
                && freeze.target.site == site
                && freeze.holds(&app.name)
        })
}

/// Refuses a client's change or deletion of a frozen object. Rights can always be taken away.
pub async fn check(catalog: &Catalog, kind: &Kind, object: &Value) -> Result<(), ApiError> {
    let (namespace, app) = match (kind.group.as_str(), kind.plural.as_str()) {
        (RBAC, _) | ("", QUOTAS | LIMIT_RANGES) => return Ok(()),
        ("", "namespaces") => (object.view().name(), APP),
        (KRAKE, "applications") => (object.view().namespace(), object.view().name()),
        _ => (object.view().namespace(), APP),
    };
    let frozen = || of(catalog, namespace).filter(|(freeze, _)| freeze.holds(app));
    if frozen().is_some() {
        // The operator's command may have ended a moment ago. Without an answer, the record counts.
        let groups = [group(catalog, namespace)];
        let _ = catalog.catch_up(&groups).await;
    }
    frozen().map_or(Ok(()), |(freeze, _)| {
        let does = match freeze.stage {
            Stage::Copying | Stage::TakingOver => "adopting",
            Stage::Releasing => "releasing",
        };
        Err(ApiError::conflict(format!(
            "the operator of {} is {does} the namespace {namespace}, so it cannot be changed now",
            freeze.target.site
        )))
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_record_is_this_json_and_a_release_holds_only_its_applications() {
        let node = krake_model::NodeId::from_bytes([7; 32]);
        let stored = json!({"stage": "releasing", "place": "krake-shop",
            "target": {"node": node, "site": "oslo", "backend": "default"},
            "apps": {"web": "00000000-0000-0000-0000-000000000007"},
            "objects": {"roles/shop/web": "u"}});
        let mut freeze: Freeze = serde_json::from_value(stored.clone()).unwrap();
        assert_eq!(json!(freeze), stored);
        assert!(freeze.holds("web") && !freeze.holds(APP));
        for (stage, name) in [
            (Stage::Copying, "copying"),
            (Stage::TakingOver, "takingOver"),
        ] {
            freeze.stage = stage;
            assert!(json!(stage) == name && freeze.holds(APP));
        }
    }
}
