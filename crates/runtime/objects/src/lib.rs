//! The API's objects: store, admission, permissions, quotas, and plain objects.

pub mod access;
pub mod admission;
pub mod namespaces;
pub mod plain;
pub mod quota;
pub mod reflect;
pub mod secrets;
pub mod store;
mod stored;
pub mod unencrypted;
pub mod warnings;
