//! Checks objects before they are written.

use serde_json::Value;

use super::{metadata, text};
use crate::error::{ApiError, Cause};
use crate::kinds::Kind;
use crate::metadata::{self as object_metadata, Empty};
use crate::schema::{self, CAUSES_MAX};
use crate::service::query::Query;
use crate::service::{FieldValidation, Service, Target};
use crate::types;

pub(super) fn check_type(kind: &Kind, object: &Value) -> Result<(), ApiError> {
    if !object.is_object() {
        return Err(ApiError::bad_request("the body is not an object"));
    }
    for (field, wanted) in [
        ("apiVersion", kind.api_version()),
        ("kind", kind.kind.clone()),
    ] {
        let found = object.get(field).and_then(Value::as_str);
        if found.is_none_or(str::is_empty) && kind.is_custom() {
            return Err(ApiError::bad_request(format!(
                "the body has no {field}: write `{field}: {wanted}`"
            )));
        }
        if found.is_some_and(|found| found != wanted) && field == "kind" && kind.is_custom() {
            let other = found.unwrap_or_default();
            let name = text(object, "/metadata/name").unwrap_or_default();
            let cause = Cause::new("kind", format!("must be {wanted}"));
            return Err(ApiError::invalid(&kind.group, other, name, vec![cause]));
        }
        if found.is_some_and(|found| found != wanted) {
            return Err(ApiError::bad_request(format!(
                "the body has {field} `{}`, the path is for `{wanted}`",
                found.unwrap_or_default()
            )));
        }
    }
    Ok(())
}

/// Sets name and namespace from the path. The object must not contradict them.
pub(super) fn name_in_place(target: &Target, object: &mut Value) -> Result<(), ApiError> {
    let kind = &target.kind;
    object["apiVersion"] = kind.api_version().into();
    object["kind"] = kind.kind.clone().into();
    let map = metadata(object);
    if let Some(namespace) = &target.namespace {
        let given = map.get("namespace").and_then(Value::as_str);
        if given.is_some_and(|given| given != namespace) {
            return Err(ApiError::bad_request(format!(
                "the namespace of the provided object does not match the namespace sent on the request ({} and {namespace})",
                given.unwrap_or_default()
            )));
        }
        map.insert("namespace".to_owned(), namespace.clone().into());
    } else {
        map.remove("namespace");
    }
    let given = map
        .get("name")
        .and_then(Value::as_str)
        .map(ToOwned::to_owned);
    match (&target.name, given) {
        (Some(name), Some(given)) if *name != given => Err(ApiError::bad_request(format!(
            "the name of the object ({given}) does not match the name on the URL ({name})"
        ))),
        (Some(name), None) if kind.is_custom() => Err(ApiError::bad_request(format!(
            "the object has no name, the one on the URL is {name}"
        ))),
        (Some(name), _) => {
            map.insert("name".to_owned(), name.clone().into());
            Ok(())
        }
        // A missing name is reported with all other errors.
        (None, _) => Ok(()),
    }
}

pub(super) fn drop_nulls(schema: Option<&Value>, object: &mut Value) {
    // In a map of a built-in type, null is an empty value and not a missing one.
    if let Some(schema) = schema.filter(|schema| !is_builtin(schema)) {
        schema::drop_nulls(schema, object);
    }
}

/// Fills in the schema's defaults. An object of a built-in type also gets its normal form.
pub(super) fn fill_defaults(
    schema: Option<&Value>,
    object: &mut Value,
    subresource: &str,
) -> Result<(), ApiError> {
    match schema {
        Some(schema) if is_builtin(schema) => types::normalize(schema, object, subresource)?,
        Some(schema) => schema::fill_defaults(schema, object)?,
        None => {}
    }
    Ok(())
}

/// Whether the schema is that of a built-in type, whose values are checked as they are normalized.
fn is_builtin(schema: &Value) -> bool {
    types::of_schema(schema).is_some()
}

pub(super) fn check_fields(
    service: &Service,
    query: &Query,
    kind: &Kind,
    schema: Option<&Value>,
    object: &mut Value,
    empty: Empty,
) -> Result<Vec<Cause>, ApiError> {
    let unknown = prune(schema, object, empty)?;
    if unknown.is_empty() {
        return Ok(unknown);
    }
    // Only an apply keeps empty fields.
    let is_apply = empty == Empty::Kept;
    let mode = match query.get("fieldValidation") {
        // Kubernetes cannot apply unknown fields to its own types.
        _ if is_apply && schema.is_some_and(is_builtin) => FieldValidation::Strict,
        None if !is_apply && kubernetes_drops(service, kind, &unknown) => FieldValidation::Warn,
        None => service.field_validation,
        Some("Ignore") => FieldValidation::Ignore,
        Some("Warn") => FieldValidation::Warn,
        // Other values were refused before.
        Some(_) => FieldValidation::Strict,
    };
    match mode {
        FieldValidation::Ignore => Ok(Vec::new()),
        FieldValidation::Warn => Ok(unknown),
        FieldValidation::Strict => Err(strict_error(kind, unknown)),
    }
}

/// Removes the unknown fields of an object, and returns them.
fn prune(schema: Option<&Value>, object: &mut Value, empty: Empty) -> Result<Vec<Cause>, ApiError> {
    let mut unknown = object_metadata::clean(object, "", empty)?;
    if let Some(wanted) = schema {
        unknown.extend(schema::clean_embedded(wanted, object, "")?);
        unknown.extend(schema::prune_unknown(wanted, object));
    }
    Ok(unknown)
}

/// Whether a cluster has the kind, and would drop these fields too. The schema of a kind may lack
/// a field that a cluster obeys, and without that field the object would mean something else.
fn kubernetes_drops(service: &Service, kind: &Kind, unknown: &[Cause]) -> bool {
    match types::of_kind(&kind.api_version(), &kind.kind) {
        Some(found) => !unknown.iter().any(|cause| found.has_field(&cause.field)),
        None => service.registry.is_defined(kind),
    }
}

/// The error for an object that has a key twice.
pub(crate) fn ambiguous(kind: &Kind, mut object: Value, duplicate: Cause) -> ApiError {
    let mut causes = prune(kind.schema.as_ref(), &mut object, Empty::Dropped).unwrap_or_default();
    causes.truncate(CAUSES_MAX - 1);
    causes.push(duplicate);
    strict_error(kind, causes)
}

fn strict_error(kind: &Kind, mut causes: Vec<Cause>) -> ApiError {
    let more = causes.len().saturating_sub(CAUSES_MAX);
    let more = (more > 0).then(|| format!("and {more} more"));
    causes.truncate(CAUSES_MAX);
    let messages = causes.iter().map(|cause| cause.message.as_str());
    let message = format!(
        "{0} in version \"{1}\" cannot be handled as a {0}: strict decoding error: {2}",
        kind.kind,
        kind.version,
        Vec::from_iter(messages.chain(more.as_deref())).join(", ")
    );
    ApiError {
        causes,
        ..ApiError::bad_request(message)
    }
}

pub(super) fn validate(
    kind: &Kind,
    schema: Option<&Value>,
    object: &Value,
    changes: Vec<Cause>,
) -> Result<(), ApiError> {
    let metadata = object.get("metadata").unwrap_or(&Value::Null);
    let mut causes = object_metadata::check(kind, metadata, "metadata");
    causes.extend(changes);
    if let Some(wanted) = schema.filter(|schema| !is_builtin(schema)) {
        causes.extend(schema::check(wanted, object));
    }
    if causes.is_empty() {
        return Ok(());
    }
    let more = causes.len().saturating_sub(CAUSES_MAX);
    causes.truncate(CAUSES_MAX);
    if more > 0 {
        let message = format!("and {more} more errors");
        causes.push(Cause::new("", message));
    }
    let name = text(object, "/metadata/name").unwrap_or_default();
    Err(ApiError::invalid(&kind.group, &kind.kind, name, causes))
}

/// Checks the types in an applied object. A value of a wrong type would get lost in the merge, and
/// a list with too many items would take quadratic time there.
pub(super) fn check_types(target: &Target, object: &Value) -> Result<(), ApiError> {
    let (kind, schema) = (&target.kind, target.kind.schema.as_ref());
    if let Some(schema) = schema.filter(|schema| is_builtin(schema)) {
        return types::normalize(schema, &mut object.clone(), &target.subresource);
    }
    let causes: Vec<Cause> = schema.map_or_else(Vec::new, |schema| {
        let mut causes = schema::check(schema, object);
        // These values merge with anything.
        causes.retain(|cause| {
            let merges = [schema::NOT_NULL, schema::NOT_INT_OR_STRING];
            (cause.reason == schema::WRONG_TYPE && !merges.contains(&cause.message.as_str()))
                || cause.message.starts_with(schema::TOO_MANY)
        });
        causes.truncate(CAUSES_MAX);
        causes
    });
    if causes.is_empty() {
        return Ok(());
    }
    let name = text(object, "/metadata/name").unwrap_or_default();
    Err(ApiError::invalid(&kind.group, &kind.kind, name, causes))
}

/// The error when a patch changes an object's API version.
pub(super) fn patched_type(kind: &Kind, object: &Value) -> Option<ApiError> {
    let given = text(object, "/apiVersion").filter(|given| !given.is_empty())?;
    if given == kind.api_version() {
        return None;
    }
    let group = given.rsplit_once('/').map_or("", |(group, _)| group);
    let cause = Cause::new("apiVersion", format!("must be {}", kind.api_version()));
    let word = text(object, "/kind").filter(|word| !word.is_empty())?;
    let name = text(object, "/metadata/name").unwrap_or_default();
    Some(ApiError::invalid(group, word, name, vec![cause]))
}

/// Converts an error in a patched object into one about the patch.
pub(super) fn malformed_patch(error: ApiError) -> ApiError {
    if error.code != 400 {
        return error;
    }
    ApiError {
        causes: vec![Cause::new("patch", error.message.clone())],
        ..ApiError::new(422, "Invalid", error.message)
    }
}
