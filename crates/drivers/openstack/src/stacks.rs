//! Changes stacks without harm to machines that have data.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use krake_driver::{BackendError, Code};
use krake_machines::{Mark, Order, Unit};
use reqwest::Method;
use serde_json::{Value, json};

use crate::client::{Client, Service, with_query};
use crate::offer::{Offer, number};
use crate::template::{PORT_SUFFIX, STACK_SUFFIX, Template, VOLUME_SUFFIX};
use crate::{items, tags, text};

/// How long one call waits for Nova to delete machines, or for Cinder to delete volumes.
const DELETE_TIME: Duration = Duration::from_secs(20);
const DELETE_PAUSE: Duration = Duration::from_millis(500);

fn path_of(unit: &Unit) -> String {
    format!("stacks/{}/{}", unit.name, unit.id)
}

/// The path of a resource's link. Behind a proxy, the link itself may name an internal host.
fn link(resource: &Value, relation: &str) -> Option<String> {
    let link = items(&resource["links"])
        .iter()
        .find(|link| link["rel"] == relation)?;
    Some(format!(
        "stacks/{}",
        text(&link["href"]).split_once("/stacks/")?.1
    ))
}

pub(crate) async fn find(client: &Client, name: &str) -> Result<Option<Value>, BackendError> {
    Ok(client
        .list(
            Service::Heat,
            &with_query("stacks", &[("name", name)]),
            "stacks",
        )
        .await?
        .pop())
}

pub(crate) async fn resources(client: &Client, unit: &Unit) -> Result<Vec<Value>, BackendError> {
    resources_at(client, &format!("{}/resources", path_of(unit))).await
}

/// All resources below one that is a nested stack.
pub(crate) async fn nested(client: &Client, resource: &Value) -> Result<Vec<Value>, BackendError> {
    match link(resource, "nested") {
        Some(stack) => resources_at(client, &format!("{stack}/resources?nested_depth=100")).await,
        None => Ok(Vec::new()),
    }
}

/// A stack that was deleted a moment ago has no resources.
async fn resources_at(client: &Client, path: &str) -> Result<Vec<Value>, BackendError> {
    let answer = client.if_exists(Service::Heat, Method::GET, path).await?;
    Ok(answer.map_or_else(Vec::new, |answer| items(&answer["resources"]).to_vec()))
}

async fn set_health(
    client: &Client,
    resource: &Value,
    is_healthy: bool,
) -> Result<(), BackendError> {
    let path = link(resource, "self").ok_or_else(|| {
        BackendError::new(Code::Unreachable, "Heat lists a resource without its link")
    })?;
    let body = json!({"mark_unhealthy": !is_healthy});
    client
        .call(Service::Heat, Method::PATCH, &path, Some(&body))
        .await
        .map(drop)
}

/// The machine or the manifest that a resource of a unit's stack belongs to.
fn piece_of(resource: &Value) -> &str {
    text(&resource["resource_name"])
        .split('_')
        .next()
        .unwrap_or_default()
}

/// Clears the failures of protected resources, because every update replaces what has failed.
async fn protect(
    client: &Client,
    resources: &[Value],
    protected: &BTreeSet<String>,
) -> Result<(), BackendError> {
    for own in resources
        .iter()
        .filter(|one| protected.contains(piece_of(one)))
    {
        for resource in nested(client, own).await?.iter().chain([own]) {
            let status = text(&resource["resource_status"]);
            if !status.ends_with("_FAILED") || text(&resource["physical_resource_id"]).is_empty() {
                continue;
            }
            // Heat only clears the failure of a check, so any other one is turned into that first.
            if status != "CHECK_FAILED" {
                set_health(client, resource, false).await?;
            }
            set_health(client, resource, true).await?;
        }
    }
    Ok(())
}

/// An environment in which Heat fails an update rather than replace a protected machine. It covers
/// a failure after [`protect`] has looked, and an operator's own update with `--existing`.
fn forbid_replacement(protected: &BTreeSet<String>) -> Value {
    let rules = protected
        .iter()
        .flat_map(|name| [name.clone(), format!("{name}{VOLUME_SUFFIX}")])
        .map(|name| (name, json!({"restricted_actions": ["replace"]})));
    json!({"resource_registry": {"resources": serde_json::Map::from_iter(rules)}})
}

/// Waits a moment for a deletion, or gives up for this call.
async fn pause(begun: Instant, why: String) -> Result<(), BackendError> {
    if begun.elapsed() > DELETE_TIME {
        return Err(BackendError::new(Code::Busy, why));
    }
    tokio::time::sleep(DELETE_PAUSE).await;
    Ok(())
}

/// Deletes machines, and waits until they are gone. Heat would need quota for the old and the new
/// ones together, and it fails to take the port from a machine that is being deleted. `machines`
/// has their names by their ids.
async fn delete_machines(
    client: &Client,
    machines: &BTreeMap<&str, &str>,
) -> Result<(), BackendError> {
    for id in machines.keys() {
        client
            .if_exists(Service::Nova, Method::DELETE, &format!("servers/{id}"))
            .await?;
    }
    let begun = Instant::now();
    for (id, name) in machines {
        let path = format!("servers/{id}");
        while let Some(found) = client.if_exists(Service::Nova, Method::GET, &path).await? {
            // A cloud with soft delete would keep the server and its port for hours.
            let server = &found["server"];
            if server["status"] == "SOFT_DELETED" && server["OS-EXT-STS:task_state"].is_null() {
                let (path, action) = (format!("{path}/action"), json!({"forceDelete": null}));
                client
                    .call_if_exists(Service::Nova, Method::POST, &path, Some(&action))
                    .await?;
            }
            pause(begun, format!("Nova is still deleting machine {name}")).await?;
        }
    }
    Ok(())
}

/// Frees the quota of volumes that Heat is about to replace. One that Cinder refuses to delete now,
/// for example while it is being filled, is left to Heat.
async fn delete_volumes(client: &Client, ids: &[&str]) -> Result<(), BackendError> {
    let begun = Instant::now();
    for id in ids {
        let path = format!("volumes/{id}");
        match client
            .if_exists(Service::Cinder, Method::DELETE, &path)
            .await
        {
            Err(error) if error.code.is_temporary() => return Err(error),
            _ => {}
        }
        while client
            .if_exists(Service::Cinder, Method::GET, &path)
            .await?
            .is_some_and(|found| found["volume"]["status"] == "deleting")
        {
            pause(begun, format!("Cinder is still deleting volume {id}")).await?;
        }
    }
    Ok(())
}

/// Makes the next update replace pieces. A port stays if it exists, and with it the address.
async fn condemn(
    client: &Client,
    unit: &Unit,
    resources: &[Value],
    pieces: &BTreeSet<String>,
) -> Result<(), BackendError> {
    let (mut machines, mut volumes, mut failed) = (BTreeMap::new(), Vec::new(), Vec::new());
    for resource in resources
        .iter()
        .filter(|one| pieces.contains(piece_of(one)))
    {
        let (name, piece, id) = (
            text(&resource["resource_name"]),
            piece_of(resource),
            text(&resource["physical_resource_id"]),
        );
        let is_stack = name.ends_with(STACK_SUFFIX);
        if id.is_empty() {
            continue;
        } else if is_stack || name == piece {
            failed.push(resource);
            let own = unit
                .instances
                .iter()
                .filter(|one| piece == if is_stack { &one.part } else { &one.name });
            machines.extend(own.map(|one| (one.id.as_str(), one.name.as_str())));
            // Nova does not list a server that is soft-deleted, but that one still has its port.
            machines.extend((!is_stack).then_some((id, name)));
        } else if name.ends_with(VOLUME_SUFFIX) {
            failed.push(resource);
            volumes.push(id);
        } else if name.ends_with(PORT_SUFFIX)
            && client
                .if_exists(Service::Neutron, Method::GET, &format!("ports/{id}"))
                .await?
                .is_none()
        {
            failed.push(resource);
        }
    }
    // An update that is still running would replace a resource as soon as it is marked.
    delete_machines(client, &machines).await?;
    delete_volumes(client, &volumes).await?;
    for resource in failed {
        set_health(client, resource, false).await?;
    }
    Ok(())
}

async fn is_being_deleted(client: &Client, unit: &Unit) -> Result<bool, BackendError> {
    let stack = find(client, &unit.name)
        .await?
        .filter(|stack| stack["id"] == unit.id);
    Ok(stack.is_none_or(|stack| stack["stack_status"] == "DELETE_IN_PROGRESS"))
}

/// The resources of a stack that is about to be updated.
async fn before_update(
    client: &Client,
    unit: &Unit,
    protected: &BTreeSet<String>,
) -> Result<Vec<Value>, BackendError> {
    if is_being_deleted(client, unit).await? {
        return Err(BackendError::new(
            Code::Busy,
            format!("stack {} is being deleted", unit.name),
        ));
    }
    let resources = client
        .list(
            Service::Heat,
            &format!("{}/resources", path_of(unit)),
            "resources",
        )
        .await?;
    protect(client, &resources, protected).await?;
    Ok(resources)
}

/// The GiB that the disks of these machines have. After a failed resize the template has others.
async fn disks<'a>(
    client: &Client,
    resources: &[Value],
    machines: &'a BTreeSet<String>,
) -> Result<BTreeMap<&'a str, u64>, BackendError> {
    let id_of = |name: &str| {
        let found = resources.iter().find(|one| one["resource_name"] == name)?;
        Some(text(&found["physical_resource_id"]))
    };
    let mut disks = BTreeMap::new();
    for name in machines {
        let (service, path, pointer) = match (id_of(&format!("{name}{VOLUME_SUFFIX}")), id_of(name))
        {
            (Some(id), _) => (Service::Cinder, format!("volumes/{id}"), "/volume/size"),
            (None, Some(id)) => (
                Service::Nova,
                format!("servers/{id}"),
                "/server/flavor/disk",
            ),
            (None, None) => continue,
        };
        let found = client.call(service, Method::GET, &path, None).await?;
        disks.insert(&**name, found.pointer(pointer).map_or(0, number));
    }
    Ok(disks)
}

pub(crate) async fn build(
    client: &Client,
    unit: Option<&Unit>,
    (order, group): (&Order<'_>, Option<&str>),
    offer: &Offer,
) -> Result<(), BackendError> {
    let quota = offer.quota(client).await;
    let body = |before: &Value, disks: &BTreeMap<&str, u64>| {
        let mut body = Template::of((order, group), offer, quota, before, disks)?.body();
        body["tags"] = tags::encode(order.mark).into();
        body["environment"] = forbid_replacement(order.protected);
        Ok::<_, BackendError>(body)
    };
    let Some(unit) = unit else {
        let mut body = body(&Value::Null, &BTreeMap::new())?;
        body["stack_name"] = order.name.into();
        return client
            .call(Service::Heat, Method::POST, "stacks", Some(&body))
            .await
            .map(drop);
    };
    let resources = before_update(client, unit, order.protected).await?;
    let before = client
        .call(
            Service::Heat,
            Method::GET,
            &format!("{}/template", path_of(unit)),
            None,
        )
        .await?;
    if !before["resources"].is_object() {
        return Err(BackendError::new(
            Code::Unreachable,
            format!("Heat answers with no template for stack {}", unit.name),
        ));
    }
    let disks = disks(client, &resources, order.resize).await?;
    let body = body(&before["resources"], &disks)?;
    let some_wait = Mark::read(order.mark).is_some_and(|mark| !mark.outdated.is_empty());
    if some_wait && !order.rebuild.is_empty() {
        // Heat may refuse the image or the flavour of a replica that waits. That must not cost one.
        let path = format!("{}/preview", path_of(unit));
        (client.call(Service::Heat, Method::PUT, &path, Some(&body))).await?;
    }
    condemn(client, unit, &resources, order.rebuild).await?;
    client
        .call(Service::Heat, Method::PUT, &path_of(unit), Some(&body))
        .await
        .map(drop)
}

/// Heat changes tags only by an update, here with the template that the stack has.
pub(crate) async fn set_mark(client: &Client, unit: &Unit, mark: &str) -> Result<(), BackendError> {
    let protected = Mark::read(mark).map(|mark| mark.data).unwrap_or_default();
    before_update(client, unit, &protected).await?;
    let body = json!({"tags": tags::encode(mark), "environment": forbid_replacement(&protected)});
    client
        .call(Service::Heat, Method::PATCH, &path_of(unit), Some(&body))
        .await
        .map(drop)
}

pub(crate) async fn remove(client: &Client, unit: &Unit) -> Result<(), BackendError> {
    // Another request would interrupt the deletion, and begin it again.
    if is_being_deleted(client, unit).await? {
        return Ok(());
    }
    match client
        .if_exists(Service::Heat, Method::DELETE, &path_of(unit))
        .await
    {
        // Heat answers 400 during the last step of a deletion.
        Err(error) if error.code == Code::Invalid => {
            Err(BackendError::new(Code::Busy, error.message))
        }
        other => other.map(drop),
    }
}
