//! `rollout status`, `pause`, `resume`, `history` and `undo`, as kubectl has them for Deployments.

use std::time::Duration;

use clap::{ArgAction, Args, Subcommand};
use krake_answers::revisions::{Revision, Revisions, Undo};
use krake_model::command::Action;
use krake_model::several::RolloutStatus;
use krake_model::{AppKey, Viewed as _};
use serde::Deserialize;
use serde_json::{Value, json};

use super::args::{DryRun, duration};
use super::exit::Exit;
use super::format::{Format, nameless};
use super::output::{Table, to_yaml};
use super::report::{Outcome, Report};
use super::session::Session;
use super::wait::{self, Goal, Target};
use crate::client::{ClientError, encode};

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
    pub(super) words: Vec<String>,
}

impl Named {
    fn target(&self, session: &Session) -> Target {
        Target::application(session, &self.words.join("/"))
    }
}

async fn revisions(session: &Session, target: &Target) -> Outcome<(Value, Revisions)> {
    let path = format!(
        "/v1/revisions/{}/{}",
        encode(&target.namespace),
        encode(&target.name)
    );
    let answer = session.client.get(&path).await?;
    let read = Revisions::deserialize(&answer);
    let unread = |error| {
        Report::new(
            Exit::Failed,
            "answer",
            format!("the history cannot be read: {error}"),
        )
    };
    Ok((answer.clone(), read.map_err(unread)?))
}

fn find(history: &Revisions, number: u64) -> Outcome<&Revision> {
    history.find(number).map_err(|text| {
        let numbers = Vec::from_iter(history.revisions.iter().map(|one| one.number.to_string()));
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

    let is_paused = app.app_view().is_paused();
    if !app.app_view().is_at_several() && !is_paused {
        let text = format!("{title} runs at one site, so its rollouts have no waves");
        let help = format!(
            "set spec.placement.sites to run it at several; {undo} goes back to an earlier revision",
            undo = target.key().command(Action::Undo)
        );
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
            let or_none = |text: &str| if text.is_empty() { "<none>" } else { text }.to_owned();
            Table::of(&revisions.revisions)
                .column("REVISION", |one| one.number)
                .column("CREATED", |one| or_none(&one.created_at))
                .column("BY", |one| or_none(&one.changed_by))
                .column("LAST-READY", |one| if one.last_ready { "yes" } else { "-" })
                .column(
                    "FAILED",
                    |revision| if revision.failed { "yes" } else { "-" },
                )
                .column("CHANGE-CAUSE", |one| or_none(&one.change_cause))
                .to_string()
        }
    };
    session.ui.out(&text)
}

async fn undo(session: &Session, target: &Target, number: u64, dry_run: bool) -> Outcome {
    let (_, history) = revisions(session, target).await?;
    let (revision, title) = (find(&history, number)?, target.title());
    let number = revision.number;
    if history.is_newest(revision) {
        return session.ui.out(&format!(
            "{title} skipped rollback (it already has revision {number})"
        ));
    }
    let (client, path) = (&session.client, target.path());
    let before = client.get(&path).await?;
    let patches = Undo::new(&before, revision)
        .map_err(|text| Report::new(Exit::Denied, "forbidden", text))?;
    if krake_workload::list(&before["spec"], "expose") != revision.expose {
        session.ui.note(&format!(
            "warning: spec.expose does not fit revision {number}, and becomes {}",
            json!(revision.expose)
        ));
    }
    if revision.failed {
        let warning = format!("warning: revision {number} has failed before");
        session.ui.note(&warning);
    }
    if before.app_view().is_paused() {
        session.ui.note(&format!(
            "warning: the rollout is paused; {resume} continues it",
            resume = target.key().command(Action::Resume)
        ));
    }
    if dry_run {
        return session.ui.out(&format!(
            "{title} rolled back to revision {number} (dry run)"
        ));
    }
    let app = AppKey::new(&target.namespace, &target.name);
    match client.undo(&app, number, before).await {
        Ok(()) => {}
        // An earlier attempt may have taken effect, and its node may have stopped halfway.
        Err(error) if error.is_not_found() || matches!(error, ClientError::Overtaken) => {
            if !revisions(session, target).await?.1.is_at(revision) {
                return Err(error.into());
            }
            client.merge(&path, &patches.managers).await?;
        }
        Err(error) => return Err(error.into()),
    }
    session
        .ui
        .out(&format!("{title} rolled back to revision {number}"))
}
