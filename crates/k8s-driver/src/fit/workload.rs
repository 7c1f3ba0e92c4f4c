//! The pods that a workload will create, read from its manifests.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::core::v1::{NodeSelector, Toleration, TopologySpreadConstraint};
use krake_model::{Resources, Viewed as _};
use krake_workload::jobs::peers::selects;
use krake_workload::list;
use krake_workload::pods::all_pods;
use krake_workload::requests::Requests;
use krake_workload::scalers::scalers_of;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::cluster::{CORDONED, Footprint, NO_EXECUTE, NO_SCHEDULE, Taint, required_terms};
use super::selector::{Labels, Machines, Near, Requirement, Selector};
use crate::kubevirt::launcher;

/// Labels that controllers give to the pods of one version of an object. Constraints that name them
/// count only the pods of that version, and all new pods are of the same one.
const VERSION_LABELS: [(&str, &str); 3] = [
    ("Deployment", "pod-template-hash"),
    ("StatefulSet", "controller-revision-hash"),
    ("DaemonSet", "controller-revision-hash"),
];
/// The value of such a label before the controller has chosen one.
const NEW_VERSION: &str = "(new)";

/// Where the volumes are that a namespace's claims are bound to, by claim. Claims without a volume,
/// and volumes that every machine reaches, are left out.
pub type Volumes = BTreeMap<String, Reach>;

/// The machines that reach a volume.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Reach(pub(super) Vec<Machines>);

impl Reach {
    /// Reads a `PersistentVolume`. `None` if every machine reaches it.
    pub fn read(volume: &Value) -> Option<Self> {
        let required = volume.pointer("/spec/nodeAffinity/required");
        let required = required.and_then(|required| NodeSelector::deserialize(required).ok());
        let mut all: Vec<Machines> = required.iter().map(Machines::from).collect();
        // Older volumes have their place as labels, with several zones as `a__b`.
        for part in ["zone", "region"] {
            let key = format!("topology.kubernetes.io/{part}");
            let labels = volume.pointer("/metadata/labels");
            let value = labels.and_then(|labels| labels.get(&key)?.as_str());
            if let Some(value) = value {
                let values = value.split("__").map(ToOwned::to_owned).collect();
                all.push(Machines::all_of(vec![Requirement::one_of(&key, values)]));
            }
        }
        (!all.is_empty()).then_some(Self(all))
    }
}

/// A topology spread constraint that keeps pods from being placed.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Spread {
    pub(super) key: String,
    pub(super) skew: u64,
    pub(super) domains_min: u64,
    /// `None` selects nothing.
    pods: Option<Selector>,
    /// Count only machines that the pod's node affinity accepts.
    pub(super) honors_affinity: bool,
    /// Count only machines whose taints the pod tolerates.
    pub(super) honors_taints: bool,
}

impl Spread {
    /// Whether an existing pod with these labels counts. Without any condition, none does.
    pub(super) fn counts(&self, labels: &Labels) -> bool {
        let pods = self.pods.as_ref();
        pods.is_some_and(|pods| !pods.is_empty() && pods.matches(labels))
    }

    /// Whether a new pod with these labels counts itself.
    pub(super) fn matches(&self, labels: &Labels) -> bool {
        self.pods.as_ref().is_some_and(|pods| pods.matches(labels))
    }
}

/// A pod that does not exist yet.
#[derive(Debug, Clone)]
pub(super) struct Pod {
    pub(super) footprint: Footprint,
    pub(super) tolerations: Vec<Toleration>,
    /// What `nodeSelector` wants.
    pub(super) labels: Vec<Requirement>,
    pub(super) affinity: Option<Machines>,
    pub(super) volumes: Vec<Machines>,
    /// Pods that must be near it.
    pub(super) attracts: Vec<Near>,
    pub(super) spreads: Vec<Spread>,
}

/// Pods that are all alike.
#[derive(Debug, Clone)]
pub(super) struct Group {
    /// The kind and name of the object that makes them.
    pub(super) object: (String, String),
    pub(super) pod: Pod,
    pub(super) count: u64,
    /// One on each machine that accepts it, instead of `count`.
    pub(super) everywhere: bool,
    /// The names of the pods, if they are known beforehand.
    pub(super) names: Vec<String>,
    /// The label that tells them from the other pods of their object.
    pub(super) label: Option<(&'static str, String)>,
    /// What one pod requests, if the pods can run in turn.
    pub(super) in_turn: Option<Resources>,
}

/// The pods that a workload will create in one namespace.
#[derive(Debug, Clone, Default)]
pub struct Demand {
    /// How people call the workload.
    pub(super) name: String,
    pub(super) namespace: String,
    pub(super) groups: Arc<[Group]>,
    /// Jobs that run after the one in `groups`, in its place.
    pub(super) later: Arc<[Group]>,
}

fn part<T: DeserializeOwned>(spec: &Value, key: &str) -> Result<Option<T>, String> {
    let value = spec.get(key).filter(|value| !value.is_null());
    let read = value.map(|value| T::deserialize(value)).transpose();
    read.map_err(|error| format!("{key}: {error}"))
}

fn spread(constraint: &TopologySpreadConstraint, labels: &Labels) -> Spread {
    let mut pods = constraint.label_selector.as_ref().map(Selector::from);
    for key in constraint.match_label_keys.iter().flatten() {
        if let Some(value) = labels.get(key) {
            pods = pods.map(|pods| pods.and(Requirement::is(key, value)));
        }
    }
    let number = |number: i32| u64::try_from(number).unwrap_or_default();
    Spread {
        key: constraint.topology_key.clone(),
        skew: number(constraint.max_skew),
        domains_min: constraint.min_domains.map_or(1, number),
        pods,
        honors_affinity: constraint.node_affinity_policy.as_deref() != Some("Ignore"),
        honors_taints: constraint.node_taints_policy.as_deref() == Some("Honor"),
    }
}

impl Pod {
    /// Reads the `spec` and the labels of a pod or a pod template.
    fn read(
        spec: &Value,
        mut labels: Labels,
        namespace: &str,
        object: &(String, String),
    ) -> Result<Self, String> {
        let version = VERSION_LABELS.iter().find(|(kind, _)| *kind == object.0);
        if let Some((_, label)) = version {
            labels.insert((*label).to_owned(), NEW_VERSION.to_owned());
        }
        let footprint = Footprint::read(
            spec,
            &Value::Null,
            namespace,
            labels.clone(),
            object.clone(),
        )?;
        let attracts = required_terms(spec, "podAffinity").map_err(|error| error.to_string())?;
        let mut wanted: Vec<Requirement> = part::<Labels>(spec, "nodeSelector")?
            .iter()
            .flatten()
            .map(|(key, value)| Requirement::is(key, value))
            .collect();
        wanted.sort_by(|a, b| a.key.cmp(&b.key));
        let required = "/affinity/nodeAffinity/requiredDuringSchedulingIgnoredDuringExecution";
        let required = spec.pointer(required).filter(|terms| !terms.is_null());
        let required = required.map(NodeSelector::deserialize).transpose();
        let required = required.map_err(|error| format!("affinity: {error}"))?;
        let spreads: Option<Vec<TopologySpreadConstraint>> =
            part(spec, "topologySpreadConstraints")?;
        Ok(Self {
            tolerations: part(spec, "tolerations")?.unwrap_or_default(),
            labels: wanted,
            affinity: required.as_ref().map(Machines::from),
            volumes: Vec::new(),
            attracts: attracts
                .iter()
                .map(|term| Near::new(term, namespace, &labels))
                .collect(),
            spreads: spreads
                .iter()
                .flatten()
                .filter(|one| one.when_unsatisfiable == "DoNotSchedule")
                .map(|one| spread(one, &labels))
                .collect(),
            footprint,
        })
    }

    /// Adds what Kubernetes lets every pod of a `DaemonSet` tolerate.
    fn tolerate_as_daemon(&mut self) {
        for (key, effect) in [
            ("node.kubernetes.io/not-ready", NO_EXECUTE),
            ("node.kubernetes.io/unreachable", NO_EXECUTE),
            ("node.kubernetes.io/disk-pressure", NO_SCHEDULE),
            ("node.kubernetes.io/memory-pressure", NO_SCHEDULE),
            ("node.kubernetes.io/pid-pressure", NO_SCHEDULE),
            (CORDONED, NO_SCHEDULE),
        ] {
            self.tolerations.push(Toleration {
                key: Some(key.to_owned()),
                operator: Some("Exists".to_owned()),
                effect: Some(effect.to_owned()),
                ..Toleration::default()
            });
        }
    }

    /// Whether the same machines are of the right kind for both pods.
    pub(super) fn goes_where(&self, other: &Self) -> bool {
        self.tolerations == other.tolerations
            && self.labels == other.labels
            && self.affinity == other.affinity
            && self.volumes == other.volumes
    }

    pub(super) fn tolerates(&self, taint: &Taint) -> bool {
        self.tolerations.iter().any(|toleration| {
            let is_any = |own: &Option<String>, other: &str| {
                own.as_deref()
                    .is_none_or(|own| own.is_empty() || own == other)
            };
            let value = toleration.value.as_deref().unwrap_or_default();
            let matches = match toleration.operator.as_deref() {
                Some("Exists") => true,
                None | Some("" | "Equal") => value == taint.value,
                _ => false,
            };
            is_any(&toleration.key, &taint.key)
                && is_any(&toleration.effect, &taint.effect)
                && matches
        })
    }
}

/// The claims of a pod.
fn claims(spec: &Value) -> impl Iterator<Item = &str> {
    let volumes = list(spec, "volumes").iter();
    volumes.filter_map(|volume| volume.pointer("/persistentVolumeClaim/claimName")?.as_str())
}

/// Whether pods of `manifests` use a claim.
pub fn uses(manifests: &[Value], claim: &str) -> bool {
    manifests.iter().any(|manifest| {
        let name = manifest.view().try_name();
        let begins = |template: &Value| {
            let template = template.view().try_name();
            let (template, name) = template.zip(name)?;
            let number = claim.strip_prefix(&format!("{template}-{name}-"))?;
            number.parse::<u64>().ok()
        };
        let mut templates = list(&manifest["spec"], "volumeClaimTemplates").iter();
        let launcher = launcher(manifest);
        templates.any(|template| begins(template).is_some())
            || all_pods(launcher.as_ref().unwrap_or(manifest))
                .unwrap_or_default()
                .iter()
                .any(|pods| claims(&pods.template["spec"]).any(|one| one == claim))
    })
}

impl Demand {
    /// Reads the manifests of a workload that runs in `namespace`. `name` is what people call it.
    ///
    /// # Errors
    /// What cannot be read, with the object's name. Kubernetes would refuse it, too.
    pub fn read(
        name: &str,
        namespace: &str,
        manifests: &[Value],
        volumes: &Volumes,
    ) -> Result<Self, String> {
        let mut groups = Vec::new();
        for manifest in manifests {
            let text = |pointer| manifest.pointer(pointer).and_then(Value::as_str);
            let kind = text("/kind").unwrap_or_default().to_owned();
            let object = (kind, text("/metadata/name").unwrap_or_default().to_owned());
            let wrong = |error: String| format!("{} {}: {error}", object.0, object.1);
            let launcher = launcher(manifest);
            let shapes = all_pods(launcher.as_ref().unwrap_or(manifest));
            for shape in shapes.map_err(|error| wrong(error.message))? {
                let spec = &shape.template["spec"];
                if !list(spec, "schedulingGates").is_empty() {
                    continue;
                }
                let labels: Option<Labels> =
                    part(&shape.template["metadata"], "labels").map_err(wrong)?;
                let pod = Pod::read(spec, labels.unwrap_or_default(), namespace, &object);
                let mut pod = pod.map_err(wrong)?;
                if shape.everywhere {
                    pod.tolerate_as_daemon();
                }
                let reached = claims(spec).filter_map(|claim| volumes.get(claim));
                pod.volumes = reached.flat_map(|reach| reach.0.clone()).collect();
                if let Some(name) = spec["nodeName"].as_str() {
                    pod.volumes.push(Machines::named(name));
                }
                let scaled = scalers_of(manifest, manifests).map(|scaler| scaler.needed());
                let count = scaled.fold(shape.count, u64::max);
                let mut group = Group {
                    pod,
                    count,
                    everywhere: shape.everywhere,
                    names: Vec::new(),
                    in_turn: (shape.in_turn
                        && (count < 2 || !manifests.iter().any(|one| selects(one, manifest))))
                    .then(|| Requests::of(spec, &Value::Null).resources()),
                    label: shape.label,
                    object: object.clone(),
                };
                if group.object.0 == "StatefulSet" {
                    groups.extend(with_volumes(&mut group, &manifest["spec"], volumes));
                }
                groups.push(group);
            }
        }
        groups.retain(|group| group.count > 0);
        Ok(Self {
            name: name.to_owned(),
            namespace: namespace.to_owned(),
            groups: groups.into(),
            later: Arc::default(),
        })
    }

    /// Lets the Jobs run in turn, if only the capacity `at_once` is asked for. A Job keeps all its
    /// pods if they are within it, and otherwise one.
    #[must_use]
    pub fn within(self, at_once: Option<Resources>) -> Self {
        let Some(at_once) = at_once else {
            return self;
        };
        let (mut jobs, mut groups): (Vec<_>, Vec<_>) =
            (self.groups.iter().cloned()).partition(|group| group.in_turn.is_some());
        // The cluster's admission may add requests, so for a single Job only its pods are counted.
        let others = groups.iter().map(|group| group.count);
        let pods = others.fold(at_once.pods, u64::saturating_sub);
        let are_several = jobs.len() > 1;
        for job in &mut jobs {
            let all = job.in_turn.unwrap_or_default().times(job.count);
            if job.count > pods || are_several && !all.fits(&at_once) {
                job.count = 1;
            }
        }
        jobs.sort_by_key(|job| {
            let all = job.in_turn.unwrap_or_default().times(job.count);
            (all.cpu_millis, all.memory_bytes, all.pods)
        });
        jobs.dedup_by(|one, other| {
            one.count == other.count
                && one.pod.footprint.requests == other.pod.footprint.requests
                && one.pod.goes_where(&other.pod)
        });
        groups.extend(jobs.pop());
        Self {
            groups: groups.into(),
            later: jobs.into(),
            ..self
        }
    }

    /// The same workload while this is its only Job.
    pub(super) fn during(&self, job: &Group) -> Self {
        let others = self.groups.iter().filter(|group| group.in_turn.is_none());
        Self {
            groups: others.chain([job]).cloned().collect(),
            ..self.clone()
        }
    }
}

/// Takes the pods of a `StatefulSet` that have volumes already out of `group`: each must run where
/// its volumes are.
fn with_volumes(group: &mut Group, spec: &Value, volumes: &Volumes) -> Vec<Group> {
    let templates = list(spec, "volumeClaimTemplates").iter();
    let templates = templates.filter_map(|claim| claim.view().try_name());
    let start = spec["ordinals"]["start"].as_u64();
    let start = start.unwrap_or_default();
    let mut places: BTreeMap<u64, Vec<Machines>> = BTreeMap::new();
    for template in templates {
        let begin = format!("{template}-{}-", group.object.1);
        for (claim, reach) in volumes {
            let number = claim
                .strip_prefix(&begin)
                .and_then(|rest| rest.parse().ok());
            let number = number.filter(|number| (start..start + group.count).contains(number));
            if let Some(number) = number {
                let reach = reach.0.iter().cloned();
                places.entry(number).or_default().extend(reach);
            }
        }
    }
    group.count -= places.len() as u64;
    let single = |(number, machines)| {
        let mut single = group.clone();
        single.count = 1;
        single.names = vec![format!("{}-{number}", group.object.1)];
        single.pod.volumes.extend::<Vec<Machines>>(machines);
        single
    };
    places.into_iter().map(single).collect()
}
