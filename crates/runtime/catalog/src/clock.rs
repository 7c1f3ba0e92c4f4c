//! Wall time, and the clock for the catalog's stamps.

use std::time::{Duration, Instant};

use krake_gossip::{Network, View};
use krake_model::{NodeId, Steady, Timestamp};
use nix::time::{ClockId, clock_gettime};
use parking_lot::Mutex;
use tracing::{info, warn};

/// The wall time.
pub fn now() -> Timestamp {
    Timestamp::from_millis(jiff::Timestamp::now().as_millisecond())
}

/// The time since the machine started, including the time for which it was suspended. Leases are
/// measured with it, because no operator or time service can set it.
pub fn steady() -> Duration {
    // Linux has had this clock since 2.6.39, so the call cannot fail.
    clock_gettime(ClockId::CLOCK_BOOTTIME).map_or(Duration::ZERO, Duration::from)
}

/// The same as a point in time.
pub fn steady_now() -> Steady {
    Steady::default() + steady()
}

/// How far a clock may be ahead of most others. The stamps of all groups would follow it, and never
/// go back.
const AHEAD_MAX: Duration = Duration::from_secs(60);
/// How often the clocks are compared. If this node's clock jumps by as much, they are compared at
/// once.
const INTERVAL: Duration = Duration::from_secs(1);
/// Older reports say little about their node's clock.
const REPORT_AGE_MAX: Duration = Duration::from_secs(60);

/// How far `own` is beyond the median of all clocks plus [`AHEAD_MAX`], in milliseconds. With two
/// clocks it is 0, because either of them may be wrong.
fn excess(own: Timestamp, others: impl Iterator<Item = Timestamp>) -> u64 {
    let mut clocks: Vec<Timestamp> = others.chain([own]).collect();
    if clocks.len() < 3 {
        return 0;
    }
    clocks.sort_unstable();
    let median = clocks[(clocks.len() - 1) / 2];
    own.millis_since(median.plus_millis(AHEAD_MAX.as_millis() as i64))
}

/// The times that the clocks of other nodes should show now.
fn others(view: &View, own: NodeId) -> Vec<Timestamp> {
    let now = Instant::now();
    view.iter()
        .filter(|(node, known)| **node != own && known.age(now) < REPORT_AGE_MAX)
        .map(|(_, known)| {
            let age = known.age(now).as_millis() as i64;
            known.report.observed_at.plus_millis(age)
        })
        .collect()
}

/// How far this node's clock is ahead beyond the limit. Stamps leave out this much.
pub fn correction(network: &Network) -> Duration {
    let others = others(&network.view().borrow(), network.own());
    Duration::from_millis(excess(now(), others.into_iter()))
}

/// A comparison of the clocks.
#[derive(Debug, Clone, Copy)]
struct Look {
    at: Instant,
    /// The time of this node's clock.
    own: Timestamp,
    /// Its excess, in milliseconds.
    excess: u64,
}

impl Look {
    /// This comparison, or a new one if it is old or this node's clock was set meanwhile.
    fn renewed(self, at: Instant, own: Timestamp, others: impl FnOnce() -> Vec<Timestamp>) -> Self {
        let passed = at.saturating_duration_since(self.at);
        let expected = self.own.plus_millis(passed.as_millis() as i64);
        let jump = own.as_millis().abs_diff(expected.as_millis());
        if passed.max(Duration::from_millis(jump)) < INTERVAL {
            return self;
        }
        Self {
            at,
            own,
            excess: excess(own, others().into_iter()),
        }
    }
}

/// This node's clock for the catalog. If it is far ahead of most members' clocks, it is corrected.
/// Otherwise the stamps of all groups would jump to its time, and stay there until that time has
/// come.
pub fn for_stamps(network: &Network) -> impl Fn() -> Timestamp + Send + Sync + 'static + use<> {
    let (node, view) = (network.own(), network.view());
    let last = Mutex::new(Look {
        at: Instant::now(),
        own: now(),
        excess: 0,
    });
    move || {
        let mut last = last.lock();
        let (own, before) = (now(), last.excess);
        *last = last.renewed(Instant::now(), own, || others(&view.borrow(), node));
        let millis = last.excess;
        if millis > 0 && before == 0 {
            warn!(
                millis,
                "this node's clock is far ahead of most others: set it; the catalog follows theirs"
            );
        } else if millis == 0 && before > 0 {
            info!("this node's clock agrees with the others again");
        }
        own.plus_millis(-(millis as i64))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_clock_that_is_ahead_of_most_is_held_back_and_no_other_one() {
        let hour = 3_600_000;
        let excess = |own: i64, others: &[i64]| {
            let others = others.iter().copied().map(Timestamp::from_millis);
            excess(Timestamp::from_millis(own), others)
        };
        let limit = AHEAD_MAX.as_millis() as i64;
        assert_eq!(excess(hour, &[0, 10]), (hour - 10 - limit) as u64);
        assert_eq!(excess(limit, &[0, 0]), 0);
        // Others are wrong, or behind.
        assert_eq!(excess(0, &[hour, 0]), 0);
        assert_eq!(excess(hour, &[0, hour, hour]), 0);
        // One of the two is wrong.
        assert_eq!(excess(hour, &[0]), 0);
    }

    #[test]
    fn a_clock_that_jumps_is_held_back_before_it_stamps_anything() {
        let (start, zero) = (Instant::now(), Timestamp::from_millis(0));
        let at = |millis: u64, ahead: i64| {
            let own = zero.plus_millis(millis as i64 + ahead);
            (start + Duration::from_millis(millis), own)
        };
        let hour = 3_600_000;
        let before = Look {
            at: start,
            own: zero,
            excess: 0,
        };
        let (now, own) = at(10, hour);
        let ahead = before.renewed(now, own, || vec![zero, zero]);
        assert_eq!(own.millis_since(zero) - ahead.excess, 60_000);
        let (now, own) = at(900, hour);
        let soon = ahead.renewed(now, own, || panic!("it has just looked"));
        assert_eq!(soon.excess, ahead.excess);
        let (now, own) = at(910, 0);
        let set_right = soon.renewed(now, own, || vec![zero, zero]);
        assert_eq!(set_right.excess, 0);
    }
}
