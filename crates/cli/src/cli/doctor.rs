//! `doctor`: problems of the federation, and how to fix them.

use std::fmt::Write as _;

use krake_model::application::CONTAINER_TROUBLE;
use serde::Deserialize;
use serde_json::{Map, Value, json};

use super::args::TableOutput;
use super::exit::Exit;
use super::report::{Failure, Outcome};
use super::session::Session;
use super::status::{self, Finding};
use crate::client::{ClientError, ConsensusPeers, FederationStatus, Request};

/// The sites as the answering node knows them. A federation that needs `doctor` may have no
/// majority for a consistent read.
const SITES: &str = "/apis/krake.dev/v1/sites?consistency=local";
/// The placements, which have the state of the applications' copies without their manifests.
const PLACEMENTS: &str = "/apis/krake.dev/v1/placements?consistency=local";
/// The most applications that are named.
const APPLICATIONS_MAX: usize = 20;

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

fn of_containers(placement: &Value) -> Option<Finding> {
    let metadata = &placement["metadata"];
    let (namespace, name) = (metadata["namespace"].as_str()?, metadata["name"].as_str()?);
    placement["status"]["copies"].as_array()?.iter().find_map(|copy| {
        let message = copy["message"].as_str().filter(|text| text.contains(CONTAINER_TROUBLE))?;
        Some(Finding::new(
            format!("{namespace}/{name} is not ready at {}: {message}", copy["site"].as_str()?),
            format!("check its image and its command; krakectl logs {namespace}/{name} shows its output"),
        ))
    })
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
    let mut findings = status::findings(status);
    let peers = Request::get("/v1/consensus/peers");
    match session.client.send(&peers).await {
        Ok(answer) => findings.extend(of_peers(&answer.json()?)),
        // The node's catalog is unavailable; the refusal gives the reason.
        Err(ClientError::Refused(refusal)) => {
            let help = format!("the log of {} says more", status.served_by);
            findings.push(Finding::new(refusal.message, help));
        }
        Err(error) => return Err(error.into()),
    }
    let sites = session.client.send(&Request::get(SITES).quiet()).await?;
    let sites: Value = sites.json()?;
    let sites = sites["items"].as_array().into_iter().flatten();
    findings.extend(sites.filter_map(of_backends));
    Ok(findings)
}

/// Problems with members: no connection, an unavailable catalog, or reluctance to lead.
fn of_peers(peers: &ConsensusPeers) -> Vec<Finding> {
    let asked = &peers.served_by;
    let mut findings = Vec::new();
    for peer in &peers.peers {
        let site = &peer.site;
        if !peer.connected {
            let addresses = match &peer.addresses[..] {
                [] => "no address".to_owned(),
                addresses => addresses.join(", "),
            };
            findings.push(Finding::new(
                format!("{asked} is not connected to {site} ({addresses})"),
                format!("check that its node runs and that {asked} can reach it there; to change the address, set `peers.advertise` at {site} or, if {asked} cannot learn the new address from other nodes, `peers.contacts` at {asked}"),
            ));
        } else if peer.state == "Silent" {
            findings.push(Finding::new(
                format!("the catalog of {site} does not answer, although its node runs"),
                "its log says why; restart its node",
            ));
        } else if peer.reluctant {
            findings.push(Finding::new(
                format!(
                    "leadership moves away from {site}: its disk is slow, or a replica there failed"
                ),
                "its log says which; check what else uses the disk, or report the failure",
            ));
        }
    }
    findings
}

/// The finding for a site whose backends all fail. A site without backends only votes, and is
/// healthy.
fn of_backends(site: &Value) -> Option<Finding> {
    let name = site.pointer("/metadata/name")?.as_str()?;
    let backends: &Map<String, Value> = site.pointer("/status/backends")?.as_object()?;
    let is_healthy = |backend: &Value| backend["healthy"] == true;
    if backends.is_empty() || backends.values().any(is_healthy) {
        return None;
    }
    let reasons: Vec<String> = backends
        .iter()
        .map(|(backend, state)| {
            let reason = state["message"].as_str().unwrap_or_default();
            format!("{backend}: {reason}")
        })
        .collect();
    Some(Finding::new(
        format!("{name} has no healthy backend ({})", reasons.join("; ")),
        format!(
            "check that its cluster or cloud runs, and that [[backends]] at {name} gives access to it"
        ),
    ))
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
