//! Checks objects.

use std::collections::BTreeSet;

use base64::Engine as _;
use krake_kube_api::{ApiError, Cause, Kind};
use serde_json::{Value, json};

use crate::object::{list, name, selects, text};

fn invalid(kind: &Kind, object: &Value, field: &str, message: impl Into<String>) -> ApiError {
    let cause = Cause::new(field.to_owned(), message.into());
    ApiError::invalid(&kind.group, &kind.kind, name(object), vec![cause])
}

fn is_label(text: &str) -> bool {
    let ends = |c: Option<char>| c.is_some_and(|c| c.is_ascii_lowercase() || c.is_ascii_digit());
    text.len() <= 63
        && ends(text.chars().next())
        && ends(text.chars().last())
        && text
            .chars()
            .all(|c| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-')
}

fn check_name(kind: &Kind, object: &Value) -> Result<(), ApiError> {
    let name = name(object);
    let good = match kind.kind.as_str() {
        "Role" | "RoleBinding" | "ClusterRole" | "ClusterRoleBinding" => return Ok(()),
        "Namespace" => is_label(name),
        "Service" => is_label(name) && name.starts_with(|c: char| c.is_ascii_lowercase()),
        _ => name.len() <= 253 && name.split('.').all(is_label),
    };
    if good {
        return Ok(());
    }
    Err(invalid(
        kind,
        object,
        "metadata.name",
        format!(
            "Invalid value: \"{name}\": must consist of lower case alphanumeric characters, '-' or '.', and must start and end with an alphanumeric character"
        ),
    ))
}

/// Checks that all containers have names and images, and that the names are unique.
fn check_pod(kind: &Kind, object: &Value, at: &str) -> Result<(), ApiError> {
    let field = |path: &str| format!("{}.{path}", at.trim_start_matches('/').replace('/', "."));
    let containers = list(object, &format!("{at}/containers"));
    if containers.is_empty() {
        return Err(invalid(
            kind,
            object,
            &field("containers"),
            "Required value",
        ));
    }
    let mut names = BTreeSet::new();
    for (index, container) in containers.iter().enumerate() {
        let place = field(&format!("containers[{index}]"));
        let own = text(container, "/name");
        if !is_label(own) {
            let message = format!("Invalid value: \"{own}\": must be a lowercase RFC 1123 label");
            return Err(invalid(kind, object, &format!("{place}.name"), message));
        }
        if !names.insert(own) {
            let message = format!("Duplicate value: \"{own}\"");
            return Err(invalid(kind, object, &format!("{place}.name"), message));
        }
        if text(container, "/image").is_empty() {
            return Err(invalid(
                kind,
                object,
                &format!("{place}.image"),
                "Required value",
            ));
        }
    }
    let volumes: BTreeSet<&str> = list(object, &format!("{at}/volumes"))
        .iter()
        .map(|volume| text(volume, "/name"))
        .collect();
    for (index, container) in containers.iter().enumerate() {
        for (mount, volume) in list(container, "/volumeMounts").iter().enumerate() {
            let wanted = text(volume, "/name");
            if !volumes.contains(wanted) && kind.kind != "StatefulSet" {
                let place = field(&format!("containers[{index}].volumeMounts[{mount}].name"));
                return Err(invalid(
                    kind,
                    object,
                    &place,
                    format!("Not found: \"{wanted}\""),
                ));
            }
        }
    }
    Ok(())
}

fn check_workload(kind: &Kind, old: Option<&Value>, object: &Value) -> Result<(), ApiError> {
    let none = json!({});
    let labels = object
        .pointer("/spec/template/metadata/labels")
        .unwrap_or(&none);
    match object.pointer("/spec/selector") {
        None | Some(Value::Null) => {
            return Err(invalid(kind, object, "spec.selector", "Required value"));
        }
        Some(selector) if selector.as_object().is_some_and(serde_json::Map::is_empty) => {
            let message = "Invalid value: empty selector is invalid";
            return Err(invalid(kind, object, "spec.selector", message));
        }
        Some(selector) if !selects(selector, labels) => {
            return Err(invalid(
                kind,
                object,
                "spec.template.metadata.labels",
                "Invalid value: `selector` does not match template `labels`",
            ));
        }
        Some(_) => {}
    }
    unchanged(kind, old, object, &["/spec/selector"])?;
    if kind.kind == "StatefulSet" {
        let fixed = [
            "/spec/serviceName",
            "/spec/volumeClaimTemplates",
            "/spec/podManagementPolicy",
        ];
        unchanged(kind, old, object, &fixed)?;
    }
    check_pod(kind, object, "/spec/template/spec")
}

fn unchanged(
    kind: &Kind,
    old: Option<&Value>,
    object: &Value,
    fields: &[&str],
) -> Result<(), ApiError> {
    let Some(old) = old else {
        return Ok(());
    };
    for field in fields {
        if old.pointer(field) != object.pointer(field) {
            let place = field.trim_start_matches('/').replace('/', ".");
            return Err(invalid(
                kind,
                object,
                &place,
                "Invalid value: field is immutable",
            ));
        }
    }
    Ok(())
}

/// Checks an update of a running pod: in its spec, only images may change.
fn check_running(kind: &Kind, old: &Value, object: &Value) -> Result<(), ApiError> {
    let fixed = |pod: &Value| {
        let mut spec = pod.get("spec").cloned().unwrap_or_default();
        for field in ["containers", "initContainers"] {
            let list = spec.get_mut(field).and_then(Value::as_array_mut);
            for container in list.into_iter().flatten() {
                container["image"] = Value::Null;
            }
        }
        for field in [
            "tolerations",
            "activeDeadlineSeconds",
            "terminationGracePeriodSeconds",
        ] {
            spec[field] = Value::Null;
        }
        spec
    };
    if fixed(old) == fixed(object) {
        return Ok(());
    }
    Err(invalid(
        kind,
        object,
        "spec",
        "Forbidden: pod updates may not change fields other than images, tolerations and deadlines",
    ))
}

fn complete_secret(kind: &Kind, object: &mut Value) -> Result<(), ApiError> {
    if let Some(Value::Object(plain)) = object.get_mut("stringData").map(Value::take) {
        for (key, value) in plain {
            let bytes = value.as_str().unwrap_or_default();
            let encoded = base64::engine::general_purpose::STANDARD.encode(bytes);
            if !object.get("data").is_some_and(Value::is_object) {
                object["data"] = json!({});
            }
            object["data"][key] = encoded.into();
        }
    }
    if let Some(map) = object.as_object_mut() {
        map.remove("stringData");
        map.entry("type").or_insert_with(|| "Opaque".into());
    }
    let data = object.get("data").and_then(Value::as_object);
    for (key, value) in data.into_iter().flatten() {
        let text = value.as_str().unwrap_or_default();
        if base64::engine::general_purpose::STANDARD
            .decode(text)
            .is_err()
        {
            return Err(ApiError::bad_request(format!(
                "{} cannot be handled: data.{key} is not base64",
                kind.kind
            )));
        }
    }
    Ok(())
}

fn check_frozen(kind: &Kind, old: Option<&Value>, object: &Value) -> Result<(), ApiError> {
    let frozen = |old: &Value| old.get("immutable").and_then(Value::as_bool) == Some(true);
    if old.is_some_and(frozen) {
        unchanged(kind, old, object, &["/data", "/binaryData", "/immutable"])?;
    }
    Ok(())
}

pub(crate) fn admit(kind: &Kind, old: Option<&Value>, object: &mut Value) -> Result<(), ApiError> {
    check_name(kind, object)?;
    match kind.kind.as_str() {
        "Secret" => {
            complete_secret(kind, object)?;
            check_frozen(kind, old, object)?;
            unchanged(kind, old, object, &["/type"])
        }
        "ConfigMap" => check_frozen(kind, old, object),
        "Deployment" | "ReplicaSet" | "StatefulSet" | "DaemonSet" => {
            check_workload(kind, old, object)
        }
        "Job" => check_pod(kind, object, "/spec/template/spec"),
        "Pod" => {
            check_pod(kind, object, "/spec")?;
            old.map_or(Ok(()), |old| check_running(kind, old, object))
        }
        _ => Ok(()),
    }
}
