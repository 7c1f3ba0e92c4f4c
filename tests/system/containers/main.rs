//! System tests with real kubelets, containers, Services and volumes.

mod pods;
mod web;
