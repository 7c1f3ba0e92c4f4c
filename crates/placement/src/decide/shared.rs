//! A map that all decisions about a site share, until one of them changes it.

use std::collections::BTreeMap;
use std::ops::{Deref, DerefMut};
use std::sync::Arc;

/// Values by name. A clone is cheap, and is copied when it is first changed.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct SharedMap<V>(Arc<BTreeMap<String, V>>);

impl<V> Deref for SharedMap<V> {
    type Target = BTreeMap<String, V>;

    fn deref(&self) -> &Self::Target {
        &self.0
    }
}

impl<V: Clone> DerefMut for SharedMap<V> {
    fn deref_mut(&mut self) -> &mut Self::Target {
        Arc::make_mut(&mut self.0)
    }
}

impl<V, T: Into<BTreeMap<String, V>>> From<T> for SharedMap<V> {
    fn from(values: T) -> Self {
        Self(Arc::new(values.into()))
    }
}
