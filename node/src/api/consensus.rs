//! `/v1/consensus`: the groups of the catalog, their replicas, and handing over leadership.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use axum::Json;
use axum::extract::{Request, State};
use http::StatusCode;
use krake_consensus::{
    Details, GroupDetail, GroupStatus, Host, MemberInfo, Rule, TransferError, unmet_rule,
};
use krake_model::{GroupId, Member, NodeId};
use krake_node_catalog::catalog::Catalog;
use krake_node_catalog::clock::now;
use krake_node_catalog::records::NO_REPLICA;
use krake_node_federation::federation::Federation;
use krake_node_federation::membership::info_of;
use krake_owner::world::World as _;
use serde::Deserialize;
use serde_json::{Value, json};
use tracing::info;

use super::ApiState;
use super::json::{Answer, Path, ProblemJson, body_of};
use super::live_status::member_state;

/// How long the consensus thread may take to answer.
const LOOK_TIME: Duration = Duration::from_secs(5);
/// How long a handover may take. Raft gives up after an election timeout, and krakectl asks another
/// node after four seconds.
const TRANSFER_TIME: Duration = Duration::from_secs(3);

/// Finds the site names of replicas.
struct Names {
    members: BTreeMap<u64, Member>,
    /// Members without a replica id: they have not come back since a restore.
    waiting: Vec<Member>,
}

impl Names {
    fn new(federation: &Federation) -> Self {
        let members = federation.catalog.members().into_iter();
        let (waiting, members): (Vec<Member>, Vec<Member>) =
            members.partition(|member| member.replica == NO_REPLICA);
        Self {
            members: members.into_iter().map(|m| (m.replica, m)).collect(),
            waiting,
        }
    }

    fn members(&self) -> impl Iterator<Item = &Member> {
        self.members.values().chain(&self.waiting)
    }

    /// The name of the replica's site, or the replica's id when its member has left.
    fn of(&self, replica: u64) -> String {
        self.members
            .get(&replica)
            .map_or_else(|| replica.to_string(), |member| member.site.name.clone())
    }

    fn all<'a>(&self, replicas: impl IntoIterator<Item = &'a u64>) -> Vec<String> {
        replicas.into_iter().map(|id| self.of(*id)).collect()
    }
}

/// The state in which each member is shown. A node may be heard although its catalog is silent.
type States = BTreeMap<NodeId, &'static str>;

const ALIVE: &str = "Alive";

fn states(federation: &Federation, names: &Names, details: &Details) -> States {
    let (moment, read_only) = (federation.moment(), federation.read_only());
    let state = |member: &Member| {
        let liveness = moment.liveness(&member.node, federation.lost_after);
        match member_state(liveness, read_only.contains(&member.node)) {
            ALIVE if details.silent.contains(&member.replica) => "Silent",
            state => state,
        }
    };
    let members = names.members();
    members.map(|member| (member.node, state(member))).collect()
}

/// All groups, with the reason if their state is an old one, because the disk blocks the consensus
/// thread.
async fn details(federation: &Federation) -> Result<(Details, Option<String>), ProblemJson> {
    let catalog = &federation.catalog;
    if catalog.is_read_only() {
        let missing = format!(
            "{} takes no part, for its disk is full or hangs, which its log tells: free space there, or see what holds it up. This is what it knew of the groups before; another site knows more",
            federation.site
        );
        return Ok((known(catalog), Some(missing)));
    }
    let details = catalog.details(LOOK_TIME).await.ok_or_else(|| {
        ProblemJson::new(
            StatusCode::SERVICE_UNAVAILABLE,
            "krake::unavailable",
            "the catalog of this node has stopped, waits for its disk, or is overloaded; ask another node",
        )
    })?;
    Ok((details, None))
}

/// What this node knows about the groups without asking the consensus thread.
fn known(catalog: &Catalog) -> Details {
    let groups = catalog.status().borrow().clone();
    let (failed, working): (Vec<GroupStatus>, Vec<GroupStatus>) =
        groups.into_values().partition(|group| group.failed);
    let detail = |status: GroupStatus| {
        let applied = catalog.staleness(status.group).index;
        GroupDetail {
            status,
            commit: applied,
            applied,
            last: applied,
            snapshot: applied,
            log_bytes: 0,
            asleep: false,
            silent: BTreeSet::new(),
            peers: Vec::new(),
        }
    };
    Details {
        groups: working.into_iter().map(detail).collect(),
        failed: failed.iter().map(|group| group.group).collect(),
        silent: BTreeSet::new(),
        reluctant: BTreeSet::new(),
        sending: 0,
        receiving: 0,
    }
}

const fn rule_name(rule: Rule) -> &'static str {
    match rule {
        Rule::Operator => "operator",
        Rule::Country => "country",
        Rule::GridZone => "gridZone",
    }
}

/// A group with a replica on this node.
fn group_json(
    detail: &GroupDetail,
    (entries, bytes): (usize, u64),
    names: &Names,
    states: &States,
) -> Value {
    let status = &detail.status;
    let members = status.voters.iter().filter_map(|id| names.members.get(id));
    let infos: Vec<MemberInfo> = members.map(|member| info_of(member, true)).collect();
    let is_there = |id: &&u64| {
        let member = names.members.get(id);
        member.is_some_and(|member| states.get(&member.node) == Some(&ALIVE))
            && !detail.silent.contains(id)
    };
    let (there, away): (Vec<&u64>, Vec<&u64>) = status.voters.iter().partition(is_there);
    json!({
        "group": status.group.to_string(),
        "leader": status.leader.map(|id| names.of(id)),
        "term": status.term,
        "commit": detail.commit,
        "applied": detail.applied,
        "last": detail.last,
        "snapshot": detail.snapshot,
        "logBytes": detail.log_bytes,
        "asleep": detail.asleep,
        "entries": entries,
        "bytes": bytes,
        "voters": names.all(&status.voters),
        "learners": names.all(&status.learners),
        "away": names.all(away),
        "quorum": there.len() * 2 > status.voters.len(),
        "unmetRule": unmet_rule(infos.iter()).map(rule_name),
    })
}

/// A group without a working replica on this node.
fn missing_json(group: GroupId, site: &str, failed: bool) -> Value {
    let reason = if failed {
        format!(
            "its replica at {site} failed and takes no part, until the node opens its catalog again by itself: after 10 s, and ever later. Please report what its log says"
        )
    } else {
        format!(
            "{site} has no replica of it yet: its leader sends one to each member; another site tells whether it has a leader"
        )
    };
    json!({
        "group": group.to_string(),
        "leader": null,
        "term": 0, "commit": 0, "applied": 0, "last": 0, "snapshot": 0, "logBytes": 0,
        "asleep": false,
        "entries": 0, "bytes": 0,
        "voters": [], "learners": [], "away": [],
        "quorum": false,
        "unmetRule": null,
        "missing": reason,
    })
}

/// All groups, as this node sees them now.
///
/// # Errors
/// When the consensus thread does not answer.
async fn groups(federation: &Federation) -> Result<Value, ProblemJson> {
    let (details, missing) = details(federation).await?;
    let names = Names::new(federation);
    let states = states(federation, &names, &details);
    let (catalog, site) = (&federation.catalog, &*federation.site);
    let group = |id: GroupId| {
        let known = details.groups.iter().find(|known| known.status.group == id);
        match known {
            Some(detail) => {
                let mut group = group_json(detail, catalog.size(id), &names, &states);
                if let Some(reason) = &missing {
                    group["missing"] = json!(reason);
                }
                group
            }
            None => missing_json(id, site, details.failed.contains(&id)),
        }
    };
    let groups = Catalog::all_groups(federation.catalog.shards);
    let groups: Vec<Value> = groups.into_iter().map(group).collect();
    Ok(json!({
        "servedBy": site,
        "observedAt": now(),
        "groups": groups,
    }))
}

/// How far a replica is behind in the groups that this node leads.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Lag {
    /// Entries that it lacks in the group in which it lacks most.
    pub(super) entries: u64,
    group: Option<GroupId>,
}

/// The lag of each replica that follows this node in a group.
pub(super) fn lags(details: &Details) -> BTreeMap<u64, Lag> {
    let mut lags: BTreeMap<u64, Lag> = BTreeMap::new();
    for detail in &details.groups {
        for peer in &detail.peers {
            let lag = lags.entry(peer.replica).or_default();
            let behind = detail.last.saturating_sub(peer.matched);
            if behind > lag.entries {
                (lag.entries, lag.group) = (behind, Some(detail.status.group));
            }
        }
    }
    lags
}

/// All members with their replicas, as this node sees them now. Their lag is known for the groups
/// that this node leads.
///
/// # Errors
/// When the consensus thread does not answer.
pub(super) async fn peers(federation: &Federation) -> Result<Value, ProblemJson> {
    let (details, missing) = details(federation).await?;
    let names = Names::new(federation);
    let states = states(federation, &names, &details);
    let connected = federation.network.connected().borrow().clone();
    let round_trips = federation.network.rtts();
    let lags = lags(&details);
    let groups = &details.groups;
    let count = |holds: &dyn Fn(&GroupDetail) -> bool| groups.iter().filter(|d| holds(d)).count();
    let (cordoned, leaving) = (federation.cordoned(), federation.leaving());
    let is_meant = |node: &NodeId| cordoned.contains(node) || leaving.contains(node);
    let peers: Vec<Value> = names
        .members()
        .map(|member| {
            let own = member.node == federation.own;
            let replica = member.replica;
            let lag = lags.get(&replica);
            json!({
                "site": member.site.name,
                "node": member.node,
                "replica": replica,
                "operator": member.site.operator,
                "country": member.site.location.country,
                "gridZone": member.site.location.grid_zone,
                "state": states[&member.node],
                "connected": own || connected.contains(&member.node),
                "addresses": member.addresses,
                "leads": count(&|d| d.status.leader == Some(replica)),
                "votes": count(&|d| d.status.voters.contains(&replica)),
                "follows": count(&|d| d.status.learners.contains(&replica)),
                "reluctant": details.reluctant.contains(&replica) && !is_meant(&member.node),
                "behind": lag.map(|lag| lag.entries),
                "behindIn": lag.and_then(|lag| lag.group).map(|group| group.to_string()),
                "rttMillis": round_trips.get(&member.node).map(Duration::as_secs_f64).map(|s| s * 1e3),
            })
        })
        .collect();
    Ok(json!({
        "servedBy": &*federation.site,
        "observedAt": now(),
        "peers": peers,
        "missing": missing,
    }))
}

/// Reads `meta`, `shard-3` or `3`.
fn parse_group(text: &str, shards: u16) -> Result<GroupId, ProblemJson> {
    if text == "meta" {
        return Ok(GroupId::META);
    }
    let number = text.strip_prefix("shard-").unwrap_or(text);
    match number.parse::<u16>() {
        Ok(shard) if shard < shards => Ok(GroupId::of_shard(shard)),
        _ => Err(ProblemJson::new(
            StatusCode::NOT_FOUND,
            "krake::unknown-group",
            format!(
                "there is no group `{text}`; there are meta and shard-0 to shard-{}",
                shards.saturating_sub(1)
            ),
        )),
    }
}

/// Whether a member would keep the leadership of a group.
///
/// # Errors
/// When its site is cordoned, drained or leaving, and another voter's site is not. The member would
/// hand the group over to that voter at once.
fn may_lead(
    federation: &Federation,
    names: &Names,
    member: &Member,
    status: &GroupStatus,
) -> Result<(), ProblemJson> {
    let (cordoned, leaving) = (federation.cordoned(), federation.leaving());
    let is_reluctant = |node: &NodeId| cordoned.contains(node) || leaving.contains(node);
    let is_willing = |voter: &Member| {
        let node = &voter.node;
        !is_reluctant(node) && !federation.is_unheard(node)
    };
    let mut voters = status.voters.iter().filter_map(|id| names.members.get(id));
    let leads = status.leader == Some(member.replica);
    if leads || !is_reluctant(&member.node) || !voters.any(is_willing) {
        return Ok(());
    }
    let (site, group) = (&member.site.name, status.group);
    // Uncordoning a leaving site would also cancel its leaving, so that is no advice here.
    let (state, advice) = if leaving.contains(&member.node) {
        ("leaves", "choose a site that stays".to_owned())
    } else {
        let advice = format!("`krakectl site uncordon {site}` ends that");
        ("is cordoned or drained", advice)
    };
    Err(ProblemJson::new(
        StatusCode::CONFLICT,
        "krake::cordoned",
        format!("{site} {state}, and its node would give {group} to another one at once: {advice}"),
    ))
}

/// Hands the leadership of a group to the node of a site.
///
/// # Errors
/// When the group or the site is unknown, or the site's node cannot lead the group or did not get
/// it in time.
async fn transfer(
    federation: &Federation,
    host: &Host,
    group: &str,
    site: &str,
) -> Result<Value, ProblemJson> {
    let group = parse_group(group, federation.catalog.shards)?;
    let names = Names::new(federation);
    let found = names.members().find(|m| m.site.name == site);
    let Some(member) = found else {
        let known: Vec<&str> = names.members().map(|m| m.site.name.as_str()).collect();
        let known = known.join(", ");
        return Err(ProblemJson::new(
            StatusCode::NOT_FOUND,
            "krake::unknown-site",
            format!("there is no site `{site}`; there are {known}"),
        ));
    };
    let catalog = &federation.catalog;
    let status = catalog.status().borrow().get(&group).cloned();
    let from = status.as_ref().and_then(|status| status.leader);
    if let Some(status) = &status {
        may_lead(federation, &names, member, status)?;
    }
    let voters = || {
        let voters = status.iter().flat_map(|status| &status.voters);
        names.all(voters).join(", ")
    };
    let begun = Instant::now();
    match host.transfer(group, member.replica, TRANSFER_TIME).await {
        Ok(moved) => Ok(json!({
            "group": group.to_string(),
            "from": from.map(|id| names.of(id)),
            "to": site,
            "moved": moved,
            "millis": begun.elapsed().as_millis() as u64,
        })),
        Err(error) => Err(match error {
            TransferError::NotVoter { .. } => ProblemJson::new(
                StatusCode::CONFLICT,
                "krake::not-a-voter",
                format!(
                    "{site} does not vote in {group}: only one of its voters can lead it ({})",
                    voters()
                ),
            ),
            TransferError::Silent { .. } => ProblemJson::new(
                StatusCode::CONFLICT,
                "krake::unreachable",
                format!(
                    "{site} has not answered the leader of {group} lately: it could not lead it"
                ),
            ),
            TransferError::Timeout { .. } => ProblemJson::new(
                StatusCode::GATEWAY_TIMEOUT,
                "krake::timeout",
                format!(
                    "leadership of {group} did not reach {site} within {} s; `krakectl consensus status` shows where it is",
                    TRANSFER_TIME.as_secs()
                ),
            ),
            TransferError::NoLeader { .. } => ProblemJson::new(
                StatusCode::SERVICE_UNAVAILABLE,
                "krake::no-leader",
                format!(
                    "{group} has no leader now that could hand over; voters: {}",
                    voters()
                ),
            ),
            TransferError::UnknownGroup { .. } | TransferError::Stopped => ProblemJson::new(
                StatusCode::SERVICE_UNAVAILABLE,
                "krake::unavailable",
                error.to_string(),
            ),
        }),
    }
}

pub(super) async fn show_groups(State(shared): State<ApiState>) -> Answer {
    Ok(Json(groups(&shared.parts.federation).await?))
}

pub(super) async fn show_peers(State(shared): State<ApiState>) -> Answer {
    Ok(Json(peers(&shared.parts.federation).await?))
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct TransferRequest {
    /// The site whose node is to lead.
    to: String,
}

pub(super) async fn hand_over(
    State(shared): State<ApiState>,
    Path(group): Path<String>,
    request: Request,
) -> Answer {
    let TransferRequest { to } = body_of(request).await?;
    let answer = transfer(&shared.parts.federation, &shared.parts.host, &group, &to).await?;
    info!(group, to, "an operator had leadership handed over");
    Ok(Json(answer))
}

#[cfg(test)]
mod tests {
    use krake_consensus::{Command, Expect};
    use krake_fixtures::alone;
    use krake_model::{SiteRecord, Timestamp};
    use krake_node_catalog::catalog::{PATIENCE, put};
    use krake_node_catalog::records;
    use krake_node_federation::membership::objects;

    use super::*;

    fn member(number: u8, name: &str) -> Member {
        Member {
            node: NodeId::from_bytes([number; 32]),
            replica: u64::from(number),
            site: SiteRecord {
                name: name.to_owned(),
                ..SiteRecord::default()
            },
            addresses: Vec::new(),
            joined_at: Timestamp::from_millis(0),
        }
    }

    fn detail(group: GroupId) -> GroupDetail {
        GroupDetail {
            status: GroupStatus {
                group,
                leader: Some(1),
                leads: true,
                term: 3,
                voters: BTreeSet::from([1, 2, 3]),
                learners: BTreeSet::new(),
                is_joint: false,
                failed: false,
            },
            commit: 9,
            applied: 9,
            last: 9,
            snapshot: 1,
            log_bytes: 0,
            asleep: false,
            silent: BTreeSet::new(),
            peers: Vec::new(),
        }
    }

    #[test]
    fn voters_whose_catalog_takes_no_part_make_no_majority() {
        let members = [member(1, "oslo"), member(2, "paris"), member(3, "lisbon")];
        let names = Names {
            members: members.iter().map(|m| (m.replica, m.clone())).collect(),
            waiting: Vec::new(),
        };
        let shown = |seen: [&'static str; 3]| {
            let states = members.iter().map(|member| member.node).zip(seen);
            group_json(&detail(GroupId::META), (0, 0), &names, &states.collect())
        };
        let group = shown(["Alive", "Alive", "ReadOnly"]);
        assert_eq!(
            (&group["quorum"], &group["away"]),
            (&json!(true), &json!(["lisbon"]))
        );
        let group = shown(["Alive", "Silent", "ReadOnly"]);
        assert_eq!(group["quorum"], false);
        assert_eq!(group["away"], json!(["paris", "lisbon"]));
        // All nodes are alive, but two of the group's replicas failed.
        let mut led = detail(GroupId::META);
        led.silent = BTreeSet::from([2, 3]);
        let states = members.iter().map(|member| (member.node, ALIVE));
        let group = group_json(&led, (0, 0), &names, &states.collect());
        assert_eq!(group["quorum"], false);
        assert_eq!(group["away"], json!(["paris", "lisbon"]));
    }

    #[test]
    fn what_sites_say_of_themselves_is_what_their_votes_spread_over() {
        for rule in ["operator", "country", "gridZone"] {
            let members = [1, 2, 3].map(|number| {
                let mut member = member(number, &number.to_string());
                let site = &mut member.site;
                let shared = match rule {
                    "operator" => &mut site.operator,
                    "country" => &mut site.location.country,
                    _ => &mut site.location.grid_zone,
                };
                "a".clone_into(shared);
                (member.replica, member)
            });
            let names = Names {
                members: members.into(),
                waiting: Vec::new(),
            };
            let group = group_json(&detail(GroupId::META), (0, 0), &names, &States::new());
            assert_eq!(group["unmetRule"], rule);
        }
    }

    #[test]
    fn a_group_whose_replica_failed_has_no_leader_and_says_what_to_do() {
        let group = missing_json(GroupId::of_shard(3), "oslo", true);
        let text = group["missing"].as_str().unwrap();
        assert!(text.contains("by itself"), "{text}");
        assert_eq!(
            (&group["group"], &group["leader"]),
            (&json!("shard-3"), &Value::Null)
        );
        // It has the same fields as a group with a replica here.
        let whole = Names {
            members: BTreeMap::new(),
            waiting: Vec::new(),
        };
        let whole = group_json(&detail(GroupId::META), (0, 0), &whole, &States::new());
        let keys = whole.as_object().unwrap().keys();
        assert!(keys.into_iter().all(|key| group.get(key).is_some()));
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn what_the_thread_told_last_is_known_without_it() {
        let directory = tempfile::tempdir().unwrap();
        let federation = alone(directory.path()).await;
        let catalog = &federation.catalog;
        catalog.stop().await;
        let Details { groups, failed, .. } = known(catalog);
        assert_eq!((groups.len(), failed.len()), (3, 0));
        for group in groups {
            assert_eq!(group.status.leader, Some(1));
            assert_eq!(group.status.voters, BTreeSet::from([1]));
            assert!(group.applied > 0);
        }
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn nothing_is_handed_to_a_site_that_would_give_it_back() {
        let directory = tempfile::tempdir().unwrap();
        let (federation, host) = krake_fixtures::alone_with_host(directory.path()).await;
        let catalog = &federation.catalog;
        // Only the first member votes.
        let members = [federation.catalog.members().remove(0), member(2, "bergen")];
        let refused = async |states: [&str; 2]| {
            let mut operations = Vec::new();
            for (member, state) in members.iter().zip(states) {
                let (mut site, _) = objects(member);
                site["spec"]["cordoned"] = (state == "cordoned").into();
                if state == "leaving" {
                    site["metadata"]["deletionTimestamp"] = "2026-12-17T00:00:00Z".into();
                }
                let site_key = records::object_key("sites", "", &member.site.name);
                let member_key = records::member_key(&member.node);
                operations.push(member_key.put(member, Expect::Any));
                operations.push(put(site_key, records::write(&site), Expect::Any));
            }
            let command = Command::new(operations);
            let written = host.propose(GroupId::META, command, PATIENCE).await;
            written.unwrap();
            catalog.catch_up(&[GroupId::META]).await.unwrap();
            let moved = transfer(&federation, &host, "meta", "bergen").await;
            moved.unwrap_err()
        };
        let is_asked = "krake::not-a-voter";
        assert_eq!(refused(["", ""]).await.code, is_asked);
        for (state, is_undone) in [("cordoned", true), ("leaving", false)] {
            let problem = refused(["", state]).await;
            assert_eq!(problem.code, "krake::cordoned");
            assert_eq!(problem.detail.contains("uncordon"), is_undone, "{state}");
            // No other voter would take the group.
            for other in ["cordoned", "leaving"] {
                assert_eq!(refused([other, state]).await.code, is_asked);
            }
        }
    }

    #[test]
    fn groups_are_named_as_they_are_shown() {
        for group in [GroupId::META, GroupId::of_shard(0), GroupId::of_shard(15)] {
            assert_eq!(parse_group(&group.to_string(), 16).unwrap(), group);
        }
        assert_eq!(parse_group("3", 16).unwrap(), GroupId::of_shard(3));
        for wrong in ["", "16", "shard-16", "shard-", "shard--1", "Meta"] {
            let problem = parse_group(wrong, 16).unwrap_err();
            assert_eq!(problem.code, "krake::unknown-group", "{wrong}");
            assert!(problem.detail.contains("shard-15"));
        }
    }
}
