//! The applications that follow the built-in day beside the demo shop.

use std::time::Duration;

use anyhow::Context as _;
use serde_json::{Value, json};

use crate::client::NodeClient;
use crate::embedded::RUN_FOR_ANNOTATION;

/// The minute of the day at which the nightly Job is submitted.
pub(crate) const NIGHTLY_AT: u32 = 17 * 60;

fn pod(name: &str, (cpu, memory): (&str, &str)) -> Value {
    let container = json!({
        "name": name, "image": "ghcr.io/nginxinc/nginx-unprivileged:stable",
        "resources": {"requests": {"cpu": cpu, "memory": memory}},
    });
    json!({"metadata": {"labels": {"app": name}}, "spec": {"containers": [container]}})
}

async fn apply(client: &NodeClient, name: &str, spec: Value) -> anyhow::Result<()> {
    let app = json!({
        "apiVersion": "krake.dev/v1", "kind": "Application", "spec": spec,
        "metadata": {"name": name, "namespace": "default", "labels": {"app": name}},
    });
    let path = format!("/apis/krake.dev/v1/namespaces/default/applications/{name}");
    let applied = client.apply(&path, &app.to_string()).await;
    applied.with_context(|| format!("the demo app `{name}` was not accepted"))?;
    Ok(())
}

/// Applies those that run all day, without waiting until they run.
pub(super) async fn deploy(client: &NodeClient) -> anyhow::Result<()> {
    let near_users = json!({"weights": {"latency": 0.8, "carbon": 0.2}, "near": ["PT"]});
    let by_law = json!({"require": ["country in (DE, FR)"]});
    for (name, replicas, requests, placement) in [
        ("training", 2, ("2", "4Gi"), json!({})),
        ("render", 3, ("1", "2Gi"), json!({})),
        ("chat", 2, ("500m", "512Mi"), near_users),
        ("payroll", 1, ("1", "2Gi"), by_law),
    ] {
        let deployment = json!({
            "apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": name},
            "spec": {
                "replicas": replicas, "selector": {"matchLabels": {"app": name}},
                "template": pod(name, requests),
            },
        });
        let spec = json!({"source": {"manifests": [deployment]}, "placement": placement});
        apply(client, name, spec).await?;
    }
    Ok(())
}

/// Applies a Job of two hours that has to end by midnight.
pub(crate) async fn submit_nightly(client: &NodeClient, hour: Duration) -> anyhow::Result<()> {
    let hours = |count: u32| format!("{}ms", (hour * count).as_millis());
    let mut pod = pod("nightly", ("8", "16Gi"));
    pod["metadata"]["annotations"][RUN_FOR_ANNOTATION] = hours(2).into();
    pod["spec"]["restartPolicy"] = "Never".into();
    let timing = json!({"krake.dev/finish-within": hours(24 - NIGHTLY_AT / 60), "krake.dev/duration": hours(2)});
    let job = json!({
        "apiVersion": "batch/v1", "kind": "Job", "spec": {"template": pod},
        "metadata": {"name": "nightly", "annotations": timing},
    });
    let spec = json!({"source": {"manifests": [job]}, "ttlAfterFinished": "0s"});
    apply(client, "nightly", spec).await
}
