//! `krake-node admin-token`: replaces the admin token.

use anyhow::Context;
use krake_config::Config;
use serde_json::json;

use super::ask_node;
use crate::api::admin_token::PATH;

/// Asks the running node for a new admin token, and returns it. The old one is then invalid at
/// every node.
///
/// # Errors
/// When the node does not run, has no majority, or needs an administrator's token as `login`.
pub async fn replace(config: &Config, login: Option<&str>) -> anyhow::Result<String> {
    let answer = ask_node(config, PATH, &json!({}), login).await?;
    let token = answer["token"].as_str();
    Ok(token.context("the node's answer has no token")?.to_owned())
}
