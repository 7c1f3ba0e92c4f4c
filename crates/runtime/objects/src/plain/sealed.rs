//! Reads the plain objects of a sealed namespace at a holder: all that its whole lists, or none.

use krake_model::plain::app_of;
use krake_node_catalog::catalog::Catalog;
use krake_node_catalog::kinds::access::{ROLE_BINDINGS, ROLES};
use krake_node_catalog::records;
use krake_node_catalog::sealed::{Found, Holding, Seals, View};
use krake_plain::compose::Contents;

use crate::stored;

/// The contents, unless an object is missing, and the keys under which the catalog differs.
fn read(catalog: &Catalog, view: &View<'_>) -> (Option<Contents>, Vec<String>) {
    let (app, listed) = (&view.whole.app, &view.whole.objects);
    let (mut contents, mut rights) = (Contents::default(), [Vec::new(), Vec::new()]);
    let stored = stored::written(catalog, &app.namespace).into_iter();
    let mut wrong = Vec::from_iter(
        stored
            .map(|(key, _)| key)
            .filter(|key| !listed.contains_key(key)),
    );
    let mut is_complete = view.whole.number > 0 || wrong.is_empty();
    for (key, one) in listed {
        match (view.find(key), key.split('/').next().unwrap_or_default()) {
            (Found::Signed(object), "applications") => contents.application = Some(object),
            (Found::Signed(object), ROLES) => rights[0].push(object),
            (Found::Signed(object), ROLE_BINDINGS) => rights[1].push(object),
            (Found::Signed(object), _) => contents.objects.push(object),
            (Found::Absent, _) => {}
            (Found::Unsigned(_), _) => {
                is_complete &= !one.is_needed;
                wrong.push(key.clone());
            }
        }
    }
    contents.rights = krake_plain::rights::manifests(&rights[0], &rights[1]);
    (is_complete.then_some(contents), wrong)
}

/// The signed contents of a namespace. `None` while the catalog lacks a part of them: the sites
/// keep what they have, and the holding names that part.
pub(super) async fn contents(
    seals: &Seals,
    catalog: &Catalog,
    holding: &Holding,
) -> anyhow::Result<Option<Contents>> {
    let app = app_of(&holding.namespace);
    let read = || {
        seals
            .read(catalog, &app, |one| Some(read(catalog, one.seal?)))
            .unwrap_or_default()
    };
    let (mut contents, mut wrong) = read();
    if !wrong.is_empty() {
        holding.catch_up(catalog, &app).await?;
        (contents, wrong) = read();
    }
    wrong.iter().for_each(|key| holding.report_object(key));
    wrong.retain(|_| contents.is_none());
    *holding.blocking.lock() = wrong;
    Ok(contents)
}

/// The roles and bindings of a sealed namespace, which are in the shard of its plain objects.
pub(super) fn rights(catalog: &Catalog, namespace: &str) -> Vec<(String, krake_consensus::Entry)> {
    let group = catalog.group_of(&app_of(namespace));
    let prefixes = [ROLES, ROLE_BINDINGS].map(|plural| records::object_key(plural, namespace, ""));
    (prefixes.iter())
        .flat_map(|prefix| catalog.list(group, prefix))
        .collect()
}
