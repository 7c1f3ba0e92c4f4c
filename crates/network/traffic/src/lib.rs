//! Which names lead to which applications, and what gateways have to know for that. Pure.
//!
//! Every node has a [`Directory`] of all applications and gateways, from its replica of the
//! catalog. From it follow the [`Reach`] of each application, which its owner writes into the
//! status, and the [`routes::Routes`] and mirrors of the node's own backends.

pub mod arrivals;
mod calls;
pub mod claims;
mod directory;
pub mod doors;
mod duty;
mod hosts;
pub mod https;
mod namespace;
mod offering;
mod pod_names;
pub mod proofs;
mod reach;
mod residency;
pub mod routes;
mod served;
mod serving;
mod site;
mod tenants;
#[cfg(test)]
mod tests;
pub mod usage;

pub use directory::{App, Directory, Gateway, Located, gateway_name};
pub use duty::{Duty, state_of};
pub use offering::{Offering, Records, Version};
pub use reach::{Finding, Reach, Tie};
pub use tenants::Tenants;
