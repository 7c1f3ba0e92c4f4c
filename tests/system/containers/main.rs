//! System tests with real kubelets, containers, Services and volumes.

mod adoption;
mod calls;
mod cron;
mod devices;
mod guards;
mod helm;
mod ingress;
mod moves;
mod nat;
mod pods;
mod several;
mod stack;
mod strangers;
mod sweep;
mod traffic;
mod training;
mod web;
