//! The driver on a real API server with Kubernetes' controllers: the neutral contract, OpenShift
//! and KubeVirt. Of the last two only the kinds exist, and the tests play their controllers.

mod cluster;
mod contract;
mod embedded;
mod kubevirt;
mod openshift;

use anyhow::Context as _;

use self::cluster::Cluster;

/// The parts share one cluster, because it takes longer to start than they take to run.
#[tokio::test(flavor = "multi_thread")]
async fn the_driver_runs_on_every_flavour() -> anyhow::Result<()> {
    let scratch = tempfile::tempdir()?;
    let (real, cluster) = Cluster::start(scratch.path()).await?;
    tokio::try_join!(openshift::install(&cluster), kubevirt::install(&cluster))?;
    let results = tokio::join!(
        contract::run(&cluster),
        kubevirt::run(&cluster),
        openshift::run(&cluster)
    );
    real.kill().await;
    let results = [
        results.0.context("contract"),
        results.1.context("KubeVirt"),
        results.2.context("OpenShift"),
    ];
    let failures = results
        .into_iter()
        .filter_map(Result::err)
        .map(|error| format!("{error:#}"));
    let failures = Vec::from_iter(failures).join("\n");
    anyhow::ensure!(failures.is_empty(), failures);
    Ok(())
}
