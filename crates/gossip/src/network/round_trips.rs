//! The round-trip time to a member, from the latest pings.

use std::collections::VecDeque;
use std::time::Duration;

/// How many pings count, as in the clock filter of NTP (RFC 5905 §10).
const SAMPLES: usize = 8;

/// The latest measurements of the way to one member.
#[derive(Debug, Default)]
pub(super) struct RoundTrips(VecDeque<Duration>);

impl RoundTrips {
    pub(super) fn note(&mut self, time: Duration) {
        if self.0.len() == SAMPLES {
            self.0.pop_front();
        }
        self.0.push_back(time);
    }

    /// The shortest of them. A busy node answers late, which says nothing about the network. A mean
    /// would change the site's score, and applications would move because of it.
    pub(super) fn shortest(&self) -> Duration {
        self.0.iter().copied().min().unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn late_answers_count_only_when_all_are_late() {
        let mut trips = RoundTrips::default();
        let mut after = |millis| {
            trips.note(Duration::from_millis(millis));
            trips.shortest().as_millis()
        };
        assert_eq!([after(300), after(20)], [300, 20]);
        for _ in 1..SAMPLES {
            assert_eq!(after(400), 20);
        }
        assert_eq!(after(400), 400);
    }
}
