//! Who may do what in a federation, and how much. Nothing here does IO or reads a clock.
//!
//! - [`identity`] has the objects that say who a client is, and [`token`] the tokens of users.
//! - [`rbac`] decides about requests, with the [`roles`] that every federation has.
//! - [`quota`] counts what applications take of their namespace, and [`scaling`] keeps
//!   autoscalers where it can count them.
//! - [`audit`] has the record of a request.

pub mod audit;
pub mod identity;
pub mod quota;
pub mod rbac;
pub mod roles;
pub mod scaling;
pub mod token;
