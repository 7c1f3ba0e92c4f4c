//! Where the versions of the catalog and of a mirror meet.
//!
//! A stored object has the version of the catalog in every answer, so writes need no translation. A
//! mirror gives versions only to lists, to deletions and to the objects that the catalog lacks.
//! These have the form and the clock of the catalog's, with the number of a group that does not
//! exist. Only the node that has given one knows it.

use std::collections::BTreeMap;
use std::sync::Arc;

use krake_kube_api::service::Missed;
use krake_kube_api::store::{revision_of, set_revision};
use krake_kube_api::{ApiError, MemoryStore, Scope, Store};
use krake_model::{Revision, Viewed as _};
use krake_node_catalog::clock::now;
use serde_json::Value;

use super::{Mirror, Selection};

/// Changes that are kept for watches.
const EVENTS_MAX: usize = 1000;
/// The mirrors of released nodes count from here. The catalog stays below it until 2058.
const FIRST_OF_RELEASED: u64 = 1 << 62;

/// Tells versions apart.
#[derive(Clone, Copy, Debug)]
pub struct Versions {
    shards: u32,
    /// The group in this node's own versions. Other nodes very likely have another one.
    group: u32,
}

impl Versions {
    pub(super) fn new(shards: usize) -> Self {
        let (shards, last) = (shards as u32, Revision::GROUPS_MAX - 1);
        let free = last.saturating_sub(shards).max(1);
        let group = last - (uuid::Uuid::new_v4().as_u128() % u128::from(free)) as u32;
        Self {
            shards: shards.min(group - 1),
            group,
        }
    }

    pub(super) fn new_store(self) -> Arc<MemoryStore> {
        let next =
            move |last| Revision::next(Revision::from_number(last), now(), self.group).number();
        let store = MemoryStore::new(None, next(0), Vec::new());
        Arc::new(store.with_events(EVENTS_MAX).with_clock(next))
    }

    /// Whether the catalog has given a version.
    pub const fn is_of_catalog(self, version: u64) -> bool {
        version < FIRST_OF_RELEASED && Revision::from_number(version).group_number() <= self.shards
    }

    /// Checks that the catalog or this store has given a version.
    ///
    /// # Errors
    /// 410, after which a client lists again.
    pub fn require_known(self, version: u64, store: &MemoryStore) -> Result<(), ApiError> {
        let is_own = Revision::from_number(version).group_number() == self.group;
        match self.is_of_catalog(version) || is_own && version <= store.revision() {
            true => Ok(()),
            false => Err(ApiError::gone(
                "this resourceVersion is from another node: list again",
            )),
        }
    }
}

/// The changes from one list to another, in the order of their versions.
fn changes(before: Vec<Arc<Value>>, now: Vec<Arc<Value>>, revision: u64) -> Missed {
    let before = before
        .into_iter()
        .map(|old| (old.view().uid().to_owned(), old));
    let mut before = BTreeMap::from_iter(before);
    let pairs = now
        .into_iter()
        .map(|new| (before.remove(new.view().uid()), Some(new)));
    let mut changes = Vec::from_iter(pairs);
    let version = |object: &Option<Arc<Value>>| object.as_deref().map(revision_of);
    changes.retain(|(old, new)| version(old) != version(new));
    changes.sort_by_key(|(_, new)| version(new));
    // A deleted object may have had the name of a new one.
    let gone = before.into_values().map(|old| (Some(old), None));
    Missed {
        changes: gone.chain(changes).collect(),
        revision,
    }
}

impl Mirror {
    /// Asks the sites, and returns what has changed since a version, with the warnings about silent
    /// sites. The mirror may not have followed these objects then, so it compares two lists.
    ///
    /// # Errors
    /// 410 if the version is too old.
    pub async fn missed(
        &self,
        catalog: &dyn Store,
        selection: &Selection,
        version: u64,
    ) -> Result<(Missed, Vec<String>), ApiError> {
        let scope = Scope {
            namespace: selection.namespace.as_deref(),
            name: selection.name.as_deref(),
            ..Scope::default()
        };
        let is_stored = |object: &Arc<Value>| self.versions.is_of_catalog(revision_of(object));
        let earlier = version.min(self.store.revision());
        let mirrored = self.store.list_as_of(&self.kind, scope, earlier).await;
        let is_written = self.versions.is_of_catalog(version);
        let before = match (mirrored, is_written) {
            (Ok(mirrored), true) => {
                catalog
                    .list_as_of(&self.kind, scope, version)
                    .await
                    .map(|stored| {
                        let stored = stored.objects().filter_map(|object| self.verified(&object));
                        let of_sites = mirrored.objects().filter(|object| !is_stored(object));
                        Vec::from_iter(stored.map(Arc::new).chain(of_sites))
                    })
            }
            (mirrored, _) => mirrored.map(|all| all.objects().collect()),
        };
        let warnings = self.refresh(selection).await;
        let listed = self
            .store
            .list(&self.kind, scope, krake_kube_api::Freshness::Any)
            .await?;
        let now = Vec::from_iter(listed.objects());
        let before = match (before, &now[..]) {
            // One object needs no history: it has changed if it has a later version.
            (Err(_), [only]) if scope.name.is_some() => {
                let mut old = Value::clone(only);
                set_revision(&mut old, version.min(revision_of(only)));
                vec![Arc::new(old)]
            }
            (before, _) => before?,
        };
        Ok((changes(before, now, listed.revision), warnings))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_version_is_of_the_catalog_of_this_node_or_unknown() {
        let (own, other) = (
            Versions {
                shards: 16,
                group: 900,
            },
            Versions {
                shards: 16,
                group: 901,
            },
        );
        let (foreign, store) = (other.new_store().revision(), own.new_store());
        let written = Revision::next(Revision::NONE, now(), 16).number();
        assert!(own.is_of_catalog(written) && !own.is_of_catalog(store.revision()));
        for (version, is_known) in [
            (written, true),
            (store.revision(), true),
            (foreign, false),
            (FIRST_OF_RELEASED + 1, false),
        ] {
            assert_eq!(
                own.require_known(version, &store).is_ok(),
                is_known,
                "{version}"
            );
        }
    }

    #[test]
    fn a_deletion_comes_before_the_creation_of_a_namesake() {
        let object = |uid: &str, version: &str| {
            Arc::new(json!({"metadata": {"uid": uid, "resourceVersion": version}}))
        };
        let (same, old, new) = (object("same", "1"), object("old", "2"), object("new", "4"));
        let (first, second) = (object("changed", "3"), object("changed", "5"));
        let before = vec![same.clone(), old.clone(), first.clone()];
        let missed = changes(before, vec![second.clone(), new.clone(), same], 6);
        let wanted = [
            (Some(old), None),
            (None, Some(new)),
            (Some(first), Some(second)),
        ];
        assert_eq!(missed.changes, wanted);
    }
}
