//! Clusters that cannot be reached, and the rights that the driver's user needs.

use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use krake_driver::{Backend as _, Code, Copies as _};
use krake_k8s_driver::{Config, KubernetesBackend};
use serde_json::json;

use super::support::{Site, apply, config_map, delete, eventually, ready, refused};

pub(super) async fn a_kubeconfig_that_points_nowhere_is_named(site: Site) -> Result<()> {
    let scratch = tempfile::tempdir()?;
    let missing = scratch.path().join("missing");
    let broken = scratch.path().join("broken");
    std::fs::write(&broken, "clusters: [")?;
    for path in [missing, broken] {
        let config = Config {
            kubeconfig: Some(path.clone()),
            ..site.config()
        };
        let name = path.display().to_string();
        refused(
            KubernetesBackend::new(config).await,
            Code::Unreachable,
            &[&name],
        )?;
    }
    Ok(())
}

/// The kubeconfig with another server or token.
async fn altered(
    site: &Site,
    path: &Path,
    alter: impl FnOnce(&mut kube::config::Kubeconfig),
) -> Result<KubernetesBackend> {
    let mut kubeconfig = kube::config::Kubeconfig::read_from(&site.kubeconfig)?;
    alter(&mut kubeconfig);
    std::fs::write(path, serde_json::to_string(&kubeconfig)?)?;
    let config = Config {
        kubeconfig: Some(path.to_owned()),
        ..site.config()
    };
    Ok(KubernetesBackend::new(config).await?)
}

pub(super) async fn an_api_that_does_not_answer_is_unreachable(site: Site) -> Result<()> {
    let scratch = tempfile::tempdir()?;
    // The first address accepts no requests; the second is closed immediately.
    let silent = std::net::TcpListener::bind("127.0.0.1:0")?;
    let closed = std::net::TcpListener::bind("127.0.0.1:0")?.local_addr()?;
    for address in [closed, silent.local_addr()?] {
        let path = scratch.path().join("kubeconfig");
        let backend = altered(&site, &path, |kubeconfig| {
            for cluster in &mut kubeconfig.clusters {
                if let Some(cluster) = &mut cluster.cluster {
                    cluster.server = Some(format!("https://{address}"));
                }
            }
        })
        .await?;
        let workload = site.app("shop", vec![config_map("settings", "1")]);
        let (inventory, observed, applied) = tokio::join!(
            backend.inventory(),
            backend.observe(),
            backend.apply(&workload)
        );
        refused(inventory, Code::Unreachable, &[])?;
        refused(observed, Code::Unreachable, &[])?;
        refused(applied, Code::Unreachable, &[])?;
    }
    Ok(())
}

fn give_token(kubeconfig: &mut kube::config::Kubeconfig, token: &str) {
    for user in &mut kubeconfig.auth_infos {
        if let Some(user) = &mut user.auth_info {
            user.token = Some(token.to_owned().into());
            user.client_certificate = None;
            user.client_certificate_data = None;
            user.client_key = None;
            user.client_key_data = None;
        }
    }
}

pub(super) async fn a_wrong_token_is_unreachable(site: Site) -> Result<()> {
    let scratch = tempfile::tempdir()?;
    let path = scratch.path().join("kubeconfig");
    let alter = |kubeconfig: &mut kube::config::Kubeconfig| give_token(kubeconfig, "wrong");
    let backend = altered(&site, &path, alter).await?;
    refused(backend.observe().await, Code::Unreachable, &[])
}

pub(super) async fn the_rights_that_operators_are_told_are_enough(site: Site) -> Result<()> {
    const ROLE: &str = include_str!("../../../examples/cluster-role.yaml");
    const RBAC: &str = "/apis/rbac.authorization.k8s.io/v1";
    const ACCOUNTS: &str = "/api/v1/namespaces/default/serviceaccounts";
    let role = ROLE.split("\n---\n").next().unwrap_or_default();
    let api = site.api().await?;
    api.apply_yaml(&format!("{RBAC}/clusterroles/krake"), role)
        .await?;
    let account =
        json!({"apiVersion": "v1", "kind": "ServiceAccount", "metadata": {"name": "krake"}});
    api.create(ACCOUNTS, &account).await?;
    let binding = json!({"apiVersion": "rbac.authorization.k8s.io/v1", "kind": "ClusterRoleBinding",
        "metadata": {"name": "krake"},
        "roleRef": {"apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "krake"},
        "subjects": [{"kind": "ServiceAccount", "name": "krake", "namespace": "default"}]});
    api.create(&format!("{RBAC}/clusterrolebindings"), &binding)
        .await?;
    let wish =
        json!({"apiVersion": "authentication.k8s.io/v1", "kind": "TokenRequest", "spec": {}});
    let given = api
        .create(&format!("{ACCOUNTS}/krake/token"), &wish)
        .await?;
    let token = given["status"]["token"].as_str().context("no token")?;

    let scratch = tempfile::tempdir()?;
    let path = scratch.path().join("kubeconfig");
    let alter = |kubeconfig: &mut kube::config::Kubeconfig| give_token(kubeconfig, token);
    let backend = altered(&site, &path, alter).await?;
    eventually("the binding counts", || async {
        Ok(backend.inventory().await.ok())
    })
    .await?;
    let workload = site.shop();
    apply(&backend, &workload).await?;
    ready(&backend, workload.uid).await?;
    let identity = backend.identity().await?;
    ensure!(identity.is_some(), "which cluster it is may not be read");
    super::continuing::indexes_are_skipped(&site, &backend).await?;
    super::plain::a_kind_without_rights_is_named(&site, &backend).await?;
    backend.collect_garbage().await?;
    delete(&backend, &workload).await
}

pub(super) async fn a_renewed_kubeconfig_is_read(site: Site) -> Result<()> {
    let scratch = tempfile::tempdir()?;
    let closed = std::net::TcpListener::bind("127.0.0.1:0")?.local_addr()?;
    let path = scratch.path().join("kubeconfig");
    let backend = altered(&site, &path, |kubeconfig| {
        for cluster in &mut kubeconfig.clusters {
            if let Some(cluster) = &mut cluster.cluster {
                cluster.server = Some(format!("https://{closed}"));
            }
        }
    })
    .await?;
    refused(backend.inventory().await, Code::Unreachable, &[])?;
    altered(&site, &path, |_| {}).await?;
    let begun = backend.inventory().await?.begun;
    ensure!(begun == 1, "{begun}");
    let workload = site.app("shop", vec![config_map("settings", "1")]);
    apply(&backend, &workload).await?;
    delete(&backend, &workload).await
}

pub(super) async fn which_cluster_it_is_is_told(site: Site) -> Result<()> {
    let api = site.api().await?;
    let namespace = api.need("/api/v1/namespaces/kube-system").await?;
    let identity = site.backend().await?.identity().await?;
    let identity = identity.context("it does not say")?;
    ensure!(namespace["metadata"]["uid"] == identity, "{identity}");
    Ok(())
}
