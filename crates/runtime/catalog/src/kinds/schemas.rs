//! The schemas of the kinds. That of a `spec` is derived from its type where it has one.

use krake_kube_api::schema::APPENDABLE;
use krake_kube_api::selector::FIELDS;
use krake_model::ApplicationSpec;
use krake_model::application::ApplicationStatus;
use krake_model::metric::{MetricSpec, PlacementDefaultsSpec};
use krake_model::volume::{Keeping, VolumeSpec};
use serde_json::{Value, json};

use super::fields;

fn text(description: &str) -> Value {
    json!({"type": "string", "description": description})
}

pub(super) fn object(description: &str, properties: &Value) -> Value {
    json!({"type": "object", "description": description, "properties": properties})
}

pub(super) fn free(description: &str) -> Value {
    json!({"type": "object", "description": description, "x-kubernetes-preserve-unknown-fields": true})
}

fn application_status() -> Value {
    let addresses = json!({"type": "array", "items": {"type": "string"}});
    let mut copy = free("The copy of the application at one site.");
    copy["properties"] = json!({"services": {"type": "object", "additionalProperties": addresses,
        "description": "Addresses (host:port) at which each Service can be reached from outside the site."}});
    let mut status = free("The current state of the application. Only the federation writes it.");
    status["properties"] = json!({"addresses": {"type": "array", "items": {"type": "string"},
        "description": "The public names of the application. Those for plain TCP have a port. Those with a certificate follow once more, with https://."},
        "copies": {"type": "array", "items": copy,
        "description": "The copies of the application, one for each site that runs or still holds one."}});
    status[FIELDS] = fields::of::<ApplicationStatus>();
    // A node adds the health when it answers.
    for field in ["state", "phase", "cause", "next"] {
        status[FIELDS]["health"]["properties"][field] = json!({"type": "string"});
    }
    status
}

pub(super) fn application() -> Value {
    let mut schema = object(
        "An application: Kubernetes objects that run at one or more sites of the federation, and the policy that chooses them.",
        &json!({"spec": ApplicationSpec::schema(), "status": application_status()}),
    );
    schema["required"] = json!(["spec"]);
    // The command that publishes an Ingress has to work whether or not it is the first one.
    schema["properties"]["spec"]["properties"]["expose"][APPENDABLE] = true.into();
    schema
}

pub(super) const CORDONED: &str = "The site takes no new applications, and its node leads a Raft group only if no other node can.";

pub(super) fn site() -> Value {
    object(
        "A site of the federation: one data center with its operator, node and backends.",
        &json!({
            "spec": object("The configuration of the site. Only cordoned, draining and closedAt can be changed here; the site's node writes the rest.", &json!({
                "operator": text("The organization that operates the site."),
                "node": text("The id of the site's node."),
                "cordoned": {"type": "boolean", "description": CORDONED},
                "closedAt": {"type": "string", "format": "date-time", "description": "When `krakectl site close` has closed the older and the adopted namespaces."},
                "draining": {"type": "boolean", "description": "As cordoned, and the applications of the site move to other sites where possible. The site remains a member and a voter; in a federation of two sites, it hands its votes to the other."},
                "location": free("The country, place and power grid zone of the site."),
                "backends": free("The backends that run applications, by name, with their platforms, the API kinds that each of them serves, the namespaces that have their real name there, and the namespaces that may call the site home."),
                "labels": {"type": "object", "additionalProperties": {"type": "string"}, "description": "Labels that the constraints of applications refer to. A site also has the labels site, operator, country, location (the country), place and grid-zone."},
            })),
            "status": free("The newest report of the site, as the node that answers has received it."),
        }),
    )
}

pub(super) fn volume() -> Value {
    let mut spec = VolumeSpec::schema().clone();
    spec[FIELDS] = fields::of::<Keeping>();
    for field in ["node", "backend", "id", "bound"] {
        spec[FIELDS][field] = json!({"type": "string"});
    }
    object(
        "A volume that a site keeps although no application uses it. Deleting the object deletes the data.",
        &json!({"spec": spec}),
    )
}

pub(super) fn metric() -> Value {
    let mut schema = object(
        "A metric: what its values mean for the placement of applications.",
        &json!({"spec": MetricSpec::schema()}),
    );
    schema["required"] = json!(["spec"]);
    schema
}

pub(super) fn placement_defaults() -> Value {
    let mut schema = object(
        "What applications use that set no weights or no stickiness. There is one object, `default`.",
        &json!({"spec": PlacementDefaultsSpec::schema()}),
    );
    schema["required"] = json!(["spec"]);
    schema
}

pub(super) fn namespace() -> Value {
    let mut schema = object(
        "A namespace of the federation: it has applications of all sites.",
        &json!({
            "spec": object("The finalizers that keep a deleted namespace.", &json!({
                "finalizers": {"type": "array", "items": {"type": "string"}},
            })),
            "status": free("The state of the namespace."),
        }),
    );
    // kubectl sends such patches for kinds that it knows.
    schema["x-kubernetes-patch-strategy"] = "merge".into();
    schema
}
