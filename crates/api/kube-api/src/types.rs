//! Kubernetes' built-in types. One table gives their schemas, their protobuf encoding and the form
//! in which their objects are stored.
//!
//! The program in `generate/` writes the table, `types/kubernetes.txt`. A type has a line with its
//! name, and an indented line for each field: protobuf number, name, type and flags. The name `-`
//! means that JSON has the fields of that type inline. Before a type, `*` marks a pointer, `[]` a
//! list and `{}` a map.
//!
//! | flag | meaning |
//! | --- | --- |
//! | `kind=` | the type is a kind with this `apiVersion` |
//! | `atomic` | the value has one owner |
//! | `either` | JSON has only the value of the last field that is set |
//! | `always` | JSON has the field even if it is zero |
//! | `set`, `keys=` | an apply merges the list by value, or by these keys |
//! | `patch=`, `by=` | the strategy and the key of strategic merge patches |
//! | `default=` | the default of a key |

mod normal;
mod quantity;
pub(crate) mod schemas;

use std::collections::BTreeMap;
use std::sync::LazyLock;

use serde_json::Value;

pub use self::normal::normalize;
pub(crate) use self::normal::zero;
pub use self::quantity::millis;

/// The minor version of Kubernetes that the table is from.
pub const MINOR: &str = "38";
/// The text of the table.
pub(crate) const TABLE: &str = include_str!("types/kubernetes.txt");
/// The most structs in one object. An empty one has two bytes in a request, and a thousand times
/// as many in memory.
pub(crate) const STRUCTS_MAX: usize = 20_000;
/// The extension that names the built-in type in the schema of a kind.
const TYPE: &str = "x-krake-type";

/// The words after a type or a field.
#[derive(Debug)]
struct Flags(Vec<&'static str>);

impl Flags {
    fn has(&self, flag: &str) -> bool {
        self.0.contains(&flag)
    }

    fn get(&self, flag: &str) -> Option<&'static str> {
        let mut pairs = self.0.iter().filter_map(|word| word.split_once('='));
        pairs.find(|(name, _)| *name == flag).map(|pair| pair.1)
    }
}

/// The type of a single value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Item {
    String,
    Bool,
    Int32,
    Int64,
    Float,
    Bytes,
    Time,
    MicroTime,
    Quantity,
    IntOrString,
    Json,
    Struct(&'static str),
}

impl Item {
    fn named(name: &'static str) -> Self {
        match name {
            "string" => Self::String,
            "bool" => Self::Bool,
            "int32" => Self::Int32,
            "int64" => Self::Int64,
            "float" => Self::Float,
            "bytes" => Self::Bytes,
            "time" => Self::Time,
            "microtime" => Self::MicroTime,
            "quantity" => Self::Quantity,
            "intorstring" => Self::IntOrString,
            "json" => Self::Json,
            name => Self::Struct(name),
        }
    }

    /// Whether Go's `omitempty` leaves this value out.
    pub(crate) fn is_omitted(self, value: &Value) -> bool {
        match self {
            Self::String | Self::Bytes => value == "",
            Self::Bool => value == false,
            Self::Int32 | Self::Int64 => value == 0,
            _ => false,
        }
    }
}

/// How a field holds its values.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Shape {
    /// One value. Zero and unset are the same.
    Plain,
    /// One value or none.
    Pointer,
    List,
    Map,
}

#[derive(Debug)]
pub(crate) struct Field {
    pub(crate) number: u32,
    pub(crate) name: &'static str,
    pub(crate) shape: Shape,
    pub(crate) item: Item,
    flags: Flags,
}

impl Field {
    fn parse(line: &'static str) -> Option<Self> {
        let mut words = line.split_whitespace();
        let (number, name, written) = (words.next()?.parse().ok()?, words.next()?, words.next()?);
        let shapes = [
            ("*", Shape::Pointer),
            ("[]", Shape::List),
            ("{}", Shape::Map),
        ];
        let (shape, item) = shapes
            .into_iter()
            .find_map(|(mark, shape)| Some((shape, written.strip_prefix(mark)?)))
            .unwrap_or((Shape::Plain, written));
        Some(Self {
            number,
            name,
            shape,
            item: Item::named(item),
            flags: Flags(words.collect()),
        })
    }

    /// Whether JSON has the field even if it is zero.
    pub(crate) fn is_always(&self) -> bool {
        self.flags.has("always")
    }

    /// The type whose fields stand in the place of this one.
    pub(crate) fn inline(&self) -> Option<&'static Type> {
        match self.item {
            Item::Struct(name) if self.name == "-" => Some(named(name)),
            _ => None,
        }
    }
}

#[derive(Debug)]
pub(crate) struct Type {
    /// The name in the table, such as `core.v1.Pod`.
    pub(crate) name: &'static str,
    pub(crate) fields: Vec<Field>,
    flags: Flags,
}

impl Type {
    /// The `apiVersion` and `kind`, if the type is a kind.
    fn kind(&self) -> Option<(&'static str, &'static str)> {
        Some((self.flags.get("kind")?, self.name.rsplit('.').next()?))
    }

    /// Whether JSON has the value of one field in the place of the whole struct.
    pub(crate) fn is_either(&self) -> bool {
        self.flags.has("either")
    }

    /// Whether the type has a field with a path such as `spec.rules[0].host`.
    pub(crate) fn has_field(&'static self, path: &str) -> bool {
        let (step, rest) = path.split_once('.').unwrap_or((path, ""));
        let name = step.split('[').next().unwrap_or_default();
        let mut fields = self.json_fields().into_iter();
        fields
            .find(|field| field.name == name)
            .is_some_and(|field| {
                rest.is_empty()
                    || matches!(field.item, Item::Struct(inner) if named(inner).has_field(rest))
            })
    }

    /// The fields as JSON has them.
    pub(crate) fn json_fields(&'static self) -> Vec<&'static Field> {
        let mut all = Vec::new();
        for field in &self.fields {
            match field.inline() {
                Some(inner) => all.extend(inner.json_fields()),
                None => all.push(field),
            }
        }
        all
    }
}

static TYPES: LazyLock<BTreeMap<&str, Type>> = LazyLock::new(|| {
    let mut types = BTreeMap::new();
    let mut lines = TABLE.lines().filter(|l| !l.starts_with('#')).peekable();
    while let Some(head) = lines.next() {
        let mut words = head.split_whitespace();
        let name = words.next().unwrap_or_default();
        let fields = std::iter::from_fn(|| lines.next_if(|line| line.starts_with(' ')))
            .map(|line| Field::parse(line).expect("a field has a number, a name and a type"))
            .collect();
        let flags = Flags(words.collect());
        types.insert(
            name,
            Type {
                name,
                fields,
                flags,
            },
        );
    }
    types
});

/// A type that the table refers to.
pub(crate) fn named(name: &str) -> &'static Type {
    &TYPES[name]
}

/// The type of a built-in kind.
pub(crate) fn of_kind(api_version: &str, kind: &str) -> Option<&'static Type> {
    let mut types = TYPES.values();
    types.find(|found| found.kind() == Some((api_version, kind)))
}

/// The type of a schema that [`schema`] has returned.
pub(crate) fn of_schema(schema: &Value) -> Option<&'static Type> {
    TYPES.get(schema.get(TYPE)?.as_str()?)
}

/// The schema for [`Kind::schema`](crate::Kind::schema) of a built-in kind, such as `apps/v1` and
/// `Deployment`. `None` if the table lacks that kind.
pub fn schema(api_version: &str, kind: &str) -> Option<Value> {
    let found = of_kind(api_version, kind)?;
    let mut schema = schemas::of_type(found, schemas::Style::Own);
    schema[TYPE] = found.name.into();
    schema[crate::strategic::STRATEGY] = "merge".into();
    Some(schema)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn the_table_is_complete_and_its_numbers_are_unique() {
        for found in TYPES.values() {
            let mut numbers = BTreeSet::new();
            for field in &found.fields {
                assert!(numbers.insert(field.number), "{} {field:?}", found.name);
                if let Item::Struct(name) = field.item {
                    assert!(TYPES.contains_key(name), "{name}");
                }
            }
        }
        let head = TABLE.lines().next().unwrap();
        assert!(head.contains(&format!(" v0.{MINOR}.")), "{head}");
        assert!(schema("apps/v1", "Deployment").is_some());
        assert!(schema("apps/v2", "Deployment").is_none());
    }
}
