//! LimitRanges: the defaults of containers, and the bounds of containers, pods and claims.

use krake_workload::jobs::has_end;
use krake_workload::pods::all_pods;
use krake_workload::requests::{Amounts, Requests, amounts};
use krake_workload::{list, title};
use serde_json::{Value, json};

use super::{STORAGE, amount, limits_of_pod, quantity};

const CONTAINER: &str = "Container";
const POD: &str = "Pod";
const CLAIM: &str = "PersistentVolumeClaim";
const CONTAINERS: [&str; 2] = ["initContainers", "containers"];
/// The fields of an entry, in the order in which their amounts must rise.
const RISING: [&str; 4] = ["min", "defaultRequest", "default", "max"];
const RATIO: &str = "maxLimitRequestRatio";

fn fields(map: &Value) -> impl Iterator<Item = (&String, &Value)> {
    map.as_object().into_iter().flatten()
}

/// Gives the map at `path` in `object` those entries of `more` that it lacks.
fn fill<'a>(
    object: &mut Value,
    path: &[&str],
    more: impl Iterator<Item = (&'a String, &'a Value)>,
) {
    for (name, value) in more {
        let found = path
            .iter()
            .chain([&&**name])
            .try_fold(&mut *object, |at, key| {
                (at.is_object() || at.is_null()).then(|| &mut at[*key])
            });
        if let Some(found) = found.filter(|found| found.is_null()) {
            *found = value.clone();
        }
    }
}

/// Adds the defaults that Kubernetes derives from the other fields of a LimitRange.
pub fn complete(range: &mut Value) {
    let entries = range
        .pointer_mut("/spec/limits")
        .and_then(Value::as_array_mut);
    for entry in entries
        .into_iter()
        .flatten()
        .filter(|it| it["type"] == CONTAINER)
    {
        for (to, from) in [
            ("default", "max"),
            ("defaultRequest", "default"),
            ("defaultRequest", "min"),
        ] {
            let more = entry[from].clone();
            fill(entry, &[to], fields(&more));
        }
    }
}

fn ratio(value: &Value) -> Option<u64> {
    amount(super::CPU, value)
}

/// The field of a LimitRange that is wrong, and why.
pub fn fault(range: &Value) -> Option<(String, String)> {
    let mut entries = list(&range["spec"], "limits").iter().enumerate();
    entries.find_map(|(index, entry)| {
        let at = |field: &str, why: String| Some((format!("spec.limits[{index}].{field}"), why));
        let kind = entry["type"].as_str().unwrap_or_default();
        if ![CONTAINER, POD, CLAIM].contains(&kind) {
            return at("type", format!("must be {CONTAINER}, {POD} or {CLAIM}"));
        }
        for (place, field) in RISING.into_iter().chain([RATIO]).enumerate() {
            for (name, value) in fields(&entry[field]) {
                let Some(own) = amount(name, value) else {
                    return at(
                        field,
                        format!("{value} is not a quantity, such as 8, 500m or 64Gi"),
                    );
                };
                let mut higher = RISING.iter().skip(place + 1);
                if field.starts_with("default") && kind != CONTAINER {
                    return at(field, format!("is only for the type {CONTAINER}"));
                } else if field == RATIO && ratio(value) < Some(1000) {
                    return at(field, "must be at least 1".to_owned());
                } else if let Some(other) =
                    higher.find(|it| amount(name, &entry[**it][name]).is_some_and(|it| it < own))
                {
                    return at(field, format!("{name} must not be above that of `{other}`"));
                }
            }
        }
        None
    })
}

/// The LimitRanges of a namespace.
#[derive(Debug, Clone, Copy)]
pub struct Ranges<'a>(pub &'a [Value]);

impl<'a> Ranges<'a> {
    /// The entries of a type, each with the name of its LimitRange.
    fn of(self, kind: &'static str) -> impl Iterator<Item = (&'a str, &'a Value)> {
        self.0.iter().flat_map(move |range| {
            let name = range["metadata"]["name"].as_str().unwrap_or_default();
            let entries = list(&range["spec"], "limits").iter();
            entries
                .filter(move |it| it["type"] == kind)
                .map(move |it| (name, it))
        })
    }

    /// Gives the containers of a manifest their default requests and limits. Pods that the `old`
    /// version has already stay as they are, because a change would restart them.
    pub fn add_defaults(self, old: Option<&Value>, manifest: &mut Value) {
        let templates = all_pods(manifest).unwrap_or_default().into_iter();
        let places = Vec::from_iter(templates.map(|pods| format!("{}/spec", pods.pointer)));
        let runs_once = has_end(manifest);
        for place in places {
            let before = old.and_then(|old| old.pointer(&place));
            let Some(spec) = manifest
                .pointer_mut(&place)
                .filter(|it| Some(&**it) != before)
            else {
                continue;
            };
            // A Job that is applied again must not differ by its defaults, or it would run again.
            if let Some(before) = before.filter(|before| runs_once && is_defaulted(spec, before)) {
                spec.clone_from(before);
                continue;
            }
            for container in containers(spec) {
                let own_limits = container["resources"]["limits"].clone();
                for (_, entry) in self.of(CONTAINER) {
                    // A container's own limit is also its request.
                    let requests = fields(&entry["defaultRequest"])
                        .filter(|(name, _)| own_limits[name].is_null());
                    fill(container, &["resources", "requests"], requests);
                    fill(
                        container,
                        &["resources", "limits"],
                        fields(&entry["default"]),
                    );
                }
            }
        }
    }

    /// Why the containers, pods and claims of a manifest are outside the bounds.
    pub fn violations(self, manifest: &Value) -> Vec<String> {
        let mut all = Vec::new();
        let mut check = |kind, what: String, requests: Amounts, limits: Amounts| {
            for (name, entry) in self.of(kind) {
                let why = outside(entry, &requests, &limits);
                all.extend(
                    why.map(|why| format!("LimitRange {name}: {what}{} {why}", title(manifest))),
                );
            }
        };
        for pods in all_pods(manifest).unwrap_or_default() {
            let spec = &pods.template["spec"];
            for container in CONTAINERS.iter().flat_map(|key| list(spec, key)) {
                let limits = amounts(container.pointer("/resources/limits"));
                let mut requests = limits.clone();
                requests.extend(amounts(container.pointer("/resources/requests")));
                check(
                    CONTAINER,
                    format!("container {} of ", container["name"]),
                    requests,
                    limits,
                );
            }
            let limits = limits_of_pod(spec).into_iter();
            let limits = limits.map(|(name, it)| (name.trim_start_matches("limits.").into(), it));
            let requests = Requests::of(spec, &Value::Null).amounts;
            check(POD, "a pod of ".to_owned(), requests, limits.collect());
        }
        let own = (manifest["kind"] == CLAIM).then_some(manifest);
        for claim in list(&manifest["spec"], "volumeClaimTemplates")
            .iter()
            .chain(own)
        {
            let mut size = amounts(claim.pointer("/spec/resources/requests"));
            size.retain(|name, _| &**name == STORAGE);
            let what = if own.is_some() { "" } else { "a claim of " };
            check(CLAIM, what.to_owned(), size.clone(), size);
        }
        all
    }
}

fn containers(spec: &mut Value) -> impl Iterator<Item = &mut Value> {
    let all = spec.as_object_mut().into_iter().flatten();
    let lists = all.filter(|(key, _)| CONTAINERS.contains(&key.as_str()));
    lists.filter_map(|(_, it)| it.as_array_mut()).flatten()
}

/// Whether `full` is a pod's `spec` with further requests and limits.
fn is_defaulted(spec: &Value, full: &Value) -> bool {
    let (mut spec, mut full) = (json!(spec), json!(full));
    for (own, other) in containers(&mut spec).zip(containers(&mut full)) {
        for part in ["requests", "limits"] {
            fill(own, &["resources", part], fields(&other["resources"][part]));
        }
    }
    spec == full
}

/// The first bound of an entry that these amounts break.
fn outside(entry: &Value, requests: &Amounts, limits: &Amounts) -> Option<String> {
    let has = |all: &Amounts, name: &str| {
        all.get(name)
            .map_or("none".to_owned(), |it| quantity(name, *it))
    };
    for (name, least) in amounts(entry.get("min")) {
        if requests.get(&name) < Some(&least) {
            return Some(format!(
                "must request at least {name}={}, and has {}",
                quantity(&name, least),
                has(requests, &name)
            ));
        }
    }
    for (name, most) in amounts(entry.get("max")) {
        let all = if requests.get(&name) > Some(&most) {
            requests
        } else {
            limits
        };
        if all.get(&name).is_none_or(|it| *it > most) {
            return Some(format!(
                "must be limited to at most {name}={}, and has {}",
                quantity(&name, most),
                has(all, &name)
            ));
        }
    }
    for name in fields(&entry["default"]).map(|(name, _)| name.as_str()) {
        if limits
            .get(name)
            .is_some_and(|limit| requests.get(name) > Some(limit))
        {
            return Some(format!(
                "requests {name}={}, which is above its limit of {}: set resources.limits.{name}",
                has(requests, name),
                has(limits, name)
            ));
        }
    }
    fields(&entry[RATIO]).find_map(|(name, most)| {
        let [request, limit] =
            [requests, limits].map(|all| all.get(&**name).map(|it| u128::from(*it)));
        let allowed = request.unwrap_or(0) * u128::from(ratio(most)?);
        (limit.is_none_or(|limit| limit * 1000 > allowed)).then(|| {
            format!("must have a limit of {name} that is at most {most} times its request")
        })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn range(entry: &Value) -> [Value; 1] {
        let mut range = json!({"metadata": {"name": "r"}, "spec": {"limits": [entry]}});
        complete(&mut range);
        [range]
    }

    fn job(resources: &Value) -> Value {
        let pod = json!({"containers": [{"name": "main", "resources": resources}]});
        json!({"apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": "a"}, "spec": {"template": {"spec": pod}}})
    }

    #[test]
    fn defaults_fill_only_what_a_container_lacks() {
        let ranges = range(
            &json!({"type": "Container", "max": {"memory": "1Gi"}, "defaultRequest": {"cpu": "100m"}}),
        );
        for (own, expected) in [
            (
                json!({}),
                json!({"requests": {"cpu": "100m", "memory": "1Gi"}, "limits": {"memory": "1Gi"}}),
            ),
            (
                json!({"limits": {"cpu": 2, "memory": "1Mi"}}),
                json!({"limits": {"cpu": 2, "memory": "1Mi"}}),
            ),
            (json!("wrong"), json!("wrong")),
        ] {
            let mut manifest = job(&own);
            Ranges(&ranges).add_defaults(None, &mut manifest);
            assert_eq!(manifest, job(&expected));
        }
    }

    #[test]
    fn a_new_range_changes_no_pod_that_exists() {
        let ranges = range(&json!({"type": "Container", "default": {"cpu": "2"}}));
        for old in [
            json!({}),
            json!({"requests": {"cpu": "1"}, "limits": {"cpu": "1"}}),
        ] {
            let mut again = job(&json!({}));
            Ranges(&ranges).add_defaults(Some(&job(&old)), &mut again);
            assert_eq!(again, job(&old));
        }
    }

    #[test]
    fn each_bound_is_named_with_its_numbers() {
        let own = json!({"requests": {"cpu": "1"}, "limits": {"cpu": "3"}});
        for (entry, expected) in [
            (
                json!({"type": "Container", "min": {"cpu": "2"}}),
                "at least cpu=2, and has 1",
            ),
            (
                json!({"type": "Container", "max": {"cpu": "2"}}),
                "at most cpu=2, and has 3",
            ),
            (
                json!({"type": "Pod", "max": {"memory": "1Gi"}}),
                "a pod of Job/a must be limited",
            ),
            (
                json!({"type": "Container", RATIO: {"cpu": 2}}),
                "at most 2 times",
            ),
            (
                json!({"type": "Container", RATIO: {"cpu": 3}, "max": {"cpu": 3}}),
                "",
            ),
        ] {
            let found = Ranges(&range(&entry)).violations(&job(&own)).concat();
            assert!(
                found.contains(expected) && found.is_empty() == expected.is_empty(),
                "{found}"
            );
        }
        let claim = json!({"kind": CLAIM, "metadata": {"name": "data"}, "spec": {"resources": {"requests": {"storage": "2Gi"}}}});
        let found =
            Ranges(&range(&json!({"type": CLAIM, "max": {"storage": "1Gi"}}))).violations(&claim);
        assert!(
            found[0].ends_with("at most storage=1Gi, and has 2Gi"),
            "{found:?}"
        );
    }

    #[test]
    fn a_range_that_contradicts_itself_is_refused() {
        for (entry, field) in [
            (json!({"type": "Node"}), "type"),
            (json!({"type": "Pod", "default": {"cpu": 1}}), "default"),
            (
                json!({"type": "Container", "min": {"cpu": 2}, "max": {"cpu": 1}}),
                "min",
            ),
            (json!({"type": "Pod", "max": {"cpu": "much"}}), "max"),
        ] {
            assert_eq!(
                fault(&range(&entry)[0]).unwrap().0,
                format!("spec.limits[0].{field}")
            );
        }
    }
}
