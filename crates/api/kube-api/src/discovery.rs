//! Discovery: which groups and kinds exist, and their schemas. Clients ask for this first.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::LazyLock;

use serde_json::{Map, Value, json};

use crate::kinds::{Kind, Registry};
use crate::review::Review;
use crate::types::{self, schemas::Style};

/// Answers `GET /api`: the versions of the core group.
pub fn core_versions(registry: &Registry) -> Value {
    let versions: BTreeSet<String> = registry
        .all()
        .iter()
        .filter(|kind| kind.group.is_empty())
        .map(|kind| kind.version.clone())
        .collect();
    json!({"kind": "APIVersions", "versions": versions, "serverAddressByClientCIDRs": []})
}

/// Answers `GET /apis`: all other groups.
pub fn groups(registry: &Registry) -> Value {
    let (all, mut seen) = (registry.all(), BTreeSet::new());
    let groups: Vec<Value> = all
        .iter()
        .filter(|kind| seen.insert(&kind.group))
        .filter_map(|kind| group(registry, &kind.group))
        .collect();
    json!({"kind": "APIGroupList", "apiVersion": "v1", "groups": groups})
}

/// Answers `GET /apis/{group}`. `None` if there is no such group.
pub fn group(registry: &Registry, name: &str) -> Option<Value> {
    let versions: BTreeSet<String> = registry
        .all()
        .iter()
        .filter(|kind| kind.group == name && !name.is_empty())
        .map(|kind| kind.version.clone())
        .collect();
    // Stable versions come before beta and alpha ones, and newer versions before older ones.
    let mut ordered: Vec<String> = versions.into_iter().collect();
    ordered.sort_by_key(|version| {
        (
            version.contains("alpha"),
            version.contains("beta"),
            std::cmp::Reverse(version.clone()),
        )
    });
    let list: Vec<Value> = ordered
        .iter()
        .map(|version| json!({"groupVersion": format!("{name}/{version}"), "version": version}))
        .collect();
    let preferred = list.first()?.clone();
    Some(json!({
        "kind": "APIGroup",
        "apiVersion": "v1",
        "name": name,
        "versions": list,
        "preferredVersion": preferred,
    }))
}

/// The media type of [`aggregated`].
pub const AGGREGATED: &str = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList";

/// Answers `GET /api` or `GET /apis` with all kinds of the groups. That saves a client one request
/// for each version of a group.
pub fn aggregated(registry: &Registry, is_core: bool) -> Value {
    let group = |name: &str, versions: Vec<&str>| {
        let versions = versions.into_iter().filter_map(|version| {
            let listed = resources(registry, name, version)?;
            let nested = nested(name, version, items(&listed["resources"]));
            Some(json!({"version": version, "freshness": "Current", "resources": nested}))
        });
        json!({"metadata": {"name": name}, "versions": Vec::from_iter(versions)})
    };
    let all = if is_core {
        let core = core_versions(registry);
        vec![group(
            "",
            items(&core["versions"]).iter().map(text).collect(),
        )]
    } else {
        let one = |one: &Value| {
            let versions = items(&one["versions"]).iter();
            group(
                text(&one["name"]),
                versions.map(|v| text(&v["version"])).collect(),
            )
        };
        items(&groups(registry)["groups"]).iter().map(one).collect()
    };
    json!({"kind": "APIGroupDiscoveryList", "apiVersion": "apidiscovery.k8s.io/v2", "metadata": {},
        "items": all})
}

fn items(list: &Value) -> &[Value] {
    list.as_array().map_or(&[], Vec::as_slice)
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

/// The entries of [`resources`], with each subresource inside the resource that it follows.
fn nested(group: &str, version: &str, listed: &[Value]) -> Vec<Value> {
    let kind_of = |one: &Value| {
        json!({"group": one["group"].as_str().unwrap_or(group), "kind": one["kind"],
            "version": one["version"].as_str().unwrap_or(version)})
    };
    let part = |one: &Value| {
        let name = text(&one["name"]).rsplit('/').next();
        json!({"subresource": name, "responseKind": kind_of(one), "verbs": one["verbs"]})
    };
    let families = listed.chunk_by(|_, next| text(&next["name"]).contains('/'));
    let resource = |(one, parts): (&Value, &[Value])| {
        let scope = if one["namespaced"] == true {
            "Namespaced"
        } else {
            "Cluster"
        };
        json!({"resource": one["name"], "singularResource": one["singularName"], "scope": scope,
            "responseKind": kind_of(one), "verbs": one["verbs"], "shortNames": one["shortNames"],
            "categories": one["categories"], "subresources": Vec::from_iter(parts.iter().map(part))})
    };
    families
        .filter_map(<[Value]>::split_first)
        .map(resource)
        .collect()
}

/// The subresources of pods, each with its kind. Dynamic clients use only those that are listed.
const OF_PODS: [(&str, &str); 4] = [
    ("attach", "PodAttachOptions"),
    ("exec", "PodExecOptions"),
    ("log", "Pod"),
    ("portforward", "PodPortForwardOptions"),
];

/// Answers `GET /api/v1` and `GET /apis/{group}/{version}`: the kinds of one version.
pub fn resources(registry: &Registry, group: &str, version: &str) -> Option<Value> {
    let kinds: Vec<_> = registry
        .all()
        .into_iter()
        .filter(|kind| kind.group == group && kind.version == version)
        .collect();
    let first = kinds.first()?;
    let mut list = Vec::new();
    for kind in &kinds {
        // Programs that look for kinds to list pass over those that can only be created.
        let verbs = if Review::of(kind).is_some() {
            vec!["create"]
        } else if registry.advice(kind).is_some() {
            vec!["get", "list", "watch"]
        } else {
            kind.verbs()
        };
        list.push(json!({
            "name": kind.plural,
            "singularName": kind.singular,
            "namespaced": kind.namespaced,
            "kind": kind.kind,
            "verbs": verbs,
            "shortNames": kind.short_names,
            "categories": kind.categories,
        }));
        let part_verbs = if kind.read_only {
            vec!["get"]
        } else {
            vec!["get", "patch", "update"]
        };
        if kind.group.is_empty() && kind.kind == "Pod" {
            list.extend(OF_PODS.map(|(part, options)| {
                let verbs = &["create", "get"][usize::from(part == "log")..];
                json!({"name": format!("pods/{part}"), "singularName": "", "namespaced": true,
                    "kind": options, "verbs": verbs})
            }));
        }
        if kind.scales() {
            list.push(json!({
                "name": format!("{}/scale", kind.plural),
                "singularName": "",
                "namespaced": kind.namespaced,
                "group": "autoscaling",
                "version": "v1",
                "kind": "Scale",
                "verbs": part_verbs,
            }));
        }
        if kind.status {
            list.push(json!({
                "name": format!("{}/status", kind.plural),
                "singularName": "",
                "namespaced": kind.namespaced,
                "kind": kind.kind,
                "verbs": part_verbs,
            }));
        }
    }
    Some(json!({
        "kind": "APIResourceList",
        "apiVersion": "v1",
        "groupVersion": first.api_version(),
        "resources": list,
    }))
}

fn path_of(kind: &Kind) -> String {
    if kind.group.is_empty() {
        format!("/api/{}", kind.version)
    } else {
        format!("/apis/{}/{}", kind.group, kind.version)
    }
}

/// Answers `GET /openapi/v3`: a list of all documents.
pub fn openapi_index(registry: &Registry) -> Value {
    // Clients ask for this often, so the hashes come from the sources of the documents.
    static TYPES: LazyLock<blake3::Hash> = LazyLock::new(|| blake3::hash(types::TABLE.as_bytes()));
    let mut hashes = BTreeMap::new();
    for kind in registry.all() {
        let hasher = hashes.entry(path_of(&kind));
        let hasher = hasher.or_insert_with(|| blake3::Hasher::new_keyed(TYPES.as_bytes()));
        let source = json!([kind.kind, kind.plural, kind.namespaced, kind.schema]);
        hasher.update(source.to_string().as_bytes());
    }
    let mut paths = BTreeMap::new();
    for (path, hasher) in hashes {
        let hash = hasher.finalize().to_hex();
        paths.insert(
            path.trim_start_matches('/').to_owned(),
            json!({"serverRelativeURL": format!("/openapi/v3{path}?hash={}", &hash[..32])}),
        );
    }
    json!({"paths": paths})
}

/// Answers `GET /openapi/v3/apis/{group}/{version}`. The document has all schemas, and as much of
/// the paths as `kubectl explain` and kubectl's test for server-side validation need.
pub fn openapi_document(registry: &Registry, group: &str, version: &str) -> Value {
    let mut schemas = Map::new();
    let mut paths = BTreeMap::new();
    for kind in registry.all() {
        if kind.group != group || kind.version != version {
            continue;
        }
        let gvk = json!({"group": kind.group, "version": kind.version, "kind": kind.kind});
        let name = if let Some(found) = kind.schema.as_ref().and_then(types::of_schema) {
            types::schemas::publish(found, Style::V3, &mut schemas);
            types::schemas::published_name(found.name)
        } else {
            schemas.insert(schema_name(&kind), own_schema(&kind, &gvk));
            schema_name(&kind)
        };
        let content = json!({"application/json": {"schema": {"$ref": format!("#/components/schemas/{name}")}}});
        let operation = |action: &str| {
            json!({
                "x-kubernetes-action": action,
                "x-kubernetes-group-version-kind": gvk,
                "parameters": [
                    {"name": "dryRun", "in": "query", "schema": {"type": "string"}},
                    {"name": "fieldManager", "in": "query", "schema": {"type": "string"}},
                    {"name": "fieldValidation", "in": "query", "schema": {"type": "string"}},
                ],
                "responses": {"200": {"description": "OK", "content": content}},
            })
        };
        let base = if kind.namespaced {
            format!(
                "{}/namespaces/{{namespace}}/{}",
                path_of(&kind),
                kind.plural
            )
        } else {
            format!("{}/{}", path_of(&kind), kind.plural)
        };
        paths.insert(
            base.clone(),
            json!({"get": operation("list"), "post": operation("post")}),
        );
        paths.insert(
            format!("{base}/{{name}}"),
            json!({"get": operation("get"), "put": operation("put"), "patch": operation("patch"), "delete": operation("delete")}),
        );
    }
    json!({
        "openapi": "3.0.0",
        "info": {"title": "Krake", "version": version},
        "paths": paths,
        "components": {"schemas": schemas},
    })
}

/// The published schema of a kind that is not built in.
fn own_schema(kind: &Kind, gvk: &Value) -> Value {
    let any = || json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true});
    let mut schema = kind.schema.clone().unwrap_or_else(any);
    if schema.get("properties").is_some() {
        for (field, text) in [
            ("apiVersion", "The version of the schema of this object."),
            ("kind", "What this object is."),
        ] {
            schema["properties"][field] = json!({"type": "string", "description": text});
        }
        schema["properties"]["metadata"] =
            json!({"type": "object", "description": "Standard object metadata."});
    }
    schema["x-kubernetes-group-version-kind"] = json!([gvk]);
    schema
}

pub(crate) fn schema_name(kind: &Kind) -> String {
    let mut parts: Vec<&str> = kind.group.split('.').filter(|p| !p.is_empty()).collect();
    parts.reverse();
    parts.push(&kind.version);
    parts.push(&kind.kind);
    parts.join(".")
}
