//! Checks the fields that a write newly leaves to the clusters of the sites.

use std::borrow::Cow;
use std::cell::LazyCell;
use std::collections::{BTreeMap, BTreeSet};

use krake_kube_api::Cause;
use krake_model::Viewed as _;
use krake_model::keys::IGNORE_FIELDS;
use krake_workload::ignored::{self, Field};
use krake_workload::possible::{Content, Possible};
use krake_workload::title;
use serde_json::Value;

/// The place of an object's own annotation.
const OWN: &str = "metadata.annotations";

/// The object, unless it is a custom one. The spec of that only looks like an Application's.
fn as_application(object: &Value) -> &Value {
    match krake_workload::custom::group_of(object) {
        Some(_) => &Value::Null,
        None => object,
    }
}

/// An object and the objects of its `content`, if they ignore fields.
fn annotated<'a>(object: &'a Value, content: &Content<'a>) -> impl Iterator<Item = Possible<'a>> {
    let own = Possible {
        field: OWN.to_owned(),
        original: None,
        object: Cow::Borrowed(object),
    };
    let all = std::iter::once(own).chain(content.objects(|_| true));
    all.filter(|one| !ignored::annotation(&one.object).is_empty())
}

fn excess(place: &str, manifest: &Value) -> Option<Cause> {
    let why = ignored::excess(manifest)?;
    Some(Cause::new(
        place,
        format!("{IGNORE_FIELDS} of {} {why}", title(manifest)),
    ))
}

/// Refuses too many or too long paths in an object, or in the objects of an Application. An
/// annotation that is stored already passes, so that its application stays changeable.
fn check_limits(old: Option<&Value>, object: &Value) -> Result<(), Cause> {
    let old = old.unwrap_or(&Value::Null);
    let (before, after) = (
        Content::of(as_application(old)),
        Content::of(as_application(object)),
    );
    let text = |one: Possible<'_>| ignored::annotation(&one.object).to_owned();
    let known = LazyCell::new(|| annotated(old, &before).map(text).collect::<BTreeSet<_>>());
    let found = annotated(object, &after).find_map(|one| {
        excess(&one.field, &one.object)
            .filter(|_| !known.contains(ignored::annotation(&one.object)))
    });
    found.map_or(Ok(()), Err)
}

/// Refuses lower requests in an ignored field. A site would count them, and its pods would keep the
/// higher ones.
fn check_requests(old: &Value, object: &Value) -> Result<(), Cause> {
    let before = Vec::from_iter(as_application(old).manifests().iter().chain([old]));
    let hides = |new: &&Value| {
        let mut before = before.iter().filter(|old| title(old) == title(new));
        !ignored::named(new).is_empty() && before.any(|old| ignored::hides_requests(old, new))
    };
    let found = as_application(object)
        .manifests()
        .iter()
        .chain([object])
        .find(hides);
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
    has_quota: impl Fn() -> bool,
    old: Option<&Value>,
    object: &Value,
) -> Result<(), Cause> {
    let content = Content::of(as_application(object));
    if annotated(object, &content).next().is_none() {
        return Ok(());
    }
    check_limits(old, object)?;
    let mut known = BTreeMap::<String, BTreeSet<Field>>::new();
    if let Some(old) = old {
        check_requests(old, object)?;
        for one in annotated(old, &Content::of(as_application(old))) {
            let fields = known.entry(title(&one.object)).or_default();
            fields.extend(ignored::named(&one.object));
        }
    }
    let has_quota = LazyCell::new(has_quota);
    for one in annotated(object, &content) {
        let title = title(&one.object);
        let known = known.get(&title);
        for field in ignored::named(&one.object) {
            let why = match field.obstacle(&one.object) {
                _ if known.is_some_and(|known| known.contains(&field)) => continue,
                Some(why) => why.to_owned(),
                // A user could otherwise lower a number in the manifest while the site keeps it.
                None if field.0.starts_with(&["spec".to_owned()]) && *has_quota => {
                    "the namespace has a quota, which counts the specs of the manifests".to_owned()
                }
                None => continue,
            };
            let field = field.to_string();
            let text = format!("{IGNORE_FIELDS} of {title} cannot have {field:.200}: {why}");
            return Err(Cause::new(one.field, text));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn map(steps: usize) -> Value {
        let annotations = json!({IGNORE_FIELDS: "/a".repeat(steps)});
        json!({"kind": "ConfigMap", "metadata": {"name": "a", "annotations": annotations}})
    }

    #[test]
    fn a_long_path_is_refused_at_its_place_unless_it_is_stored() {
        let written = |steps: usize| {
            let overrides = json!([{"patch": map(steps)}]);
            [
                (OWN, map(steps)),
                (
                    "spec.source.manifests[0]",
                    json!({"spec": {"source": {"manifests": [map(steps)]}}}),
                ),
                (
                    "spec.overrides[0].patch",
                    json!({"spec": {"source": {"manifests": [map(1)]}, "overrides": overrides}}),
                ),
            ]
        };
        for ((place, long), (_, short)) in written(20_000).into_iter().zip(written(100)) {
            for old in [None, Some(&short)] {
                assert_eq!(check_limits(old, &long).unwrap_err().field, place);
            }
            for new in [&long, &short] {
                assert_eq!(check_limits(Some(&long), new), Ok(()));
                assert_eq!(check_requests(&long, new), Ok(()));
            }
        }
        assert!(check_limits(None, &map(101)).is_err());
        assert_eq!(check_limits(Some(&map(101)), &map(101)), Ok(()));
    }
}
