//! What a site takes under a power limit, and what it gives up above one. All amounts are watts.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use krake_model::{AppUid, Timestamp};

/// Sums of watts may differ by this much without meaning to.
const ROUNDING: f64 = 1e-6;

/// A value, and the published times from which other values hold.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Schedule {
    /// The value before the first step.
    pub present: f64,
    /// The steps, in order.
    pub future: Vec<(Timestamp, f64)>,
}

impl Schedule {
    /// The value at a time.
    pub fn at(&self, time: Timestamp) -> f64 {
        let step = self.future.iter().rfind(|(from, _)| *from <= time);
        step.map_or(self.present, |(_, value)| *value).max(0.0)
    }

    /// The lowest value from now until an end. Without an end, it is the present one.
    pub fn lowest(&self, now: Timestamp, until: Option<Timestamp>) -> f64 {
        let values = self.times(now, until).map(|time| self.at(time));
        values.fold(f64::INFINITY, f64::min)
    }

    /// The present, and the steps between it and an end.
    fn times(&self, now: Timestamp, until: Option<Timestamp>) -> impl Iterator<Item = Timestamp> {
        let later = self.future.iter().map(|(from, _)| *from);
        let later = later.filter(move |from| now < *from && Some(*from) < until);
        [now].into_iter().chain(later)
    }
}

/// What an application draws.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Draw {
    /// Its watts.
    pub watts: f64,
    /// Its end, if it has only Jobs of known duration.
    pub until: Option<Timestamp>,
}

/// Why new work may not start beside the others.
pub fn objection(limit: &Schedule, others: &[Draw], new: Draw, now: Timestamp) -> Option<String> {
    let mut times = limit.times(now, new.until).filter(|_| new.watts > 0.0);
    times.find_map(|time| {
        // A Job that is overdue may end at any time, or never.
        let draws = |one: &&Draw| one.until.is_none_or(|until| time < until || until <= now);
        let used: f64 = others.iter().filter(draws).map(|one| one.watts).sum();
        let (limit, needed) = (limit.at(time), new.watts);
        let left = (limit - used).max(0.0);
        let is_over = needed > left + ROUNDING;
        // Rounding must not make the two look equal.
        let (needed, left) = ((needed * 10.0).ceil() / 10.0, (left * 10.0).floor() / 10.0);
        let shown = (limit * 10.0).round() / 10.0;
        is_over.then(|| match time == now {
            true => format!("it needs {needed:.1} W, and the site's power limit of {shown} W leaves only {left:.1} W"),
            false => format!(
                "it would still run at {}, when the site's power limit of {shown} W leaves {left:.1} W of the {needed:.1} W that it needs",
                time.to_seconds_string()
            ),
        })
    })
}

/// How an application can stop drawing power at the site.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Way {
    /// It is a preemptible Job with this priority, assigned at this time.
    Stops(i64, Timestamp),
    /// It has no data and no Job, and may move.
    Moves,
    /// It stays.
    Stays,
}

/// An application at the site that is not leaving.
#[derive(Clone, Debug)]
pub struct Tenant {
    /// Its identity.
    pub uid: AppUid,
    /// Its namespace.
    pub namespace: String,
    /// What it draws.
    pub watts: f64,
    /// How it can leave.
    pub way: Way,
}

/// The tenants that have to leave until the rest is within the limit, or cannot leave.
///
/// Jobs go first: those of the namespace that draws most, with the lowest priority and the latest
/// start. Then the largest applications move, so that few have to.
pub fn shed(limit: f64, tenants: &[Tenant]) -> Vec<&Tenant> {
    let mut shares = BTreeMap::<&str, f64>::new();
    for one in tenants {
        *shares.entry(&one.namespace).or_default() += one.watts;
    }
    let mut able = Vec::from_iter(tenants.iter().filter(|one| one.watts > 0.0));
    let mut gone = Vec::new();
    while shares.values().sum::<f64>() > limit + ROUNDING {
        let milliwatts = |watts: f64| (watts * 1000.0) as u64;
        let ranked = able.iter().enumerate().filter_map(|(at, one)| {
            let share = milliwatts(shares[one.namespace.as_str()]);
            let job = match one.way {
                Way::Stops(priority, since) => Some((share, Reverse(priority), since)),
                Way::Moves => None,
                Way::Stays => return None,
            };
            Some((job, milliwatts(one.watts), at))
        });
        let Some((.., at)) = ranked.max() else {
            break;
        };
        let next = able.remove(at);
        *shares.entry(&next.namespace).or_default() -= next.watts;
        gone.push(next);
    }
    gone
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: i64) -> Timestamp {
        Timestamp::from_millis(seconds * 1000)
    }

    #[test]
    fn a_job_starts_within_the_limit_and_does_not_run_into_a_lower_one() {
        let limit = Schedule {
            present: 100.0,
            future: vec![(at(60), 40.0), (at(120), 100.0)],
        };
        let lowest = [None, Some(at(60)), Some(at(200))].map(|end| limit.lowest(at(0), end));
        assert_eq!(lowest, [100.0, 100.0, 40.0]);
        let draw = |watts, until: Option<i64>| Draw {
            watts,
            until: until.map(at),
        };
        let others = [draw(20.0, None), draw(50.0, Some(30))];
        let starts =
            |watts, until, now| objection(&limit, &others, draw(watts, until), at(now)).is_none();
        assert!(starts(30.0, None, 0) && !starts(31.0, None, 0));
        assert!(starts(30.0, Some(60), 0) && !starts(30.0, Some(61), 0));
        assert!(
            starts(20.0, Some(200), 0),
            "the other Job has ended by then"
        );
        assert!(!starts(20.0, Some(200), 31), "the other Job is overdue");
        assert!(!starts(1.0, None, 60) && starts(0.0, None, 60) && starts(30.0, None, 120));
    }

    #[test]
    fn jobs_stop_before_applications_move_and_nothing_else_goes() {
        let all = [
            ("a", 20.0, Way::Stops(5, at(9))),
            ("a", 20.0, Way::Stops(0, at(1))),
            ("a", 20.0, Way::Stops(0, at(2))),
            ("b", 30.0, Way::Stops(9, at(0))),
            ("c", 10.0, Way::Moves),
            ("c", 40.0, Way::Moves),
            ("c", 50.0, Way::Stays),
        ];
        let tenants = Vec::from_iter((0..).zip(all).map(|(at, (namespace, watts, way))| Tenant {
            uid: AppUid::new(uuid::Uuid::from_u128(at)),
            namespace: namespace.to_owned(),
            watts,
            way,
        }));
        let gone = |limit| {
            let gone = shed(limit, &tenants).into_iter();
            Vec::from_iter(gone.map(|one| one.uid.as_uuid().as_u128()))
        };
        assert!(gone(190.0).is_empty());
        assert_eq!(gone(149.0), [2, 1, 3]);
        assert_eq!(gone(99.0), [2, 1, 3, 0, 5]);
        assert_eq!(gone(0.0), [2, 1, 3, 0, 5, 4]);
    }
}
