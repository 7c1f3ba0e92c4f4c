//! `doctor`: problems of the federation, and how to fix them.

use std::fmt::Write as _;

use krake_doctor::{
    APPLICATIONS_MAX, Finding, of_backends, of_containers, of_peers, of_refusal, of_status,
};
use serde::Deserialize;
use serde_json::{Value, json};

use super::args::TableOutput;
use super::exit::Exit;
use super::report::{Failure, Outcome};
use super::session::Session;
use crate::client::{ClientError, FederationStatus, Request};

/// The sites as the answering node knows them. A federation that needs `doctor` may have no
/// majority for a consistent read.
const SITES: &str = "/apis/krake.dev/v1/sites?consistency=local";
/// The placements, which have the state of the applications' copies without their manifests.
const PLACEMENTS: &str = "/apis/krake.dev/v1/placements?consistency=local";

/// Runs the command.
///
/// # Errors
/// When there is a problem, or no node answers.
pub async fn run(session: &Session, arguments: &TableOutput) -> Outcome {
    let status = session.client.status().await?;
    let mut findings = examine(session, &status).await?;
    findings.extend(checks(session).await?);
    findings.extend(applications(session).await?);
    let output = &arguments.output;
    session.ui.out(&if output.is_table() {
        text(&status.served_by, &findings)
    } else {
        output.print(&json!({"servedBy": status.served_by, "findings": findings}))
    })?;
    if findings.is_empty() {
        Ok(())
    } else {
        Err(Failure::silent(Exit::Failed))
    }
}

/// What the answering node finds out itself: clocks, addresses and its certificate. Older nodes
/// check none of these.
async fn checks(session: &Session) -> Outcome<Vec<Finding>> {
    match session.client.send(&Request::get("/v1/checks")).await {
        Ok(answer) => Ok(answer.json::<Checks>()?.findings),
        Err(ClientError::Refused(_)) => Ok(Vec::new()),
        Err(error) => Err(error.into()),
    }
}

/// Applications whose containers fail or cannot start, if the user may list those of all
/// namespaces.
async fn applications(session: &Session) -> Outcome<Vec<Finding>> {
    let placements: Value = match session.client.send(&Request::get(PLACEMENTS).quiet()).await {
        Ok(answer) => answer.json()?,
        Err(ClientError::Refused(_)) => return Ok(Vec::new()),
        Err(error) => return Err(error.into()),
    };
    let placements = placements["items"].as_array().into_iter().flatten();
    Ok(placements
        .filter_map(of_containers)
        .take(APPLICATIONS_MAX)
        .collect())
}

#[derive(Deserialize)]
struct Checks {
    findings: Vec<Finding>,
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
    let sites = session.client.send(&Request::get(SITES).quiet()).await?;
    let sites: Value = sites.json()?;
    let sites = sites["items"].as_array().into_iter().flatten();
    findings.extend(sites.filter_map(of_backends));
    Ok(findings)
}

fn text(asked: &str, findings: &[Finding]) -> String {
    let mut text = format!("as {asked} sees it\n\n");
    for Finding { problem, help } in findings {
        let _ = writeln!(text, "! {problem}\n  help: {help}");
    }
    if findings.is_empty() {
        text.push_str("nothing is wrong\n");
    }
    text
}
