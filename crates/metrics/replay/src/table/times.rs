//! Reads the times in a table.

use anyhow::Context as _;
use jiff::civil::Date;

/// What the times of a table mean.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Times {
    /// The table is one day, and dates are ignored.
    OfDay,
    /// The table is a period. Times without an offset are in UTC, and those without a date are on
    /// the first day of 1970.
    Dated,
}

impl Times {
    pub(super) const fn form(self) -> &'static str {
        match self {
            Self::OfDay => {
                "a day has a header such as `hour,site,carbon,price`, and rows such as `7,dresden,412,0.14`"
            }
            Self::Dated => {
                "a trace has a header such as `time,zone,carbon,price`, and rows such as `2025-01-15T07:00Z,DE,412,0.14`"
            }
        }
    }

    pub(super) const fn if_twice(self) -> &'static str {
        match self {
            Self::OfDay => "a file has one day",
            Self::Dated => {
                "remove one. If summer time ends there, write times in UTC or with their offsets"
            }
        }
    }

    /// The minute of the day, or since 1970. `date` is the cell of a column of its own.
    pub(super) fn minute(self, date: Option<&str>, time: &str) -> anyhow::Result<i64> {
        let (own, clock) = match time.split_once([' ', 'T']) {
            Some((date, clock)) => (Some(date), clock.trim()),
            None if self == Self::Dated && date_of(time).is_some() => (Some(time), "0"),
            None => (None, time),
        };
        let (clock, offset) =
            clock.split_at(clock.find(['+', '-', 'Z', ' ']).unwrap_or(clock.len()));
        if self == Self::OfDay {
            let wrong = || format!("`{time}` is no time of day: write 0 to 23, or 07:15");
            return minute_of(clock).with_context(wrong);
        }
        let date = own.or(date);
        let days = date.map_or(Some(0), date_of).with_context(|| {
            let date = date.unwrap_or_default();
            format!("`{date}` is no date: write 2025-01-15, or 15.01.2025")
        })?;
        let both = minute_of(clock).zip(offset_of(offset.trim()));
        let (minute, offset) = both.with_context(|| {
            format!("`{time}` is no time: write 2025-01-15T07:00Z, or 2025-01-15 08:00+01:00")
        })?;
        Ok(days * 24 * 60 + minute - offset)
    }
}

/// The days since 1970. A date with slashes counts only if its year comes first, because countries
/// differ in the order of the rest.
fn date_of(text: &str) -> Option<i64> {
    let mut forms = ["%Y-%m-%d", "%d.%m.%Y", "%Y/%m/%d"].into_iter();
    let date = forms.find_map(|form| {
        Date::strptime(form, text)
            .ok()
            .filter(|date| date.year() >= 1970)
    })?;
    Some(date.duration_since(Date::constant(1970, 1, 1)).as_hours() / 24)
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
        return matches!(text, "" | "Z" | "UTC").then_some(0);
    };
    let (hours, minutes) = length.split_at_checked(2)?;
    let length = minute_of(&format!("{hours}:0{}", minutes.trim_start_matches(':')))?;
    Some(if text.starts_with('-') {
        -length
    } else {
        length
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_reads_the_same_as_people_write_it() {
        for (date, time) in [
            (None, "2025-01-15T00:00:00.000Z"),
            (None, "2025-01-15 01:00+01:00"),
            (None, "2025-01-14T20:30-0330"),
            (None, "2025-01-15 00:00:00 UTC"),
            (None, "15.01.2025 0:00"),
            (None, "2025/01/15"),
            (Some("2025-01-15"), "0"),
        ] {
            assert_eq!(
                Times::Dated.minute(date, time).unwrap() * 60,
                1_736_899_200,
                "{time}"
            );
        }
        for wrong in [
            "01/02/2025 07:00",
            "2025-02-30 07:00",
            "2025-01-15 7:00 PM",
            "15.01.25 7:00",
        ] {
            let error = Times::Dated.minute(None, wrong).unwrap_err();
            assert!(error.to_string().contains(": write 2025"), "{error}");
        }
    }
}
