//! What the readers of all answers share.

/// A value as a source gives it, before conversion to the metric's unit.
#[derive(Clone, Debug, PartialEq)]
pub struct Sample {
    /// The value, which is finite.
    pub value: f64,
    /// The time of the value in Unix seconds, if the source gives one.
    pub time: Option<f64>,
    /// What the source says about the value's quality. It does not make the value wrong.
    pub warning: Option<String>,
    /// The later entries of a list, sorted: the Unix seconds from which a value holds, and the
    /// value.
    pub future: Vec<(f64, f64)>,
}

impl Sample {
    /// A value that the source says nothing about.
    pub fn at(value: f64, time: Option<f64>) -> Self {
        Self {
            value,
            time,
            warning: None,
            future: Vec::new(),
        }
    }
}

/// The largest Unix time in seconds that is not in milliseconds: the year 5138.
const SECONDS_MAX: f64 = 1e11;

/// A finite number in text. Servers write `NaN` and `+Inf` for values that do not exist.
pub fn number(text: &str) -> Result<f64, String> {
    match text.trim().parse::<f64>() {
        Ok(value) if value.is_finite() => Ok(value),
        Ok(_) => Err(format!("the value is {}, not a finite number", text.trim())),
        Err(_) => Err(format!("`{}` is not a number", shortened(text))),
    }
}

/// Unix seconds of a time in Unix seconds or milliseconds.
pub fn seconds(number: f64) -> f64 {
    if number.abs() > SECONDS_MAX {
        number / 1000.0
    } else {
        number
    }
}

/// Unix seconds of an RFC 3339 time. A time without a zone is in UTC.
pub fn time(text: &str) -> Result<f64, String> {
    let text = text.trim();
    let parsed = text.parse::<jiff::Timestamp>().or_else(|_| {
        let civil = text.parse::<jiff::civil::DateTime>()?;
        civil
            .to_zoned_datetime(jiff::tz::TimeZone::UTC)
            .map(|zoned| zoned.timestamp())
    });
    let time = parsed.map_err(|_| format!("`{}` is not a time", shortened(text)))?;
    Ok(time.as_millisecond() as f64 / 1000.0)
}

/// The longest part of an answer in a message, in characters.
const SHOWN_MAX: usize = 60;

/// The beginning of a text, on one line.
pub fn shortened(text: &str) -> String {
    let is_long = text.chars().nth(SHOWN_MAX).is_some();
    let start = text.trim().chars().take(SHOWN_MAX);
    let mut start: String = start
        .map(|c| if c.is_control() { ' ' } else { c })
        .collect();
    if is_long {
        start.push('…');
    }
    start
}

#[cfg(test)]
pub mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt as _, SeedableRng as _};

    use super::*;

    /// Calls `read` with thousands of damaged examples. The seed makes a failure repeatable.
    pub fn survives(examples: &[&str], mut read: impl FnMut(&[u8])) {
        let mut random = StdRng::seed_from_u64(42);
        let pieces: Vec<&[u8]> = vec![
            b"\"", b"{", b"}", b"[", b"]", b",", b"\n", b"\r", b"\\", b"#", b"=", b"null", b"-",
            b"1e999", b"NaN", b"\xff", b"\xc3", b"\0", b" ",
        ];
        for example in examples {
            for end in 0..example.len().min(2000) {
                read(&example.as_bytes()[..end]);
            }
            for _ in 0..3000 {
                let mut bytes = example.as_bytes().to_vec();
                for _ in 0..random.random_range(1..6) {
                    let at = random.random_range(0..=bytes.len());
                    let end = (at + random.random_range(0..8)).min(bytes.len());
                    let piece = pieces[random.random_range(0..pieces.len())];
                    bytes.splice(at..end, piece.iter().copied());
                }
                read(&bytes);
            }
        }
    }

    #[test]
    fn numbers_and_times_are_read_as_servers_write_them() {
        assert_eq!(number(" 1e+06 "), Ok(1e6));
        assert!(number("NaN").unwrap_err().contains("NaN"));
        assert!(number("+Inf").unwrap_err().contains("finite"));
        assert!(number("much").unwrap_err().contains("`much`"));
        for text in [
            "2018-04-25T18:07:00.350Z",
            "2018-04-25T20:07:00.35+02:00",
            "2018-04-25T18:07:00.35",
        ] {
            assert_eq!(time(text), Ok(1_524_679_620.35), "{text}");
        }
        assert!(time("yesterday").is_err());
        assert_eq!(seconds(1_524_679_620_350.0), 1_524_679_620.35);
        assert_eq!(seconds(1_524_679_620.0), 1_524_679_620.0);
    }
}
