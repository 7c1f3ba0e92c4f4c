//! Takes the applications of a plan through admission, as a dry run.

use std::sync::Arc;

use axum::body::Body;
use http::StatusCode;
use krake_access::rbac::Wanted;
use krake_kube_api::service::body;
use krake_kube_api::{AdmitAll, ApiError, Cause, MemoryStore, Service};
use krake_kube_kinds::object::text;
use krake_model::{AppKey, Viewed as _};
use krake_node_catalog::kinds::{self, GROUP};
use krake_node_objects::access::Caller;
use krake_node_objects::admission::rbac::reading_secrets;
use krake_node_objects::admission::{Mode, Write};
use krake_node_objects::secrets::store::{decrypt, encrypt};
use krake_seal::encryption::has_encrypted;
use krake_spec::validate;
use krake_workload::machines::is_machine;
use krake_workload::{list, secrets, title};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::{Value, json};

use super::stored;
use crate::api::ApiParts;
use crate::api::json::ProblemJson;

/// The name of an application in a plan, which need not have one.
pub(super) fn key_of(object: &Value) -> AppKey {
    let text = |field, default| object["metadata"][field].as_str().unwrap_or(default);
    AppKey::new(text("namespace", "default"), text("name", "unnamed"))
}

/// A stored application without its secret values. Those of its machines count as unchanged,
/// because a change would rebuild a machine.
fn hidden(stored: Value, planned: &Value) -> Value {
    let mut stored = secrets::hide(&stored).unwrap_or(stored);
    let manifests = stored
        .pointer_mut("/spec/source/manifests")
        .and_then(Value::as_array_mut);
    for old in manifests.into_iter().flatten() {
        let new = planned
            .manifests()
            .iter()
            .find(|new| title(new) == title(old));
        if let (Some(new), Some(Value::Object(spec))) = (new, old.get_mut("spec")) {
            for (field, value) in spec
                .iter_mut()
                .filter(|(_, value)| **value == secrets::HIDDEN)
            {
                *value = new["spec"][field].clone();
            }
        }
    }
    stored
}

/// Makes the manifests with secret values differ from every stored revision. The decision compares
/// digests, which would otherwise confirm a guessed value.
fn make_new_revision(object: &mut Value) {
    let manifests = object
        .pointer_mut("/spec/source/manifests")
        .and_then(Value::as_array_mut);
    for one in manifests.into_iter().flatten() {
        if secrets::means_secret(one) || one["items"].is_array() || is_machine(one) {
            let mark = json!({"metadata": {"annotations": {"plan": uuid::Uuid::new_v4()}}});
            json_patch::merge(one, &mark);
        }
    }
}

/// The stored application as the caller may see it, and the one that a write would store. In a
/// sealed namespace both have sealed values, because sites are asked with the manifests.
pub(super) async fn admitted(
    parts: &ApiParts,
    index: usize,
    object: Value,
) -> Result<(Option<Value>, Value), ProblemJson> {
    let (app, caller) = (key_of(&object), Caller::current());
    let held = caller.as_ref().and_then(|one| Some(one.holding()?.held()));
    let keys = held.as_ref().and_then(|held| held.keys.as_ref());
    let mut stored = stored(&parts.federation.catalog, &app);
    if let Some(caller) = &caller {
        let to = |verb| Wanted::new(verb, GROUP, "applications").of(&app.namespace, &app.name);
        if !caller.may(&to("patch")) {
            caller.require(&to("get"))?;
        }
    }
    let hides = caller
        .iter()
        .any(|one| !one.may(&reading_secrets(&app.namespace)));
    if hides {
        // The warnings about a change would tell whether a guessed value is the stored one.
        stored = stored.map(|one| hidden(one, &object));
    }
    if stored.as_ref().is_some_and(|it| it.view().is_deleted()) {
        let why = format!("{app} is being deleted, so an applied change would be lost");
        return Err(ProblemJson::new(
            StatusCode::CONFLICT,
            "krake::being-deleted",
            why,
        ));
    }
    let mut opened = stored.clone();
    match keys {
        Some(keys) => opened = opened.map(|stored| keys.opened(stored)),
        None => drop(decrypt(&parts.federation, opened.as_mut_slice()).await),
    }
    let old = opened.as_ref();
    let checked = async {
        let object = well_formed(&parts.service, &app, object).await?;
        let mut object = krake_plain::compose::as_written(&object, old).into_owned();
        if let Some(old) = old {
            object["metadata"]["finalizers"] = old["metadata"]["finalizers"].clone();
            object["status"] = old["status"].clone();
        }
        let write = Write {
            kind: &kinds::application(),
            old,
            object: &mut object,
            mode: Mode::Plan,
        };
        parts.checks.run(write).await?;
        // Admission lets a stored spec pass that is no longer valid. No site would be chosen for it.
        let (spec, definitions) = (kinds::spec_of(&object).0, parts.federation.definitions());
        if let Err(errors) = validate(&spec, &app.namespace, &definitions, &parts.defaults) {
            let causes = errors
                .into_iter()
                .map(|one| Cause::new(one.path, one.message));
            return Err(ApiError::invalid(
                GROUP,
                "Application",
                &app.name,
                causes.collect(),
            ));
        }
        if hides && secrets::has_secrets(&object) {
            make_new_revision(&mut object);
        }
        let unsealed = || ApiError::bad_request("its secret values could not be sealed");
        match keys {
            Some(keys) => keys.sealed(object).ok_or_else(unsealed),
            // The plan compares the digests of its manifests with the stored ones.
            None if stored.as_ref().is_some_and(has_encrypted) && !hides => {
                let encrypted = encrypt(&parts.federation, &object).await?;
                Ok(encrypted.map_or(object, |(encrypted, _)| encrypted))
            }
            None => Ok(object),
        }
    };
    let object = checked.await.map_err(|error| refusal(&app, index, error))?;
    Ok((stored, object))
}

/// Applies the checks of schema and metadata that the API makes before admission. They run over an
/// empty store, so that a plan needs no quorum.
async fn well_formed(service: &Service, app: &AppKey, object: Value) -> Result<Value, ApiError> {
    let fields = |one: &Value| one.as_object().cloned().unwrap_or_default();
    let mut metadata = fields(&object["metadata"]);
    metadata.retain(|field, _| !["resourceVersion", "managedFields", "seal"].contains(&&**field));
    metadata.insert("name".to_owned(), app.name.clone().into());
    let object = json!({"apiVersion": "krake.dev/v1", "kind": "Application", "metadata": metadata, "spec": object["spec"]});
    let service = Arc::new(Service {
        registry: Arc::clone(&service.registry),
        store: Arc::<MemoryStore>::default(),
        admission: Arc::new(AdmitAll),
        version: Value::Null,
        field_validation: service.field_validation,
        waiting: service.waiting.clone(),
    });
    let namespace = utf8_percent_encode(&app.namespace, NON_ALPHANUMERIC);
    let request = http::Request::post(format!(
        "/apis/krake.dev/v1/namespaces/{namespace}/applications?dryRun=All"
    ))
    .header(http::header::CONTENT_TYPE, "application/json")
    .body(Body::from(object.to_string()))
    .map_err(|error| ApiError::bad_request(error.to_string()))?;
    let (head, answer) = service.handle(request).await.into_parts();
    let answer = body::parse(&body::read_bytes(answer).await?)?;
    if head.status.is_success() {
        return Ok(answer);
    }
    let causes = list(&answer["details"], "causes").iter();
    Err(ApiError {
        causes: causes
            .map(|one| Cause::new(text(one, "/field"), text(one, "/message")))
            .collect(),
        ..ApiError::new(422, "Invalid", text(&answer, "/message"))
    })
}

fn refusal(app: &AppKey, index: usize, mut error: ApiError) -> ProblemJson {
    let causes = error.causes.iter();
    let listed = Vec::from_iter(causes.clone().map(|one| json!({"field": format!("applications[{index}].{}", one.field), "message": one.message})));
    let lines = causes.map(|one| format!("{}: {}", one.field, one.message));
    error.message = match listed.is_empty() {
        true => format!("{app}: {}", error.message),
        false => format!("{app}: {}", itertools::join(lines, "\n")),
    };
    match error.code {
        422 => ProblemJson::new(
            StatusCode::UNPROCESSABLE_ENTITY,
            "krake::invalid-application",
            error.message,
        )
        .listing(listed),
        409 => ProblemJson::new(StatusCode::CONFLICT, "krake::frozen", error.message),
        _ => error.into(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_hidden_setup_of_a_machine_counts_as_unchanged() {
        let with = |text| {
            json!({"spec": {"source": {"manifests": [{"kind": krake_workload::machines::MACHINE,
                "metadata": {"name": "db"}, "spec": {"userData": text}}]}}})
        };
        assert_eq!(hidden(with("stored"), &with("guess")), with("guess"));
    }
}
