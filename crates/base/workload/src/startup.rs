//! The time that manifests state for the start of their pods.

use std::time::Duration;

use serde_json::Value;

use crate::list;
use crate::pods::all_pods;
use crate::shipped::is_shipped;

/// The progress deadline that a node fills into a plain Deployment which states none.
const DEFAULT_DEADLINE_SECONDS: u64 = 600;
/// Longer times count as this one.
const SECONDS_MAX: u64 = 24 * 3600;

/// How long a new copy may take to become ready. `base` is the time for scheduling and pulling,
/// which come before any probe.
pub fn time_to_start(manifests: &[Value], base: Duration) -> Duration {
    let of = |manifest: &Value| {
        let spec = &manifest["spec"];
        let pods = all_pods(manifest).unwrap_or_default();
        let probes = pods.iter().map(|pods| of_pod(&pods.template["spec"])).max();
        let probes = probes.map_or(0, |probes| probes + number(spec, "minReadySeconds", 0));
        let deadline = Some(number(spec, "progressDeadlineSeconds", 0))
            .filter(|seconds| *seconds != DEFAULT_DEADLINE_SECONDS || !is_shipped(manifest));
        let probes = base + Duration::from_secs(probes.min(SECONDS_MAX));
        probes.max(Duration::from_secs(deadline.unwrap_or(0)))
    };
    manifests.iter().map(of).max().unwrap_or(base)
}

fn number(fields: &Value, key: &str, default: u64) -> u64 {
    fields[key].as_u64().unwrap_or(default).min(SECONDS_MAX)
}

/// Sidecars start one after the other, and the other containers together.
fn of_pod(spec: &Value) -> u64 {
    let sidecars: u64 = list(spec, "initContainers").iter().map(of_container).sum();
    let containers = list(spec, "containers").iter().map(of_container).max();
    sidecars + containers.unwrap_or(0)
}

fn of_container(container: &Value) -> u64 {
    let probe = &container["startupProbe"];
    let tries = number(probe, "failureThreshold", 3) * number(probe, "periodSeconds", 10);
    let startup = (probe.is_object()).then(|| number(probe, "initialDelaySeconds", 0) + tries);
    let delay = number(&container["readinessProbe"], "initialDelaySeconds", 0);
    startup.unwrap_or(0).max(delay)
}

#[cfg(test)]
mod tests {
    use krake_model::keys::OBJECT;
    use serde_json::json;

    use super::*;

    #[test]
    fn a_copy_gets_the_time_of_its_probes_or_of_its_deadline() {
        let slow = json!({"startupProbe": {"failureThreshold": 120, "initialDelaySeconds": 5}});
        let seconds = |pod: &Value, deadline: Option<u64>, is_plain: bool| {
            let mut manifest = json!({"apiVersion": "apps/v1", "kind": "Deployment",
                "spec": {"progressDeadlineSeconds": deadline, "template": {"spec": pod}}});
            if is_plain {
                manifest["metadata"]["annotations"][OBJECT] = "uid".into();
            }
            time_to_start(&[manifest], Duration::from_secs(300)).as_secs()
        };
        let quick = json!({"containers": [{}]});
        assert_eq!(seconds(&quick, None, false), 300);
        assert_eq!(seconds(&quick, Some(10), false), 300);
        assert_eq!(seconds(&quick, Some(600), false), 600);
        assert_eq!(seconds(&quick, Some(600), true), 300);
        assert_eq!(seconds(&quick, Some(1200), true), 1200);
        assert_eq!(seconds(&quick, Some(u64::MAX), true), SECONDS_MAX);
        let together = json!({"containers": [slow, slow]});
        assert_eq!(seconds(&together, None, false), 300 + 1205);
        let in_turn = json!({"initContainers": [slow], "containers": [slow]});
        assert_eq!(seconds(&in_turn, None, false), 300 + 2410);
    }
}
