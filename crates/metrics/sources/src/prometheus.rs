//! Answers of Prometheus to instant queries (`/api/v1/query`).
//!
//! Numbers are JSON strings there, because JSON has no `NaN`. The time beside a value is the moment
//! of the query, not that of the measurement.

use serde_json::Value;

use super::answer::{Sample, number, shortened};

/// Series that a message names.
const NAMED_MAX: usize = 2;

/// Reads the single value of an answer.
///
/// # Errors
/// When the query failed, or has no value or several ones, with advice.
pub fn read(body: &[u8]) -> Result<Sample, String> {
    let answer: Value = serde_json::from_slice(body)
        .map_err(|_| "the answer is not JSON: is this the URL of Prometheus?".to_owned())?;
    if answer["status"] == "error" {
        let reason = answer["error"].as_str().unwrap_or("no reason is given");
        return Err(format!("the query failed: {reason}"));
    }
    let result = &answer["data"]["result"];
    let pair = match answer["data"]["resultType"].as_str() {
        Some("scalar") => result,
        Some("vector") => single(result)?,
        Some("matrix") => {
            return Err(
                "the query returns a range: use a function such as avg_over_time(…[5m])".into(),
            );
        }
        Some("string") => return Err("the query returns a text, not a number".into()),
        _ => return Err("the answer has no result: is this the URL of Prometheus?".into()),
    };
    let value = pair[1].as_str().ok_or("the answer has no value")?;
    // Such as a part of a Thanos cluster that did not answer. `infos` are only hints about style.
    let warning = answer["warnings"][0].as_str();
    Ok(Sample {
        future: Vec::new(),
        value: number(value)?,
        time: pair[0].as_f64(),
        warning: warning.map(str::to_owned),
    })
}

/// The time and value of the only series.
fn single(result: &Value) -> Result<&Value, String> {
    match result.as_array().map(Vec::as_slice) {
        Some([series]) if series.get("histogram").is_some() => {
            Err("the query returns a histogram: use histogram_quantile or histogram_avg".into())
        }
        Some([series]) => Ok(&series["value"]),
        Some([]) | None => Err("no series matches the query, or it is not scraped any more".into()),
        Some(several) => {
            let named = several.iter().take(NAMED_MAX);
            let named: Vec<String> = named.map(|series| difference(series, several)).collect();
            Err(format!(
                "{} series match the query: aggregate them, as in avg(…), or select one, such as {}",
                several.len(),
                named.join(" or ")
            ))
        }
    }
}

/// The labels of a series that not all others have, as one would select it.
fn difference(series: &Value, others: &[Value]) -> String {
    let labels = series["metric"].as_object().into_iter().flatten();
    let own = labels.filter(|(name, value)| {
        let is_same = |other: &Value| other["metric"][name.as_str()] == **value;
        !others.iter().all(is_same)
    });
    let own: Vec<String> = own.map(|(name, value)| format!("{name}={value}")).collect();
    format!("{{{}}}", shortened(&own.join(",")))
}

#[cfg(test)]
mod tests {
    use super::super::answer::tests::survives;
    use super::*;

    /// The example of the manual, with two series.
    const TWO: &str = r#"{"status":"success","data":{"resultType":"vector","result":[
        {"metric":{"__name__":"up","job":"prometheus","instance":"localhost:9090"},"value":[1435781451.781,"1"]},
        {"metric":{"__name__":"up","job":"node","instance":"localhost:9100"},"value":[1435781451.781,"0"]}]}}"#;
    const ONE: &str = r#"{"status":"success","warnings":["partial response"],"infos":["style"],"data":{
        "resultType":"vector","result":[{"metric":{},"value":[1435781451.781,"412.5"]}]}}"#;
    const SCALAR: &str =
        r#"{"status":"success","data":{"resultType":"scalar","result":[1435781451.781,"1e+03"]}}"#;
    const FAILED: &str = r#"{"status":"error","errorType":"bad_data","error":"invalid parameter \"query\": 1:5: parse error"}"#;

    fn vector(value: &str) -> String {
        ONE.replace("\"412.5\"", value)
    }

    #[test]
    fn a_single_value_is_read() {
        let sample = read(ONE.as_bytes()).unwrap();
        assert_eq!(
            (sample.value, sample.time),
            (412.5, Some(1_435_781_451.781))
        );
        assert_eq!(sample.warning.as_deref(), Some("partial response"));
        assert_eq!(read(SCALAR.as_bytes()).unwrap().value, 1000.0);
    }

    #[test]
    fn everything_else_says_what_to_do() {
        let empty = r#"{"status":"success","data":{"resultType":"vector","result":[]}}"#;
        let matrix = r#"{"status":"success","data":{"resultType":"matrix","result":[]}}"#;
        let text = r#"{"status":"success","data":{"resultType":"string","result":[1,"a"]}}"#;
        let histogram = r#"{"status":"success","data":{"resultType":"vector","result":[{"metric":{},"histogram":[1,{"count":"5"}]}]}}"#;
        for (body, says) in [
            (TWO, "2 series match the query: aggregate them"),
            (
                TWO,
                r#"such as {instance="localhost:9090",job="prometheus"} or"#,
            ),
            (FAILED, "1:5: parse error"),
            (empty, "no series matches"),
            (matrix, "avg_over_time"),
            (text, "a text"),
            (histogram, "histogram_quantile"),
            (&vector("\"NaN\""), "the value is NaN"),
            (&vector("\"+Inf\""), "the value is +Inf"),
            (&vector("5"), "no value"),
            ("<html>", "is this the URL of Prometheus?"),
            ("{}", "is this the URL of Prometheus?"),
        ] {
            let error = read(body.as_bytes()).unwrap_err();
            assert!(error.contains(says), "{body}: {error}");
        }
    }

    #[test]
    fn no_answer_panics() {
        survives(&[TWO, ONE, SCALAR, FAILED], |bytes| drop(read(bytes)));
    }
}
