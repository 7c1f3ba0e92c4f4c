//! Warns about full names of Services that will not resolve where their application runs.

use std::cell::Cell;
use std::collections::BTreeSet;

use krake_model::decision::Target;
use krake_model::{AppKey, ApplicationSpec};
use krake_node_federation::federation::Federation;
use krake_owner::world::World as _;
use krake_workload::full_names;
use serde_json::Value;

use super::traffic::{Prospect, prospect};
use crate::store::derived;

/// The most sites that a warning names.
const SITES_MAX: usize = 3;
/// The most Services that one write makes the node look for.
const LOOKUPS_MAX: usize = 16;

/// Those of `targets` at which a namespace does not have its real name.
pub fn lacking(federation: &Federation, namespace: &str, targets: &[Target]) -> Vec<Target> {
    let moment = federation.moment();
    let sites = moment.sites().iter();
    let lacking =
        sites.filter(|site| targets.contains(&site.target) && !site.real_names.has(namespace));
    lacking.map(|site| site.target.clone()).collect()
}

/// The same among the sites where an application runs, or else will run.
pub(crate) fn expected(
    federation: &Federation,
    app: &AppKey,
    spec: &ApplicationSpec,
) -> Vec<Target> {
    match prospect(federation, app, spec) {
        Prospect::RunsAt(targets) => lacking(federation, &app.namespace, &targets),
        Prospect::MayRunAt(targets) => {
            let lacking = lacking(federation, &app.namespace, &targets);
            // The placement prefers the others.
            match lacking.len() < targets.len() {
                true => Vec::new(),
                false => lacking,
            }
        }
    }
}

/// Warnings about the full names in objects. `lacking` finds the sites at which they would run
/// without the real name.
pub fn warnings(
    federation: &Federation,
    namespace: &str,
    objects: &[Value],
    lacking: impl FnOnce() -> Vec<Target>,
) -> Vec<String> {
    let lookups = Cell::new(0);
    let is_service = |of: &str, name: &str| {
        of == namespace
            && lookups.replace(lookups.get() + 1) < LOOKUPS_MAX
            && derived::stored_service(&federation.catalog, of, name).is_some()
    };
    let names = full_names::find(objects, is_service);
    if names.iter().all(|name| name.namespace != namespace) {
        return Vec::new();
    }
    let lacking = lacking();
    if lacking.is_empty() {
        return Vec::new();
    }
    let sites = BTreeSet::from_iter(lacking.iter().map(|target| &*target.site));
    let mut named = Vec::from_iter(sites.iter().copied().take(SITES_MAX)).join(", ");
    if sites.len() > SITES_MAX {
        named += &format!(" and {} more", sites.len() - SITES_MAX);
    }
    full_names::warnings(&names, namespace, &named)
}
