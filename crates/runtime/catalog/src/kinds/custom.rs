//! The kind CustomResourceDefinition, and the kinds that the API serves for one.

use krake_kube_api::schema::UNCHECKED;
use krake_kube_api::{Column, Kind};
use krake_kube_kinds::definitions;
use krake_workload::custom::is_marked_optional;
use serde_json::{Value, json};

pub(super) fn definition() -> Kind {
    let mut kind = definitions::kind();
    let about = "Whether sites without the kind leave its objects out.";
    let optional = Column::computed("Optional", about, |one| {
        is_marked_optional(one).to_string().into()
    });
    kind.columns.push(optional);
    kind
}

/// The versions that the API serves.
pub fn served(definition: &Value) -> Vec<Kind> {
    let mut versions = definitions::kinds(definition);
    for kind in &mut versions {
        // The status comes from a site, whose operator may be newer than this definition.
        kind.status = true;
        let properties = kind
            .schema
            .as_mut()
            .and_then(|one| one.get_mut("properties"));
        if let Some(Value::Object(properties)) = properties {
            let status = properties.entry("status").or_insert_with(|| json!({}));
            status[UNCHECKED] = true.into();
        }
    }
    versions
}
