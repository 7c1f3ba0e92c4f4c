//! Warns of a change that restarts pods or machines. Sites give containers variables for some
//! policies, and Kubernetes replaces a pod whose variables change.

use std::collections::BTreeSet;

use krake_model::AppView;
use krake_model::Viewed as _;
use krake_workload::hooks::HOOK;
use krake_workload::machines::resized;
use krake_workload::pods::{pods_of, spec_in};
use krake_workload::{is_custom, list, title};
use serde_json::Value;

/// The most objects that a warning names.
const NAMED_MAX: usize = 5;

/// A variable that sites give to the containers of some applications.
struct Variable {
    name: &'static str,
    /// The setting of a spec for which they give it.
    setting: fn(&Value) -> Option<&'static str>,
    /// Whether they give it to the pods of a manifest.
    reaches: fn(&Value) -> bool,
}

const VARIABLES: [Variable; 2] = [
    Variable {
        name: "KRAKE_EPOCH",
        setting: |spec| {
            (AppView::of_spec(spec).is_exclusive()).then_some("spec.failover.mode: exclusive")
        },
        reaches: |manifest| spec_in(manifest).is_some(),
    },
    Variable {
        name: SITE,
        setting: |spec| {
            let sites = (!spec["placement"]["sites"].is_null()).then_some("spec.placement.sites");
            sites.or((!list(spec, "overrides").is_empty()).then_some("spec.overrides"))
        },
        reaches: lacks_site,
    },
];

/// The variable with the name of the site. A container that sets it keeps its own value.
const SITE: &str = "KRAKE_SITE";

fn lacks_site(manifest: &Value) -> bool {
    let Ok(Some(pods)) = pods_of(manifest) else {
        return false;
    };
    let lists = ["containers", "initContainers"].map(|key| list(&pods.template["spec"], key));
    let mut containers = lists.into_iter().flatten();
    containers.any(|container| list(container, "env").iter().all(|one| one["name"] != SITE))
}

/// Whether an object has pods that its controller replaces when their template changes.
fn replaces_pods(manifest: &Value) -> bool {
    let spec = &manifest["spec"];
    let kind = manifest["kind"].as_str().unwrap_or_default();
    let rolls = matches!(kind, "Deployment" | "StatefulSet" | "DaemonSet")
        || manifest["apiVersion"].as_str().is_some_and(is_custom);
    rolls
        && spec["replicas"] != 0
        && spec["paused"] != true
        && spec["updateStrategy"]["type"] != "OnDelete"
        && !manifest.view().has(HOOK)
}

/// The warnings for a change from `old` to `new`.
pub(super) fn of_change(old: &Value, new: &Value) -> Vec<String> {
    if old.app_view().copies().count() == 0 {
        return Vec::new();
    }
    let before = old
        .manifests()
        .iter()
        .filter(|one| one["spec"]["replicas"] != 0);
    let running: BTreeSet<String> = before.map(title).collect();
    let warning = |variable: &Variable| {
        let (change, setting, effect) = match [old, new].map(|app| (variable.setting)(&app["spec"]))
        {
            [None, Some(setting)] => ("setting", setting, "get"),
            [Some(setting), None] => ("removing", setting, "lose"),
            _ => return None,
        };
        let changed = new
            .manifests()
            .iter()
            .filter(|one| replaces_pods(one) && (variable.reaches)(one));
        let names: Vec<String> = changed
            .map(title)
            .filter(|name| running.contains(name))
            .collect();
        let more = if names.len() > NAMED_MAX {
            " and others"
        } else {
            ""
        };
        Some(format!(
            "{change} {setting} restarts all pods of {}{more}, because their containers {effect} the variable {}",
            names.chunks(NAMED_MAX).next()?.join(", "),
            variable.name
        ))
    };
    let machines = resized(old.manifests(), new.manifests()).into_iter();
    let machines = machines.map(|(_, machine)| {
        let title = machine.title();
        format!(
            "the new size restarts {title}, one replica after the other; the disks keep their data"
        )
    });
    (VARIABLES.iter().filter_map(warning))
        .chain(machines)
        .collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn workload(kind: &str, mut spec: Value, env: &Value) -> Value {
        spec["template"] = json!({"spec": {"containers": [{"name": "main", "env": env}]}});
        json!({"apiVersion": "apps/v1", "kind": kind, "metadata": {"name": "db"}, "spec": spec})
    }

    fn app(manifest: &Value, policy: &Value) -> Value {
        let mut spec = policy.clone();
        spec["source"] = json!({"manifests": [manifest]});
        json!({"spec": spec, "status": {"copies": [{"site": "oslo"}]}})
    }

    #[test]
    fn a_variable_that_comes_or_goes_restarts_pods() {
        let set = workload("StatefulSet", json!({}), &json!([]));
        let told = |old: &Value, new: &Value| of_change(&app(&set, old), &app(&set, new));
        let (none, exclusive) = (json!({}), json!({"failover": {"mode": "exclusive"}}));
        let sites = |count: u32| json!({"placement": {"sites": count}});
        let overrides = json!({"overrides": [{"where": ["oslo"], "patch": {}}]});
        assert_eq!(
            told(&none, &exclusive),
            [
                "setting spec.failover.mode: exclusive restarts all pods of StatefulSet/db, because their containers get the variable KRAKE_EPOCH"
            ]
        );
        for policy in [&exclusive, &sites(1), &sites(2), &overrides] {
            assert_eq!(told(&none, policy).len(), 1, "{policy}");
            assert!(told(policy, &none)[0].starts_with("removing"), "{policy}");
            assert_eq!(told(policy, policy), [""; 0]);
        }
        assert_eq!(told(&sites(1), &sites(2)), [""; 0]);
        assert_eq!(told(&overrides, &sites(2)), [""; 0]);
        assert_eq!(
            told(&none, &json!({"failover": {"mode": "prompt"}})),
            [""; 0]
        );
    }

    #[test]
    fn nothing_is_said_when_no_pod_restarts() {
        let (none, sites) = (json!({}), json!({"placement": {"sites": 2}}));
        for manifest in [
            json!({"apiVersion": "v1", "kind": "ConfigMap"}),
            workload("Deployment", json!({"replicas": 0}), &json!([])),
            workload("Deployment", json!({}), &json!([{"name": SITE}])),
            workload("ReplicaSet", json!({}), &json!([])),
            workload(
                "StatefulSet",
                json!({"updateStrategy": {"type": "OnDelete"}}),
                &json!([]),
            ),
        ] {
            let told = of_change(&app(&manifest, &none), &app(&manifest, &sites));
            assert_eq!(told, [""; 0], "{manifest}");
        }
        let web = workload("Deployment", json!({}), &json!([]));
        let mut unplaced = app(&web, &none);
        unplaced["status"] = json!({});
        assert_eq!(of_change(&unplaced, &app(&web, &sites)), [""; 0]);
    }
}
