//! What the cases ask about pods and machines.

use anyhow::Result;
use krake_driver::Backend;
use serde_json::Value;

pub(crate) async fn instances(driver: &dyn Backend) -> Result<Vec<Value>> {
    let all = driver.list_instances(Some("default"), None).await?;
    Ok(all
        .into_iter()
        .map(|mut one| one.pod["metadata"]["uid"].take())
        .collect())
}

pub(crate) async fn id_of(driver: &dyn Backend, machine: &str) -> Result<Option<Value>> {
    let found = driver.list_instances(None, Some(machine)).await?.pop();
    Ok(found.map(|mut one| one.pod["metadata"]["uid"].take()))
}
