//! Checks and warnings about the sites and applications that a spec names.

use std::collections::BTreeSet;

use krake_kube_api::Cause;
use krake_model::command::Action;
use krake_model::{AppKey, GroupId};
use krake_node_catalog::catalog::Catalog;
use krake_node_catalog::{records, volumes};
use krake_node_federation::federation::Federation;
use krake_spec::home::Home;
use krake_workload::list;
use krake_workload::needs::has_data;
use serde_json::Value;

/// The most applications that the search for a circle reads.
const FOLLOWED_MAX: usize = 200;

fn texts<'a>(value: &'a Value, key: &str) -> impl Iterator<Item = &'a str> {
    list(value, key).iter().filter_map(Value::as_str)
}

fn application(catalog: &Catalog, namespace: &str, name: &str) -> Option<Value> {
    let app = AppKey::new(namespace, name);
    Some(catalog.read(&records::app_key(&app))?.0)
}

/// Whether an entry is the name of a site that the federation does not have.
fn is_unknown_site(federation: &Federation, entry: &str) -> bool {
    let Ok(Home::Site(name)) = Home::parse(entry, &federation.definitions()) else {
        return false;
    };
    let key = records::object_key("sites", "", &name);
    federation.catalog.get(GroupId::META, &key).is_none()
}

/// The chain of `with` from a placement to the first application that `is_goal`, by its name and
/// its own placement.
fn followed(
    catalog: &Catalog,
    namespace: &str,
    placement: &Value,
    is_goal: impl Fn(&str, &Value) -> bool,
) -> Option<Vec<String>> {
    let mut paths: Vec<Vec<String>> = texts(placement, "with")
        .map(|name| vec![name.to_owned()])
        .collect();
    let mut seen = BTreeSet::new();
    while let Some(path) = paths.pop().filter(|_| seen.len() < FOLLOWED_MAX) {
        let last = path.last()?;
        if seen.insert(last.clone()) {
            let next = application(catalog, namespace, last).unwrap_or_default();
            let next = &next["spec"]["placement"];
            if is_goal(last, next) {
                return Some(path);
            }
            paths.extend(texts(next, "with").map(|name| [&path[..], &[name.to_owned()]].concat()));
        }
    }
    None
}

/// An application that follows another one, which avoids it. The two would move without end.
fn chase(catalog: &Catalog, app: &AppKey, placement: &Value) -> Option<(String, String)> {
    let (namespace, own) = (&app.namespace, &app.name);
    let avoids = |_: &str, other: &Value| texts(other, "apart").any(|name| name == own);
    let follows = |name: &&str| {
        let other = application(catalog, namespace, name).unwrap_or_default();
        followed(
            catalog,
            namespace,
            &other["spec"]["placement"],
            |name, _| name == own,
        )
        .is_some()
    };
    match followed(catalog, namespace, placement, avoids) {
        Some(mut path) => Some((own.clone(), path.pop()?)),
        None => Some((
            texts(placement, "apart").find(follows)?.to_owned(),
            own.clone(),
        )),
    }
}

/// Refuses wishes that contradict other applications, and new weights for unknown sites.
pub(crate) fn check(
    federation: &Federation,
    app: &AppKey,
    old: Option<&Value>,
    object: &Value,
) -> Result<(), Cause> {
    let placement = &object["spec"]["placement"];
    let before = old.map_or(&Value::Null, |old| &old["spec"]["placement"]);
    if placement == before {
        return Ok(());
    }
    let catalog = &federation.catalog;
    if let Some(path) = followed(catalog, &app.namespace, placement, |name, _| {
        name == app.name
    }) {
        let message = format!(
            "{} would follow itself (with {}): one of these applications has to choose the site, so remove its `with`",
            app.name,
            path.join(", which is with ")
        );
        return Err(Cause::new("spec.placement.with", message));
    }
    if texts(placement, "apart").any(|name| name == app.name) {
        let message = "names the application itself. Its copies are at different sites anyway, and `spread` keeps them further apart";
        return Err(Cause::new("spec.placement.apart", message));
    }
    if let Some((follower, avoider)) = chase(catalog, app, placement) {
        let message = format!(
            "{follower} would follow {avoider}, which avoids it: remove the `with` of {follower}, or the `apart` of {avoider}"
        );
        return Err(Cause::new("spec.placement", message));
    }
    let mut weights = placement["replicas"]
        .as_object()
        .into_iter()
        .flat_map(|all| all.keys());
    match weights
        .find(|entry| before["replicas"][entry].is_null() && is_unknown_site(federation, entry))
    {
        Some(name) => Err(Cause::new(
            format!("spec.placement.replicas[{name}]"),
            format!("there is no site `{name}`: `krakectl get sites` lists them"),
        )),
        None => Ok(()),
    }
}

/// Warnings about sites and applications that do not exist now, and about data that stays behind.
pub fn warnings(
    federation: &Federation,
    app: &AppKey,
    old: Option<&Value>,
    object: &Value,
) -> Vec<String> {
    let (catalog, spec) = (&federation.catalog, &object["spec"]);
    let (placement, mut warnings) = (&spec["placement"], Vec::new());
    warnings.extend(super::policy::unmet(federation, app, old, object));
    for name in texts(placement, "with").chain(texts(placement, "apart")) {
        if application(catalog, &app.namespace, name).is_none() {
            warnings.push(format!("there is no application {name} in namespace {}: check the name in `with` or `apart`, or create it", app.namespace));
        }
    }
    let overridden = list(spec, "overrides")
        .iter()
        .flat_map(|entry| texts(entry, "where"));
    for name in overridden.chain(texts(&spec["rollout"], "waves")) {
        if is_unknown_site(federation, name) {
            warnings.push(format!("there is no site `{name}`, so its override or wave has no effect: `krakectl get sites` lists them"));
        }
    }
    let count = |object: &Value| match &object["spec"]["placement"]["sites"] {
        Value::Null => 1,
        sites => sites.as_u64().unwrap_or(u64::MAX),
    };
    if old.is_some_and(|old| has_data(old) && count(object) < count(old)) {
        warnings.push(format!("each site has data of its own. Those that are given up keep their volumes until you delete them: see {}", app.command(Action::Volumes)));
    }
    if old.is_some_and(|old| count(object) > count(old))
        && !volumes::usable(catalog, app).is_empty()
    {
        warnings.push(format!(
            "new sites start with empty volumes, also where older ones are kept ({})",
            app.command(Action::Volumes)
        ));
    }
    warnings
}
