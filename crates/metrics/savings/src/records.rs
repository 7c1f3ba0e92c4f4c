//! What sites store. The records are JSON, and their times are milliseconds since 1970.

use std::collections::BTreeMap;
use std::time::Duration;

use krake_model::several::SlotNumber;
use krake_model::{AppKey, AppUid};
use serde::{Deserialize, Serialize};

use crate::power::{Size, Watts};

/// The length of the history: 90 days.
pub const HOURS_KEPT: i64 = 90 * 24;

/// A time from the first value up to, but without, the second.
pub(crate) type Span = (i64, i64);

/// The time that counts as one hour. Only testnets shorten it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Hour(std::num::NonZeroU32);

impl Default for Hour {
    fn default() -> Self {
        Self::of(Duration::from_secs(3600))
    }
}

impl Hour {
    /// An hour of this length, which is limited to between a millisecond and a real hour.
    pub fn of(length: Duration) -> Self {
        let millis = std::num::NonZeroU32::new(length.as_millis().min(3_600_000) as u32);
        Self(millis.unwrap_or(std::num::NonZeroU32::MIN))
    }

    /// Its length in milliseconds.
    pub fn millis(self) -> i64 {
        i64::from(self.0.get())
    }

    /// Milliseconds between two looks of a site at its applications: 15 s in a real hour.
    pub fn sampled_every(self) -> i64 {
        (self.millis() / 240).max(100)
    }

    /// Milliseconds between two writes of a site to the catalog: 5 minutes in a real hour.
    pub fn saved_every(self) -> i64 {
        (self.millis() / 12).max(1000)
    }

    /// The start of the day that contains `time`.
    pub fn day_of(self, time: i64) -> i64 {
        time - time.rem_euclid(24 * self.millis())
    }

    /// The means of a metric in the `count` hours before the one that contains `now`, oldest first.
    pub fn means_before<'a>(
        self,
        now: i64,
        count: usize,
        days: impl Iterator<Item = &'a Day>,
        metric: &str,
    ) -> Vec<Option<f64>> {
        let first = now.div_euclid(self.millis()) - count as i64;
        let mut means = vec![None; count];
        for day in days.filter(|day| day.hour == self) {
            let positions = day.start.div_euclid(self.millis()) - first..;
            for (at, mean) in positions.zip(day.metrics.get(metric).into_iter().flatten()) {
                if let Some(known) = usize::try_from(at).ok().and_then(|at| means.get_mut(at)) {
                    *known = known.or(*mean);
                }
            }
        }
        means
    }

    /// Splits a span at full hours. Yields the number of each hour since 1970, and its part.
    pub(crate) fn split(self, (from, to): Span) -> impl Iterator<Item = (i64, Span)> {
        let length = self.millis();
        let hours = from.div_euclid(length)..=(to - 1).div_euclid(length);
        let hours = hours.filter(move |_| from < to);
        hours.map(move |hour| (hour, (from.max(hour * length), to.min((hour + 1) * length))))
    }

    /// The length of a span in hours.
    pub(crate) fn count(self, (from, to): Span) -> f64 {
        (to - from) as f64 / self.millis() as f64
    }
}

/// The site of a place. A place is `SITE`, or `SITE/BACKEND` for a backend other than the default.
pub fn site_of(place: &str) -> &str {
    place.split_once('/').map_or(place, |(site, _)| site)
}

/// The values of one place on one day.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Day {
    /// The place.
    pub place: String,
    /// The start of the day.
    pub start: i64,
    /// The length of its hours.
    pub hour: Hour,
    /// The watts of the site.
    pub watts: Watts,
    /// The times that were accounted: the node ran, and the backend answered.
    pub spans: Vec<(i64, i64)>,
    /// The parts of `spans` in which the node was down. It has accounted them afterwards.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub outages: Vec<(i64, i64)>,
    /// The mean of each metric in each hour.
    pub metrics: BTreeMap<String, Vec<Option<f64>>>,
}

const fn is_first(slot: &SlotNumber) -> bool {
    *slot == 0
}

const fn is_zero(millis: &u64) -> bool {
    *millis == 0
}

/// A time in which an application ran at one place.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Run {
    /// The application's identity.
    pub uid: AppUid,
    /// Its name. A plain Job has a key of its own from its second site on. Before that, it shares
    /// the runs of its namespace.
    pub app: AppKey,
    /// Which of its sites the copy stands for. Each has its own baselines and moves.
    #[serde(default, skip_serializing_if = "is_first")]
    pub slot: SlotNumber,
    /// The place.
    pub place: String,
    /// The start.
    pub from: i64,
    /// The end. Absent while it lasts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub to: Option<i64>,
    /// The mean of the requests of its scheduled pods.
    pub size: Size,
    /// The places that the application may use. Absent if it may use all.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub allowed: Option<Vec<String>>,
    /// The place of the slot's first run, whose record may have expired.
    pub first: String,
    /// Whether the application was here already, with another size or other allowed places.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub continues: bool,
    /// Whether the application came because its site was lost or could not run it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub failover: bool,
    /// For how many milliseconds a Job has waited for a better hour.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub waited: u64,
    /// Whether it stands for Jobs that are accounted apart from the rest of the application.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub of_jobs: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Later versions must read these records, too.
    #[test]
    fn records_are_this_text() {
        let day = r#"{"place":"oslo/gpu","start":0,"hour":3600000,"watts":{"core":5.0,"gib":0.4,"gpu":250.0},"spans":[[1,2]],"metrics":{"carbon":[null,21.5]}}"#;
        let read: Day = serde_json::from_str(day).unwrap();
        assert_eq!(serde_json::to_string(&read).unwrap(), day);
        let run = r#"{"uid":"00000000-0000-0000-0000-000000000007","app":{"namespace":"default","name":"shop"},"place":"oslo","from":1,"to":2,"size":{"cores":0.5,"gib":1.0,"gpus":0.0},"allowed":["oslo"],"first":"paris","continues":true,"failover":true}"#;
        let read: Run = serde_json::from_str(run).unwrap();
        assert_eq!(serde_json::to_string(&read).unwrap(), run);
    }
}
