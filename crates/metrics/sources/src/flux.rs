//! Answers of InfluxDB 2.x to Flux queries (`/api/v2/query`), in annotated CSV.
//!
//! A failure after the first bytes arrives as a table with the column `error`, with status 200.

use super::answer::{Sample, number, time};

/// Reads the single value of an answer.
///
/// # Errors
/// When the query failed, or has no value or several ones, with advice.
pub fn read(body: &[u8]) -> Result<Sample, String> {
    let text = std::str::from_utf8(body).map_err(|_| "the answer is not text".to_owned())?;
    let mut header: Option<Vec<String>> = None;
    let mut rows = Vec::new();
    for record in records(text) {
        // An empty line ends a table, and annotations begin one.
        let is_annotation = record[0].starts_with('#');
        if is_annotation || record.iter().all(String::is_empty) {
            header = None;
            continue;
        }
        let Some(names) = &header else {
            header = Some(record);
            continue;
        };
        let cell = |name: &str| {
            let at = names.iter().position(|column| column == name)?;
            record.get(at).filter(|cell| !cell.is_empty()).cloned()
        };
        if names.iter().any(|column| column == "error") {
            let reason = cell("error").unwrap_or_default();
            return Err(format!("the query failed: {reason}"));
        }
        if !names.iter().any(|column| column == "_value") {
            return Err(
                "the query returns no column _value: is this the URL of InfluxDB 2.x?".into(),
            );
        }
        rows.push((cell("_value"), cell("_time")));
    }
    match &rows[..] {
        [(Some(value), at)] => {
            let at = at.as_deref().map(time).transpose()?;
            Ok(Sample::at(number(value)?, at))
        }
        [(None, _)] => Err("the value is null".into()),
        [] => Err("the query returns no row: does range() reach far enough?".into()),
        rows => Err(format!(
            "the query returns {} rows: end it with group() |> sort(columns: [\"_time\"]) |> last() or group() |> mean()",
            rows.len()
        )),
    }
}

/// The records of a CSV text (RFC 4180). Each has at least one cell.
fn records(text: &str) -> Vec<Vec<String>> {
    let mut records = Vec::new();
    let (mut record, mut cell, mut is_quoted) = (Vec::new(), String::new(), false);
    let mut chars = text.chars().peekable();
    while let Some(c) = chars.next() {
        match c {
            '"' if is_quoted && chars.peek() == Some(&'"') => {
                cell.push('"');
                chars.next();
            }
            '"' => is_quoted = !is_quoted,
            ',' if !is_quoted => record.push(std::mem::take(&mut cell)),
            '\r' if !is_quoted => {}
            '\n' if !is_quoted => {
                record.push(std::mem::take(&mut cell));
                records.push(std::mem::take(&mut record));
            }
            other => cell.push(other),
        }
    }
    if !(record.is_empty() && cell.is_empty()) {
        record.push(cell);
        records.push(record);
    }
    records
}

#[cfg(test)]
mod tests {
    use super::super::answer::tests::survives;
    use super::*;

    /// The example of the manual, with three tables.
    const SEVERAL: &str = "#group,false,false,true,true,false,false,true,true,true,true\r\n\
        #datatype,string,long,dateTime:RFC3339,dateTime:RFC3339,dateTime:RFC3339,double,string,string,string,string\r\n\
        #default,mean,,,,,,,,,\r\n\
        ,result,table,_start,_stop,_time,_value,_field,_measurement,host,region\r\n\
        ,,0,2022-12-31T05:41:24Z,2023-01-31T05:41:24.001Z,2023-01-01T00:52:00Z,15.43,mem,m,A,east\r\n\
        ,,1,2022-12-31T05:41:24Z,2023-01-31T05:41:24.001Z,2023-01-01T00:52:00Z,59.25,mem,m,B,east\r\n\
        ,,2,2022-12-31T05:41:24Z,2023-01-31T05:41:24.001Z,2023-01-01T00:52:00Z,52.62,mem,m,C,east\r\n\r\n";
    const ONE: &str = ",result,table,_start,_stop,_time,_value,note\r\n\
        ,_result,0,2018-04-25T18:00:00Z,2018-04-25T19:00:00Z,2018-04-25T18:07:00.35Z,412.5,\"a \"\"b\"\", c\nd\"\r\n\r\n";
    const FAILED: &str = "#datatype,string,string\r\n#group,true,true\r\n#default,,\r\n,error,reference\r\n\
        ,\"failed to create physical plan: invalid time bounds, from\",897\r\n";

    #[test]
    fn a_row_has_its_own_time() {
        assert_eq!(
            read(ONE.as_bytes()),
            Ok(Sample::at(412.5, Some(1_524_679_620.35)))
        );
        let mean = ",result,table,_value\n,_result,0,412.5";
        assert_eq!(read(mean.as_bytes()), Ok(Sample::at(412.5, None)));
    }

    #[test]
    fn everything_else_says_what_to_do() {
        for (body, says) in [
            (SEVERAL, "3 rows"),
            (FAILED, "invalid time bounds, from"),
            ("\r\n", "no row"),
            (",result,table,_value\r\n,_result,0,\r\n", "null"),
            (",result,table,_value\r\n,_result,0,NaN\r\n", "NaN"),
            ("<html>\n<body>\n", "InfluxDB 2.x?"),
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
