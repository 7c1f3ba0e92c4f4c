//! `/v1/manifests`: reads YAML with several Applications, for clients without a parser. It changes
//! nothing.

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
}

fn applications(mut documents: Vec<Value>, namespace: &str) -> Result<Vec<Value>, String> {
    documents.retain(|document| !document.is_null());
    if documents.is_empty() {
        return Err("the text has no object; `krakectl init -` prints an example".to_owned());
    }
    for (document, number) in documents.iter_mut().zip(1..) {
        if document["kind"] != "Application" || document["apiVersion"] != "krake.dev/v1" {
            return Err(format!(
                "document {number} is not an Application of krake.dev/v1: put Kubernetes objects under spec.source.manifests of one, or use `krakectl apply -f FILE`"
            ));
        }
        if document["metadata"]["name"]
            .as_str()
            .is_none_or(str::is_empty)
        {
            return Err(format!("document {number} has no metadata.name"));
        }
        if document["metadata"]["namespace"].is_null() {
            document["metadata"]["namespace"] = namespace.into();
        }
    }
    Ok(documents)
}

pub(super) async fn read(request: Request) -> Answer {
    let Manifests { text, namespace } = body_of(request).await?;
    let applications = applications(parse_all(&text)?, &namespace).map_err(|why| {
        ProblemJson::new(
            StatusCode::UNPROCESSABLE_ENTITY,
            "krake::invalid-application",
            why,
        )
    })?;
    Ok(Json(json!({"applications": applications})))
}
