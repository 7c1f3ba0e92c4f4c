//! Output formats (`--output`).

use std::str::FromStr;

use jsonpath_rust::JsonPath;
use serde_json::Value;

use super::output::{to_json, to_json_line, to_yaml};

/// How data is printed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Format {
    /// A table for people.
    Table,
    /// A table with more columns.
    Wide,
    /// JSON.
    Json,
    /// YAML.
    Yaml,
    /// `kind/name`
    Name,
    /// Text with values in it, as kubectl writes it: `{.metadata.name}{"\n"}`.
    JsonPath(Vec<Piece>),
}

/// A piece of a jsonpath template.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Piece {
    /// Literal text.
    Text(String),
    /// The results of a query, separated by spaces.
    Query(String),
}

impl FromStr for Format {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text {
            "table" => Ok(Self::Table),
            "wide" => Ok(Self::Wide),
            "json" => Ok(Self::Json),
            "yaml" => Ok(Self::Yaml),
            "name" => Ok(Self::Name),
            _ => match text.strip_prefix("jsonpath=") {
                Some(template) => template_pieces(template).map(Self::JsonPath),
                None => Err(
                    "there are: table, wide, json, yaml, name, jsonpath={.status.phase}".to_owned(),
                ),
            },
        }
    }
}

/// Parses the format for output without object names, such as decisions or the state of the
/// catalog.
///
/// # Errors
/// What is wrong with the format, or which formats exist.
pub fn nameless(text: &str) -> Result<Format, String> {
    match text.parse::<Format>() {
        Ok(Format::Name) | Err(_) if !text.starts_with("jsonpath=") => {
            Err("there are: table, json, yaml, jsonpath={.PATH}".to_owned())
        }
        format => format,
    }
}

/// Parses the argument of `wait --for=jsonpath=`, as kubectl does: a template and the value that it
/// must print. Without a value, any output will do.
///
/// # Errors
/// What is wrong with the argument.
pub fn expectation(text: &str) -> Result<(Format, Option<String>), String> {
    // Up to the last bracket, `=` belongs to a filter.
    let end = text.rfind(['}', ']']).unwrap_or(0);
    let (template, value) = match text[end..].find('=') {
        Some(at) => (&text[..end + at], Some(&text[end + at + 1..])),
        None => (text, None),
    };
    let value = value.map(|value| value.trim_matches(['\'', '"']).to_owned());
    if template.is_empty() || value.as_deref() == Some("") {
        return Err(
            "write jsonpath={.status.phase}=Running, or jsonpath={.status.phase}".to_owned(),
        );
    }
    let pieces = template_pieces(template)?;
    // An unquoted value with brackets would become part of the template, which then always prints
    // something.
    if !matches!(pieces[..], [Piece::Query(_)]) {
        return Err(
            "write one path and a plain value: jsonpath={.status.phase}=Running".to_owned(),
        );
    }
    Ok((Format::JsonPath(pieces), value))
}

fn template_pieces(template: &str) -> Result<Vec<Piece>, String> {
    let template = template.trim_matches('\'');
    if !template.contains('{') {
        return query(template).map(|piece| vec![piece]);
    }
    let mut pieces = Vec::new();
    let mut rest = template;
    while let Some(start) = rest.find('{') {
        if start > 0 {
            pieces.push(Piece::Text(unescape(&rest[..start])));
        }
        // A brace inside quotes (`{"}"}`) is rare, and not supported.
        let end = rest[start..]
            .find('}')
            .ok_or_else(|| "a `{` is not closed".to_owned())?;
        let inner = rest[start + 1..start + end].trim();
        let quoted = inner.strip_prefix('"').and_then(|t| t.strip_suffix('"'));
        pieces.push(match quoted {
            Some(text) => Piece::Text(unescape(text)),
            None if inner.starts_with("range ") || inner == "end" => {
                return Err("range is not supported; use [*] or `-o json`".to_owned());
            }
            None => query(inner)?,
        });
        rest = &rest[start + end + 1..];
    }
    if !rest.is_empty() {
        pieces.push(Piece::Text(unescape(rest)));
    }
    Ok(pieces)
}

fn unescape(text: &str) -> String {
    text.replace("\\n", "\n").replace("\\t", "\t")
}

/// Converts a path in kubectl's syntax to RFC 9535. There, keys with characters other than letters,
/// digits and `_` need quotes, and dots are not escaped.
fn query(text: &str) -> Result<Piece, String> {
    let path = text.trim_start_matches('$').trim_start_matches('@');
    let mut query = "$".to_owned();
    let mut rest = path;
    while !rest.is_empty() {
        if rest.starts_with('[') {
            let end =
                end_of_brackets(rest).ok_or_else(|| format!("`{text}`: a `[` is not closed"))?;
            query.push_str(&rest[..end].replace("\\.", "."));
            rest = &rest[end..];
            continue;
        }
        if let Some(deeper) = rest.strip_prefix("..") {
            query.push_str("..");
            rest = deeper;
        } else {
            rest = rest.strip_prefix('.').unwrap_or(rest);
        }
        let (key, after) = next_key(rest);
        match key.as_str() {
            "" => {}
            "*" => query.push_str("[*]"),
            key => query.push_str(&format!("['{}']", key.replace('\'', "\\'"))),
        }
        rest = after;
    }
    Value::Null
        .query(&query)
        .map_err(|error| format!("`{text}` is not a path: {error}"))?;
    Ok(Piece::Query(query))
}

/// Splits off a key, up to the next dot or bracket without a backslash before it.
fn next_key(text: &str) -> (String, &str) {
    let (mut key, mut escaped) = (String::new(), false);
    for (at, char) in text.char_indices() {
        if !escaped && matches!(char, '.' | '[') {
            return (key, &text[at..]);
        }
        escaped = !escaped && char == '\\';
        if !escaped {
            key.push(char);
        }
    }
    (key, "")
}

/// The end of the bracket expression that starts here; brackets inside quotes do not count.
fn end_of_brackets(text: &str) -> Option<usize> {
    let (mut depth, mut quote) = (0, None);
    for (at, char) in text.char_indices() {
        match (quote, char) {
            (Some(open), char) if open == char => quote = None,
            (Some(_), _) => {}
            (None, '\'' | '"') => quote = Some(char),
            (None, '[') => depth += 1,
            (None, ']') => depth -= 1,
            (None, _) => {}
        }
        if depth == 0 {
            return Some(at + 1);
        }
    }
    None
}

impl Format {
    /// Whether the server renders this format as a table.
    pub const fn is_table(&self) -> bool {
        matches!(self, Self::Table | Self::Wide)
    }

    /// Formats a value as JSON, YAML or jsonpath, which need no server.
    pub fn print(&self, value: &Value) -> String {
        match self {
            Self::Yaml => to_yaml(value),
            Self::JsonPath(pieces) => pieces
                .iter()
                .map(|piece| match piece {
                    Piece::Text(text) => text.clone(),
                    Piece::Query(query) => {
                        let found = value.query(query).unwrap_or_default();
                        let texts: Vec<String> = found.into_iter().map(plain).collect();
                        texts.join(" ")
                    }
                })
                .collect(),
            _ => to_json(value),
        }
    }
}

fn plain(value: &Value) -> String {
    match value {
        Value::Object(_) | Value::Array(_) => to_json_line(value),
        Value::Null => String::new(),
        Value::String(text) => text.clone(),
        // Unrounded, unlike in tables.
        Value::Number(_) | Value::Bool(_) => value.to_string(),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn templates_print_what_they_find() {
        let object = json!({"metadata": {"name": "shop", "labels": {"a.b/c": "x", "my-label": "y"}},
            "status": {"copies": [{"site": "osl1"}, {"site": "par1"}], "price": 0.08742}});
        let print = |template: &str| {
            let format: Format = format!("jsonpath={template}").parse().unwrap();
            format.print(&object)
        };
        assert_eq!(print("{.metadata.name}"), "shop");
        assert_eq!(print(".metadata.name"), "shop");
        assert_eq!(print("{.status.copies[*].site}"), "osl1 par1");
        assert_eq!(print(r"{.metadata.labels.a\.b/c}"), "x");
        assert_eq!(print(r"{.metadata.labels['a\.b/c']}"), "x");
        assert_eq!(print("{.metadata.labels.my-label}"), "y");
        assert_eq!(print("{..site}"), "osl1 par1");
        assert_eq!(print(r#"{.status.copies[?(@.site=="par1")].site}"#), "par1");
        assert_eq!(print("{.status.price}"), "0.08742");
        assert_eq!(print(r#"{.metadata.name}:{"\n"}"#), "shop:\n");
        assert_eq!(print("{.nothing}"), "");
    }

    #[test]
    fn an_expectation_is_a_template_and_what_it_prints() {
        let read = |text: &str| {
            let (format, value) = expectation(text).unwrap();
            let object =
                json!({"status": {"phase": "Running", "copies": [{"site": "osl1", "n": 2}]}});
            (format.print(&object), value)
        };
        let expected = |found: &str, value: &str| (found.to_owned(), Some(value.to_owned()));
        for text in [
            "{.status.phase}=Running",
            "'{.status.phase}'=Running",
            ".status.phase='Running'",
        ] {
            assert_eq!(read(text), expected("Running", "Running"), "{text}");
        }
        let filter = r#"{.status.copies[?(@.site=="osl1")].n}"#;
        assert_eq!(read(filter), ("2".to_owned(), None));
        assert_eq!(read(&format!("{filter}=3")), expected("2", "3"));
        for wrong in ["", "=a", "{.a}=", "{.a"] {
            assert!(expectation(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn wrong_formats_name_the_right_ones() {
        assert!("xml".parse::<Format>().unwrap_err().contains("yaml"));
        assert!("jsonpath={.a".parse::<Format>().is_err());
        assert!("jsonpath={range .items[*]}".parse::<Format>().is_err());
    }
}
