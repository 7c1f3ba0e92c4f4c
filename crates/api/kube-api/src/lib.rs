//! A Kubernetes-style API for any kinds over any store. It supports what stock `kubectl`, client-go
//! and kube-rs need to get, list, watch, apply, patch and delete objects.
//!
//! - A [`Kind`] is data (schema, columns, flags), not code.
//! - A [`Service`] serves all kinds in the same way. Begin there: [`Service::handle`] answers one
//!   HTTP request.
//! - A [`Store`] keeps the objects. [`MemoryStore`] is one for tests and for the embedded
//!   Kubernetes.
//! - An [`Admission`] checks and completes what clients write.
//! - [`types`] has the schemas of Kubernetes' built-in kinds.
//! - [`serve`] accepts connections, with and without TLS.

mod discovery;
pub mod error;
mod json;
pub mod kinds;
#[cfg(test)]
mod long_inputs;
pub mod managed;
pub mod merge;
mod metadata;
mod openapi_v2;
mod protobuf;
pub mod review;
pub mod schema;
pub mod selector;
pub mod serve;
pub mod service;
pub mod store;
mod strategic;
pub mod table;
pub mod types;
mod write;

pub use crate::error::{ApiError, Cause};
pub use crate::kinds::{Column, Compute, Kind, Registry};
pub use crate::metadata::{is_domain_label, is_key, is_word};
pub use crate::review::Rights;
pub use crate::service::{Admission, AdmitAll, FieldValidation, Hold, Service, Waiting};
pub use crate::store::{
    Event, EventKind, EventLog, Freshness, LazyObject, Listing, MemoryStore, Room, Scope,
    Staleness, Store,
};
pub use crate::write::{finalizers, marked, take_back};
