//! Computes what an application's manifests need from a site.

use std::collections::BTreeSet;

use krake_model::{Resources, Viewed as _};
use serde_json::Value;

use crate::data::Claims;
use crate::digest;
use crate::jobs::peers::selects;
use crate::jobs::{JobView, comes_to_rest};
use crate::jobs::{has_end, is_run_once};
use crate::machines::{Machine, is_machine};
use crate::pods::{Pods, all_pods};
use crate::requests::{CPU, MEMORY, PODS, Requests};
use crate::scalers::{Scaler, scalers};
use crate::{Unreadable, list};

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
    /// Kinds, as `group/version/Kind` (`v1/ConfigMap` for the core group), and the images of
    /// machines, as `image/NAME`.
    pub kinds: BTreeSet<String>,
    /// Whether the application has volumes that outlive their pods. Their data would stay behind if
    /// it moved.
    pub has_data: bool,
    /// Whether a Job has `krake.dev/run-once`, so that it never starts over for a better site.
    pub once: bool,
    /// Whether it has a Job of a kind that runs once.
    pub has_jobs: bool,
    /// Whether it has such a Job, and nothing that keeps running.
    pub has_only_jobs: bool,
    /// The digests of the Pods of an Application that do not always restart. Empty if something else
    /// keeps running.
    pub last_pods: BTreeSet<String>,
    /// What each Job and Pod needs, by its digest. The first entry stands for all other manifests.
    /// Empty without Jobs and Pods.
    pub runs: Vec<(String, Self)>,
    /// The parts of `resources` that need not be free at the same time.
    pub turns: Vec<Turn>,
}

/// What a Job needs whose pods can run in turn.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Turn {
    /// The requests of all its parallel pods.
    pub all: Resources,
    /// The requests of one of them.
    pub one: Resources,
}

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

    /// What is needed without the Jobs and Pods that have these digests.
    #[must_use]
    pub fn without(&self, ended: &BTreeSet<String>) -> Self {
        let mut rest = self.clone();
        let runs = std::mem::take(&mut rest.runs);
        if !runs.is_empty() {
            (rest.largest, rest.others, rest.turns) = Default::default();
        }
        for (digest, run) in runs {
            if ended.contains(&digest) {
                rest.resources = rest.resources.saturating_sub(&run.resources);
            } else {
                rest.largest = rest.largest.max(&run.largest);
                rest.others.extend(run.others);
                rest.turns.extend(run.turns);
            }
        }
        rest
    }

    /// Lets the Jobs run in turn, so that only the largest one counts. It counts with one pod
    /// unless a site `could_take` all of them beside the other workloads.
    pub fn take_turns(&mut self, could_take: impl Fn(&Resources) -> bool) {
        let turns = std::mem::take(&mut self.turns);
        let rest = (turns.iter()).fold(self.resources, |rest, job| rest.saturating_sub(&job.all));
        let width = |job: &Turn| match could_take(&rest.saturating_add(&job.all)) {
            true => job.all,
            false => job.one,
        };
        let mut largest = turns.iter().fold(Turn::default(), |most, job| Turn {
            all: most.all.max(&width(job)),
            one: most.one.max(&job.one),
        });
        // Two Jobs may each fit a site, but not the same one.
        largest.all = width(&largest);
        self.resources = rest.saturating_add(&largest.all);
        self.turns.push(largest);
    }

    fn add_pods(
        &mut self,
        manifest: &Value,
        (scaler, others): (Option<&Scaler<'_>>, &[Value]),
    ) -> Result<(), Unreadable> {
        if is_machine(manifest) {
            let machine = Machine::read(manifest)?;
            self.resources = self.resources.saturating_add(&machine.resources());
            self.largest = self.largest.max(&machine.largest());
            self.kinds.extend(machine.image_kind());
        }
        all_pods(manifest)?.into_iter().try_for_each(|mut pods| {
            pods.in_turn &= pods.count < 2 || !others.iter().any(|one| selects(one, manifest));
            self.add(pods, scaler)
        })
    }

    fn add(&mut self, mut pods: Pods<'_>, scaler: Option<&Scaler<'_>>) -> Result<(), Unreadable> {
        // An idle workload has to be able to wake up at its site.
        pods.count = pods.count.max(scaler.is_some_and(|it| it.to_zero).into());
        let spec = &pods.template["spec"];
        let requests = Requests::of(spec, &Value::Null);
        if let Some(wrong) = requests.unreadable.iter().find(|wrong| is_refused(wrong)) {
            return Err(Unreadable {
                path: format!("{}.spec{}", pods.pointer.replace('/', "."), wrong.path),
                message: wrong.message.clone(),
            });
        }
        // A pod behind a scheduling gate takes no machine yet.
        if pods.count > 0 && list(spec, "schedulingGates").is_empty() {
            self.largest = self.largest.max(&requests.resources());
            let names = requests.amounts.keys().map(ToString::to_string);
            self.others
                .extend(names.filter(|name| ![CPU, MEMORY, PODS].contains(&name.as_str())));
        }
        let all = requests.resources().times(pods.count);
        self.resources = self.resources.saturating_add(&all);
        if scaler.is_some() {
            self.scaled = self.scaled.saturating_add(&all);
        } else if pods.in_turn && pods.count > 0 {
            let one = requests.resources();
            self.turns.push(Turn { all, one });
        }
        Ok(())
    }
}

/// Adds up what `manifests` need. Kinds that a `CustomResourceDefinition` among them defines need
/// not exist at the site.
///
/// # Errors
/// Requests that are not quantities and invalid numbers of pods, as `(path, message)`.
pub fn needs_of(manifests: &[Value]) -> Result<Needs, Vec<(String, String)>> {
    let mut needs = Needs {
        has_data: Claims::of(manifests).has_data(),
        ..Needs::default()
    };
    needs.has_jobs = manifests.iter().any(|one| JobView::job(one).is_some());
    needs.has_only_jobs = needs.has_jobs && manifests.iter().all(comes_to_rest);
    let others = manifests.iter().filter(|one| !comes_to_rest(one));
    if others.clone().all(|one| JobView::in_queue(one).is_some()) {
        needs.last_pods = others.map(digest).collect();
    }
    let mut errors = Vec::new();
    let own = defined_kinds(manifests);
    needs
        .runs
        .extend(manifests.iter().any(has_end).then(Default::default));
    let scalers: Vec<Scaler<'_>> = scalers(manifests).collect();
    for (index, manifest) in manifests.iter().enumerate() {
        let kind = kind_of(manifest);
        needs.once |= is_run_once(manifest);
        let may_lack = crate::shipped::is_refused(manifest) || crate::custom::is_optional(manifest);
        if !own.contains(&kind) && !may_lack {
            needs.kinds.insert(kind);
        }
        let scaler = scalers.iter().find(|scaler| scaler.scales(manifest));
        let part = if has_end(manifest) {
            needs.runs.push((digest(manifest), Needs::default()));
            needs.runs.last_mut()
        } else {
            needs.runs.first_mut()
        };
        let added = part.map_or(Ok(()), |(_, part)| {
            part.add_pods(manifest, (scaler, manifests))
        });
        if let Err(Unreadable { path, message }) =
            added.and(needs.add_pods(manifest, (scaler, manifests)))
        {
            errors.push((format!("spec.source.manifests[{index}]{path}"), message));
        }
    }
    if errors.is_empty() {
        Ok(needs)
    } else {
        Err(errors)
    }
}

/// Whether an Application has data, by its manifests or by the claims that its site has found.
pub fn has_data(app: &Value) -> bool {
    let manifests = app.manifests();
    !list(&app["status"], "claims").is_empty() || Claims::of(manifests).has_data()
}

/// The `group/version/Kind` of a manifest.
pub fn kind_of(manifest: &Value) -> String {
    let text = |key: &str| manifest[key].as_str().unwrap_or_default();
    format!("{}/{}", text("apiVersion"), text("kind"))
}

fn defined_kinds(manifests: &[Value]) -> BTreeSet<String> {
    let mut kinds = BTreeSet::new();
    for manifest in manifests {
        if manifest.get("kind").and_then(Value::as_str) != Some("CustomResourceDefinition") {
            continue;
        }
        let group = manifest["spec"]["group"].as_str();
        let kind = manifest["spec"]["names"]["kind"].as_str();
        let versions = manifest["spec"]["versions"].as_array();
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

/// Whether a wrong quantity makes the application invalid: the CPU or memory of a container. Stored
/// applications may have other wrong ones, which their site reports.
fn is_refused(wrong: &Unreadable) -> bool {
    let resource = wrong.path.rsplit('.').next();
    wrong.path.contains("].resources.") && matches!(resource, Some(CPU | MEMORY))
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
        let count = |kind| {
            crate::pods::pods_of(&workload_of(kind, 3))
                .unwrap()
                .map(|pods| pods.count)
        };
        let counts = ["Deployment", "DaemonSet", "Other"].map(count);
        assert_eq!(counts, [Some(3), Some(1), None]);
        let scaler = json!({"apiVersion": "autoscaling/v2", "kind": "HorizontalPodAutoscaler",
            "spec": {"maxReplicas": 9, "scaleTargetRef": {"kind": "Deployment", "name": "web"}}});
        let both = [workload_of("Deployment", 2), scaler];
        let most = |all| {
            crate::scalers::scalers_of(&both[0], all)
                .map(|one| one.most)
                .max()
        };
        assert_eq!([most(&both), most(&both[..1])], [Some(9), None]);
        assert_eq!(needs_of(&both).unwrap().with_pods(6).cpu_millis, 600);
        let keda = json!({"apiVersion": "keda.sh/v1alpha1", "kind": "ScaledObject",
            "spec": {"scaleTargetRef": {"name": "web"}}});
        let idle = needs_of(&[workload_of("Deployment", 0), keda]).unwrap();
        assert_eq!(
            [idle.resources.cpu_millis, idle.largest.cpu_millis],
            [100; 2]
        );
    }

    #[test]
    fn only_a_job_can_be_marked_to_run_once() {
        let is_once = |kind: &str, mark: &str| {
            let marked = json!({"apiVersion": "batch/v1", "kind": kind,
                "metadata": {"annotations": {krake_model::keys::RUN_ONCE: mark}}});
            let needs = needs_of(&[marked, workload_of("Deployment", 1)]);
            needs.unwrap().once
        };
        assert!(is_once("Job", "true"));
        assert!(!is_once("Job", "false") && !is_once("CronJob", "true"));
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
    fn jobs_in_turn_need_the_largest_that_a_site_could_take() {
        let job = |pods: u64, subdomain: &str| {
            let container = json!({"resources": {"requests": {"cpu": "4"}}});
            let pod = json!({"subdomain": subdomain, "containers": [container]});
            json!({"apiVersion": "batch/v1", "kind": "Job",
                "spec": {"parallelism": pods, "template": {"spec": pod}}})
        };
        let web = workload_of("Deployment", 1);
        for (manifests, millis) in [
            (vec![job(1, ""); 30], 4000),
            (vec![job(12, "")], 48_000),
            (vec![job(13, "")], 4000),
            (vec![job(12, ""), web.clone()], 4100),
            (vec![job(40, ""), job(3, ""), job(5, ""), web], 20_100),
            (vec![job(13, "peers")], 52_000),
            (vec![job(2, "peers"), job(2, "peers"), job(40, "")], 20_000),
        ] {
            let mut needs = needs_of(&manifests).unwrap().without(&[].into());
            needs.take_turns(|all| all.cpu_millis <= 48_000);
            assert_eq!(needs.resources.cpu_millis, millis, "{manifests:?}");
        }
        let both = [job(5, ""), job(2, "")];
        let mut rest = needs_of(&both).unwrap().without(&[digest(&both[0])].into());
        rest.take_turns(|_| true);
        assert_eq!(rest.resources.cpu_millis, 8000);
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
    fn requests_of_a_whole_pod_and_its_overhead_count() {
        let mut web = workload_of("Deployment", 12);
        let pod = &mut web["spec"]["template"]["spec"];
        pod["resources"] = json!({"requests": {"cpu": 1}, "limits": {"memory": "1Gi"}});
        pod["overhead"] = json!({"cpu": "250m", "memory": "wrong"});
        let needs = needs_of(&[web]).unwrap();
        assert_eq!(needs.resources.cpu_millis, 12 * 1250);
        assert_eq!(needs.resources.memory_bytes, 12 << 30);
        assert_eq!(needs.largest.cpu_millis, 1250);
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
