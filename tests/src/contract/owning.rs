//! What an application must not do: take objects of others, apply an older state, or use what the
//! site or Kubernetes does not admit.

use anyhow::{Context as _, Result, ensure};
use krake_driver::{Code, Copies as _, Deletion, Workload};
use krake_k8s_driver::{Config, KubernetesBackend};
use serde_json::json;

use super::support::{
    Site, apply, config_map, delete, deployment, epoch, observed, ready, refused,
};

pub(super) async fn two_apps_that_want_the_same_object_conflict(site: Site) -> Result<()> {
    let (backend, api, place) = (site.backend().await?, site.api().await?, site.place());
    let first = site.app("first", vec![config_map("settings", "1")]);
    apply(&backend, &first).await?;
    let second = site.app("second", vec![config_map("settings", "2")]);
    let name = first.app.to_string();
    refused(
        backend.apply(&second).await,
        Code::Conflict,
        &["settings", &name],
    )?;
    let object = api
        .need(&format!("/api/v1/namespaces/{place}/configmaps/settings"))
        .await?;
    ensure!(object["data"]["key"] == "1", "{object}");
    delete(&backend, &second).await?;
    delete(&backend, &first).await
}

pub(super) async fn what_another_cluster_may_take_is_forbidden_not_invalid(
    site: Site,
) -> Result<()> {
    let backend = site.backend().await?;
    let at_node = |name: &str, port: u16| {
        let ports = json!([{"port": 80, "nodePort": port}]);
        let service = json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": name},
            "spec": {"type": "NodePort", "ports": ports}});
        site.app(name, vec![service])
    };
    // A cluster does not assign this port to other services while it has free ones in the upper
    // range.
    let first = at_node("first", 30_080);
    apply(&backend, &first).await?;
    for (port, why) in [
        (30_080, "already allocated"),
        (80, "not in the valid range"),
    ] {
        let second = at_node("second", port);
        refused(backend.apply(&second).await, Code::Forbidden, &[why])?;
        delete(&backend, &second).await?;
    }
    delete(&backend, &first).await
}

pub(super) async fn what_krake_did_not_make_is_left_alone(site: Site) -> Result<()> {
    let (backend, api, place) = (site.backend().await?, site.api().await?, site.place());
    let first = site.app("first", vec![config_map("own", "1")]);
    apply(&backend, &first).await?;
    let path = format!("/api/v1/namespaces/{place}/configmaps");
    api.create(&path, &config_map("foreign", "theirs")).await?;
    let second = site.app("second", vec![config_map("foreign", "ours")]);
    // The result is the same for every attempt.
    for _ in 0..2 {
        refused(
            backend.apply(&second).await,
            Code::Forbidden,
            &["foreign", "not created by Krake"],
        )?;
    }
    delete(&backend, &second).await?;
    let object = api.need(&format!("{path}/foreign")).await?;
    ensure!(object["data"]["key"] == "theirs", "{object}");
    delete(&backend, &first).await
}

pub(super) async fn an_existing_namespace_is_never_adopted(site: Site) -> Result<()> {
    let (backend, api, place) = (site.backend().await?, site.api().await?, site.place());
    let namespace = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": place}});
    api.create("/api/v1/namespaces", &namespace).await?;
    let workload = site.app("shop", vec![config_map("settings", "1")]);
    refused(
        backend.apply(&workload).await,
        Code::Forbidden,
        &[&place, "Krake did not create it"],
    )?;
    let path = format!("/api/v1/namespaces/{place}");
    let labels = &api.need(&path).await?["metadata"]["labels"];
    ensure!(labels["krake.dev/namespace"].is_null(), "{labels}");
    let settings = format!("{path}/configmaps/settings");
    ensure!(api.get(&settings).await?.is_none());
    Ok(())
}

pub(super) async fn a_namespace_has_the_pod_security_that_the_site_wants(site: Site) -> Result<()> {
    const LEVEL: &str = "pod-security.kubernetes.io/enforce";
    let (api, path) = (
        site.api().await?,
        format!("/api/v1/namespaces/{}", site.place()),
    );
    let workload = site.app("shop", vec![config_map("settings", "1")]);
    for (before, after) in [
        (None, "baseline"),
        // As an older version left it.
        (Some(json!(null)), "baseline"),
        // The site's operator has chosen this level.
        (Some(json!("privileged")), "privileged"),
    ] {
        if let Some(level) = before {
            let labels = json!({"metadata": {"labels": {LEVEL: level}}});
            api.merge(&path, &labels).await?;
        }
        // As after a restart of the node.
        apply(&site.backend().await?, &workload).await?;
        let namespace = api.need(&path).await?;
        let labels = &namespace["metadata"]["labels"];
        ensure!(labels[LEVEL] == after, "{labels} after {after}");
    }
    delete(&site.backend().await?, &workload).await
}

pub(super) async fn pods_that_the_site_does_not_admit_are_named(site: Site) -> Result<()> {
    let backend = site.backend().await?;
    // A ReplicaSet keeps the reason for which its first pod was refused. In a new namespace, that
    // must not be the missing service account.
    let mut web = deployment("web", 1, "x:1", "10m");
    let pod = &mut web["spec"]["template"]["spec"];
    pod["volumes"] = json!([{"name": "machine", "hostPath": {"path": "/"}}]);
    let workload = site.app("shop", vec![web]);
    apply(&backend, &workload).await?;
    observed(&backend, workload.uid, "it says why", |seen| {
        let message = seen.message.as_deref().unwrap_or_default();
        message.contains("PodSecurity") && message.contains("hostPath")
    })
    .await?;
    delete(&backend, &workload).await
}

pub(super) async fn what_another_site_runs_is_left_alone(site: Site) -> Result<()> {
    let (own, api, place) = (site.backend().await?, site.api().await?, site.place());
    let workload = site.app("shop", vec![config_map("settings", "1")]);
    apply(&own, &workload).await?;
    let config = Config {
        site: "there".to_owned(),
        ..site.config()
    };
    let other = KubernetesBackend::new(config).await?;
    let seen = other.observe().await?;
    ensure!(seen.iter().all(|seen| seen.uid != workload.uid), "{seen:?}");
    ensure!(other.delete(workload.uid, epoch(9)).await? == Deletion::Gone);
    let mut moved = workload.clone();
    moved.epoch = epoch(10);
    refused(
        other.apply(&moved).await,
        Code::Forbidden,
        &["another site"],
    )?;
    other.adopt(&moved).await?;
    ensure!(other.delete(workload.uid, epoch(11)).await? == Deletion::Gone);
    let settings = format!("/api/v1/namespaces/{place}/configmaps/settings");
    api.need(&settings).await?;
    let again = site.backend().await?;
    ensure!(again.observe_one(workload.uid).await?.is_some());
    delete(&again, &workload).await
}

pub(super) async fn an_older_epoch_is_refused_also_after_a_restart(site: Site) -> Result<()> {
    let backend = site.backend().await?;
    let mut workload = site.app("shop", vec![config_map("settings", "2")]);
    workload.epoch = epoch(5);
    apply(&backend, &workload).await?;
    let old = Workload {
        epoch: epoch(4),
        components: vec![config_map("settings", "1")],
        ..workload.clone()
    };
    for backend in [backend, site.backend().await?] {
        refused(backend.apply(&old).await, Code::Outdated, &[])?;
        refused(
            backend.delete(old.uid, old.epoch).await,
            Code::Outdated,
            &[],
        )?;
        let seen = ready(&backend, workload.uid).await?;
        ensure!(seen.epoch == epoch(5), "{seen:?}");
    }
    let api = site.api().await?;
    let object = api
        .need(&format!(
            "/api/v1/namespaces/{}/configmaps/settings",
            site.place()
        ))
        .await?;
    ensure!(object["data"]["key"] == "2", "{object}");
    delete(&site.backend().await?, &workload).await
}

pub(super) async fn cluster_scoped_kinds_are_refused(site: Site) -> Result<()> {
    let (backend, api) = (site.backend().await?, site.api().await?);
    let role = json!({"apiVersion": "rbac.authorization.k8s.io/v1", "kind": "ClusterRole",
        "metadata": {"name": "contract-all"}, "rules": []});
    let workload = site.app("shop", vec![config_map("settings", "1"), role]);
    refused(
        backend.admit(&workload).await,
        Code::Forbidden,
        &["contract-all", "whole cluster"],
    )?;
    refused(
        backend.apply(&workload).await,
        Code::Forbidden,
        &["contract-all", "whole cluster"],
    )?;
    // No object was created.
    ensure!(
        api.get(&format!("/api/v1/namespaces/{}", site.place()))
            .await?
            .is_none()
    );
    let path = "/apis/rbac.authorization.k8s.io/v1/clusterroles/contract-all";
    ensure!(api.get(path).await?.is_none());
    Ok(())
}

pub(super) async fn denied_kinds_are_refused(site: Site) -> Result<()> {
    let backend = KubernetesBackend::new(Config {
        denied_kinds: ["Secret", "apps/StatefulSet", "batch/Job", "Pod"]
            .map(str::to_owned)
            .to_vec(),
        ..site.config()
    })
    .await?;
    let secret = json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "s"}});
    let workload = site.app("shop", vec![config_map("settings", "1"), secret]);
    refused(backend.admit(&workload).await, Code::Forbidden, &["Secret"])?;
    refused(backend.apply(&workload).await, Code::Forbidden, &["Secret"])?;
    // A CronJob is a way to make Jobs. A Deployment is more than a way to make pods.
    let job = json!({"template": {"spec": {"restartPolicy": "Never", "containers": [{"name": "c", "image": "x:1"}]}}});
    let cron = json!({"apiVersion": "batch/v1", "kind": "CronJob", "metadata": {"name": "nightly"},
        "spec": {"schedule": "0 3 * * *", "jobTemplate": {"spec": job}}});
    let nightly = site.app("nightly", vec![cron]);
    refused(
        backend.admit(&nightly).await,
        Code::Forbidden,
        &["Jobs", "nightly"],
    )?;
    let web = site.app("web", vec![deployment("web", 1, "x:1", "10m")]);
    backend.admit(&web).await?;
    let api = site.api().await?;
    ensure!(
        api.get(&format!("/api/v1/namespaces/{}", site.place()))
            .await?
            .is_none()
    );
    Ok(())
}

pub(super) async fn apps_of_other_namespaces_are_refused(site: Site) -> Result<()> {
    let taking = async |namespace: String| {
        let backend = KubernetesBackend::new(site.config()).await;
        backend.map(|backend| backend.admitting(vec![namespace]))
    };
    let workload = site.app("shop", vec![config_map("settings", "1")]);
    let (backend, own) = (taking("team-b".to_owned()).await?, site.namespace());
    let words = [own.as_str(), "team-b"];
    refused(backend.admit(&workload).await, Code::Forbidden, &words)?;
    refused(backend.apply(&workload).await, Code::Forbidden, &words)?;
    let path = format!("/api/v1/namespaces/{}", site.place());
    ensure!(site.api().await?.get(&path).await?.is_none());
    let backend = taking(own).await?;
    apply(&backend, &workload).await?;
    delete(&backend, &workload).await
}

pub(super) async fn an_unknown_kind_is_unsupported(site: Site) -> Result<()> {
    let backend = site.backend().await?;
    let object =
        json!({"apiVersion": "nowhere.example.org/v1", "kind": "Thing", "metadata": {"name": "t"}});
    let workload = site.app("shop", vec![object]);
    refused(
        backend.apply(&workload).await,
        Code::Unsupported,
        &["Thing"],
    )
}

pub(super) async fn a_wrong_manifest_is_invalid(site: Site) -> Result<()> {
    let backend = site.backend().await?;
    let mut no_template = deployment("web", 1, "x:1", "10m");
    no_template["spec"]["template"] = json!({});
    let mut bad_name = config_map("settings", "1");
    bad_name["metadata"]["name"] = "No_Good".into();
    let mut wrong_type = config_map("settings", "1");
    wrong_type["data"] = "text".into();
    let mut unmatched = deployment("web", 1, "x:1", "10m");
    unmatched["spec"]["selector"]["matchLabels"] = json!({"app": "other"});
    let nameless = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {}});
    let mut unknown = deployment("web", 1, "x:1", "10m");
    unknown["spec"]["replica"] = 3.into();
    for (what, component) in [
        ("no template", no_template),
        ("bad name", bad_name),
        ("wrong type", wrong_type),
        ("selector", unmatched),
        ("no name", nameless),
        ("unknown field", unknown),
    ] {
        let workload = site.app("shop", vec![component]);
        refused(backend.apply(&workload).await, Code::Invalid, &[]).context(what)?;
        delete(&backend, &workload).await?;
    }
    Ok(())
}

pub(super) async fn the_default_account_is_taken_over_and_left(site: Site) -> Result<()> {
    let (backend, api, place) = (site.backend().await?, site.api().await?, site.place());
    let path = format!("/api/v1/namespaces/{place}/serviceaccounts/default");
    // Kubernetes makes the account when the namespace is there.
    let first = site.app("first", vec![config_map("settings", "1")]);
    apply(&backend, &first).await?;
    if api.get(&path).await?.is_none() {
        let account =
            json!({"apiVersion": "v1", "kind": "ServiceAccount", "metadata": {"name": "default"}});
        let accounts = path.trim_end_matches("/default");
        // It may be there by now.
        let _ = api.create(accounts, &account).await;
    }
    let account = json!({"apiVersion": "v1", "kind": "ServiceAccount", "metadata": {"name": "default"},
        "imagePullSecrets": [{"name": "registry"}]});
    let workload = site.app("shop", vec![account]);
    apply(&backend, &workload).await?;
    ready(&backend, workload.uid).await?;
    let taken = api.need(&path).await?;
    ensure!(
        taken["imagePullSecrets"][0]["name"] == "registry",
        "{taken}"
    );
    delete(&backend, &workload).await?;
    let left = api.need(&path).await?;
    ensure!(
        left["metadata"]["uid"] == taken["metadata"]["uid"],
        "{left}"
    );
    ensure!(
        left["imagePullSecrets"]
            .as_array()
            .is_none_or(Vec::is_empty),
        "{left}"
    );
    delete(&backend, &first).await
}
