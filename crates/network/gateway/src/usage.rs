//! Counts the traffic and the failures of each application, and logs the failures.

use std::collections::{BTreeMap, HashSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use krake_traffic::usage::{
    APPS_MAX, LastError, OTHERS, RECENT_MINUTES, Recent, TIME_BOUNDS, Usage,
};
use parking_lot::{Mutex, RwLock};
use tracing::{info, warn};

use crate::failure::{Cause, Failure};
use crate::{Gateway, now};

/// The seconds between two calls of [`Apps::tick`]. In this time, a cause is logged once for each
/// application.
pub(crate) const TICK_SECONDS: u64 = 10;
/// The most failures that are logged in that time.
const LOGGED_MAX: usize = 100;
/// The most applications of one namespace that are counted one by one.
const OF_NAMESPACE_MAX: usize = APPS_MAX / 5;

/// The counters of an application.
#[derive(Debug, Default)]
pub(crate) struct Counted {
    requests: [AtomicU64; 5],
    server_errors: AtomicU64,
    times: [AtomicU64; TIME_BOUNDS.len() + 1],
    micros: AtomicU64,
    pub(crate) connections: AtomicU64,
    pub(crate) received: AtomicU64,
    pub(crate) sent: AtomicU64,
    rare: Mutex<Rare>,
}

#[derive(Debug, Default)]
struct Rare {
    errors: BTreeMap<String, u64>,
    last_error: Option<LastError>,
    /// The totals at the last ticks, oldest first.
    totals: VecDeque<Recent>,
}

impl Counted {
    /// Counts a request whose answer begins now. `is_own` says that the gateway has made it.
    pub(crate) fn answer(&self, status: u16, is_own: bool, time: Duration) {
        let micros = u64::try_from(time.as_micros()).unwrap_or_default();
        self.requests[usize::from(status / 100).clamp(1, 5) - 1].fetch_add(1, Relaxed);
        self.times[TIME_BOUNDS.partition_point(|bound| bound * 1000 < micros)]
            .fetch_add(1, Relaxed);
        self.micros.fetch_add(micros, Relaxed);
        if status >= 500 && !is_own {
            self.server_errors.fetch_add(1, Relaxed);
        }
    }

    fn total(&self, rare: &Rare) -> Recent {
        Recent {
            requests: self.requests.iter().map(|one| one.load(Relaxed)).sum(),
            connections: self.connections.load(Relaxed),
            errors: rare.errors.values().sum(),
            server_errors: self.server_errors.load(Relaxed),
        }
    }

    fn usage(&self) -> Usage {
        let rare = self.rare.lock();
        let (now, then) = (
            self.total(&rare),
            rare.totals.front().copied().unwrap_or_default(),
        );
        Usage {
            requests: self.requests.each_ref().map(|one| one.load(Relaxed)),
            connections: now.connections,
            errors: rare.errors.clone(),
            received: self.received.load(Relaxed),
            sent: self.sent.load(Relaxed),
            times: self.times.each_ref().map(|one| one.load(Relaxed)),
            micros: self.micros.load(Relaxed),
            recent: Recent {
                requests: now.requests - then.requests,
                connections: now.connections - then.connections,
                errors: now.errors - then.errors,
                server_errors: now.server_errors - then.server_errors,
            },
            last_error: rare.last_error.clone(),
        }
    }
}

/// The counters of all applications, by `NAMESPACE/APP`.
#[derive(Debug, Default)]
pub(crate) struct Apps {
    counted: RwLock<BTreeMap<String, Arc<Counted>>>,
    logged: Mutex<HashSet<(String, Cause)>>,
}

/// `NAMESPACE/APP` of the destination with this id.
pub(crate) fn app_of(id: &str) -> &str {
    let end = id.match_indices('/').nth(1);
    end.map_or(id, |(end, _)| &id[..end])
}

impl Apps {
    /// The counters for the destination of this id.
    pub(crate) fn of(&self, id: &str) -> Arc<Counted> {
        let app = app_of(id);
        if let Some(known) = self.counted.read().get(app) {
            return Arc::clone(known);
        }
        let mut all = self.counted.write();
        let namespace = app.split_inclusive('/').next().unwrap_or_default();
        let later = all.range(namespace.to_owned()..);
        let neighbours = later.take_while(|(one, _)| one.starts_with(namespace));
        let has_room = all.len() < APPS_MAX && neighbours.count() < OF_NAMESPACE_MAX;
        let key = if has_room { app } else { OTHERS };
        Arc::clone(all.entry(key.to_owned()).or_default())
    }

    /// Lets the last minutes move on, and forgets the applications that are not among `ids`.
    pub(crate) fn tick<'a>(&self, ids: impl Iterator<Item = &'a String>) {
        self.logged.lock().clear();
        let apps: HashSet<&str> = ids.map(|id| app_of(id)).chain([OTHERS]).collect();
        self.counted.write().retain(|app, counted| {
            let mut rare = counted.rare.lock();
            let total = counted.total(&rare);
            if rare.totals.is_empty() {
                rare.totals.push_back(Recent::default());
            } else if rare.totals.len() as u64 > RECENT_MINUTES * 60 / TICK_SECONDS {
                rare.totals.pop_front();
            }
            rare.totals.push_back(total);
            apps.contains(&**app)
        });
    }

    pub(crate) fn usage(&self) -> BTreeMap<String, Usage> {
        let all = self.counted.read();
        BTreeMap::from_iter(all.iter().map(|(app, one)| (app.clone(), one.usage())))
    }
}

impl Gateway {
    /// Counts and logs a failure. `id` is that of its destination, if it is known.
    pub(crate) fn fail(&self, id: Option<&str>, failure: impl Into<Failure>) {
        let failure = failure.into();
        let facts = failure.cause.facts();
        self.meters.fail(failure.cause);
        if let Some(counted) = id.map(|id| self.apps.of(id)) {
            let mut rare = counted.rare.lock();
            *rare.errors.entry(facts.code.to_owned()).or_default() += 1;
            rare.last_error = Some(LastError {
                at: now(),
                cause: facts.code.to_owned(),
                message: facts.text.to_owned(),
            });
        }
        self.log(id, &failure);
    }

    /// Logs a failure, unless one of its kind has just been logged.
    pub(crate) fn log(&self, id: Option<&str>, failure: &Failure) {
        let (cause, facts) = (failure.cause, failure.cause.facts());
        let (app, mut logged) = (id.map(app_of), self.apps.logged.lock());
        if logged.len() >= LOGGED_MAX || !logged.insert((app.unwrap_or_default().into(), cause)) {
            return;
        }
        drop(logged);
        let (cause, detail) = (
            facts.code,
            Some(&*failure.detail).filter(|text| !text.is_empty()),
        );
        match facts.status {
            500.. => warn!(cause, app, detail, "{}", facts.text),
            _ => info!(cause, app, detail, "a client is not served"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_last_minutes_forget_and_the_totals_do_not() {
        let (apps, ids) = (Apps::default(), ["a/shop/www:http".to_owned()]);
        let answer = |status, millis| {
            (apps.of(&ids[0])).answer(status, false, Duration::from_millis(millis));
        };
        answer(200, 5);
        (0..30).for_each(|_| apps.tick(ids.iter()));
        assert_eq!(apps.usage()["a/shop"].recent.requests, 1);
        answer(500, 6);
        apps.tick(ids.iter());
        let usage = &apps.usage()["a/shop"];
        assert_eq!((usage.recent.requests, usage.recent.server_errors), (1, 1));
        assert_eq!(
            (usage.requests, &usage.times[..2]),
            ([0, 1, 0, 0, 1], &[1, 1][..])
        );
        apps.tick([].iter());
        assert!(apps.usage().is_empty());
    }

    #[test]
    fn the_series_have_a_bound_that_one_namespace_cannot_use_up() {
        let apps = Apps::default();
        (0..1000).for_each(|app| drop(apps.of(&format!("greedy/{app}/x"))));
        assert_eq!(apps.usage().len(), OF_NAMESPACE_MAX + 1);
        (0..1000).for_each(|namespace| drop(apps.of(&format!("{namespace}/shop/x"))));
        assert_eq!(apps.usage().len(), APPS_MAX);
    }
}
