//! Applications for tests of placement, and where they run.

use std::process::Output;
use std::time::Duration;

use serde_json::{Value, json};

use crate::{Site, Testnet, succeeded};

const LATER: Duration = Duration::from_secs(180);

/// An application with one Deployment that goes by one metric.
pub fn app(name: &str, cpu: &str, metric: &str) -> Value {
    let container = json!({"name": "c", "image": "nginx", "resources": {"requests": {"cpu": cpu}}});
    let deployment = json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": name},
        "spec": {"selector": {"matchLabels": {"app": name}}, "template": {
            "metadata": {"labels": {"app": name}}, "spec": {"containers": [container]}}}});
    json!({"apiVersion": "krake.dev/v1", "kind": "Application",
        "metadata": {"name": name, "namespace": "default"},
        "spec": {"placement": {"weights": {metric: 1}}, "source": {"manifests": [deployment]}}})
}

/// Gives an application a Service of its name, from port 80 to 8080.
pub fn serving(mut app: Value) -> Value {
    let name = &app["metadata"]["name"];
    let service = json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": name},
        "spec": {"selector": {"app": name}, "ports": [{"port": 80, "targetPort": 8080}]}});
    add_manifest(&mut app, service);
    app
}

/// Like [`serving`], and pins the application to a site.
pub fn serving_at(app: Value, site: &str) -> Value {
    let mut app = serving(app);
    app["spec"]["placement"]["pin"] = json!({"site": site});
    app
}

/// Adds a manifest to an application.
pub fn add_manifest(app: &mut Value, manifest: Value) {
    let manifests = app["spec"]["source"]["manifests"].as_array_mut();
    manifests.expect("it has manifests").push(manifest);
}

/// An application with this placement and without pods.
pub fn app_with(name: &str, placement: &Value) -> Value {
    let manifest = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}});
    json!({
        "apiVersion": "krake.dev/v1", "kind": "Application",
        "metadata": {"name": name, "namespace": "default"},
        "spec": {"placement": placement, "source": {"manifests": [manifest]}},
    })
}

/// Where an application runs.
pub fn site_of(node: &Site, app: &str) -> Option<String> {
    let placement = node.get(&["placements", app])?;
    let chosen = placement.pointer("/status/decision/chosen/site")?;
    Some(chosen.as_str()?.to_owned())
}

/// The node that users ask. It is never killed.
pub fn node(net: &Testnet) -> &Site {
    net.site("dresden")
}

/// Waits until an application runs at a site, and is not moving.
pub fn runs_at(net: &Testnet, name: &str, site: &str) {
    until(net, name, &format!("runs at {site}"), |app| {
        let mut copies = app["status"]["copies"].as_array().into_iter().flatten();
        let is_there = copies.any(|copy| copy["role"] == "active" && copy["site"] == site);
        is_there && app["status"]["phase"] == "Running"
    });
}

/// Waits until the only copy of an application runs at a site, with its newest spec. Returns the
/// application.
pub fn runs_only_at(net: &Testnet, name: &str, site: &str) -> Value {
    until(net, name, &format!("runs only at {site}"), |app| {
        let status = &app["status"];
        let is_newest = status["observedGeneration"] == app["metadata"]["generation"];
        let is_there = matches!(status["copies"].as_array().map(Vec::as_slice), Some([copy]) if copy["site"] == site);
        is_newest && is_there && status["phase"] == "Running"
    })
}

/// Waits until exactly these sites, in the order of the alphabet, have a ready and active copy.
pub fn ready_at(net: &Testnet, name: &str, sites: &[&str]) -> Value {
    until(net, name, &format!("is ready at {sites:?}"), |app| {
        let copies = app["status"]["copies"].as_array().into_iter().flatten();
        let ready = copies.filter(|copy| copy["role"] == "active" && copy["state"] == "Ready");
        let mut ready: Vec<&str> = ready.filter_map(|copy| copy["site"].as_str()).collect();
        ready.sort_unstable();
        ready == sites
    })
}

/// Waits until something holds of an application, and returns it.
pub fn until(net: &Testnet, name: &str, what: &str, holds: impl Fn(&Value) -> bool) -> Value {
    let what = format!("{name} {what}");
    node(net).watch(&["applications", name], &what, LATER, |app| {
        Some(app).filter(&holds)
    })
}

/// Waits until the status of an application has a text.
pub fn says(net: &Testnet, name: &str, text: &str) -> Value {
    until(net, name, &format!("says `{text}`"), |app| {
        app["status"].to_string().contains(text)
    })
}

/// Runs `krakectl` with the words of a line.
pub fn ctl(net: &Testnet, line: &str) -> Output {
    net.krakectl(&line.split(' ').collect::<Vec<_>>())
}

/// Runs `krakectl` with the words of a line, and a file that has this object.
pub fn ctl_with(net: &Testnet, line: &str, object: &Value) -> Output {
    let file = tempfile::NamedTempFile::with_suffix(".json").expect("a file");
    std::fs::write(&file, object.to_string()).expect("the file can be written");
    ctl(net, &format!("{line} -f {}", file.path().display()))
}

/// Waits until there is a kept volume of this name, and returns its spec.
pub fn kept(net: &Testnet, name: &str) -> Value {
    let what = format!("{name} is kept");
    node(net).watch(&["volumes", name], &what, LATER, Some)["spec"].take()
}

/// Applies an application, and waits until it runs at this site.
pub fn deploy(net: &Testnet, app: &Value, site: &str) {
    succeeded(&node(net).apply(app));
    runs_at(net, app["metadata"]["name"].as_str().expect("a name"), site);
}
