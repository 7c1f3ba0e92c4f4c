//! Records the removal of a plain object, so that the collector finds its dependents.

use krake_consensus::{Expect, Operation};
use krake_model::{GroupId, Viewed as _};
use krake_node_catalog::catalog::{self, Catalog, put};
use krake_node_catalog::records;
use serde_json::Value;

/// Adds a record to a command for each plain object that it removes. This replica must have the
/// revisions that the command expects.
pub(crate) fn with_records(
    catalog: &Catalog,
    group: GroupId,
    mut command: Vec<Operation>,
) -> Vec<Operation> {
    let record = |operation: &Operation| match operation {
        Operation::Delete { key, expect } if records::is_written(key) => {
            let entry = catalog.get(group, key);
            let entry = entry.filter(|entry| *expect == Expect::Revision(entry.modified))?;
            let object: Value = catalog::parse(key, &entry)?;
            let key = records::removed_key(&records::object_names(key).0, object.view().try_uid()?);
            Some(put(key, "{}".into(), Expect::Any))
        }
        _ => None,
    };
    let records = Vec::from_iter(command.iter().filter_map(record));
    command.extend(records);
    command
}
