//! The commands of `krake-node` other than `run`, `init` and `join`.
//!
//! They ask the running node over its Unix socket, or change the data directory of a stopped one.

pub mod admin_token;
pub mod adoption;
pub mod backup;
pub mod gateway;
pub mod guard;
pub mod leave;
pub mod mover;
pub mod rejoin;
pub mod restore;
pub mod setup;
pub mod site_metrics;

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, bail};
use krake_config::Config;
use krake_model::NodeId;
use krake_node_federation::membership::joining::{self, Founded, Founding, Newcomer};
use reqwest::{ClientBuilder, RequestBuilder};
use serde_json::Value;

/// How long the node may take to answer. It waits for a majority.
const ANSWER_TIME: Duration = Duration::from_secs(30);

/// How long the node may take to answer from its memory.
const READ_TIME: Duration = Duration::from_secs(3);

/// Posts a request to the running node over its Unix socket.
async fn ask_node(
    config: &Config,
    path: &str,
    body: &Value,
    token: Option<&str>,
) -> anyhow::Result<Value> {
    let http = socket_client(config).timeout(ANSWER_TIME).build()?;
    let request = http.post(format!("http://node{path}")).json(body);
    answer(config, logged_in(request, token)).await
}

/// Reads something that the running node knows, over its Unix socket.
async fn read_node(config: &Config, path: &str) -> anyhow::Result<Value> {
    let http = socket_client(config).timeout(READ_TIME).build()?;
    let request = http.get(format!("http://node{path}"));
    answer(config, request).await
}

/// A client for the node's Unix socket. The caller adds its time limit.
fn socket_client(config: &Config) -> ClientBuilder {
    let http = reqwest::Client::builder().no_proxy().tls_certs_only([]);
    http.unix_socket(config.socket_path())
}

/// Adds a token to a request. A socket that is limited to its site may need one.
fn logged_in(request: RequestBuilder, token: Option<&str>) -> RequestBuilder {
    match token {
        Some(token) => request.bearer_auth(token),
        None => request,
    }
}

/// Reads the token of `--token-file`.
///
/// # Errors
/// When the file cannot be read, or holds something else.
pub fn token_in(file: &Path) -> anyhow::Result<String> {
    let name = file.display();
    let text = std::fs::read_to_string(file);
    let text = text.with_context(|| format!("--token-file: cannot read {name}"))?;
    let token = text.trim_start_matches('\u{feff}').trim();
    if token.is_empty() || !token.chars().all(|c| c.is_ascii_graphic()) {
        bail!("--token-file: {name} does not hold one token");
    }
    Ok(token.to_owned())
}

fn newcomer(config: &Config) -> Newcomer {
    Newcomer {
        data_dir: config.node.data_dir.clone(),
        site: config.site_record(),
        addresses: config.advertised(),
    }
}

/// Founds a federation with this site.
///
/// # Errors
/// When the configuration names unknown metrics, or the data directory cannot be used.
pub async fn found(config: &Config, recovery_key: Option<NodeId>) -> anyhow::Result<Founded> {
    config.check_metrics(&krake_model::metric::default_definitions())?;
    let founding = Founding {
        name: config.federation.name.clone(),
        shards: config.federation.shards,
        limit_operators: config.federation.limit_operators,
        recovery_key,
    };
    joining::init(&newcomer(config), founding).await
}

/// Joins the federation of a token, and returns its name.
///
/// # Errors
/// See [`joining::join`].
pub async fn join(config: &Config, token: &str) -> anyhow::Result<String> {
    joining::join(&newcomer(config), token).await
}

/// The reason in the body of a refusal: a problem, or a `Status` of Kubernetes.
fn reason(body: &Value) -> &str {
    let detail = body["detail"].as_str().or_else(|| body["message"].as_str());
    detail.unwrap_or("no reason is given")
}

async fn answer(config: &Config, request: RequestBuilder) -> anyhow::Result<Value> {
    let socket = config.socket_path();
    let answer = request.send().await;
    let answer =
        answer.with_context(|| format!("the node does not answer at {}", socket.display()))?;
    let status = answer.status();
    let body: Value = answer.json().await.unwrap_or_default();
    if !status.is_success() {
        bail!("{} [{}]", reason(&body), status.as_u16());
    }
    Ok(body)
}
