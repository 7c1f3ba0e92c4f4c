//! `upgrade`: raises the level of the federation, and gives it the defaults of a new one.

use std::path::{Path, PathBuf};

use clap::{Subcommand, ValueHint};
use http::Method;
use krake_model::member::NEWEST_LEVEL;
use krake_model::metric::PlacementDefaultsSpec;
use serde_json::{Value, json};

use super::exit::Exit;
use super::report::{Outcome, Report};
use super::session::Session;
use crate::client::{Request, Resource};

/// `upgrade …`
#[derive(Debug, Subcommand)]
pub enum UpgradeCommand {
    /// Switch on the features of the new version, after every node runs it
    ///
    /// This raises the level of the federation. Afterwards an older krake-node can neither start on
    /// a member's data directory nor join. It is refused while a node is old or silent.
    ///
    /// A federation without a recovery key gets one. It is written to a new file in the current
    /// directory, or else printed on the terminal. Keep it offline.
    Finish {
        /// Write the recovery key to this file, or print it for `-`
        #[arg(long, value_name = "FILE", env = "KRAKE_RECOVERY_FILE", value_hint = ValueHint::FilePath)]
        recovery_file: Option<PathBuf>,
    },
    /// Let placement look ahead and move for small gains, as in a new federation
    ///
    /// This changes the PlacementDefaults: it removes their stickiness, and sets lookAheadHours and
    /// minGain. Weights stay, and so does the stickiness that an application sets itself.
    /// Applications may move soon afterwards.
    Defaults,
}

/// Runs the command.
///
/// # Errors
/// When a node is old or silent, or the recovery key cannot be created.
pub async fn finish(session: &Session, recovery_file: Option<&Path>) -> Outcome {
    let request = Request::write(Method::POST, "/v1/upgrade/finish", "application/json", "{}");
    let answer: Value = session.client.send(&request.repeatable()).await?.json()?;
    let (level, before) = (&answer["level"], &answer["before"]);
    if level.as_u64() < Some(NEWEST_LEVEL.into()) {
        let text =
            format!("the level stays at {level}: the node that answers runs an older krake-node");
        let report = Report::new(Exit::Conflict, "level", text);
        return Err(report.help("upgrade every node first").into());
    }
    session.ui.out(&match level == before {
        true => format!("the federation already has level {level}"),
        false => {
            format!("the federation has level {level} now; older nodes can no longer start or join")
        }
    })?;
    super::recovery_key::provide(session, recovery_file).await
}

/// Runs `upgrade defaults`.
///
/// # Errors
/// When the user may not change the defaults.
pub async fn defaults(session: &Session) -> Outcome {
    let new = PlacementDefaultsSpec::founding();
    let hours = new.look_ahead_hours.unwrap_or_default();
    let spec = json!({"stickiness": null, "minGain": new.min_gain, "lookAheadHours": hours});
    let path =
        Resource::named("PlacementDefaults", "placementdefaults", false).object("", "default");
    session.client.merge(&path, &json!({"spec": spec})).await?;
    let (carbon, price) = (new.min_gain["carbon"], new.min_gain["price"] * 1000.0);
    session.ui.out(&format!(
        "placement compares the coming {hours} hours, and a move must gain {carbon} g/kWh or {price} EUR/MWh"
    ))
}

/// The reminder for a node's status whose federation could have a higher level.
pub fn reminder(status: &Value) -> Option<String> {
    let (level, newest) = (status["level"].as_u64()?, status["newestLevel"].as_u64()?);
    (level < newest && status["pause"].is_null()).then(|| format!(
        "the federation has level {level} of {newest}: when every node is upgraded, run `krakectl upgrade finish`. Until then, nodes can go back to the last release"
    ))
}
