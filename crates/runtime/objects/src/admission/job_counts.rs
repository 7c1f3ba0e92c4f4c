//! Counts the Jobs of a namespace for their limits.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use krake_node_catalog::catalog::Catalog;
use krake_plain::batch::{JOBS_BYTES_MAX, JOBS_MAX};
use krake_workload::jobs::JobKind;
use parking_lot::Mutex;

use crate::plain::jobs;
use crate::stored;

/// For how long a count of Jobs is continued with this node's own writes.
const COUNT_TIME: Duration = Duration::from_secs(1);

/// A number of Jobs, and their bytes.
type Counts = (usize, usize);

/// The recent counts of Jobs, by namespace. Counting thousands of Jobs for each
/// new one would take longer than its write.
#[derive(Debug, Default)]
pub struct JobCounts(Mutex<BTreeMap<String, (Instant, Counts)>>);

impl JobCounts {
    /// The counts with the Job at `key`, which gets `own` bytes. Within the limits, they may be too high.
    pub(super) fn with(&self, catalog: &Catalog, namespace: &str, key: &str, own: usize) -> Counts {
        if let Some((at, (count, bytes))) = self.0.lock().get_mut(namespace) {
            (*count, *bytes) = (*count + 1, *bytes + own);
            if at.elapsed() < COUNT_TIME && *count <= JOBS_MAX && *bytes <= JOBS_BYTES_MAX {
                return (*count, *bytes);
            }
        }
        let mut others = jobs::entries(catalog, namespace);
        others.retain(|(other, entry)| {
            (jobs::kind_of(other) == Some(JobKind::Job) || jobs::placed(other, entry).is_some())
                && !stored::is_part(entry)
                && other != key
        });
        let bytes = others.iter().map(|(_, entry)| entry.value.len());
        let (counts, mut all) = (
            (1 + others.len(), own + bytes.sum::<usize>()),
            self.0.lock(),
        );
        all.retain(|_, (at, _)| at.elapsed() < COUNT_TIME);
        all.insert(namespace.to_owned(), (Instant::now(), counts));
        counts
    }
}
