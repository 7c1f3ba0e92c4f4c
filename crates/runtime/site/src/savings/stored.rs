//! The keys of the history in the catalog, and reading it.
//!
//! All records are in shards, because each write to the meta group makes every node read its sites
//! again. No loop watches their prefix.

use krake_model::plain::{APP, JOB_PREFIX};
use krake_model::{AppKey, GroupId};
use krake_node_catalog::catalog::{Catalog, parse};
use krake_node_catalog::records::{self, Home, Key, SAVINGS_RUNS};
use krake_savings::{Day, Run, Watts, site_of};

/// The group with the days and the watts of a place.
pub(super) fn group_of(catalog: &Catalog, place: &str) -> GroupId {
    catalog.group_of_site(site_of(place))
}

/// The same for a key.
fn home_of(place: &str) -> Home {
    Home::App(AppKey::new("", site_of(place)))
}

pub(super) fn day_key(place: &str, start: i64) -> Key<Day> {
    records::savings_days().key(home_of(place), &format!("{place}/{start:013}"))
}

pub(super) fn runs_prefix(app: &AppKey) -> String {
    format!("{SAVINGS_RUNS}{}/{}/", app.namespace, app.name)
}

pub(super) fn run_key(run: &Run) -> String {
    // Several accounts of one application can begin in the same millisecond.
    let account = run
        .of_jobs
        .then(|| format!("-{:08x}", run.uid.as_uuid().as_fields().0));
    let (prefix, account) = (runs_prefix(&run.app), account.unwrap_or_default());
    format!("{prefix}{:013}{account}/{}", run.from, run.place)
}

/// The watts of any site, from this node's replica.
pub fn watts_of(catalog: &Catalog, site: &str) -> Watts {
    let stored = catalog.read(&records::savings_watts(site));
    stored.map(|(watts, _)| watts).unwrap_or_default()
}

/// The days of all places.
pub fn days(catalog: &Catalog) -> Vec<Day> {
    let days = catalog.read_all(&records::savings_days()).into_iter();
    days.map(|(_, day, _)| day).collect()
}

/// The runs that `selects` accepts by the namespace and name of their application, and their place.
/// The application of a plain Job is that of its namespace.
pub fn runs(catalog: &Catalog, mut selects: impl FnMut(&str, &str, &str) -> bool) -> Vec<Run> {
    let groups = catalog.shard_groups().into_iter();
    let entries = groups.flat_map(|group| catalog.list(group, SAVINGS_RUNS));
    let runs = entries.filter_map(|(key, entry)| {
        let mut parts = key.strip_prefix(SAVINGS_RUNS)?.splitn(4, '/');
        let (namespace, name) = (parts.next()?, parts.next()?);
        let name = if name.starts_with(JOB_PREFIX) {
            APP
        } else {
            name
        };
        selects(namespace, name, parts.nth(1)?).then(|| parse(&key, &entry))?
    });
    runs.collect()
}
