//! Warns about a policy that the application will not meet.

use std::collections::BTreeSet;

use krake_kube_api::Cause;
use krake_model::keys::REQUIRE;
use krake_model::{AppKey, AppView, GroupId};
use krake_node_catalog::tenants;
use krake_node_federation::federation::Federation;
use krake_owner::world::World as _;
use krake_spec::constraint::{self, Constraint};
use krake_workload::data::follows;
use krake_workload::jobs::JobSettings;
use krake_workload::list;
use krake_workload::needs::has_data;
use serde_json::Value;

/// The warnings about too few sites, and about constraints that its present sites violate.
pub(super) fn unmet(
    federation: &Federation,
    app: &AppKey,
    old: Option<&Value>,
    object: &Value,
) -> Vec<String> {
    let (moment, catalog, spec) = (federation.moment(), &federation.catalog, &object["spec"]);
    let texts = list(&spec["placement"], "require")
        .iter()
        .filter_map(Value::as_str);
    let mut require =
        Vec::from_iter(texts.filter_map(|text| constraint::parse(text, moment.definitions()).ok()));
    federation.confine(&app.namespace, &mut require);
    let old = old.unwrap_or(&Value::Null);
    let (mut allowed, mut violated, mut sends) = (BTreeSet::new(), None, true);
    for site in moment.sites() {
        let is_known = |one: &&Constraint| !matches!(one, Constraint::Metric { name, .. } if !site.metrics.contains_key(name));
        let broken = require
            .iter()
            .filter(is_known)
            .find(|one| one.check(&site.labels, &site.metrics).is_err());
        let at = &site.target;
        let is_here = |copy: &Value| {
            copy["role"] == "active" && copy["site"] == at.site && copy["backend"] == at.backend
        };
        match broken {
            Some(rule) if list(&old["status"], "copies").iter().any(is_here) => {
                (violated, sends) = (Some((rule, at)), site.no_transfers.is_none());
            }
            None if !site.runs_nothing => allowed.extend([&at.site]),
            _ => {}
        }
    }
    let mut warnings = Vec::new();
    let of_namespace = tenants::constraints_of(catalog, &app.namespace).join(", ");
    if allowed.is_empty() && !of_namespace.is_empty() {
        warnings.push(format!(
            "no site meets its constraints together with `{of_namespace}`, which an administrator has set for the namespace {}",
            app.namespace
        ));
    }
    if let Some(wanted) = spec["placement"]["sites"]
        .as_u64()
        .filter(|wanted| *wanted > allowed.len().max(1) as u64)
    {
        let few = match catalog.list(GroupId::META, "sites/").len() {
            count if wanted > count as u64 => format!("the federation has {count}"),
            _ => format!("only {} may run it", allowed.len()),
        };
        warnings.push(format!("`sites` is {wanted}, but {few}: lower it, or add sites. The condition WishesMet says where it runs meanwhile"));
    }
    if let Some((rule, at)) = violated {
        let pin = spec["placement"]["pin"]["site"].as_str();
        let copy = format!(
            "it has volumes. With {} (spec.migration.data: copy) it would move with them",
            app.command(krake_model::command::Action::Set("--copy-data"))
        );
        let why = match (pin, AppView::of_spec(spec).migrates().unwrap_or_default()) {
            _ if allowed.is_empty() => "no site meets its constraints",
            (Some(pin), _) if allowed.iter().all(|site| *site != pin) => "it is pinned",
            (None, Some(false)) => "`spec.migration.enabled` is false",
            (None, None) if has_data(old) && !follows(object) => &copy,
            (None, None) if has_data(old) && !sends => "that site cannot send its volumes",
            _ => return warnings,
        };
        warnings.push(format!(
            "the application stays at {at}, which violates the constraint `{rule}`: {why}"
        ));
    }
    warnings
}

/// Why the constraints of a namespace exclude all backends of a site.
pub(super) fn exclusion(federation: &Federation, namespace: &str, site: &str) -> Option<String> {
    let texts = tenants::constraints_of(&federation.catalog, namespace);
    let require = Vec::from_iter(texts.iter().map(|text| constraint::of_namespace(text)));
    let moment = federation.moment();
    let backends = moment.sites().iter().filter(|it| it.target.site == site);
    let reasons = backends.map(|backend| {
        let mut rules = require.iter();
        rules.find_map(|rule| rule.check(&backend.labels, &backend.metrics).err())
    });
    reasons.min()?
}

/// The warning for a Namespace whose new constraints exclude all sites.
pub(super) fn of_namespace(
    federation: &Federation,
    old: Option<&Value>,
    namespace: &Value,
) -> Option<Cause> {
    let texts = JobSettings::of(namespace).require();
    let require = Vec::from_iter(texts.iter().map(|text| constraint::of_namespace(text)));
    let is_new = texts != old.map_or_else(Vec::new, |old| JobSettings::of(old).require());
    let is_met = federation.moment().sites().iter().any(|site| {
        let mut rules = require.iter();
        rules.all(|rule| rule.check(&site.labels, &site.metrics).is_ok())
    });
    (is_new && !is_met && !texts.is_empty()).then(|| {
        let text = "no site meets these constraints, so nothing new starts in the namespace";
        Cause::new(format!("metadata.annotations[{REQUIRE}]"), text)
    })
}
