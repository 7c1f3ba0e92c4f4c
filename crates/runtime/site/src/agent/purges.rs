//! Removes replaced Secrets from the data directory, outside the catalog, which purges itself. Also
//! asks all sites how far they are.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use futures::future::join_all;
use krake_model::revision::Revision;
use krake_model::{AppKey, Member};
use krake_node_catalog::catalog::Catalog;
use krake_node_catalog::records;
use krake_node_federation::rpc::client::ask_within;
use krake_node_federation::rpc::{Purge, Reply, Request};
use krake_node_federation::set_aside::{self, SetAside};
use tokio::task::spawn_blocking;
use tracing::{info, warn};

use super::context::{Context, part};

/// The time between two checks whether there is something to remove.
const INTERVAL: Duration = Duration::from_secs(1);
/// The shortest pause after the ledger was rewritten, in which further removals gather.
const PAUSE_MIN: Duration = Duration::from_secs(5);
/// The pause is this many times as long as the rewrite, because assignments wait during that.
const PAUSE_FACTOR: u32 = 50;
/// The longest pause. A disk that has hung once must not delay the next purge for hours.
const PAUSE_MAX: Duration = Duration::from_secs(60);
/// How long a site may take to answer.
const ANSWER_TIME: Duration = Duration::from_secs(2);

part! {
    /// The purges of this site.
    pub struct Purges {
        uses { context: Context }
        state {
            /// A node has asked for the result, so one is needed even if no shard was ever purged.
            is_asked: AtomicBool,
            /// No earlier catalog is left. Only a stopped node sets one aside.
            has_none_aside: AtomicBool,
        }
    }
}

impl Purges {
    /// Asks all members, at level 6, whether their disks have readable Secrets of an application.
    /// `revision` is that of a write of its shard's [`records::purge_key`]. Returns the answers
    /// with the names of the sites.
    pub async fn ask_all(&self, app: &AppKey, revision: Revision) -> Vec<(String, Purge)> {
        let federation = &self.context.federation;
        let request = &Request::AskPurge(app.clone(), revision);
        let ask = |member: Member| async move {
            if member.node == federation.own {
                return (member.site.name, self.answer(app, revision).await);
            }
            match ask_within(&federation.network, member.node, request, ANSWER_TIME).await {
                Ok(Reply::Purge(purge)) => (member.site.name, purge),
                _ => (member.site.name, Purge::Silent),
            }
        };
        join_all(federation.catalog.members().into_iter().map(ask)).await
    }

    /// The answer of this site.
    pub async fn answer(&self, app: &AppKey, revision: Revision) -> Purge {
        self.is_asked.store(true, Ordering::Relaxed);
        let catalog = &self.context.federation.catalog;
        if catalog.purged(catalog.group_of(app)) < revision {
            return Purge::Pending;
        }
        let in_ledger = self.context.ledger.secrets_of(app);
        if in_ledger != Purge::Purged {
            return in_ledger;
        }
        match self.set_aside().await {
            Ok(found) if found.is_empty() => Purge::Purged,
            Ok(found) if !found.iter().any(|it| self.may_remove(it)) => {
                let paths = found.iter().map(|it| it.path.display().to_string());
                Purge::SetAside(paths.collect())
            }
            _ => Purge::Pending,
        }
    }

    /// Purges until the process ends. A federation that has never asked for that pays nothing.
    pub(super) async fn follow(self: Arc<Self>) {
        let catalog = &self.context.federation.catalog;
        let has_key = |group| catalog.entry(&records::purge_key(group)).is_some();
        let is_wanted = || catalog.shard_groups().into_iter().any(has_key);
        while !self.is_asked.load(Ordering::Relaxed) && !is_wanted() {
            tokio::time::sleep(INTERVAL).await;
        }
        tokio::join!(self.follow_ledger(), self.remove_set_aside());
    }

    async fn follow_ledger(&self) {
        loop {
            let (ledger, mut pause) = (Arc::clone(&self.context.ledger), INTERVAL);
            if ledger.needs_purge() {
                let begun = Instant::now();
                pause = match spawn_blocking(move || ledger.purge()).await {
                    Ok(Err(error)) => {
                        warn!(%error, "replaced Secrets stay in the site's ledger; this is tried again");
                        PAUSE_MAX
                    }
                    _ => (begun.elapsed() * PAUSE_FACTOR).clamp(PAUSE_MIN, PAUSE_MAX),
                };
            }
            tokio::time::sleep(pause).await;
        }
    }

    /// Returns when the earlier catalogs that may go are gone.
    async fn remove_set_aside(&self) {
        let catalog = &self.context.federation.catalog;
        let groups = Catalog::all_groups(catalog.shards);
        loop {
            // An earlier catalog is needless only if every group works without it.
            let pause = match catalog.catch_up(&groups).await {
                Err(_) => INTERVAL,
                Ok(()) => match self.remove_needless().await {
                    Ok(()) => return,
                    Err(error) => {
                        warn!(%error, "an earlier catalog could not be removed; this is tried again");
                        PAUSE_MAX
                    }
                },
            };
            tokio::time::sleep(pause).await;
        }
    }

    async fn remove_needless(&self) -> anyhow::Result<()> {
        for earlier in self.set_aside().await? {
            if self.may_remove(&earlier) {
                let files = earlier.path.display().to_string();
                spawn_blocking(move || earlier.remove()).await??;
                info!(
                    files,
                    "an earlier catalog was removed, because it may have readable Secrets"
                );
            }
        }
        Ok(())
    }

    /// After a restore, an earlier catalog may be the last copy of writes that the backup lacked.
    fn may_remove(&self, earlier: &SetAside) -> bool {
        let catalog = &self.context.federation.catalog;
        let is_restored = |group| catalog.get(group, records::RESTORED).is_some();
        earlier.is_own && !catalog.shard_groups().into_iter().any(is_restored)
    }

    async fn set_aside(&self) -> anyhow::Result<Vec<SetAside>> {
        if self.has_none_aside.load(Ordering::Relaxed) {
            return Ok(Vec::new());
        }
        let federation = self.context.federation.genesis.federation_id()?;
        let data = self.context.ledger.directory().to_owned();
        let found = spawn_blocking(move || set_aside::find(&data, federation)).await??;
        self.has_none_aside
            .store(found.is_empty(), Ordering::Relaxed);
        Ok(found)
    }
}
