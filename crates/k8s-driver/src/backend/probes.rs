//! Asks the API server what its admission does to the pods of a workload, with a dry run of one
//! pod for each template. What cannot be checked is no refusal.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use futures::future::{BoxFuture, FutureExt};
use futures::stream::{self, StreamExt, TryStreamExt};
use krake_driver::{BackendError, Code, Workload};
use krake_model::Viewed as _;
use krake_workload::pods::pods_of;
use krake_workload::pods::{Pods, all_pods};
use krake_workload::{digest, list, title};
use kube::api::{DynamicObject, ListParams, Patch, PatchParams, PostParams};
use serde_json::{Map, Value, json};
use tracing::debug;

use super::{AT_ONCE, Inner, MANAGER, PodSecurity};
use crate::cluster::call;
use crate::ledger::POD_SECURITY_LABEL;
use crate::openshift::{self, NO_CONSTRAINT};

/// How long the checks may take. The owner waits three seconds for the site's answer.
const PROBE_TIME: Duration = Duration::from_secs(2);
/// How long an answer is kept: longer than a promise of room lasts.
const ANSWER_AGE: Duration = Duration::from_secs(120);
/// The fields of a pod that decide where it fits, besides the resources of its containers.
const FITTING: [&str; 6] = [
    "affinity",
    "nodeSelector",
    "overhead",
    "resources",
    "tolerations",
    "topologySpreadConstraints",
];
/// Parts of refusals that concern the probe, and not the pods of the workload.
const OF_PROBE: [&str; 3] = ["cannot create resource", "service account", "dry run"];
/// Parts of refusals that are the same in each namespace of the site.
const OF_CLUSTER: [&str; 3] = ["RuntimeClass", "PriorityClass", "PodSecurity"];

/// What the cluster has answered lately.
#[derive(Debug, Default)]
pub(super) struct Probed {
    /// What admission makes of a template, by namespace and digest. As JSON, which is smaller.
    specs: BTreeMap<(String, String), (Instant, String)>,
    /// The quotas of the namespaces that have some.
    pub(super) quotas: BTreeMap<String, Vec<DynamicObject>>,
}

impl Probed {
    pub(super) fn forget_old(&mut self) {
        self.specs.retain(|_, (at, _)| at.elapsed() < ANSWER_AGE);
    }

    /// A manifest with its pods as the cluster would create them, as far as that is known.
    pub(super) fn admitted(&self, namespace: &str, manifest: &Value) -> Value {
        let mut admitted = manifest.clone();
        for pods in all_pods(manifest).unwrap_or_default() {
            if let Some((_, answer)) = self
                .specs
                .get(&(namespace.to_owned(), digest(pods.template)))
                && let Some(Value::Object(spec)) =
                    admitted.pointer_mut(&format!("{}/spec", pods.pointer))
            {
                spec.extend(serde_json::from_str::<Map<String, Value>>(answer).unwrap_or_default());
            }
        }
        admitted
    }
}

/// The parts of a pod's spec that decide where it fits.
fn fitting(spec: &Value) -> Value {
    let part = |object: &Value, keys: &[&str]| {
        let fields = keys
            .iter()
            .filter_map(|key| Some(((*key).to_owned(), object.get(key)?.clone())));
        Value::Object(fields.collect())
    };
    let mut parts = part(spec, &FITTING);
    for key in ["containers", "initContainers"] {
        let containers = list(spec, key).iter();
        parts[key] = containers
            .map(|one| part(one, &["name", "ports", "resources", "restartPolicy"]))
            .collect();
    }
    parts
}

/// Whether a workload brings an object of this kind, with this name if one is given.
pub(super) fn brings(workload: &Workload, kind: &str, name: Option<&Value>) -> bool {
    let mut components = workload.components.iter();
    components.any(|one| one["kind"] == kind && name.is_none_or(|name| one.view().name() == *name))
}

/// A pod as the controller of `manifest` would create it, without references to what the workload
/// itself brings.
fn pod_of(workload: &Workload, manifest: &Value, template: &Value) -> Option<Value> {
    let mut spec = template["spec"].as_object()?.clone();
    for (key, kind) in [
        ("priorityClassName", "PriorityClass"),
        ("runtimeClassName", "RuntimeClass"),
    ] {
        if spec
            .get(key)
            .is_some_and(|name| brings(workload, kind, Some(name)))
        {
            spec.remove(key);
        }
    }
    let claims = list(&manifest["spec"], "volumeClaimTemplates")
        .iter()
        .map(|claim| {
            let name = &claim["metadata"]["name"];
            json!({"name": name, "persistentVolumeClaim": {"claimName": name}})
        });
    let mut volumes: Vec<Value> = claims.collect();
    let own = list(&template["spec"], "volumes").iter();
    let own: Vec<&Value> = own
        .filter(|own| volumes.iter().all(|claim| claim["name"] != own["name"]))
        .collect();
    volumes.extend(own.into_iter().cloned());
    spec.insert("volumes".to_owned(), volumes.into());
    let name = manifest.view().try_name()?;
    let mut metadata = json!({"generateName": format!("{name}-")});
    for key in ["labels", "annotations"] {
        if let Some(words) = template["metadata"].get(key) {
            metadata[key] = words.clone();
        }
    }
    // Policies may refuse pods that no controller looks after.
    let owner = match manifest["kind"].as_str()? {
        "Pod" => None,
        "Deployment" => Some("ReplicaSet"),
        "CronJob" => Some("Job"),
        kind => Some(kind),
    };
    if let Some(kind) = owner {
        metadata["ownerReferences"] = json!([{"apiVersion": manifest["apiVersion"], "kind": kind,
            "name": name, "uid": workload.uid, "controller": true}]);
    }
    Some(json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata, "spec": spec}))
}

/// Whether the refusal of a probe holds for the pods of the workload.
fn holds(error: &BackendError, workload: &Workload) -> bool {
    let says = |words: &str| error.message.contains(words);
    // An object that the pod needs may come with the workload. A class does not.
    let may_come = says("not found") && !says("RuntimeClass")
        || (says("failed quota") || says(" usage per ") || says(" ratio per "))
            && brings(workload, "LimitRange", None);
    matches!(error.code, Code::Forbidden | Code::NoCapacity)
        && !may_come
        && !OF_PROBE.iter().any(|words| says(words))
}

impl Inner {
    /// Refuses a workload whose pods or claims the cluster would refuse, and notes its answers.
    pub(super) async fn probe(&self, workload: &Workload) -> Result<(), BackendError> {
        let namespace = self.place_of(workload);
        let manifests = self.to_run(workload);
        let has_pods = |manifest: &&&Value| {
            all_pods(manifest).is_ok_and(|all| all.iter().any(|pods| pods.count > 0))
        };
        let pods = async {
            let with_pods: Vec<&&Value> = manifests.iter().filter(has_pods).collect();
            if with_pods.is_empty() {
                return Ok(());
            }
            let at = match self
                .probing_place(&workload.app.namespace, &namespace)
                .await
                .map_err(|error| self.projects_after(error))
            {
                Ok(at) => at,
                // A node that has only projects probes in that of the application.
                Err(Ok(_))
                    if self
                        .ensure_namespace(&namespace, &workload.app)
                        .await
                        .is_ok() =>
                {
                    namespace.clone()
                }
                Err(_) => return Ok(()),
            };
            let probes: Vec<BoxFuture<'_, _>> = with_pods
                .into_iter()
                .map(|manifest| self.probe_pod(workload, manifest, &at).boxed())
                .collect();
            stream::iter(probes).buffered(AT_ONCE).try_collect().await
        };
        let classes = self.check_classes(workload, &manifests, &namespace);
        let quotas = self.read_quotas(&namespace).map(Ok);
        let all = async { tokio::try_join!(pods, classes, quotas).map(drop) };
        tokio::time::timeout(PROBE_TIME, all)
            .await
            .unwrap_or(Ok(()))
    }

    /// The same for one changed object of an application that is here.
    pub(super) async fn probe_change(
        &self,
        workload: &Workload,
        manifest: &Value,
    ) -> Result<(), BackendError> {
        if matches!(pods_of(manifest), Ok(Some(pods)) if pods.count == 0) {
            return Ok(());
        }
        self.probe_pod(workload, manifest, &self.place_of(workload))
            .await
    }

    /// The namespace for probes: that of the application, or one for this purpose while the
    /// application's does not exist. It has no objects.
    async fn probing_place(&self, of: &str, namespace: &str) -> Result<String, BackendError> {
        let exists = self.namespaces.lock().contains(namespace)
            || (self.read_namespace(namespace).await?)
                .is_some_and(|found| found.metadata.deletion_timestamp.is_none());
        if exists {
            return Ok(namespace.to_owned());
        }
        let (own, wish) = (self.config.pod_security, self.confinement.pod_security(of));
        self.probes_namespace(own.max(wish.unwrap_or(own))).await
    }

    /// The namespace for probes that has this level.
    pub(super) async fn probes_namespace(
        &self,
        level: PodSecurity,
    ) -> Result<String, BackendError> {
        let (api, what) = (
            self.core("Namespace", None).await?,
            "looking for a namespace",
        );
        let level = level.name();
        let name = format!("probes-for-krake-{level}");
        if self.read_namespace(&name).await?.is_none() {
            let object = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name,
                "labels": {POD_SECURITY_LABEL: level, "app.kubernetes.io/managed-by": "krake"}}});
            call(
                what,
                api.patch(&name, &PatchParams::apply(MANAGER), &Patch::Apply(&object)),
            )
            .await?;
            // Pods need it, and Kubernetes takes a moment to create it.
            let account = json!({"apiVersion": "v1", "kind": "ServiceAccount", "metadata": {"name": "default"}});
            let accounts = self.core("ServiceAccount", Some(&name)).await?;
            call(
                what,
                accounts.patch(
                    "default",
                    &PatchParams::apply(MANAGER),
                    &Patch::Apply(&account),
                ),
            )
            .await?;
        }
        Ok(name)
    }

    async fn probe_pod(
        &self,
        workload: &Workload,
        manifest: &Value,
        at: &str,
    ) -> Result<(), BackendError> {
        for pods in all_pods(manifest).unwrap_or_default() {
            self.probe_template(workload, (manifest, &pods), at).await?;
        }
        Ok(())
    }

    async fn probe_template(
        &self,
        workload: &Workload,
        (manifest, pods): (&Value, &Pods<'_>),
        at: &str,
    ) -> Result<(), BackendError> {
        let Some(mut pod) = pod_of(workload, manifest, pods.template) else {
            return Ok(());
        };
        self.lower_probe(workload, &mut pod, at).await;
        let what = format!("the cluster refuses the pods of {}", title(manifest));
        let create = async |pod: &Value| {
            let params = PostParams {
                dry_run: true,
                ..PostParams::default()
            };
            let pod = serde_json::from_value(pod.clone())
                .map_err(|error| BackendError::new(Code::Invalid, error.to_string()))?;
            call(
                &what,
                self.core("Pod", Some(at)).await?.create(&params, &pod),
            )
            .await
        };
        let mut answer = create(&pod).await;
        if answer
            .as_ref()
            .is_err_and(|error| error.message.contains("service account"))
            && let Some(spec) = pod["spec"].as_object_mut()
        {
            spec.retain(|key, _| !key.starts_with("serviceAccount"));
            answer = create(&pod).await;
        }
        let key = (self.place_of(workload), digest(pods.template));
        let error = match answer {
            Ok(pod) => {
                let answer = (Instant::now(), fitting(&pod.data["spec"]).to_string());
                self.probed.lock().specs.insert(key, answer);
                return Ok(());
            }
            Err(error) => error,
        };
        self.probed.lock().specs.remove(&key);
        // The pods of a copy that is here give their share of a quota back.
        let is_own =
            error.code == Code::NoCapacity && self.known.lock().contains_key(&workload.uid);
        let is_of_range =
            !brings(workload, "LimitRange", None) && self.is_of_limit_range(&error, at).await;
        let may_be_granted = error.message.contains(NO_CONSTRAINT)
            && self
                .may_get_constraint(workload, pods.template, &pod, at)
                .await;
        if !is_own && !may_be_granted && (holds(&error, workload) || is_of_range) {
            // A policy may treat the application's own namespace differently.
            let (own, says) = (self.place_of(workload), |words: &&str| {
                error.message.contains(*words)
            });
            if at != own
                && !OF_CLUSTER.iter().any(says)
                && self.ensure_namespace(&own, &workload.app).await.is_ok()
            {
                return Box::pin(self.probe_template(workload, (manifest, pods), &own)).await;
            }
            return Err(BackendError::new(
                Code::Forbidden,
                openshift::explain(without_name(&error.message)),
            ));
        }
        debug!(app = %workload.app, %error, "what the cluster does to these pods is not known");
        Ok(())
    }

    /// Whether the real pods may use a security context constraint that the probe could not: the
    /// workload binds roles itself, or a role is bound to their account, which does not exist yet.
    async fn may_get_constraint(
        &self,
        workload: &Workload,
        template: &Value,
        probe: &Value,
        at: &str,
    ) -> bool {
        let granting = [
            "RoleBinding",
            "ClusterRoleBinding",
            "SecurityContextConstraints",
        ];
        if granting.iter().any(|kind| brings(workload, kind, None)) {
            return true;
        }
        let account = &template["spec"]["serviceAccountName"];
        if *account == probe["spec"]["serviceAccountName"] {
            return false;
        }
        let names_it = |binding: &DynamicObject| {
            list(&binding.data, "subjects")
                .iter()
                .any(|one| one["name"] == *account)
        };
        let bindings = self
            .list_all("rbac.authorization.k8s.io/v1", "RoleBinding", Some(at))
            .await;
        bindings.map_or(true, |bindings| bindings.iter().any(names_it))
    }

    /// Whether a pod is invalid because of the default limits of its namespace.
    async fn is_of_limit_range(&self, error: &BackendError, namespace: &str) -> bool {
        if !error.message.contains("must be less than or equal to") {
            return false;
        }
        let ranges = self.list_all("v1", "LimitRange", Some(namespace)).await;
        ranges.is_ok_and(|ranges| !ranges.is_empty())
    }

    /// All objects of a kind, from the API server's cache.
    pub(super) async fn list_all(
        &self,
        version: &str,
        kind: &str,
        namespace: Option<&str>,
    ) -> Result<Vec<DynamicObject>, BackendError> {
        let (resource, _) = self.cluster.resource(version, kind).await?;
        let (api, params) = (
            self.api(&resource, namespace),
            ListParams::default().match_any(),
        );
        Ok(call(&resource.plural, api.list(&params)).await?.items)
    }
}

/// A refusal without the name of the probe, which is another one each time.
fn without_name(message: &str) -> String {
    let shortened = || {
        let (what, rest) = message.split_once(": ")?;
        let (_, why) = rest
            .split_once("\" is forbidden: ")
            .or(rest.split_once("\" is invalid: "))?;
        Some(format!("{what}: {why}"))
    };
    shortened().unwrap_or_else(|| message.to_owned())
}
