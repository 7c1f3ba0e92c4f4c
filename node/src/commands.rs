//! The commands of `krake-node` other than `run`, `init` and `join`.
//!
//! They ask the running node over its Unix socket, or change the data directory of a stopped one.

pub mod admin_token;
pub mod backup;
pub mod gateway;
pub mod guard;
pub mod leave;
pub mod rejoin;
pub mod restore;
pub mod setup;
pub mod site_metrics;

use std::time::Duration;

use anyhow::{Context, bail};
use reqwest::RequestBuilder;
use serde_json::Value;

use crate::config::Config;

/// How long the node may take to answer. It waits for a majority.
const ANSWER_TIME: Duration = Duration::from_secs(30);

/// How long the node may take to answer from its memory.
const READ_TIME: Duration = Duration::from_secs(3);

/// Posts a request to the running node over its Unix socket.
async fn ask_node(config: &Config, path: &str, body: &Value) -> anyhow::Result<Value> {
    let http = client(config, ANSWER_TIME)?;
    let request = http.post(format!("http://node{path}")).json(body);
    answer(config, request).await
}

/// Reads something that the running node knows, over its Unix socket.
async fn read_node(config: &Config, path: &str) -> anyhow::Result<Value> {
    let request = client(config, READ_TIME)?.get(format!("http://node{path}"));
    answer(config, request).await
}

fn client(config: &Config, limit: Duration) -> anyhow::Result<reqwest::Client> {
    let socket = config.socket_path();
    let http = reqwest::Client::builder()
        .tls_certs_only([])
        .unix_socket(socket.as_path());
    Ok(http.timeout(limit).build()?)
}

async fn answer(config: &Config, request: RequestBuilder) -> anyhow::Result<Value> {
    let socket = config.socket_path();
    let answer = request.send().await;
    let answer =
        answer.with_context(|| format!("the node does not answer at {}", socket.display()))?;
    let status = answer.status();
    let body: Value = answer.json().await.unwrap_or_default();
    if !status.is_success() {
        // Older nodes answer with a `Status` of Kubernetes.
        let detail = body["detail"].as_str().or_else(|| body["message"].as_str());
        let detail = detail.unwrap_or("no reason is given");
        bail!("{detail} [{}]", status.as_u16());
    }
    Ok(body)
}
