//! `/v1/manifests`: reads YAML with Applications or plain manifests, for clients without a parser.
//! It changes nothing.

use std::collections::BTreeSet;

use axum::Json;
use axum::extract::Request;
use http::StatusCode;
use krake_kube_api::service::body::parse_all;
use serde::Deserialize;
use serde_json::{Value, json};

use super::json::{Answer, ProblemJson, body_of};

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Manifests {
    text: String,
    /// The namespace of the applications that name none.
    namespace: String,
    /// The name of the application for plain manifests.
    #[serde(default)]
    name: String,
}

fn is_application(document: &Value) -> bool {
    document["kind"] == "Application" && document["apiVersion"] == "krake.dev/v1"
}

/// The Application with these plain manifests, as `krakectl apply --name` makes it.
fn wrapped(mut plain: Vec<Value>, name: &str) -> Result<Value, String> {
    if name.is_empty() {
        return Err(
            "these are plain manifests: give a name for the application that gets them".to_owned(),
        );
    }
    // Each site creates the namespace of an application itself.
    plain.retain(|one| one["kind"] != "Namespace" || one["apiVersion"] != "v1");
    let named = plain
        .iter()
        .filter_map(|one| one["metadata"]["namespace"].as_str());
    let named = Vec::from_iter(BTreeSet::from_iter(named));
    if named.len() > 1 {
        return Err(format!(
            "the manifests are in the namespaces {}, and an application has one: apply those of each namespace apart",
            named.join(", ")
        ));
    }
    Ok(json!({"apiVersion": "krake.dev/v1", "kind": "Application",
        "metadata": {"name": name, "namespace": named.first()}, "spec": {"source": {"manifests": plain}}}))
}

fn applications(documents: Vec<Value>, namespace: &str, name: &str) -> Result<Vec<Value>, String> {
    let items = |document: Value| match document["items"].as_array() {
        Some(items) if document["kind"] == "List" => items.clone(),
        _ => vec![document],
    };
    let documents = documents.into_iter().filter(|document| !document.is_null());
    let documents = Vec::from_iter(documents.flat_map(items));
    if documents.is_empty() {
        return Err("the text has no object; `krakectl init -` prints an example".to_owned());
    }
    if let Some(index) = documents.iter().position(|one| !one["kind"].is_string()) {
        return Err(format!("document {} has no kind", index + 1));
    }
    let (mut documents, plain): (Vec<_>, Vec<_>) = documents.into_iter().partition(is_application);
    if !plain.is_empty() {
        documents.push(wrapped(plain, name)?);
    }
    for (document, number) in documents.iter_mut().zip(1..) {
        if document["metadata"]["name"]
            .as_str()
            .is_none_or(str::is_empty)
        {
            return Err(format!("Application {number} has no metadata.name"));
        }
        if document["metadata"]["namespace"].is_null() {
            document["metadata"]["namespace"] = namespace.into();
        }
    }
    Ok(documents)
}

pub(super) async fn read(request: Request) -> Answer {
    let Manifests {
        text,
        namespace,
        name,
    } = body_of(request).await?;
    let applications = applications(parse_all(&text)?, &namespace, &name).map_err(|why| {
        ProblemJson::new(
            StatusCode::UNPROCESSABLE_ENTITY,
            "krake::invalid-application",
            why,
        )
    })?;
    Ok(Json(json!({"applications": applications})))
}
