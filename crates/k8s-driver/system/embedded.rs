//! The OpenShift flavour of the testnet's embedded cluster.

use anyhow::{Result, ensure};
use krake_conformance::{delete, ready, workload};
use krake_testnet::embedded::{Options, serve};
use krake_testnet::openshift::install;
use krake_testnet::progress::Progress;
use serde_json::json;
use tokio_util::sync::CancellationToken;

use crate::cluster::{driver, until};

#[tokio::test(flavor = "multi_thread")]
async fn the_embedded_router_gives_a_route_a_host() -> Result<()> {
    let (scratch, stop) = (tempfile::tempdir()?, CancellationToken::new());
    let options = Options {
        dir: scratch.path().to_owned(),
        listen: ([127, 0, 0, 1], 0).into(),
        cpu: "4".to_owned(),
        memory: "8Gi".to_owned(),
        pods: 10,
        gpus: 0,
        pod_proxy: None,
    };
    let server = tokio::spawn(serve(options, stop.clone()));
    let kubeconfig = &scratch.path().join("kubeconfig");
    until("the kubeconfig", async || {
        Ok(kubeconfig.exists().then_some(()))
    })
    .await?;
    for _ in 0..2 {
        install(kubeconfig, &Progress::quiet()).await?;
    }
    let route = json!({"apiVersion": "route.openshift.io/v1", "kind": "Route", "metadata": {"name": "front"},
        "spec": {"to": {"kind": "Service", "name": "web"}}});
    let (driver, app) = (
        driver("small", kubeconfig).await?,
        workload("web", vec![route]),
    );
    let seen = ready(&driver, &app).await?;
    ensure!(
        seen.services["web"] == ["front-small-default.apps.openshift.test:80"],
        "{seen:?}"
    );
    delete(&driver, &app).await?;
    stop.cancel();
    server.await?
}
