//! Applications as they were last read, so that a look at one that has not changed costs little.

use std::collections::BTreeMap;

use krake_model::AppKey;

use super::loaded::Loaded;

/// The largest size of what is kept, as it is stored in the catalog. In memory it takes several
/// times as much. Applications beyond that are read again for each look.
const BYTES_MAX: usize = 8 * 1024 * 1024;

/// What the owner has read of its applications.
#[derive(Default)]
pub(super) struct Kept {
    apps: BTreeMap<AppKey, (Box<Loaded>, usize)>,
    bytes: usize,
}

impl Kept {
    /// Takes out what was read of an application.
    pub(super) fn take(&mut self, app: &AppKey) -> Option<Loaded> {
        let (loaded, bytes) = self.apps.remove(app)?;
        self.bytes -= bytes;
        Some(*loaded)
    }

    /// Keeps what was read of an application, if there is room.
    pub(super) fn put(&mut self, loaded: Loaded) {
        let app = loaded.app.app.clone();
        self.take(&app);
        let bytes = loaded.bytes();
        if self.bytes + bytes <= BYTES_MAX {
            self.bytes += bytes;
            self.apps.insert(app, (Box::new(loaded), bytes));
        }
    }

    /// Forgets everything, because this node leads other groups.
    pub(super) fn clear(&mut self) {
        *self = Self::default();
    }
}
