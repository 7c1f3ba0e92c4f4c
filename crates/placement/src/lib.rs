//! Placement: decides at which site an application runs.
//!
//! The code is pure: it does no IO and reads no clock, and equal inputs give the same decision at
//! every node, byte for byte.
//!
//! A decision takes three steps:
//!
//! 1. [`spec`] checks what the user wrote and fills in defaults.
//! 2. [`krake_workload::needs`] adds up what the manifests need from a site.
//! 3. [`decide::decide`] filters and scores the sites, chooses one, and records why.
//!
//! [`constraint`] has the grammar of `spec.placement.require`, and [`home`] that of
//! `spec.placement.home`. [`near`] is about the latency from where users are.
//!
//! [`several`] reads the keys for several sites, [`wishes`] judges sites by them, and [`shares`]
//! divides pods between sites.
//!
//! [`definitions`] says what each metric means, and computes derived metrics with [`expression`].
//!
//! Four more modules make the federation as a whole better than its single decisions:
//!
//! - [`appraisal`] says what each site is worth to an application, without writing a record.
//! - [`exchange`] lets an application into a full site if others can leave it at a smaller loss.
//! - [`swap`] lets those that leave take the place of the application that comes.
//! - [`trade`] is the part of one application in exchanges, step by step.
//! - [`pace`] limits how often applications move.

pub mod appraisal;
pub mod constraint;
pub mod decide;
pub mod definitions;
pub mod exchange;
pub mod expose;
pub mod expression;
pub mod home;
pub mod near;
pub mod pace;
pub mod price;
pub mod several;
pub mod shares;
pub mod spec;
pub mod swap;
pub mod trade;
pub mod wishes;
