//! Fields that a site sets when it creates an object, and then leaves to its cluster.

use std::collections::BTreeSet;
use std::fmt;

use krake_model::Viewed as _;
use krake_model::keys::IGNORE_FIELDS;
use serde_json::{Value, json};

use crate::jobs::{JobKind, JobView};
use crate::needs::needs_of;
use crate::{counterparts, hosts, machines};

/// The most steps of a path. No object has more levels, and each step is a recursive call.
pub const STEPS_MAX: usize = 100;
/// The most paths of one object. A site reads them whenever the object changes.
pub const PATHS_MAX: usize = 10_000;
/// The most bytes of the name of an API group, as in Kubernetes.
const GROUP_BYTES_MAX: usize = 253;

/// A field of an object: the keys and list positions that lead to it.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct Field(pub Vec<String>);

/// Writes a JSON pointer.
impl fmt::Display for Field {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut steps = self.0.iter();
        steps.try_for_each(|step| write!(f, "/{}", step.replace('~', "~0").replace('/', "~1")))
    }
}

impl Field {
    /// Reads a path such as `spec.ports[0].port`, or a JSON pointer.
    fn parse(text: &str) -> Self {
        let unescaped = |step: &str| step.replace("~1", "/").replace("~0", "~");
        if let Some(pointer) = text.strip_prefix('/') {
            return Self(pointer.split('/').map(unescaped).collect());
        }
        let dotted = text.replace('[', ".").replace(']', "");
        Self(dotted.split('.').map(str::to_owned).collect())
    }

    /// Why a site has to keep enforcing this field of a manifest.
    pub fn obstacle(&self, manifest: &Value) -> Option<&'static str> {
        let kind = manifest["kind"].as_str().unwrap_or_default();
        let version = manifest["apiVersion"].as_str().unwrap_or_default();
        let version = &version[..version.floor_char_boundary(GROUP_BYTES_MAX)];
        let is_of_rights =
            version.contains("authorization.") && self.0.first().is_none_or(|at| at != "metadata");
        let steps = Vec::from_iter(self.0.iter().map(String::as_str));
        Some(match steps[..] {
            _ if steps.iter().any(|step| ["", "*"].contains(step)) || self.has_space() => {
                "write a path such as spec.replicas, or a JSON pointer such as /data/app.conf"
            }
            _ if manifest["apiVersion"] == machines::API_VERSION => {
                "only fields of Kubernetes objects can be ignored"
            }
            _ if is_of_rights => "a site has to check all permissions that it grants",
            ["metadata", "labels" | "annotations", key]
                if !key.starts_with("krake.dev/") && key != hosts::ALIASES =>
            {
                return None;
            }
            ["metadata", ..] => {
                "name one label or annotation that Krake does not read, as in /metadata/labels/example.org~1tier"
            }
            ["apiVersion" | "kind" | "status", ..] => "a manifest does not set it",
            _ if hosts::is_routing(kind) => "the federation has to know the hosts of this object",
            ["spec"] | ["spec", "selector", ..] if kind == "Service" => {
                "a site changes the selector of a Service during a move"
            }
            _ => return None,
        })
    }

    fn has_space(&self) -> bool {
        self.0.iter().any(|step| step.contains(char::is_whitespace))
    }

    /// The field as the cluster stores it: a Secret has its `stringData` in `data`.
    fn stored(mut self) -> Self {
        if let Some(first) = self.0.first_mut().filter(|first| *first == "stringData") {
            "data".clone_into(first);
        }
        self
    }
}

/// The text of an object's annotation, which is empty if it has none.
pub fn annotation(object: &Value) -> &str {
    let text = object.view().annotation(IGNORE_FIELDS);
    text.unwrap_or_default()
}

fn paths(object: &Value) -> impl Iterator<Item = &str> {
    let entries = annotation(object).split([',', '\n']).map(str::trim);
    entries.filter(|entry| !entry.is_empty())
}

fn count_steps(path: &str) -> usize {
    match path.strip_prefix('/') {
        Some(pointer) => pointer.split('/').count(),
        None => path.split(['.', '[']).count(),
    }
}

/// Which limit the annotation of an object exceeds, and what to do.
pub fn excess(object: &Value) -> Option<String> {
    let count = paths(object).count();
    if count > PATHS_MAX {
        return Some(format!(
            "has {count} paths, the limit is {PATHS_MAX}: name the map or list that contains these fields"
        ));
    }
    let path = paths(object).find(|path| count_steps(path) > STEPS_MAX)?;
    Some(format!(
        "has a path of {} steps ({path:.40}…), the limit is {STEPS_MAX}: shorten it, and put commas between paths",
        count_steps(path)
    ))
}

/// The fields in the annotation of an object, also those that cannot be ignored. Paths beyond the
/// limits are left out, because an older node may have stored them. Without the annotation, it
/// is the field by which a queue suspends it.
pub fn named(object: &Value) -> Vec<Field> {
    if annotation(object).is_empty() {
        return of_queue(object).into_iter().take(1).collect();
    }
    let paths = paths(object).filter(|path| count_steps(path) <= STEPS_MAX);
    paths.take(PATHS_MAX).map(Field::parse).collect()
}

/// The fields by which the queue of a site starts and stops a Job, and those that it sets then.
fn of_queue(object: &Value) -> Vec<Field> {
    const AT_ADMISSION: [&str; 6] = [
        "spec.parallelism",
        "spec.template.metadata.annotations",
        "spec.template.metadata.labels",
        "spec.template.spec.nodeSelector",
        "spec.template.spec.schedulingGates",
        "spec.template.spec.tolerations",
    ];
    // The items of a cluster's list have no kind, but a Job there always has a `backoffLimit`.
    let is_item = object["kind"].is_null() && !object["spec"]["backoffLimit"].is_null();
    let item = is_item.then(|| JobView::live(JobKind::Job, object));
    let Some(job) = item
        .or_else(|| JobView::job(object))
        .filter(|job| job.is_queued())
    else {
        return Vec::new();
    };
    let suspend = job
        .suspend_field()
        .map(|at| Field::parse(&at[1..].replace('/', ".")));
    let others = AT_ADMISSION
        .into_iter()
        .filter(|_| job.kind == JobKind::Job);
    suspend
        .into_iter()
        .chain(others.map(Field::parse))
        .collect()
}

/// The fields of an object that are left to its cluster.
fn fields(object: &Value) -> BTreeSet<Field> {
    let valid = named(object).into_iter();
    let valid = valid.filter(|field| field.obstacle(object).is_none());
    valid.map(Field::stored).chain(of_queue(object)).collect()
}

/// Whether the cluster decides the number of an object's replicas.
pub fn leaves_replicas(object: &Value) -> bool {
    let mut all = fields(object).into_iter();
    all.any(|Field(steps)| steps == ["spec"] || steps == ["spec", "replicas"])
}

/// Gives the ignored fields of a manifest the values that the object has in its cluster. An apply
/// without these fields would remove them.
pub fn keep_live(manifest: &mut Value, live: &Value) {
    let (ignored, ignored_before) = (fields(manifest), fields(live));
    let paths = ignored.iter().map(|field| Path {
        steps: &field.0,
        is_set: ignored_before.contains(field),
    });
    copy(manifest, live, &Vec::from_iter(paths));
}

/// Whether the pods of an `old` manifest would keep larger requests than the `new` one shows.
pub fn hides_requests(old: &Value, new: &Value) -> bool {
    let mut kept = new.clone();
    keep_live(&mut kept, old);
    // Sites count the number of pods by themselves.
    if let Some(replicas) = kept.pointer_mut("/spec/replicas") {
        *replicas = new["spec"]["replicas"].clone();
    }
    let needs = |one: &Value| needs_of(std::slice::from_ref(one)).map(|all| all.resources);
    matches!((needs(&kept), needs(new)), (Ok(kept), Ok(shown)) if !kept.fits(&shown))
}

/// The remaining steps to an ignored field.
struct Path<'a> {
    steps: &'a [String],
    /// Whether the site has set the field already. If it is missing then, the cluster removed it.
    is_set: bool,
}

/// Groups sorted paths by their first step, and removes that step.
fn branches<'a>(paths: &[Path<'a>]) -> impl Iterator<Item = (&'a String, Vec<Path<'a>>)> {
    let groups = paths.chunk_by(|one, next| one.steps.first() == next.steps.first());
    groups.filter_map(|group| {
        let step = group[0].steps.first()?;
        let below = group.iter().map(|path| Path {
            steps: &path.steps[1..],
            is_set: path.is_set,
        });
        Some((step, below.collect()))
    })
}

/// Copies the fields at sorted paths. It visits each map and list once, so that the time is linear.
fn copy(own: &mut Value, live: &Value, paths: &[Path<'_>]) {
    match own {
        Value::Array(items) => {
            let theirs = counterparts(items, live);
            let mut kept = vec![true; items.len()];
            for (step, below) in branches(paths) {
                // As in a JSON pointer, a position has only one spelling.
                let is_item = |at: &usize| *at < items.len() && at.to_string() == *step;
                let Some(at) = step.parse().ok().filter(is_item) else {
                    continue;
                };
                match (theirs[at], below[0].steps) {
                    (Some(item), []) => items[at] = item.clone(),
                    (Some(item), _) => copy(&mut items[at], item, &below),
                    (None, []) if below[0].is_set => kept[at] = false,
                    (None, _) => {}
                }
            }
            let mut kept = kept.into_iter();
            items.retain(|_| kept.next() == Some(true));
        }
        Value::Object(fields) => {
            for (step, below) in branches(paths) {
                match (&live[step], below[0].steps) {
                    (Value::Null, []) if below[0].is_set => drop(fields.remove(step)),
                    (value, []) if !value.is_null() => {
                        drop(fields.insert(step.clone(), value.clone()))
                    }
                    (value, _) => {
                        let is_new = !fields.contains_key(step);
                        let inner = fields.entry(step).or_insert_with(|| json!({}));
                        copy(inner, value, &below);
                        if is_new && *inner == json!({}) {
                            fields.remove(step);
                        }
                    }
                }
            }
        }
        _ => {}
    }
}

/// An object of a cluster without its ignored fields, if it has any.
pub fn without(object: &Value) -> Option<Value> {
    let fields = Some(fields(object)).filter(|fields| !fields.is_empty())?;
    let mut rest = object.clone();
    for Field(mut steps) in fields {
        let last = steps.pop().unwrap_or_default();
        match rest.pointer_mut(&Field(steps).to_string()) {
            Some(Value::Object(all)) => drop(all.remove(&last)),
            Some(list) => {
                let item = last.parse().ok().and_then(|at: usize| list.get_mut(at));
                drop(item.map(Value::take));
            }
            None => {}
        }
    }
    Some(rest)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn object(kind: &str, ignored: &str, spec: Value) -> Value {
        json!({"kind": kind, "metadata": {"annotations": {IGNORE_FIELDS: ignored}}, "spec": spec})
    }

    fn applied(ignored: [&str; 2], own: Value, live: Value) -> Value {
        let mut manifest = object("Deployment", ignored[0], own);
        keep_live(&mut manifest, &object("Deployment", ignored[1], live));
        manifest["spec"].take()
    }

    #[test]
    fn only_the_named_fields_keep_the_values_of_the_cluster() {
        let ignored = ["spec.replicas,\n spec.containers[0].image, /spec/a~1b/c"; 2];
        let web = |image: &str, port: u8| json!({"name": "web", "image": image, "port": port});
        let own = json!({"replicas": 1, "paused": false, "containers": [web("web:1", 1)]});
        let live = json!({"replicas": 5, "paused": true, "a/b": {"c": 1, "d": 2},
            "containers": [{"name": "proxy", "image": "proxy:1"}, web("web:2", 2)]});
        let expected = json!({"replicas": 5, "paused": false, "a/b": {"c": 1},
            "containers": [web("web:2", 1)]});
        assert_eq!(applied(ignored, own, live), expected);
    }

    #[test]
    fn the_queue_of_a_site_keeps_control_of_suspend() {
        for ignored in ["", "spec.parallelism"] {
            let job = |suspend: bool| {
                let mut job = object("Job", ignored, json!({"suspend": suspend}));
                job["apiVersion"] = "batch/v1".into();
                job["metadata"]["labels"][crate::jobs::QUEUE_NAME] = "lab".into();
                job
            };
            for written in [true, false] {
                let (mut manifest, live) = (job(written), job(!written));
                assert_eq!(without(&manifest), without(&live));
                assert!(!named(&manifest).is_empty());
                keep_live(&mut manifest, &live);
                assert_eq!(manifest, live);
            }
            let mut released = object("Job", ignored, json!({"suspend": false}));
            keep_live(&mut released, &job(true));
            assert_eq!(released["spec"]["suspend"], false);
        }
    }

    #[test]
    fn a_field_is_set_once_and_stays_removed() {
        let (ignored, own) = (
            "spec.a.b, spec.list[1], spec.list[2], spec.c.d",
            json!({"a": {"b": 1}, "list": [1, 2, 3]}),
        );
        let live = json!({"list": [1]});
        assert_eq!(applied([ignored, ""], own.clone(), live.clone()), own);
        let expected = json!({"a": {}, "list": [1]});
        assert_eq!(applied([ignored; 2], own, live), expected);
    }

    #[test]
    fn ignored_requests_cannot_be_lowered() {
        let web = |ignored: &str, replicas: u8, cpu: u8| {
            let pod =
                json!({"containers": [{"name": "a", "resources": {"requests": {"cpu": cpu}}}]});
            let spec = json!({"replicas": replicas, "template": {"spec": pod}});
            let mut web = object("Deployment", ignored, spec);
            web["apiVersion"] = "apps/v1".into();
            web
        };
        let old = web("", 3, 2);
        assert!(hides_requests(&old, &web("spec", 3, 1)));
        for new in [
            web("spec", 1, 2),
            web("spec", 3, 4),
            web("spec.replicas", 1, 1),
        ] {
            assert!(!hides_requests(&old, &new), "{new}");
        }
    }

    #[test]
    fn rights_cannot_be_ignored() {
        for text in ["rules[0].verbs", "subjects"] {
            let mut role = object("Role", text, json!({}));
            role["apiVersion"] = "rbac.authorization.k8s.io/v1".into();
            assert_eq!(without(&role), None, "{text}");
        }
    }

    #[test]
    fn fields_that_the_federation_relies_on_cannot_be_ignored() {
        for (kind, text, can) in [
            ("Deployment", "spec", true),
            ("Deployment", "/metadata/labels/example.org~1tier", true),
            ("Deployment", "/metadata/labels/krake.dev~1app-uid", false),
            ("Deployment", "metadata.annotations", false),
            ("Deployment", "spec.containers[*].image", false),
            ("Deployment", "spec.a spec.b", false),
            ("Deployment", "kind", false),
            ("Service", "spec.type", true),
            ("Service", "spec", false),
            ("Ingress", "spec.rules", false),
        ] {
            let found = without(&object(kind, text, json!({})));
            assert_eq!(found.is_some(), can, "{text} of {kind}");
        }
    }

    #[test]
    fn items_with_the_same_name_keep_their_own_values() {
        let mounts =
            |paths: [&str; 2]| json!(paths.map(|path| json!({"name": "data", "mountPath": path})));
        let kept = applied(
            ["spec[0], spec[1]"; 2],
            mounts(["/a", "/b"]),
            mounts(["/c", "/d"]),
        );
        assert_eq!(kept, mounts(["/c", "/d"]));
    }
}
