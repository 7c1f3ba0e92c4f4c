//! Checks the fields that a write newly leaves to the clusters of the sites.

use std::collections::BTreeSet;

use krake_kube_api::Cause;
use krake_workload::ignored::{self, Field, IGNORE_FIELDS};
use krake_workload::possible::Content;
use krake_workload::title;
use serde_json::Value;

use crate::catalog::Catalog;
use crate::kinds::manifests_of;
use crate::level::Feature;

/// Visits each ignored field of an object, or of the objects of an Application. `visit` also gets
/// the place of the manifest, and the manifest.
fn each(object: &Value, mut visit: impl FnMut(&str, &Value, Field)) {
    let mut read = |place: &str, manifest: &Value| {
        for field in ignored::named(manifest) {
            visit(place, manifest, field);
        }
    };
    read("metadata.annotations", object);
    for one in Content::of(object).objects(|_| true) {
        read(&one.field, &one.object);
    }
}

/// Refuses lower requests in an ignored field. A site would count them, and its pods would keep the
/// higher ones.
fn check_requests(old: &Value, object: &Value) -> Result<(), Cause> {
    let before = Vec::from_iter(manifests_of(old).iter().chain([old]));
    let hides = |new: &&Value| {
        let mut before = before.iter().filter(|old| title(old) == title(new));
        !ignored::named(new).is_empty() && before.any(|old| ignored::hides_requests(old, new))
    };
    let found = manifests_of(object).iter().chain([object]).find(hides);
    found.map_or(Ok(()), |manifest| {
        let text = format!(
            "{} has lower requests than before, but its pods would keep theirs: remove that field from {IGNORE_FIELDS}",
            title(manifest)
        );
        Err(Cause::new("spec", text))
    })
}

/// Refuses a field that cannot be ignored, unless the stored object names it already.
pub(crate) fn check(
    catalog: &Catalog,
    has_quota: impl Fn() -> bool,
    old: Option<&Value>,
    object: &Value,
) -> Result<(), Cause> {
    let mut new = Vec::new();
    each(object, |place, manifest, field| {
        let obstacle = field.obstacle(manifest);
        new.push((title(manifest), field, place.to_owned(), obstacle));
    });
    let mut known = BTreeSet::new();
    if let Some(old) = old.filter(|_| !new.is_empty()) {
        check_requests(old, object)?;
        each(old, |_, manifest, field| {
            known.insert((title(manifest), field.0));
        });
    }
    new.retain(|(title, field, ..)| !known.contains(&(title.clone(), field.0.clone())));
    for (title, field, place, obstacle) in new {
        let why = match obstacle {
            _ if !Feature::IgnoredFields.is_allowed(catalog) => {
                format!("that {}", Feature::IgnoredFields.needs())
            }
            Some(why) => why.to_owned(),
            // A user could otherwise lower a number in the manifest while the site keeps it.
            None if field.0.starts_with(&["spec".to_owned()]) && has_quota() => {
                "the namespace has a quota, which counts the specs of the manifests".to_owned()
            }
            None => continue,
        };
        let field = field.to_string();
        let text = format!("{IGNORE_FIELDS} of {title} cannot have {field:.200}: {why}");
        return Err(Cause::new(place, text));
    }
    Ok(())
}
