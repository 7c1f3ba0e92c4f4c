//! Reads plain YAML scalars as `kubectl` does, which follows YAML 1.1: `yes` is true, `010` is 8.

use serde_json::{Number, Value};

use super::yaml::{Node, Tree};

/// Fields whose values are texts in every kind of Kubernetes object.
const TEXTS: [&str; 6] = [
    "name",
    "namespace",
    "labels",
    "annotations",
    "matchLabels",
    "nodeSelector",
];
/// Lists of texts.
const TEXT_LISTS: [&str; 2] = ["args", "command"];
/// The fields of a ConfigMap or Secret whose values are texts.
const DATA: [&str; 2] = ["data", "stringData"];
/// The longest tag that is recognised before a scalar, with the space after it, in bytes.
const TAG_MAX: usize = 256;

/// What the values below a field are.
#[derive(Clone, Copy, PartialEq)]
enum Below {
    Any,
    /// Only texts.
    Texts,
    /// The environment of a container, where `value` is a text.
    Environment,
}

/// Gives the plain scalars of a document the types that `kubectl` gives them. `source` is the text
/// that the document was read from.
///
/// Words such as `no` stay texts in fields that can only hold texts. `kubectl` makes booleans of
/// them, which API servers refuse.
pub(super) fn retype(node: &mut Node, source: &str) {
    retype_below(node, source, Below::Any);
}

fn retype_below(node: &mut Node, source: &str, below: Below) {
    let has_data = matches!(node.text("kind"), Some("ConfigMap" | "Secret"));
    match &mut node.tree {
        Tree::Scalar(value) => {
            let Some(raw) = plain(source, node.span.start, node.span.end) else {
                return;
            };
            let word = boolean(raw).filter(|_| below != Below::Texts);
            if let Some(read) = word.map(Value::Bool).or_else(|| number(raw)) {
                *value = read;
            }
        }
        Tree::List(items) => {
            for item in items {
                retype_below(item, source, below);
            }
        }
        Tree::Map(entries) => {
            for (key, value) in entries {
                let key = key.text.as_str();
                let is_list = matches!(value.tree, Tree::List(_));
                let is_text = TEXTS.contains(&key)
                    || below == Below::Environment && key == "value"
                    || is_list && TEXT_LISTS.contains(&key)
                    || has_data && DATA.contains(&key);
                let below = match below {
                    Below::Texts => Below::Texts,
                    _ if is_text => Below::Texts,
                    _ if key == "env" && is_list => Below::Environment,
                    _ => Below::Any,
                };
                retype_below(value, source, below);
            }
        }
    }
}

/// Makes texts again of the scalars that Python's YAML library leaves without quotes, because it
/// reads them as texts: `n`, `1e5`, `089`.
pub fn as_python_wrote(node: &mut Node, source: &str) {
    match &mut node.tree {
        Tree::Scalar(value) if value.is_boolean() || value.is_number() => {
            let raw = plain(source, node.span.start, node.span.end).unwrap_or_default();
            let digits = raw.trim_start_matches(['+', '-']);
            let is_text = match (value.is_boolean(), raw.split_once(['e', 'E'])) {
                (true, _) => raw.len() == 1,
                _ if digits.starts_with("0x") => false,
                (_, Some((base, power))) => !base.contains('.') || !power.starts_with(['+', '-']),
                _ => {
                    digits.starts_with('0')
                        && !digits.contains('.')
                        && digits.contains(['8', '9', 'o', 'O', 'B', 'X'])
                }
            };
            if is_text {
                *value = raw.into();
            }
        }
        Tree::Scalar(_) => {}
        Tree::List(items) => items
            .iter_mut()
            .for_each(|item| as_python_wrote(item, source)),
        Tree::Map(entries) => entries
            .iter_mut()
            .for_each(|(_, value)| as_python_wrote(value, source)),
    }
}

/// The text of a scalar if it has neither quotes nor a tag.
fn plain(source: &str, start: usize, end: usize) -> Option<&str> {
    let raw = source.get(start..end)?.trim();
    let is_marked = raw.starts_with(['"', '\'', '|', '>', '*', '&', '!']);
    // A file may be a single line, so the search goes back only as far as a tag can reach.
    let reach = source.floor_char_boundary(start.saturating_sub(TAG_MAX));
    let line = source[reach..start].rsplit('\n').next().unwrap_or_default();
    let before = line.split_whitespace().next_back().unwrap_or_default();
    let is_tagged = before.trim_start_matches(['[', '{', '-']).starts_with('!');
    (!raw.is_empty() && !is_marked && !is_tagged).then_some(raw)
}

fn boolean(raw: &str) -> Option<bool> {
    match raw {
        "true" | "True" | "TRUE" | "yes" | "Yes" | "YES" | "y" | "Y" | "on" | "On" | "ON" => {
            Some(true)
        }
        "false" | "False" | "FALSE" | "no" | "No" | "NO" | "n" | "N" | "off" | "Off" | "OFF" => {
            Some(false)
        }
        _ => None,
    }
}

fn number(raw: &str) -> Option<Value> {
    if !raw.starts_with(|c: char| c.is_ascii_digit() || matches!(c, '+' | '-' | '.')) {
        return None;
    }
    let text = raw.replace('_', "");
    let unsigned = text.strip_prefix(['+', '-']).unwrap_or(&text);
    let is_negative = text.starts_with('-');
    let (radix, digits) = match unsigned.as_bytes() {
        [b'0', b'x' | b'X', ..] => (16, &unsigned[2..]),
        [b'0', b'o' | b'O', ..] => (8, &unsigned[2..]),
        [b'0', b'b' | b'B', ..] => (2, &unsigned[2..]),
        [b'0', _, ..] => (8, &unsigned[1..]),
        _ => (10, unsigned),
    };
    let is_whole = digits.bytes().all(|digit| digit.is_ascii_alphanumeric());
    if let Some(whole) = u64::from_str_radix(digits, radix).ok().filter(|_| is_whole) {
        let signed = i64::try_from(-i128::from(whole));
        return match is_negative {
            true => signed.ok().map(Value::from),
            false => Some(whole.into()),
        };
    }
    // Rust also reads `inf` and `nan`.
    let is_decimal = |c: char| c.is_ascii_digit() || matches!(c, '.' | 'e' | 'E' | '+' | '-');
    if !text.chars().all(is_decimal) {
        return None;
    }
    let value: f64 = text.parse().ok()?;
    // Kubernetes refuses `3.0` where it wants a whole number, so it is written as `3`.
    let is_exact = value.fract() == 0.0 && value.abs() < (1_u64 << 53) as f64;
    match is_exact {
        true => Some((value as i64).into()),
        false => Number::from_f64(value).map(Value::Number),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use crate::yaml::parse;

    /// The expected values are those of sigs.k8s.io/yaml, the library of `kubectl`.
    #[test]
    fn scalars_have_the_types_that_kubectl_gives_them() {
        let table = [
            ("yes", json!(true)),
            ("Y", json!(true)),
            ("On", json!(true)),
            ("TRUE", json!(true)),
            ("no", json!(false)),
            ("n", json!(false)),
            ("OFF", json!(false)),
            ("tRue", json!("tRue")),
            ("yEs", json!("yEs")),
            ("~", json!(null)),
            ("Null", json!(null)),
            ("nUll", json!("nUll")),
            ("0400", json!(256)),
            ("0o400", json!(256)),
            ("0O17", json!(15)),
            ("09", json!(9)),
            ("089", json!(89)),
            ("08.5", json!(8.5)),
            ("0x1F", json!(31)),
            ("0X1f", json!(31)),
            ("0x", json!("0x")),
            ("+0x10", json!(16)),
            ("0b101", json!(5)),
            ("-0b101", json!(-5)),
            ("0B11", json!(3)),
            ("0b2", json!("0b2")),
            ("1_000", json!(1000)),
            ("1__0", json!(10)),
            ("1_0.5", json!(10.5)),
            ("_1", json!("_1")),
            ("+5", json!(5)),
            ("-5", json!(-5)),
            ("-0", json!(0)),
            ("00", json!(0)),
            ("3.0", json!(3)),
            ("1.50", json!(1.5)),
            (".5", json!(0.5)),
            ("5.", json!(5)),
            (".e3", json!(".e3")),
            ("1e3", json!(1000)),
            ("0.1e2", json!(10)),
            ("1e-7", json!(1e-7)),
            ("9223372036854775808", json!(9_223_372_036_854_775_808_u64)),
            ("100000000000000000000", json!(1e20)),
            ("2001-01-01", json!("2001-01-01")),
            ("190:20:30", json!("190:20:30")),
            ("1.2.3", json!("1.2.3")),
            ("=", json!("=")),
            ("!!str yes", json!("yes")),
            ("!str 1", json!("1")),
            ("\"yes\"", json!("yes")),
            ("'010'", json!("010")),
        ];
        for (text, value) in table {
            for source in [format!("v: {text}\n"), format!("{{v: {text} }}")] {
                let read = parse(&source).unwrap().remove(0).to_value();
                assert_eq!(read, json!({"v": value}), "{source}");
            }
        }
    }

    #[test]
    fn words_stay_texts_where_only_texts_can_be() {
        let text = "kind: ConfigMap\nmetadata: {name: on, labels: {vip: yes}}\ndata:\n  answer: no\nspec:\n  readOnly: yes\n  args: [on, off]\n  env: [{name: A, value: no, optional: no}]\n";
        let value = parse(text).unwrap().remove(0).to_value();
        let env = json!([{"name": "A", "value": "no", "optional": false}]);
        assert_eq!(
            value,
            json!({
                "kind": "ConfigMap",
                "metadata": {"name": "on", "labels": {"vip": "yes"}},
                "data": {"answer": "no"},
                "spec": {"readOnly": true, "args": ["on", "off"], "env": env},
            })
        );
    }
}
