//! The subresource `scale`: an object's `spec.replicas`, as an object of the kind `Scale`.

use std::sync::{Arc, LazyLock};

use serde_json::{Value, json};

use super::checks::{check_fields, check_type, fill_defaults, malformed_patch, name_in_place};
use super::patch::patched;
use super::races::Races;
use super::{Change, Done, text};
use crate::error::{ApiError, Cause};
use crate::kinds::Kind;
use crate::managed::Writer;
use crate::metadata::Empty;
use crate::service::query::Query;
use crate::service::{Service, Target};
use crate::store::{Freshness, revision_of};
use crate::types;

static SCALE: LazyLock<Arc<Kind>> = LazyLock::new(|| {
    Arc::new(Kind {
        group: "autoscaling".to_owned(),
        version: "v1".to_owned(),
        kind: "Scale".to_owned(),
        plural: "scales".to_owned(),
        singular: "scale".to_owned(),
        short_names: Vec::new(),
        categories: Vec::new(),
        namespaced: true,
        status: true,
        free_names: false,
        unwritten: &[],
        read_only: false,
        schema: types::schema("autoscaling/v1", "Scale"),
        columns: Vec::new(),
    })
});

/// The `Scale` of an object.
pub(crate) fn of(object: &Value) -> Value {
    let count = |part: &str| object[part]["replicas"].as_i64().unwrap_or(0);
    let mut scale = json!({"apiVersion": "autoscaling/v1", "kind": "Scale", "metadata": {},
        "spec": {}, "status": {"replicas": count("status")}});
    for field in [
        "name",
        "namespace",
        "uid",
        "resourceVersion",
        "creationTimestamp",
    ] {
        scale["metadata"][field] = object["metadata"][field].clone();
    }
    if count("spec") != 0 {
        scale["spec"]["replicas"] = count("spec").into();
    }
    scale["status"]["selector"] = selector_text(&object["spec"]["selector"]).into();
    scale
}

/// A label selector in the notation of queries: `app=web,tier in (a,b)`.
fn selector_text(selector: &Value) -> String {
    let word = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let labels = selector["matchLabels"].as_object().into_iter().flatten();
    let mut terms: Vec<(String, String)> = labels
        .map(|(key, value)| (key.clone(), format!("{key}={}", word(value))))
        .collect();
    for term in selector["matchExpressions"]
        .as_array()
        .into_iter()
        .flatten()
    {
        let (key, operator) = (word(&term["key"]), word(&term["operator"]).to_lowercase());
        let values = term["values"].as_array().into_iter().flatten();
        let mut values: Vec<String> = values.map(word).collect();
        values.sort();
        let text = match operator.as_str() {
            "exists" => key.clone(),
            "doesnotexist" => format!("!{key}"),
            _ => format!("{key} {operator} ({})", values.join(",")),
        };
        terms.push((key, text));
    }
    terms.sort();
    let texts: Vec<String> = terms.into_iter().map(|(_, text)| text).collect();
    texts.join(",")
}

/// Makes a change of an object's `Scale` in the object.
pub(crate) async fn change(
    service: &Service,
    target: &Target,
    query: &Query,
    change: Change,
    writer: &Writer,
) -> Result<Done, ApiError> {
    let mut whole = target.clone();
    whole.subresource.clear();
    let (kind, name) = (&target.kind, target.name.as_deref().unwrap_or_default());
    let (mut races, mut tried) = (Races::begin(), None);
    loop {
        let namespace = target.namespace.as_deref();
        let old = service.store.get(kind, namespace, name, Freshness::Latest);
        let old = old.await?;
        let (scale, warnings) = wanted(service, target, query, &change, writer, &of(&old))?;
        // A revision or UID that the client names is a precondition.
        let differs = |field: &str| {
            let pointer = format!("/metadata/{field}");
            text(&scale, &pointer).is_some_and(|given| Some(given) != text(&old, &pointer))
        };
        if differs("resourceVersion") || differs("uid") {
            return Err(crate::store::modified(kind, name));
        }
        let part = json!({"apiVersion": kind.api_version(), "kind": kind.kind,
            "metadata": {"name": name, "resourceVersion": old["metadata"]["resourceVersion"]},
            "spec": {"replicas": scale["spec"]["replicas"].as_i64().unwrap_or(0)}});
        let part = match change {
            Change::Apply(_) => Change::Apply(part),
            _ => Change::Merge(part),
        };
        let error = match super::change(service, &whole, query, part, writer).await {
            Ok((done, _)) => return Ok(Done { warnings, ..done }),
            Err(error) => error,
        };
        // A second conflict with the same version is not that of a faster writer.
        let met = revision_of(&old);
        let was_late = error.code == 409 && tried.replace(met) != Some(met);
        if !(was_late && races.lost().await) {
            return Err(error);
        }
    }
}

/// The `Scale` after a change, and warnings about unknown fields.
fn wanted(
    service: &Service,
    target: &Target,
    query: &Query,
    change: &Change,
    writer: &Writer,
    old: &Value,
) -> Result<(Value, Vec<Cause>), ApiError> {
    let schema = SCALE.schema.as_ref();
    let mut scale = match change {
        // Owners are recorded in the object itself.
        Change::Apply(applied) => {
            let mut scale = old.clone();
            json_patch::merge(&mut scale, applied);
            scale
        }
        _ => patched(schema, change, old, |_| None, writer, query)?,
    };
    if matches!(change, Change::Strategic(_)) {
        // Ansible names the kind of the whole object, and Kubernetes accepts that.
        (scale["apiVersion"], scale["kind"]) = (old["apiVersion"].clone(), old["kind"].clone());
    }
    let mut own = target.clone();
    own.kind = Arc::clone(&SCALE);
    check_type(&SCALE, &scale)?;
    let checked = check_fields(service, query, &SCALE, schema, &mut scale, Empty::Dropped)
        .and_then(|warnings| fill_defaults(schema, &mut scale, "").map(|()| warnings));
    let warnings = checked.map_err(|error| match change {
        Change::Replace(_) | Change::Apply(_) => error,
        _ => malformed_patch(error),
    })?;
    name_in_place(&own, &mut scale)?;
    if scale["spec"]["replicas"].as_i64().is_some_and(|n| n < 0) {
        let causes = vec![Cause::new("spec.replicas", "must be at least 0")];
        let name = target.name.as_deref().unwrap_or_default();
        return Err(ApiError::invalid(&SCALE.group, &SCALE.kind, name, causes));
    }
    Ok((scale, warnings))
}
