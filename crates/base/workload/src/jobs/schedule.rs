//! The schedule of a CronJob, in the dialect of Kubernetes' controller.

use jiff::civil::{Date, DateTime};
use jiff::tz::{TimeZone, TimeZoneDatabase};
use krake_model::Timestamp;
use serde_json::Value;

const MONTHS: [&str; 12] = [
    "jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec",
];
const WEEKDAYS: [&str; 7] = ["sun", "mon", "tue", "wed", "thu", "fri", "sat"];
/// How many days are searched. Kubernetes also gives up after five years.
const DAYS_MAX: usize = 5 * 366;
/// How many runs are compared if the time zone is not known.
const RUNS_COMPARED: usize = 8;

/// The values that one field of a schedule allows.
#[derive(Clone, Copy, Default)]
struct Field {
    bits: u64,
    is_star: bool,
}

impl Field {
    fn read(text: &str, (least, most): (u32, u32), names: &[&str]) -> Option<Self> {
        let number = |word: &str| {
            let named = names.iter().position(|one| one.eq_ignore_ascii_case(word));
            let number = named.map(|at| least + at as u32).or(word.parse().ok());
            number.filter(|number| (least..=most).contains(number))
        };
        let mut field = Self::default();
        for part in text.split(',').filter(|part| !part.is_empty()) {
            let (range, step) = match part.split_once('/') {
                Some((range, step)) => (range, Some(step.parse().ok().filter(|step| *step > 0)?)),
                None => (part, None),
            };
            let is_all = matches!(range, "*" | "?");
            let values = match range.split_once('-') {
                _ if is_all => least..=most,
                Some((from, to)) => number(from)?..=number(to)?,
                None if step.is_some() => number(range)?..=most,
                None => number(range)?..=number(range)?,
            };
            if values.is_empty() {
                return None;
            }
            let step = step.unwrap_or(1);
            field.is_star |= is_all && step == 1;
            values.step_by(step).for_each(|at| field.bits |= 1 << at);
        }
        Some(field)
    }

    const fn has(self, value: i8) -> bool {
        self.bits & (1 << value) != 0
    }
}

/// Minute, hour, day of the month, month and day of the week.
struct Schedule([Field; 5]);

impl Schedule {
    fn read(text: &str) -> Option<Self> {
        let text = match text {
            "@yearly" | "@annually" => "0 0 1 1 *",
            "@monthly" => "0 0 1 * *",
            "@weekly" => "0 0 * * 0",
            "@daily" | "@midnight" => "0 0 * * *",
            "@hourly" => "0 * * * *",
            text => text,
        };
        let [minute, hour, day, month, weekday] = Vec::from_iter(text.split_whitespace())[..]
        else {
            return None;
        };
        Some(Self([
            Field::read(minute, (0, 59), &[])?,
            Field::read(hour, (0, 23), &[])?,
            Field::read(day, (1, 31), &[])?,
            Field::read(month, (1, 12), &MONTHS)?,
            Field::read(weekday, (0, 6), &WEEKDAYS)?,
        ]))
    }

    fn has_day(&self, date: Date) -> bool {
        let [.., day, month, weekday] = self.0;
        let (by_day, by_weekday) = (
            day.has(date.day()),
            weekday.has(date.weekday().to_sunday_zero_offset()),
        );
        // If both fields name days, one of them is enough.
        month.has(date.month())
            && match day.is_star || weekday.is_star {
                true => by_day && by_weekday,
                false => by_day || by_weekday,
            }
    }

    /// The times of the runs after a time.
    fn runs(&self, zone: &TimeZone, after: jiff::Timestamp) -> impl Iterator<Item = i64> {
        let [minute, hour, ..] = self.0;
        let days = std::iter::successors(Some(zone.to_datetime(after).date()), |day| {
            day.tomorrow().ok()
        });
        let of_day = move |day: Date| {
            let hours = (0..24).filter(move |at| hour.has(*at));
            hours.flat_map(move |hour| {
                let minutes = (0..60).filter(move |at| minute.has(*at));
                minutes.map(move |minute| day.at(hour, minute, 0, 0))
            })
        };
        let days = days.take(DAYS_MAX).filter(|day| self.has_day(*day));
        let times = days.flat_map(of_day);
        let times = times.filter_map(|time: DateTime| zone.to_timestamp(time).ok());
        let later = times.filter(move |time| *time > after);
        later.map(jiff::Timestamp::as_millisecond)
    }
}

/// Checks the `schedule` of a CronJob.
///
/// # Errors
/// What to write instead, if no cluster accepts it.
pub fn check_schedule(text: &str) -> Result<(), &'static str> {
    let text = text.trim();
    match text.strip_prefix("@every ") {
        _ if text.contains("TZ") => Err("cannot have TZ or CRON_TZ: use the field timeZone"),
        Some(pause) => (pause.parse::<jiff::SignedDuration>().map(drop))
            .map_err(|_| "must have a duration in hours, minutes or seconds, such as @every 1h30m"),
        None => Schedule::read(text).map(drop).ok_or(
            "must be a word such as @daily, or five fields: minute (0-59), hour (0-23), \
             day (1-31), month (1-12) and weekday (0-6)",
        ),
    }
}

/// Checks the `timeZone` of a CronJob. All nodes use the same database, whatever their hosts have.
///
/// # Errors
/// What to write instead, if no cluster accepts it.
pub fn check_time_zone(name: &str) -> Result<(), &'static str> {
    match TimeZoneDatabase::bundled().get(name) {
        // Kubernetes tells upper and lower case apart.
        Ok(zone) if zone.iana_name() == Some(name) => Ok(()),
        _ => Err("must be the name of a time zone, such as Europe/Berlin or UTC"),
    }
}

/// The first run of a CronJob after a time. `None` if its schedule cannot be read, or has no run.
///
/// Without `timeZone` the schedule is in UTC. If this machine does not know the zone, the answer is
/// `after` plus the shortest time between the next runs, which is early enough when `after` is a run.
pub fn next_run(cron_job: &Value, after: Timestamp) -> Option<Timestamp> {
    let spec = &cron_job["spec"];
    let text = spec["schedule"].as_str()?.trim();
    if let Some(pause) = text.strip_prefix("@every ") {
        let pause = humantime::parse_duration(pause).ok()?;
        return Some(after.plus_millis(i64::try_from(pause.as_millis()).ok()?));
    }
    let schedule = Schedule::read(text)?;
    let from = jiff::Timestamp::from_millisecond(after.as_millis()).ok()?;
    match spec["timeZone"]
        .as_str()
        .map_or(Ok(TimeZone::UTC), TimeZone::get)
    {
        Ok(zone) => schedule
            .runs(&zone, from)
            .next()
            .map(Timestamp::from_millis),
        Err(_) => {
            let zone = TimeZone::UTC;
            let runs = Vec::from_iter(schedule.runs(&zone, from).take(RUNS_COMPARED));
            let pause = runs.windows(2).map(|two| two[1] - two[0]).min()?;
            Some(after.plus_millis(pause))
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// The run that follows Friday, 2026-01-02, 22:00 UTC.
    fn next(schedule: &str, zone: Option<&str>) -> Option<String> {
        let after = serde_json::from_value(json!("2026-01-02T22:00:00Z")).unwrap();
        let cron_job = json!({"spec": {"schedule": schedule, "timeZone": zone}});
        next_run(&cron_job, after).map(Timestamp::to_seconds_string)
    }

    #[test]
    fn schedules_are_read_as_kubernetes_reads_them() {
        for (schedule, expected) in [
            ("0 22 * * *", "2026-01-03T22:00"),
            ("*/15 * * * *", "2026-01-02T22:15"),
            ("5/20 1,23 ? * *", "2026-01-02T23:05"),
            ("0 6 * * MON-fri", "2026-01-05T06:00"),
            ("0 0 15 * 0", "2026-01-04T00:00"),
            ("0 0 */10 * 2", "2026-01-06T00:00"),
            ("0 0 29 feb *", "2028-02-29T00:00"),
            ("@monthly", "2026-02-01T00:00"),
            ("@every 1h30m", "2026-01-02T23:30"),
        ] {
            let expected = Some(format!("{expected}:00Z"));
            assert_eq!(next(schedule, None), expected, "{schedule}");
        }
        for wrong in ["", "* * * *", "60 * * * *", "*/0 * * * *", "0 0 30 2 *"] {
            assert_eq!(next(wrong, None), None, "{wrong}");
        }
    }

    #[test]
    fn only_what_kubernetes_refuses_is_refused() {
        for right in [
            "0 0 30 2 *",
            "0,30, * * * *",
            "@every 1.5h",
            "@every 90s",
            " @daily",
        ] {
            assert_eq!(check_schedule(right), Ok(()), "{right}");
        }
        for wrong in [
            "0 25 * * *",
            "0 0 2 * * *",
            "0 0 * * 7",
            "5-1 * * * *",
            "@reboot",
            "@every 1d",
            "CRON_TZ=UTC 0 2 * * *",
        ] {
            assert!(check_schedule(wrong).is_err(), "{wrong}");
        }
        for right in [
            "UTC",
            "Etc/UTC",
            "GMT",
            "Europe/Berlin",
            "US/Eastern",
            "Asia/Calcutta",
        ] {
            assert_eq!(check_time_zone(right), Ok(()), "{right}");
        }
        for wrong in ["", "Local", "Europe/Berln", "europe/berlin", "+01:00"] {
            assert!(check_time_zone(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn an_unknown_zone_gives_the_shortest_time_between_runs() {
        let next = next("0 6 * * 1-5", Some("Nowhere/Land"));
        assert_eq!(next.as_deref(), Some("2026-01-03T22:00:00Z"));
    }
}
