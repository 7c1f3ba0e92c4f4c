//! `doctor`: problems of the federation, and how to fix them.

use std::fmt::Write as _;

use krake_answers::doctor::{
    APPLICATIONS_MAX, Finding, of_backends, of_containers, of_data, of_drained, of_peers,
    of_refusal, of_status, of_transfers,
};
use krake_answers::transfers::facts;
use serde::Deserialize;
use serde_json::{Value, json};

use super::applications::{around, key_of, local};
use super::args::TableOutput;
use super::decision::now;
use super::exit::Exit;
use super::login::Identity;
use super::report::{Failure, Outcome};
use super::session::Session;
use crate::client::{ClientError, FederationStatus, Request, Resource};

/// The sites. Everything is read as the answering node knows it, because a federation that needs
/// `doctor` may have no majority for a consistent read.
const SITES: &str = "/apis/krake.dev/v1/sites";
/// The placements, which have the state of the applications' copies without their manifests.
const PLACEMENTS: &str = "/apis/krake.dev/v1/placements";

/// Runs the command.
///
/// # Errors
/// When there is a problem, or no node answers.
pub async fn run(session: &Session, arguments: &TableOutput) -> Outcome {
    let status = session.client.status().await?;
    let mut findings = examine(session, &status).await?;
    let Checks {
        findings: checked,
        warnings,
        mut notes,
    } = checks(session).await?;
    findings.extend(checked);
    let (about_data, on_data) = data_and_drains(session).await?;
    notes.extend(on_data);
    findings.extend(about_data);
    findings.extend(containers(session).await?);
    let output = &arguments.output;
    session.ui.out(&if output.is_table() {
        text(&status.served_by, &notes, &findings, &warnings)
    } else {
        output.print(
            &json!({"servedBy": status.served_by, "findings": findings, "warnings": warnings}),
        )
    })?;
    if findings.is_empty() {
        Ok(())
    } else {
        Err(Failure::silent(Exit::Failed))
    }
}

/// What the answering node finds out itself: clocks, addresses and its certificate. Older nodes
/// check none of these.
async fn checks(session: &Session) -> Outcome<Checks> {
    match session.client.send(&Request::get("/v1/checks")).await {
        Ok(answer) => Ok(answer.json()?),
        Err(ClientError::Refused(_)) => Ok(Checks::default()),
        Err(error) => Err(error.into()),
    }
}

/// Applications whose containers fail or cannot start, if the user may list those of all
/// namespaces.
async fn containers(session: &Session) -> Outcome<Vec<Finding>> {
    let placements = unless_refused(local(session, PLACEMENTS).await)?;
    let findings = placements.iter().filter_map(of_containers);
    Ok(findings.take(APPLICATIONS_MAX).collect())
}

/// Applications that lack their data, and those that stay at drained sites. A user who may not list
/// all applications learns of those at its sites and in the current namespace. The notes are about
/// standbys and moves with data, also those that are well.
async fn data_and_drains(session: &Session) -> Outcome<(Vec<Finding>, Vec<String>)> {
    let mut drained = local(session, SITES).await?;
    drained.retain(|site| site["spec"]["draining"] == true);
    let names = drained
        .iter()
        .filter_map(|site| site["metadata"]["name"].as_str());
    let apps = match around(session, &names.collect::<Vec<_>>()).await {
        Err(error) if error.is_forbidden() => {
            let own = Resource::applications().collection(Some(&session.namespace));
            let mut apps = unless_refused(local(session, &own).await)?;
            let identity = Identity::of(&session.client).await?;
            apps.extend(unless_refused(around(session, &identity.sites()).await)?);
            apps.sort_by_cached_key(key_of);
            apps.dedup_by_key(|app| key_of(app));
            Ok(apps)
        }
        all => all,
    };
    let apps = unless_refused(apps)?;
    let staying = drained.iter().filter_map(|site| of_drained(site, &apps));
    let lacking = apps.iter().filter_map(of_data).take(APPLICATIONS_MAX);
    let copying = apps.iter().flat_map(of_transfers).take(APPLICATIONS_MAX);
    let notes = apps.iter().flat_map(|app| {
        let facts = facts(app, now()).into_iter();
        facts.map(|(heading, fact)| format!("{heading} of {}: {fact}", key_of(app)))
    });
    Ok((
        staying.chain(lacking).chain(copying).collect(),
        notes.take(APPLICATIONS_MAX).collect(),
    ))
}

fn unless_refused(objects: Result<Vec<Value>, ClientError>) -> Outcome<Vec<Value>> {
    match objects {
        Err(ClientError::Refused(_)) => Ok(Vec::new()),
        objects => Ok(objects?),
    }
}

#[derive(Default, Deserialize)]
struct Checks {
    findings: Vec<Finding>,
    /// They do not change the exit code.
    #[serde(default)]
    warnings: Vec<Finding>,
    /// Facts that need no action.
    #[serde(default)]
    notes: Vec<String>,
}

/// Finds all problems that the answering node knows of. `status` is its answer to `/v1/status`.
///
/// # Errors
/// When no node answers.
pub async fn examine(session: &Session, status: &FederationStatus) -> Outcome<Vec<Finding>> {
    let mut findings = of_status(status);
    let peers = Request::get("/v1/consensus/peers");
    match session.client.send(&peers).await {
        Ok(answer) => findings.extend(of_peers(&answer.json()?)),
        // The node's catalog is unavailable; the refusal gives the reason.
        Err(ClientError::Refused(refusal)) => {
            findings.push(of_refusal(&status.served_by, refusal.message));
        }
        Err(error) => return Err(error.into()),
    }
    findings.extend(local(session, SITES).await?.iter().filter_map(of_backends));
    Ok(findings)
}

fn text(asked: &str, notes: &[String], findings: &[Finding], warnings: &[Finding]) -> String {
    let mut text = format!("as {asked} sees it\n\n");
    if !notes.is_empty() {
        let _ = writeln!(text, "{}\n", notes.join("\n"));
    }
    for Finding { problem, help } in findings {
        let _ = writeln!(text, "! {problem}\n  help: {help}");
    }
    for Finding { problem, help } in warnings {
        let _ = writeln!(text, "warning: {problem}\n  help: {help}");
    }
    if findings.is_empty() && warnings.is_empty() {
        text.push_str("nothing is wrong\n");
    }
    text
}
