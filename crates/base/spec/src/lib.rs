//! Reads what users write: checks a spec, and fills in its defaults. The code is pure.
//!
//! [`validate`] turns a spec into a [`ResolvedPolicy`]. The modules read its parts:
//!
//! - [`constraint`]: the grammar of `spec.placement.require`
//! - [`residency`]: the constraints that also hold for volumes, Secrets and traffic
//! - [`home`]: entries that mean sites, by name or by labels
//! - [`place`]: the entries of `spec.placement.near`
//! - [`several`]: the keys for several sites
//! - [`expose`]: the entries of `spec.expose`, and in [`publishing`] the one that an Ingress lacks
//!
//! [`definitions`] says what each metric means, and computes derived metrics with [`expression`].

mod check;
mod cluster_scope;
pub mod constraint;
pub mod data;
pub mod definitions;
pub mod expose;
pub mod expression;
pub mod home;
#[cfg(test)]
mod long_inputs;
pub mod outlook;
pub mod place;
mod policy;
pub mod publishing;
pub mod residency;
pub mod several;
pub mod site;
mod ttl;

pub use crate::check::{
    ERRORS_MAX, FieldError, HOME_MAX, MANIFEST_BYTES_MAX, MANIFESTS_MAX, NEAR_MAX,
    PLAIN_OBJECTS_MAX, REQUIRE_MAX, metrics_of,
};
pub use crate::cluster_scope::{cluster_kinds, is_cluster_scoped};
pub use crate::policy::{
    Defaults, ResolvedPolicy, failover_mode, ready_timeout, resolve, validate,
};
