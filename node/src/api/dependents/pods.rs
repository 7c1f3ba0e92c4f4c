//! Changes a pod at its site: its labels and annotations, or its ephemeral containers.

use std::collections::BTreeSet;

use axum::Json;
use axum::extract::Request;
use axum::response::{IntoResponse as _, Response};
use krake_kube_api::{ApiError, Cause};
use krake_model::Viewed as _;
use krake_node_site::dependents::Origin;
use krake_node_site::pods::Order;
use krake_workload::list;
use serde_json::{Value, json};

use super::Call;

/// The largest change, in bytes of JSON. It travels in the query of a request.
const CHANGE_BYTES_MAX: usize = 16 * 1024;

fn forbidden(field: &str, why: &str) -> Cause {
    Cause::new(field, format!("Forbidden: {why}")).because("FieldValueForbidden")
}

/// The merge patch for the labels and annotations of a controller's pod. `selector` is that of the
/// controller, if this node knows it.
fn relabelling(old: &Value, new: &Value, selector: Option<&Value>) -> Result<Value, Cause> {
    for field in ["/spec", "/metadata/ownerReferences", "/metadata/finalizers"] {
        if old.pointer(field) != new.pointer(field) {
            let why = "a controller at its site has created this pod, so only its labels and annotations can be changed; change the controller instead";
            return Err(forbidden(&field[1..].replace('/', "."), why));
        }
    }
    let mut patch = json!({});
    for part in ["labels", "annotations"] {
        let [before, after] = [old, new].map(|pod| &pod["metadata"][part]);
        let keys = [before, after].into_iter().filter_map(Value::as_object);
        let keys = BTreeSet::from_iter(keys.flat_map(|all| all.keys()));
        for key in keys.into_iter().filter(|key| before[key] != after[key]) {
            let is_selected = selector.map_or(before[key].is_string(), |selector| {
                let mut terms = list(selector, "matchExpressions").iter();
                selector["matchLabels"][key].is_string() || terms.any(|term| term["key"] == *key)
            });
            let is_generated = ["-hash", "controller-uid", "job-name"]
                .iter()
                .any(|end| key.ends_with(end));
            let why = if key.starts_with("krake.dev/") {
                "only Krake sets this key"
            } else if part == "labels" && (is_selected || is_generated && before[key].is_string()) {
                "its controller finds the pod by this label, and would leave it running unseen"
            } else {
                patch[part][key] = after[key].clone();
                continue;
            };
            return Err(forbidden(&format!("metadata.{part}[{key}]"), why));
        }
    }
    Ok(patch)
}

/// The ephemeral containers that a client adds. No other change counts, as in Kubernetes.
fn added(old: &Value, new: &Value) -> Result<Value, Cause> {
    let [before, after] = [old, new].map(|pod| list(&pod["spec"], "ephemeralContainers"));
    if !before.iter().all(|container| after.contains(container)) {
        let why = "existing ephemeral containers cannot be changed or removed";
        return Err(forbidden("spec.ephemeralContainers", why));
    }
    Ok(after
        .iter()
        .filter(|new| !before.contains(new))
        .cloned()
        .collect())
}

impl Call<'_> {
    /// Passes a change of a pod on to its cluster, which has the last word.
    pub(super) async fn amend(self, pod: &Value, request: Request) -> Result<Response, ApiError> {
        let (name, is_debug) = (self.names().1, !self.asked.subresource.is_empty());
        let invalid = |cause| ApiError::invalid("", "Pod", name, vec![cause]);
        let origin = Origin::of(pod).ok_or_else(|| {
            ApiError::conflict(format!(
                "pod {name} has no site yet: try again when it runs"
            ))
        })?;
        let wanted = match self.try_on(pod, request).await {
            Ok(wanted) => wanted,
            Err(refusal) => return Ok(*refusal),
        };
        let change = match is_debug {
            true => added(pod, &wanted),
            false => relabelling(pod, &wanted, self.mirror.selector_of(pod).as_ref()),
        };
        let change = change.map_err(invalid)?.to_string();
        if change.len() > CHANGE_BYTES_MAX {
            let text = format!("a change of a running pod has at most {CHANGE_BYTES_MAX} bytes");
            return Err(ApiError::too_large(text));
        } else if ["{}", "[]"].contains(&&*change) {
            return Ok(Json(pod).into_response());
        }
        let order = Order {
            // A Pod of the catalog has another UID at its site.
            uid: self.mirror.uid_at_site(pod, &origin).await,
            dry_run: self.asked.is_dry_run,
            metadata: (!is_debug).then(|| change.clone()),
            containers: is_debug.then_some(change),
            ..Order::default()
        };
        let changed = self.send(&origin, name, &order).await?;
        if order.dry_run {
            return Ok(Json(wanted).into_response());
        }
        self.mirror
            .note(pod.view().namespace(), &origin, &changed)
            .await;
        Ok(Json(&*self.mirror.find(self.names().0, name).await?).into_response())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pod_takes_labels_unless_its_controller_would_lose_it() {
        let old = json!({"metadata": {"labels": {"app": "web", "tier": "a", "job-name": "j"}}});
        let selector = json!({"matchLabels": {"app": "web"}});
        for (key, selector, is_taken) in [
            ("checked", None, true),
            ("tier", Some(&selector), true),
            ("tier", None, false),
            ("app", Some(&selector), false),
            ("job-name", Some(&selector), false),
            ("krake.dev/uid", Some(&selector), false),
        ] {
            let mut new = old.clone();
            new["metadata"]["labels"][key] = "new".into();
            let patch = relabelling(&old, &new, selector).ok();
            assert_eq!(
                patch,
                is_taken.then(|| json!({"labels": {key: "new"}})),
                "{key}"
            );
        }
    }

    #[test]
    fn ephemeral_containers_are_only_added() {
        let pod = |names: &[&str]| json!({"spec": {"ephemeralContainers": names}});
        assert_eq!(added(&pod(&["a"]), &pod(&["b", "a"])), Ok(json!(["b"])));
        assert!(added(&pod(&["a"]), &pod(&["b"])).is_err());
    }
}
