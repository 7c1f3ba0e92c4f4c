//! Lists applications across namespaces, as far as the user may.

use krake_access::roles::FIELDS_OF_SITE;
use krake_model::Viewed as _;
use krake_model::plain::WITH_JOBS;
use serde_json::Value;

use super::session::Session;
use crate::client::{ClientError, Request, Resource, encode, with_query};

/// A collection as the answering node knows it, which needs no majority.
pub async fn local(session: &Session, path: &str) -> Result<Vec<Value>, ClientError> {
    let request = Request::get(with_query(path, "consistency=local")).quiet();
    let mut list: Value = session.client.send(&request).await?.json()?;
    Ok(match list["items"].take() {
        Value::Array(items) => items,
        _ => Vec::new(),
    })
}

/// All applications. A site's operator, who may not list all, gets those that have a copy, a
/// standby or data at `sites`.
pub async fn around(session: &Session, sites: &[&str]) -> Result<Vec<Value>, ClientError> {
    let path = with_query(&Resource::applications().collection(None), WITH_JOBS);
    match local(session, &path).await {
        Err(error) if error.is_forbidden() && !sites.is_empty() => {}
        all => return all,
    }
    let path = Resource::applications().collection(None);
    let mut apps = std::collections::BTreeMap::new();
    for site in sites {
        for field in FIELDS_OF_SITE {
            let path = format!("{path}?fieldSelector={field}%3D{}", encode(site));
            let there = local(session, &path).await?;
            apps.extend(there.into_iter().map(|app| (app.app_view().key(), app)));
        }
    }
    Ok(apps.into_values().collect())
}
