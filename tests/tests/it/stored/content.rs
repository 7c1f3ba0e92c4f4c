//! The applications and settings of a stored federation.

use http::Method;
use krake_tests::apps::{ctl_with, kept, node, ready_at, serving, serving_at};
use krake_tests::{Testnet, custom, succeeded};
use serde_json::{Value, json};

use super::PLAIN;

pub(super) fn app(name: &str, site: &str, objects: &[Value]) -> Value {
    json!({
        "apiVersion": "krake.dev/v1", "kind": "Application",
        "metadata": {"name": name, "namespace": "default", "labels": {"is": name}},
        "spec": {
            "placement": {"require": [format!("site is {site}")], "weights": {"carbon": 0.7, "price": 0.3}},
            "migration": {"strategy": "recreate"},
            "failover": {"detectAfter": "5s", "mode": "never"},
            "source": {"manifests": objects},
        },
    })
}

pub(super) fn template(restart: &str) -> Value {
    json!({"metadata": {"labels": {"app": "web"}}, "spec": {"restartPolicy": restart, "containers": [
        {"name": "web", "image": "nginx:1.29", "resources": {"requests": {"cpu": "100m", "memory": "64Mi"}}}]}})
}

pub(super) fn settings(name: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}, "data": {"colour": "green"}})
}

/// Applications of different kinds. `leaves` is deleted while its site is away, and `moves` moves.
pub(super) fn apps() -> Vec<Value> {
    let selector = json!({"matchLabels": {"app": "web"}});
    let web = json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "web"},
        "spec": {"replicas": 2, "selector": selector, "template": template("Always")}});
    let service = json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "web"},
        "spec": {"selector": {"app": "web"}, "ports": [{"port": 80}]}});
    let database = json!({"apiVersion": "apps/v1", "kind": "StatefulSet", "metadata": {"name": "db"},
        "spec": {"serviceName": "db", "selector": selector, "template": template("Always"),
            "volumeClaimTemplates": [{"metadata": {"name": "data"}, "spec": {
                "accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}}]}});
    let job = json!({"apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": "once"},
        "spec": {"template": template("Never")}});
    vec![
        app("web", "dresden", &[settings("web"), web, service]),
        app("keeps", "stockholm", &[database]),
        app("once", "dresden", &[job]),
        app("moves", "dresden", &[settings("moves")]),
        app("leaves", "paris", &[settings("leaves")]),
        app("waits", "nowhere", &[settings("waits")]),
    ]
}

/// Adds a user, a role, a quota, a metric, and an application with a lease.
pub(super) fn add_settings_and_a_lease(net: &Testnet) {
    succeeded(&net.krakectl(&["user", "create", "anna", "--role", "edit", "-n", "default"]));
    let mut exclusive = apps().swap_remove(0);
    exclusive["metadata"]["name"] = "exclusive".into();
    exclusive["spec"]["placement"]["require"] = json!(["site is stockholm"]);
    exclusive["spec"]["failover"] = json!({"mode": "exclusive", "detectAfter": "5m"});
    let items = json!([
        {"apiVersion": "rbac.authorization.k8s.io/v1", "kind": "Role", "metadata": {"name": "peek"},
            "rules": [{"apiGroups": ["krake.dev"], "resources": ["applications"], "verbs": ["get"]}]},
        {"apiVersion": "v1", "kind": "ResourceQuota", "metadata": {"name": "most"},
            "spec": {"hard": {"requests.cpu": "8"}}},
        {"apiVersion": "krake.dev/v1", "kind": "Metric", "metadata": {"name": "heat_demand"},
            "spec": {"unit": "MW", "min": 0, "max": 5, "direction": "higherIsBetter"}},
        exclusive,
    ]);
    for item in items.as_array().unwrap() {
        succeeded(&net.sites()[0].apply(item));
    }
}

/// Adds plain objects, an application at two sites with an override and two revisions, and a volume
/// that is kept without an end.
pub(super) fn add_objects_slots_and_a_volume(net: &Testnet) {
    let first = &net.sites()[0];
    let plain = serving(krake_tests::apps::app("blog", "100m", "carbon"));
    let plain = plain["spec"]["source"]["manifests"].as_array().unwrap();
    for mut object in plain.iter().cloned().chain([settings("blog")]) {
        object["metadata"]["namespace"] = PLAIN.into();
        succeeded(&first.apply(&object));
    }
    let mut shop = serving(krake_tests::apps::app("shop", "100m", "carbon"));
    let patch = json!({"kind": "Deployment", "metadata": {"labels": {"in": "sweden"}}});
    let spec = &mut shop["spec"];
    spec["placement"] = json!({"sites": 2, "require": ["site != paris"]});
    spec["overrides"] = json!([{"where": ["country = SE"], "patch": patch}]);
    spec["rollout"] = json!({"readyFor": "1s"});
    for version in ["1", "2"] {
        shop["spec"]["source"]["manifests"][0]["metadata"]["labels"] = json!({"version": version});
        succeeded(&ctl_with(net, "apply --wait", &shop));
    }
    ready_at(net, "shop", &["dresden", "stockholm"]);
    let claim = json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim",
        "metadata": {"name": "pages", "annotations": {"helm.sh/resource-policy": "keep"}},
        "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}});
    for objects in [&[settings("wiki"), claim][..], &[settings("wiki")]] {
        succeeded(&ctl_with(
            net,
            "apply --wait",
            &app("wiki", "dresden", objects),
        ));
    }
    kept(net, "wiki.dresden.pages");
}

/// Adds a custom kind that only one cluster serves, and an object with its controller's status.
pub(super) fn add_custom_kind(net: &Testnet) {
    let node = node(net);
    node.install_kind("Lever");
    succeeded(&node.apply(&custom::definition("Lever")));
    succeeded(&node.apply(&custom::object("Lever", "custom", 3)));
    node.reconcile_lever(3);
}

/// Changes the defaults for forecasts, and exposes an application with a redirect to HTTPS.
pub(super) fn add_defaults_and_https(net: &Testnet) {
    let path = "/apis/krake.dev/v1/placementdefaults/default";
    let patch = json!({"spec": {"lookAheadHours": 5, "minGain": {"heat_demand": 0.5}}});
    succeeded(&node(net).request(Method::PATCH, path, Some(&patch)));
    let mut public = serving_at(
        krake_tests::apps::app("public", "100m", "carbon"),
        "dresden",
    );
    public["spec"]["expose"] = json!([{"service": "public", "port": 80, "redirect": true}]);
    succeeded(&ctl_with(net, "apply --wait", &public));
}
