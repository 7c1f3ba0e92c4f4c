//! Lists applications across namespaces, as far as the user may.

use krake_model::AppKey;
use serde_json::Value;

use super::session::Session;
use crate::client::{ClientError, Request, Resource, encode, with_query};

/// The namespace and the name of an application.
pub fn key_of(app: &Value) -> AppKey {
    let text = |name: &str| app["metadata"][name].as_str().unwrap_or_default();
    AppKey::new(text("namespace"), text("name"))
}

/// A collection as the answering node knows it, which needs no majority.
pub async fn local(session: &Session, path: &str) -> Result<Vec<Value>, ClientError> {
    let request = Request::get(with_query(path, "consistency=local")).quiet();
    let mut list: Value = session.client.send(&request).await?.json()?;
    Ok(match list["items"].take() {
        Value::Array(items) => items,
        _ => Vec::new(),
    })
}

/// All applications. A site's operator, who may not list all, gets those at `sites`.
pub async fn around(session: &Session, sites: &[&str]) -> Result<Vec<Value>, ClientError> {
    let path = Resource::applications().collection(None);
    match local(session, &path).await {
        Err(error) if error.is_forbidden() && !sites.is_empty() => {}
        all => return all,
    }
    let mut apps = std::collections::BTreeMap::new();
    for site in sites {
        let path = format!("{path}?fieldSelector=status.copies.site%3D{}", encode(site));
        let there = local(session, &path).await?;
        apps.extend(there.into_iter().map(|app| (key_of(&app), app)));
    }
    Ok(apps.into_values().collect())
}
