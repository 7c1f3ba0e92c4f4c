//! Leases of exclusive applications: at most one copy runs, also after a failover.
//!
//! A site runs its copy only while it holds a lease. There are three pure state machines, without
//! IO, clocks or randomness:
//!
//! - [`Tenant`], at the site's node, stops the copy when the lease is not renewed.
//! - [`Guard`], in the site's cluster, does the same when the node itself is silent.
//! - [`Waits`], at the application's owner, waits for the end of the old copy's lease before
//!   another copy starts.
//!
//! # Why two copies never run
//!
//! 1. To renew its lease, the site reads its assignment from the catalog. The read is
//!    linearizable: it waits for an answer of a majority, and misses nothing that was committed
//!    before it began. The lease runs from the moment *before* the read.
//! 2. To start another copy, an owner first commits that the old one ends. Every read that began
//!    later shows that, and renews nothing. So the last lease began before that commit.
//! 3. Every owner waits for [`Terms::wait`] from the moment at which it has seen that commit
//!    itself. That is longer than a lease. So a new leader needs to know nothing of the last one.
//!
//! All times are on monotonic clocks, which may have any offset, and whose rates differ by
//! [`DRIFT`] at most. They must count the time for which a machine was suspended.
//!
//! `tests/simulation.rs` checks this with partitions, pauses, restarts and drifting clocks.

use std::collections::BTreeMap;
use std::time::Duration;

/// One part in this number is the most by which the rates of two clocks may differ: 1 %.
pub const DRIFT: u32 = 100;
/// What stopping a copy may take beyond the grace period of its pods: the delays of [`Guard`], of
/// the cluster's API and of its machines.
pub const STOP_MARGIN: Duration = Duration::from_secs(10);
/// The longest time between two renewals of a lease.
pub const RENEWAL_MAX: Duration = Duration::from_secs(5);
/// How long a copy keeps running after its node, or its guard, has started and knows nothing of its
/// lease. This is enough for one renewal.
pub const FIRST_RENEWAL: Duration = Duration::from_secs(10);
/// How much later than the node the guard stops a copy. The node should be first if it can.
pub const GUARD_MARGIN: Duration = Duration::from_secs(3);
/// How often the guard looks at the leases.
pub const GUARD_INTERVAL: Duration = Duration::from_secs(1);
/// When the guard has not seen the leases for this long, it cannot tell when they were renewed.
const GUARD_GAP: Duration = Duration::from_secs(5);
/// What an owner waits in addition, because it does not look all the time.
const WAIT_MARGIN: Duration = Duration::from_secs(1);

/// How long a lease lasts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Terms {
    /// How long the copy runs without a renewal. Then its site stops it.
    pub run: Duration,
    /// How long stopping it may take.
    pub stop: Duration,
}

impl Terms {
    /// The terms for a copy that outlasts `run` without contact to the federation, and whose pods
    /// have this grace period.
    pub const fn new(run: Duration, grace: Duration) -> Self {
        let stop = grace.saturating_add(STOP_MARGIN);
        Self { run, stop }
    }

    /// The time between two renewals. Two of them may fail.
    pub fn renewal(self) -> Duration {
        (self.run / 3).min(RENEWAL_MAX)
    }

    /// How long an owner waits for the end of a lease.
    pub fn wait(self) -> Duration {
        let length = self.run.saturating_add(self.stop);
        length
            .saturating_add(length / DRIFT)
            .saturating_add(WAIT_MARGIN)
    }

    /// Terms that are as long as both.
    #[must_use]
    pub fn max(self, other: Self) -> Self {
        Self {
            run: self.run.max(other.run),
            stop: self.stop.max(other.stop),
        }
    }
}

/// A site's lease for its copy of one application.
#[derive(Clone, Copy, Debug)]
pub struct Tenant {
    terms: Terms,
    /// When the node began to keep the lease.
    since: Duration,
    /// When the last read began that has confirmed the assignment.
    renewed: Option<Duration>,
}

impl Tenant {
    /// A lease that has not been confirmed yet. An earlier process of the node may have had one, so
    /// a copy that runs is not stopped at once.
    pub const fn new(terms: Terms, now: Duration) -> Self {
        Self {
            terms,
            since: now,
            renewed: None,
        }
    }

    /// Renews the lease. `begun` is the time before the read that has confirmed the assignment.
    pub fn renew(&mut self, terms: Terms, begun: Duration) {
        self.terms = terms;
        self.renewed = self.renewed.max(Some(begun));
    }

    /// When the site has to begin to stop the copy.
    pub fn end(&self) -> Duration {
        match self.renewed {
            Some(begun) => begun.saturating_add(self.terms.run),
            None => self.since + self.terms.run.min(FIRST_RENEWAL),
        }
    }

    /// Whether the site may start the copy now.
    pub fn may_start(&self, now: Duration) -> bool {
        self.renewed.is_some() && now < self.end()
    }

    /// Whether the site has to stop the copy now.
    pub fn must_stop(&self, now: Duration) -> bool {
        now >= self.end()
    }

    /// When the next renewal is due.
    pub fn next_renewal(&self) -> Duration {
        let last = self.renewed.map(|begun| begun + self.terms.renewal());
        last.unwrap_or_default()
    }
}

/// Copies that have to end before another one of their application starts, as their owner sees
/// them.
///
/// `K` names the end of a copy. A copy that runs again and ends again has another name.
#[derive(Clone, Debug)]
pub struct Waits<K> {
    since: BTreeMap<K, Duration>,
}

impl<K> Default for Waits<K> {
    fn default() -> Self {
        Self {
            since: BTreeMap::new(),
        }
    }
}

impl<K: Ord> Waits<K> {
    /// Notes the copies whose end is committed, and forgets all others.
    pub fn look(&mut self, ending: impl IntoIterator<Item = K>, now: Duration) {
        let mut before = std::mem::take(&mut self.since);
        let since = |copy: K| {
            let since = before.remove(&copy).unwrap_or(now);
            (copy, since)
        };
        self.since = ending.into_iter().map(since).collect();
    }

    /// How long the copy may still run. Zero when its lease has ended.
    pub fn left(&self, copy: &K, terms: Terms, now: Duration) -> Duration {
        let since = self.since.get(copy).copied().unwrap_or(now);
        terms.wait().saturating_sub(now.saturating_sub(since))
    }
}

/// The lease of a copy as the cluster has it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Sight<V> {
    /// A value that changes with each renewal.
    pub version: V,
    /// How long the copy may run after this renewal.
    pub time: Duration,
}

#[derive(Clone, Copy, Debug)]
struct Watched<V> {
    version: Option<V>,
    end: Duration,
}

/// The guard of a cluster. It stops copies whose node is silent.
#[derive(Clone, Debug)]
pub struct Guard<K, V> {
    /// When the last successful look began.
    looked: Option<Duration>,
    copies: BTreeMap<K, Watched<V>>,
}

impl<K, V> Default for Guard<K, V> {
    fn default() -> Self {
        Self {
            looked: None,
            copies: BTreeMap::new(),
        }
    }
}

impl<K: Ord + Clone, V: PartialEq> Guard<K, V> {
    /// Takes a new look at all copies, with their leases if they have one. `begun` is the time
    /// before the cluster was asked. Returns the copies that must not run now.
    ///
    /// The guard sees a renewal some time after it was made, but not before the last look. So the
    /// time of the lease counts from that look.
    pub fn look(
        &mut self,
        copies: impl IntoIterator<Item = (K, Option<Sight<V>>)>,
        begun: Duration,
        now: Duration,
    ) -> Vec<K> {
        let last = self.looked.replace(begun);
        let is_gap = last.is_none_or(|last| now.saturating_sub(last) > GUARD_GAP);
        let first = now + FIRST_RENEWAL;
        let mut before = std::mem::take(&mut self.copies);
        let mut ended = Vec::new();
        for (copy, sight) in copies {
            let known = before.remove(&copy);
            let (version, time) = match sight {
                Some(sight) => (Some(sight.version), sight.time),
                None => (None, Duration::ZERO),
            };
            let end = match (known, last) {
                (Some(known), _) if known.version == version => {
                    // It ended while the cluster did not answer, and so did its renewals.
                    let is_missed = is_gap && last.is_some_and(|last| last < known.end);
                    if is_missed && known.end <= now {
                        first
                    } else {
                        known.end
                    }
                }
                (Some(_), Some(last)) if !is_gap => last + time,
                (Some(_), Some(last)) => first.max(last + time),
                _ => first,
            };
            if now >= end {
                ended.push(copy.clone());
            }
            self.copies.insert(copy, Watched { version, end });
        }
        ended
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TERMS: Terms = Terms::new(Duration::from_secs(15), Duration::from_secs(30));

    const fn at(seconds: u64) -> Duration {
        Duration::from_secs(seconds)
    }

    #[test]
    fn a_copy_is_stopped_early_enough_and_the_owner_waits_longer() {
        assert_eq!((TERMS.run, TERMS.stop), (at(15), at(40)));
        assert_eq!(TERMS.renewal(), at(5));
        assert_eq!(TERMS.wait(), at(55) + Duration::from_millis(550) + at(1));
        let mut tenant = Tenant::new(TERMS, at(100));
        assert!(!tenant.may_start(at(100)), "nothing is confirmed");
        assert!(
            !tenant.must_stop(at(109)),
            "an earlier process may have had the lease"
        );
        assert!(tenant.must_stop(at(110)));
        tenant.renew(TERMS, at(109));
        // The answer to an earlier read comes later.
        tenant.renew(TERMS, at(105));
        assert_eq!(tenant.next_renewal(), at(114));
        assert!(tenant.may_start(at(123)) && !tenant.must_stop(at(123)));
        assert!(!tenant.may_start(at(124)) && tenant.must_stop(at(124)));
    }

    #[test]
    fn an_owner_waits_from_when_it_has_seen_the_end_itself() {
        let mut waits = Waits::default();
        assert_eq!(waits.left(&"a", TERMS, at(7)), TERMS.wait());
        waits.look(["a"], at(10));
        waits.look(["a", "b"], at(30));
        assert_eq!(waits.left(&"a", TERMS, at(30)), TERMS.wait() - at(20));
        assert_eq!(waits.left(&"b", TERMS, at(30)), TERMS.wait());
        assert_eq!(waits.left(&"a", TERMS, at(70)), at(0));
        waits.look(["b"], at(70));
        assert_eq!(waits.left(&"a", TERMS, at(70)), TERMS.wait(), "forgotten");
    }

    /// A guard that looks every second at one copy, from second 0. `lease` gives the version and
    /// the time of the lease.
    fn stopped_at(
        lease: impl Fn(u64) -> Option<(u64, u64)>,
        looks: impl Fn(u64) -> bool,
    ) -> Vec<u64> {
        let mut guard = Guard::default();
        let mut stopped = Vec::new();
        for second in (0..100).filter(|second| looks(*second)) {
            let sight = lease(second).map(|(version, time)| Sight {
                version,
                time: at(time),
            });
            if !guard
                .look([("a", sight)], at(second), at(second))
                .is_empty()
            {
                stopped.push(second);
            }
        }
        stopped
    }

    #[test]
    fn the_guard_stops_what_is_not_renewed() {
        let always = |_| true;
        let renewed_until = |last: u64| move |now: u64| Some((now.min(last) / 5, 18));
        assert!(stopped_at(renewed_until(99), always).is_empty());
        // The last renewal was made between the looks at 49 and 50.
        assert_eq!(stopped_at(renewed_until(50), always)[0], 49 + 18);
        // After its own start it waits for one renewal.
        assert_eq!(stopped_at(|_| Some((1, 18)), always)[0], 10);
        assert_eq!(stopped_at(|_| None, always)[0], 10);
    }

    #[test]
    fn a_cluster_that_did_not_answer_gives_the_node_time_for_one_renewal() {
        let away = |from: u64, until: u64| move |now: u64| now < from || now >= until;
        // No renewal was possible meanwhile, and the next one comes soon.
        let renewed = |now: u64| Some((if (20..62).contains(&now) { 19 } else { now }, 18));
        assert!(stopped_at(renewed, away(20, 60)).is_empty());
        // The node is silent, too.
        let silent = |now: u64| Some((now.min(19), 18));
        assert_eq!(stopped_at(silent, away(20, 60))[0], 70);
        // The end is not postponed by a short interruption before it.
        assert_eq!(stopped_at(silent, away(25, 35))[0], 18 + 18);
    }
}
