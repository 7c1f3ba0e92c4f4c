//! Real Kubernetes without containers, for `--kube real` and for tests: etcd, API server,
//! controller manager and scheduler, with kwok as simulated kubelets.

mod assets;
mod cluster;

pub use assets::{Assets, VERSION, assets, directory, packaged};
pub use cluster::{Capacity, Ports, RealCluster};
pub(crate) use cluster::{
    EPHEMERAL_STORAGE, beside_gpus, client, labels, storage_class, with_gpus,
};
