//! OpenShift's router: gives each `Route` a host and admits it. It carries no traffic.

use serde_json::{Value, json};

use super::super::object::{Key, name, namespace, text};
use super::{Clock, Outcome, Write};

/// The domain of generated hosts. It is reserved, so no name in it resolves.
const DOMAIN: &str = "apps.openshift.test";

/// One step of a `Route`.
pub(crate) fn step(key: &Key, route: &Value, clock: &Clock) -> Outcome {
    let mut next = route.clone();
    if text(route, "/spec/host").is_empty() {
        next["spec"]["host"] = format!("{}-{}.{DOMAIN}", name(route), namespace(route)).into();
        next["metadata"]["annotations"]["openshift.io/host.generated"] = "true".into();
    }
    let host = text(&next, "/spec/host").to_owned();
    if text(route, "/status/ingress/0/host") != host {
        let admitted =
            json!({"type": "Admitted", "status": "True", "lastTransitionTime": clock.text});
        next["status"] =
            json!({"ingress": [{"host": host, "routerName": "default", "conditions": [admitted]}]});
    }
    match next == *route {
        true => Outcome::default(),
        false => Outcome::write(Write::update(key, next)),
    }
}
