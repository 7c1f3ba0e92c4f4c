//! End-to-end tests that need no programs but ours: federations with the embedded Kubernetes.

mod bad_input;
mod catalog;
mod charts;
mod consensus;
mod contract;
mod disks;
mod exclusive;
mod features;
mod gateways;
mod hanging_cluster;
mod history;
mod layers;
mod members;
mod metrics;
mod moves;
mod open_files;
mod operators;
mod plain;
mod recovery;
mod restart;
mod savings;
mod several;
mod simulate;
mod stored;
mod volumes;
mod watch;
