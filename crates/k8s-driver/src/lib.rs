//! The Kubernetes driver: runs applications in one cluster, as a [`krake_driver::Backend`].
//!
//! Manifests are applied with server-side apply, as field manager `krake`. Every object carries the
//! application's UID as the label [`krake_model::keys::UID_LABEL`]. One `ConfigMap` for each
//! application, the *ledger*, lists what was applied. From it the driver knows what to remove when
//! a later version lacks an object, also after a crash.
//!
//! The driver watches all labelled objects. Readiness, and changes by others, come from these
//! watches and not from polling.
//!
//! Whether an application fits is decided by a pure function: see [`fit`].
//!
//! KubeVirt and OpenShift are found by discovery: see `kubevirt.rs` and `openshift.rs`.
//!
//! Begin with [`KubernetesBackend`]. `backend/copies.rs` applies and deletes applications,
//! `backend/objects.rs` applies single objects, and `readiness.rs` decides when an object is ready.

mod backend;
mod cache;
mod capacity;
mod client;
mod cluster;
mod directories;
mod discovery;
mod egress;
mod endpoints;
pub mod fit;
mod guard;
mod install;
mod kind_name;
mod kubevirt;
mod leases;
mod ledger;
mod meter;
mod movers;
mod naming;
mod openshift;
mod readiness;
mod rights;
mod services;
mod settings;
#[cfg(test)]
mod testing;
mod trouble;
mod watching;

pub use crate::backend::{Config, KubernetesBackend, PodSecurity, sealed_peers};
pub use crate::egress::Reachable;
pub use crate::fit::Growth;
pub use crate::guard::ClusterGuard;
pub use crate::install::{Installer, SnapshotClasses};
pub use crate::kind_name::KindName;
pub use crate::kubevirt::Images;
pub use crate::rights::{PodRights, Right, RightsPolicy};
pub use settings::Settings;
