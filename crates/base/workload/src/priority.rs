//! The priorities that an object gives to pods, and the object without them.

use std::collections::BTreeSet;

use krake_model::Viewed as _;
use krake_model::keys::LEFT_OUT;
use serde_json::Value;

/// The longest pointer to a spec, in bytes. Each priority has a copy of its own.
const POINTER_MAX: usize = 1024;

/// The priority of pods.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Priority {
    /// A `priorityClassName`.
    Class(String),
    /// A `priority` without a class. Only a cluster without the admission of priorities takes it.
    Number(i64),
}

impl std::fmt::Display for Priority {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Class(name) => write!(f, "priorityClassName {name:.253}"),
            Self::Number(number) => write!(f, "priority {number}"),
        }
    }
}

impl Priority {
    /// The priority in the spec of a pod, or in a part of a custom object that becomes one.
    pub fn of(spec: &Value) -> Option<Self> {
        let class = spec["priorityClassName"].as_str();
        let class = class.filter(|name| !name.is_empty());
        let number = spec["priority"].as_i64();
        let number = number.filter(|_| spec["containers"].is_array());
        (class.map(|name| Self::Class(name.to_owned()))).or(number.map(Self::Number))
    }

    /// Whether the site has applied an object without this priority.
    pub fn is_left_out_of(&self, live: &Value) -> bool {
        left_out(live).is_some_and(|all| all.split(", ").any(|one| one == self.to_string()))
    }
}

/// The priorities of an object, each with the JSON pointer to its spec. They count anywhere in the
/// object's spec, because operators pass them on.
pub fn all(object: &Value) -> Vec<(String, Priority)> {
    let mut found = Vec::new();
    for key in ["spec", "items"] {
        collect(&object[key], &format!("/{key}"), &mut found);
    }
    found
}

fn collect(value: &Value, at: &str, found: &mut Vec<(String, Priority)>) {
    if at.len() > POINTER_MAX {
        return;
    }
    found.extend(Priority::of(value).map(|priority| (at.to_owned(), priority)));
    let is_nested = |value: &Value| value.is_object() || value.is_array();
    let fields = value.as_object().into_iter().flatten();
    for (key, field) in fields.filter(|(_, field)| is_nested(field)) {
        let key = key.replace('~', "~0").replace('/', "~1");
        collect(field, &format!("{at}/{key}"), found);
    }
    let items = value.as_array().into_iter().flatten().enumerate();
    for (index, item) in items.filter(|(_, item)| is_nested(item)) {
        collect(item, &format!("{at}/{index}"), found);
    }
}

/// An object without these of its priorities, and with a note of them.
pub fn without(object: &Value, priorities: &[&(String, Priority)]) -> Value {
    let mut object = object.clone();
    for (at, _) in priorities {
        if let Some(Value::Object(spec)) = object.pointer_mut(at) {
            spec.remove("priorityClassName");
            // A cluster derives these from the class, and refuses a pod with other values.
            if spec.contains_key("containers") {
                spec.remove("priority");
                spec.remove("preemptionPolicy");
            }
        }
    }
    let names = BTreeSet::from_iter(priorities.iter().map(|(_, one)| one.to_string()));
    if let Some(Value::Object(metadata)) = object.get_mut("metadata")
        && !names.is_empty()
        && let notes @ (Value::Null | Value::Object(_)) =
            metadata.entry("annotations").or_insert(Value::Null)
    {
        notes[LEFT_OUT] = Vec::from_iter(names).join(", ").into();
    }
    object
}

/// The priorities that the site has left out of an object, as text.
pub fn left_out(live: &Value) -> Option<&str> {
    live.view().annotation(LEFT_OUT)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_class_goes_with_the_fields_that_a_cluster_derives_from_it() {
        let pod = json!({"containers": [], "priorityClassName": "high", "priority": 9,
            "preemptionPolicy": "Never"});
        let object = json!({"metadata": {}, "spec": {"a/b": [pod],
            "queue": {"priority": 3}, "db": {"priorityClassName": "high", "priority": 1}}});
        let found = all(&object);
        let bare = without(&object, &Vec::from_iter(&found));
        let expected =
            json!({"a/b": [{"containers": []}], "queue": {"priority": 3}, "db": {"priority": 1}});
        assert_eq!(bare["spec"], expected);
        assert_eq!(left_out(&bare), Some("priorityClassName high"));
        assert!(found[0].1.is_left_out_of(&bare) && !found[0].1.is_left_out_of(&object));
        assert_eq!(without(&object, &[]), object);
    }

    #[test]
    fn a_number_counts_without_a_class() {
        let pod = json!({"spec": {"containers": [], "priorityClassName": "", "priority": 9}});
        assert_eq!(all(&pod), [("/spec".to_owned(), Priority::Number(9))]);
    }
}
