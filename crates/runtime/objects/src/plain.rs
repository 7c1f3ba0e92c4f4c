//! Plain objects in the catalog, and the composer that hands them to their Application.

pub mod arrays;
mod choosing;
mod collector;
pub mod composer;
mod dispatcher;
pub mod jobs;
mod sealed;

use krake_consensus::{Entry, Expect, Operation};
use krake_kube_api::{ApiError, Hold, marked};
use krake_model::keys::FINALIZER;
use krake_model::plain::app_of;
use krake_node_catalog::catalog::{Catalog, put};
use krake_node_catalog::records;
use krake_plain::{bundle, garbage};
use krake_workload::custom;
use krake_workload::data::CLAIM;
use serde_json::Value;

use crate::store::account;
use crate::store::removals;

/// The most objects that one command of the composer or the collector changes.
const CHANGED_MAX: usize = 20;

/// What the deletion of a plain object waits for. As in a cluster, most objects go at once, so that
/// a client can create them again.
pub(crate) fn hold(object: &Value, options: &Value) -> Result<Hold, ApiError> {
    let policy = &options["propagationPolicy"];
    let has_pods =
        krake_workload::pods::spec_in(object).is_some() || custom::group_of(object).is_some();
    if has_pods && garbage::asks_to_orphan(options) {
        return Err(ApiError::forbidden(
            "an object cannot be deleted without its pods at the sites: leave `--cascade=orphan` out",
        ));
    }
    let kind = custom::qualified_kind(object);
    let waits = kind == CLAIM || kind == "Pod" || policy == "Foreground";
    // An implied account cannot be removed from the catalog, so its deletion has to be a write.
    let waits = waits || account::is_implied(object);
    let finalizer = (waits && (bundle::is_sent(object) || krake_plain::batch::is_apart(object)))
        .then(|| FINALIZER.to_owned());
    Ok(Hold {
        finalizers: Vec::from_iter(finalizer),
        ..Hold::default()
    })
}

fn removal((key, entry): &(String, Entry)) -> Operation {
    Operation::Delete {
        key: key.clone(),
        expect: Expect::Revision(entry.modified),
    }
}

/// Deletes a plain object as a client would.
fn deletion(stored: &(String, Entry), object: &Value) -> Result<Operation, ApiError> {
    let hold = hold(object, &Value::Null)?;
    if hold.finalizers.is_empty() && krake_kube_api::finalizers(object).is_empty() {
        return Ok(removal(stored));
    }
    let marked = records::write(&marked(object, &hold, jiff::Timestamp::now()));
    Ok(put(&stored.0, marked, Expect::Revision(stored.1.modified)))
}

/// Commits operations in the shard of a namespace's plain objects, in their order. It stops at the
/// first command that fails.
async fn propose(
    catalog: &Catalog,
    namespace: &str,
    operations: &[Operation],
) -> anyhow::Result<()> {
    let group = catalog.group_of(&app_of(namespace));
    for some in operations.chunks(CHANGED_MAX) {
        let command = removals::with_records(catalog, group, some.to_vec());
        catalog.propose(group, command).await?;
    }
    Ok(())
}
