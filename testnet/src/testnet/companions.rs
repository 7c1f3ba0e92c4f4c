//! The applications that follow the built-in day beside the demo shop. Each has another wish.

use anyhow::Context as _;
use serde_json::{Value, json};

use crate::client::NodeClient;

fn application(name: &str, replicas: u32, (cpu, memory): (&str, &str), placement: Value) -> Value {
    let labels = json!({"app": name});
    let container = json!({
        "name": name, "image": "ghcr.io/nginxinc/nginx-unprivileged:stable",
        "resources": {"requests": {"cpu": cpu, "memory": memory}},
    });
    let deployment = json!({
        "apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": name},
        "spec": {
            "replicas": replicas, "selector": {"matchLabels": labels},
            "template": {"metadata": {"labels": labels}, "spec": {"containers": [container]}},
        },
    });
    json!({
        "apiVersion": "krake.dev/v1", "kind": "Application",
        "metadata": {"name": name, "namespace": "default", "labels": labels},
        "spec": {"source": {"manifests": [deployment]}, "placement": placement},
    })
}

/// Applies them, without waiting until they run.
pub(super) async fn deploy(client: &NodeClient) -> anyhow::Result<()> {
    let cleanest = json!({"weights": {"emissions": 1}, "stickiness": 0.005});
    let cheapest = json!({"weights": {"energy_cost": 1}, "stickiness": 0.03});
    let near_users = json!({"weights": {"latency": 0.8, "carbon": 0.2}, "near": ["PT"]});
    let by_law = json!({"weights": {"price": 1}, "stickiness": 0.03,
        "require": ["country in (DE, FR)"]});
    for (name, replicas, requests, placement) in [
        ("training", 2, ("2", "4Gi"), cleanest),
        ("render", 3, ("1", "2Gi"), cheapest),
        ("chat", 2, ("500m", "512Mi"), near_users),
        ("payroll", 1, ("1", "2Gi"), by_law),
    ] {
        let path = format!("/apis/krake.dev/v1/namespaces/default/applications/{name}");
        let app = application(name, replicas, requests, placement).to_string();
        let applied = client.apply(&path, &app).await;
        applied.with_context(|| format!("the demo app `{name}` was not accepted"))?;
    }
    Ok(())
}
