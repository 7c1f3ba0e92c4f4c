//! Documents of web servers and files: JSON, or Prometheus' text format.

use jsonpath_rust::JsonPath as _;
use serde_json::Value;

use super::answer::{Sample, number, seconds, shortened, time};
use super::ask::CLOCK_OFF_MS;
use super::exposition;
use crate::config::MetricQuery;

/// A document that was read whole.
#[derive(Debug)]
pub enum Document {
    /// JSON. Queries are JSON paths, or keys separated by dots.
    Json(Value),
    /// Prometheus' text format. Queries are names with or without labels.
    Text(String),
}

impl Document {
    /// Tells the formats apart by their first character.
    ///
    /// # Errors
    /// When the document is in neither format, or is not complete.
    pub fn read(bytes: &[u8]) -> Result<Self, String> {
        let text = std::str::from_utf8(bytes).map_err(|_| "it is not UTF-8 text".to_owned())?;
        let text = text.trim_start_matches('\u{feff}');
        match text.trim_start().chars().next() {
            None => Err("it is empty".into()),
            Some('<') => Err("it is a web page, not JSON or Prometheus' text format".into()),
            // `{"my.metric"} 7` is in the text format.
            Some('{' | '[') => match serde_json::from_str(text) {
                Ok(json) => Ok(Self::Json(json)),
                Err(error) => exposition::is_samples(text)
                    .then(|| Self::Text(text.to_owned()))
                    .ok_or_else(|| format!("it is not valid JSON: {error}")),
            },
            Some(_) => Ok(Self::Text(text.to_owned())),
        }
    }

    /// Finds the value of a metric. Of a list with times, it is the one that holds at `now`, in
    /// Unix seconds.
    ///
    /// # Errors
    /// When there is no such value, or several ones.
    pub fn find(&self, wanted: &MetricQuery, now: f64) -> Result<Sample, String> {
        match self {
            Self::Text(text) if wanted.query.starts_with('$') => Err(format!(
                "`{}` is a JSON path, but the document is text: `{}`",
                wanted.query,
                shortened(text)
            )),
            Self::Text(_) if wanted.forecast.is_some() => {
                Err("forecast needs JSON, but the document is text".into())
            }
            Self::Text(text) => {
                let sample = exposition::find(text, &wanted.query)?;
                let other = wanted
                    .time
                    .as_ref()
                    .map(|time| exposition::find(text, time));
                let other = other.transpose()?.map(|time| seconds(time.value));
                Ok(Sample::at(sample.value, other.or(sample.time)))
            }
            Self::Json(json) => {
                let Some(times) = &wanted.time else {
                    return match select(json, &wanted.query)?[..] {
                        [one] => Ok(Sample::at(value_of(one)?, None)),
                        ref all => Err(several(all.len(), &wanted.query)),
                    };
                };
                let forecast = wanted.forecast.as_deref();
                let found = current(json, &wanted.query, forecast, times, now)?;
                // A fixed place in a list of forecasts is not the present for long.
                let is_future = found
                    .time
                    .is_some_and(|time| time > now + CLOCK_OFF_MS as f64 / 1000.0);
                let lists = widened(&wanted.query)
                    .zip(widened(times))
                    .filter(|_| is_future);
                let other = lists
                    .and_then(|(values, times)| current(json, &values, forecast, &times, now).ok());
                Ok(other.unwrap_or(found))
            }
        }
    }
}

fn value_of(found: &Value) -> Result<f64, String> {
    match found {
        Value::Number(value) => Ok(value.as_f64().unwrap_or(f64::NAN)),
        Value::String(text) => number(text),
        other => Err(format!("{} is not a number", shortened(&other.to_string()))),
    }
}

fn time_of(found: &Value) -> Result<f64, String> {
    match found {
        Value::Number(number) => Ok(seconds(number.as_f64().unwrap_or_default())),
        Value::String(text) => {
            time(text).or_else(|error| number(text).map(seconds).map_err(|_| error))
        }
        other => Err(format!("{} is not a time", shortened(&other.to_string()))),
    }
}

/// The value with the latest time that is not after `now`, or else that with the earliest one.
/// The entries after it are its future. The list at `forecast` fills the gaps of that at `values`.
fn current(
    json: &Value,
    values: &str,
    forecast: Option<&str>,
    times: &str,
    now: f64,
) -> Result<Sample, String> {
    let at = select(json, times);
    let list = |path: &str| {
        let (found, count) = (
            select(json, path)?,
            at.as_ref().map_err(Clone::clone)?.len(),
        );
        if found.len() == count {
            return Ok(found);
        }
        Err(format!(
            "{} values are at {path}, and {count} times at {times}: select one time for each value",
            found.len()
        ))
    };
    // A provider may lack one of its two lists for a zone or for a while.
    let (found, warning) = match (list(values), forecast.map(list)) {
        (Ok(first), Some(Ok(second))) => {
            let pairs = first.into_iter().zip(second);
            let merged = pairs.map(|(first, second)| if first.is_null() { second } else { first });
            (merged.collect(), None)
        }
        (Ok(one), Some(Err(problem))) | (Err(problem), Some(Ok(one))) => (one, Some(problem)),
        (found, _) => (found?, None),
    };
    let (mut entries, mut gaps) = (Vec::new(), Vec::new());
    for (value, time) in found.iter().zip(at?) {
        // Lists have gaps where nothing was measured yet.
        if !value.is_null() || found.len() == 1 {
            entries.push((time_of(time)?, *value));
        } else {
            gaps.extend(time_of(time));
        }
    }
    entries.sort_by(|one, other| one.0.total_cmp(&other.0));
    let begun = entries.partition_point(|(time, _)| *time <= now);
    let (time, value) = *entries
        .get(begun.saturating_sub(1))
        .ok_or_else(|| format!("all values at {values} are null"))?;
    let count = entries.iter().filter(|(other, _)| *other == time).count();
    if count > 1 {
        return Err(several(count, values));
    }
    // An entry of a schedule holds until the next one begins, however long that is. In a series
    // it ages from the start of a gap: a null, or an entry that is missing after regular steps.
    if let [.., (a, _), (b, _), (c, _), (d, _)] = entries[..begun]
        && [c - b, d - c] == [b - a; 2]
    {
        gaps.push(d + (d - c));
    }
    let holds_until = gaps
        .into_iter()
        .filter(|gap| *gap > time)
        .fold(now, f64::min);
    let has_next = (1..entries.len()).contains(&begun);
    let mut sample = Sample::at(
        value_of(value)?,
        Some(if has_next { holds_until } else { time }),
    );
    // A flaw in the future ends it there, and does not cost the site its present value.
    let later = entries[begun.max(1)..].chunk_by(|one, other| one.0 == other.0);
    let steps = later.map_while(|same_time| match same_time {
        [(from, value)] => Some((*from, value_of(value).ok()?)),
        _ => None,
    });
    sample.future = steps.collect();
    sample.warning = warning;
    Ok(sample)
}

/// A path with all entries of a list in place of its last index.
fn widened(path: &str) -> Option<String> {
    path.rmatch_indices('[').find_map(|(at, _)| {
        let (index, rest) = path[at + 1..].split_once(']')?;
        index
            .parse::<i64>()
            .is_ok()
            .then(|| format!("{}[*]{rest}", &path[..at]))
    })
}

fn several(count: usize, path: &str) -> String {
    format!(
        "{count} values are at {}: select one, as in [?@.zone == 'DE'], or set `time` to the path of their times",
        whole(path)
    )
}

/// `a.b` is short for `$.a.b`.
fn whole(path: &str) -> String {
    if path.starts_with('$') {
        path.to_owned()
    } else {
        format!("$.{path}")
    }
}

/// What a path finds. A list stands for its entries.
fn select<'a>(json: &'a Value, path: &str) -> Result<Vec<&'a Value>, String> {
    let whole = whole(path);
    let found = json
        .query(&whole)
        .map_err(|_| format!("`{whole}` is not a JSON path"))?;
    match found[..] {
        [Value::Array(entries)] if !entries.is_empty() => Ok(entries.iter().collect()),
        [] => Err(format!("there is nothing at {whole}")),
        _ => Ok(found),
    }
}

#[cfg(test)]
mod tests {
    use super::super::answer::tests::survives;
    use super::*;

    const NOW: f64 = 1_800_000_000.0;
    /// As a carbon intensity API answers.
    const LATEST: &str = r#"{"zone":"DE","carbonIntensity":302,"datetime":"2018-04-25T18:07:00.350Z","updatedAt":"2018-04-25T18:07:01.000Z","emissionFactorType":"lifecycle","isEstimated":false}"#;
    /// As day-ahead prices are published.
    const PRICES: &str = r#"{"object":"list","data":[
        {"start_timestamp":1428591600000,"end_timestamp":1428595200000,"marketprice":42.09,"unit":"Eur/MWh"},
        {"start_timestamp":1428595200000,"end_timestamp":1428598800000,"marketprice":"38.7","unit":"Eur/MWh"}]}"#;

    fn query(query: &str, time: Option<&str>) -> MetricQuery {
        MetricQuery {
            query: query.to_owned(),
            factor: 1.0,
            time: time.map(str::to_owned),
            forecast: None,
        }
    }

    fn find(document: &str, path: &str, time: Option<&str>) -> Result<(f64, Option<f64>), String> {
        let sample = Document::read(document.as_bytes())?.find(&query(path, time), NOW)?;
        Ok((sample.value, sample.time))
    }

    #[test]
    fn values_and_their_times_are_found() {
        assert_eq!(find(LATEST, "carbonIntensity", None), Ok((302.0, None)));
        let time = Some(1_524_679_620.35);
        assert_eq!(
            find(LATEST, "$.carbonIntensity", Some("$.datetime")),
            Ok((302.0, time))
        );
        assert_eq!(
            find(
                PRICES,
                "$.data[-1].marketprice",
                Some("$.data[-1].start_timestamp")
            ),
            Ok((38.7, Some(1_428_595_200.0)))
        );
        assert_eq!(
            find(
                PRICES,
                "$.data[?@.start_timestamp < 1428595200000].marketprice",
                None
            ),
            Ok((42.09, None))
        );
        let text = "carbon 302\npushed 1524679620.35\n";
        assert_eq!(find(text, "carbon", Some("pushed")), Ok((302.0, time)));
        assert_eq!(
            find("{\"my.metric\"} 7\n", "{\"my.metric\"}", None),
            Ok((7.0, None))
        );
    }

    #[test]
    fn a_list_gives_the_entry_that_holds_now() {
        let entry = |value: &str, offset: f64| format!(r#"{{"v":{value},"t":{}}}"#, NOW + offset);
        let mut entries = [
            entry("1", -999.0),
            entry("2", -9.0),
            entry("null", 0.0),
            entry("3", 999.0),
        ];
        for last in ["-1", "0"] {
            let list = format!("\u{feff}[{}]", entries.join(","));
            for index in ["*", last] {
                let (values, times) = (format!("$[{index}].v"), format!("$[{index}].t"));
                assert_eq!(find(&list, &values, Some(&times)), Ok((2.0, Some(NOW))));
            }
            entries.reverse();
        }
        let uneven = find(r#"{"v":[1,2],"t":[5]}"#, "v", Some("t")).unwrap_err();
        assert!(uneven.contains("one time for each value"), "{uneven}");
    }

    #[test]
    fn a_value_ages_in_a_gap_of_a_series_but_not_in_a_schedule() {
        let age = |values: &str, hours: [f64; 5]| {
            let times = hours.map(|hour| NOW + hour * 3600.0);
            let list = format!(r#"{{"v":{values},"t":{times:?}}}"#);
            (NOW - find(&list, "v", Some("t")).unwrap().1.unwrap()) / 3600.0
        };
        assert_eq!(age("[1,2,null,null,5]", [-9., -8., -7., -6., 20.]), 7.0);
        assert_eq!(age("[1,2,3,4,5]", [-11., -10., -9., -8., 20.]), 7.0);
        assert_eq!(age("[1,2,3,4,5]", [-3.5, -2.5, -1.5, -0.5, 0.5]), 0.0);
        assert_eq!(age("[1,2,3,4,5]", [-32., -24., -20., -8., 4.]), 0.0);
    }

    #[test]
    fn a_list_keeps_its_future_up_to_the_first_flaw() {
        let future = |values: &str, offsets: [f64; 5]| {
            let list = format!(r#"{{"v":{values},"t":{:?}}}"#, offsets.map(|at| NOW + at));
            let document = Document::read(list.as_bytes()).unwrap();
            let sample = document.find(&query("v", Some("t")), NOW).unwrap();
            let steps = sample.future.into_iter();
            Vec::from_iter(steps.map(|(from, value)| (from - NOW, value)))
        };
        let unsorted = [900.0, -1.0, 0.25, 0.5, 1800.0];
        assert_eq!(
            future("[4,1,2,null,5]", unsorted),
            [(0.25, 2.0), (900.0, 4.0), (1800.0, 5.0)]
        );
        assert_eq!(future(r#"[4,1,2,"-",5]"#, unsorted), [(0.25, 2.0)]);
        let twice = [0.0, 1.0, 2.0, 2.0, 3.0];
        assert_eq!(future("[1,2,3,4,5]", twice), [(1.0, 2.0)]);
    }

    #[test]
    fn a_second_list_fills_the_gaps_of_the_first_and_may_be_missing() {
        let find = |lists: &str| {
            let text = format!(r#"{{{lists},"t":[{NOW},{}]}}"#, NOW + 900.0);
            let mut wanted = query("v", Some("t"));
            wanted.forecast = Some("f".to_owned());
            let sample = Document::read(text.as_bytes())?.find(&wanted, NOW)?;
            Ok::<_, String>((sample.value, sample.future.len(), sample.warning.is_some()))
        };
        assert_eq!(find(r#""v":[1,null],"f":[2,3]"#), Ok((1.0, 1, false)));
        assert_eq!(find(r#""v":[1,null],"f":null"#), Ok((1.0, 0, true)));
        assert_eq!(find(r#""f":[2,3]"#), Ok((2.0, 1, true)));
        assert_eq!(find(r#""other":1"#), Err("there is nothing at $.v".into()));
    }

    #[test]
    fn what_cannot_be_used_says_why() {
        for (document, path, says) in [
            (LATEST, "carbon", "there is nothing at $.carbon"),
            (LATEST, "zone", "`DE` is not a number"),
            (LATEST, "isEstimated", "false is not a number"),
            (PRICES, "$.data[*].marketprice", "2 values are at"),
            (&LATEST[..40], "zone", "not valid JSON"),
            ("<html>", "zone", "a web page"),
            (" \n", "zone", "empty"),
            ("carbon 5\n", "$.carbon", "the document is text"),
        ] {
            let error = find(document, path, None).unwrap_err();
            assert!(error.contains(says), "{document}: {error}");
        }
    }

    #[test]
    fn no_document_panics() {
        survives(&[LATEST, PRICES], |bytes| {
            if let Ok(document) = Document::read(bytes) {
                for path in ["carbonIntensity", "$.data[-1].marketprice", "$..*"] {
                    drop(document.find(&query(path, Some(path)), NOW));
                }
            }
        });
    }
}
