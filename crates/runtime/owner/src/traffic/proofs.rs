//! The leader of the meta group looks for the proofs of host names, and records them.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use krake_model::GroupId;
use krake_node_catalog::catalog::as_read;
use krake_node_catalog::records;
use krake_node_federation::federation::Federation;
use krake_traffic::Directory;
use krake_traffic::proofs::Found;
use tokio::time::{Instant, sleep, timeout};
use tracing::debug;

use super::claims::as_leader;

/// The shortest pause between two rounds, and the longest.
const PAUSE: Duration = Duration::from_millis(200);
const INTERVAL: Duration = Duration::from_secs(2);
/// The pause between two lookups of a host is a tenth of the time that it has waited, up to this.
const LOOKUP_PAUSE_MAX: Duration = Duration::from_secs(300);
/// The most lookups that run at once.
const LOOKUPS_MAX: usize = 16;
/// How long a proof outlasts the last application that uses it.
const UNUSED_TIME: Duration = Duration::from_secs(24 * 3600);
/// The most proofs that one command changes.
const CHANGES_MAX: usize = 100;

/// What the leader remembers of a host that is exposed or proven.
struct Host {
    /// The namespaces that expose it, and since when.
    wanting: BTreeSet<String>,
    since: Instant,
    /// When it is looked up next. `None` during a lookup.
    due: Option<Instant>,
}

/// Brings the remembered hosts in line with the directory.
fn follow(directory: &Directory, hosts: &mut BTreeMap<String, Host>) {
    let mut all = directory.provable();
    for host in directory.tenants.proofs.keys() {
        all.entry(host.clone()).or_default();
    }
    hosts.retain(|host, known| all.get(host) == Some(&known.wanting));
    for (host, wanting) in all {
        let since = Instant::now();
        hosts.entry(host).or_insert(Host {
            wanting,
            since,
            due: Some(since),
        });
    }
}

/// Stores the proofs that follow from the grants, and from what DNS has just answered.
async fn record(
    federation: &Federation,
    directory: &Directory,
    hosts: &BTreeMap<String, Host>,
    answers: &BTreeMap<String, Found>,
) {
    let (catalog, nothing) = (&federation.catalog, Found::default());
    let changes = hosts.iter().filter_map(|(host, known)| {
        let found = answers.get(host).unwrap_or(&nothing);
        let is_idle = known.wanting.is_empty() && known.since.elapsed() > UNUSED_TIME;
        let next = directory.proof_of(host, &known.wanting, found);
        let next = next.filter(|_| !is_idle || directory.is_ruled_by_holder(host));
        let before = directory.tenants.proofs.get(host);
        if next.as_ref() == before {
            return None;
        }
        let key = records::proof_key(host);
        let (stored, entry) = catalog.read(&key).unzip();
        let expect = as_read(entry.as_ref());
        (stored.as_ref() == before).then(|| match &next {
            Some(proof) => key.put(proof, expect),
            None => key.delete(expect),
        })
    });
    let operations = Vec::from_iter(changes.take(CHANGES_MAX));
    if !operations.is_empty()
        && let Err(error) = catalog.propose(GroupId::META, operations).await
    {
        debug!(%error, "the proofs of host names could not be written");
    }
}

/// Runs until the program ends.
pub(super) async fn keep(federation: Federation) {
    let mut directories = federation.traffic.directory.subscribe();
    let (mut hosts, mut lookups) = (BTreeMap::<String, Host>::new(), FuturesUnordered::new());
    loop {
        sleep(PAUSE).await;
        if lookups.is_empty() {
            let _ = timeout(INTERVAL, directories.changed()).await;
        }
        let mut answers = BTreeMap::new();
        while let Ok(Some(answer)) = timeout(Duration::ZERO, lookups.next()).await {
            answers.extend(answer);
        }
        let Some(directory) = as_leader(&federation) else {
            hosts.clear();
            continue;
        };
        follow(&directory, &mut hosts);
        record(&federation, &directory, &hosts, &answers).await;
        let (now, mut due) = (Instant::now(), Vec::new());
        for (host, known) in &mut hosts {
            let holder = directory.tenants.proofs.get(host).map(|it| &it.namespace);
            if answers.contains_key(host) {
                known.due =
                    Some(now + (known.since.elapsed() / 10).clamp(INTERVAL, LOOKUP_PAUSE_MAX));
            } else if known.wanting.iter().any(|it| Some(it) != holder) {
                due.extend(
                    known
                        .due
                        .filter(|at| *at <= now)
                        .map(|at| (at, host.clone())),
                );
            }
        }
        due.sort();
        for (_, host) in due.into_iter().take(LOOKUPS_MAX - lookups.len()) {
            hosts
                .entry(host.clone())
                .and_modify(|known| known.due = None);
            let traffic = std::sync::Arc::clone(&federation.traffic);
            lookups.push(tokio::spawn(async move {
                let found = traffic.lookup.find(&host).await;
                (host, found)
            }));
        }
    }
}
