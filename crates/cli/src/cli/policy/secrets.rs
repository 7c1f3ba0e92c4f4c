//! Waits until the sites that a policy excludes have no readable Secret of its application.

use http::Method;
use krake_answers::recovery::Removal;
use krake_model::command::Action;

use super::subject;
use crate::cli::exit::Exit;
use crate::cli::report::{Outcome, Report};
use crate::cli::session::Session;
use crate::cli::status::LOOK_AGAIN;
use crate::cli::wait::{Deadline, Target};
use crate::client::Request;

/// Asks until nothing is left to wait for. `last` has the newest answer.
async fn follow(session: &Session, target: &Target, last: &mut Removal) -> Outcome {
    loop {
        let since = last
            .since
            .map_or_else(String::new, |since| format!("?since={since}"));
        let path = format!("/v1/secrets/{}{since}", target.key());
        let request = Request::write(Method::POST, path, "application/json", "").repeatable();
        *last = match session.client.send(&request).await {
            // A node of the last release lacks the path, and its federation encrypts nothing.
            Err(error)
                if error
                    .refusal()
                    .is_some_and(|it| matches!(it.code, 403 | 404)) =>
            {
                return Ok(());
            }
            answer => answer?.json()?,
        };
        if last.waits_for.is_none() || last.problem.is_some() {
            return Ok(());
        }
        tokio::time::sleep(LOOK_AGAIN).await;
    }
}

/// Waits, and names the sites that may still have readable Secrets.
pub(super) async fn await_removal(
    session: &Session,
    target: &Target,
    deadline: &Deadline,
) -> Outcome {
    let mut last = Removal::default();
    let ended = deadline.limit(follow(session, target, &mut last)).await;
    let is_late = ended.transpose()?.is_none();
    for remains in &last.remains {
        session.ui.note(&format!("warning: {remains}"));
    }
    let (exit, code, why) = match last.problem {
        Some(problem) => (Exit::Unplaceable, "no-suitable-site", problem),
        None if is_late => {
            let why = last
                .waits_for
                .unwrap_or_else(|| "the node has not answered".to_owned());
            (Exit::TimedOut, "timeout", why)
        }
        None => {
            if !last.excluded.is_empty() && last.remains.is_empty() {
                let whose = subject(target);
                (session.ui).note(&format!(
                    "no node at an excluded site stores a readable Secret of {whose}"
                ));
            }
            return Ok(());
        }
    };
    let text = format!("the policy is set, but excluded sites can still read its Secrets: {why}");
    let help = format!("{} shows the state", target.key().command(Action::Why));
    Err(Report::new(exit, code, text).help(help).into())
}
