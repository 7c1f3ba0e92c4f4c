//! Applies a change to an object.

use json_patch::{Patch, PatchOperation};
use serde_json::Value;

use super::Change;
use super::shown::stored_form;
use crate::error::ApiError;
use crate::json::{DEPTH_MAX, check_paths, depth, too_deep};
use crate::managed::{self, Writer};
use crate::schema::APPENDABLE;
use crate::service::query::Query;
use crate::strategic;

/// The largest number of operations in a JSON patch.
const JSON_PATCH_MAX: usize = 10_000;
/// How many bytes the operations of a patch may copy and move together (3 MiB, like the largest
/// request). Each copy of the whole object doubles its size (CVE-2019-1002100).
const JSON_PATCH_MOVED_MAX: usize = 3 * 1024 * 1024;
/// How many list items the operations of a patch may shift together. An insertion or a removal
/// shifts all items after it.
const JSON_PATCH_SHIFTED_MAX: usize = 100_000_000;

/// `shown` returns an object as the client sees it, if that is not the stored form.
pub(super) fn patched(
    schema: Option<&Value>,
    change: &Change,
    old: &Value,
    shown: impl FnOnce(&Value) -> Option<Value>,
    writer: &Writer,
    query: &Query,
) -> Result<Value, ApiError> {
    let object = match change {
        Change::Replace(object) => Ok(object.clone()),
        Change::Merge(patch) => {
            if !patch.is_object() {
                return Err(ApiError::bad_request("a merge patch is an object"));
            }
            let mut object = old.clone();
            json_patch::merge(&mut object, patch);
            Ok(object)
        }
        Change::Strategic(patch) => {
            let mut object = old.clone();
            strategic::merge(schema, &mut object, patch)?;
            Ok(object)
        }
        Change::Json(patch) => {
            if patch.is_null() {
                return Ok(old.clone());
            }
            if !patch.is_array() {
                return Err(ApiError::bad_request(
                    "a JSON patch is a list of operations",
                ));
            }
            let patch: Patch = serde_json::from_value(patch.clone()).map_err(|error| {
                ApiError::new(422, "Invalid", format!("not a JSON patch: {error}"))
            })?;
            // The client has computed the patch from what it sees. Neither `test` nor `copy` may
            // reach a hidden value.
            match shown(old) {
                Some(shown) => operate(with_lists(schema, &shown, &patch), &patch)
                    .map(|patched| stored_form(patched, &shown, old)),
                None => operate(with_lists(schema, old, &patch), &patch),
            }
        }
        Change::Apply(object) => {
            managed::apply(schema, Some(old), object, writer, query.flag("force"))
        }
    }?;
    // An object that an older node has stored beyond the limit stays changeable.
    match check_paths(&object) {
        Err(error) if check_paths(old).is_ok() => Err(error),
        _ => Ok(object),
    }
}

/// An object with an empty list for each missing [`APPENDABLE`] one that a patch appends to.
fn with_lists(schema: Option<&Value>, old: &Value, patch: &Patch) -> Value {
    let mut object = old.clone();
    for operation in &patch.0 {
        if let PatchOperation::Add(add) = operation
            && let Some(list) = add.path.as_str().strip_suffix("/-")
            && let Some(own) =
                schema.and_then(|all| all.pointer(&list.replace('/', "/properties/")))
            && own[APPENDABLE] == true
            && let Some((parent, key)) = list.rsplit_once('/')
            && let Some(Value::Object(fields)) = object.pointer_mut(parent)
        {
            fields.entry(key).or_insert(Value::Array(Vec::new()));
        }
    }
    object
}

/// Kubernetes lets a patch replace a field that is missing, and Terraform relies on that.
fn make_replaceable(object: &mut Value, operation: &PatchOperation) {
    if let PatchOperation::Replace(replace) = operation
        && let Some((parent, key)) = replace.path.split_back()
        && let Some(Value::Object(fields)) = object.pointer_mut(parent.as_str())
    {
        fields.entry(key.decoded()).or_insert(Value::Null);
    }
}

/// How many list items an operation shifts.
fn shifted_by(object: &Value, operation: &PatchOperation) -> usize {
    let after = |path: &str| {
        let count = path.rsplit_once('/').and_then(|(list, at)| {
            let items = object.pointer(list)?.as_array()?;
            items.len().checked_sub(at.parse().ok()?)
        });
        count.unwrap_or(0)
    };
    match operation {
        PatchOperation::Replace(_) | PatchOperation::Test(_) => 0,
        PatchOperation::Move(one) => after(one.from.as_str()) + after(one.path.as_str()),
        other => after(other.path().as_str()),
    }
}

/// Applies the operations of a JSON patch (RFC 6902) in order.
fn operate(mut object: Value, patch: &Patch) -> Result<Value, ApiError> {
    if patch.0.len() > JSON_PATCH_MAX {
        return Err(ApiError::too_large(format!(
            "a JSON patch has at most {JSON_PATCH_MAX} operations"
        )));
    }
    let (mut moved, mut shifted) = (0_usize, 0);
    for operation in &patch.0 {
        let put = match operation {
            PatchOperation::Add(add) => Some((&add.path, Some(&add.value))),
            PatchOperation::Replace(replace) => Some((&replace.path, Some(&replace.value))),
            PatchOperation::Move(from) => Some((&from.path, object.pointer(from.from.as_str()))),
            PatchOperation::Copy(from) => Some((&from.path, object.pointer(from.from.as_str()))),
            PatchOperation::Remove(_) | PatchOperation::Test(_) => None,
        };
        if let Some((path, Some(value))) = put {
            // Functions that walk through an object are recursive, so its depth is limited.
            if path.count() + depth(value) > DEPTH_MAX {
                return Err(too_deep());
            }
            if matches!(operation, PatchOperation::Move(_) | PatchOperation::Copy(_)) {
                moved = moved.saturating_add(value.to_string().len());
            }
        }
        if moved > JSON_PATCH_MOVED_MAX {
            return Err(ApiError::too_large(format!(
                "a JSON patch copies and moves at most {JSON_PATCH_MOVED_MAX} bytes"
            )));
        }
        shifted += shifted_by(&object, operation);
        if shifted > JSON_PATCH_SHIFTED_MAX {
            return Err(ApiError::too_large(format!(
                "a JSON patch shifts at most {JSON_PATCH_SHIFTED_MAX} list items: replace the whole list"
            )));
        }
        make_replaceable(&mut object, operation);
        json_patch::patch_unsafe(&mut object, std::slice::from_ref(operation)).map_err(
            |error| {
                ApiError::new(
                    422,
                    "Invalid",
                    format!("the JSON patch cannot be applied: {error}"),
                )
            },
        )?;
    }
    Ok(object)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn operated(object: Value, patch: Value) -> Result<Value, (u16, String)> {
        let patch: Patch = serde_json::from_value(patch).unwrap();
        operate(object, &patch).map_err(|error| (error.code, error.message))
    }

    #[test]
    fn a_patch_does_not_grow_an_object_without_bound() {
        let doubled: Vec<Value> = (0..40)
            .map(
                |number| json!({"op": "copy", "from": "/spec", "path": format!("/spec/a{number}")}),
            )
            .collect();
        let object = json!({"spec": {"text": "x".repeat(1000)}});
        assert_eq!(operated(object.clone(), doubled.into()).unwrap_err().0, 413);
        let wide: Vec<Value> = (0..9_000)
            .map(|number| json!({"op": "copy", "from": "/spec", "path": format!("/a{number}")}))
            .collect();
        assert_eq!(operated(object, wide.into()).unwrap_err().0, 413);
    }

    #[test]
    fn a_patch_nests_an_object_no_deeper_than_it_can_be_read() {
        let nested = (0..60).fold(json!({}), |inner, _| json!({"w": inner}));
        let bottom = "/w".repeat(60);
        let patch = json!([
            {"op": "add", "path": "/w", "value": nested},
            {"op": "move", "from": "/t", "path": format!("/w{bottom}/t")},
        ]);
        let error = operated(json!({"t": nested}), patch).unwrap_err();
        assert_eq!(error.0, 422, "{error:?}");
        let fits = json!([{"op": "add", "path": "/w", "value": nested}]);
        assert!(operated(json!({}), fits).is_ok());
    }

    #[test]
    fn a_patch_replaces_a_missing_field_only_of_an_existing_object() {
        let replace = |path: &str| json!([{"op": "replace", "path": path, "value": 1}]);
        let object = json!({"a": {}, "list": []});
        let added = operated(object.clone(), replace("/a/b~1c")).unwrap();
        assert_eq!(added["a"], json!({"b/c": 1}));
        for path in ["/b/c", "/list/0"] {
            assert_eq!(operated(object.clone(), replace(path)).unwrap_err().0, 422);
        }
    }

    #[test]
    fn a_patch_that_fails_behind_a_move_of_the_whole_is_refused() {
        let patch = json!([
            {"op": "move", "from": "/spec", "path": ""},
            {"op": "test", "path": "/x", "value": 1},
        ]);
        let error = operated(json!({"spec": {"x": 2}}), patch).unwrap_err();
        assert_eq!(error.0, 422, "{error:?}");
    }

    #[test]
    fn a_patch_does_not_shift_a_long_list_without_bound() {
        let patch = vec![json!({"op": "remove", "path": "/0"}); JSON_PATCH_MAX];
        let error = operated(vec![0; 20_000].into(), patch.into()).unwrap_err();
        assert!(error.1.contains("replace the whole list"), "{error:?}");
    }
}
