//! Raises the [level] of the federation, and that of this node's data directory.

use std::sync::Arc;
use std::time::Duration;

use itertools::Itertools as _;
use krake_consensus::{Expect, Operation};
use krake_model::{GroupId, Member};
use krake_node_catalog::catalog::{Catalog, PATIENCE};
use krake_node_catalog::kinds::views;
use krake_node_catalog::level::{self, FLOOR, FLOOR_VERSION, NEWEST, of};
use krake_node_catalog::records;
use tokio::sync::watch;
use tokio::time::Instant;
use tracing::{info, warn};

use crate::datadir::DataDir;
use crate::federation::Federation;
use crate::rpc::client::ask;
use crate::rpc::{Reply, Request};

/// How often a node looks at the level, and at the confirmations of the others.
const INTERVAL: Duration = Duration::from_millis(500);

/// Raises the level of the data directory to that of the federation, and announces it in `marked`.
/// Runs until the program ends.
pub async fn follow(catalog: Catalog, data: Arc<DataDir>, marked: watch::Sender<u32>) {
    let mut has_warned = false;
    loop {
        let level = of(&catalog);
        if level > *marked.borrow() {
            match data.raise_level(level) {
                Ok(stored) => drop(marked.send_replace(stored)),
                Err(error) if !std::mem::replace(&mut has_warned, true) => {
                    warn!(%error, "the level of the federation could not be stored")
                }
                Err(_) => {}
            }
        }
        tokio::time::sleep(INTERVAL).await;
    }
}

/// Why the level was not raised.
#[derive(Debug)]
pub enum Unfinished {
    /// A member is not ready for it.
    Refused(String),
    /// The catalog or a member did not answer in time.
    Unavailable(String),
}

/// Raises the level to the newest one, and waits until every member has stored that. Returns the
/// level before.
///
/// # Errors
/// When a member is old or silent. Nothing has changed then.
pub async fn finish(federation: &Federation) -> Result<u32, Unfinished> {
    let (catalog, before) = (&federation.catalog, raise(federation, NEWEST).await?);
    let deadline = Instant::now() + PATIENCE;
    loop {
        let nodes = catalog
            .read_all(&records::objects("nodes", "").view::<views::Node>())
            .into_iter();
        let behind = nodes.filter(|(_, node, _)| node.spec.level < NEWEST);
        let behind: Vec<String> = behind
            .map(|(key, ..)| records::object_names(&key).1)
            .collect();
        if behind.is_empty() {
            return Ok(before);
        }
        if Instant::now() >= deadline {
            return Err(Unfinished::Unavailable(format!(
                "the federation has level {NEWEST}, but these nodes have not stored it yet: {}. Check that they run, and repeat this command",
                behind.join(", ")
            )));
        }
        tokio::time::sleep(INTERVAL / 5).await;
    }
}

/// Why a node waits that has just started below the [`FLOOR`].
pub fn first_pause() -> String {
    pause_for("this node has not asked all members yet")
}

fn pause_for(why: &str) -> String {
    format!("nothing is placed, moved or changed until the federation has level {FLOOR}: {why}")
}

/// Raises the federation to the [`FLOOR`] as soon as all members know that level. Meanwhile it
/// keeps the reason in [`Federation::pause`] current. Each waiting node does this, because the
/// leader may be one of the last release.
pub async fn reach_floor(federation: &Federation) {
    loop {
        let raised = raise(federation, FLOOR).await;
        let why = match raised {
            Err(Unfinished::Refused(why) | Unfinished::Unavailable(why))
                if of(&federation.catalog) < FLOOR =>
            {
                pause_for(&why)
            }
            _ => return,
        };
        if federation.pause.lock().replace(why.clone()).as_ref() != Some(&why) {
            warn!("{why}");
        }
        tokio::time::sleep(INTERVAL).await;
    }
}

/// Raises the level to `wanted`, unless it is that high already. Returns the level before.
async fn raise(federation: &Federation, wanted: u32) -> Result<u32, Unfinished> {
    let (catalog, meta) = (&federation.catalog, GroupId::META);
    let is_current = catalog.catch_up(&[meta]).await;
    // Read before the members: a node that joins meanwhile changes the first record.
    let [joined, stored] = [records::NEXT_REPLICA, level::KEY].map(|key| {
        let entry = catalog.get(meta, key);
        entry.map_or(Expect::Absent, |entry| Expect::Revision(entry.modified))
    });
    let before = of(catalog);
    // Without a quorum, the names of the silent members say more than the error.
    if before < wanted {
        check_members(federation, before, wanted).await?;
    }
    is_current.map_err(|error| Unfinished::Unavailable(error.to_string()))?;
    if before < wanted {
        let check = Operation::Check {
            key: records::NEXT_REPLICA.to_owned(),
            expect: joined,
        };
        let mut operations = vec![check, level::key().put(&wanted, stored)];
        operations
            .extend((wanted == NEWEST).then(|| records::closed_since().put(&true, Expect::Any)));
        let written = catalog.propose(meta, operations);
        (written.await).map_err(|error| Unfinished::Unavailable(error.to_string()))?;
        info!(level = wanted, "the level of the federation was raised");
    }
    Ok(before)
}

/// Asks every member now. Its Node object may be from before a restart with an older binary.
async fn check_members(
    federation: &Federation,
    before: u32,
    wanted: u32,
) -> Result<(), Unfinished> {
    let mut others = federation.catalog.members();
    others.retain(|member| member.node != federation.own);
    let asked = others.into_iter().map(async |member: Member| {
        let known = match ask(&federation.network, member.node, &Request::NewestLevel).await {
            Ok(Reply::NewestLevel(newest)) => Some(newest),
            Ok(_) => Some(level::FIRST),
            Err(_) => None,
        };
        (member.site.name, known)
    });
    let known = futures::future::join_all(asked).await;
    obstacles(&known, wanted).map_or(Ok(()), |why| {
        let why = format!("the level stays at {before}, because {why}");
        Err(Unfinished::Refused(why))
    })
}

/// What keeps the level below `wanted`. `known` has the highest level of each site that answers.
fn obstacles(known: &[(String, Option<u32>)], wanted: u32) -> Option<String> {
    let of_sites = |is_meant: &dyn Fn(Option<u32>) -> bool, what: &str, help: &str| {
        let sites = known.iter().filter(|(_, level)| is_meant(*level));
        let sites = sites.map(|(site, _)| site).join(", ");
        (!sites.is_empty()).then(|| format!("these sites {what}: {sites}. {help}"))
    };
    let problems = [
        of_sites(
            &|level| level.is_some_and(|level| level < FLOOR),
            &format!("run a krake-node older than {FLOOR_VERSION}"),
            &format!(
                "Upgrade them. To upgrade without this pause, install {FLOOR_VERSION} at every site and run `krakectl upgrade finish` there first"
            ),
        ),
        of_sites(
            &|level| level.is_some_and(|level| (FLOOR..wanted).contains(&level)),
            "run an older krake-node",
            "Upgrade them",
        ),
        of_sites(
            &|level| level.is_none(),
            "are silent",
            "Start them, or remove lost ones with `krakectl delete site NAME --force`",
        ),
    ];
    Some(problems.iter().flatten().join("; and ")).filter(|all| !all.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_level_waits_for_each_member_that_is_silent_or_does_not_know_it() {
        let said = |level, wanted| obstacles(&[("oslo".to_owned(), level)], wanted);
        assert_eq!(said(Some(FLOOR), FLOOR), None);
        assert_eq!(said(Some(NEWEST), NEWEST), None);
        for (level, wanted, words) in [
            (Some(FLOOR), NEWEST, "an older krake-node: oslo"),
            (Some(FLOOR - 1), FLOOR, "older than 0.8.0: oslo"),
            (Some(FLOOR - 1), FLOOR, "`krakectl upgrade finish` there"),
            (None, FLOOR, "silent: oslo"),
        ] {
            assert!(said(level, wanted).unwrap().contains(words), "{words}");
        }
    }
}
