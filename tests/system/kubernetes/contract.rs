//! Runs the contract of the driver on a real API server with its controllers and scheduler, and
//! simulated kubelets.

use krake_testnet::kube::{Capacity, RealCluster};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_driver_keeps_its_contract_on_real_kubernetes() {
    let scratch = tempfile::tempdir().unwrap();
    let capacity = Capacity::default();
    let cluster = RealCluster::start(scratch.path(), "contract", &capacity)
        .await
        .unwrap();
    krake_tests::contract::run_on_real(&cluster.kubeconfig).await;
    cluster.stop().await;
}
