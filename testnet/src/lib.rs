//! krake-testnet: a whole federation on one machine, with embedded or real Kubernetes, and faults.
//!
//! Tests and benchmarks use [`Testnet`]; the program `krake-testnet` is a thin layer over it.

mod certificates;
pub mod cli;
pub mod client;
pub mod containers;
pub mod day;
pub mod embedded;
pub mod kube;
pub mod load_balancer;
pub mod openshift;
pub mod openstack;
pub mod packages;
pub mod pod_proxy;
pub mod ports;
pub mod process;
pub mod profile;
pub mod programs;
pub mod progress;
mod site;
pub mod state;
mod testnet;
pub mod vsphere;

pub use certificates::ZoneCertificate;
pub use site::GatewayAddresses;
pub use testnet::{
    CONTEXT, DEMO, Death, SITES, Site, Stopped, Testnet, UpOptions, demo_host, down, is_ready,
    logs, sites,
};
