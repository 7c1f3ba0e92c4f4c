//! Waits until objects reach a state, with a watch that continues at another node if its node
//! fails.

mod deadline;
mod goal;
mod status;
mod summary;
#[cfg(test)]
mod tests;
mod verdict;

use std::time::Duration;

use futures::StreamExt;
use krake_answers::transfers::{numbers, transfer_of};
use serde_json::Value;
use tokio::time::Instant;

pub use self::deadline::Deadline;
pub use self::goal::{Goal, Target, split_name};
use self::status::{is_current, text};
pub use self::summary::summary;
use self::verdict::{Progress, failed_report, judge, timed_out};
use super::args::WaitArgs;
use super::kinds;
use super::output::progress::{Board, Line};
use super::report::{Failure, Outcome};
use super::session::Session;
use crate::client::{WatchEventKind, encode};

/// The most objects that are waited for at the same time.
const CONCURRENT: usize = 32;
/// How often an object is also read with a majority's consent. A node that is cut off from the
/// others cannot answer that, while its watch would just stay silent.
const CONFIRM: Duration = Duration::from_secs(10);

/// How long an application may be in the state Failed before that counts as the result: it is
/// retried first, at other sites, too.
const FAILED_GRACE: Duration = Duration::from_secs(5);

/// Waits until every target has reached the goal.
///
/// # Errors
/// When the time limit is exceeded, an object disappears, or no node answers.
pub async fn until(
    session: &Session,
    targets: Vec<Target>,
    goal: &Goal,
    timeout: Duration,
) -> Outcome {
    before(
        session,
        targets,
        goal,
        &Deadline::new(Some(timeout), timeout),
    )
    .await
}

/// Like [`until`], with a time limit that need not be fixed.
///
/// # Errors
/// Those of [`until`].
pub async fn before(
    session: &Session,
    targets: Vec<Target>,
    goal: &Goal,
    deadline: &Deadline,
) -> Outcome {
    let board = Board::new(session.ui);
    let results: Vec<Outcome> = futures::stream::iter(targets)
        .map(|target| one(session, target, goal, deadline, &board))
        .buffer_unordered(CONCURRENT)
        .collect()
        .await;
    let failures: Vec<Failure> = results.into_iter().filter_map(Result::err).collect();
    let Some(first) = failures.first() else {
        return Ok(());
    };
    Err(Failure {
        exit: first.exit,
        reports: failures.into_iter().flat_map(|f| f.reports).collect(),
    })
}

async fn one(
    session: &Session,
    target: Target,
    goal: &Goal,
    deadline: &Deadline,
    board: &Board,
) -> Outcome {
    let mut line = board.line(target.name.clone());
    let mut state = None;
    let work = follow(
        session,
        target.clone(),
        goal,
        deadline,
        board,
        &mut line,
        &mut state,
    );
    match deadline.limit(work).await {
        Some(done) => done,
        None => Err(timed_out(&target, goal, deadline.timeout, state.as_ref()).into()),
    }
}

async fn follow(
    session: &Session,
    mut target: Target,
    goal: &Goal,
    deadline: &Deadline,
    board: &Board,
    line: &mut Line,
    state: &mut Option<Value>,
) -> Outcome {
    let client = &session.client;
    let path = format!(
        "{}?fieldSelector={}",
        target.resource.collection(Some(&target.namespace)),
        encode(&format!("metadata.name={}", target.name))
    );
    let object_path = target.path();
    let (listing, mut watch) = client.watch(&path, false).await?;
    let mut object = listing.items.into_iter().next();
    let mut confirm = tokio::time::interval_at(Instant::now() + CONFIRM, CONFIRM);
    let mut failed_at = None;
    loop {
        if let Some(object) = &object {
            let numbers = transfer_of(object).as_ref().map(numbers);
            board.show_with(line, &summary(object), &numbers.unwrap_or_default());
            deadline.note(state.as_ref(), object);
            *state = Some(object.clone());
            target.note(goal, object);
        }
        match judge(&target, goal, object.as_ref()) {
            Progress::Done => return Ok(()),
            Progress::NotYet => {}
            Progress::Failed(failure) => return Err(*failure),
        }
        let failed = object.as_ref().filter(|object| {
            matches!(goal, Goal::Running | Goal::Planned(_))
                && text(object, "/status/phase") == "Failed"
                && is_current(object, &Value::Null)
        });
        failed_at = failed.and(failed_at.or_else(|| Some(Instant::now())));
        let give_up = failed_at.map_or(Instant::now() + CONFIRM, |at| at + FAILED_GRACE);
        tokio::select! {
            () = tokio::time::sleep_until(give_up), if failed_at.is_some() => {
                return Err(failed_report(&target, object.as_ref()).into());
            }
            event = watch.next() => {
                let event = event?;
                object = (event.kind != WatchEventKind::Deleted).then_some(event.item);
            }
            _ = confirm.tick() => match client.get(&object_path).await {
                Ok(found) => object = Some(found),
                Err(error) if error.is_not_found() => object = None,
                // The watch continues while any node answers, and fails when none does.
                Err(_) => {}
            },
        }
    }
}

/// Runs the command.
///
/// # Errors
/// Those of [`until`].
pub async fn run(session: &Session, arguments: &WaitArgs) -> Outcome {
    let goal: Goal = arguments.state.parse()?;
    let targets: Vec<Target> = kinds::select_named(session, &arguments.what)
        .await?
        .into_iter()
        .flat_map(|selection| {
            let resource = selection.resource;
            selection.names.into_iter().map(move |name| Target {
                resource: resource.clone(),
                namespace: session.namespace.clone(),
                name,
                uid: None,
            })
        })
        .collect();
    let titles: Vec<String> = targets.iter().map(Target::title).collect();
    until(session, targets, &goal, arguments.timeout).await?;
    let met = if goal == Goal::Deleted {
        "deleted"
    } else {
        "condition met"
    };
    let lines: Vec<String> = titles
        .iter()
        .map(|title| format!("{title} {met}"))
        .collect();
    session.ui.out(&lines.join("\n"))
}
