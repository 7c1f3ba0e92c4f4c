//! Objects that were written through this node, until its replica has them.

use std::collections::BTreeMap;
use std::sync::Arc;

use krake_model::{GroupId, Revision};
use krake_node_catalog::catalog::Catalog;
use parking_lot::Mutex;
use serde_json::Value;

/// The largest number of objects that are kept.
const KEPT_MAX: usize = 256;
/// The largest size of an object that is kept. A client that writes a larger one twice may get a
/// conflict, and reads it again.
const BYTES_MAX: usize = 64 * 1024;

/// Objects that were just written through this node. The leader of a group answers a write at once,
/// but its followers learn only from its next message that it is committed. Without these objects,
/// the second of two writes in a row would start from the state before the first.
#[derive(Default)]
pub(super) struct Ahead(Mutex<BTreeMap<String, Written>>);

struct Written {
    group: GroupId,
    revision: Revision,
    object: Arc<Value>,
}

impl Written {
    fn is_ahead(&self, catalog: &Catalog) -> bool {
        self.revision > catalog.revision(self.group)
    }
}

impl Ahead {
    /// Notes an object of `bytes` bytes that was committed as `key`.
    pub(super) fn written(
        &self,
        catalog: &Catalog,
        key: String,
        bytes: usize,
        group: GroupId,
        revision: Revision,
        object: &Arc<Value>,
    ) {
        let mut kept = self.0.lock();
        kept.retain(|_, written| written.is_ahead(catalog));
        let written = Written {
            group,
            revision,
            object: Arc::clone(object),
        };
        if kept.len() < KEPT_MAX && bytes <= BYTES_MAX && written.is_ahead(catalog) {
            kept.insert(key, written);
        }
    }

    /// The object that was written as `key`, if the replica does not have it yet.
    pub(super) fn get(&self, catalog: &Catalog, key: &str) -> Option<Arc<Value>> {
        let kept = self.0.lock();
        let written = kept.get(key).filter(|written| written.is_ahead(catalog))?;
        Some(Arc::clone(&written.object))
    }
}
