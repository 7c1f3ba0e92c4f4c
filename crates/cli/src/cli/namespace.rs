//! `namespace`: what administrators do with a customer's namespace.

mod purge;

use std::collections::BTreeSet;
use std::time::Duration;

use clap::Subcommand;
use http::Method;
use krake_model::Viewed as _;
use krake_model::keys::{DOMAINS, SUSPENDED};
use serde_json::{Value, json};

use super::args::duration;
use super::report::Outcome;
use super::session::Session;
use crate::client::{APPLY_PATCH, FIELD_MANAGER, Request, Resource};

/// `namespace …`
#[derive(Debug, Subcommand)]
pub enum NamespaceCommand {
    /// Stop all pods and machines of a namespace; its names answer 503, and its data stays
    Suspend {
        /// Name of the namespace
        name: String,
        /// The reason, which its users see in `krakectl why`
        #[arg(long, value_name = "TEXT")]
        reason: Option<String>,
    },
    /// Start a suspended namespace again
    Resume {
        /// Name of the namespace
        name: String,
    },
    /// Let a namespace publish the names of domains without a proof in DNS
    Grant {
        /// Name of the namespace
        name: String,
        /// Domains, such as example.org; each includes all names below it
        #[arg(required = true, value_name = "DOMAIN")]
        domains: Vec<String>,
        /// Take these grants back
        #[arg(long)]
        remove: bool,
    },
    /// List all that a namespace has at all sites, ask, and delete it with its kept volumes
    ///
    /// Without a terminal, it needs --yes. If it is interrupted, run it again.
    Purge {
        /// Name of the namespace
        name: String,
        /// Only list what it has
        #[arg(long)]
        dry_run: bool,
        /// Time limit, such as 90s, 5m or 1h
        #[arg(long, value_parser = duration, default_value = "5m", value_name = "TIME")]
        timeout: Duration,
    },
}

fn namespaces() -> Resource {
    Resource::named("Namespace", "namespaces", false)
}

/// Sets an annotation of a Namespace, or removes it with null.
async fn annotate(session: &Session, name: &str, (key, value): (&str, Value)) -> Outcome {
    let patch = json!({"metadata": {"annotations": {key: value}}});
    session
        .client
        .merge(&namespaces().object("", name), &patch)
        .await?;
    Ok(())
}

/// The Namespace of this name. It is created if the customer has nothing yet.
async fn stored_or_new(session: &Session, name: &str) -> Outcome<Value> {
    let path = namespaces().object("", name);
    match session.client.get(&path).await {
        Err(error) if error.is_not_found() => {
            let object =
                json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name}});
            let path = format!("{path}?fieldManager={FIELD_MANAGER}");
            let request = Request::write(Method::PATCH, path, APPLY_PATCH, object.to_string());
            Ok(session.client.send(&request.repeatable()).await?.json()?)
        }
        found => Ok(found?),
    }
}

/// Runs the command.
///
/// # Errors
/// When the namespace does not exist, the user is no administrator, or no node answers.
pub async fn run(session: &Session, command: &NamespaceCommand) -> Outcome {
    let (name, done) = match command {
        NamespaceCommand::Suspend { name, reason } => {
            let reason = reason.as_deref().filter(|it| !["", "false"].contains(it));
            annotate(session, name, (SUSPENDED, reason.unwrap_or("true").into())).await?;
            (
                name,
                format!(
                    "suspended: its sites stop its pods, and `krakectl namespace resume {name}` starts them again"
                ),
            )
        }
        NamespaceCommand::Resume { name } => {
            annotate(session, name, (SUSPENDED, Value::Null)).await?;
            (name, "resumed".to_owned())
        }
        NamespaceCommand::Grant {
            name,
            domains,
            remove,
        } => {
            let stored = stored_or_new(session, name).await?;
            let known = stored
                .view()
                .annotation(DOMAINS)
                .unwrap_or_default()
                .split(',');
            let known = BTreeSet::from_iter(
                known
                    .map(|it| it.trim().to_owned())
                    .filter(|it| !it.is_empty()),
            );
            let named = BTreeSet::from_iter(
                domains
                    .iter()
                    .map(|it| it.trim_end_matches('.').to_lowercase()),
            );
            let all = Vec::from_iter(if *remove {
                &known - &named
            } else {
                &known | &named
            });
            annotate(
                session,
                name,
                (DOMAINS, json!((!all.is_empty()).then(|| all.join(",")))),
            )
            .await?;
            match all.is_empty() {
                true => (name, "has no granted domain".to_owned()),
                false => (name, format!("may publish the names of {}", all.join(", "))),
            }
        }
        NamespaceCommand::Purge {
            name,
            dry_run,
            timeout,
        } => return purge::run(session, name, *dry_run, *timeout).await,
    };
    session.ui.out(&format!("namespace/{name} {done}"))
}
