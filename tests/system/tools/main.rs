//! System tests with the programs that people use with Kubernetes: kubectl, k9s and Python.

mod account;
mod bad_input;
mod custom;
mod embedded;
mod full_names;
mod kube_api;
mod limits;
mod manual;
mod metrics;
mod node;
mod plain;
mod publishing;
mod quotas;
mod reader;
