//! Warns about full names of Services that will not resolve where their application runs.

use std::collections::BTreeSet;

use krake_model::decision::Target;
use krake_model::{AppKey, ApplicationSpec};
use krake_owner::world::World as _;
use krake_workload::full_names;
use serde_json::Value;

use super::traffic::{Prospect, prospect};
use crate::federation::Federation;
use crate::store::derived;

/// The most sites that a warning names.
const SITES_MAX: usize = 3;

/// Those of `targets` at which a namespace does not have its real name.
pub(crate) fn lacking(federation: &Federation, namespace: &str, targets: &[Target]) -> Vec<Target> {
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

/// Warnings about the full names in objects that run at the sites `lacking`.
pub(crate) fn warnings(
    federation: &Federation,
    namespace: &str,
    objects: &[Value],
    lacking: &[Target],
) -> Vec<String> {
    if lacking.is_empty() {
        return Vec::new();
    }
    let is_service = |of: &str, name: &str| {
        of == namespace && derived::stored_service(&federation.catalog, of, name).is_some()
    };
    let sites = BTreeSet::from_iter(lacking.iter().map(|target| &*target.site));
    let mut named = Vec::from_iter(sites.iter().copied().take(SITES_MAX)).join(", ");
    if sites.len() > SITES_MAX {
        named += &format!(" and {} more", sites.len() - SITES_MAX);
    }
    full_names::warnings(&full_names::find(objects, is_service), namespace, &named)
}
