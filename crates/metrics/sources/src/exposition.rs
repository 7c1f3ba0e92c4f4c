//! Prometheus' text format, as exporters serve it and cron jobs write it for the node exporter, and
//! `OpenMetrics`.

use std::collections::BTreeMap;

use super::answer::{Sample, number, shortened};

/// The name and labels of a series. In a query, other labels may have any value.
#[derive(Debug, PartialEq, Eq)]
struct Series {
    name: String,
    labels: BTreeMap<String, String>,
}

/// Finds the value of `query`, a name with or without labels: `carbon{zone="DE"}`.
///
/// # Errors
/// When there is no such value, or several ones, or the text is not complete.
pub fn find(text: &str, query: &str) -> Result<Sample, String> {
    let wanted = match series(query) {
        Some((wanted, rest)) if rest.trim().is_empty() && !wanted.name.is_empty() => wanted,
        _ => {
            return Err(format!(
                "`{}` is not NAME or NAME{{LABEL=\"VALUE\"}}",
                shortened(query)
            ));
        }
    };
    // The format demands the last line break. Without it, the rest of a number may be missing.
    if !text.is_empty() && !text.ends_with('\n') {
        return Err("the last line has no line break: the text is not complete".into());
    }
    // OpenMetrics ends with this line, and has times in seconds.
    let is_open = text.trim_end().ends_with("# EOF");
    let mut found = None;
    let mut count = 0;
    for line in text.lines() {
        let line = line.trim();
        if line.is_empty() || line.starts_with('#') {
            continue;
        }
        let Some((series, rest)) = series(line) else {
            return Err(format!("`{}` is not a sample", shortened(line)));
        };
        let has = |(name, value): (&String, &String)| series.labels.get(name) == Some(value);
        if series.name == wanted.name && wanted.labels.iter().all(has) {
            count += 1;
            found = Some(rest);
        }
    }
    let Some(rest) = found else {
        return Err(format!("there is no `{}`", shortened(query)));
    };
    if count > 1 {
        return Err(format!(
            "{count} samples match `{}`: select one with its labels, as in {}{{LABEL=\"VALUE\"}}",
            shortened(query),
            wanted.name
        ));
    }
    // An exemplar may follow.
    let mut words = rest
        .split(" # ")
        .next()
        .unwrap_or_default()
        .split_whitespace();
    let value = number(words.next().ok_or("the sample has no value")?)?;
    let time = words.next().map(number).transpose()?;
    let time = time.map(|time| if is_open { time } else { time / 1000.0 });
    Ok(Sample::at(value, time))
}

/// Whether the first sample of a text can be read.
pub fn is_samples(text: &str) -> bool {
    let first = text.lines().find(|line| !line.trim().is_empty());
    let rest = first.and_then(series).map(|(_, rest)| rest);
    rest.is_some_and(|rest| rest.split_whitespace().next().is_some())
}

/// Splits a line into the series and the text after it.
fn series(line: &str) -> Option<(Series, &str)> {
    let line = line.trim_start();
    let end = line.find(|c: char| c == '{' || c.is_whitespace());
    let (name, rest) = line.split_at(end.unwrap_or(line.len()));
    let mut series = Series {
        name: name.to_owned(),
        labels: BTreeMap::new(),
    };
    let Some(mut rest) = rest.trim_start().strip_prefix('{') else {
        return Some((series, rest));
    };
    loop {
        rest = rest.trim_start();
        if let Some(after) = rest.strip_prefix('}') {
            return Some((series, after));
        }
        // Names beyond ASCII letters are quoted, and that of the metric is between the braces.
        let label = match rest.strip_prefix('"') {
            Some(quoted) => {
                let (label, after) = unquoted(quoted)?;
                rest = after.trim_start();
                label
            }
            None => {
                let (label, after) = rest.split_at(rest.find(['=', ',', '}'])?);
                rest = after;
                label.trim().to_owned()
            }
        };
        match rest.strip_prefix('=') {
            Some(after) => {
                let (value, after) = unquoted(after.trim_start().strip_prefix('"')?)?;
                series.labels.insert(label, value);
                rest = after.trim_start();
            }
            None if series.name.is_empty() => series.name = label,
            None => return None,
        }
        match rest.strip_prefix(',') {
            Some(after) => rest = after,
            None if rest.starts_with('}') => {}
            None => return None,
        }
    }
}

/// The text up to the closing quote, without escapes, and what follows it.
fn unquoted(text: &str) -> Option<(String, &str)> {
    let mut value = String::new();
    let mut chars = text.char_indices();
    while let Some((at, c)) = chars.next() {
        match c {
            '"' => return Some((value, &text[at + 1..])),
            '\\' => match chars.next()?.1 {
                'n' => value.push('\n'),
                other => value.push(other),
            },
            other => value.push(other),
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::super::answer::tests::survives;
    use super::*;

    /// From the description of the format.
    const TEXT: &str = r#"
# HELP http_requests_total The total number of HTTP requests.
# TYPE http_requests_total counter
http_requests_total{method="post",code="200"} 1027 1395066363000
http_requests_total{method="post",code="400"}    3 1395066363000

# Escaping in label values:
msdos_file_access_time_seconds{path="C:\\DIR\\FILE.TXT",error="Cannot find file:\n\"FILE.TXT\""} 1.458255915e9

# Minimalistic line:
metric_without_timestamp_and_labels 12.47

# A weird metric from before the epoch:
something_weird{problem="division by zero"} +Inf -3982045
{"my.metric", zone = "DE",} 7
"#;
    const OPEN: &str = "# TYPE foo gauge\nfoo 17.0 1520879607.789 # {a=\"b\"} 0.5\n# EOF\n";

    #[test]
    fn a_sample_is_found_by_name_and_labels() {
        let value = |query| find(TEXT, query).map(|sample| (sample.value, sample.time));
        assert_eq!(
            value("http_requests_total{code=\"400\"}"),
            Ok((3.0, Some(1_395_066_363.0)))
        );
        assert_eq!(
            value("metric_without_timestamp_and_labels"),
            Ok((12.47, None))
        );
        let escaped = r#"msdos_file_access_time_seconds{path="C:\\DIR\\FILE.TXT"}"#;
        assert_eq!(value(escaped), Ok((1.458255915e9, None)));
        assert_eq!(value("{\"my.metric\"}"), Ok((7.0, None)));
        let sample = find(OPEN, "foo").unwrap();
        assert_eq!((sample.value, sample.time), (17.0, Some(1_520_879_607.789)));
    }

    #[test]
    fn what_cannot_be_used_says_why() {
        for (text, query, says) in [
            (TEXT, "http_requests_total", "2 samples match"),
            (TEXT, "something_weird", "+Inf"),
            (TEXT, "carbon", "there is no `carbon`"),
            (TEXT, "avg(carbon)", "there is no `avg(carbon)`"),
            (TEXT, "carbon > 5", "is not NAME"),
            ("carbon 41", "carbon", "not complete"),
            ("carbon{a=\"b 41\n", "carbon", "is not a sample"),
            ("carbon\n", "carbon", "no value"),
        ] {
            let error = find(text, query).unwrap_err();
            assert!(error.contains(says), "{query}: {error}");
        }
    }

    #[test]
    fn no_text_panics() {
        survives(&[TEXT, OPEN], |bytes| {
            let text = String::from_utf8_lossy(bytes);
            for query in ["http_requests_total{code=\"400\"}", "foo", &text] {
                drop(find(&text, query));
            }
        });
    }
}
