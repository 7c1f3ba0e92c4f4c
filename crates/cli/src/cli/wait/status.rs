//! Reads the status of an object.

use krake_model::Viewed as _;
use serde_json::Value;

pub(super) fn text<'a>(object: &'a Value, pointer: &str) -> &'a str {
    let found = object.pointer(pointer).and_then(Value::as_str);
    found.unwrap_or_default()
}

/// Whether `part` of the status refers to the newest spec.
pub(super) fn is_current(object: &Value, part: &Value) -> bool {
    let number = |value: &Value, pointer: &str| value.pointer(pointer).and_then(Value::as_i64);
    let observed = number(part, "/observedGeneration")
        .or_else(|| number(object, "/status/observedGeneration"));
    match (observed, object.view().generation()) {
        (Some(observed), Some(generation)) => observed >= generation,
        _ => true,
    }
}

pub(super) fn has_condition(object: &Value, name: &str, status: &str) -> bool {
    let mut all = object.view().conditions().iter();
    let found = all.find(|one| text(one, "/type").eq_ignore_ascii_case(name));
    found.is_some_and(|condition| {
        text(condition, "/status").eq_ignore_ascii_case(status) && is_current(object, condition)
    })
}
