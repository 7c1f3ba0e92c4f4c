//! `operators`: whether the socket of each node has all rights, or only those to its own site.

use clap::Subcommand;
use http::Method;
use serde::Deserialize;
use serde_json::{Value, json};

use super::report::Outcome;
use super::session::Session;
use crate::client::Request;

/// `operators …`
#[derive(Debug, Subcommand)]
pub enum OperatorsCommand {
    /// Say what the operators of sites may do at their sockets
    Status,
    /// Limit the socket of each node to its own site, also the founder's
    ///
    /// An operator then sees what runs at its site, cordons, drains and removes that site, and
    /// takes backups. All else needs a login, and so does this command. That prevents mistakes and
    /// casual access: an operator can still read all that is not sealed on its disk, and write it
    /// with a modified binary.
    Limit,
    /// Give all permissions to the socket of each node
    Trust,
}

#[derive(Deserialize)]
struct Changed {
    administrators: Vec<String>,
}

const fn state(limited: bool) -> &'static str {
    match limited {
        true => "the socket of each node is limited to its own site",
        false => "the socket of each node has all permissions",
    }
}

/// Runs the command.
///
/// # Errors
/// When the user is no administrator, or the federation's level is too low.
pub async fn run(session: &Session, command: &OperatorsCommand) -> Outcome {
    let client = &session.client;
    if matches!(command, OperatorsCommand::Status) {
        let status: Value = client.send(&Request::get("/v1/status")).await?.json()?;
        let trusted = status["trustedOperator"].as_str();
        let except = trusted.map(|site| format!(", except that of the founder {site}"));
        let state = state(status["operatorsLimited"] == true);
        return (session.ui).out(&format!("{state}{}", except.unwrap_or_default()));
    }
    let limited = matches!(command, OperatorsCommand::Limit);
    let body = json!({"limited": limited}).to_string();
    let request = Request::write(Method::POST, "/v1/operators", "application/json", body);
    let Changed { mut administrators } = client.send(&request.repeatable()).await?.json()?;
    session.ui.out(state(limited))?;
    if limited {
        administrators.push("the admin token".to_owned());
        session.ui.note(&format!(
            "administrators: {}\nevery operator had all permissions before: check the users, issuers, role bindings and invitations, and replace the admin token with `krake-node admin-token --token-file FILE`",
            administrators.join(", ")
        ));
    }
    Ok(())
}
