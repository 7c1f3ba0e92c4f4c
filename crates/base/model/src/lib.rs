//! The data types of Krake: identities, epochs, revisions, records and their encoding.
//!
//! Every type that crosses a crate, the network or a disk is defined here, next to the one codec
//! ([`codec`]). All other crates build on this one. It does no IO, reads no clock and draws no
//! random numbers: callers pass these in.
//!
//! Where to begin:
//!
//! - [`application`]: what users submit, and the status that they read
//! - [`assignment`]: what owners and sites tell each other about copies
//! - [`phase`]: how far the move of an application is
//! - [`member`]: the federation, its members and how a site joins
//! - [`report`]: what each site tells the others about itself
//! - [`decision`]: why an application runs where it does

pub mod app_view;
pub mod application;
pub mod assignment;
pub mod backoff;
pub mod cause;
pub mod codec;
pub mod command;
pub mod condition;
pub mod continuity;
pub mod controllers;
pub mod decision;
pub mod epoch;
pub mod forecast;
pub mod ids;
pub mod jobs;
pub mod keys;
pub mod kinds;
pub mod legacy;
pub mod loss;
pub mod member;
pub mod metric;
pub mod object;
pub mod origin;
pub mod phase;
pub mod plain;
pub mod real_names;
pub mod report;
pub mod resources;
pub mod revision;
pub mod schema;
pub mod served;
pub mod several;
pub mod stakes;
pub mod time;
pub mod traffic;
pub mod transfer;
pub mod volume;

pub use app_view::{AppOrigin, AppView};
pub use application::{AppKey, ApplicationSpec};
pub use decision::DecisionRecord;
pub use epoch::Epoch;
pub use ids::{AppUid, FederationId, GroupId, NodeId};
pub use member::{Genesis, Invitation, Member, SiteRecord};
pub use metric::MetricDefinition;
pub use object::{ObjectView, Viewed};
pub use report::{SignedReport, SiteReport};
pub use resources::Resources;
pub use revision::Revision;
pub use time::{Steady, Timestamp};
