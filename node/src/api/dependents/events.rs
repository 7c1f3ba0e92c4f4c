//! The events that sites have about one object, which `kubectl describe` asks for.

use std::sync::Arc;

use futures::future::join_all;
use itertools::Itertools as _;
use krake_driver::DependentKind;
use krake_kube_api::service::asked::{Asked, Hide};
use krake_kube_api::{Freshness, Scope, Service, Store as _};
use krake_model::{AppKey, NodeId, Viewed as _, plain};
use krake_node_catalog::kinds;
use krake_node_catalog::records;
use krake_node_objects::plain::{arrays, jobs};
use krake_node_site::dependents::{Origin, Selection};
use krake_plain::batch::Placed;
use krake_workload::list;
use serde_json::{Value, json};

use super::service_of;
use crate::api::Shared;
use crate::api::guard::Admitted;

/// The kinds whose controllers at the sites write events.
const WITH_EVENTS: [&str; 7] = [
    "CronJob",
    "DaemonSet",
    "Deployment",
    "Job",
    "PersistentVolumeClaim",
    "Pod",
    "StatefulSet",
];

/// The most parts of an array whose events are shown.
const PARTS_MAX: usize = 3;

/// The event for the end of an Indexed Job that is split.
fn end_of_array(job: &Value) -> Option<Value> {
    let mut all = job.view().conditions().iter();
    let end = all.find(|one| one["type"] == "Complete" || one["type"] == "Failed")?;
    let (kind, reason) = match end["type"] == "Failed" {
        true => ("Warning", end["reason"].clone()),
        false => ("Normal", "Completed".into()),
    };
    let (name, time) = (
        format!("{}.end", job.view().name()),
        &end["lastTransitionTime"],
    );
    Some(json!({"apiVersion": "v1", "kind": "Event",
        "metadata": {"name": name, "creationTimestamp": time}, "involvedObject": {"apiVersion": "batch/v1", "kind": "Job"},
        "type": kind, "reason": reason, "message": end["message"], "count": 1, "source": {"component": "krake"},
        "firstTimestamp": time, "lastTimestamp": time}))
}

/// The kind of the object that a request selects. `kubectl describe pod` names none.
fn kind_of<'a>(shared: &Shared, asked: &'a Asked, app: &AppKey) -> Option<&'a str> {
    let selected = |field: &str| asked.fields.required(&format!("involvedObject.{field}"));
    selected("kind").or_else(|| {
        let catalog = &shared.parts.federation.catalog;
        let app = catalog.read(&records::app_key(app));
        let is_other = |uid: &str| app.as_ref().is_some_and(|(app, _)| app.view().uid() != uid);
        (app.is_none() || selected("uid").is_some_and(is_other)).then_some("Pod")
    })
}

/// An object at this node, and the paths at which sites have its events.
async fn sources(
    shared: &Shared,
    kind: &str,
    (namespace, name): (&str, &str),
) -> Option<(Arc<Value>, Vec<(NodeId, String)>)> {
    let (parts, plain) = (&shared.parts, plain::kind_named(kind)?);
    let of_site = |name: &str| format!("/events/{namespace}/{kind}/{name}");
    let served = parts
        .service
        .registry
        .find(plain.group, "v1", plain.plural)?;
    if kind != "Pod"
        && let Ok(stored) = parts
            .store
            .get(&served, Some(namespace), name, Freshness::Any)
            .await
    {
        // A site keeps a Job after the end of its application.
        let sites = match kind == DependentKind::Job.name() {
            true => parts
                .dependents
                .sites
                .selected(DependentKind::Pod, &Selection::of_job(namespace, name)),
            false => parts.dependents.sites.running(Some(namespace)),
        };
        // The sites know an array by the names of its parts.
        let mut names = arrays::parts(&parts.federation.catalog, namespace, name);
        names.retain(|_| kind == "Job");
        let names = names
            .iter()
            .take(PARTS_MAX)
            .map(|(key, _)| jobs::label_of(key));
        let paths = names
            .chain([name.to_owned()])
            .cartesian_product(Vec::from_iter(sites.into_keys()));
        return Some((
            stored,
            paths.map(|(name, node)| (node, of_site(&name))).collect(),
        ));
    }
    let mirror = parts.dependents.mirror(plain.group, plain.plural)?;
    mirror.refresh(&Selection::named(namespace, name)).await;
    let object = mirror.find(namespace, name).await.ok()?;
    let origin = Origin::of(&object)?;
    let path = match kind {
        "Pod" => format!(
            "/pods/{}/{namespace}/{}/events",
            origin.backend, origin.name
        ),
        _ => of_site(&origin.name),
    };
    Some((object, vec![(origin.node, path)]))
}

/// A service with the events of the catalog, and those of the sites about the object that a list
/// selects. `None` if the sites have none.
pub(in crate::api) async fn selected(
    shared: &Shared,
    admitted: &Admitted,
    asked: &Asked,
) -> Option<Arc<Service>> {
    let (parts, namespace) = (&shared.parts, asked.namespace.as_deref()?);
    let name = asked.fields.required("involvedObject.name")?;
    let kind = kind_of(shared, asked, &AppKey::new(namespace, name))?;
    if asked.verb != "list" || !WITH_EVENTS.contains(&kind) {
        return None;
    }
    let (object, paths) = sources(shared, kind, (namespace, name)).await?;
    let (sites, user) = (&parts.dependents.sites, Some(&admitted.caller.principal));
    let reads = paths
        .iter()
        .map(|(node, path)| sites.read::<Value>(*node, user, path));
    let lists = join_all(reads).await.into_iter().flatten();
    let mut events: Vec<Value> = lists.flat_map(|one| list(&one, "items").to_vec()).collect();
    let stored = parts
        .federation
        .catalog
        .entry(&records::object(jobs::PLURAL, namespace, name));
    let is_split = stored.is_some_and(|one| {
        jobs::placed(&jobs::key_of(namespace, name), &one) == Some(Placed::Split)
    });
    events.extend(end_of_array(&object).filter(|_| kind == "Job" && is_split));
    if events.is_empty() {
        return None;
    }
    for event in &mut events {
        event["metadata"]["namespace"] = namespace.into();
        let about = &mut event["involvedObject"];
        (about["namespace"], about["name"], about["uid"]) =
            (namespace.into(), name.into(), object.view().uid().into());
    }
    let served = parts
        .service
        .registry
        .find(&asked.group, kinds::VERSION, "events")?;
    let scope = Scope {
        namespace: Some(namespace),
        ..Scope::default()
    };
    let own = parts
        .store
        .list(&served, scope, Freshness::Any)
        .await
        .unwrap_or_default();
    events.extend(own.objects().map(Arc::unwrap_or_clone));
    // A watch continues from this revision, with the events of the catalog.
    Some(service_of(shared, &served, own.revision, events))
}

/// Shows the events of a request with the names that their fields have in the group
/// `events.k8s.io`. The columns of a table read those of the core group.
pub(in crate::api) fn rename_fields(request: &mut axum::extract::Request) {
    const RENAMED: [(&str, &str); 7] = [
        ("involvedObject", "regarding"),
        ("message", "note"),
        ("reportingComponent", "reportingController"),
        ("source", "deprecatedSource"),
        ("count", "deprecatedCount"),
        ("firstTimestamp", "deprecatedFirstTimestamp"),
        ("lastTimestamp", "deprecatedLastTimestamp"),
    ];
    let is_table = super::wants_table(request.headers());
    let rename = move |event: &Value| {
        let mut fields = event.as_object()?.clone();
        for (old, new) in RENAMED {
            let value = if is_table {
                fields.get(old).cloned()
            } else {
                fields.remove(old)
            };
            fields.extend(value.map(|value| (new.to_owned(), value)));
        }
        Some(fields.into())
    };
    request.extensions_mut().insert(Hide(Arc::new(rename)));
}
