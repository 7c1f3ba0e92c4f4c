//! Shows a Placement with its newest `status.copies`.
//!
//! The copies change several times for each decision, which is ten times as large. So they have a
//! record of their own, and its revision is that of the Placement that clients see.

use std::collections::BTreeMap;

use krake_consensus::{Change, Entry, Listed, Part};
use krake_model::{GroupId, Revision};
use krake_node_catalog::catalog::Catalog;
use krake_node_catalog::records::{COPIES, PLACEMENTS};
use serde_json::value::RawValue;

/// The fields of a JSON object, not parsed.
type Fields<'a> = BTreeMap<&'a str, &'a RawValue>;

/// The key or prefix of the copies that belong to that of Placements.
pub(super) fn key_of(key: &str) -> Option<String> {
    Some(format!("{COPIES}{}", key.strip_prefix(PLACEMENTS)?))
}

/// A stored Placement with these copies, if they are newer.
pub(super) fn joined(placement: &Entry, copies: Option<&Entry>) -> Entry {
    let join = |copies: &Entry| {
        let mut object: Fields<'_> = serde_json::from_slice(&placement.value).ok()?;
        let mut status: Fields<'_> = serde_json::from_str(object.get("status")?.get()).ok()?;
        status.insert("copies", serde_json::from_slice(&copies.value).ok()?);
        let status = serde_json::value::to_raw_value(&status).ok()?;
        object.insert("status", &status);
        Some(Entry {
            value: serde_json::to_vec(&object).ok()?.into(),
            created: placement.created,
            ..copies.clone()
        })
    };
    let newer = copies.filter(|copies| copies.modified > placement.modified);
    newer.and_then(join).unwrap_or_else(|| placement.clone())
}

/// An entry of any kind, as clients see it.
pub(super) fn get(catalog: &Catalog, group: GroupId, key: &str) -> Option<Entry> {
    // Read first, because a new decision deletes them.
    let copies = key_of(key).and_then(|key| catalog.get(group, &key));
    Some(joined(&catalog.get(group, key)?, copies.as_ref()))
}

/// Adds the copies to a list of Placements that is as of the revision `at`.
pub(super) async fn complete(
    catalog: &Catalog,
    (group, part): (GroupId, Part<'_>),
    (mut listed, at): (Listed, Revision),
) -> Listed {
    let Some(prefix) = &key_of(part.prefix) else {
        return listed;
    };
    let after = part.after.and_then(key_of);
    let part = Part {
        prefix,
        after: after.as_deref(),
        ..part
    };
    // The changes since the list was read may just have been dropped.
    let found = catalog.list_at(group, part, at).await;
    let found = found.unwrap_or_else(|_| catalog.list_part(group, part).0);
    let found = BTreeMap::from_iter(found.entries);
    for (key, entry) in &mut listed.entries {
        *entry = joined(entry, key_of(key).and_then(|key| found.get(&key)));
    }
    listed
}

/// The change of a Placement that a change of its copies stands for.
pub(super) fn of_placement(catalog: &Catalog, group: GroupId, change: &Change) -> Option<Change> {
    let key = format!("{PLACEMENTS}{}", change.key.strip_prefix(COPIES)?);
    let revision = change.entry.as_ref()?.modified;
    let stored = catalog.get_at(group, &key, revision)?;
    Some(Change {
        key,
        entry: Some(stored.clone()),
        previous: Some(stored),
    })
}
