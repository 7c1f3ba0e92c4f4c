//! Says what happens to the applications and the data at sites that are emptied, or in a plan.

use krake_answers::stakes::{lines, path};
use krake_model::stakes::{Emptying, Stake, Stakes};

use super::session::Session;
use crate::client::{ClientError, Plan, Request, encode};

/// The node's answer for one of `all` sites.
pub async fn ask(
    session: &Session,
    (site, all): (&str, &[String]),
    how: Emptying,
    brief: bool,
) -> Result<Vec<Stake>, ClientError> {
    let with = Vec::from_iter(all.iter().map(|one| encode(one)));
    let request = Request::get(path(&encode(site), how, &with, brief));
    Ok(session
        .client
        .send(&request)
        .await?
        .json::<Stakes>()?
        .stakes)
}

/// Prints these stakes of a site.
pub fn tell<'a>(session: &Session, site: &str, stakes: impl IntoIterator<Item = &'a Stake>) {
    let lines = lines(stakes, Emptying::Drain);
    if !lines.is_empty() {
        session.ui.note(&format!("at {site}:"));
        lines.iter().for_each(|line| session.ui.note(line));
    }
}

/// Prints the effects and the warnings of a plan, without the warnings that are `known` already.
pub fn tell_plan(session: &Session, plan: &Plan, known: &[&String]) {
    for effect in &plan.effects {
        session.ui.note(&effect.text);
    }
    for warning in &plan.warnings {
        if !known.iter().any(|known| warning.ends_with(*known)) {
            session.ui.note(&format!("warning: {warning}"));
        }
    }
}
