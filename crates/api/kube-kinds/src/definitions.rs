//! CustomResourceDefinitions: their kind, their defaults and checks, and the kinds that they
//! define.

use std::collections::BTreeSet;

use krake_kube_api::{Cause, Column, Kind, is_domain_label};
use serde_json::{Value, json};

use crate::object::{list, name, number, text};

fn schema() -> Value {
    let [text, flag] = ["string", "boolean"].map(|name| json!({"type": name}));
    let object = |properties: Value| json!({"type": "object", "properties": properties});
    let list = |items: &Value| json!({"type": "array", "items": items});
    let free = json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true});
    let column = object(
        json!({"name": text, "type": text, "format": text, "description": text,
        "priority": {"type": "integer"}, "jsonPath": text}),
    );
    let version = object(
        json!({"name": text, "served": flag, "storage": flag, "deprecated": flag,
        "deprecationWarning": text, "schema": free, "subresources": free,
        "additionalPrinterColumns": list(&column),
        "selectableFields": list(&object(json!({"jsonPath": text})))}),
    );
    let names = object(
        json!({"plural": text, "singular": text, "kind": text, "listKind": text,
        "shortNames": list(&text), "categories": list(&text)}),
    );
    let mut spec = object(
        json!({"group": text, "names": names, "versions": list(&version),
        "scope": {"type": "string", "enum": ["Namespaced", "Cluster"]},
        "conversion": object(json!({"strategy": text, "webhook": free})),
        "preserveUnknownFields": flag}),
    );
    spec["required"] = json!(["group", "names", "scope", "versions"]);
    json!({
        "type": "object", "description": "The names and schemas of a custom kind.",
        "required": ["spec"], "properties": {"spec": spec, "status": free},
        // Helm 3 sends strategic merge patches for this kind.
        "x-kubernetes-patch-strategy": "merge",
    })
}

/// The kind CustomResourceDefinition.
pub fn kind() -> Kind {
    let created = "When the kind was defined.";
    Kind {
        group: "apiextensions.k8s.io".to_owned(),
        version: "v1".to_owned(),
        kind: "CustomResourceDefinition".to_owned(),
        plural: "customresourcedefinitions".to_owned(),
        singular: "customresourcedefinition".to_owned(),
        short_names: vec!["crd".to_owned(), "crds".to_owned()],
        categories: vec!["api-extensions".to_owned()],
        namespaced: false,
        status: true,
        free_names: false,
        unwritten: &[],
        read_only: false,
        schema: Some(schema()),
        columns: vec![Column::new(
            "Created At",
            ".metadata.creationTimestamp",
            created,
        )],
    }
}

/// Whether the versions of a kind differ in ways that only its operator can convert.
pub fn needs_conversion(definition: &Value) -> bool {
    definition["spec"]["conversion"]["strategy"] == "Webhook"
}

/// The kinds of a definition, one for each served version. If it [`needs_conversion`], that is only
/// the storage version, or else the first one.
pub fn kinds(definition: &Value) -> Vec<Kind> {
    let names = |field: &str| text(definition, &format!("/spec/names/{field}")).to_owned();
    let words = |field: &str| {
        let words = list(definition, &format!("/spec/names/{field}")).iter();
        Vec::from_iter(words.filter_map(Value::as_str).map(ToOwned::to_owned))
    };
    let singular = match names("singular") {
        empty if empty.is_empty() => names("kind").to_ascii_lowercase(),
        given => given,
    };
    let versions = list(definition, "/spec/versions").iter();
    let mut served = Vec::from_iter(versions.filter(|version| version["served"] == true));
    if needs_conversion(definition) {
        served.sort_by_key(|version| version["storage"] != true);
        served.truncate(1);
    }
    served
        .into_iter()
        .map(|version| Kind {
            group: text(definition, "/spec/group").to_owned(),
            version: text(version, "/name").to_owned(),
            kind: names("kind"),
            plural: names("plural"),
            singular: singular.clone(),
            short_names: words("shortNames"),
            categories: words("categories"),
            namespaced: text(definition, "/spec/scope") == "Namespaced",
            status: version.pointer("/subresources/status").is_some(),
            free_names: false,
            unwritten: &[],
            read_only: false,
            schema: version.pointer("/schema/openAPIV3Schema").cloned(),
            columns: columns(version),
        })
        .collect()
}

fn columns(version: &Value) -> Vec<Column> {
    let column = |column: &Value| Column {
        kind: text(column, "/type").to_owned(),
        priority: number(column, "/priority").unwrap_or(0),
        ..Column::new(
            text(column, "/name"),
            text(column, "/jsonPath"),
            text(column, "/description"),
        )
    };
    match list(version, "/additionalPrinterColumns") {
        [] => crate::columns::age_only(),
        given => given.iter().map(column).collect(),
    }
}

/// The name of the version that is marked for storage.
pub fn storage_version(definition: &Value) -> Option<&str> {
    let mut versions = list(definition, "/spec/versions").iter();
    versions.find(|version| version["storage"] == true)?["name"].as_str()
}

/// Fills in the defaults of a definition that matches its schema, and a status that says that its
/// kinds are served.
pub fn establish(definition: &mut Value) {
    let kind = text(definition, "/spec/names/kind").to_owned();
    for (parent, field, default) in [
        ("names", "singular", kind.to_ascii_lowercase()),
        ("names", "listKind", format!("{kind}List")),
        ("conversion", "strategy", "None".to_owned()),
    ] {
        let value = &mut definition["spec"][parent][field];
        if value.is_null() {
            *value = default.into();
        }
    }
    let condition = |name: &str, reason: &str, message: &str| {
        json!({"type": name, "status": "True", "reason": reason, "message": message,
            "lastTransitionTime": definition["metadata"]["creationTimestamp"]})
    };
    definition["status"] = json!({
        "acceptedNames": definition["spec"]["names"],
        "storedVersions": Vec::from_iter(storage_version(definition)),
        "conditions": [
            condition("NamesAccepted", "NoConflicts", "no other kind has these names"),
            condition("Established", "InitialNamesAccepted", "the API serves the kind"),
        ],
    });
}

/// Whether a schema and all schemas in it are objects.
fn is_schema(schema: &Value) -> bool {
    let has_properties = |all: &Value| {
        all.as_object()
            .is_some_and(|all| all.values().all(is_schema))
    };
    schema.is_object()
        && schema.get("properties").is_none_or(has_properties)
        && schema.get("items").is_none_or(is_schema)
        && (schema.get("additionalProperties")).is_none_or(|one| one.is_boolean() || is_schema(one))
}

/// The errors in a definition that its schema does not find.
pub fn check(definition: &Value) -> Vec<Cause> {
    const LABEL: &str = "must have only lower-case letters, digits and `-`";
    let mut causes = Vec::new();
    let mut require = |holds: bool, field: &str, message: &str| {
        causes.extend((!holds).then(|| Cause::new(field, message)));
    };
    let plural = text(definition, "/spec/names/plural");
    let wanted = format!("{plural}.{}", text(definition, "/spec/group"));
    let why = format!("must be spec.names.plural, a dot and spec.group: {wanted}");
    require(name(definition) == wanted, "metadata.name", &why);
    require(is_domain_label(plural), "spec.names.plural", LABEL);
    let kind = text(definition, "/spec/names/kind").to_ascii_lowercase();
    let why = "must be a name of letters and digits, such as Certificate";
    require(is_domain_label(&kind), "spec.names.kind", why);
    let versions = list(definition, "/spec/versions");
    let stored = versions.iter().filter(|version| version["storage"] == true);
    let why = "must have exactly one version with `storage: true`";
    require(stored.count() == 1, "spec.versions", why);
    let mut names = BTreeSet::new();
    for (index, version) in versions.iter().enumerate() {
        let (field, name) = (format!("spec.versions[{index}]"), text(version, "/name"));
        require(is_domain_label(name), &format!("{field}.name"), LABEL);
        require(
            names.insert(name),
            &format!("{field}.name"),
            "appears twice",
        );
        let schema = &version["schema"]["openAPIV3Schema"];
        require(
            schema["type"] == "object" && is_schema(schema),
            &format!("{field}.schema.openAPIV3Schema"),
            "must be a schema with `type: object`, whose properties and items are schemas",
        );
    }
    causes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_error_names_its_field() {
        let version = json!({"name": "v1", "served": true, "storage": true,
            "schema": {"openAPIV3Schema": {"type": "object", "properties": {}}}});
        let good = json!({"metadata": {"name": "levers.example.org"}, "spec": {"group": "example.org",
            "names": {"plural": "levers", "kind": "Lever"}, "versions": [version]}});
        assert_eq!(check(&good), []);
        let schema = "/spec/versions/0/schema/openAPIV3Schema/properties";
        for (pointer, value, field) in [
            (
                "/metadata/name",
                json!("lever.example.org"),
                "metadata.name",
            ),
            ("/spec/names/kind", json!("A/B"), "spec.names.kind"),
            ("/spec/versions/0/storage", json!(false), "spec.versions"),
            ("/spec/versions/0/name", json!("v/1"), "[0].name"),
            (schema, json!([]), "openAPIV3Schema"),
            (schema, json!({"status": 1}), "openAPIV3Schema"),
        ] {
            let mut bad = good.clone();
            *bad.pointer_mut(pointer).unwrap() = value;
            let causes = check(&bad);
            assert!(
                causes.len() == 1 && causes[0].field.ends_with(field),
                "{causes:?}"
            );
        }
    }
}
