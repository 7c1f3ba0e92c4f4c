//! Whether the rights in a workload are those of an application that has run.

use std::borrow::Cow;

use krake_driver::Workload;
use krake_model::Viewed as _;
use krake_model::application::{CopyRole, CopyStatus};
use krake_model::cause::WarningKind;
use krake_node_catalog::sealed::Verified;
use krake_node_federation::federation::Federation;
use krake_workload::history::digest_of;
use krake_workload::title;
use serde_json::Value;

/// What a manifest grants, if it is a role or a binding.
fn grant(manifest: &Value) -> Option<[&Value; 4]> {
    let (kind, name) = (&manifest["kind"], &manifest["metadata"]["name"]);
    let is_right = kind.as_str()?.contains("Role");
    is_right.then(|| [kind, name, &manifest["rules"], &manifest["roleRef"]])
}

/// The workload without the Roles and bindings that all its copies lack already. A move loses
/// nothing with these.
pub fn without_lacking<'a>(federation: &Federation, workload: &'a Workload) -> Cow<'a, Workload> {
    let mut rest = Cow::Borrowed(workload);
    if !workload.components.iter().any(|it| grant(it).is_some()) {
        return rest;
    }
    let status = |stored: &Verified<'_>| stored.outline()?.0.app_view().status().ok()?;
    let copies = federation
        .application(&workload.app, status)
        .map(|it| it.copies);
    let mut copies = copies.unwrap_or_default();
    copies.retain(|copy| copy.role == CopyRole::Active);
    let lacks = |copy: &CopyStatus, name: &String| {
        let mut warnings = copy.warnings.iter();
        warnings.any(|it| it.kind == WarningKind::RoleRefused && it.objects.contains(name))
    };
    if copies.iter().any(|copy| !copy.warnings.is_empty()) {
        let is_lacking = |it: &Value| copies.iter().all(|copy| lacks(copy, &title(it)));
        rest.to_mut().components.retain(|it| !is_lacking(it));
    }
    rest
}

/// Whether an application has been ready with the Roles and bindings of `workload`, which is of
/// this `generation`. A site that refuses them still takes it when it has to leave its own.
pub fn has_run_with_its_rights(
    federation: &Federation,
    workload: &Workload,
    generation: i64,
) -> bool {
    let (app, catalog) = (&workload.app, &federation.catalog);
    let grants: Vec<_> = workload.components.iter().filter_map(grant).collect();
    let has_run = |stored: &Verified<'_>| {
        // Each plain object stands alone, and shows its own refusal.
        if stored.outline()?.0.app_view().is_composed() {
            return Some(true);
        }
        let ready = &stored.outline()?.0.app_view().last_ready().ok()??.revision;
        let newest = stored.application().ok()??.manifests();
        let manifests = if digest_of(newest) == *ready {
            // The digest leaves out the overrides. Those of an assigned spec are not new.
            let mut assigned = catalog.assignments(app).ok()?.into_iter();
            if assigned.any(|(_, one, _)| one.generation == generation) {
                return Some(true);
            }
            newest.to_vec()
        } else {
            let history = stored.history().ok()??;
            history.manifests(history.find(ready)?, newest)?
        };
        let had: Vec<_> = manifests.iter().filter_map(grant).collect();
        Some(grants.iter().all(|grant| had.contains(grant)))
    };
    !grants.is_empty() && federation.application(app, has_run) == Some(true)
}
