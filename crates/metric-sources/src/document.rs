//! Documents of web servers and files: JSON, or Prometheus' text format.

use jsonpath_rust::JsonPath as _;
use serde_json::Value;

use super::answer::{Sample, number, seconds, shortened, time};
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

    /// Finds the value of a metric.
    ///
    /// # Errors
    /// When there is no such value, or several ones.
    pub fn find(&self, wanted: &MetricQuery) -> Result<Sample, String> {
        match self {
            Self::Text(text) if wanted.query.starts_with('$') => Err(format!(
                "`{}` is a JSON path, but the document is text: `{}`",
                wanted.query,
                shortened(text)
            )),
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
                let value = match select(json, &wanted.query)? {
                    Value::Number(value) => value.as_f64().unwrap_or(f64::NAN),
                    Value::String(text) => number(text)?,
                    other => {
                        return Err(format!("{} is not a number", shortened(&other.to_string())));
                    }
                };
                let time = match wanted.time.as_ref().map(|path| select(json, path)) {
                    None => None,
                    Some(found) => Some(match found? {
                        Value::Number(number) => seconds(number.as_f64().unwrap_or_default()),
                        Value::String(text) => time(text)
                            .or_else(|error| number(text).map(seconds).map_err(|_| error))?,
                        other => {
                            return Err(format!("{} is not a time", shortened(&other.to_string())));
                        }
                    }),
                };
                Ok(Sample::at(value, time))
            }
        }
    }
}

/// The only value that a path finds. `a.b` is short for `$.a.b`.
fn select<'a>(json: &'a Value, path: &str) -> Result<&'a Value, String> {
    let whole = if path.starts_with('$') {
        path.to_owned()
    } else {
        format!("$.{path}")
    };
    let found = json
        .query(&whole)
        .map_err(|_| format!("`{whole}` is not a JSON path"))?;
    match found[..] {
        [one] => Ok(one),
        [] => Err(format!("there is nothing at {whole}")),
        _ => Err(format!(
            "{} values are at {whole}: select one, as in [0], [-1] or [?@.zone == 'DE']",
            found.len()
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::super::answer::tests::survives;
    use super::*;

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
        }
    }

    fn find(document: &str, path: &str, time: Option<&str>) -> Result<(f64, Option<f64>), String> {
        let sample = Document::read(document.as_bytes())?.find(&query(path, time))?;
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
                    drop(document.find(&query(path, Some(path))));
                }
            }
        });
    }
}
