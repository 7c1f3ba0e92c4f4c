//! `/v1/manifests`: reads YAML with Applications or plain manifests, for clients without a parser.
//! It changes nothing.

use axum::Json;
use axum::extract::Request;
use http::StatusCode;
use itertools::Itertools as _;
use krake_kube_api::ApiError;
use krake_manifests::yaml::{self, Node};
use krake_manifests::{is_of_federation, items, select};
use krake_model::Viewed as _;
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

/// The objects of a text, with lists replaced by their items.
fn documents(text: &str) -> Result<Vec<Node>, ApiError> {
    let nodes = yaml::parse(text).map_err(|error| {
        let before = error.span.and_then(|span| text.get(..span.start));
        let line = before.map(|before| format!("line {}: ", before.split('\n').count()));
        let (line, why) = (line.unwrap_or_default(), error.message);
        ApiError::bad_request(format!("the body is not YAML: {line}{why}"))
    })?;
    let objects = |node| items(&node).map(<[Node]>::to_vec).unwrap_or(vec![node]);
    Ok(nodes.into_iter().flat_map(objects).collect())
}

fn application(document: &Node) -> Result<Value, String> {
    let advice = "apply it with `krakectl apply`";
    match (document.text("apiVersion"), document.text("kind")) {
        (Some("krake.dev/v1"), Some("Application")) => Ok(document.to_value()),
        _ => Err(format!(
            "an object of krake.dev is no Application of krake.dev/v1: {advice}"
        )),
    }
}

/// The Application with these plain manifests, as `krakectl apply --name` makes it.
fn wrapped(mut plain: Vec<Node>, name: &str, notes: &mut Vec<String>) -> Result<Value, String> {
    if name.is_empty() {
        return Err(
            "these are plain manifests: give a name for the application that gets them".to_owned(),
        );
    }
    let shared = select(&mut plain).map_err(|namespaces| {
        let all = Vec::from_iter(namespaces.into_keys()).join(", ");
        let advice = "apply those of each namespace apart";
        format!("the manifests are in the namespaces {all}, and an application has one: {advice}")
    })?;
    notes.extend(shared.notes);
    let plain = Vec::from_iter(plain.iter().map(Node::to_value));
    Ok(json!({"apiVersion": "krake.dev/v1", "kind": "Application",
        "metadata": {"name": name, "namespace": shared.namespace}, "spec": {"source": {"manifests": plain}}}))
}

fn applications(documents: Vec<Node>, namespace: &str, name: &str) -> Result<Value, String> {
    if documents.is_empty() {
        return Err("the text has no object; `krakectl init -` prints an example".to_owned());
    }
    if let Some(index) = documents.iter().position(|one| one.text("kind").is_none()) {
        return Err(format!("document {} has no kind", index + 1));
    }
    let (ours, plain): (Vec<_>, Vec<_>) = documents.into_iter().partition(is_of_federation);
    let mut documents: Vec<Value> = ours.iter().map(application).collect::<Result<_, _>>()?;
    let mut notes = Vec::new();
    if !plain.is_empty() {
        documents.push(wrapped(plain, name, &mut notes)?);
    }
    for (document, number) in documents.iter_mut().zip(1..) {
        if document.view().try_name().is_none_or(str::is_empty) {
            return Err(format!("Application {number} has no metadata.name"));
        }
        if document["metadata"]["namespace"].is_null() {
            document["metadata"]["namespace"] = namespace.into();
        }
    }
    let keys = documents.iter().map(|document| document.app_view().key());
    if let Some(key) = keys.duplicates().next() {
        return Err(format!("the text has the application {key} twice"));
    }
    Ok(json!({"applications": documents, "notes": notes}))
}

pub(super) async fn read(request: Request) -> Answer {
    let Manifests {
        text,
        namespace,
        name,
    } = body_of(request).await?;
    let answer = applications(documents(&text)?, &namespace, &name).map_err(|why| {
        ProblemJson::new(
            StatusCode::UNPROCESSABLE_ENTITY,
            "krake::invalid-application",
            why,
        )
    })?;
    Ok(Json(answer))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_chart_is_read_as_krakectl_reads_it() {
        let text = "{kind: Pod, spec: {args: [--appendonly, yes], hostPID: no}}
---
{kind: Pod, metadata: {annotations: {helm.sh/hook: test}}}";
        let read = applications(documents(text).unwrap(), "team", "cache").unwrap();
        let pod =
            json!({"kind": "Pod", "spec": {"args": ["--appendonly", "yes"], "hostPID": false}});
        assert_eq!(read["notes"].as_array().unwrap().len(), 1);
        assert_eq!(
            read["applications"][0]["spec"]["source"]["manifests"],
            json!([pod])
        );
    }
}
