//! System tests with real kubelets, containers, Services and volumes.

mod moves;
mod pods;
mod traffic;
mod web;
