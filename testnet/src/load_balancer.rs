//! Gives the Services of type `LoadBalancer` an address, as the controller of a cloud does.

use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use futures::{StreamExt as _, TryStreamExt as _};
use k8s_openapi::api::core::v1::Service;
use kube::api::{Patch, PatchParams};
use kube::runtime::{WatchStreamExt as _, watcher};
use kube::{Api, ResourceExt as _};
use serde_json::{Value, json};

/// Time between a failure and the next attempt.
const RETRY: Duration = Duration::from_millis(500);

/// Settings of the controller.
#[derive(Debug, Clone, clap::Args)]
pub struct Options {
    /// The kubeconfig of the cluster
    #[arg(long)]
    pub kubeconfig: PathBuf,
}

/// The status for a Service that waits for its address. A Service with a `loadBalancerClass`
/// belongs to another controller.
pub(crate) fn status(service: &Value) -> Option<Value> {
    let spec = &service["spec"];
    let waits = spec["type"] == "LoadBalancer"
        && spec["loadBalancerClass"].is_null()
        && service.pointer("/status/loadBalancer/ingress/0").is_none();
    let uid = service["metadata"]["uid"].as_str().filter(|_| waits)?;
    let [high, low, ..] = *blake3::hash(uid.as_bytes()).as_bytes();
    // This range is reserved for tests of networks (RFC 2544).
    let address = Ipv4Addr::new(198, 18, high, low);
    Some(json!({"loadBalancer": {"ingress": [{"ip": address}]}}))
}

/// Serves a real cluster until the future is dropped.
pub async fn run(options: Options) {
    loop {
        if let Err(error) = follow(&options.kubeconfig).await {
            tracing::warn!("the watch of Services failed, and starts again: {error:#}");
        }
        tokio::time::sleep(RETRY).await;
    }
}

async fn follow(kubeconfig: &Path) -> anyhow::Result<()> {
    let client = crate::kube::client(kubeconfig).await?;
    let all = watcher(
        Api::<Service>::all(client.clone()),
        watcher::Config::default(),
    );
    let mut services = all.applied_objects().boxed();
    while let Some(service) = services.try_next().await? {
        if let (Some(status), Some(namespace)) = (status(&json!(service)), service.namespace()) {
            let api = Api::<Service>::namespaced(client.clone(), &namespace);
            // Another client may have set an address in the meantime.
            let version = json!({"resourceVersion": service.resource_version()});
            let patch = Patch::Merge(json!({"metadata": version, "status": status}));
            api.patch_status(&service.name_any(), &PatchParams::default(), &patch)
                .await?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_load_balancer_without_a_class_and_an_address_gets_one() {
        let service = |spec: Value| json!({"metadata": {"uid": "u"}, "spec": spec});
        let mut balanced = service(json!({"type": "LoadBalancer"}));
        balanced["status"] = status(&balanced).unwrap();
        assert!(balanced["status"].to_string().contains("198.18."));
        let of_class = service(json!({"type": "LoadBalancer", "loadBalancerClass": "a.org/b"}));
        for other in [balanced, of_class, service(json!({"type": "NodePort"}))] {
            assert_eq!(status(&other), None);
        }
    }
}
