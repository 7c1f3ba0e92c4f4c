//! Forecasts: the values of a metric in the coming hours, published by a source or guessed.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::time::Timestamp;

/// The hours of a forecast, with the present one.
pub const HOURS_MAX: usize = 48;
/// The hours of history from which a site guesses: a week.
pub const PAST_HOURS: usize = 7 * 24;
/// The share of a deviation from the usual value that is expected to remain after an hour.
const LASTING: f64 = 0.95;

/// Where the values of a forecast come from.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub enum Origin {
    /// A source has published all of them.
    Published,
    /// The site has guessed all of them from its history.
    Guessed,
    /// Some are published, and the others guessed.
    PartlyGuessed,
}

impl Origin {
    /// The origin of a value that is computed from two others.
    #[must_use]
    pub fn and(self, other: Self) -> Self {
        if self == other {
            self
        } else {
            Self::PartlyGuessed
        }
    }

    /// The words that people read.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Published => "published",
            Self::Guessed => "guessed",
            Self::PartlyGuessed => "partly guessed",
        }
    }
}

/// The means of a metric in the hours after the present one. The present value stands for the rest
/// of the present hour, and the last value for all later hours.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Forecast {
    /// The start of the present hour, by the site's clock.
    pub start: Timestamp,
    /// The length of an hour in milliseconds. Only testnets shorten it.
    pub hour_millis: u32,
    /// The mean of each later hour.
    pub values: Vec<f32>,
    /// How many of `values` a source has published. The site has guessed the others.
    pub published: u8,
}

impl Forecast {
    /// Continues a metric from its present value.
    ///
    /// `future` has what a source has published: the times from which other values hold, in order.
    /// `past` has the means of the hours before the present one, oldest first.
    ///
    /// An hour that is not published is guessed: the usual value at that time of day, plus the last
    /// known deviation from the usual, which fades.
    pub fn new(
        now: Timestamp,
        hour_millis: u32,
        present: f64,
        future: &[(Timestamp, f64)],
        past: &[Option<f64>],
    ) -> Self {
        let hour = i64::from(hour_millis.max(1));
        let start = now.plus_millis(-now.as_millis().rem_euclid(hour));
        let mut values = published(start, hour, present, future);
        let published = values.len();
        let usual = usual(past);
        let last = values.last().map_or(present, |last| f64::from(*last));
        if let Some(expected) = usual[published % 24] {
            let mut deviation = last - expected;
            let mut level = expected;
            for later in published + 1..HOURS_MAX {
                deviation *= LASTING;
                level = usual[later % 24].unwrap_or(level);
                values.push((level + deviation) as f32);
            }
        }
        // Other nodes refuse a report with a number that is not finite.
        let finite = values.iter().take_while(|value| value.is_finite()).count();
        values.truncate(finite);
        Self {
            start,
            hour_millis,
            published: published.min(finite) as u8,
            values,
        }
    }

    /// The start of the hour that is so many hours after the present one.
    pub fn time_of(&self, later: usize) -> Timestamp {
        let hour = i64::from(self.hour_millis);
        self.start.plus_millis(later as i64 * hour)
    }

    /// How many hours after the present one a time is. 0 for an earlier time.
    pub fn hour_of(&self, time: Timestamp) -> usize {
        (time.millis_since(self.start) / u64::from(self.hour_millis.max(1))) as usize
    }

    /// The mean from one time to a later one.
    pub fn mean(&self, present: f64, from: Timestamp, to: Timestamp) -> f64 {
        let to = to.max(from.plus_millis(1));
        let (mut sum, mut done) = (0.0, from);
        let mut later = self.hour_of(from).min(self.values.len());
        while done < to {
            let end = match later < self.values.len() {
                true => self.time_of(later + 1).min(to),
                false => to,
            };
            // Summing differences keeps a value that does not change exact.
            if let Some(at) = later.checked_sub(1) {
                sum += (f64::from(self.values[at]) - present) * end.millis_since(done) as f64;
            }
            (done, later) = (end, later + 1);
        }
        present + sum / to.millis_since(from) as f64
    }

    /// Where the values come from that count before a time.
    pub fn origin(&self, before: Timestamp) -> Origin {
        match usize::from(self.published) {
            0 => Origin::Guessed,
            published if before <= self.time_of(published + 1) => Origin::Published,
            _ => Origin::PartlyGuessed,
        }
    }

    /// Whether it is within the bounds of a report.
    pub fn is_valid(&self) -> bool {
        self.hour_millis > 0
            && (usize::from(self.published)..HOURS_MAX).contains(&self.values.len())
            && self.values.iter().all(|value| value.is_finite())
    }
}

/// The means of the hours after `start`, up to the one in which the last step begins.
fn published(start: Timestamp, hour: i64, present: f64, future: &[(Timestamp, f64)]) -> Vec<f32> {
    let mut steps = future.iter().peekable();
    let mut value = present;
    let mut means = Vec::new();
    for later in 1..HOURS_MAX as i64 {
        let mut done = start.plus_millis(later * hour);
        let end = done.plus_millis(hour);
        if future.last().is_none_or(|(last, _)| *last < done) {
            break;
        }
        let mut sum = 0.0;
        while let Some((time, next)) = steps.next_if(|(time, _)| *time < end) {
            sum += value * time.millis_since(done) as f64;
            (done, value) = (done.max(*time), *next);
        }
        sum += value * end.millis_since(done) as f64;
        means.push((sum / hour as f64) as f32);
    }
    means
}

/// The mean at each time of day, beginning with that of the present hour.
fn usual(past: &[Option<f64>]) -> [Option<f64>; 24] {
    let mut sums = [(0.0, 0.0); 24];
    for (earlier, value) in past.iter().rev().take(PAST_HOURS).enumerate() {
        if let Some(value) = value {
            let (sum, count) = &mut sums[23 - earlier % 24];
            (*sum, *count) = (*sum + value, *count + 1.0);
        }
    }
    sums.map(|(sum, count)| (count > 0.0).then(|| sum / count))
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: u32 = 3_600_000;

    fn at(hours: f64) -> Timestamp {
        Timestamp::from_millis((hours * f64::from(HOUR)) as i64)
    }

    #[test]
    fn published_steps_become_the_means_of_full_hours() {
        let future = [(10.75, 20.0), (11.5, 40.0), (13.0, 8.0)].map(|(h, value)| (at(h), value));
        let forecast = Forecast::new(at(10.5), HOUR, 5.0, &future, &[]);
        assert_eq!(forecast.start, at(10.0));
        assert_eq!(forecast.values, [30.0, 40.0, 8.0]);
        assert_eq!(forecast.mean(5.0, at(10.5), at(11.5)), 17.5);
        assert_eq!(forecast.mean(5.0, at(12.0), at(16.0)), 16.0);
        assert_eq!(forecast.mean(5.0, at(9.0), at(11.0)), 5.0);
        let origins = [14.0, 14.5].map(|before| forecast.origin(at(before)));
        assert_eq!(origins, [Origin::Published, Origin::PartlyGuessed]);
    }

    #[test]
    fn without_a_history_the_guess_is_the_present_value() {
        let forecast = Forecast::new(at(3.2), HOUR, 0.1, &[], &[Some(7.0); 5]);
        assert_eq!(forecast.mean(0.1, at(3.0), at(11.0)), 0.1);
        assert_eq!(forecast.origin(at(11.0)), Origin::Guessed);
    }

    #[test]
    fn a_guess_follows_the_usual_day_while_the_deviation_fades() {
        // The third hour from now is usually clean.
        let day = (0..24).map(|later| Some(if later == 3 { 100.0 } else { 300.0 }));
        let past: Vec<_> = day.clone().chain(day).collect();
        let forecast = Forecast::new(at(48.0), HOUR, 400.0, &[], &past);
        assert_eq!(forecast.values[..3], [395.0, 390.25, 185.7375]);
        assert!(forecast.is_valid() && forecast.values.len() == HOURS_MAX - 1);
        // After published hours, the last of them has the deviation.
        let forecast = Forecast::new(at(48.0), HOUR, 400.0, &[(at(50.0), 200.0)], &past);
        assert_eq!(forecast.values[..3], [400.0, 200.0, 5.0]);
        assert_eq!(forecast.published, 2);
    }

    #[test]
    fn a_number_too_large_for_a_report_ends_the_forecast() {
        let future = [(at(1.0), 1.0), (at(2.0), 1e300)];
        let forecast = Forecast::new(at(0.0), HOUR, 1.0, &future, &[]);
        assert!(forecast.is_valid() && forecast.values == [1.0]);
    }
}
