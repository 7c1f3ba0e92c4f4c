//! `recovery-key`: shows, creates and uses the recovery key of the federation.

use std::path::{Path, PathBuf};

use clap::{Args, Subcommand, ValueHint};
use http::Method;
use krake_answers::recovery::{NewKey, PATH, Recovered, RecoveryKey, USE};
use krake_model::NodeId;
use krake_seal::file::{self, Delivered, STREAM};
use krake_seal::signed::Signer;
use krake_seal::token::recovery_text;
use serde_json::{Value, json};

use super::exit::Exit;
use super::report::{Failure, Outcome, Report};
use super::session::Session;
use crate::client::Request;

/// Arguments of `recovery-key`.
#[derive(Debug, Args)]
pub struct RecoveryKeyArgs {
    #[command(subcommand)]
    command: Option<RecoveryKeyCommand>,
}

#[derive(Debug, Subcommand)]
enum RecoveryKeyCommand {
    /// Create the recovery key, or replace it
    ///
    /// The key is written first, and the federation gets only its public half. Replacing a key
    /// needs a confirmation. Backups from before still need the old key.
    Create {
        /// File to create (mode 0600), or `-` for standard output. If it has a key already, that
        /// one is taken
        #[arg(value_hint = ValueHint::FilePath)]
        file: PathBuf,
    },
    /// Bring Secrets back after a restore, or after the loss of all sites that could read them
    ///
    /// The node that answers gets the key, and does not store it. It gives the keys of each
    /// application to the sites that its constraints allow.
    Use {
        /// File with the key, or `-` for standard input
        #[arg(value_hint = ValueHint::FilePath)]
        file: PathBuf,
    },
}

fn invalid(why: impl std::fmt::Display) -> Report {
    Report::new(Exit::Invalid, "recovery-key", why.to_string())
}

fn post(path: &str, body: &Value) -> Request {
    Request::write(Method::POST, path, "application/json", body.to_string()).repeatable()
}

async fn current(session: &Session) -> Outcome<Option<NodeId>> {
    let RecoveryKey { id } = session.client.send(&Request::get(PATH)).await?.json()?;
    Ok(id)
}

/// Runs the command.
///
/// # Errors
/// When the user is no administrator, the file cannot be used, or Secrets have not come back.
pub async fn run(session: &Session, arguments: &RecoveryKeyArgs) -> Outcome {
    let present = current(session).await?;
    match &arguments.command {
        None => session.ui.out(&match present {
            Some(id) => format!("the federation has the recovery key with the id {id}"),
            None => "the federation has no recovery key, so it encrypts no Secrets: run `krakectl recovery-key create FILE`".to_owned(),
        }),
        Some(RecoveryKeyCommand::Create { file }) => create(session, file, present).await,
        Some(RecoveryKeyCommand::Use { file }) => recover(session, file, present).await,
    }
}

async fn create(session: &Session, path: &Path, present: Option<NodeId>) -> Outcome {
    let is_printed = path == Path::new(STREAM);
    let found = (!is_printed && path.is_file()).then(|| file::read(path).ok());
    let found = found.flatten().map(|seed| Signer::new(&seed).id());
    if let Some(id) = present.filter(|_| found != present) {
        let by = found.map_or("a new one", |_| "the one that this file has already");
        let effect = format!(
            "this replaces the recovery key {id} by {by}. Backups from before still need the old key"
        );
        session.confirm_expressly(&effect).await?;
    }
    let key = Delivered::to(path, None).map_err(invalid)?;
    let text = commit(session, key, present).await?;
    if is_printed {
        session.ui.note(&text);
        return Ok(());
    }
    session.ui.out(&text)
}

/// Gives the federation a key if it has none, at the end of an upgrade.
///
/// # Errors
/// When the named file cannot be used, or the key cannot be committed.
pub async fn provide(session: &Session, path: Option<&Path>) -> Outcome {
    if current(session).await?.is_some() {
        if path.is_some() {
            (session.ui).note("the federation keeps its recovery key, and no file was written");
        }
        return Ok(());
    }
    match Delivered::as_asked(path, None).map_err(invalid)? {
        Some(key) => session.ui.out(&commit(session, key, None).await?),
        None => session.ui.out(file::NONE),
    }
}

/// Puts the public half into the catalog. Returns what to tell the user.
async fn commit(session: &Session, key: Delivered, replaces: Option<NodeId>) -> Outcome<String> {
    let id = key.id;
    let request = post(PATH, &json!(NewKey { id, replaces }));
    let Err(error) = session.client.send(&request).await else {
        return Ok(key.to_string());
    };
    // An attempt at another node may have succeeded before a refusal, or may still do so.
    let is_refused = error.refusal().is_some_and(|refusal| refusal.code == 409);
    if is_refused {
        key.withdraw();
    } else {
        session.ui.note(&format!(
            "{key}\nIt may be in force: `krakectl recovery-key` shows the id {id} if it is"
        ));
    }
    Err(error.into())
}

async fn recover(session: &Session, path: &Path, present: Option<NodeId>) -> Outcome {
    let shown = path.display();
    let seed = file::read(path).map_err(|error| invalid(format!("{shown}: {error}")))?;
    let request = post(USE, &json!({"key": recovery_text(&seed)}));
    let all: Vec<Recovered> = session.client.send(&request).await?.json()?;
    if all.is_empty() {
        if present == Some(Signer::new(&seed).id()) {
            return (session.ui).out("this is the recovery key, and no application needs it now");
        }
        let why = format!("the key in {shown} opens nothing, and is not that of the federation");
        let help = match present {
            Some(id) => format!("use the key with the id {id}"),
            None => "this federation has no recovery key: check the context".to_owned(),
        };
        return Err(invalid(why).help(help).into());
    }
    for recovered in &all {
        let (app, holders) = (&recovered.application, recovered.holders.join(", "));
        session.ui.out(&match &recovered.problem {
            Some(problem) => format!("{app}: not recovered: {problem}"),
            None => format!("{app}: its Secrets are readable at {holders}"),
        })?;
    }
    match all.iter().any(|recovered| recovered.problem.is_some()) {
        true => Err(Failure::silent(Exit::Failed)),
        false => Ok(()),
    }
}
