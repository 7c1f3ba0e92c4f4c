//! Which namespace of the cluster is the place of a federation's namespace.

use anyhow::{Result, ensure};
use krake_driver::{Backend as _, Copies as _};
use krake_k8s_driver::{Config, KubernetesBackend};
use krake_model::real_names::RealNames;
use serde_json::json;

use super::support::{Site, apply, config_map, delete};

async fn with_real_names(site: &Site, name: &str) -> Result<KubernetesBackend> {
    let config = Config {
        site: name.to_owned(),
        real_names: RealNames::all_but([]),
        ..site.config()
    };
    Ok(KubernetesBackend::new(config).await?)
}

/// Applies an application. Returns whether its object is in the namespace `place`.
async fn lands_in(
    site: &Site,
    backend: &KubernetesBackend,
    app: &str,
    place: &str,
) -> Result<bool> {
    let workload = site.app(app, vec![config_map(app, "1")]);
    backend.admit(&workload).await?;
    apply(backend, &workload).await?;
    let path = format!("/api/v1/namespaces/{place}/configmaps/{app}");
    Ok(site.api().await?.get(&path).await?.is_some())
}

pub(super) async fn a_namespace_keeps_its_place_with_real_names(site: Site) -> Result<()> {
    let (before, place) = (site.backend().await?, site.place());
    let first = site.app("first", vec![config_map("first", "1")]);
    apply(&before, &first).await?;
    // No application is left, but something keeps the namespace, as a kept volume would.
    let left = json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "left"}});
    let secrets = format!("/api/v1/namespaces/{place}/secrets");
    site.api().await?.create(&secrets, &left).await?;
    delete(&before, &first).await?;
    let after = with_real_names(&site, "here").await?;
    ensure!(!after.inventory().await?.real_names.has(&site.namespace()));
    ensure!(lands_in(&site, &after, "second", &place).await?);
    Ok(())
}

pub(super) async fn the_first_site_of_a_cluster_gets_a_real_name(site: Site) -> Result<()> {
    let real = site.namespace();
    let first = with_real_names(&site, "here").await?;
    ensure!(lands_in(&site, &first, "first", &real).await?);
    let second = with_real_names(&site, "there").await?;
    ensure!(lands_in(&site, &second, "second", &site.place()).await?);
    ensure!(!second.inventory().await?.real_names.has(&real));
    // The first site restarts without the setting.
    let first = site.backend().await?;
    ensure!(first.inventory().await?.real_names.has(&real));
    ensure!(lands_in(&site, &first, "third", &real).await?);
    Ok(())
}

pub(super) async fn a_namespace_with_the_label_is_the_place(site: Site) -> Result<()> {
    let given = format!("{}-given", site.namespace());
    let namespace = json!({"apiVersion": "v1", "kind": "Namespace",
        "metadata": {"name": given, "labels": {"krake.dev/namespace": site.namespace()}}});
    let api = site.api().await?;
    api.create("/api/v1/namespaces", &namespace).await?;
    ensure!(lands_in(&site, &site.backend().await?, "shop", &given).await?);
    Ok(())
}
