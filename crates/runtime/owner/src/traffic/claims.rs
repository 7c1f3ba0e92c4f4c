//! The leader of the meta group gives out public ports, and releases host names and ports that no
//! application uses. The API claims host names, before it stores an application.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use krake_consensus::{Expect, Operation};
use krake_model::GroupId;
use krake_node_catalog::catalog::{Catalog, PATIENCE, put};
use krake_node_catalog::records::{self, CLAIMS};
use krake_node_federation::federation::Federation;
use krake_traffic::Directory;
use tracing::debug;

/// How often the claims are looked at while nothing changes.
const INTERVAL: Duration = Duration::from_secs(2);
/// The shortest pause between two looks.
const PAUSE: Duration = Duration::from_millis(200);
/// How long a claim waits for the application for which it was made.
const GRACE: Duration = Duration::from_secs(60);
/// The most claims that one command changes.
const CHANGES_MAX: usize = 100;

/// For each claim, since when it has waited. `None` if an application has used it.
type Waiting = BTreeMap<String, Option<Instant>>;

fn changes(catalog: &Catalog, directory: &Directory, waiting: &mut Waiting) -> Vec<Operation> {
    let differences = directory.differences(rand::random());
    waiting.retain(|key, _| directory.claims.contains_key(key));
    let mut operations = Vec::new();
    for key in directory.claims.keys() {
        let since = waiting
            .entry(key.clone())
            .or_insert_with(|| Some(Instant::now()));
        if !differences.unused.contains(key) {
            *since = None;
        } else if since.is_none_or(|since| since.elapsed() > GRACE) {
            // The same key may be claimed again before the directory shows that it was gone.
            *since = Some(Instant::now());
            let key = format!("{CLAIMS}{key}");
            let expect = catalog
                .get(GroupId::META, &key)
                .map(|entry| Expect::Revision(entry.modified));
            operations.extend(expect.map(|expect| Operation::Delete { key, expect }));
        }
    }
    let missing = differences.missing.iter();
    operations.extend(missing.map(|(key, holder)| {
        put(
            format!("{CLAIMS}{key}"),
            records::write(holder),
            Expect::Absent,
        )
    }));
    operations.truncate(CHANGES_MAX);
    operations
}

/// The directory, if this node decides about names. A replica that is behind may lack the
/// application that uses one (I11).
pub(super) fn as_leader(federation: &Federation) -> Option<Directory> {
    let catalog = &federation.catalog;
    let decides = catalog.leads(GroupId::META) && catalog.age().is_some_and(|age| age < PATIENCE);
    federation.traffic.directory().filter(|_| decides)
}

/// Runs until the program ends.
pub(super) async fn keep(federation: Federation) {
    let (catalog, mut waiting) = (&federation.catalog, Waiting::new());
    let mut directories = federation.traffic.directory.subscribe();
    loop {
        tokio::time::sleep(PAUSE).await;
        let _ = tokio::time::timeout(INTERVAL, directories.changed()).await;
        let Some(directory) = as_leader(&federation) else {
            waiting.clear();
            continue;
        };
        let operations = changes(catalog, &directory, &mut waiting);
        if !operations.is_empty()
            && let Err(error) = catalog.propose(GroupId::META, operations).await
        {
            debug!(%error, "the claims to host names and ports could not be written");
        }
    }
}
