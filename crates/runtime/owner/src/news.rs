//! Changes in the reports of sites, and when the owner looks at applications because of them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use krake_model::report::{RoomReport, SiteReport};
use krake_model::{NodeId, Resources};
use tokio::time::Instant;

/// News within this time are handled together, because a hundred sites have some all the time.
const INTERVAL: Duration = Duration::from_secs(1);
/// The same for each application that needs a new decision, and each [`SITES_OF_INTERVAL`] sites.
/// A decision takes about a tenth of this time.
const INTERVAL_OF_APP: Duration = Duration::from_millis(1);
const SITES_OF_INTERVAL: usize = 12;

/// A smaller change of a site's latency from one report to the next is noise, in milliseconds.
const LATENCY_NOISE: f64 = 5.0;

/// A site's backend.
pub(super) type BackendKey = (NodeId, String);

/// The newest reports, and the changes that have not been handled yet.
#[derive(Debug)]
pub(super) struct News {
    reports: BTreeMap<NodeId, Arc<SiteReport>>,
    /// Whether something changed that affects all decisions.
    changed: bool,
    /// Whether a site has other backends. Their committed records may suit applications that were
    /// excluded.
    backends: bool,
    /// Backends that have more room than before.
    room: BTreeSet<BackendKey>,
    next_changed: Instant,
    next_room: Instant,
}

/// What the owner has to handle now.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Due {
    /// All applications need a new decision.
    pub(super) all: bool,
    /// A site has other backends, so that includes applications that were excluded everywhere.
    pub(super) backends: bool,
    /// Backends with more room. Applications that wait for a site may fit there.
    pub(super) room: BTreeSet<BackendKey>,
}

impl News {
    /// The first news are due from `now` on.
    pub(super) const fn new(now: Instant) -> Self {
        Self {
            reports: BTreeMap::new(),
            changed: false,
            backends: false,
            room: BTreeSet::new(),
            next_changed: now,
            next_room: now,
        }
    }

    /// Takes the newest report of each site. Returns whether one [`stirs`] applications at rest.
    pub(super) fn take<'a>(&mut self, newest: impl Iterator<Item = &'a Arc<SiteReport>>) -> bool {
        let mut stirred = false;
        let mut before = std::mem::take(&mut self.reports);
        for new in newest {
            match before.remove(&new.node) {
                Some(old) if old.freshness() == new.freshness() => {}
                Some(old) => {
                    self.changed |= matters(&old, new);
                    stirred |= stirs(&old, new);
                    self.backends |= !old.backends.keys().eq(new.backends.keys());
                    let more = more_room(&old, new);
                    self.room.extend(more.map(|name| (new.node, name.clone())));
                }
                None => self.changed = true,
            }
            self.reports.insert(new.node, Arc::clone(new));
        }
        // The sites that remain have no report any more.
        self.changed |= !before.is_empty();
        stirred
    }

    /// Takes what is due at a node that owns this number of applications. News about room concern
    /// few of them, and do not delay news that concern all.
    pub(super) fn due(&mut self, now: Instant, apps: usize) -> Due {
        let mut due = Due::default();
        if !self.room.is_empty() && now >= self.next_room {
            due.room = std::mem::take(&mut self.room);
            self.next_room = now + INTERVAL;
        }
        if self.changed && now >= self.next_changed {
            due.all = std::mem::take(&mut self.changed);
            due.backends = std::mem::take(&mut self.backends);
            let work = apps * self.reports.len().div_ceil(SITES_OF_INTERVAL).max(1);
            self.next_changed = now + INTERVAL.max(INTERVAL_OF_APP * work as u32);
        }
        due
    }

    /// When the next news are due.
    pub(super) fn next(&self) -> Option<Instant> {
        let room = (!self.room.is_empty()).then_some(self.next_room);
        let changed = self.changed.then_some(self.next_changed);
        room.into_iter().chain(changed).min()
    }
}

/// Whether two reports differ in something that affects all decisions: metrics, forecasts, health,
/// and whether the site takes changes. Load and latency change all the time, and are considered
/// when a decision is due anyway.
fn matters(old: &SiteReport, new: &SiteReport) -> bool {
    let metrics = |report: &SiteReport| {
        let mut metrics = report.metrics.clone();
        metrics.retain(|name, _| !matches!(name.as_str(), "load" | "latency"));
        metrics
    };
    let health = |report: &SiteReport| {
        let backends = report.backends.iter();
        let health = backends.map(|(name, backend)| (name.clone(), backend.healthy));
        health.collect::<BTreeMap<_, _>>()
    };
    metrics(old) != metrics(new)
        || old.forecasts != new.forecasts
        || health(old) != health(new)
        || old.read_only != new.read_only
}

/// Whether two reports differ in something that the next regular decision considers.
fn stirs(old: &SiteReport, new: &SiteReport) -> bool {
    let [before, now] = [old, new].map(|one| one.metrics.get("latency").copied().unwrap_or(0.0));
    (old.boot, &old.backends, &old.rooms, &old.prices)
        != (new.boot, &new.backends, &new.rooms, &new.prices)
        || old.metrics.get("load") != new.metrics.get("load")
        || (before - now).abs() > LATENCY_NOISE
}

/// The backends with more room than before: in total, on their largest machine, or of another
/// resource.
fn more_room<'a>(old: &SiteReport, new: &'a SiteReport) -> impl Iterator<Item = &'a String> {
    let more = new.backends.iter().filter(|(name, backend)| {
        let before = old.backends.get(*name);
        let before = before.map_or(Resources::ZERO, |before| before.free);
        let rooms = (old.rooms.get(*name), new.rooms.get(*name));
        !backend.free.fits(&before) || matches!(rooms, (Some(old), Some(new)) if has_more(old, new))
    });
    more.map(|(name, _)| name)
}

/// Whether a pod may fit into `new` that did not fit into `old`.
fn has_more(old: &RoomReport, new: &RoomReport) -> bool {
    let before = |name: &String| old.others.get(name).copied().unwrap_or_default();
    let mut others = new.others.iter();
    !new.largest.fits(&old.largest) || others.any(|(name, free)| *free > before(name))
}

/// The members that are silent.
#[derive(Debug, Default)]
pub(super) struct Silence(BTreeSet<NodeId>);

impl Silence {
    /// Takes the members that are silent now. Returns those that fell silent, and those that are
    /// heard again.
    pub(super) fn take(&mut self, silent: BTreeSet<NodeId>) -> [BTreeSet<NodeId>; 2] {
        let before = std::mem::replace(&mut self.0, silent);
        [&self.0 - &before, &before - &self.0]
    }
}

#[cfg(test)]
mod tests {
    use krake_model::Timestamp;
    use krake_model::report::BackendReport;

    use super::*;

    fn report(
        number: u8,
        sequence: u64,
        carbon: f64,
        load: f64,
        cpu_millis: u64,
    ) -> Arc<SiteReport> {
        let free = Resources {
            cpu_millis,
            ..Resources::ZERO
        };
        let backend = BackendReport {
            healthy: true,
            free,
            ..BackendReport::default()
        };
        let metrics = [("carbon", carbon), ("load", load)];
        Arc::new(SiteReport {
            node: NodeId::from_bytes([number; 32]),
            boot: 1,
            sequence,
            observed_at: Timestamp::default(),
            metrics: metrics.map(|(name, value)| (name.to_owned(), value)).into(),
            backends: BTreeMap::from([("default".to_owned(), backend)]),
            rtts_micros: BTreeMap::new(),
            unreachable: BTreeMap::new(),
            version: String::new(),
            read_only: false,
            rooms: BTreeMap::new(),
            prices: BTreeMap::new(),
            readings: BTreeMap::new(),
            silences: BTreeMap::new(),
            forecasts: BTreeMap::new(),
        })
    }

    #[test]
    fn less_room_stirs_applications_at_rest_and_the_same_report_again_does_not() {
        let mut news = News::new(Instant::now());
        let reports = [(1, 100), (2, 100), (3, 50), (4, 50)];
        let stirred =
            reports.map(|(at, free)| news.take([&report(1, at, 5.0, 0.1, free)].into_iter()));
        assert_eq!(stirred, [false, false, true, false]);
    }

    fn all() -> Due {
        Due {
            all: true,
            ..Due::default()
        }
    }

    fn room(number: u8) -> Due {
        let backend = (NodeId::from_bytes([number; 32]), "default".to_owned());
        Due {
            room: BTreeSet::from([backend]),
            ..Due::default()
        }
    }

    #[test]
    fn what_matters_is_told_once_and_load_is_not() {
        let start = Instant::now();
        let later = |seconds| start + Duration::from_secs(seconds);
        let mut news = News::new(start);
        assert_eq!(news.due(start, 0), Due::default());
        news.take([report(1, 1, 30.0, 0.1, 500)].iter());
        assert_eq!(news.due(start, 0), all(), "a new site");
        news.take([report(1, 2, 30.0, 0.9, 400)].iter());
        assert_eq!(news.next(), None, "more load, less room");
        news.take([report(1, 3, 31.0, 0.9, 400)].iter());
        assert_eq!(news.due(later(5), 0), all());
        news.take([report(1, 4, 31.0, 0.9, 401)].iter());
        assert_eq!(news.due(later(10), 0), room(1));
        news.take(std::iter::empty());
        assert_eq!(news.due(later(15), 0), all(), "it is gone");
        assert_eq!(news.next(), None);
    }

    #[test]
    fn a_larger_gap_and_another_resource_are_more_room() {
        let start = Instant::now();
        let mut news = News::new(start);
        let mut sequence = 0;
        let mut take = |cpu_millis: u64, others: &[(&str, u64)]| {
            sequence += 1;
            // The free sum stays the same.
            let mut new = SiteReport::clone(&report(1, sequence, 30.0, 0.1, 500));
            let others = others
                .iter()
                .map(|(name, free)| ((*name).to_owned(), *free));
            let largest = Resources {
                cpu_millis,
                ..Resources::ZERO
            };
            let room = RoomReport {
                largest,
                others: others.collect(),
            };
            new.rooms.insert("default".to_owned(), Arc::new(room));
            news.take([Arc::new(new)].iter());
            news.due(start + Duration::from_secs(10 * sequence), 0)
        };
        assert_eq!(take(100, &[("gpu", 1)]), all());
        assert_eq!(take(200, &[("gpu", 1)]), room(1));
        assert_eq!(take(200, &[("gpu", 2)]), room(1));
        assert_eq!(take(200, &[("gpu", 2), ("fpga", 1)]), room(1));
        assert_eq!(take(100, &[("gpu", 1)]), Due::default());
    }

    #[test]
    fn another_backend_is_told_as_such() {
        let start = Instant::now();
        let mut news = News::new(start);
        let old = report(1, 1, 30.0, 0.0, 0);
        news.take([Arc::clone(&old)].iter());
        assert_eq!(news.due(start, 0), all());
        let mut new = SiteReport::clone(&old);
        new.sequence += 1;
        let backend = BackendReport::default();
        new.backends.insert("edge".to_owned(), backend);
        news.take([Arc::new(new)].iter());
        let due = Due {
            backends: true,
            ..all()
        };
        assert_eq!(news.due(start + INTERVAL, 0), due);
    }

    #[test]
    fn news_that_come_fast_are_told_together() {
        let start = Instant::now();
        let after = |millis| start + Duration::from_millis(millis);
        let mut news = News::new(start);
        news.take([report(1, 1, 30.0, 0.0, 0)].iter());
        assert_eq!(news.due(start, 5000), all());
        for sequence in 2..100 {
            news.take([report(1, sequence, sequence as f64, 0.0, 0)].iter());
            assert_eq!(news.due(after(10 * sequence), 5000), Due::default());
        }
        assert_eq!(news.next(), Some(after(5000)), "a millisecond for each app");
        assert_eq!(news.due(after(4999), 5000), Due::default());
        assert_eq!(news.due(after(5000), 5000), all());
        // The two kinds of news do not delay each other.
        news.take([report(1, 100, 99.0, 0.0, 10)].iter());
        assert_eq!(news.due(after(5001), 5000), room(1));
        news.take([report(1, 101, 98.0, 0.0, 20)].iter());
        assert_eq!(news.next(), Some(after(6001)));
        assert_eq!(news.due(after(6001), 5000), room(1));
        assert_eq!(news.due(after(10_000), 5000), all());
    }

    #[test]
    fn who_falls_silent_and_who_is_back_is_told_once() {
        let node = |byte| NodeId::from_bytes([byte; 32]);
        let mut silence = Silence::default();
        let mut take = |silent: &[u8]| {
            let told = silence.take(silent.iter().copied().map(node).collect());
            told.map(Vec::from_iter)
        };
        assert_eq!(take(&[]), [vec![], vec![]]);
        assert_eq!(take(&[1, 2]), [vec![node(1), node(2)], vec![]]);
        assert_eq!(take(&[1, 2]), [vec![], vec![]]);
        assert_eq!(take(&[2, 3]), [vec![node(3)], vec![node(1)]]);
    }
}
