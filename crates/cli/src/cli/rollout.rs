//! `rollout status`, `pause`, `resume`, `history` and `undo`, as kubectl has them for Deployments.

use std::time::Duration;

use clap::{ArgAction, Args, Subcommand};
use krake_model::several::RolloutStatus;
use serde::Deserialize;
use serde_json::{Value, json};

use super::args::{DryRun, duration};
use super::exit::Exit;
use super::format::{Format, nameless};
use super::output::{grid, to_yaml};
use super::report::{Outcome, Report};
use super::session::Session;
use super::wait::{self, Goal, Target};
use crate::client::encode;

/// `rollout …`
#[derive(Debug, Subcommand)]
pub enum RolloutCommand {
    /// Wait until the newest revision runs at all sites (exit code 1 if it has failed or is paused)
    Status {
        #[command(flatten)]
        app: Named,
        /// With false, print the state and do not wait
        #[arg(short, long, action = ArgAction::Set, num_args = 0..=1, require_equals = true, default_value = "true", default_missing_value = "true")]
        watch: bool,
        /// Time limit, such as 90s, 5m or 1h
        #[arg(long, default_value = "10m", value_parser = duration, value_name = "TIME")]
        timeout: Duration,
    },
    /// Start no further wave of a rollout to several sites
    Pause {
        #[command(flatten)]
        app: Named,
    },
    /// Continue a paused rollout, or try a revision again that was rolled back
    Resume {
        #[command(flatten)]
        app: Named,
    },
    /// List the revisions that the catalog has
    History {
        #[command(flatten)]
        app: Named,
        /// Print the manifests of this revision
        #[arg(long, value_name = "NUMBER")]
        revision: Option<u64>,
        /// Output format
        #[arg(short, long, default_value = "table", value_name = "table|json|yaml", value_parser = nameless)]
        output: Format,
    },
    /// Go back to the manifests and overrides of an earlier revision; the policy stays
    Undo {
        #[command(flatten)]
        app: Named,
        /// The revision; 0 is the one before the newest
        #[arg(long, default_value_t = 0, value_name = "NUMBER")]
        to_revision: u64,
        /// Name the revision, and change nothing
        #[arg(long, num_args = 0..=1, default_missing_value = "server", require_equals = true, value_name = "server")]
        dry_run: Option<DryRun>,
    },
}

/// The application of a command.
#[derive(Debug, Args)]
pub struct Named {
    /// The application, as NAME, NAMESPACE/NAME, app/NAME or app NAME
    #[arg(value_name = "APP", required = true, num_args = 1..=2)]
    words: Vec<String>,
}

impl Named {
    fn target(&self, session: &Session) -> Target {
        Target::application(session, &self.words.join("/"))
    }
}

/// A revision as `/v1/revisions` has it.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Revision {
    number: u64,
    created_at: String,
    changed_by: String,
    change_cause: String,
    last_ready: bool,
    hidden: bool,
    manifests: Vec<Value>,
    overrides: Vec<Value>,
    /// The entries of `spec.expose` that fit it.
    expose: Vec<Value>,
}

async fn revisions(session: &Session, target: &Target) -> Outcome<(Value, Vec<Revision>)> {
    let path = format!(
        "/v1/revisions/{}/{}",
        encode(&target.namespace),
        encode(&target.name)
    );
    let answer = session.client.get(&path).await?;
    let read = Deserialize::deserialize(&answer["revisions"]);
    let unread = |error| {
        Report::new(
            Exit::Failed,
            "answer",
            format!("the history cannot be read: {error}"),
        )
    };
    Ok((answer.clone(), read.map_err(unread)?))
}

fn find(revisions: &[Revision], number: u64) -> Outcome<&Revision> {
    let found = match number {
        0 => revisions.iter().rev().nth(1),
        _ => revisions.iter().find(|revision| revision.number == number),
    };
    found.ok_or_else(|| {
        let text = match number {
            0 => "there is no earlier revision".to_owned(),
            _ => format!("the history has no revision {number}"),
        };
        let numbers: Vec<String> = revisions.iter().map(|one| one.number.to_string()).collect();
        Report::new(Exit::NotFound, "not-found", text)
            .help(format!("revisions: {}", numbers.join(", ")))
            .into()
    })
}

/// Runs the command.
///
/// # Errors
/// When the application or the revision does not exist, or the rollout fails.
pub async fn run(session: &Session, command: &RolloutCommand) -> Outcome {
    match command {
        RolloutCommand::Status {
            app,
            watch,
            timeout,
        } => {
            let target = app.target(session);
            let title = target.title();
            if !watch {
                let object = session.client.get(&target.path()).await?;
                return session.ui.out(&format!(
                    "{title}  {}{}",
                    wait::summary(&object),
                    progress(&object)
                ));
            }
            wait::until(session, vec![target], &Goal::Running, *timeout).await?;
            session.ui.out(&format!("{title} successfully rolled out"))
        }
        RolloutCommand::Pause { app } => pause(session, &app.target(session), true).await,
        RolloutCommand::Resume { app } => pause(session, &app.target(session), false).await,
        RolloutCommand::History {
            app,
            revision,
            output,
        } => history(session, &app.target(session), *revision, output).await,
        RolloutCommand::Undo {
            app,
            to_revision,
            dry_run,
        } => {
            undo(
                session,
                &app.target(session),
                *to_revision,
                dry_run.is_some_and(|how| how != DryRun::None),
            )
            .await
        }
    }
}

/// The lines that say which sites have the newest revision, unless all have.
fn progress(app: &Value) -> String {
    let Ok(rollout) = RolloutStatus::deserialize(&app["status"]["rollout"]) else {
        return String::new();
    };
    let [updated, waiting] =
        [rollout.updated, rollout.waiting].map(|sites| match sites.is_empty() {
            true => "-".to_owned(),
            false => sites.join(", "),
        });
    format!(
        "\n  rollout  {:?}\n  updated  {updated}\n  waiting  {waiting}",
        rollout.state
    )
}

async fn pause(session: &Session, target: &Target, pauses: bool) -> Outcome {
    let (path, title) = (target.path(), target.title());
    let app = session.client.get(&path).await?;
    let sites = &app["spec"]["placement"]["sites"];
    let is_paused = app["spec"]["rollout"]["paused"] == true;
    if (sites.is_null() || *sites == 1) && !is_paused {
        let text = format!("{title} runs at one site, so its rollouts have no waves");
        let help = "set spec.placement.sites to run it at several; `krakectl rollout undo` goes back to an earlier revision";
        return Err(Report::new(Exit::Invalid, "one-site", text)
            .help(help)
            .into());
    }
    let has_failed = app["status"]["rollout"]["state"] == "RolledBack";
    let (change, done) = match (pauses, is_paused) {
        (true, true) => return session.ui.out(&format!("{title} is already paused")),
        (false, false) if !has_failed => return session.ui.out(&format!("{title} is not paused")),
        (true, false) => (json!({"paused": true}), "paused"),
        (false, _) => {
            let now = jiff::Timestamp::now().to_string();
            let done = if has_failed {
                "resumed; its failed revision is tried again"
            } else {
                "resumed"
            };
            (json!({"paused": null, "resumedAt": now}), done)
        }
    };
    session
        .client
        .merge(&path, &json!({"spec": {"rollout": change}}))
        .await?;
    session.ui.out(&format!("{title} {done}"))
}

async fn history(
    session: &Session,
    target: &Target,
    number: Option<u64>,
    output: &Format,
) -> Outcome {
    let (answer, revisions) = revisions(session, target).await?;
    let text = match (number.filter(|number| *number > 0), output.is_table()) {
        (Some(number), true) => find(&revisions, number)?
            .manifests
            .iter()
            .map(to_yaml)
            .collect::<Vec<_>>()
            .join("---\n"),
        (Some(number), false) => output.print(&json!(find(&revisions, number)?.manifests)),
        (None, false) => output.print(&answer),
        (None, true) => {
            let rows = revisions.into_iter().map(|one| {
                let ready = if one.last_ready { "yes" } else { "-" }.to_owned();
                let cells = [
                    one.number.to_string(),
                    one.created_at,
                    one.changed_by,
                    ready,
                    one.change_cause,
                ];
                cells
                    .map(|cell| {
                        if cell.is_empty() {
                            "<none>".to_owned()
                        } else {
                            cell
                        }
                    })
                    .to_vec()
            });
            grid(
                &["REVISION", "CREATED", "BY", "LAST-READY", "CHANGE-CAUSE"],
                &rows.collect::<Vec<_>>(),
            )
        }
    };
    session.ui.out(&text)
}

async fn undo(session: &Session, target: &Target, number: u64, dry_run: bool) -> Outcome {
    let (_, revisions) = revisions(session, target).await?;
    let (revision, title) = (find(&revisions, number)?, target.title());
    let number = revision.number;
    if revisions
        .last()
        .is_some_and(|newest| newest.number == number)
    {
        return session.ui.out(&format!(
            "{title} skipped rollback (it already has revision {number})"
        ));
    }
    if revision.hidden {
        let text =
            format!("revision {number} has Secrets, and you may not read those of this namespace");
        return Err(Report::new(Exit::Denied, "forbidden", text).into());
    }
    let (client, path) = (&session.client, target.path());
    let before = client.get(&path).await?;
    let [overrides, expose] =
        [&revision.overrides, &revision.expose].map(|all| (!all.is_empty()).then_some(all));
    if before["spec"]["expose"]
        .as_array()
        .filter(|all| !all.is_empty())
        != expose
    {
        session.ui.note(&format!(
            "warning: spec.expose does not fit revision {number}, and becomes {}",
            json!(revision.expose)
        ));
    }
    if before["spec"]["rollout"]["paused"] == true {
        session
            .ui
            .note("warning: the rollout is paused; `krakectl rollout resume` continues it");
    }
    if dry_run {
        return session.ui.out(&format!(
            "{title} rolled back to revision {number} (dry run)"
        ));
    }
    let cause = Some(&revision.change_cause).filter(|cause| !cause.is_empty());
    let metadata = json!({"annotations": {"kubernetes.io/change-cause": cause}});
    let spec = json!({"source": {"manifests": revision.manifests}, "overrides": overrides, "expose": expose});
    client
        .merge(&path, &json!({"metadata": metadata, "spec": spec}))
        .await?;
    // The manifests keep their manager, whose next apply would otherwise be a conflict.
    client
        .merge(
            &path,
            &json!({"metadata": {"managedFields": before["metadata"]["managedFields"]}}),
        )
        .await?;
    session
        .ui
        .out(&format!("{title} rolled back to revision {number}"))
}
