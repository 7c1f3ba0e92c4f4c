//! Keys that know the group and the type of their records.

use std::marker::PhantomData;

use krake_consensus::{Expect, Operation};
use krake_model::{AppKey, GroupId};
use serde::Serialize;

/// The group of a record.
#[derive(Clone, Debug)]
pub enum Home {
    /// This one.
    Group(GroupId),
    /// The shard of this application.
    App(AppKey),
}

impl Home {
    /// The meta group.
    pub const META: Self = Self::Group(GroupId::META);

    /// The group in a federation with so many shards.
    pub fn group(&self, shards: u16) -> GroupId {
        match self {
            Self::Group(group) => *group,
            Self::App(app) => super::group_of(app, shards),
        }
    }
}

/// The place of one record, which is the JSON of a `T`.
#[derive(Debug)]
pub struct Key<T> {
    /// Its group.
    pub home: Home,
    text: String,
    of: PhantomData<fn() -> T>,
}

impl<T> Key<T> {
    /// Defines a record.
    pub fn new(home: Home, text: impl Into<String>) -> Self {
        Self {
            home,
            text: text.into(),
            of: PhantomData,
        }
    }

    /// The operation that writes the record.
    pub fn put(&self, value: &T, expect: Expect) -> Operation
    where
        T: Serialize,
    {
        let (key, value) = (self.text.clone(), super::write(value));
        Operation::Put { key, value, expect }
    }

    /// The operation that deletes the record.
    pub fn delete(&self, expect: Expect) -> Operation {
        let key = self.text.clone();
        Operation::Delete { key, expect }
    }

    /// The same record, of which only the fields of `V` are read. A view must not implement
    /// `Serialize`, because writing it would drop the other fields.
    pub fn view<V>(self) -> Key<V> {
        Key::new(self.home, self.text)
    }

    /// The records in its group whose keys begin with this one.
    pub fn as_prefix(&self) -> Prefix<T> {
        Prefix::new(Some(self.home.clone()), &self.text)
    }
}

impl<T> From<Key<T>> for String {
    fn from(key: Key<T>) -> Self {
        key.text
    }
}

impl<T> std::ops::Deref for Key<T> {
    type Target = str;

    fn deref(&self) -> &str {
        &self.text
    }
}

/// The place of all records of type `T` whose keys begin alike.
#[derive(Debug)]
pub struct Prefix<T> {
    /// Their group. `None`: all shards.
    pub home: Option<Home>,
    /// The beginning of their keys.
    pub text: String,
    of: PhantomData<fn() -> T>,
}

impl<T> Prefix<T> {
    /// Defines a set of records.
    pub fn new(home: Option<Home>, text: impl Into<String>) -> Self {
        Self {
            home,
            text: text.into(),
            of: PhantomData,
        }
    }

    /// Those of one group.
    pub fn within(self, group: GroupId) -> Self {
        Self::new(Some(Home::Group(group)), self.text)
    }

    /// Those whose keys continue with this text.
    pub fn join(self, more: &str) -> Self {
        Self::new(self.home, self.text + more)
    }

    /// The one whose key ends with this text.
    pub fn key(self, home: Home, end: &str) -> Key<T> {
        Key::new(home, self.text + end)
    }

    /// See [`Key::view`].
    pub fn view<V>(self) -> Prefix<V> {
        Prefix::new(self.home, self.text)
    }
}
