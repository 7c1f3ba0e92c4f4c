//! Statements for ksqlDB, and its answers (`/query`): a header, rows, and perhaps a last message.
//!
//! The answer is one JSON array, or one object on each line in newer versions. A statement with
//! `EMIT CHANGES` has an answer without an end, of which only the first row is read.

use serde_json::{Deserializer, Value};

use super::answer::{Sample, number, seconds, shortened};
use crate::config::{MetricSource, is_select};

/// The statement for a metric: the query itself, or the one with which Krake's metrics providers
/// ask for a row of a table.
pub fn statement(source: &MetricSource, query: &str) -> String {
    let names = (
        &source.value_column,
        &source.table,
        &source.comparison_column,
    );
    match names {
        (Some(value), Some(table), Some(comparison)) if !is_select(query) => format!(
            "SELECT {value} FROM {table} WHERE {comparison} = '{}';",
            query.replace('\'', "''")
        ),
        _ => {
            let query = query.trim();
            let end = if query.ends_with(';') { "" } else { ";" };
            format!("{query}{end}")
        }
    }
}

/// Whether the answer to a statement never ends.
pub fn is_endless(statement: &str) -> bool {
    statement.to_ascii_uppercase().contains("EMIT CHANGES")
}

/// Reads the single row of an answer: the value, and its time if there is a second column.
///
/// # Errors
/// When the statement failed, or has no row or several ones, with advice.
pub fn read(body: &[u8]) -> Result<Sample, String> {
    let (rows, is_whole) = rows(body)?;
    let columns = match &rows[..] {
        [columns] => columns,
        [] if is_whole => return Err("the statement returns no row".into()),
        [] => return Err("the answer is not JSON: is this the URL of ksqlDB?".into()),
        rows => {
            return Err(format!(
                "the statement returns {} rows: select one with WHERE, or the newest with LATEST_BY_OFFSET",
                rows.len()
            ));
        }
    };
    let value = match columns.first() {
        Some(Value::Number(value)) => value.as_f64().unwrap_or(f64::NAN),
        Some(Value::String(text)) => number(text)?,
        Some(other) => return Err(format!("{} is not a number", shortened(&other.to_string()))),
        None => return Err("the row has no column".into()),
    };
    let time = columns.get(1).and_then(Value::as_f64);
    Ok(Sample::at(value, time.map(seconds)))
}

/// Whether an answer without an end has brought a row or an error.
pub fn has_row(body: &[u8]) -> bool {
    rows(body).map_or(true, |(rows, _)| !rows.is_empty())
}

/// The columns of all rows that have arrived, and whether something could be read at all.
fn rows(body: &[u8]) -> Result<(Vec<Vec<Value>>, bool), String> {
    let is_between = |byte: &u8| byte.is_ascii_whitespace() || matches!(byte, b'[' | b',' | b']');
    let (mut rows, mut rest, mut is_json) = (Vec::new(), body, false);
    loop {
        let start = rest.iter().position(|byte| !is_between(byte));
        rest = start.map_or(&[][..], |start| &rest[start..]);
        let mut objects = Deserializer::from_slice(rest).into_iter::<Value>();
        // An answer without an end breaks off anywhere.
        let Some(Ok(object)) = objects.next() else {
            return Ok((rows, is_json || start.is_none() && !body.is_empty()));
        };
        rest = &rest[objects.byte_offset()..];
        is_json |= object.is_object();
        let failed = &object["errorMessage"];
        let reason = failed["message"].as_str().or_else(|| failed.as_str());
        if let Some(reason) = reason {
            return Err(format!(
                "the statement failed: {}",
                reason.replace('\n', " ")
            ));
        }
        if let Some(columns) = object["row"]["columns"].as_array() {
            rows.push(columns.clone());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::answer::tests::survives;
    use super::*;

    const ONE: &str = "[{\"header\":{\"queryId\":\"someId\",\"schema\":\"`VALUE` DOUBLE\"}},\n{\"row\":{\"columns\":[0.9]}},\n{\"finalMessage\":\"Limit Reached\"}]";
    const SEVERAL: &str = "[{\"header\":{\"queryId\":\"someId\",\"schema\":\"`USERID` STRING\"}},\
        {\"row\":{\"columns\":[\"USER_1\",\"PAGE_1\",1,\"1\"]}},{\"row\":{\"columns\":[\"USER_2\",\"PAGE_2\",2,\"2\"]}}]";
    const LINES: &str = "{\"header\":{\"queryId\":\"id_34\",\"key\":\"`ID` BIGINT\",\"schema\":\"`V` INT, `ROWTIME` BIGINT\"}}\n\
        {\"row\":{\"key\":[10],\"columns\":[\"7\",1524760769983]}}\n{\"row\":";
    const FAILED: &str = "[{\"header\":{\"queryId\":\"a\",\"schema\":\"`A` INT\"}},{\"errorMessage\":{\"@type\":\"generic_error\",\"error_code\":50000,\"message\":\"not\\nmaterialized\"}}]";

    fn source(text: &str) -> MetricSource {
        let table = "type = 'ksqldb'\nurl = 'http://localhost:8088'\n[metrics]\n";
        toml::from_str(&format!("{text}\n{table}")).unwrap()
    }

    #[test]
    fn the_statement_is_the_providers_or_the_operators() {
        let table = source("table = 'M'\ncomparison_column = 'NAME'\nvalue_column = 'V'");
        assert_eq!(
            statement(&table, "heat's"),
            "SELECT V FROM M WHERE NAME = 'heat''s';"
        );
        let own = "select V from M emit changes limit 1";
        for source in [source(""), table] {
            assert_eq!(statement(&source, own), format!("{own};"));
        }
        assert!(is_endless(own));
    }

    #[test]
    fn a_row_is_read_also_from_an_answer_without_an_end() {
        assert_eq!(read(ONE.as_bytes()), Ok(Sample::at(0.9, None)));
        assert_eq!(
            read(LINES.as_bytes()),
            Ok(Sample::at(7.0, Some(1_524_760_769.983)))
        );
        let header = LINES.find('\n').unwrap();
        assert!(!has_row(&LINES.as_bytes()[..header + 9]));
        assert!(has_row(LINES.as_bytes()) && has_row(FAILED.as_bytes()));
    }

    #[test]
    fn everything_else_says_what_to_do() {
        for (body, says) in [
            (SEVERAL, "2 rows"),
            (FAILED, "failed: not materialized"),
            ("[]", "no row"),
            ("[{\"header\":{}}]", "no row"),
            ("<html>", "ksqlDB?"),
            ("[{\"row\":{\"columns\":[null]}}]", "null is not a number"),
        ] {
            let error = read(body.as_bytes()).unwrap_err();
            assert!(error.contains(says), "{body}: {error}");
        }
    }

    #[test]
    fn no_answer_panics() {
        survives(&[ONE, SEVERAL, LINES, FAILED], |bytes| drop(read(bytes)));
    }
}
