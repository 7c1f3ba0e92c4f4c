//! Autoscalers in the version `autoscaling/v1`, which older clients read.

use std::sync::Arc;

use axum::extract::Request;
use krake_kube_api::Kind;
use krake_kube_api::service::asked::Hide;
use krake_workload::list;
use serde_json::{Value, json};

/// The answer to a write. It would lose all metrics but that of the CPU.
pub(crate) const ADVICE: &str = "autoscaling/v1 can only be read here: write the autoscaler with `apiVersion: autoscaling/v2`. \
    `kubectl autoscale` tries that first, and hides its error: add `--dry-run=client -o yaml | kubectl create -f -`";

/// The kind in that version.
pub(crate) fn first_version() -> Option<Kind> {
    Some(Kind {
        version: "v1".to_owned(),
        schema: None,
        categories: Vec::new(),
        ..krake_kube_kinds::find("HorizontalPodAutoscaler")?
    })
}

fn converted(scaler: &Value) -> Value {
    let mut old = scaler.clone();
    for (part, metrics, value, field) in [
        (
            "spec",
            "metrics",
            "target",
            "targetCPUUtilizationPercentage",
        ),
        (
            "status",
            "currentMetrics",
            "current",
            "currentCPUUtilizationPercentage",
        ),
    ] {
        let Some(Value::Object(fields)) = old.get_mut(part) else {
            continue;
        };
        fields.retain(|key, _| ![metrics, "behavior", "conditions"].contains(&&**key));
        let mut all = list(&scaler[part], metrics)
            .iter()
            .map(|it| &it["resource"]);
        let share = all
            .find(|it| it["name"] == "cpu")
            .and_then(|cpu| cpu[value]["averageUtilization"].as_u64());
        fields.extend(share.map(|share| (field.to_owned(), json!(share))));
    }
    old
}

/// Lets a request for that version get its fields. The columns of a table read the stored ones.
pub(super) fn convert(request: &mut Request) {
    if request.uri().path().starts_with("/apis/autoscaling/v1/")
        && !super::dependents::wants_table(request.headers())
    {
        let convert = |scaler: &Value| Some(converted(scaler));
        request.extensions_mut().insert(Hide(Arc::new(convert)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_share_of_the_cpu_is_shown() {
        let metric = |name: &str| json!({"resource": {"name": name, "target": {"averageUtilization": name.len()}}});

        let scaler = json!({"spec": {"maxReplicas": 5, "behavior": {}, "metrics": [metric("memory"), metric("cpu")]}});
        let wanted = json!({"spec": {"maxReplicas": 5, "targetCPUUtilizationPercentage": 3}});
        assert_eq!(converted(&scaler), wanted);
    }
}
