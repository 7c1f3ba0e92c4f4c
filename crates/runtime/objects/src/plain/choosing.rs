//! Decides for each new Job whether it stays with its namespace, once the rest of its file has
//! arrived. [`krake_plain::batch::choice`] has the rules.

use std::time::Duration;

use krake_consensus::{Entry, Expect, Operation};
use krake_node_catalog::catalog::put;
use krake_node_catalog::clock::now;
use krake_node_catalog::records::{self, RecordError};
use krake_node_federation::federation::Federation;
use krake_owner::world::World as _;
use krake_plain::batch::child::active_site;
use krake_plain::batch::choice::{Chooser, Free, Home};
use krake_plain::batch::{Placed, Tie};
use krake_plain::compose::Contents;
use serde_json::Value;

use super::jobs;

/// How long a Job waits while objects of its namespace keep changing, or for an object that it uses.
const BUSY_TIME: Duration = Duration::from_secs(10);
/// How long it waits if both holds, and for the site of its namespace.
const PATIENCE: Duration = Duration::from_secs(60);

fn home(federation: &Federation, namespace: &str, application: &Value) -> Option<Home> {
    let (site, _) = active_site(application)?;
    let (resolving, _) = jobs::resolving(federation, namespace, Some(site))?;
    if resolving.iter().all(|one| one == site) {
        return Some(Home::Only);
    }
    let (moment, jobs) = (federation.moment(), krake_workload::jobs::JOB);
    let mut backends = moment.sites().iter();
    let state = backends.find(|one| one.target.site == site && one.kinds.contains(jobs))?;
    let room = state.room.as_deref();
    Some(Home::OneOfSeveral(Free {
        all: state.free,
        largest: room.map_or(state.free, |room| room.largest),
        others: room.map(|room| room.others.clone()).unwrap_or_default(),
    }))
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
    is_quiet: bool,
) -> Result<Choices, RecordError> {
    let age = |entry: &Entry| Duration::from_millis(now().millis_since(entry.created.timestamp()));
    let ripe = undecided
        .iter()
        .filter(|(_, entry)| is_quiet || age(entry) >= BUSY_TIME);
    let (mut ripe, mut choices) = (Vec::from_iter(ripe), Choices::default());
    if ripe.is_empty() {
        return Ok(choices);
    }
    ripe.sort_by_key(|(_, entry)| entry.created);
    let application = contents.application.as_ref().unwrap_or(&Value::Null);
    let home = home(federation, namespace, application).unwrap_or_default();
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
            Placed::Undecided => Placed::Stays(Tie::Unreachable, String::new()),
            placed => placed,
        };
        placed.note(&mut job);
        let expect = Expect::Revision(entry.modified);
        choices.notes.push(put(key, records::write(&job), expect));
        choices.staying.extend((!placed.is_apart()).then_some(job));
    }
    Ok(choices)
}
