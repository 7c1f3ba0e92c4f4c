//! Warns about a plain Ingress or route that no gateway serves.

use krake_kube_api::Cause;
use krake_model::Viewed as _;
use krake_model::plain::app_of;
use krake_node_federation::federation::Federation;
use krake_spec::publishing::{advice, route_advice};
use krake_workload::custom::qualified_kind;
use krake_workload::hosts::is_web_route;
use serde_json::Value;

use crate::stored;

/// The warning with the command that publishes an object, if that is a new or changed Ingress
/// or route.
pub(crate) async fn unpublished(
    federation: &Federation,
    old: Option<&Value>,
    object: &Value,
) -> Option<Cause> {
    let is_routing = qualified_kind(object) == "Ingress" || is_web_route(object);
    if !is_routing || old.is_some_and(|old| old["spec"] == object["spec"]) {
        return None;
    }
    let (catalog, namespace) = (&federation.catalog, object.view().try_namespace()?);
    // Its Service, or the entry that publishes it, may have been written a moment ago.
    let groups = [catalog.group_of(&app_of(namespace))];
    catalog.catch_up(&groups).await.ok()?;
    let services = stored::entries(catalog, namespace, |kind| kind.kind == "Service");
    let services = stored::parse(&services).ok()?;
    let exposed = stored::settings(catalog, namespace).expose;
    let text = match is_web_route(object) {
        true => route_advice(object, &exposed)?,
        false => advice(object, &services, &exposed, federation.best_gateway())?,
    };
    Some(Cause::new("spec", text))
}
