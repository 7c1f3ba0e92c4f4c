//! Answers of InfluxDB 1.x to `InfluxQL` queries (`/query?epoch=ms`).
//!
//! Errors of a statement arrive with status 200. A selected point has its own time, while an
//! aggregate such as `mean()` has the start of its time range, or 0 if it has none.

use serde_json::Value;

use super::answer::{Sample, number, shortened};

/// Reads the single value of an answer.
///
/// # Errors
/// When the query failed, or has no value or several ones, with advice.
pub fn read(body: &[u8]) -> Result<Sample, String> {
    let answer: Value = serde_json::from_slice(body)
        .map_err(|_| "the answer is not JSON: is this the URL of InfluxDB 1.x?".to_owned())?;
    let result = match answer["results"].as_array().map(Vec::as_slice) {
        Some([result]) => result,
        Some([_, _, ..]) => return Err("the query has several statements: write one".into()),
        _ => &answer,
    };
    let errors = [&result["error"], &answer["error"]];
    if let Some(reason) = errors.into_iter().find_map(Value::as_str) {
        return Err(format!("the query failed: {reason}"));
    }
    let series = match result["series"].as_array().map(Vec::as_slice) {
        Some([series]) => series,
        Some([_, _, ..]) => {
            return Err(
                "the query returns several series: leave out GROUP BY, or select one".into(),
            );
        }
        _ => return Err("the query returns no point".into()),
    };
    let columns = series["columns"].as_array().map_or(&[][..], Vec::as_slice);
    let row = match series["values"].as_array().map(Vec::as_slice) {
        Some([row]) => row,
        Some([_, _, ..]) => {
            return Err("the query returns several points: use last(…), or a function such as mean(…) without GROUP BY".into());
        }
        _ => return Err("the query returns no point".into()),
    };
    let (mut time, mut values) = (None, Vec::new());
    for (at, column) in columns.iter().enumerate() {
        if column == "time" {
            time = row[at].as_f64().filter(|time| *time > 0.0);
        } else {
            values.push(&row[at]);
        }
    }
    let value = match values[..] {
        [Value::Number(value)] => value.as_f64().unwrap_or(f64::NAN),
        [Value::String(text)] => number(text)?,
        [other] => return Err(format!("{} is not a number", shortened(&other.to_string()))),
        _ => {
            return Err(format!(
                "the query returns {} columns: select one",
                values.len()
            ));
        }
    };
    Ok(Sample::at(value, time.map(|time| time / 1000.0)))
}

#[cfg(test)]
mod tests {
    use super::super::answer::tests::survives;
    use super::*;

    const ONE: &str = r#"{"results":[{"statement_id":0,"series":[{"name":"carbon","columns":["time","last"],"values":[[1422568543702,412.5]]}]}]}"#;
    /// The example of the manual.
    const SEVERAL: &str = r#"{"results":[{"statement_id":0,"series":[{"name":"cpu_load_short","columns":["time","value"],
        "values":[["2015-01-29T21:55:43.702900257Z",2],["2015-01-29T21:55:43.702900257Z",0.55],["2015-06-11T20:46:02Z",0.64]]}]}]}"#;
    const FAILED: &str = r#"{"results":[{"statement_id":0,"error":"database not found: energy"}]}"#;

    #[test]
    fn a_point_has_its_own_time() {
        assert_eq!(
            read(ONE.as_bytes()),
            Ok(Sample::at(412.5, Some(1_422_568_543.702)))
        );
        let mean = ONE.replace("1422568543702", "0");
        assert_eq!(read(mean.as_bytes()), Ok(Sample::at(412.5, None)));
    }

    #[test]
    fn everything_else_says_what_to_do() {
        let grouped = r#"{"results":[{"series":[{"tags":{"zone":"a"}},{"tags":{"zone":"b"}}]}]}"#;
        let columns = ONE
            .replace("\"last\"", "\"a\",\"b\"")
            .replace("412.5", "1,2");
        for (body, says) in [
            (SEVERAL, "last(…)"),
            (FAILED, "database not found: energy"),
            (r#"{"error":"error parsing query"}"#, "error parsing query"),
            (r#"{"results":[{"statement_id":0}]}"#, "no point"),
            (r#"{"results":[{},{}]}"#, "several statements"),
            (grouped, "several series"),
            (&columns, "2 columns"),
            (&ONE.replace("412.5", "null"), "null is not a number"),
            ("404 page not found", "InfluxDB 1.x?"),
        ] {
            let error = read(body.as_bytes()).unwrap_err();
            assert!(error.contains(says), "{body}: {error}");
        }
    }

    #[test]
    fn no_answer_panics() {
        survives(&[ONE, SEVERAL, FAILED], |bytes| drop(read(bytes)));
    }
}
