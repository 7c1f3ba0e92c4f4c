//! Reads the times in a table.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, bail};
use jiff::civil::{Date, DateTime};
use jiff::tz::{AmbiguousOffset, Offset, TimeZone};

/// The minutes of a day.
pub(super) const DAY: i64 = 24 * 60;
/// Europe's times: the names in winter and in summer, and the hours ahead of UTC in winter.
const EUROPE: [(&str, &str, i64); 4] = [
    ("WET", "WEST", 0),
    ("CET", "CEST", 1),
    ("MEZ", "MESZ", 1),
    ("EET", "EEST", 2),
];

/// What the times of a table mean.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Times {
    /// The table is one day, and dates are ignored.
    OfDay,
    /// The table is a period. Times without a date are on the first day of 1970.
    Dated,
}

impl Times {
    pub(super) const fn form(self) -> &'static str {
        match self {
            Self::OfDay => {
                "a day has a header such as `hour,site,carbon,price`, and rows such as `7,dresden,412,0.14`"
            }
            Self::Dated => {
                "a trace has a header such as `time,zone,carbon,price` or `time,DE [EUR/MWh],FR [EUR/MWh]`, and rows such as `2025-01-15T07:00Z,DE,412,0.14`"
            }
        }
    }

    pub(super) const fn if_twice(self) -> &'static str {
        match self {
            Self::OfDay => "a file has one day",
            Self::Dated => {
                "remove one. If summer time ends there, name the time zone, as in --time-zone Europe/Berlin"
            }
        }
    }
}

/// Reads the times under one header, row by row.
pub(super) struct Clock {
    times: Times,
    /// The name of the zone of times without an offset, with its rules if they are known.
    zone: (String, Option<TimeZone>),
    /// Whether `01/02/2025` is in February. Countries differ, so only a known export says so.
    pub(super) is_day_first: bool,
    /// Whether `02:00-03:00` is an interval, and not a time three hours behind UTC.
    pub(super) has_ranges: bool,
    /// Whether a few rows may have the right local time with a wrong offset, as at Energy-Charts.
    pub(super) has_stray_offsets: bool,
    /// The day and the offset of the last row that had one, and how many offsets were replaced.
    offsets: (Option<(i64, i64)>, usize),
    /// Whether a time without an offset was read.
    has_local: bool,
    /// For each site: its last minute, and its minutes in repeated hours.
    read: BTreeMap<String, (i64, BTreeSet<i64>)>,
}

impl Clock {
    /// `label` is the time zone that the header names. `given` counts if that is none or unknown.
    pub(super) fn new(times: Times, label: Option<&str>, given: Option<&TimeZone>) -> Self {
        let label = label.map(str::to_uppercase);
        let first = label.as_deref().and_then(|label| label.split('/').next());
        let european = EUROPE.iter().find(|(winter, ..)| first == Some(*winter));
        let zone = match (european, given) {
            (Some((winter, summer, ahead)), _) => {
                let (begin, end) = (ahead + 1, ahead + 2);
                let rules = format!("{winter}{}{summer},M3.5.0/{begin},M10.5.0/{end}", -ahead);
                (format!("{winter}/{summer}"), TimeZone::posix(&rules).ok())
            }
            (None, Some(given)) if first != Some("UTC") => {
                let name = given.iana_name().unwrap_or_default();
                (name.to_owned(), Some(given.clone()))
            }
            _ if first == Some("UTC") => ("UTC".to_owned(), Some(TimeZone::UTC)),
            _ => match label {
                Some(label) => (label, None),
                None => (
                    "UTC, unless you give --time-zone".to_owned(),
                    Some(TimeZone::UTC),
                ),
            },
        };
        Self {
            times,
            zone,
            is_day_first: false,
            has_ranges: false,
            has_stray_offsets: false,
            offsets: (None, 0),
            has_local: false,
            read: BTreeMap::new(),
        }
    }

    /// How the times were read, for people.
    pub(super) fn understood(&self) -> String {
        match (self.has_local, self.offsets.1) {
            (true, _) => format!("times in {}", self.zone.0),
            (false, 0) => "times with their offsets".to_owned(),
            (false, wrong) => format!("times with their offsets, {wrong} of them corrected"),
        }
    }

    /// The minute of the day, or since 1970, at which a row of `site` begins. `date` is the cell of
    /// a column of its own.
    pub(super) fn minute(
        &mut self,
        site: &str,
        date: Option<&str>,
        cell: &str,
    ) -> anyhow::Result<i64> {
        let start = cell.split(" - ").next().unwrap_or(cell);
        let start = start.split('–').next().unwrap_or(start).trim();
        let english = english(date, start);
        let time = english.as_deref().unwrap_or(start);
        let (own, clock) = match time.split_once([' ', 'T']) {
            Some((date, clock)) => (Some(date), clock.trim()),
            None if self.times == Times::Dated && self.days(time).is_some() => (Some(time), "0"),
            None => (None, time),
        };
        let (clock, offset) =
            clock.split_at(clock.find(['+', '-', 'Z', ' ']).unwrap_or(clock.len()));
        if self.times == Times::OfDay {
            let wrong = || format!("`{cell}` is no time of day: write 0 to 23, or 07:15");
            return minute_of(clock).with_context(wrong);
        }
        let date = own.or(date);
        let days = date.map_or(Some(0), |date| self.days(date));
        let days = days.with_context(|| {
            let date = date.unwrap_or_default();
            format!("`{date}` is no date: write 2025-01-15, or 15.01.2025")
        })?;
        let wrong =
            || format!("`{cell}` is no time: write 2025-01-15T07:00Z, or 2025-01-15 08:00+01:00");
        let local = days * DAY + minute_of(clock).with_context(wrong)?;
        match offset.trim() {
            "" => self.in_utc(site, local, cell),
            end if self.has_ranges && end.starts_with('-') => self.in_utc(site, local, cell),
            offset => Ok(local - self.corrected(days, offset_of(offset).with_context(wrong)?)),
        }
    }

    /// The offset that counts for a row. Europe's clocks change only in March and in October.
    fn corrected(&mut self, day: i64, mut offset: i64) -> i64 {
        if let Some((last_day, last)) = self.offsets.0
            && self.has_stray_offsets
            && last != offset
            && last_day.abs_diff(day) <= 1
            && jiff::Timestamp::from_second(day * DAY * 60)
                .is_ok_and(|time| !matches!(Offset::UTC.to_datetime(time).month(), 3 | 10))
        {
            offset = last;
            self.offsets.1 += 1;
        }
        self.offsets.0 = Some((day, offset));
        offset
    }

    /// Converts a local minute. In the hour that autumn repeats, the order of the rows decides.
    fn in_utc(&mut self, site: &str, local: i64, cell: &str) -> anyhow::Result<i64> {
        let (name, Some(zone)) = &self.zone else {
            bail!(
                "the time zone `{}` is unknown: name it, as in --time-zone Europe/Berlin",
                self.zone.0
            );
        };
        self.has_local = true;
        let civil = Offset::UTC.to_datetime(jiff::Timestamp::from_second(local * 60)?);
        let at = |offset: Offset| local - i64::from(offset.seconds()) / 60;
        let (last, repeated) = self.read.entry(site.to_owned()).or_default();
        *last = match zone.to_ambiguous_timestamp(civil).offset() {
            AmbiguousOffset::Unambiguous { offset } => at(offset),
            AmbiguousOffset::Gap { .. } => bail!(
                "`{cell}` does not exist in {name}, because summer time begins: remove the row, or check the time zone"
            ),
            AmbiguousOffset::Fold { before, after } => {
                let mut both = [at(before), at(after)];
                if *last > at(after) {
                    both.reverse();
                }
                let unused = both.into_iter().find(|minute| repeated.insert(*minute));
                unused.unwrap_or(both[0])
            }
        };
        Ok(*last)
    }

    /// The days since 1970.
    fn days(&self, text: &str) -> Option<i64> {
        let forms = ["%Y-%m-%d", "%d.%m.%Y", "%Y/%m/%d"].into_iter();
        let mut forms = forms.chain(self.is_day_first.then_some("%d/%m/%Y"));
        let date = forms.find_map(|form| {
            Date::strptime(form, text)
                .ok()
                .filter(|date| date.year() >= 1970)
        })?;
        Some(date.duration_since(Date::constant(1970, 1, 1)).as_hours() / 24)
    }
}

/// Whether a time ends like `02:00-03:00`, with an end at most an hour after its start.
pub(super) fn is_range(cell: &str) -> bool {
    let clock = cell.rsplit(' ').next().unwrap_or(cell);
    let length = clock.split_once('-').and_then(|(start, end)| {
        let end = minute_of(end).or(matches!(end, "24" | "24:00").then_some(DAY))?;
        Some((end - minute_of(start)?).rem_euclid(DAY))
    });
    matches!(length, Some(1..=60))
}

/// Rewrites `Jan 15, 2025 7:00 PM` as `2025-01-15T19:00:00`.
fn english(date: Option<&str>, time: &str) -> Option<String> {
    let whole = format!("{} {}", date.unwrap_or_default(), time.strip_suffix('M')?);
    let whole = Vec::from_iter(whole.split_whitespace()).join(" ") + "M";
    let read = DateTime::strptime("%b %d, %Y %I:%M %p", whole);
    Some(read.ok()?.to_string())
}

/// Reads `7`, `07:15` or `07:15:00`.
fn minute_of(text: &str) -> Option<i64> {
    let mut parts = text.split(':');
    let hour: u8 = parts.next()?.trim_end_matches(".0").parse().ok()?;
    let minute: u8 = parts.next().unwrap_or("0").parse().ok()?;
    (hour < 24 && minute < 60).then(|| i64::from(hour) * 60 + i64::from(minute))
}

/// The minutes that a time is ahead of UTC.
fn offset_of(text: &str) -> Option<i64> {
    let Some(length) = text.strip_prefix(['+', '-']) else {
        let name = text.trim_matches(['(', ')']);
        let mut named = EUROPE.iter().flat_map(|(winter, summer, ahead)| {
            [(*winter, ahead * 60), (*summer, ahead * 60 + 60)]
        });
        let european = named.find(|(known, _)| *known == name);
        let european = european.map(|(_, ahead)| ahead);
        return european.or(matches!(name, "Z" | "UTC").then_some(0));
    };
    let (hours, minutes) = length.split_at_checked(2)?;
    let length = minute_of(&format!("{hours}:0{}", minutes.trim_start_matches(':')))?;
    let ahead = if text.starts_with('-') {
        -length
    } else {
        length
    };
    // No place has another offset, so this is the end of an interval.
    (-12 * 60..=14 * 60).contains(&ahead).then_some(ahead)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_reads_the_same_as_people_write_it() {
        let mut clock = Clock::new(Times::Dated, None, None);
        for (date, time) in [
            (None, "2025-01-15T00:00:00.000Z"),
            (None, "2025-01-15 01:00+01:00"),
            (None, "2025-01-14T20:30-0330"),
            (None, "2025-01-15 00:00:00 UTC"),
            (None, "15.01.2025 0:00"),
            (None, "15.01.2025 01:00 (CET) - 15.01.2025 02:00"),
            (None, "2025/01/15"),
            (None, "Jan 15, 2025 12:00\u{202f}AM"),
            (Some("Jan 15, 2025"), "12:00 AM"),
            (Some("2025-01-15"), "0"),
            (Some("2025-01-15"), "00:00 - 04:00"),
        ] {
            let minute = clock.minute("", date, time).unwrap();
            assert_eq!(minute * 60, 1_736_899_200, "{time}");
        }
        for wrong in [
            "01/02/2025 07:00",
            "2025-02-30 07:00",
            "2025-01-15 7:00 PM",
            "15.01.25 7:00",
            "2025-01-15 12:00-16:00",
        ] {
            let error = clock.minute("", None, wrong).unwrap_err();
            assert!(error.to_string().contains(": write 2025"), "{error}");
        }
    }

    #[test]
    fn the_repeated_hour_follows_the_order_of_the_rows() {
        let mut times = ["01:30", "02:00", "02:30", "02:00", "02:30", "03:00"];
        for step in [30, -30] {
            let mut clock = Clock::new(Times::Dated, Some("cet/cest"), None);
            let minutes = times.map(|time| clock.minute("", Some("26.10.2025"), time).unwrap());
            assert!(
                minutes.windows(2).all(|pair| pair[1] - pair[0] == step),
                "{minutes:?}"
            );
            times.reverse();
        }
    }
}
