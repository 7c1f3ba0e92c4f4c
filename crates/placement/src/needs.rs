//! Computes what an application's manifests need from a site.

use std::collections::{BTreeMap, BTreeSet};

use krake_model::application::AppKey;
use krake_model::resources::{Resources, parse_quantity, parse_quantity_millis};
use serde_json::Value;

/// The capacity and API kinds that an application needs.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Needs {
    /// The requests of all pods together.
    pub resources: Resources,
    /// The most that one pod needs, for each resource by itself.
    pub largest: Resources,
    /// The names of other resources that pods request, such as `nvidia.com/gpu`.
    pub others: BTreeSet<String>,
    /// The part of `resources` that belongs to pods whose number an autoscaler decides.
    pub scaled: Resources,
    /// Kinds, as `group/version/Kind` (`v1/ConfigMap` for the core group).
    pub kinds: BTreeSet<String>,
    /// Whether the application has volumes that outlive their pods. Their data would stay behind if
    /// it moved.
    pub has_data: bool,
    /// Whether a Job is marked with [`RUN_ONCE`], so that it never starts over for a better site.
    pub once: bool,
}

/// The annotation of a Job that must not run again when its application could move to a better
/// site. Its value is `"true"`.
pub const RUN_ONCE: &str = "krake.dev/run-once";

/// Kinds that decide how many pods another object has.
const SCALERS: [&str; 2] = ["/HorizontalPodAutoscaler", "/ScaledObject"];

impl Needs {
    /// What the application needs while `running` pods of it exist at its site. Autoscalers may
    /// have created more pods than the manifests say.
    pub fn with_pods(&self, running: u64) -> Resources {
        let fixed = self.resources.saturating_sub(&self.scaled);
        let pods = self.scaled.pods.max(1);
        let now = running.saturating_sub(fixed.pods).max(self.scaled.pods);
        let share = |all: u64| all.saturating_mul(now) / pods;
        fixed.saturating_add(&Resources {
            cpu_millis: share(self.scaled.cpu_millis),
            memory_bytes: share(self.scaled.memory_bytes),
            pods: share(self.scaled.pods),
        })
    }
}

/// The most pods of a `ScaledObject` that sets no number.
const SCALED_OBJECT_PODS_MAX: u64 = 100;

/// Kind and name of the objects that autoscalers among `manifests` scale, with their most pods.
fn scaled(manifests: &[Value]) -> BTreeMap<(&str, &str), u64> {
    let is_scaler = |manifest: &&Value| {
        let kind = kind_of(manifest);
        SCALERS.iter().any(|scaler| kind.ends_with(scaler))
    };
    let mut targets = BTreeMap::new();
    for manifest in manifests.iter().filter(is_scaler) {
        let spec = &manifest["spec"];
        let target = &spec["scaleTargetRef"];
        // The target of a ScaledObject is a Deployment unless it says otherwise.
        let kind = target["kind"].as_str().unwrap_or("Deployment");
        let most = spec["maxReplicas"]
            .as_u64()
            .or(spec["maxReplicaCount"].as_u64());
        if let Some(name) = target["name"].as_str() {
            let known = targets.entry((kind, name)).or_default();
            *known = most.unwrap_or(SCALED_OBJECT_PODS_MAX).max(*known);
        }
    }
    targets
}

fn kind_and_name(manifest: &Value) -> Option<(&str, &str)> {
    let name = manifest["metadata"]["name"].as_str();
    manifest["kind"].as_str().zip(name)
}

/// The most pods that autoscalers among `manifests` can give to one of them, or 0.
pub fn most_pods(manifest: &Value, manifests: &[Value]) -> u64 {
    let most = kind_and_name(manifest).and_then(|name| scaled(manifests).get(&name).copied());
    most.unwrap_or(0)
}

/// The spec of the pods that a manifest creates, and their number.
pub fn pods_of(manifest: &Value) -> Option<(&Value, u64)> {
    let pods = workload(manifest, "").ok()??;
    Some((pods.template, pods.count))
}

/// Adds up what `manifests` need. Kinds that a `CustomResourceDefinition` among them defines need
/// not exist at the site.
///
/// # Errors
/// Requests that are not quantities and invalid numbers of pods, as `(path, message)`.
pub fn needs_of(manifests: &[Value]) -> Result<Needs, Vec<(String, String)>> {
    let mut needs = Needs::default();
    let mut errors = Vec::new();
    let own = defined_kinds(manifests);
    let scaled = scaled(manifests);
    for (index, manifest) in manifests.iter().enumerate() {
        let kind = kind_of(manifest);
        needs.has_data |= keeps_data(manifest, &kind);
        needs.once |=
            kind == "batch/v1/Job" && manifest["metadata"]["annotations"][RUN_ONCE] == "true";
        if !own.contains(&kind) {
            needs.kinds.insert(kind);
        }
        let path = format!("spec.source.manifests[{index}]");
        match workload(manifest, &path) {
            Ok(Some(Pods {
                template,
                each,
                count,
            })) => {
                // A pod behind a scheduling gate takes no machine yet.
                if count > 0 && list(template, "schedulingGates").is_empty() {
                    needs.largest = needs.largest.max(&each);
                    needs.others.extend(others(template));
                }
                let resources = each.times(count);
                needs.resources = needs.resources.saturating_add(&resources);
                if kind_and_name(manifest).is_some_and(|name| scaled.contains_key(&name)) {
                    needs.scaled = needs.scaled.saturating_add(&resources);
                }
            }
            Ok(None) => {}
            Err(error) => errors.push(error),
        }
    }
    if errors.is_empty() {
        Ok(needs)
    } else {
        Err(errors)
    }
}

/// The name of an Application, if it has volumes and runs at `site`. Without the site, it restarts
/// elsewhere with empty ones.
pub fn with_volumes_at(app: &Value, site: &str) -> Option<AppKey> {
    let mut copies = app["status"]["copies"].as_array()?.iter();
    copies.find(|copy| copy["site"] == site && copy["role"] == "active")?;
    let needs = needs_of(app["spec"]["source"]["manifests"].as_array()?).ok()?;
    let text = |name: &str| app["metadata"][name].as_str().unwrap_or_default();
    let key = || AppKey::new(text("namespace"), text("name"));
    needs.has_data.then(key)
}

fn keeps_data(manifest: &Value, kind: &str) -> bool {
    let claims = manifest.pointer("/spec/volumeClaimTemplates");
    match kind {
        "v1/PersistentVolumeClaim" => true,
        "apps/v1/StatefulSet" => claims
            .and_then(Value::as_array)
            .is_some_and(|claims| !claims.is_empty()),
        _ => false,
    }
}

/// The `group/version/Kind` of a manifest.
pub fn kind_of(manifest: &Value) -> String {
    let text = |key: &str| {
        manifest
            .get(key)
            .and_then(Value::as_str)
            .unwrap_or_default()
    };
    format!("{}/{}", text("apiVersion"), text("kind"))
}

fn defined_kinds(manifests: &[Value]) -> BTreeSet<String> {
    let mut kinds = BTreeSet::new();
    for manifest in manifests {
        if manifest.get("kind").and_then(Value::as_str) != Some("CustomResourceDefinition") {
            continue;
        }
        let group = manifest.pointer("/spec/group").and_then(Value::as_str);
        let kind = manifest.pointer("/spec/names/kind").and_then(Value::as_str);
        let versions = manifest.pointer("/spec/versions").and_then(Value::as_array);
        if let (Some(group), Some(kind), Some(versions)) = (group, kind, versions) {
            for version in versions {
                if let Some(name) = version.get("name").and_then(Value::as_str) {
                    kinds.insert(format!("{group}/{name}/{kind}"));
                }
            }
        }
    }
    kinds
}

type Problem = (String, String);

/// Equal pods that an object creates.
struct Pods<'a> {
    template: &'a Value,
    each: Resources,
    count: u64,
}

fn workload<'a>(manifest: &'a Value, path: &str) -> Result<Option<Pods<'a>>, Problem> {
    let kind = manifest.get("kind").and_then(Value::as_str).unwrap_or("");
    let api = manifest
        .get("apiVersion")
        .and_then(Value::as_str)
        .unwrap_or("");
    // Kubernetes keeps these numbers in 32 bits.
    let count = |pointer: &str| match manifest.pointer(pointer) {
        None | Some(Value::Null) => Ok(1),
        Some(value) => value
            .as_u64()
            .filter(|count| i32::try_from(*count).is_ok())
            .ok_or_else(|| {
                let mut shown = value.to_string();
                shown.truncate(shown.floor_char_boundary(40));
                let message = format!("`{shown}` is not a number of pods: write 0 to {}", i32::MAX);
                (format!("{path}{}", pointer.replace('/', ".")), message)
            }),
    };
    let is_off =
        |spec: &str| manifest.pointer(&format!("{spec}/suspend")) == Some(&Value::Bool(true));
    // A Job never has more pods than it still has to complete, and none while it is suspended.
    let job = |spec: &str| {
        let parallelism = count(&format!("{spec}/parallelism"))?;
        let completions = format!("{spec}/completions");
        let is_set = manifest
            .pointer(&completions)
            .is_some_and(|set| !set.is_null());
        let most = if is_set {
            count(&completions)?
        } else {
            parallelism
        };
        let pods = if is_off(spec) {
            0
        } else {
            parallelism.min(most)
        };
        Ok::<_, Problem>(pods)
    };
    let (pointer, copies) = match (api, kind) {
        ("v1", "Pod") => ("/spec", 1),
        ("apps/v1", "Deployment" | "StatefulSet" | "ReplicaSet")
        | ("v1", "ReplicationController") => ("/spec/template/spec", count("/spec/replicas")?),
        // A DaemonSet has one pod on each machine, so at least one.
        ("apps/v1", "DaemonSet") => ("/spec/template/spec", 1),
        ("batch/v1", "Job") => ("/spec/template/spec", job("/spec")?),
        ("batch/v1", "CronJob") => {
            let pods = job("/spec/jobTemplate/spec")?;
            let pods = if is_off("/spec") { 0 } else { pods };
            ("/spec/jobTemplate/spec/template/spec", pods)
        }
        _ => return Ok(None),
    };
    let Some(template) = manifest.pointer(pointer) else {
        return Ok(None);
    };
    let path = format!("{path}{}", pointer.replace('/', "."));
    Ok(Some(Pods {
        template,
        each: pod_needs(template, &path)?,
        count: copies,
    }))
}

/// The names of resources besides CPU and memory that a pod requests.
fn others(pod: &Value) -> impl Iterator<Item = String> {
    let containers = ["containers", "initContainers"].map(|field| list(pod, field));
    let containers = containers.into_iter().flatten();
    let requested = containers.flat_map(|container| {
        let kinds = ["requests", "limits"].into_iter();
        kinds.filter_map(|kind| container.get("resources")?.get(kind)?.as_object())
    });
    let requested = requested.flatten();
    let is_other = |(name, amount): &(&String, &Value)| {
        let is_none = amount.as_u64() == Some(0) || amount.as_str() == Some("0");
        !matches!(name.as_str(), "cpu" | "memory") && !is_none
    };
    requested.filter(is_other).map(|(name, _)| name.clone())
}

fn pod_needs(pod: &Value, path: &str) -> Result<Resources, Problem> {
    let of = |field: &str| -> Result<Vec<Resources>, Problem> {
        let all = list(pod, field).iter().enumerate();
        let needs =
            all.map(|(index, one)| container_needs(one, &format!("{path}.{field}[{index}]")));
        needs.collect()
    };
    let (containers, init) = (of("containers")?, of("initContainers")?);
    let is_sidecar = |one: &Value| one["restartPolicy"] == "Always";
    let sidecars = list(pod, "initContainers").iter().map(is_sidecar);
    let init: Vec<_> = init.into_iter().zip(sidecars).collect();
    Ok(Resources::of_pod(&containers, &init))
}

fn list<'a>(value: &'a Value, key: &str) -> &'a [Value] {
    value
        .get(key)
        .and_then(Value::as_array)
        .map_or(&[], Vec::as_slice)
}

fn container_needs(container: &Value, path: &str) -> Result<Resources, Problem> {
    // A limit without a request is also the request.
    let wanted = |name: &str| {
        ["requests", "limits"].into_iter().find_map(|kind| {
            let value = container.pointer(&format!("/resources/{kind}/{name}"))?;
            let text = match value {
                Value::String(text) => text.clone(),
                other => other.to_string(),
            };
            Some((format!("{path}.resources.{kind}.{name}"), text))
        })
    };
    let read = |name: &str, parse: fn(&str) -> Option<u64>| match wanted(name) {
        None => Ok(0),
        Some((path, text)) => parse(&text).ok_or_else(|| {
            let message = format!("`{text}` is not a quantity, such as 500m or 128Mi");
            (path, message)
        }),
    };
    Ok(Resources {
        cpu_millis: read("cpu", |text| parse_quantity_millis(text).ok())?,
        memory_bytes: read("memory", |text| parse_quantity(text).ok())?,
        pods: 0,
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn more_pods_than_the_manifests_say_count_where_something_makes_them() {
        let workload = |kind: &str, name: &str, cpu: &str| {
            let container = json!({"name": "c", "resources": {"requests": {"cpu": cpu}}});
            json!({"apiVersion": "apps/v1", "kind": kind, "metadata": {"name": name},
                "spec": {"template": {"spec": {"containers": [container]}}}})
        };
        let mut manifests = vec![
            workload("Deployment", "web", "100m"),
            workload("StatefulSet", "db", "4"),
        ];
        let fixed = needs_of(&manifests).unwrap();
        assert_eq!(fixed.with_pods(11).cpu_millis, 4100);
        let target = json!({"apiVersion": "apps/v1", "kind": "Deployment", "name": "web"});
        manifests.push(
            json!({"apiVersion": "autoscaling/v2", "kind": "HorizontalPodAutoscaler",
                "metadata": {"name": "web"}, "spec": {"scaleTargetRef": target}}),
        );
        let scaled = needs_of(&manifests).unwrap();
        let taken = [0, 2, 11].map(|pods| scaled.with_pods(pods).cpu_millis);
        assert_eq!(taken, [4100, 4100, 5000]);
    }

    fn workload_of(kind: &str, replicas: u64) -> Value {
        let container = json!({"name": "c", "resources": {"requests": {"cpu": "100m"}}});
        json!({"apiVersion": "apps/v1", "kind": kind, "metadata": {"name": "web"},
            "spec": {"replicas": replicas, "template": {"spec": {"containers": [container]}}}})
    }

    #[test]
    fn pods_are_counted_by_kind_and_by_what_an_autoscaler_allows() {
        let count = |kind| pods_of(&workload_of(kind, 3)).map(|(_, count)| count);
        let counts = ["Deployment", "DaemonSet", "Other"].map(count);
        assert_eq!(counts, [Some(3), Some(1), None]);
        let scaler = json!({"apiVersion": "autoscaling/v2", "kind": "HorizontalPodAutoscaler",
            "spec": {"maxReplicas": 9, "scaleTargetRef": {"kind": "Deployment", "name": "web"}}});
        let both = [workload_of("Deployment", 2), scaler];
        assert_eq!(most_pods(&both[0], &both), 9);
        assert_eq!(most_pods(&both[0], &both[..1]), 0);
        assert_eq!(needs_of(&both).unwrap().with_pods(6).cpu_millis, 600);
    }

    #[test]
    fn only_a_job_can_be_marked_to_run_once() {
        let is_once = |kind: &str, mark: &str| {
            let marked = json!({"apiVersion": "batch/v1", "kind": kind,
                "metadata": {"annotations": {RUN_ONCE: mark}}});
            let needs = needs_of(&[marked, workload_of("Deployment", 1)]);
            needs.unwrap().once
        };
        assert!(is_once("Job", "true"));
        assert!(!is_once("Job", "false") && !is_once("CronJob", "true"));
    }

    #[test]
    fn volumes_are_where_the_active_copy_is() {
        let claim = json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim"});
        let copies = [("oslo", "active"), ("lund", "deleting")];
        let copies = copies.map(|(site, role)| json!({"site": site, "role": role}));
        let app = json!({"metadata": {"namespace": "team", "name": "db"},
            "spec": {"source": {"manifests": [claim]}}, "status": {"copies": copies}});
        let found = ["oslo", "lund"].map(|site| with_volumes_at(&app, site));
        assert_eq!(found, [Some(AppKey::new("team", "db")), None]);
    }

    #[test]
    fn a_job_needs_room_for_the_pods_that_it_can_have_at_once() {
        let pods = |kind: &str, spec: Value| {
            let spec = match kind {
                "CronJob" => json!({"jobTemplate": {"spec": spec}, "suspend": spec["off"]}),
                _ => spec,
            };
            let manifest = json!({"apiVersion": "batch/v1", "kind": kind, "spec": spec});
            needs_of(&[manifest]).unwrap().resources.pods
        };
        let template = json!({"spec": {"containers": [{}]}});
        for kind in ["Job", "CronJob"] {
            for (parallelism, completions, suspend, expected) in [
                (json!(100), json!(2), false, 2),
                (json!(3), json!(10), false, 3),
                (json!(3), Value::Null, false, 3),
                (Value::Null, json!(10), false, 1),
                (json!(3), json!(10), true, 0),
            ] {
                let spec = json!({"parallelism": parallelism, "completions": completions,
                    "suspend": suspend, "template": template});
                assert_eq!(pods(kind, spec.clone()), expected, "{kind} {spec}");
            }
        }
        assert_eq!(
            pods("CronJob", json!({"off": true, "template": template})),
            0
        );
    }

    #[test]
    fn data_is_in_volumes_that_outlive_pods() {
        let has_data = |kind: &str, spec: Value| {
            let (api, kind) = kind.rsplit_once('/').unwrap();
            let manifest = json!({"apiVersion": api, "kind": kind, "spec": spec});
            needs_of(&[manifest]).unwrap().has_data
        };
        let claims = json!({"volumeClaimTemplates": [{"metadata": {"name": "data"}}]});
        assert!(has_data("v1/PersistentVolumeClaim", json!({})));
        assert!(has_data("apps/v1/StatefulSet", claims));
        assert!(!has_data("apps/v1/StatefulSet", json!({})));
        assert!(!has_data("apps/v1/Deployment", json!({})));
    }

    #[test]
    fn requests_are_summed_over_replicas_and_containers() {
        let needs = needs_of(&[
            json!({"apiVersion": "apps/v1", "kind": "Deployment", "spec": {"replicas": 3, "template": {"spec": {
                "containers": [
                    {"resources": {"requests": {"cpu": "250m", "memory": "64Mi"}}},
                    {"resources": {"limits": {"cpu": 1}}}
                ],
                "initContainers": [{"resources": {"requests": {"memory": "1Gi"}}}]
            }}}}),
            json!({"apiVersion": "v1", "kind": "ConfigMap"}),
        ])
        .unwrap();
        assert_eq!(needs.resources.cpu_millis, 3 * 1250);
        assert_eq!(needs.resources.memory_bytes, 3 << 30);
        assert_eq!(needs.resources.pods, 3);
        assert!(needs.kinds.contains("apps/v1/Deployment"));
        assert!(needs.kinds.contains("v1/ConfigMap"));
    }

    #[test]
    fn sidecars_run_beside_the_containers() {
        let container = |cpu: &str, memory: &str| json!({"resources": {"requests": {"cpu": cpu, "memory": memory}}});
        let mut sidecar = container("500m", "100Mi");
        sidecar["restartPolicy"] = json!("Always");
        let needs = needs_of(&[json!({"apiVersion": "v1", "kind": "Pod", "spec": {
            "containers": [container("500m", "100Mi")],
            "initContainers": [sidecar, container("250m", "1000Mi")],
        }})]);
        let resources = needs.unwrap().resources;
        assert_eq!(resources.cpu_millis, 1000);
        assert_eq!(resources.memory_bytes, 1100 << 20);
    }

    #[test]
    fn the_largest_pod_and_the_names_of_other_resources_are_known() {
        let set = |kind: &str, replicas: u64, resources: Value| {
            let pod = json!({"containers": [{"resources": resources}]});
            json!({"apiVersion": "apps/v1", "kind": kind, "spec": {"replicas": replicas, "template": {"spec": pod}}})
        };
        let needs = needs_of(&[
            set(
                "Deployment",
                3,
                json!({"requests": {"cpu": "2", "memory": "1Gi"}}),
            ),
            set(
                "StatefulSet",
                1,
                json!({"requests": {"cpu": "1", "memory": "4Gi"},
                "limits": {"nvidia.com/gpu": 1, "a.org/fpga": "0"}}),
            ),
            set(
                "Deployment",
                0,
                json!({"requests": {"cpu": "64", "a.org/asic": 1}}),
            ),
        ]);
        let needs = needs.unwrap();
        let largest = (
            needs.largest.cpu_millis,
            needs.largest.memory_bytes,
            needs.largest.pods,
        );
        assert_eq!(largest, (2000, 4 << 30, 1));
        assert_eq!(needs.others, ["nvidia.com/gpu".to_owned()].into());
    }

    #[test]
    fn a_bad_quantity_is_named_with_its_path() {
        let errors = needs_of(&[json!({"apiVersion": "v1", "kind": "Pod", "spec": {
            "containers": [{"resources": {"requests": {"cpu": "lots"}}}]}})])
        .unwrap_err();
        assert_eq!(
            errors[0].0,
            "spec.source.manifests[0].spec.containers[0].resources.requests.cpu"
        );
    }

    #[test]
    fn a_number_of_pods_that_is_none_is_named_with_its_path() {
        for replicas in [
            json!(-5),
            json!(1e23),
            json!("3"),
            json!(2.5),
            json!(1_u64 << 31),
        ] {
            let errors = needs_of(&[json!({"apiVersion": "apps/v1", "kind": "Deployment", "spec": {"replicas": replicas}})])
                .unwrap_err();
            assert_eq!(errors[0].0, "spec.source.manifests[0].spec.replicas");
        }
    }

    #[test]
    fn a_kind_the_app_brings_itself_is_not_asked_of_the_site() {
        let needs = needs_of(&[
            json!({"apiVersion": "apiextensions.k8s.io/v1", "kind": "CustomResourceDefinition", "spec": {
                "group": "example.org", "names": {"kind": "Widget"}, "versions": [{"name": "v1"}]}}),
            json!({"apiVersion": "example.org/v1", "kind": "Widget"}),
        ])
        .unwrap();
        assert!(!needs.kinds.contains("example.org/v1/Widget"));
    }
}
