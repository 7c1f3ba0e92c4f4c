//! The signs of life on a control link, which also measure its round-trip time.

use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

use crate::challenges::Notices;
use crate::unready::Changes;

/// The longest pause that another gateway may announce.
const PAUSE_MAX: Duration = Duration::from_secs(60);

/// A sign of life. Its times are microseconds.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Beat {
    /// The time on the sender's clock.
    sent: u64,
    /// The last `sent` that the sender has received, plus the time for which it has held that.
    echo: Option<u64>,
    /// The time until the next one.
    pause: u64,
    /// The pods at the sender that have changed since the last one.
    #[serde(default, skip_serializing_if = "Changes::is_empty")]
    pub(crate) pods: Changes,
    /// The notices about challenges that have changed since the last one.
    #[serde(default, skip_serializing_if = "Notices::is_empty")]
    pub(crate) notices: Notices,
}

impl Beat {
    /// The time until the next one.
    pub(crate) fn pause(&self) -> Duration {
        Duration::from_micros(self.pause).min(PAUSE_MAX)
    }
}

/// One end of a control link. The clocks of the two ends are never compared.
pub(crate) struct Pulse {
    begun: Instant,
    /// The last `sent` of the other end, and when it came.
    heard: Option<(u64, Instant)>,
}

fn micros(time: Duration) -> u64 {
    u64::try_from(time.as_micros()).unwrap_or(u64::MAX)
}

impl Pulse {
    pub(crate) const fn new(begun: Instant) -> Self {
        Self { begun, heard: None }
    }

    pub(crate) fn beat(&self, now: Instant, pause: Duration) -> Beat {
        Beat {
            sent: micros(now - self.begun),
            echo: (self.heard).map(|(sent, at)| sent.saturating_add(micros(now - at))),
            pause: micros(pause),
            pods: Changes::new(),
            notices: Notices::new(),
        }
    }

    /// Takes a beat of the other end. Returns the round-trip time, if the beat tells it.
    pub(crate) fn hear(&mut self, now: Instant, beat: Beat) -> Option<Duration> {
        self.heard = Some((beat.sent, now));
        Some((now - self.begun).saturating_sub(Duration::from_micros(beat.echo?)))
    }
}

/// The estimate after one more measurement. A busy moment only ever makes one too long, so the
/// estimate falls at once and rises slowly.
pub(crate) fn smoothed(before: Option<Duration>, measured: Duration) -> Duration {
    before.map_or(measured, |before| measured.min((before * 7 + measured) / 8))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_round_trip_leaves_out_the_time_between_beats() {
        let (begun, millis) = (Instant::now(), Duration::from_millis);
        let at = |time| begun + millis(time);
        let (mut one, mut other) = (Pulse::new(at(0)), Pulse::new(at(70)));
        assert_eq!(other.hear(at(120), one.beat(at(100), millis(500))), None);
        let answer = other.beat(at(400), millis(500));
        assert_eq!(one.hear(at(430), answer), Some(millis(50)));
        assert_eq!(smoothed(Some(millis(50)), millis(130)), millis(60));
        assert_eq!(smoothed(Some(millis(50)), millis(20)), millis(20));
    }
}
