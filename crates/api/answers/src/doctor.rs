//! The rules by which `krakectl doctor` and the dashboard find problems in the answers of a node.

mod applications;
mod links;
mod metrics;

use krake_model::application::CONTAINER_TROUBLE;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

pub use self::applications::{of_data, of_drained, of_transfers};
pub use self::links::{Relayed, note_on_relays, of_only_relays};
pub use self::metrics::{Reported, of_lacking_metrics};
use crate::status::{ConsensusPeers, FederationStatus, SiteStatus};

/// The most applications that are named.
pub const APPLICATIONS_MAX: usize = 20;

/// A problem of the federation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub struct Finding {
    /// What is wrong.
    pub problem: String,
    /// How to fix it.
    pub help: String,
}

impl Finding {
    /// A problem and how to fix it.
    pub fn new(problem: impl Into<String>, help: impl Into<String>) -> Self {
        Self {
            problem: problem.into(),
            help: help.into(),
        }
    }
}

/// The problems that a node's status shows, and how to fix them.
pub fn of_status(status: &FederationStatus) -> Vec<Finding> {
    let mut findings = Vec::new();
    let has_leaders = status.groups.iter().all(|group| group.leader.is_some());
    if status.sites.is_empty() || (has_leaders && status.catalog_age_seconds.is_none()) {
        let asked = &status.served_by;
        findings.push(Finding::new(
            format!("{asked} does not have the whole catalog yet"),
            format!("it copies the catalog from the other nodes; if that does not end, the log of {asked} says why"),
        ));
    }
    if status.isolated {
        let problem = format!(
            "{} has lost contact with most other sites: its applications stay there until it reaches them again",
            status.served_by
        );
        let help =
            "start their nodes, or fix its network: nodes reach each other on TCP or UDP port 7444";
        findings.push(Finding::new(problem, help));
    }
    let wrong = status.sites.iter().filter(|site| site.state != "Alive");
    findings.extend(wrong.map(site_finding));
    findings.extend(group_findings(status));
    findings
}

fn site_finding(site: &SiteStatus) -> Finding {
    let name = &site.name;
    match site.state.as_str() {
        "Unknown" => Finding::new(
            format!("{name} has not been heard yet"),
            "wait a moment; if it stays silent, start its node, or fix its network",
        ),
        "Restarting" => Finding::new(
            format!("{name} is restarting: its node was stopped in order"),
            "start its node; most of its applications wait up to 2 minutes before they fail over",
        ),
        "ReadOnly" => Finding::new(
            format!("{name} is read-only: its disk is full or hangs (see its log)"),
            "free space on the disk of its data directory; it then recovers by itself",
        ),
        state => Finding::new(
            format!("{name} is {}", state.to_lowercase()),
            format!(
                "start its node, or fix its network; if it is permanently lost: `krakectl delete site {name} --force`"
            ),
        ),
    }
}

fn group_findings(status: &FederationStatus) -> Vec<Finding> {
    let help = "`krakectl consensus status` shows which voters are missing: start their nodes; if a majority is permanently lost: `krake-node restore --help`";
    let mut findings = Vec::new();
    let alive = |voter: &&String| {
        let site = status.sites.iter().find(|site| site.name == **voter);
        site.is_some_and(|site| site.state == "Alive")
    };
    let leaderless: Vec<&str> = status
        .groups
        .iter()
        .filter(|group| group.leader.is_none())
        .map(|group| group.group.as_str())
        .collect();
    if !leaderless.is_empty() {
        let problem = format!(
            "no leader for {}: their applications cannot be changed now",
            ranges(&leaderless)
        );
        findings.push(Finding::new(problem, help));
    }
    let minority: Vec<&str> = status
        .groups
        .iter()
        .filter(|group| {
            let there = group.voters.iter().filter(alive).count();
            group.leader.is_some() && !group.voters.is_empty() && there * 2 <= group.voters.len()
        })
        .map(|group| group.group.as_str())
        .collect();
    if !minority.is_empty() {
        let problem = format!("no majority of voters is alive for {}", ranges(&minority));
        findings.push(Finding::new(problem, help));
    }
    findings
}

/// Names of groups with ranges, such as `meta, 0–3, 7`.
pub fn ranges(groups: &[&str]) -> String {
    let number = |group: &str| -> Option<u32> {
        let digits = group.trim_start_matches(|c: char| !c.is_ascii_digit());
        digits.parse().ok()
    };
    let mut words: Vec<String> = groups
        .iter()
        .filter(|group| number(group).is_none())
        .map(|group| (*group).to_owned())
        .collect();
    let mut numbers: Vec<u32> = groups.iter().filter_map(|group| number(group)).collect();
    numbers.sort_unstable();
    let mut rest = &numbers[..];
    while let Some((first, _)) = rest.split_first() {
        let length = rest
            .iter()
            .zip(*first..)
            .take_while(|(found, wanted)| **found == *wanted)
            .count();
        let last = rest[length - 1];
        words.push(match length {
            1 => format!("{first}"),
            _ => format!("{first}-{last}"),
        });
        rest = &rest[length..];
    }
    words.join(", ")
}

/// The finding for a node that refuses to describe its catalog, with the reason that it gives.
pub fn of_refusal(site: &str, reason: String) -> Finding {
    Finding::new(reason, format!("the log of {site} says more"))
}

/// Problems with members: no connection, an unavailable catalog, or reluctance to lead.
pub fn of_peers(peers: &ConsensusPeers) -> Vec<Finding> {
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
pub fn of_backends(site: &Value) -> Option<Finding> {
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

/// The finding for an Application or a Placement whose containers fail or cannot start.
pub fn of_containers(placement: &Value) -> Option<Finding> {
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
