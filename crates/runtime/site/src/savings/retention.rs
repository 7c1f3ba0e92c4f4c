//! Keeps the history within its age and size. The leader of each shard does this.

use std::time::Duration;

use krake_consensus::{Entry, Expect, Operation};
use krake_model::GroupId;
use krake_node_catalog::catalog::{parse, put};
use krake_node_catalog::clock;
use krake_node_catalog::records::{self, SAVINGS_RUNS};
use krake_node_federation::federation::Federation;
use krake_savings::{HOURS_KEPT, Hour, Run, site_of};
use tracing::debug;

/// The bytes of history in all shards together.
const BYTES_MAX: usize = 64 * 1024 * 1024;
/// The bytes of history in one shard, if there are few shards.
const SHARD_BYTES_MAX: usize = 16 * 1024 * 1024;
/// Operations of one command.
const AT_ONCE: usize = 250;
/// The least time between two rounds, for testnets with short hours.
const PAUSE_MIN: Duration = Duration::from_secs(60);

/// A stored record.
#[derive(Debug)]
struct Stored {
    /// When its time ended. `None` for a run that lasts.
    end: Option<i64>,
    key: String,
    bytes: usize,
}

/// The keys of the records that ended before `oldest`, and of the oldest ones beyond `bytes_max`.
fn expired(mut all: Vec<Stored>, oldest: i64, bytes_max: usize) -> Vec<String> {
    all.sort_by_key(|one| std::cmp::Reverse(one.end.unwrap_or(i64::MAX)));
    let mut bytes = 0;
    all.retain(|one| {
        bytes += one.bytes;
        one.end.is_some_and(|end| end < oldest || bytes > bytes_max)
    });
    all.into_iter().map(|one| one.key).collect()
}

/// Whether a run has ended although its site has not said so: the site is lost, or has left.
fn is_abandoned(federation: &Federation, run: &Run) -> bool {
    let Ok(assigned) = federation.catalog.assignments(&run.app) else {
        return false;
    };
    let is_assigned = assigned.iter().any(|(_, assigned, _)| {
        let mut targets = assigned.copies.iter().map(|copy| &copy.target);
        assigned.uid == run.uid && targets.any(|target| target.to_string() == run.place)
    });
    !is_assigned && {
        let mut members = federation.catalog.members().into_iter();
        let site = members.find(|member| member.site.name == site_of(&run.place));
        site.is_none_or(|member| federation.is_unheard(&member.node))
    }
}

fn operations(federation: &Federation, group: GroupId, hour: Hour) -> Vec<Operation> {
    let catalog = &federation.catalog;
    // A clock that is far ahead of the others must not expire the history.
    let ahead = clock::correction(&federation.network).as_millis() as i64;
    let now = clock::now().as_millis() - ahead;
    let stored = |end, key: String, entry: &Entry| Stored {
        end,
        bytes: key.len() + entry.value.len(),
        key,
    };
    let (mut all, mut operations) = (Vec::new(), Vec::new());
    for (key, day, entry) in catalog.read_all(&records::savings_days().within(group)) {
        all.push(stored(
            Some(day.start + 24 * day.hour.millis()),
            key,
            &entry,
        ));
    }
    for (key, entry) in catalog.list(group, SAVINGS_RUNS) {
        let Some(mut run) = parse::<Run>(&key, &entry) else {
            continue;
        };
        if run.to.is_none() && is_abandoned(federation, &run) {
            run.to = Some(now.max(run.from));
            let unchanged = Expect::Revision(entry.modified);
            operations.push(put(key, records::write(&run), unchanged));
        } else {
            all.push(stored(run.to, key, &entry));
        }
    }
    let bytes_max = (BYTES_MAX / usize::from(catalog.shards)).min(SHARD_BYTES_MAX);
    let keys = expired(all, now - HOURS_KEPT * hour.millis(), bytes_max).into_iter();
    let deletions = keys.map(|key| Operation::Delete {
        key,
        expect: Expect::Any,
    });
    deletions.chain(operations).collect()
}

/// Looks at the shards that this node leads once an hour, until the program ends.
pub async fn keep(federation: Federation, hour: Hour) {
    let catalog = &federation.catalog;
    loop {
        let pause = Duration::from_millis(hour.millis().unsigned_abs());
        tokio::time::sleep(pause.max(PAUSE_MIN)).await;
        for group in federation.catalog.shard_groups() {
            if !catalog.leads(group) {
                continue;
            }
            for some in operations(&federation, group, hour).chunks(AT_ONCE) {
                let command = some.to_vec();
                if let Err(error) = catalog.propose(group, command).await {
                    debug!(%group, %error, "old accounts could not be removed");
                    break;
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_records_expire_and_a_run_that_lasts_never_does() {
        let expired = |oldest, bytes_max| {
            let all = [("old", Some(1)), ("lasts", None), ("new", Some(9))];
            let all = all.map(|(key, end)| Stored {
                end,
                key: key.to_owned(),
                bytes: 10,
            });
            expired(all.into(), oldest, bytes_max)
        };
        assert!(expired(0, 30).is_empty());
        assert_eq!(expired(5, 30), ["old"]);
        assert_eq!(expired(0, 29), ["old"]);
        assert_eq!(expired(0, 0), ["new", "old"]);
    }
}
