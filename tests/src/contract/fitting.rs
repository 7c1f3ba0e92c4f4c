//! What the driver says beforehand about room.

use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use krake_driver::{Backend as _, Code, Copies as _, Workload};
use krake_k8s_driver::{Growth, KubernetesBackend};
use serde_json::json;

use super::support::{Site, apply, delete, deployment, ready, refused};

pub(super) async fn what_fits_nowhere_is_refused_with_the_numbers(site: Site) -> Result<()> {
    let backend = site.backend().await?;
    let fits = async |cpu: &str, gpus: u64| {
        let mut web = deployment("web", 1, "x:1", cpu);
        if gpus > 0 {
            let container = &mut web["spec"]["template"]["spec"]["containers"][0];
            container["resources"]["limits"] = json!({"nvidia.com/gpu": gpus});
        }
        backend
            .check_capacity(&site.app("shop", vec![web]), &[])
            .await
    };
    fits("10m", 0).await?;
    let words = [
        "none of",
        "machines has 1000 CPU free",
        "the largest gap is",
    ];
    refused(fits("1000", 0).await, Code::NoCapacity, &words)?;
    let words = ["no machine has nvidia.com/gpu"];
    refused(fits("10m", 1).await, Code::NoCapacity, &words)
}

/// An application with pods of which a machine takes one: other cases use hardly any memory.
async fn large(
    site: &Site,
    backend: &KubernetesBackend,
    name: &str,
    pods: u64,
) -> Result<Workload> {
    let machine = backend.inventory().await?.largest.memory_bytes;
    let mut web = deployment(name, i64::try_from(pods)?, "x:1", "0");
    let container = &mut web["spec"]["template"]["spec"]["containers"][0];
    container["resources"]["requests"]["memory"] = (machine / 10 * 6).to_string().into();
    Ok(site.app(name, vec![web]))
}

pub(super) async fn promised_room_is_kept_and_counts_once(site: Site) -> Result<()> {
    let backend = site.backend().await?;
    let mut machines = 0;
    while backend
        .check_capacity(&large(&site, &backend, "all", machines + 1).await?, &[])
        .await
        .is_ok()
    {
        machines += 1;
    }
    ensure!(
        machines > 1,
        "the cluster has {machines} machines with room"
    );
    let promised = Arc::new(large(&site, &backend, "promised", machines - 1).await?);
    let (one, two) = (
        large(&site, &backend, "one", 1).await?,
        large(&site, &backend, "two", 2).await?,
    );
    let check = async || {
        let others = std::slice::from_ref(&promised);
        backend
            .check_capacity(&one, others)
            .await
            .context("one more")?;
        refused(
            backend.check_capacity(&two, others).await,
            Code::NoCapacity,
            &[],
        )
    };
    check().await.context("before it runs")?;
    apply(&backend, &promised).await?;
    check().await.context("while it starts")?;
    ready(&backend, promised.uid).await?;
    check().await.context("while it runs")?;
    // What runs fits, and so does a version of it that takes the same room.
    backend.check_capacity(&promised, &[]).await?;
    delete(&backend, &promised).await
}

pub(super) async fn a_cluster_that_grows_takes_what_fits_on_a_new_machine(
    site: Site,
) -> Result<()> {
    let machine = json!({"cpu": "96", "memory": "384Gi"});
    let growth = json!({"cpu": "400", "memory": "1600Gi", "machine": machine});
    let growth: Growth = serde_json::from_value(growth)?;
    let backend = site.backend().await?;
    let total = backend.inventory().await?.total.cpu_millis;
    let backend = backend.growing_to(Some(growth));
    let inventory = backend.inventory().await?;
    ensure!(
        inventory.largest.cpu_millis == 96_000 && inventory.total.cpu_millis > total,
        "{inventory:?}"
    );
    let fits = async |cpu| {
        let workload = site.app("shop", vec![deployment("web", 1, "x:1", cpu)]);
        backend.check_capacity(&workload, &[]).await
    };
    fits("96").await?;
    refused(fits("97").await, Code::NoCapacity, &["97 CPU"])
}
