//! System tests on real Kubernetes control planes, whose kubelets are simulated.

mod admission;
mod attempts;
mod chart_roles;
mod contract;
mod differential;
mod differential_builtin;
mod federation;
mod placement;
mod promises;
mod restart;
mod scheduler;
mod setup;
