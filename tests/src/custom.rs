//! Custom kinds of the group `example.org`, and a controller that tests play.

use std::time::Duration;

use serde_json::{Value, json};

use crate::{Site, wait_for};

/// The definition of a kind with a status, a short name and a column.
pub fn definition(kind: &str) -> Value {
    let plural = kind.to_lowercase() + "s";
    let size = json!({"type": "integer", "description": "How large it is."});
    let properties = json!({"spec": {"type": "object", "properties": {"size": size}},
        "status": {"type": "object", "x-kubernetes-preserve-unknown-fields": true}});
    let ready = json!({"name": "Ready", "type": "string",
        "jsonPath": ".status.conditions[?(@.type==\"Ready\")].status"});
    json!({"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition",
        "metadata": {"name": format!("{plural}.example.org")},
        "spec": {"group": "example.org", "scope": "Namespaced",
            "names": {"plural": plural, "kind": kind, "shortNames": [plural[..3]]},
            "versions": [{"name": "v1", "served": true, "storage": true,
                "subresources": {"status": {}}, "additionalPrinterColumns": [ready],
                "schema": {"openAPIV3Schema": {"type": "object", "properties": properties}}}]}})
}

/// An object of such a kind.
pub fn object(kind: &str, namespace: &str, size: u32) -> Value {
    json!({"apiVersion": "example.org/v1", "kind": kind,
        "metadata": {"name": "main", "namespace": namespace}, "spec": {"size": size}})
}

impl Site {
    /// Makes the site's cluster serve a kind, as its operator does.
    pub fn install_kind(&self, kind: &str) {
        let path = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
        let path = format!("{path}/{}s.example.org", kind.to_lowercase());
        self.cluster_put(&path, &definition(kind));
    }

    /// Waits until the site's cluster has the only Lever with this size, and makes it ready.
    pub fn reconcile_lever(&self, size: u32) {
        let lever = wait_for("the site has the Lever", Duration::from_secs(120), || {
            let all = self.cluster_get(&["levers", "-A"])?;
            let mut all = all["items"].as_array()?.iter();
            all.find(|one| one["spec"]["size"] == size).cloned()
        });
        let metadata = &lever["metadata"];
        let namespace = metadata["namespace"].as_str().expect("a namespace");
        let ready = json!({"type": "Ready", "status": "True", "observedGeneration": metadata["generation"]});
        let status = json!({"apiVersion": "example.org/v1", "kind": "Lever", "metadata": {"name": "main"},
            "status": {"site": self.name, "conditions": [ready]}});
        let path = format!("/apis/example.org/v1/namespaces/{namespace}/levers/main/status");
        self.cluster_put(&path, &status);
    }
}
