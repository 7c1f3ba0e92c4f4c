//! Claims the host names of an application, and warns about Services that it would not reach.

use std::collections::BTreeSet;

use krake_consensus::{Command, Expect};
use krake_kube_api::{ApiError, Cause};
use krake_model::decision::Target;
use krake_model::{AppKey, GroupId};
use krake_owner::world::World as _;
use krake_placement::constraint::{self, Constraint};
use krake_placement::decide::SiteState;
use krake_placement::expose::{entrances, entrances_anywhere, ruled_anywhere};
use krake_traffic::claims::of_host;
use serde_json::Value;

use crate::catalog::{PATIENCE, put};
use crate::federation::Federation;
use crate::kinds::{GROUP, manifests_of, spec_of};
use crate::records;
use crate::store::{read_error, write_error};

/// How often a claim is tried while others claim the same names.
const TRIES_MAX: usize = 3;

fn hosts_of(application: Option<&Value>) -> BTreeSet<String> {
    let exposed = application.filter(|application| application["spec"].get("expose").is_some());
    let entrances = exposed
        .into_iter()
        .flat_map(|application| entrances_anywhere(&spec_of(application).0));
    entrances.flat_map(|entrance| entrance.hosts).collect()
}

/// Reserves the new host names of an application for its namespace. With `dry_run` it only checks
/// that they are free.
pub(crate) async fn claim(
    federation: &Federation,
    app: &AppKey,
    old: Option<&Value>,
    object: &Value,
    dry_run: bool,
) -> Result<(), ApiError> {
    let hosts = &hosts_of(Some(object)) - &hosts_of(old);
    let invalid = |field: &str, why| {
        ApiError::invalid(
            GROUP,
            "Application",
            &app.name,
            vec![Cause::new(field, why)],
        )
    };
    // A public ingress controller would also follow the rules of an Ingress that is not exposed.
    let ruled = |application: Option<&Value>| {
        let is_ingress = |manifest: &Value| manifest["kind"] == "Ingress";
        let routing = application.filter(|one| manifests_of(one).iter().any(is_ingress));
        routing.map_or_else(BTreeSet::new, |one| ruled_anywhere(&spec_of(one).0))
    };
    let known = federation.traffic.directory().unwrap_or_default();
    if let Some(why) = (&ruled(Some(object)) - &ruled(old))
        .iter()
        .find_map(|host| known.refusal(&app.namespace, host))
    {
        return Err(invalid("spec.source.manifests", why));
    }
    let (catalog, mut tried) = (&federation.catalog, 0);
    while !hosts.is_empty() {
        let caught_up = catalog.host.read_barrier(&[GroupId::META], PATIENCE).await;
        caught_up.map_err(|error| read_error(&error))?;
        let key_of = |host: &String| format!("{}{}", records::CLAIMS, of_host(host));
        let held = hosts.iter().filter_map(|host| {
            Some((
                of_host(host),
                catalog.read::<String>(GroupId::META, &key_of(host))?.0,
            ))
        });
        let mut directory = known.clone();
        directory.claims = std::sync::Arc::new(held.collect());
        if let Some(why) = hosts
            .iter()
            .find_map(|host| directory.new_refusal(&app.namespace, host))
        {
            return Err(invalid("spec.expose", why));
        }
        let free = hosts
            .iter()
            .filter(|host| !dry_run && !directory.claims.contains_key(&of_host(host)));
        let claims: Vec<_> = free
            .map(|host| put(key_of(host), records::write(&app.namespace), Expect::Absent))
            .collect();
        if claims.is_empty() {
            break;
        }
        tried += 1;
        match catalog
            .host
            .propose(GroupId::META, Command::new(claims), PATIENCE)
            .await
        {
            Ok(_) => break,
            Err(error) if tried == TRIES_MAX => return Err(write_error(&error)),
            Err(_) => {}
        }
    }
    Ok(())
}

/// Warnings about entries of `spec.expose` that wait for a plain object.
pub(crate) fn awaited(application: &Value) -> Vec<String> {
    let errors = entrances(&spec_of(application).0).1.into_iter();
    errors
        .map(|error| format!("{} is not served yet: {}", error.path, error.message))
        .collect()
}

/// Warnings for the site where the application runs, or else for all that it may get.
pub(crate) fn warnings(federation: &Federation, app: &AppKey, object: &Value) -> Vec<String> {
    let (spec, moment, catalog) = (spec_of(object).0, federation.moment(), &federation.catalog);
    let placement = spec.placement.clone().unwrap_or_default();
    let require = placement
        .require
        .iter()
        .filter_map(|text| constraint::parse(text, moment.definitions()).ok());
    let require: Vec<Constraint> = require
        .filter(|one| matches!(one, Constraint::Label { .. }))
        .collect();
    let is_allowed = |site: &&SiteState| {
        placement
            .pin
            .as_ref()
            .is_none_or(|pin| pin.site == site.target.site)
            && require
                .iter()
                .all(|one| one.check(&site.labels, &site.metrics).is_ok())
    };
    let mut targets: Vec<Target> = moment
        .sites()
        .iter()
        .filter(is_allowed)
        .map(|site| site.target.clone())
        .collect();
    let assigned = catalog.assignments(app).unwrap_or_default();
    let copies = assigned.iter().filter_map(|(_, assigned, _)| {
        assigned
            .copies
            .iter()
            .find(|copy| targets.contains(&copy.target))
    });
    let present: Vec<Target> = copies.map(|copy| copy.target.clone()).collect();
    if !present.is_empty() {
        targets = present;
    }
    federation.traffic_warnings(app, &spec, &targets)
}
