//! Keeps a mirror up to date while a client watches it.

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::join_all;
use krake_consensus::{Batch, Change};
use krake_driver::DependentKind;
use krake_node_catalog::records;
use krake_node_objects::store::derived;
use serde_json::{Value, json};

use super::Selection;
use super::mirror::Mirror;

/// The shortest time between two looks at the sites.
const SITES_INTERVAL: Duration = Duration::from_secs(1);
/// The shortest time between two looks at the catalog.
const CATALOG_INTERVAL: Duration = Duration::from_millis(50);
/// The longest time for which a watch believes the sites that no pod or claim has changed.
const BELIEVED_TIME: Duration = Duration::from_secs(30);
/// The same for Jobs. Sites only notice the changes of their pods.
const JOBS_BELIEVED_TIME: Duration = Duration::from_secs(5);
/// The pause after a look is at least this many times as long as the look took.
const DUTY: u32 = 5;

impl Mirror {
    /// Follows the changes of some objects, until it is dropped.
    pub async fn follow(self: Arc<Self>, selection: Selection) {
        // A silent site must not delay the changes of the catalog.
        tokio::join!(
            self.follow_sites(&selection),
            self.follow_catalog(&selection)
        );
    }

    /// A value that stays the same while the dependents do. It costs the clusters nothing. `None`
    /// if a site cannot tell.
    async fn version(&self, selection: &Selection) -> Option<Value> {
        let sites = self.sites.selected(self.of, selection);
        let asked = sites
            .keys()
            .map(|node| self.sites.read(*node, None, "/versions"));
        let answers = join_all(asked).await.into_iter();
        let versions: Vec<Vec<u64>> = answers.collect::<Result<_, _>>().ok()?;
        Some(json!([Vec::from_iter(sites.values()), versions]))
    }

    async fn follow_sites(&self, selection: &Selection) {
        let believed = match self.of {
            DependentKind::Job => JOBS_BELIEVED_TIME,
            DependentKind::Pod | DependentKind::Claim => BELIEVED_TIME,
        };
        let (mut pause, mut seen) = (SITES_INTERVAL, None);
        let mut last: Option<(Value, Instant)> = None;
        loop {
            let slept = Instant::now();
            tokio::time::sleep(pause).await;
            let version = self.version(selection).await;
            if last
                .as_ref()
                .is_some_and(|(last, at)| version.as_ref() == Some(last) && at.elapsed() < believed)
            {
                continue;
            }
            // Watches share their requests to the sites. A shared answer may be older than this
            // version.
            let begun = Instant::now();
            let is_repeated = version.is_some() && version == seen;
            let since = if is_repeated { begun } else { slept };
            let is_whole = self.refresh_since(selection, since).await.is_empty();
            last = version
                .clone()
                .zip((is_repeated && is_whole).then_some(begun));
            seen = version;
            pause = SITES_INTERVAL.max(begun.elapsed() * DUTY);
        }
    }

    async fn follow_catalog(&self, selection: &Selection) {
        let namespace = selection.namespace.as_deref();
        let kinds = self.owners.iter().chain([&self.kind]);
        let prefix = |plural| records::object_key(plural, namespace.unwrap_or_default(), "");
        let prefixes = Vec::from_iter(kinds.map(|kind| prefix(&kind.plural)));
        let applications = prefix("applications");
        let is_shown = |change: &Change| prefixes.iter().any(|it| change.key.starts_with(it));
        let matters = |batch: &Batch| {
            batch.reset
                || batch.changes.iter().any(|change| {
                    is_shown(change)
                        || (change.key.starts_with(&applications)
                            && derived::changes(change).iter().any(is_shown))
                })
        };
        let catalog = &self.sites.federation.catalog;
        let mut rounds = catalog.watch(&[records::OBJECTS, "applications/"]);
        loop {
            rounds.skip();
            let begun = Instant::now();
            self.show(selection).await;
            tokio::time::sleep(CATALOG_INTERVAL.max(begun.elapsed() * DUTY)).await;
            while !rounds.next().await.iter().any(matters) {}
        }
    }
}
