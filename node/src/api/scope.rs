//! Which applications the caller may list, for the answers that cover many of them.

use std::collections::{BTreeMap, BTreeSet};

use axum::response::{IntoResponse, Response};
use http::{HeaderValue, header};
use krake_access::rbac::Wanted;
use krake_answers::dashboard::Scope;
use krake_kube_api::ApiError;
use krake_model::{AppKey, GroupId};
use krake_node_catalog::catalog::Catalog;
use krake_node_catalog::kinds::GROUP;
use krake_node_catalog::records;
use krake_node_objects::access::{Caller, forbidden};

pub(super) fn of(catalog: &Catalog, caller: &Caller) -> Scope {
    let grants = caller.grants();
    let namespaces = Vec::from_iter(grants.iter().map(|grant| grant.namespace.as_str()));
    let sites = catalog.list(GroupId::META, &records::object_key("sites", "", ""));
    let sites = Vec::from_iter(sites.iter().map(|(key, _)| records::object_names(key).1));
    let sites = Vec::from_iter(sites.iter().map(String::as_str));
    Scope::of(&caller.principal.name, &namespaces, &sites, |wanted| {
        caller.may(wanted)
    })
}

/// Refuses a caller whose answer would be empty whatever runs.
pub(super) fn require_any(scope: &Scope, caller: &Caller) -> Result<(), ApiError> {
    let listing = Wanted::new("list", GROUP, "applications");
    match scope.is_empty() {
        true => Err(forbidden(&caller.principal, &listing)),
        false => Ok(()),
    }
}

/// Adds a warning to an answer that leaves out what its caller may not list.
pub(super) fn with_limits(answer: impl IntoResponse, limits: Option<&str>) -> Response {
    let mut response = answer.into_response();
    let warning = limits.and_then(|text| HeaderValue::try_from(format!("299 - {text:?}")).ok());
    (response.headers_mut()).extend(warning.map(|warning| (header::WARNING, warning)));
    response
}

/// The sites at which each application has a copy.
pub(super) fn sites_of_apps(catalog: &Catalog) -> BTreeMap<AppKey, BTreeSet<String>> {
    let mut sites = BTreeMap::<_, BTreeSet<_>>::new();
    for (_, assign, _) in catalog.read_all(&records::assignments()) {
        let names = assign.copies.into_iter().map(|copy| copy.target.site);
        sites.entry(assign.app).or_default().extend(names);
    }
    sites
}
