//! Exclusive applications stop when their site may not run them, and keep their data.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Result, ensure};
use krake_driver::{Code, Copies as _, Workload};
use krake_k8s_driver::ClusterGuard;
use serde_json::{Value, json};

use super::support::{
    Api, Site, apply, config_map, delete, deployment, epoch, eventually, observed, ready, refused,
};

/// An object with pods that stop quickly.
fn quick(mut object: Value) -> Value {
    object["spec"]["template"]["spec"]["terminationGracePeriodSeconds"] = 1.into();
    object
}

async fn no_pod_runs(api: &Api, place: &str) -> Result<()> {
    eventually("all pods are gone", || async {
        let pods = api
            .need(&format!("/api/v1/namespaces/{place}/pods"))
            .await?;
        let pods = pods["items"].as_array().cloned().unwrap_or_default();
        Ok(pods.is_empty().then_some(()))
    })
    .await
}

pub(super) async fn every_kind_of_pods_is_stopped(site: Site) -> Result<()> {
    let (backend, api, place) = (site.backend().await?, site.api().await?, site.place());
    let of = |kind: &str, name: &str| {
        let mut object = quick(deployment(name, 1, "x:1", "10m"));
        object["kind"] = kind.into();
        object
    };
    let mut set = of("StatefulSet", "db");
    set["spec"]["serviceName"] = "db".into();
    let mut agent = of("DaemonSet", "agent");
    if let Some(spec) = agent["spec"].as_object_mut() {
        spec.remove("replicas");
    }
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "single"},
        "spec": agent["spec"]["template"]["spec"]});
    let workload = site.app("shop", vec![of("Deployment", "web"), set, agent, pod]);
    apply(&backend, &workload).await?;
    ready(&backend, workload.uid).await?;
    backend.fence(workload.uid).await?;
    no_pod_runs(&api, &place).await?;
    delete(&backend, &workload).await
}

/// The clock of the guard, in seconds.
static CLOCK: AtomicU64 = AtomicU64::new(0);

fn clock() -> Duration {
    Duration::from_secs(CLOCK.load(Ordering::Relaxed))
}

/// This is the only case with an exclusive application, because a guard watches the whole cluster.
pub(super) async fn an_exclusive_app_stops_without_loss_and_starts_again(site: Site) -> Result<()> {
    let (backend, api, place) = (site.backend().await?, site.api().await?, site.place());
    let components = vec![
        quick(deployment("web", 2, "x:1", "10m")),
        config_map("settings", "1"),
    ];
    let mut workload = Workload {
        exclusive: Some(7),
        ..site.app("shop", components)
    };
    let uid = workload.uid;
    let words = ["its cluster has no guard", "examples/guard.yaml"];
    refused(backend.apply(&workload).await, Code::Busy, &words)?;
    let mut guard = ClusterGuard::new(Some(&site.kubeconfig), None).await?;
    ensure!(guard.look(clock).await? == 0);
    apply(&backend, &workload).await?;
    ready(&backend, uid).await?;
    let path = format!("/apis/apps/v1/namespaces/{place}/deployments/web");
    let web = api.need(&path).await?;
    let variables = &web["spec"]["template"]["spec"]["containers"][0]["env"];
    let expected = json!([{"name": "KRAKE_EPOCH", "value": "7"}]);
    ensure!(*variables == expected, "{web}");

    backend.fence(uid).await?;
    backend.fence(uid).await?;
    no_pod_runs(&api, &place).await?;
    let settings = format!("/api/v1/namespaces/{place}/configmaps/settings");
    api.need(&settings).await?;
    apply(&backend, &workload).await?;
    let both = |seen: &krake_driver::Observed| seen.ready == 2 && !seen.drifted;
    observed(&backend, uid, "both pods run again", both).await?;

    // The guard stops it when the node does not renew its lease.
    let time = Duration::from_secs(20);
    backend.renew_lease(uid, time).await?;
    for (now, replicas) in [(0, 2), (4, 2), (8, 2), (12, 2), (16, 2), (20, 2), (24, 0)] {
        if now == 8 {
            backend.renew_lease(uid, time).await?;
        }
        CLOCK.store(now, Ordering::Relaxed);
        ensure!(guard.look(clock).await? == 1);
        let web = api.need(&path).await?;
        ensure!(web["spec"]["replicas"] == replicas, "at {now} s: {web}");
    }
    no_pod_runs(&api, &place).await?;
    backend.renew_lease(uid, time).await?;
    apply(&backend, &workload).await?;
    CLOCK.store(28, Ordering::Relaxed);
    guard.look(clock).await?;
    observed(&backend, uid, "both pods run again", both).await?;

    // It is an ordinary application from now on.
    let lease = format!("/apis/coordination.k8s.io/v1/namespaces/{place}/leases/krake-app-{uid}");
    api.need(&lease).await?;
    workload.exclusive = None;
    workload.epoch = epoch(2);
    apply(&backend, &workload).await?;
    ensure!(api.get(&lease).await?.is_none());
    ensure!(guard.look(clock).await? == 0);
    delete(&backend, &workload).await
}
