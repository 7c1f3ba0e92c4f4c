//! Parses YAML (and JSON, its subset) into values that know their place in the text.

use std::fmt;
use std::ops::Range;

use serde::de::{Deserialize, Deserializer, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde_json::{Map, Value};
use serde_saphyr::{Location, Spanned};

use super::scalar;

/// A value and its place.
#[derive(Debug, Clone, PartialEq)]
pub struct Node {
    /// The value.
    pub tree: Tree,
    /// Its byte range in the text; empty if unknown.
    pub span: Range<usize>,
}

/// A value whose parts know their places.
#[derive(Debug, Clone, PartialEq)]
pub enum Tree {
    /// A string, a number, a boolean, or null.
    Scalar(Value),
    /// A list.
    List(Vec<Node>),
    /// A map, in the order of the text.
    Map(Vec<(Key, Node)>),
}

/// A key and its place.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Key {
    /// The key.
    pub text: String,
    /// Its byte range in the text.
    pub span: Range<usize>,
}

/// The text is not YAML, or exceeds a limit.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct YamlError {
    /// What is wrong.
    pub message: String,
    /// The place, if it is known.
    pub span: Option<Range<usize>>,
    /// Whether a limit was exceeded; otherwise the syntax is wrong.
    pub limit: bool,
}

fn range(location: &Location) -> Range<usize> {
    let span = location.span();
    let start = span.byte_offset().unwrap_or(0) as usize;
    start..start + span.byte_len().unwrap_or(0) as usize
}

impl From<Spanned<Tree>> for Node {
    fn from(spanned: Spanned<Tree>) -> Self {
        Self {
            span: range(&spanned.referenced),
            tree: spanned.value,
        }
    }
}

impl<'de> Deserialize<'de> for Tree {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(TreeVisitor)
    }
}

struct TreeVisitor;

impl<'de> Visitor<'de> for TreeVisitor {
    type Value = Tree;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a value")
    }

    fn visit_unit<E>(self) -> Result<Tree, E> {
        Ok(Tree::Scalar(Value::Null))
    }

    fn visit_none<E>(self) -> Result<Tree, E> {
        Ok(Tree::Scalar(Value::Null))
    }

    fn visit_some<D: Deserializer<'de>>(self, deserializer: D) -> Result<Tree, D::Error> {
        deserializer.deserialize_any(self)
    }

    fn visit_bool<E>(self, value: bool) -> Result<Tree, E> {
        Ok(Tree::Scalar(value.into()))
    }

    fn visit_i64<E>(self, value: i64) -> Result<Tree, E> {
        Ok(Tree::Scalar(value.into()))
    }

    fn visit_u64<E>(self, value: u64) -> Result<Tree, E> {
        Ok(Tree::Scalar(value.into()))
    }

    fn visit_f64<E>(self, value: f64) -> Result<Tree, E> {
        Ok(Tree::Scalar(value.into()))
    }

    fn visit_str<E>(self, value: &str) -> Result<Tree, E> {
        Ok(Tree::Scalar(value.into()))
    }

    fn visit_string<E>(self, value: String) -> Result<Tree, E> {
        Ok(Tree::Scalar(value.into()))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut access: A) -> Result<Tree, A::Error> {
        let mut items = Vec::new();
        while let Some(item) = access.next_element::<Spanned<Tree>>()? {
            items.push(item.into());
        }
        Ok(Tree::List(items))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut access: A) -> Result<Tree, A::Error> {
        let mut entries = Vec::new();
        while let Some(key) = access.next_key::<Spanned<String>>()? {
            let value = access.next_value::<Spanned<Tree>>()?;
            let key = Key {
                span: range(&key.referenced),
                text: key.value,
            };
            entries.push((key, value.into()));
        }
        Ok(Tree::Map(entries))
    }
}

/// One step of a path into a value.
#[derive(Debug, Clone, PartialEq, Eq)]
enum Step<'a> {
    Key(&'a str),
    Index(usize),
}

/// Splits a path such as `spec.source.manifests[3].metadata.labels[a.b/c]`.
fn steps(path: &str) -> Vec<Step<'_>> {
    let mut steps = Vec::new();
    for part in path.split('.').filter(|part| !part.is_empty()) {
        let (key, mut rest) = part.split_at(part.find('[').unwrap_or(part.len()));
        if !key.is_empty() {
            steps.push(Step::Key(key));
        }
        while let Some((index, after)) =
            rest.strip_prefix('[').and_then(|rest| rest.split_once(']'))
        {
            match index.parse() {
                Ok(index) => steps.push(Step::Index(index)),
                Err(_) => steps.push(Step::Key(index.trim_matches(['"', '\'']))),
            }
            rest = after;
        }
    }
    steps
}

impl Node {
    /// The value without places.
    pub fn to_value(&self) -> Value {
        match &self.tree {
            Tree::Scalar(value) => value.clone(),
            Tree::List(items) => items.iter().map(Self::to_value).collect(),
            Tree::Map(entries) => Value::Object(
                entries
                    .iter()
                    .map(|(key, value)| (key.text.clone(), value.to_value()))
                    .collect::<Map<_, _>>(),
            ),
        }
    }

    /// The value under `key`.
    pub fn get(&self, key: &str) -> Option<&Self> {
        self.entry(key).map(|(_, value)| value)
    }

    /// The key `key` and its value.
    pub fn entry(&self, key: &str) -> Option<(&Key, &Self)> {
        let Tree::Map(entries) = &self.tree else {
            return None;
        };
        entries
            .iter()
            .find(|(found, _)| found.text == key)
            .map(|(key, value)| (key, value))
    }

    /// The text under `key`.
    pub fn text(&self, key: &str) -> Option<&str> {
        match &self.get(key)?.tree {
            Tree::Scalar(Value::String(text)) => Some(text),
            _ => None,
        }
    }

    /// The place of a field such as `spec.placement.require[0]`: its value if that is a scalar,
    /// else its key. For a missing field it is the place of the nearest existing parent.
    pub fn place(&self, path: &str) -> Range<usize> {
        let mut node = self;
        let mut place = self.first();
        for step in steps(path) {
            match (step, &node.tree) {
                (Step::Index(index), Tree::List(items)) if index < items.len() => {
                    node = &items[index];
                    place = node.first();
                }
                (Step::Key(name), Tree::Map(_)) => match node.entry(name) {
                    Some((key, value)) => {
                        node = value;
                        place = match value.tree {
                            Tree::Scalar(_) if !value.span.is_empty() => value.span.clone(),
                            _ => key.span.clone(),
                        };
                    }
                    None => return place,
                },
                _ => return place,
            }
        }
        place
    }

    /// The value of a field, if it exists.
    pub fn at(&self, path: &str) -> Option<&Self> {
        steps(path)
            .into_iter()
            .try_fold(self, |node, step| match (step, &node.tree) {
                (Step::Index(index), Tree::List(items)) => items.get(index),
                (Step::Key(name), Tree::Map(_)) => node.get(name),
                _ => None,
            })
    }

    /// Moves all places, because the node was read from a part of the text that begins there.
    fn shift(&mut self, by: usize) {
        let shift = |span: &mut Range<usize>| *span = span.start + by..span.end + by;
        shift(&mut self.span);
        match &mut self.tree {
            Tree::Scalar(_) => {}
            Tree::List(items) => items.iter_mut().for_each(|item| item.shift(by)),
            Tree::Map(entries) => {
                for (key, value) in entries {
                    shift(&mut key.span);
                    value.shift(by);
                }
            }
        }
    }

    /// A short place that represents the value: a scalar, or the first key in it.
    fn first(&self) -> Range<usize> {
        match &self.tree {
            Tree::Scalar(_) => self.span.clone(),
            Tree::List(items) => items.first().map_or_else(|| self.span.clone(), Self::first),
            Tree::Map(entries) => entries
                .first()
                .map_or_else(|| self.span.clone(), |(key, _)| key.span.clone()),
        }
    }
}

/// Parses all documents, without empty ones. The text is YAML, or a sequence of JSON values as
/// `jq -c` and logs write it.
///
/// # Errors
/// The place and reason when the text is not YAML. Depth, aliases and the number of values are
/// limited, so a malicious text is refused quickly.
pub fn parse(text: &str) -> Result<Vec<Node>, YamlError> {
    let values = json_values(text);
    if values.len() < 2 {
        return parse_yaml(text);
    }
    let mut nodes = Vec::new();
    for range in values {
        let moved = |error: YamlError| YamlError {
            span: error
                .span
                .map(|span| span.start + range.start..span.end + range.start),
            ..error
        };
        for mut node in parse_yaml(&text[range.clone()]).map_err(moved)? {
            node.shift(range.start);
            nodes.push(node);
        }
    }
    Ok(nodes)
}

/// The places of JSON objects that follow each other. Empty if the text is something else.
fn json_values(text: &str) -> Vec<Range<usize>> {
    let mut values = serde_json::Deserializer::from_str(text).into_iter::<IgnoredAny>();
    let mut found = Vec::new();
    let mut start = 0;
    if !text.trim_start().starts_with('{') {
        return found;
    }
    while let Some(value) = values.next() {
        if value.is_err() {
            return Vec::new();
        }
        found.push(start..values.byte_offset());
        start = values.byte_offset();
    }
    found
}

fn parse_yaml(text: &str) -> Result<Vec<Node>, YamlError> {
    let options = serde_saphyr::options! {
        with_snippet: false,
        strict_booleans: true,
        legacy_octal_numbers: true,
    };
    let documents: Vec<Spanned<Tree>> = serde_saphyr::from_multiple_with_options(text, options)
        .map_err(|error| yaml_error(&error, text))?;
    Ok(documents
        .into_iter()
        .map(Node::from)
        .filter(|node| node.tree != Tree::Scalar(Value::Null))
        .map(|mut node| {
            scalar::retype(&mut node, text);
            node
        })
        .collect())
}

/// The byte range at a line and column, both counted from 1. Past the end of a line it is the last
/// visible character, because an empty range could not be shown.
fn position(text: &str, line: u64, column: u64) -> Range<usize> {
    let line_start = text
        .split_inclusive('\n')
        .take(line.saturating_sub(1) as usize)
        .map(str::len)
        .sum::<usize>();
    let rest = text[line_start..].split('\n').next().unwrap_or_default();
    let column = column.saturating_sub(1) as usize;
    let at = rest
        .char_indices()
        .nth(column)
        .map(|(at, _)| line_start + at);
    let visible = |at: &usize| !text[*at..].trim_start_matches([' ', '\t', '\r']).is_empty();
    let at = at.filter(visible).unwrap_or_else(|| {
        let before = text[..line_start + rest.len()].trim_end();
        before.char_indices().next_back().map_or(0, |(at, _)| at)
    });
    let width = text[at..].chars().next().map_or(0, char::len_utf8);
    at..at + width
}

/// Rewrites the library's messages, which address programmers, for the author of the text. Also
/// returns whether a limit was exceeded.
fn in_our_words(error: &serde_saphyr::Error) -> Option<(String, bool)> {
    use serde_saphyr::Error;
    use serde_saphyr::budget::BudgetBreach;
    #[expect(
        clippy::wildcard_enum_match_arm,
        reason = "the library's other errors are plain already"
    )]
    Some(match error {
        Error::DuplicateMappingKey { key, .. } => (
            match key {
                Some(key) => format!("duplicate key `{key}`: it is already set above"),
                None => "duplicate key: it is already set above".to_owned(),
            },
            false,
        ),
        Error::NonFiniteFloat { value, .. } => (format!("`{value}` is not a finite number"), false),
        Error::NullIntoString { .. } => (
            "a key must be a text, not null; put it in quotes".to_owned(),
            false,
        ),
        Error::RecursiveReferencesRequireWeakTypes { .. } => (
            "an alias refers to a value that contains it".to_owned(),
            false,
        ),
        Error::Budget { breach, .. } => (
            match breach {
                BudgetBreach::Nodes { .. } => "too many values, with aliases expanded".to_owned(),
                BudgetBreach::Depth { .. } => "nested too deeply".to_owned(),
                BudgetBreach::Documents { documents } => {
                    format!(
                        "more than {} documents in one file; split it",
                        documents - 1
                    )
                }
                other => format!("a limit for one file is exceeded ({other:?})"),
            },
            true,
        ),
        _ => return None,
    })
}

fn yaml_error(error: &serde_saphyr::Error, text: &str) -> YamlError {
    let span = error
        .location()
        .map(|location| position(text, location.line(), location.column()));
    let mut inner = error.without_snippet();
    while let serde_saphyr::Error::AliasError { error, .. } = inner {
        inner = error.without_snippet();
    }
    if let Some((message, limit)) = in_our_words(inner) {
        return YamlError {
            message,
            span,
            limit,
        };
    }
    let message = error.render();
    // The snippet already shows the place.
    let message = message.lines().next().unwrap_or_default();
    let message = match message.find(" at line ") {
        Some(at) if span.is_some() => &message[..at],
        _ => message,
    };
    let lower = message.to_lowercase();
    YamlError {
        limit: [
            "budget",
            "limit",
            "exceed",
            "too deep",
            "too many",
            "recursion",
        ]
        .iter()
        .any(|word| lower.contains(word)),
        message: message.to_owned(),
        span,
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const TEXT: &str =
        "a: 1\nlist:\n  - name: x\n  - {name: y, deep: [1, 2]}\n\"80\": text\n---\n---\nb: true\n";

    #[test]
    fn values_and_places_are_right() {
        let documents = parse(TEXT).unwrap();
        assert_eq!(documents.len(), 2);
        assert_eq!(
            documents[0].to_value(),
            json!({"a": 1, "list": [{"name": "x"}, {"name": "y", "deep": [1, 2]}], "80": "text"})
        );
        let shown = |path: &str| &TEXT[documents[0].place(path)];
        assert_eq!(shown("list[1].name"), "y");
        assert_eq!(shown("list[1].deep"), "deep");
        assert_eq!(shown("list[1].deep[1]"), "2");
        assert_eq!(shown("list[1].deep[1].more"), "2");
        assert_eq!(shown("list[0].missing"), "name");
        assert_eq!(&TEXT[documents[1].place("b")], "true");
    }

    #[test]
    fn scalars_are_typed_as_kubernetes_types_them() {
        let value = parse("a: 1.5\nb: '1'\nc: ~\nd: 0.1e2\ne: words\nf: 8080\ng: -3\nh: 0400")
            .unwrap()
            .remove(0)
            .to_value();
        assert_eq!(
            value,
            json!({"a": 1.5, "b": "1", "c": null, "d": 10, "e": "words", "f": 8080, "g": -3, "h": 256})
        );
    }

    #[test]
    fn json_values_may_follow_each_other() {
        let text = "{\"a\": 1}\n{\"a\": {\"b\": true}}{\"a\": 3}\n";
        let documents = parse(text).unwrap();
        let values: Vec<Value> = documents.iter().map(Node::to_value).collect();
        assert_eq!(
            values,
            [json!({"a": 1}), json!({"a": {"b": true}}), json!({"a": 3})]
        );
        assert_eq!(&text[documents[1].place("a.b")], "true");
        // Each of these is one document.
        assert_eq!(parse("{a: 1}\n").unwrap().len(), 1);
        assert!(parse("{\"a\": 1}\n{\"a\": \n").is_err());
    }

    #[test]
    fn broken_text_names_the_place() {
        let text = "a: 1\nb: [1, 2\nc: 3\n";
        let error = parse(text).unwrap_err();
        assert!(!error.limit, "{error:?}");
        let line = text[..error.span.clone().unwrap().start].lines().count();
        assert!((2..=4).contains(&line), "{error:?}");
        let error = parse("a: {b: 1\n").unwrap_err();
        assert!(error.span.is_some(), "{error:?}");
        let error = parse("a: 1\na: 2\n").unwrap_err();
        assert!(error.message.contains("dupl"), "{error:?}");
    }

    #[test]
    fn brackets_and_alias_bombs_are_refused_quickly() {
        let begun = std::time::Instant::now();
        let brackets = "[".repeat(2 * 1024 * 1024);
        let error = parse(&brackets).unwrap_err();
        assert!(error.limit, "{error:?}");
        let mut bomb = "a0: &a0 [x, x, x, x, x, x, x, x, x, x]\n".to_owned();
        for level in 1..12 {
            let before = level - 1;
            let list = vec![format!("*a{before}"); 10].join(", ");
            bomb.push_str(&format!("a{level}: &a{level} [{list}]\n"));
        }
        let error = parse(&bomb).unwrap_err();
        assert!(error.limit, "{error:?}");
        assert_eq!(error.message, "too many values, with aliases expanded");
        assert!(begun.elapsed().as_secs() < 10, "{:?}", begun.elapsed());
    }

    #[test]
    fn paths_with_brackets_are_split() {
        assert_eq!(
            steps("spec.a[3][0].b[\"x/y\"]"),
            [
                Step::Key("spec"),
                Step::Key("a"),
                Step::Index(3),
                Step::Index(0),
                Step::Key("b"),
                Step::Key("x/y")
            ]
        );
    }
}
