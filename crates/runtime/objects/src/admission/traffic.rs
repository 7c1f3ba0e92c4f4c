//! Claims the host names of an application, checks its offers, and warns about Services that it
//! would not reach.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use krake_consensus::Expect;
use krake_kube_api::{ApiError, Cause};
use krake_model::application::CopyState;
use krake_model::decision::Target;
use krake_model::plain::app_of;
use krake_model::{AppKey, AppUid, ApplicationSpec, GroupId, Viewed as _};
use krake_node_catalog::catalog::{as_read, put};
use krake_node_catalog::kinds::spec_of;
use krake_node_catalog::{records, shares};
use krake_node_federation::federation::Federation;
use krake_owner::world::World as _;
use krake_placement::decide::SiteState;
use krake_plain::bundle;
use krake_spec::constraint::{self, Constraint};
use krake_spec::expose::{Entrance, entrances, entrances_anywhere, hosts_of_entries, is_host};
use krake_traffic::claims::of_host;
use krake_traffic::{App, Directory, Duty, Located, Version, gateway_name};
use krake_workload::offers::{self, PodNames};
use krake_workload::possible::Content;
use krake_workload::{hosts, outage, title};
use serde_json::Value;

use super::plain::about_object;
use super::{Class, Mode, Write};
use crate::store::{derived, read_error, write_error};
use crate::stored;

/// How often a claim is tried while others claim the same names.
const TRIES_MAX: usize = 3;
/// The most claims that one command writes.
const CLAIMS_MAX: usize = 200;

/// The most hosts of other namespaces whose proofs one write looks up.
const LOOKUPS_MAX: usize = 16;

/// The hosts that gateways serve for an application at any site.
fn exposed(application: &Value) -> BTreeSet<String> {
    let spec = application["spec"]
        .get("expose")
        .map(|_| spec_of(application).0);
    let entrances = spec.iter().flat_map(entrances_anywhere);
    let hosts = entrances.flat_map(|entrance| entrance.hosts);
    hosts
        .chain(spec.iter().flat_map(hosts_of_entries))
        .collect()
}

/// The hosts that the objects of `new` name and those of `old` do not, with their fields.
fn newly_named(old: &Value, new: &Value) -> BTreeMap<String, String> {
    let mut named = BTreeMap::new();
    for one in Content::of(new).objects(hosts::is_routing) {
        for host in hosts::of(&one.object) {
            named.entry(host).or_insert_with(|| one.field.clone());
        }
    }
    let known = hosts::anywhere(&Content::of(old));
    named.retain(|host, _| !known.contains(host));
    named
}

/// Takes those of `hosts` from other namespaces that the namespace of a write can prove now.
async fn take_over(
    federation: &Federation,
    write: &Write<'_>,
    directory: &mut Directory,
    hosts: BTreeSet<&String>,
) -> Result<(), ApiError> {
    let (catalog, namespace) = (&federation.catalog, write.namespace());
    let mut hosts = Vec::from_iter(hosts);
    hosts.retain(|host| {
        let is_held = directory.holder(host).is_some_and(|it| it != namespace);
        is_held && is_host(host) && directory.needs_proof(host)
    });
    hosts.truncate(LOOKUPS_MAX);
    if hosts.is_empty() {
        return Ok(());
    }
    let lookups = hosts
        .iter()
        .map(|host| federation.traffic.lookup.find(host));
    let answers = futures::future::join_all(Vec::from_iter(lookups)).await;
    let (mut provable, mut operations) = (directory.provable(), Vec::new());
    for (host, found) in hosts.into_iter().zip(answers) {
        let wanting = provable.entry(host.clone()).or_default();
        wanting.insert(namespace.to_owned());
        let proof = directory.proof_of(host, wanting, &found);
        if let Some(proof) = proof.filter(|proof| proof.namespace == namespace) {
            let key = records::proof_key(host);
            operations.push(key.put(&proof, as_read(catalog.entry(&key).as_ref())));
            (Arc::make_mut(&mut directory.tenants).proofs).insert(host.clone(), proof);
        }
    }
    if write.mode == Mode::Store && !operations.is_empty() {
        let written = catalog.propose(GroupId::META, operations).await;
        written.map_err(|error| write_error(&error))?;
    }
    Ok(())
}

/// Reserves the host names that an Application newly exposes for its namespace. A dry run
/// only checks that they are free. An ingress controller also follows objects that are not exposed,
/// so the hosts that these name must not belong to another namespace either.
pub(crate) async fn claim(
    federation: &Federation,
    write: &Write<'_>,
    old: &Value,
    new: &Value,
) -> Result<(), ApiError> {
    let namespace = write.namespace();
    let invalid = |cause| match write.class() {
        Class::Application => write.invalid(cause),
        _ => write.invalid(about_object(cause)),
    };
    let (mut wanted, named) = (&exposed(new) - &exposed(old), newly_named(old, new));
    let (catalog, mut tried) = (&federation.catalog, 0);
    while !(wanted.is_empty() && named.is_empty()) {
        // A plan needs no quorum.
        if write.mode != Mode::Plan {
            let caught_up = catalog.catch_up(&[GroupId::META]).await;
            caught_up.map_err(|error| read_error(&error))?;
        }
        let held = catalog.read_all(&records::claims());
        let held = (held.into_iter())
            .map(|(key, holder, _)| (key[records::CLAIMS.len()..].to_owned(), holder));
        let mut directory = federation.traffic.directory().unwrap_or_default();
        directory.claims = Arc::new(held.collect());
        directory.tenants = Arc::new(federation.tenants());
        let hosts = BTreeSet::from_iter(wanted.iter().chain(named.keys()));
        take_over(federation, write, &mut directory, hosts).await?;
        for (host, field) in &named {
            if let Some(why) = directory.naming_refusal(namespace, host) {
                return Err(invalid(Cause::new(field.clone(), why)));
            }
        }
        if let Some(why) = wanted
            .iter()
            .find_map(|host| directory.new_refusal(namespace, host))
        {
            return Err(invalid(Cause::new("spec.expose", why)));
        }
        wanted.retain(|host| directory.holder(host).is_none() && !directory.needs_proof(host));
        if wanted.is_empty() {
            break;
        }
        if let Some(why) = shares::refusal(catalog, GroupId::META, namespace) {
            return Err(ApiError::forbidden(why));
        }
        if write.mode != Mode::Store {
            break;
        }
        let claims = wanted.iter().take(CLAIMS_MAX).map(|host| {
            let key = format!("{}{}", records::CLAIMS, of_host(host));
            put(key, records::write(&namespace), Expect::Absent)
        });
        let command = claims.collect();
        match catalog.submit(GroupId::META, command).await {
            Ok(_) if wanted.len() <= CLAIMS_MAX => break,
            Ok(_) => {}
            Err(error) if tried + 1 == TRIES_MAX => return Err(write_error(&error)),
            Err(_) => tried += 1,
        }
    }
    Ok(())
}

/// Warnings about the calls of a plain object to other namespaces, and about the names of its pods.
pub(crate) fn of_object(federation: &Federation, object: &Value) -> Vec<Cause> {
    if !bundle::is_sent(object) {
        return Vec::new();
    }
    let namespace = object.view().namespace();
    let assigned = federation.catalog.assignments(&app_of(namespace));
    let copies = assigned
        .iter()
        .flatten()
        .flat_map(|(_, one, _)| &one.copies);
    let targets = Vec::from_iter(copies.map(|copy| copy.target.clone()));
    let manifests = std::slice::from_ref(object);
    let mut warnings = call_warnings(federation, namespace, manifests, &targets);
    if let Some(service) = object["spec"]["serviceName"].as_str() {
        let warning = PodNames::of(service, manifests).warning(service);
        warnings.extend(warning.filter(|_| !federation.gateways().is_empty()));
    }
    let about = |text: String| Cause::new("spec", format!("{}: {text}", title(object)));
    warnings.into_iter().map(about).collect()
}

/// Warnings about those of the published Services that will get no pods.
fn podless(spec: &ApplicationSpec, is_meant: impl Fn(&Entrance) -> bool) -> BTreeSet<String> {
    let all = entrances(spec).0.into_iter();
    let services = all.filter(|one| one.port.is_some() && is_meant(one));
    let warning = |one: Entrance| outage::warning(&spec.source.manifests, &one.name, one.port);
    services.filter_map(warning).collect()
}

/// The same for a change of a plain Service. A new one gets none, because Helm writes it before its
/// workload.
pub(crate) fn of_service(federation: &Federation, old: Option<&Value>, new: &Value) -> Vec<Cause> {
    if new["kind"] != "Service" || old.is_none_or(|old| old["spec"] == new["spec"]) {
        return Vec::new();
    }
    let (namespace, name) = super::plain::names(new);
    let Some(application) = stored::application(&federation.catalog, namespace) else {
        return Vec::new();
    };
    let mut spec = spec_of(&application).0;
    (spec.source.manifests).retain(|one| title(one) != title(new));
    spec.source.manifests.push(new.clone());
    let warnings = podless(&spec, |one| one.name == name).into_iter();
    warnings.map(|text| Cause::new("spec", text)).collect()
}

/// Warnings about entries of `spec.expose` that wait for a plain object.
pub(crate) fn awaited(application: &Value) -> Vec<String> {
    let errors = entrances(&spec_of(application).0).1.into_iter();
    errors
        .map(|error| format!("{} is not served yet: {}", error.path, error.message))
        .collect()
}

/// Warnings for the site where the application runs, or else for all that it may get.
pub fn warnings(federation: &Federation, app: &AppKey, object: &Value) -> Vec<String> {
    let spec = spec_of(object).0;
    let (Prospect::RunsAt(targets) | Prospect::MayRunAt(targets)) =
        prospect(federation, app, &spec);
    traffic_warnings(federation, app, &spec, &targets)
}

/// Where an application will run with a spec, as far as that is known when it is written.
pub(crate) enum Prospect {
    /// It has copies at these allowed sites.
    RunsAt(Vec<Target>),
    /// It has none, and these sites are allowed.
    MayRunAt(Vec<Target>),
}

pub(crate) fn prospect(federation: &Federation, app: &AppKey, spec: &ApplicationSpec) -> Prospect {
    let (moment, catalog) = (federation.moment(), &federation.catalog);
    let placement = spec.placement.clone().unwrap_or_default();
    let require = placement
        .require
        .iter()
        .filter_map(|text| constraint::parse(text, moment.definitions()).ok());
    let require: Vec<Constraint> = require
        .chain(federation.imposed(&app.namespace))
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
    let targets: Vec<Target> = moment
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
    match present.is_empty() {
        true => Prospect::MayRunAt(targets),
        false => Prospect::RunsAt(present),
    }
}

/// Warnings about the traffic of an application with this spec, if it ran at one of `targets`.
pub fn traffic_warnings(
    federation: &Federation,
    key: &AppKey,
    spec: &ApplicationSpec,
    targets: &[Target],
) -> Vec<String> {
    let names: Vec<String> = targets
        .iter()
        .map(|at| gateway_name(&at.site, &at.backend))
        .collect();
    let only = names.first().filter(|_| names.len() == 1);
    let copy = only.map(|name| Located {
        gateway: name.clone(),
        duty: Duty::Serves,
        state: CopyState::Pending,
        slot: 0,
        version: Version::default(),
    });
    let directory = federation.traffic.directory().unwrap_or_default();
    let app = App::new(
        (key, AppUid::new(uuid::Uuid::nil()), 0),
        Default::default(),
        spec,
        (&federation.definitions(), &directory.tenants),
    );
    let app = app.with_copies(copy.as_slice(), |_| None);
    let mut warnings = directory.warnings(key, app, &names);
    warnings.extend(podless(spec, |_| true));
    warnings.extend(call_warnings(
        federation,
        &key.namespace,
        &spec.source.manifests,
        targets,
    ));
    warnings
}

/// Warnings about the Services of other namespaces that manifests name, if they ran at one of
/// `targets`.
fn call_warnings(
    federation: &Federation,
    namespace: &str,
    manifests: &[Value],
    targets: &[Target],
) -> Vec<String> {
    let names = targets.iter().map(|at| gateway_name(&at.site, &at.backend));
    // The directory lags, and a client may write both sides with one command.
    let is_just_offered = |of: &str, name: &str| {
        let service = derived::stored_service(&federation.catalog, of, name);
        let callers = service.and_then(|service| offers::namespaces(&service).ok());
        callers.is_some_and(|callers| callers.contains(namespace))
    };
    let directory = federation.traffic.directory().unwrap_or_default();
    directory.call_warnings(
        namespace,
        manifests,
        &Vec::from_iter(names),
        is_just_offered,
    )
}
