//! Raises the [level] of the federation, and that of this node's data directory.

use std::sync::Arc;
use std::time::Duration;

use krake_consensus::{Expect, Operation};
use krake_model::{GroupId, Member};
use krake_node_catalog::catalog::{Catalog, PATIENCE};
use krake_node_catalog::kinds::views;
use krake_node_catalog::level::{self, Feature, NEWEST, of};
use krake_node_catalog::{formats, records};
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
    let (catalog, meta) = (&federation.catalog, GroupId::META);
    let unavailable = |error: &dyn std::error::Error| Unfinished::Unavailable(error.to_string());
    catalog
        .catch_up(&[meta])
        .await
        .map_err(|error| unavailable(&error))?;
    // Read before the members: a node that joins meanwhile changes this record.
    let joined = catalog.get(meta, records::NEXT_REPLICA);
    let before = of(catalog);
    if before < NEWEST {
        check_members(federation, before).await?;
        let expect = joined.map_or(Expect::Absent, |entry| Expect::Revision(entry.modified));
        let check = Operation::Check {
            key: records::NEXT_REPLICA.to_owned(),
            expect,
        };
        let command = vec![check, level::key().put(&NEWEST, Expect::Any)];
        catalog
            .propose(meta, command)
            .await
            .map_err(|error| unavailable(&error))?;
        info!(level = NEWEST, "the level of the federation was raised");
    }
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

/// The question that only a program that knows `level` answers. Version 0.5.0 knows level 2, but
/// not [`Request::NewestLevel`], so it gets a question about kept volumes.
fn question_about(level: u32) -> Request {
    match level <= Feature::KeptVolumes.level() {
        true => Request::FindClaims(krake_model::AppKey::new("", ""), Vec::new()),
        false => Request::NewestLevel,
    }
}

/// Whether the answer to [`question_about`] shows that the member's program knows `level`.
fn shows_level(reply: &Reply, level: u32) -> bool {
    match reply {
        Reply::Backends(_) => level <= Feature::KeptVolumes.level(),
        Reply::NewestLevel(newest) => level <= *newest,
        _ => false,
    }
}

/// Asks every member now. Its Node object may be from before a restart with an older program.
async fn check_members(federation: &Federation, before: u32) -> Result<(), Unfinished> {
    let mut old = federation.not_reading(formats::VOLUMES);
    let members = federation.catalog.members();
    let others = members
        .iter()
        .filter(|member| member.node != federation.own && !old.contains(&member.site.name));
    let asked = others.map(async |member: &Member| {
        let question = question_about(NEWEST);
        (
            member.site.name.clone(),
            ask(&federation.network, member.node, &question).await,
        )
    });
    let mut silent = Vec::new();
    for (site, reply) in futures::future::join_all(asked).await {
        match reply {
            Ok(reply) if shows_level(&reply, NEWEST) => {}
            Ok(_) => old.push(site),
            Err(_) => silent.push(site),
        }
    }
    let problems = [
        (
            old,
            "run an older krake-node, or have not started yet",
            "Upgrade them",
        ),
        (
            silent,
            "are silent",
            "Start them, or remove lost ones with `krakectl delete site NAME --force`",
        ),
    ];
    let problems = problems.into_iter().filter(|(sites, ..)| !sites.is_empty());
    let problems: Vec<String> = problems
        .map(|(sites, what, help)| format!("these sites {what}: {}. {help}", sites.join(", ")))
        .collect();
    match problems.is_empty() {
        true => Ok(()),
        false => Err(Unfinished::Refused(format!(
            "the level stays at {before}, because {}",
            problems.join("; and ")
        ))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_level_needs_members_that_know_it() {
        assert!(matches!(question_about(2), Request::FindClaims(..)));
        assert!(matches!(question_about(3), Request::NewestLevel));
        let known = |reply: Reply| [2, 3, 4].map(|level| shows_level(&reply, level));
        assert_eq!(
            known(Reply::Backends(Default::default())),
            [true, false, false]
        );
        assert_eq!(known(Reply::NewestLevel(3)), [true, true, false]);
        assert!(
            !shows_level(&Reply::NewestLevel(5), NEWEST),
            "0.8.0 is too old"
        );
    }
}
