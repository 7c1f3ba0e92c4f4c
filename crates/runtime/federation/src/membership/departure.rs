//! How a site leaves the federation, as the leader of the meta group sees to it.
//!
//! A site is leaving once its object is deleted:
//!
//! 1. Its applications move to other sites, and its node hands over the groups that it leads.
//! 2. When no application is left, its votes go to other members. Below the level of transfers, it
//!    does not wait for applications that stay with their data.
//! 3. When it has no vote, one command removes it from the members and records its departure.
//!
//! Until then it stays a member, because the others must be able to speak with it.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use itertools::Itertools as _;
use krake_consensus::{Entry, Expect, Operation, ProposeError};
use krake_model::application::CopyRole;
use krake_model::decision::Target;
use krake_model::keys::{FORCED, MEMBER_FINALIZER};
use krake_model::{AppKey, GroupId, Member, NodeId, Revision, Viewed as _};
use krake_node_catalog::catalog::{Catalog, PATIENCE, put};
use krake_node_catalog::clock::now;
use krake_node_catalog::records::{self, Departure, Leaving};
use krake_owner::world::{Liveness, World as _};
use serde_json::Value;
use tracing::{debug, info, warn};

use crate::federation::Federation;
use crate::rpc::client::ask;
use crate::rpc::{Reply, Request};

/// How often the leaving sites are checked.
const INTERVAL: Duration = Duration::from_secs(1);
/// The pause after a check is at least this many times as long as the check took.
const DUTY: u32 = 10;
/// Applications that a message names.
const NAMED_MAX: usize = 3;
/// How long a site has to be leaving before it may go, unless it is forced: an owner that has not
/// seen the deletion may still assign an application to it.
const SETTLE: Duration = PATIENCE;

/// Applications with a copy at a member, or whose copy there is not confirmed as removed.
#[derive(Debug, Default, PartialEq, Eq)]
struct Copies {
    /// The copy runs there, or will.
    staying: BTreeSet<AppKey>,
    /// The copy is being removed.
    going: BTreeSet<AppKey>,
    /// Whether one of them is in a cluster that does not answer.
    silent: bool,
}

/// What a leaving member still has.
#[derive(Debug, Default, PartialEq, Eq)]
struct Rest {
    copies: Copies,
    /// The number of groups in which it votes.
    votes: usize,
    /// It began to leave less than [`SETTLE`] ago.
    young: bool,
    /// The catalog says that its votes go to others.
    gives_votes: bool,
    /// Sites that have not applied that yet, and could give it a vote again.
    unaware: Vec<String>,
    /// Its node has been silent for so long that it is shown as lost.
    unheard: bool,
    /// It leaves without waiting for its applications.
    forced: bool,
    /// Finalizers of other programs.
    held_by: Vec<String>,
}

/// The next step for a leaving member.
#[derive(Debug, PartialEq, Eq)]
enum Next {
    /// It keeps its votes, and waits for this.
    Wait(String),
    /// Its votes go to other members; this is still missing.
    GiveVotes(String),
    /// It can be removed.
    LetGo,
}

/// The copies that a site waits for, with advice. `None`: there are none.
fn kept_by_copies(site: &str, rest: &Rest) -> Option<String> {
    let Copies {
        staying,
        going,
        silent,
    } = &rest.copies;
    let told = |what: &str, apps: &BTreeSet<AppKey>| {
        let named = apps.iter().take(NAMED_MAX).join(", ");
        let more = if apps.len() > NAMED_MAX { ", …" } else { "" };
        let noun = if apps.len() == 1 { "copy" } else { "copies" };
        let text = format!("{what}: {} {noun} ({named}{more})", apps.len());
        (!apps.is_empty()).then_some(text)
    };
    let hint = if rest.unheard {
        Some(format!(
            "the site does not answer, so they may still run: krakectl delete site {site} --force removes it nevertheless"
        ))
    } else if *silent {
        Some("its cluster does not answer: start that again, or run krake-node leave --force there, which leaves behind what is in it, with the data of volumes".to_owned())
    } else {
        let hint = "krakectl why APP tells where they could go";
        (!staying.is_empty()).then(|| hint.to_owned())
    };
    let apps = [told("still there", staying), told("being removed", going)];
    let is_kept = apps.iter().any(Option::is_some);
    is_kept.then(|| apps.into_iter().chain([hint]).flatten().join("; "))
}

fn next(site: &str, rest: &Rest) -> Next {
    if !rest.held_by.is_empty() {
        return Next::Wait(format!("it is held by {}", rest.held_by.join(", ")));
    }
    if let Some(waits) = kept_by_copies(site, rest).filter(|_| !rest.forced) {
        return Next::Wait(waits);
    }
    if rest.young && !rest.forced {
        return Next::Wait("waiting for what may be on its way to it".to_owned());
    }
    match rest.votes {
        0 if rest.gives_votes && rest.unaware.is_empty() => Next::LetGo,
        0 if rest.gives_votes => {
            Next::GiveVotes(format!("not known yet at {}", rest.unaware.join(", ")))
        }
        0 => Next::GiveVotes("it is about to go".to_owned()),
        1 => Next::GiveVotes("still there: its vote in 1 group".to_owned()),
        votes => Next::GiveVotes(format!("still there: its votes in {votes} groups")),
    }
}

/// Takes leaving members through the steps above while this node leads the meta group. Runs until
/// the program ends.
pub async fn let_go(federation: Federation) {
    let mut pause = INTERVAL;
    let mut since = BTreeMap::new();
    loop {
        tokio::time::sleep(pause).await;
        pause = INTERVAL;
        let mut leaving = federation.leaving();
        if !federation.catalog.leads(GroupId::META) {
            leaving.clear();
        }
        let begun = Instant::now();
        since.retain(|node, _| leaving.contains(node));
        for node in &leaving {
            since.entry(*node).or_insert(begun);
        }
        if leaving.is_empty() {
            continue;
        }
        if let Err(error) = look(&federation, &since).await {
            debug!(%error, "no site can be removed for now");
        }
        pause = INTERVAL.max(begun.elapsed() * DUTY);
    }
}

/// A leaving member, with its stored Site object.
struct Leaver {
    member: Member,
    site: Value,
    entry: Entry,
}

impl Leaver {
    fn read(catalog: &Catalog, member: Member) -> Option<Self> {
        let key = records::object("sites", "", &member.site.name);
        let (site, entry) = catalog.read(&key)?;
        Some(Self {
            member,
            site,
            entry,
        })
    }

    fn forced(&self) -> bool {
        self.site.view().is_marked(FORCED)
    }
}

async fn look(federation: &Federation, since: &BTreeMap<NodeId, Instant>) -> anyhow::Result<()> {
    let catalog = &federation.catalog;
    let groups = Catalog::all_groups(catalog.shards);
    let mut unaware = BTreeMap::new();
    for node in catalog.giving_votes() {
        unaware.insert(node, unaware_of(federation, &node).await);
    }
    // This barrier comes after the question who knows of it: a leader that knew has given the
    // member no vote since.
    let fresh = catalog.catch_up(&groups).await;
    let leaving = federation.leaving();
    let members = catalog.members();
    let count = members.len();
    let leavers = members.into_iter().filter(|m| leaving.contains(&m.node));
    let leavers = leavers.filter_map(|member| Leaver::read(catalog, member));
    let leavers: Vec<Leaver> = leavers.collect();
    if leavers.len() == count {
        // All members are leaving. One has to stay, or the federation is lost.
        return match leavers
            .iter()
            .min_by_key(|leaver| first_to_stay(federation, leaver))
        {
            Some(leaver) => call_off(catalog, leaver).await,
            None => Ok(()),
        };
    }
    let noted = catalog.leave_records();
    for leaver in &leavers {
        let known = noted.get(&leaver.member.node);
        let gives_votes = known.is_some_and(|known| known.gives_votes);
        let next = match &fresh {
            Err(error) => {
                let waits = format!("it is not known what is still there: {error}");
                if gives_votes {
                    Next::GiveVotes(waits)
                } else {
                    Next::Wait(waits)
                }
            }
            Ok(()) => {
                let young = since
                    .get(&leaver.member.node)
                    .is_none_or(|at| at.elapsed() < SETTLE);
                let asked = unaware.remove(&leaver.member.node);
                let rest = Rest {
                    gives_votes: gives_votes && asked.is_some(),
                    unaware: asked.unwrap_or_default(),
                    young: young && !gives_votes,
                    ..rest(federation, leaver).await?
                };
                next(&leaver.member.site.name, &rest)
            }
        };
        match next {
            Next::Wait(waits) => tell(catalog, leaver, waits, false).await?,
            Next::GiveVotes(waits) => tell(catalog, leaver, waits, true).await?,
            Next::LetGo => remove(catalog, leaver).await?,
        }
    }
    Ok(())
}

/// The order in which leaving members are chosen to stay: first those that are heard, then those
/// that began to leave last.
fn first_to_stay(federation: &Federation, leaver: &Leaver) -> impl Ord + use<> {
    let wanted_at = leaver.site["metadata"]["deletionTimestamp"].as_str();
    (
        federation.is_unheard(&leaver.member.node),
        Reverse(wanted_at.unwrap_or_default().to_owned()),
        leaver.member.site.name.clone(),
    )
}

/// The operations that undo a deletion: they restore the Site object and remove the record about
/// its leaving.
fn called_off(leaver: &Leaver) -> Vec<Operation> {
    let mut site = leaver.site.clone();
    if let Some(metadata) = site.get_mut("metadata").and_then(Value::as_object_mut) {
        metadata.remove("deletionTimestamp");
        metadata.remove("deletionGracePeriodSeconds");
        if let Some(annotations) = metadata
            .get_mut("annotations")
            .and_then(Value::as_object_mut)
        {
            annotations.remove(FORCED);
        }
    }
    vec![
        put(
            records::object_key("sites", "", &leaver.member.site.name),
            records::write(&site),
            Expect::Revision(leaver.entry.modified),
        ),
        records::leaving_key(&leaver.member.node).delete(Expect::Any),
    ]
}

async fn call_off(catalog: &Catalog, leaver: &Leaver) -> anyhow::Result<()> {
    let command = called_off(leaver);
    catalog.propose(GroupId::META, command).await?;
    warn!(
        site = leaver.member.site.name,
        "every site was to leave: this one stays, for the federation would be lost with it"
    );
    Ok(())
}

/// Cancels the leaving of a site. Returns the revision since which it stays, or `None` when there
/// is no such site.
///
/// # Errors
/// When the meta group has no majority.
pub async fn keep(catalog: &Catalog, name: &str) -> anyhow::Result<Option<Revision>> {
    loop {
        catalog.catch_up(&[GroupId::META]).await?;
        let mut members = catalog.members().into_iter();
        let member = members.find(|member| member.site.name == name);
        let Some(leaver) = member.and_then(|member| Leaver::read(catalog, member)) else {
            return Ok(None);
        };
        if !leaver.site.view().is_deleted() {
            return Ok(Some(leaver.entry.modified));
        }
        let command = crate::audit::command(called_off(&leaver), name);
        match catalog.propose(GroupId::META, command).await {
            // The site was changed or removed meanwhile: read it again.
            Err(ProposeError::Conflict { .. }) => {}
            committed => {
                let revision = committed?.revision;
                info!(site = name, "an operator cancelled the leaving of a site");
                return Ok(Some(revision));
            }
        }
    }
}

/// Sites that may lead groups and do not know yet that `node` gives its votes away.
///
/// Lost sites and sites without votes lead nothing, so they are not asked. After a restore most
/// members have no votes, and may never come back.
async fn unaware_of(federation: &Federation, node: &NodeId) -> Vec<String> {
    let moment = federation.moment();
    let (members, read_only) = (federation.catalog.members(), federation.read_only());
    let groups = federation.catalog.status().borrow().clone();
    let votes = |replica| groups.values().any(|group| group.voters.contains(&replica));
    let asked = members.iter().filter(|member| {
        let is_lost = || moment.liveness(&member.node, federation.lost_after) == Liveness::Lost;
        let leads = votes(member.replica) && !read_only.contains(&member.node);
        member.node != *node && leads && !is_lost()
    });
    let answers = asked.map(async |member| {
        let knows = if member.node == federation.own {
            federation.giving_votes.lock().contains(node)
        } else {
            let question = Request::GivesVotes(*node);
            let answer = ask(&federation.network, member.node, &question).await;
            matches!(answer, Ok(Reply::Noted(known)) if known == [true])
        };
        (!knows).then(|| member.site.name.clone())
    });
    let answers = futures::future::join_all(answers).await;
    answers.into_iter().flatten().collect()
}

/// What a member still has. The caller fills in the fields about time and votes.
async fn rest(federation: &Federation, leaver: &Leaver) -> anyhow::Result<Rest> {
    let (own, node) = (federation.clone(), leaver.member.node);
    let moment = federation.moment();
    let silent = moment.sites().iter().filter(|site| site.is_silent());
    let silent: Vec<Target> = silent.map(|site| site.target.clone()).collect();
    let looking = tokio::task::spawn_blocking(move || copies_at(&own, &node, &silent));
    let copies = looking.await?;
    let replica = leaver.member.replica;
    let status = federation.catalog.status().borrow().clone();
    let groups = Catalog::all_groups(federation.catalog.shards);
    if let Some(missing) = groups.iter().find(|group| !status.contains_key(group)) {
        anyhow::bail!("this node does not know the voters of {missing} yet");
    }
    let votes = status
        .values()
        .filter(|group| group.voters.contains(&replica))
        .count();
    let held_by = leaver.site.view().finalizers().iter();
    let held_by = held_by.filter_map(Value::as_str);
    Ok(Rest {
        copies,
        votes,
        unheard: federation.is_unheard(&node),
        forced: leaver.forced(),
        held_by: held_by
            .filter(|name| *name != MEMBER_FINALIZER)
            .map(ToOwned::to_owned)
            .collect(),
        ..Rest::default()
    })
}

/// The copies at a member. `silent` are backends that do not answer.
fn copies_at(federation: &Federation, node: &NodeId, silent: &[Target]) -> Copies {
    let catalog = &federation.catalog;
    let mut found = Copies::default();
    let mut take = |app: &AppKey, target: &Target, is_going: bool| {
        if target.node == *node {
            let apps = if is_going {
                &mut found.going
            } else {
                &mut found.staying
            };
            apps.insert(app.clone());
            found.silent |= silent.contains(target);
        }
    };
    for group in catalog.shard_groups() {
        for (_, assign, _) in catalog.read_all(&records::assignments().within(group)) {
            for copy in &assign.copies {
                take(&assign.app, &copy.target, copy.role == CopyRole::Deleting);
            }
            // During the last pass, the old site has no copy, but the only complete data.
            for transfer in assign.transfers.iter().filter(|one| one.motive.is_some()) {
                take(&assign.app, &transfer.from, false);
                take(&assign.app, &transfer.to, false);
            }
            // The data is copied back if the new copy does not become ready.
            if let Some((back, _)) = assign.back.as_ref().zip(assign.carry_over.copied.as_ref()) {
                take(&assign.app, back, true);
            }
            // A standby stays until the one that replaces it is complete, and while it may have the
            // only data.
            let standbys = assign.transfers.iter().filter(|one| one.refresh.is_some());
            let is_lost = || {
                assign
                    .copy(CopyRole::Active)
                    .is_none_or(|copy| federation.is_unheard(&copy.target.node))
            };
            let mut alarms = standbys.clone().filter_map(|one| one.alarm.as_ref());
            let is_needed = alarms.any(|alarm| !alarm.is_accepted) || is_lost();
            if standbys.clone().count() > 1 || is_needed {
                standbys.for_each(|one| take(&assign.app, &one.to, true));
            }
            // The old volumes of a move are the standby until another one has a capture.
            if let Some(copied) = assign.carry_over.copied.as_ref().filter(|_| is_needed)
                && copied.left.as_ref().is_some_and(|left| left.is_standby)
            {
                take(&assign.app, &copied.from, true);
            }
            if let Some(target) = &assign.pending {
                take(&assign.app, target, false);
            }
        }
        for (_, tomb, _) in catalog.read_all(&records::tombstones().within(group)) {
            for target in &tomb.targets {
                take(&tomb.app, target, true);
            }
        }
    }
    found
}

/// Records what the member waits for, which the site's status shows, and whether its votes go to
/// others.
async fn tell(
    catalog: &Catalog,
    leaver: &Leaver,
    waits: String,
    gives_votes: bool,
) -> anyhow::Result<()> {
    let key = records::leaving_key(&leaver.member.node);
    let news = Leaving { waits, gives_votes };
    let known = catalog.read(&key);
    if known.is_some_and(|(known, _)| known == news) {
        return Ok(());
    }
    info!(
        site = leaver.member.site.name,
        reason = news.waits,
        "a site is leaving"
    );
    let operations = vec![
        Operation::Check {
            key: records::object_key("sites", "", &leaver.member.site.name),
            expect: Expect::Revision(leaver.entry.modified),
        },
        key.put(&news, Expect::Any),
    ];
    catalog.propose(GroupId::META, operations).await?;
    Ok(())
}

async fn remove(catalog: &Catalog, leaver: &Leaver) -> anyhow::Result<()> {
    let member = &leaver.member;
    let name = &member.site.name;
    let departure = Departure {
        site: name.clone(),
        left_at: now(),
        forced: leaver.forced(),
    };
    let unchanged = Expect::Revision(leaver.entry.modified);
    let operations = vec![
        records::object("sites", "", name).delete(unchanged),
        records::object("nodes", "", name).delete(Expect::Any),
        records::member_key(&member.node).delete(Expect::Any),
        records::leaving_key(&member.node).delete(Expect::Any),
        records::departed_key(&member.node).put(&departure, Expect::Any),
    ];
    catalog.propose(GroupId::META, operations).await?;
    info!(site = name, node = %member.node, forced = departure.forced, "a site left the federation");
    Ok(())
}

#[cfg(test)]
mod tests {
    use krake_model::{AppUid, SiteRecord, Timestamp};
    use krake_node_catalog::records::{Assigned, AssignedCopy};
    use serde_json::json;

    use super::*;
    use crate::membership::objects;
    use crate::testing::{NOON, alone, node};

    fn rest(apps: &[&str], votes: usize) -> Rest {
        let copies = Copies {
            staying: named(apps),
            ..Copies::default()
        };
        Rest {
            copies,
            votes,
            ..Rest::default()
        }
    }

    fn named(apps: &[&str]) -> BTreeSet<AppKey> {
        let app = |name: &&str| AppKey::new("default", *name);
        apps.iter().map(app).collect()
    }

    fn waits(next: Next) -> String {
        match next {
            Next::Wait(text) => text,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn copies_keep_it_first_and_the_reason_says_what_to_do() {
        let text = waits(next("oslo", &rest(&["shop"], 4)));
        assert!(text.contains("1 copy (default/shop)"), "{text}");
        assert!(text.contains("krakectl why"), "{text}");
        let text = waits(next("oslo", &rest(&["a", "b", "c", "d"], 1)));
        assert!(
            text.contains("4 copies (default/a, default/b, default/c, …)"),
            "{text}"
        );
        let unheard = Rest {
            unheard: true,
            ..rest(&["shop"], 0)
        };
        let text = waits(next("oslo", &unheard));
        assert!(text.contains("krakectl delete site oslo --force"), "{text}");
    }

    #[test]
    fn copies_in_a_cluster_that_does_not_answer_are_left_behind_by_force() {
        let mut left = rest(&[], 4);
        left.copies.going = named(&["shop"]);
        let text = waits(next("oslo", &left));
        assert_eq!(text, "being removed: 1 copy (default/shop)");
        left.copies.staying = named(&["db"]);
        left.copies.silent = true;
        let text = waits(next("oslo", &left));
        let both = "still there: 1 copy (default/db); being removed: 1 copy (default/shop); ";
        assert!(text.starts_with(both), "{text}");
        assert!(text.contains("krake-node leave --force"), "{text}");
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_copy_that_is_being_removed_is_told_from_one_that_runs() {
        let directory = tempfile::tempdir().unwrap();
        let federation = alone(directory.path()).await;
        let (catalog, own) = (&federation.catalog, federation.own);
        let target = |node| Target {
            node,
            site: "a".to_owned(),
            backend: "default".to_owned(),
        };
        let copy = |node, role| AssignedCopy {
            target: target(node),
            role,
            since: NOON,
        };
        let other = node(9);
        for (name, copies) in [
            ("db", vec![copy(own, CopyRole::Active)]),
            (
                "shop",
                vec![copy(own, CopyRole::Deleting), copy(other, CopyRole::Active)],
            ),
            ("wiki", vec![copy(other, CopyRole::Active)]),
            ("copied", Vec::new()),
        ] {
            let last_pass = json!({"id": "1", "from": target(own), "to": target(other), "stage": "Final", "motive": "policy"});
            let last_pass = copies
                .is_empty()
                .then(|| serde_json::from_value(last_pass).unwrap());
            let uid = AppUid::new(uuid::Uuid::from_u128(7));
            let assign = Assigned {
                copies,
                transfers: Vec::from_iter(last_pass),
                ..Assigned::empty(uid, AppKey::new("default", name), 1)
            };
            let (key, group) = (
                records::assign_key(&assign.app),
                catalog.group_of(&assign.app),
            );
            let record = key.put(&assign, Expect::Absent);
            let command = vec![record];
            let written = catalog.propose(group, command).await;
            written.unwrap();
            catalog.catch_up(&[group]).await.unwrap();
        }
        for (silent, is_silent) in [(own, true), (other, false)] {
            let expected = Copies {
                staying: named(&["copied", "db"]),
                going: named(&["shop"]),
                silent: is_silent,
            };
            assert_eq!(copies_at(&federation, &own, &[target(silent)]), expected);
        }
    }

    #[test]
    fn then_it_gives_its_votes_away_and_goes() {
        let young = Rest {
            young: true,
            ..rest(&[], 4)
        };
        assert!(waits(next("oslo", &young)).contains("on its way"));
        let Next::GiveVotes(text) = next("oslo", &rest(&[], 4)) else {
            panic!("it votes")
        };
        assert!(text.contains("its votes in 4 groups"), "{text}");
        // No leader may be about to give it a vote.
        assert!(matches!(next("oslo", &rest(&[], 0)), Next::GiveVotes(_)));
        let told = Rest {
            gives_votes: true,
            ..rest(&[], 0)
        };
        assert_eq!(next("oslo", &told), Next::LetGo);
        let told = Rest {
            unaware: vec!["paris".to_owned()],
            ..told
        };
        let Next::GiveVotes(text) = next("oslo", &told) else {
            panic!("paris could give it one")
        };
        assert!(text.contains("paris"), "{text}");
    }

    #[test]
    fn force_does_not_wait_for_copies_but_for_votes_and_for_who_else_holds_it() {
        let forced = |votes| Rest {
            forced: true,
            young: true,
            gives_votes: true,
            ..rest(&["shop"], votes)
        };
        assert_eq!(next("oslo", &forced(0)), Next::LetGo);
        assert!(matches!(next("oslo", &forced(1)), Next::GiveVotes(_)));
        let held = Rest {
            held_by: vec!["example.org/audit".to_owned()],
            ..forced(0)
        };
        assert!(waits(next("oslo", &held)).contains("example.org/audit"));
    }

    #[test]
    fn a_leaving_that_is_called_off_leaves_the_site_as_it_was() {
        let member = Member {
            node: NodeId::from_bytes([1; 32]),
            replica: 1,
            site: SiteRecord {
                name: "oslo".to_owned(),
                ..SiteRecord::default()
            },
            addresses: Vec::new(),
            joined_at: Timestamp::from_millis(0),
        };
        let (before, _) = objects(&member);
        let mut site = before.clone();
        let metadata = &mut site["metadata"];
        metadata["deletionTimestamp"] = "2026-12-17T00:00:00Z".into();
        metadata["deletionGracePeriodSeconds"] = 0.into();
        metadata["annotations"] = json!({FORCED: "true", "example.org/rack": "7"});
        let entry = Entry {
            value: records::write(&site),
            created: Revision::from_number(1),
            modified: Revision::from_number(9),
            incarnation: 0,
            term: 1,
            index: 9,
        };
        let leaver = Leaver {
            member,
            site,
            entry,
        };
        assert!(leaver.forced());
        let [
            Operation::Put { key, value, expect },
            Operation::Delete { key: noted, .. },
        ] = &called_off(&leaver)[..]
        else {
            panic!("the site is written, and what keeps it is forgotten")
        };
        assert_eq!(key, "sites/oslo");
        // It is not written if it was changed meanwhile.
        assert_eq!(*expect, Expect::Revision(Revision::from_number(9)));
        let mut after: Value = records::read(key, value).unwrap();
        let annotations = after["metadata"]
            .as_object_mut()
            .unwrap()
            .remove("annotations");
        assert_eq!(annotations, Some(json!({"example.org/rack": "7"})));
        assert_eq!(after, before);
        assert_eq!(**noted, *records::leaving_key(&leaver.member.node));
    }
}
