//! The ServiceAccount `default`, which every namespace has.
//!
//! The account is *implied* until a client changes it: the API shows it, and the catalog does not
//! have it. From then on it is a plain object. Deleting that one leaves the implied account.

use std::sync::Arc;

use krake_consensus::Entry;
use krake_kube_api::store::{modified, revision_of};
use krake_kube_api::{ApiError, Kind, Scope};
use krake_model::ids::is_dns_label;
use krake_model::{GroupId, Revision, Viewed as _};
use krake_node_catalog::catalog::Catalog;
use krake_node_catalog::records;
use krake_plain::{DEFAULT_ACCOUNT, derived, is_default_account};
use serde_json::{Value, json};

/// The plural of ServiceAccounts.
pub(crate) const PLURAL: &str = "serviceaccounts";
/// The revision of every implied account. No write has it.
const IMPLIED: Revision = Revision::from_number(1);

/// Whether an object is an implied account, or a client's change of one.
pub(crate) fn is_implied(object: &Value) -> bool {
    is_default_account(object) && revision_of(object) == IMPLIED.number()
}

pub(super) fn entry(catalog: &Catalog, namespace: &str) -> (String, Entry) {
    let key = records::object_key(PLURAL, namespace, DEFAULT_ACCOUNT);
    let mut account = json!({"apiVersion": "v1", "kind": "ServiceAccount",
        "metadata": {"name": DEFAULT_ACCOUNT, "namespace": namespace, "uid": derived::uid(&key)}});
    let own = records::object("namespaces", "", namespace);
    if let Some((own, _)) = catalog.read(&own) {
        account["metadata"]["creationTimestamp"] = own["metadata"]["creationTimestamp"].clone();
    }
    let entry = Entry {
        value: records::write(&account),
        created: IMPLIED,
        modified: IMPLIED,
        incarnation: 0,
        term: 0,
        index: 0,
    };
    (key, entry)
}

/// The implied accounts in a scope, by their keys. A namespace needs no object, so any that a
/// client names has one.
pub(super) fn implied(catalog: &Catalog, kind: &Kind, scope: Scope<'_>) -> Vec<(String, Entry)> {
    if kind.plural != PLURAL || scope.name.is_some_and(|name| name != DEFAULT_ACCOUNT) {
        return Vec::new();
    }
    if let Some(namespace) = scope.namespace {
        return Vec::from_iter(is_dns_label(namespace).then(|| entry(catalog, namespace)));
    }
    let prefix = records::kind_prefix("namespaces");
    let all = catalog.list(GroupId::META, &prefix).into_iter();
    all.map(|(key, _)| entry(catalog, &records::object_names(&key).1))
        .collect()
}

/// Has `store` write a client's change of an implied account. Its deletion stores nothing.
///
/// The result has a new UID. After a deletion, kubectl waits while an object has the old one.
pub(super) async fn replace_implied<F: Future<Output = Result<Arc<Value>, ApiError>>>(
    kind: &Kind,
    mut account: Value,
    store: impl FnOnce(Value) -> F,
) -> Result<Arc<Value>, ApiError> {
    account["metadata"]["uid"] = json!(uuid::Uuid::new_v4());
    if account.view().is_deleted() {
        return Ok(Arc::new(account));
    }
    account["metadata"]["creationTimestamp"] =
        krake_node_catalog::clock::now().to_seconds_string().into();
    match store(account).await {
        Err(error) if error.reason == "AlreadyExists" => Err(modified(kind, DEFAULT_ACCOUNT)),
        written => written,
    }
}
