//! Makes characters visible that a terminal would interpret. Names, values and messages come from
//! files, and from the objects of other users.

use std::fmt::Write as _;

use serde_json::Value;

use crate::cli::report::{Report, Snippet};

/// Whether `c` changes the direction of the following text (Unicode TR 36 §2.12).
const fn is_direction_mark(c: char) -> bool {
    matches!(c, '\u{200e}' | '\u{200f}' | '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Whether a terminal would interpret `c` instead of showing it.
pub(super) fn is_unseen(c: char) -> bool {
    c.is_control() || is_direction_mark(c)
}

/// Escapes these characters, except tabs and line breaks.
pub(super) fn text(text: &str) -> String {
    let mut shown = String::with_capacity(text.len());
    for (at, c) in text.char_indices() {
        if is_unseen(c) && !matches!(c, '\n' | '\t') && !text[at..].starts_with("\r\n") {
            shown.extend(c.escape_default());
        } else {
            shown.push(c);
        }
    }
    shown
}

/// Like [`text`], for a text whose places are counted in bytes: each such character is replaced by
/// others of the same length.
fn in_place(text: &str) -> String {
    let mut shown = String::with_capacity(text.len());
    for c in text.chars() {
        match c {
            '\n' | '\t' => shown.push(c),
            _ if !is_unseen(c) => shown.push(c),
            '\r' => shown.push(' '),
            _ if c.len_utf8() == 3 => shown.push(char::REPLACEMENT_CHARACTER),
            _ => shown.extend(std::iter::repeat_n('?', c.len_utf8())),
        }
    }
    shown
}

/// Escapes all texts of an error, before it gets its colours.
pub(super) fn report(report: &Report) -> Report {
    let all = |texts: &[String]| texts.iter().map(|one| text(one)).collect();
    let snippet = report.snippet.as_ref().map(|snippet| {
        let labels = snippet.labels.iter();
        Snippet {
            name: text(&snippet.name),
            text: in_place(&snippet.text).into(),
            labels: labels
                .map(|(at, label)| (at.clone(), text(label)))
                .collect(),
        }
    });
    Report {
        exit: report.exit,
        slug: text(&report.slug),
        message: text(&report.message),
        notes: all(&report.notes),
        snippet,
        help: all(&report.help),
    }
}

/// Writes these characters as `\uXXXX`, in JSON or YAML that has them only between double quotes.
fn in_quotes(document: &str) -> String {
    let mut shown = String::with_capacity(document.len());
    for c in document.chars() {
        if is_unseen(c) && c != '\n' {
            let _ = write!(shown, "\\u{:04x}", u32::from(c));
        } else {
            shown.push(c);
        }
    }
    shown
}

/// The value as indented JSON. It uses the escapes of JSON, so printing does not change it.
pub fn to_json(value: &Value) -> String {
    in_quotes(&format!("{value:#}"))
}

/// Like [`to_json`], on one line.
pub fn to_json_line(value: &Value) -> String {
    in_quotes(&value.to_string())
}

/// The value as YAML. It uses the escapes of YAML, so printing does not change it.
pub fn to_yaml(value: &Value) -> String {
    // The library escapes control characters, but not direction marks. A NUL before each mark makes
    // it use double quotes, in which the escape of the mark can replace both.
    let Ok(yaml) = serde_saphyr::to_string(&with_nuls(value)) else {
        return to_json(value);
    };
    let mut shown = String::with_capacity(yaml.len());
    for c in yaml.chars() {
        if is_direction_mark(c) && shown.ends_with("\\0") {
            shown.pop();
            let _ = write!(shown, "u{:04x}", u32::from(c));
        } else {
            shown.push(c);
        }
    }
    shown
}

/// The value with a NUL before each direction mark.
fn with_nuls(value: &Value) -> Value {
    let marked = |text: &str| -> String {
        let pair = |c| is_direction_mark(c).then_some('\0').into_iter().chain([c]);
        text.chars().flat_map(pair).collect()
    };
    match value {
        Value::String(text) => marked(text).into(),
        Value::Array(items) => items.iter().map(with_nuls).collect(),
        Value::Object(fields) => fields
            .iter()
            .map(|(key, field)| (marked(key), with_nuls(field)))
            .collect(),
        other => other.clone(),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_tabs_and_line_breaks_act_on_a_terminal() {
        assert_eq!(
            text("a\u{1b}]0;b\u{7}\u{9b}\u{202e}\rc\td\r\ne\n"),
            "a\\u{1b}]0;b\\u{7}\\u{9b}\\u{202e}\\rc\td\r\ne\n"
        );
    }

    #[test]
    fn json_and_yaml_are_printed_without_loss() {
        for c in ('\0'..='\u{2100}').filter(|c| is_unseen(*c)) {
            let texts = [
                format!("a{c}b"),
                format!("\\0{c}\0{c}\\{c}"),
                format!("first\nit's {c} second\n"),
                format!("{}{c} end", "long words ".repeat(30)),
            ];
            let value = json!({format!("key{c}"): texts});
            for json in [to_json(&value), to_json_line(&value)] {
                assert_eq!(serde_json::from_str::<Value>(&text(&json)).unwrap(), value);
            }
            let yaml = text(&to_yaml(&value));
            assert_eq!(
                serde_saphyr::from_str::<Value>(&yaml).unwrap(),
                value,
                "{yaml}"
            );
        }
    }
}
