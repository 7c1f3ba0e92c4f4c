//! Decides for each new Job whether it stays with its namespace, once the rest of its file has
//! arrived. [`krake_plain::batch::choice`] has the rules.

use std::time::Duration;

use krake_consensus::{Entry, Expect, Operation};
use krake_model::metric::POWER_LIMIT;
use krake_node_catalog::catalog::put;
use krake_node_catalog::clock::now;
use krake_node_catalog::records::{self, RecordError};
use krake_node_federation::federation::Federation;
use krake_owner::world::World as _;
use krake_placement::decide::SiteState;
use krake_plain::batch::child::active_site;
use krake_plain::batch::choice::{Chooser, Free, Home};
use krake_plain::batch::{Placed, Tie};
use krake_plain::compose::Contents;
use serde_json::Value;
use tokio::time::Instant;

use super::composer::QUIET;
use super::jobs;

/// How long a Job waits while objects of its namespace keep changing, or for an object that it uses.
const BUSY_TIME: Duration = Duration::from_secs(10);
/// How long it waits if both holds, and for the site of its namespace.
const PATIENCE: Duration = Duration::from_secs(60);

/// A longer time without a write ends a stream of Jobs.
const STREAM_GAP: Duration = Duration::from_secs(3);

/// When the objects of a namespace with undecided Jobs were written.
#[derive(Clone, Copy, Debug)]
pub(super) struct Arrivals {
    last: Instant,
    /// Since when only Jobs and their inputs have arrived, without a gap.
    streams_since: Instant,
}

impl Arrivals {
    /// The arrivals after a write to a key.
    pub(super) fn after(before: Option<Self>, key: &str, now: Instant) -> Self {
        let is_of = |plural| key.starts_with(&records::kind_prefix(plural));
        let may_tie =
            jobs::kind_of(key).is_none() && !["configmaps", "secrets"].into_iter().any(is_of);
        let stream = before.filter(|before| !may_tie && now - before.last < STREAM_GAP);
        Self {
            last: now,
            streams_since: stream.map_or(now, |before| before.streams_since),
        }
    }

    /// The time until the namespace counts as quiet.
    pub(super) fn until_quiet(&self, now: Instant) -> Duration {
        QUIET.saturating_sub(now - self.last)
    }

    /// Whether they have no effect on a later write.
    pub(super) fn are_over(&self, now: Instant) -> bool {
        now - self.last >= STREAM_GAP
    }

    /// The age at which a Job is decided. A stream has no end to wait for.
    fn ripe_age(&self, now: Instant) -> Duration {
        if self.until_quiet(now).is_zero() {
            Duration::ZERO
        } else if now - self.streams_since >= BUSY_TIME {
            QUIET
        } else {
            BUSY_TIME
        }
    }
}

fn home(federation: &Federation, namespace: &str, contents: &Contents) -> Option<Home> {
    let (site, _) = active_site(contents.application.as_ref()?)?;
    if contents
        .objects
        .iter()
        .any(|one| krake_workload::needs::kind_of(one) == "v1/Service")
    {
        let (resolving, _) = jobs::resolving(federation, namespace, Some(site))?;
        if resolving.iter().all(|one| one == site) {
            return Some(Home::Only);
        }
    }
    let (moment, jobs) = (federation.moment(), krake_workload::jobs::JOB);
    let mut backends = moment.sites().iter();
    let state = backends.find(|one| one.target.site == site && one.kinds.contains(jobs))?;
    if state.metrics.get(POWER_LIMIT).is_some() {
        // A Job that stays would wait for the limit, although another site might have power.
        return Some(Home::OneOfSeveral(Free::default()));
    }
    Some(Home::OneOfSeveral(free_at(state)))
}

/// What a site has free, by its report.
pub(super) fn free_at(site: &SiteState) -> Free {
    let room = site.room.as_deref();
    Free {
        all: site.free,
        largest: room.map_or(site.free, |room| room.largest),
        others: room.map(|room| room.others.clone()).unwrap_or_default(),
    }
}

/// The result of one round of decisions.
#[derive(Default)]
pub(super) struct Choices {
    /// The writes of the notes.
    pub(super) notes: Vec<Operation>,
    /// The Jobs that stay.
    pub(super) staying: Vec<Value>,
}

/// Decides for those of the `undecided` Jobs that have waited long enough.
pub(super) fn choose(
    federation: &Federation,
    (namespace, contents): (&str, &Contents),
    undecided: &[(String, Entry)],
    arrivals: Option<Arrivals>,
) -> Result<Choices, RecordError> {
    let ripe_age = arrivals.map_or(Duration::ZERO, |it| it.ripe_age(Instant::now()));
    let is_quiet = ripe_age.is_zero();
    let age = |entry: &Entry| Duration::from_millis(now().millis_since(entry.created.timestamp()));
    let ripe = undecided.iter().filter(|(_, entry)| age(entry) >= ripe_age);
    let (mut ripe, mut choices) = (Vec::from_iter(ripe), Choices::default());
    if ripe.is_empty() {
        return Ok(choices);
    }
    ripe.sort_by_key(|(_, entry)| entry.created);
    let application = contents.application.as_ref().unwrap_or(&Value::Null);
    let home = home(federation, namespace, contents).unwrap_or_default();
    let mut chooser = Chooser::new(
        &contents.objects,
        &contents.rights,
        &application["spec"],
        home,
    );
    for (key, entry) in ripe {
        let (mut job, is_patient): (Value, _) =
            (records::read(key, &entry.value)?, age(entry) < PATIENCE);
        let placed = match chooser.choose(&job) {
            Placed::Stays(Tie::Missing, _)
                if is_patient && (!is_quiet || age(entry) < BUSY_TIME) =>
            {
                continue;
            }
            Placed::Undecided if is_patient => continue,
            Placed::Undecided => chooser.without_home(),
            placed => placed,
        };
        placed.note(&mut job);
        let expect = Expect::Revision(entry.modified);
        choices.notes.push(put(key, records::write(&job), expect));
        choices.staying.extend((!placed.is_apart()).then_some(job));
    }
    Ok(choices)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_job_waits_for_the_end_of_a_file_but_not_for_that_of_a_stream() {
        let (mut now, mut arrivals) = (Instant::now(), None);
        let mut write = |plural: &str, count: u32, millis: u64| {
            for _ in 0..count {
                now += Duration::from_millis(millis);
                let key = records::object_key(plural, "lab", "a");
                arrivals = Some(Arrivals::after(arrivals, &key, now));
            }
            [now, now + QUIET].map(|at| arrivals.unwrap().ripe_age(at))
        };
        let [in_file, in_stream] = [BUSY_TIME, QUIET].map(|age| [age, Duration::ZERO]);
        assert_eq!(write("jobs", 90, 100), in_file);
        assert_eq!(write("configmaps", 20, 100), in_stream);
        assert_eq!(write("jobs", 1, 2000), in_stream);
        assert_eq!(write("services", 1, 100), in_file);
        assert_eq!(write("jobs", 100, 100), in_stream);
        assert_eq!(write("jobs", 1, 3000), in_file);
    }
}
