//! `upgrade finish`: raises the level of the federation.

use clap::Subcommand;
use http::Method;
use serde_json::Value;

use super::exit::Exit;
use super::report::{Outcome, Report};
use super::session::Session;
use crate::client::Request;

/// `upgrade …`
#[derive(Debug, Subcommand)]
pub enum UpgradeCommand {
    /// Switch on the features of the new version, after every node runs it
    ///
    /// This raises the level of the federation. Afterwards an older krake-node can neither start on
    /// a member's data directory nor join. It is refused while a node is old or silent.
    Finish,
}

/// Runs the command.
///
/// # Errors
/// When a node is old or silent.
pub async fn finish(session: &Session) -> Outcome {
    let request = Request::write(Method::POST, "/v1/upgrade/finish", "application/json", "{}");
    let answer: Value = match session.client.send(&request.repeatable()).await {
        Err(error) if error.is_not_found() => {
            let report = Report::new(
                Exit::Conflict,
                "level",
                "the node that answers runs an older krake-node",
            );
            return Err(report.help("upgrade every node first").into());
        }
        answer => answer?.json()?,
    };
    let (level, before) = (&answer["level"], &answer["before"]);
    session.ui.out(&match level == before {
        true => format!("the federation already has level {level}"),
        false => {
            format!("the federation has level {level} now; older nodes can no longer start or join")
        }
    })
}

/// The reminder for a node's status whose federation could have a higher level.
pub fn reminder(status: &Value) -> Option<String> {
    let (level, newest) = (status["level"].as_u64()?, status["newestLevel"].as_u64()?);
    (level < newest).then(|| format!(
        "the federation has level {level} of {newest}: when every node is upgraded, run `krakectl upgrade finish`. Until then, nodes can go back to the earlier version"
    ))
}
