//! `consensus …`: the catalog's Raft groups.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use super::args::{ConsensusCommand, TableOutput};
use super::exit::Exit;
use super::output::{Table, or_dash};
use super::report::{Failure, Outcome};
use super::session::Session;
use crate::client::{ConsensusGroup, ConsensusPeer, ConsensusPeers, ConsensusStatus, Request};

/// Runs the command.
///
/// # Errors
/// When a group lacks a leader or a majority, or no node answers.
pub async fn run(session: &Session, command: &ConsensusCommand) -> Outcome {
    match command {
        ConsensusCommand::Status(output) => status(session, output).await,
        ConsensusCommand::Peers(output) => peers(session, output).await,
        ConsensusCommand::Transfer { group, site } => {
            let done = session.client.transfer(group, site).await?;
            let text = if done.moved {
                let from = done.from.as_deref().unwrap_or("no leader");
                format!(
                    "{} is now led by {} (before: {from}; {} ms)",
                    done.group, done.to, done.millis
                )
            } else {
                format!("{} is already led by {}", done.group, done.to)
            };
            session.ui.out(&text)
        }
    }
}

async fn status(session: &Session, output: &TableOutput) -> Outcome {
    let answer = session.client.send(&Request::get("/v1/consensus")).await?;
    let status: ConsensusStatus = answer.json()?;
    if output.output.is_table() {
        session.ui.out(&status_text(&status))?;
    } else {
        session.ui.out(&output.output.print(&answer.json()?))?;
    }
    if problems(&status.groups).is_empty() {
        Ok(())
    } else {
        Err(Failure::silent(Exit::Failed))
    }
}

async fn peers(session: &Session, output: &TableOutput) -> Outcome {
    let request = Request::get("/v1/consensus/peers");
    let answer = session.client.send(&request).await?;
    if !output.output.is_table() {
        return session.ui.out(&output.output.print(&answer.json()?));
    }
    let peers: ConsensusPeers = answer.json()?;
    session.ui.out(&peers_text(&peers))
}

fn problems(groups: &[ConsensusGroup]) -> Vec<String> {
    // A node with a full disk gives the same reason for every group: group them by reason.
    let mut missing: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for group in groups {
        if let Some(reason) = &group.missing {
            missing.entry(reason).or_default().push(&group.group);
        }
    }
    let missing = missing.into_iter();
    let missing = missing.map(|(reason, groups)| format!("{}: {reason}", groups.join(", ")));
    missing.chain(groups.iter().filter_map(problem)).collect()
}

/// What is wrong with a group, unless the answering node has no working replica of it.
fn problem(group: &ConsensusGroup) -> Option<String> {
    if group.missing.is_some() {
        None
    } else if group.leader.is_none() {
        let why = if group.quorum || group.away.is_empty() {
            "an election is under way, or this node does not hear the leader".to_owned()
        } else {
            let (away, voters) = (group.away.len(), group.voters.len());
            let sites = group.away.join(", ");
            format!("{away} of its {voters} voters do not participate ({sites})")
        };
        Some(format!("{} has no leader: {why}", group.group))
    } else if !group.quorum {
        Some(format!(
            "{} has no quorum: too few of its voters participate",
            group.group
        ))
    } else {
        None
    }
}

/// Voters that do not participate, each with the number of groups concerned.
fn away(groups: &[ConsensusGroup]) -> Vec<String> {
    let mut away: BTreeMap<&str, usize> = BTreeMap::new();
    for site in groups.iter().flat_map(|group| &group.away) {
        *away.entry(site).or_default() += 1;
    }
    let away = away.into_iter();
    away.map(|(site, count)| format!("{site} {count}"))
        .collect()
}

/// The text of a cell with sites.
pub(super) fn list(sites: &[String]) -> String {
    if sites.is_empty() {
        "-".to_owned()
    } else {
        sites.join(" ")
    }
}

fn status_text(status: &ConsensusStatus) -> String {
    let table = Table::of(&status.groups)
        .column("GROUP", |group| &group.group)
        .column("LEADER", |group| group.leader.as_deref().unwrap_or("none"))
        .column("TERM", |group| group.term)
        .column("COMMIT", |group| group.commit)
        .column("APPLIED", |group| group.applied)
        .column("LOG", |group| group.last.saturating_sub(group.snapshot))
        .column("KEYS", |group| group.entries)
        .column("BYTES", |group| group.bytes)
        .column("VOTERS", |group| list(&group.voters))
        .column("LEARNERS", |group| list(&group.learners))
        .column("SHARED", |group| or_dash(group.unmet_rule.as_ref()));
    let mut text = format!("as {} sees it\n\n{table}\n", status.served_by);
    let shared = status.groups.iter().any(|group| group.unmet_rule.is_some());
    if shared {
        text.push_str(
            "SHARED: what several voters have in common, so that they can fail together\n",
        );
    }
    let away = away(&status.groups);
    if !away.is_empty() {
        let _ = writeln!(
            text,
            "voters that do not participate, with their number of groups: {} (see krakectl consensus peers)",
            away.join(", ")
        );
    }
    let problems = problems(&status.groups);
    for problem in &problems {
        let _ = writeln!(text, "! {problem}");
    }
    if problems.is_empty() {
        text.push_str("every group has a leader and a quorum\n");
    }
    text
}

fn behind(peer: &ConsensusPeer) -> String {
    match (peer.behind, &peer.behind_in) {
        (None, _) => "-".to_owned(),
        (Some(entries), Some(group)) => format!("{entries} in {group}"),
        (Some(entries), None) => entries.to_string(),
    }
}

fn peers_text(peers: &ConsensusPeers) -> String {
    let table = Table::of(&peers.peers)
        .column("SITE", |peer| &peer.site)
        .column("REPLICA", |peer| peer.replica)
        .column("STATE", |peer| &peer.state)
        .column(
            "CONNECTED",
            |peer| if peer.connected { "yes" } else { "no" },
        )
        .column("RTT", |peer| {
            or_dash(peer.rtt_millis.map(|millis| format!("{millis:.1} ms")))
        })
        .column("LEADS", |peer| peer.leads)
        .column("VOTES", |peer| peer.votes)
        .column("FOLLOWS", |peer| peer.follows)
        .column("BEHIND", behind)
        .column("NODE", |peer| &peer.node);
    let mut text = format!(
        "as {} sees it; BEHIND is known for the groups it leads\n\n{table}",
        peers.served_by
    );
    let reluctant = peers.peers.iter().filter(|peer| peer.reluctant);
    let reluctant: Vec<&str> = reluctant.map(|peer| &*peer.site).collect();
    if !reluctant.is_empty() {
        let sites = reluctant.join(", ");
        let _ = writeln!(
            text,
            "\n! leadership moves away from {sites}: see krakectl doctor"
        );
    }
    if let Some(reason) = &peers.missing {
        let _ = writeln!(text, "\n! {reason}");
    }
    text
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn group(name: &str, leader: Option<&str>, quorum: bool) -> serde_json::Value {
        json!({
            "group": name, "leader": leader, "term": 3, "commit": 120, "applied": 120,
            "last": 121, "snapshot": 100, "entries": 7, "bytes": 4096,
            "voters": ["lisbon", "oslo", "paris"], "learners": [], "quorum": quorum,
            "unmetRule": "country",
        })
    }

    #[test]
    fn the_screen_shows_what_is_wrong() {
        let answer = json!({"servedBy": "oslo", "observedAt": 0, "groups": [
            group("meta", Some("oslo"), true), group("shard-0", None, true), group("shard-1", Some("oslo"), false)]});
        let status: ConsensusStatus = serde_json::from_value(answer).unwrap();
        let text = status_text(&status);
        assert!(text.contains("as oslo sees it"), "{text}");
        assert!(text.contains("! shard-0 has no leader"), "{text}");
        assert!(
            text.contains("! shard-1 has no quorum: too few of its voters participate"),
            "{text}"
        );
        assert!(!text.contains("! meta"), "{text}");
        assert!(
            text.contains("21 "),
            "21 entries since the snapshot: {text}"
        );
        assert!(text.contains("country"), "{text}");
    }

    #[test]
    fn a_voter_that_takes_no_part_and_a_replica_that_failed_are_told_of() {
        let mut groups = [
            group("meta", Some("oslo"), true),
            group("shard-0", Some("oslo"), true),
        ];
        let text = |groups: &[serde_json::Value]| {
            let answer = json!({"servedBy": "oslo", "observedAt": 0, "groups": groups});
            status_text(&serde_json::from_value(answer).unwrap())
        };
        assert!(!text(&groups).contains("do not participate"));
        for group in &mut groups {
            group["away"] = json!(["paris"]);
        }
        let shown = text(&groups);
        assert!(
            shown.contains("with their number of groups: paris 2 ("),
            "{shown}"
        );
        assert!(
            shown.contains("every group has a leader and a quorum"),
            "{shown}"
        );
        groups[1] = group("shard-0", None, false);
        groups[1]["missing"] = json!("its replica at oslo failed");
        let shown = text(&groups);
        assert!(
            shown.contains("! shard-0: its replica at oslo failed"),
            "{shown}"
        );
        assert!(!shown.contains("every group"), "{shown}");
        for group in &mut groups {
            group["missing"] = json!("the disk of oslo is full");
        }
        let shown = text(&groups);
        assert!(
            shown.contains("! meta, shard-0: the disk of oslo is full"),
            "{shown}"
        );
    }

    #[test]
    fn a_node_that_takes_no_part_says_so_of_its_peers_too() {
        let text = |missing: Option<&str>| {
            let answer = json!({"servedBy": "oslo", "peers": [], "missing": missing});
            peers_text(&serde_json::from_value(answer).unwrap())
        };
        let shown = text(Some("the disk of oslo is full"));
        assert!(shown.ends_with("\n! the disk of oslo is full\n"), "{shown}");
        assert!(!text(None).contains('!'));
    }

    #[test]
    fn who_leaves_it_to_others_to_lead_is_named() {
        let peer = |site: &str, reluctant: bool| {
            json!({"site": site, "node": "12D3", "replica": 4, "state": "Alive", "connected": true,
                "leads": 0, "votes": 17, "follows": 0, "reluctant": reluctant})
        };
        let text = |reluctant: bool| {
            let answer = json!({"servedBy": "paris", "peers": [peer("oslo", reluctant), peer("paris", false)]});
            peers_text(&serde_json::from_value(answer).unwrap())
        };
        let shown = text(true);
        let expected = "\n\n! leadership moves away from oslo: see krakectl doctor\n";
        assert!(shown.ends_with(expected), "{shown}");
        assert!(!text(false).contains('!'));
    }

    #[test]
    fn lag_is_shown_where_it_is_known() {
        let peer = |behind: Option<u64>, group: Option<&str>| {
            json!({"site": "oslo", "node": "12D3", "replica": 4, "state": "Alive", "connected": true,
                "leads": 1, "votes": 17, "follows": 0, "behind": behind, "behindIn": group, "rttMillis": 1.25})
        };
        let answer = json!({"servedBy": "paris", "peers": [
            peer(None, None), peer(Some(0), None), peer(Some(12), Some("shard-3"))]});
        let text = peers_text(&serde_json::from_value(answer).unwrap());
        assert!(text.contains("12 in shard-3"), "{text}");
        assert!(text.contains("1.2 ms"), "{text}");
    }
}
