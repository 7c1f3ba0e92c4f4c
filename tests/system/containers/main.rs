//! System tests with real kubelets, containers, Services and volumes.

mod cron;
mod guards;
mod helm;
mod ingress;
mod moves;
mod pods;
mod several;
mod traffic;
mod web;
