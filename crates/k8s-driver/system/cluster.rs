//! The cluster as its administrator uses it, and drivers with the rights of the example role.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail};
use krake_k8s_driver::{KubernetesBackend, Settings};
use krake_model::FederationId;
use krake_testnet::kube::{Capacity, RealCluster};
use kube::config::{KubeConfigOptions, Kubeconfig};
use serde_json::{Value, json};

const LIMIT: Duration = Duration::from_secs(60);
pub const LOOK: Duration = Duration::from_millis(100);
pub const RBAC: &str = "/apis/rbac.authorization.k8s.io/v1";

/// Repeats `look` until it finds something.
pub async fn until<T>(what: &str, mut look: impl AsyncFnMut() -> Result<Option<T>>) -> Result<T> {
    let begun = Instant::now();
    loop {
        match look().await {
            Ok(Some(found)) => return Ok(found),
            last if begun.elapsed() > LIMIT => bail!("{what}: not in time; {:?}", last.err()),
            _ => tokio::time::sleep(LOOK).await,
        }
    }
}

/// Runs `test` while `controller` is called again and again. Its errors are races with the driver.
pub async fn beside(
    controller: impl AsyncFn() -> Result<()>,
    test: impl Future<Output = Result<()>>,
) -> Result<()> {
    let mut last = None;
    let control = async {
        loop {
            last = controller().await.err().or(last.take());
            tokio::time::sleep(2 * LOOK).await;
        }
    };
    let result = tokio::select! { result = test => result, never = control => never };
    result.with_context(|| format!("last error of the controller: {last:?}"))
}

pub fn name(object: &Value) -> &str {
    object["metadata"]["name"].as_str().unwrap_or_default()
}

pub struct Cluster {
    pub kubeconfig: PathBuf,
    client: kube::Client,
}

impl Cluster {
    pub async fn start(directory: &Path) -> Result<(RealCluster, Self)> {
        let capacity = Capacity {
            cpu: "32".to_owned(),
            memory: "64Gi".to_owned(),
            pods: 100,
            gpus: 0,
        };
        let real = RealCluster::start(directory, "flavours", &capacity).await?;
        let kubeconfig = real.kubeconfig.clone();
        let file = Kubeconfig::read_from(&kubeconfig)?;
        let config =
            kube::Config::from_custom_kubeconfig(file, &KubeConfigOptions::default()).await?;
        let client = kube::Client::try_from(config)?;
        Ok((real, Self { kubeconfig, client }))
    }

    async fn send(&self, method: &str, path: &str, body: &Value) -> Result<Value> {
        let kind = if method == "PATCH" {
            "application/merge-patch+json"
        } else {
            "application/json"
        };
        let request = http::Request::builder()
            .method(method)
            .uri(path)
            .header("content-type", kind);
        let body = if body.is_null() {
            Vec::new()
        } else {
            serde_json::to_vec(body)?
        };
        let answer = self.client.request(request.body(body)?).await;
        answer.with_context(|| format!("{method} {path}"))
    }

    pub async fn get(&self, path: &str) -> Result<Value> {
        self.send("GET", path, &Value::Null).await
    }

    pub async fn list(&self, path: &str) -> Result<Vec<Value>> {
        Ok(serde_json::from_value(
            self.get(path).await?["items"].take(),
        )?)
    }

    pub async fn create(&self, path: &str, object: Value) -> Result<Value> {
        self.send("POST", path, &object).await
    }

    pub async fn merge(&self, path: &str, patch: Value) -> Result<Value> {
        self.send("PATCH", path, &patch).await
    }

    pub async fn delete(&self, path: &str) -> Result<Value> {
        self.send("DELETE", path, &Value::Null).await
    }

    /// Defines a kind that accepts any fields, and waits until discovery shows it.
    pub async fn define(&self, api_version: &str, kind: &str, scope: &str) -> Result<()> {
        let (group, version) = api_version.split_once('/').context("no group")?;
        let plural = format!("{}s", kind.to_lowercase());
        let schema = json!({"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}});
        let version = json!({"name": version, "served": true, "storage": true, "schema": schema, "subresources": {"status": {}}});
        let definition = json!({"metadata": {"name": format!("{plural}.{group}")},
            "spec": {"group": group, "scope": scope, "names": {"kind": kind, "plural": plural}, "versions": [version]}});
        self.create(
            "/apis/apiextensions.k8s.io/v1/customresourcedefinitions",
            definition,
        )
        .await?;
        until(kind, async || {
            let served = self.get(&format!("/apis/{api_version}")).await?;
            Ok(krake_workload::list(&served, "resources")
                .iter()
                .any(|one| one["kind"] == kind)
                .then_some(()))
        })
        .await
    }

    /// A copy of the administrator's kubeconfig with one change.
    pub fn kubeconfig_with(&self, name: &str, pointer: &str, value: Value) -> Result<PathBuf> {
        let mut file: Value = serde_saphyr::from_str(&std::fs::read_to_string(&self.kubeconfig)?)?;
        *file.pointer_mut(pointer).context("no such field")? = value;
        let path = self.kubeconfig.with_file_name(format!("kubeconfig-{name}"));
        std::fs::write(&path, file.to_string())?;
        Ok(path)
    }

    /// The kubeconfig of a new user with the rules of `examples/cluster-role.yaml`, after `edit`.
    pub async fn user(&self, name: &str, edit: impl FnOnce(&mut Vec<Value>)) -> Result<PathBuf> {
        let mut rules = Vec::new();
        for role in include_str!("../../../examples/cluster-role.yaml").split("\n---\n") {
            rules.extend_from_slice(krake_workload::list(
                &serde_saphyr::from_str(role)?,
                "rules",
            ));
        }
        edit(&mut rules);
        let (metadata, accounts) = (
            json!({"name": name}),
            "/api/v1/namespaces/default/serviceaccounts",
        );
        self.create(
            &format!("{RBAC}/clusterroles"),
            json!({"metadata": metadata, "rules": rules}),
        )
        .await?;
        let binding = json!({"metadata": metadata, "roleRef": {"kind": "ClusterRole", "name": name},
            "subjects": [{"kind": "ServiceAccount", "name": name, "namespace": "default"}]});
        self.create(&format!("{RBAC}/clusterrolebindings"), binding)
            .await?;
        self.create(accounts, json!({"metadata": metadata})).await?;
        let mut token = self
            .create(&format!("{accounts}/{name}/token"), json!({"spec": {}}))
            .await?;
        self.kubeconfig_with(name, "/users/0/user/token", token["status"]["token"].take())
    }
}

/// A driver whose applications are in the namespace `SITE-default`.
pub async fn driver(site: &str, kubeconfig: &Path) -> Result<KubernetesBackend> {
    let settings: Settings = serde_json::from_value(json!({"kubeconfig": kubeconfig,
        "namespace_template": format!("{site}-{{namespace}}"), "images": {"debian-12": "disks/debian:12"}}))?;
    settings.check().map_err(anyhow::Error::msg)?;
    Ok(settings
        .open(FederationId::from_bytes([7; 32]), site, "")
        .await?)
}

/// A Deployment of one pod.
pub fn deployment(name: &str, cpu: u64) -> Value {
    let container = json!({"name": "main", "image": "web:1", "resources": {"requests": {"cpu": cpu.to_string()}}});
    json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": name},
        "spec": {"selector": {"matchLabels": {"app": name}},
            "template": {"metadata": {"labels": {"app": name}}, "spec": {"containers": [container]}}}})
}
