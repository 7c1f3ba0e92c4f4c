//! Jobs for embedded clusters, and the runs of their pods as those clusters show them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio_util::task::AbortOnDropHandle;

use crate::{Testnet, client, wait_for};

/// The template of pods that [`Runs`] records under this namespace and name.
pub fn template(namespace: &str, name: &str, cpu_millis: u64) -> Value {
    let requests = json!({"cpu": format!("{cpu_millis}m"), "memory": "64Mi"});
    json!({"metadata": {"labels": {"team": namespace, "work": name}},
        "spec": {"containers": [{"name": "c", "image": "busybox", "resources": {"requests": requests}}]}})
}

/// A plain Job with one pod, which runs for `time`.
pub fn job(namespace: &str, name: &str, cpu_millis: u64, time: Duration) -> Value {
    let mut pod = template(namespace, name, cpu_millis);
    pod["spec"]["restartPolicy"] = "Never".into();
    pod["metadata"]["annotations"]["testnet.krake.dev/run-for"] =
        format!("{}ms", time.as_millis()).into();
    json!({"apiVersion": "batch/v1", "kind": "Job",
        "metadata": {"namespace": namespace, "name": name}, "spec": {"template": pod}})
}

/// A plain Pod that runs once, for `time`.
pub fn pod(namespace: &str, name: &str, cpu_millis: u64, time: Duration) -> Value {
    let mut pod = job(namespace, name, cpu_millis, time)["spec"]["template"].take();
    (pod["apiVersion"], pod["kind"]) = ("v1".into(), "Pod".into());
    (pod["metadata"]["namespace"], pod["metadata"]["name"]) = (namespace.into(), name.into());
    pod
}

/// The same Job with so many pods at once, which each complete once.
pub fn widened(mut job: Value, pods: usize) -> Value {
    (job["spec"]["parallelism"], job["spec"]["completions"]) = (pods.into(), pods.into());
    job
}

/// The same Job with so many indexes, and so many pods at once.
pub fn array(job: Value, completions: usize, parallelism: usize) -> Value {
    let mut job = widened(job, parallelism);
    (job["spec"]["completionMode"], job["spec"]["completions"]) =
        ("Indexed".into(), completions.into());
    job
}

/// The same Job with its namespace.
pub fn tied(mut job: Value) -> Value {
    job["metadata"]["annotations"][krake_model::keys::WITH_NAMESPACE] = "true".into();
    job
}

/// A headless Service and a Job with so many pods, which call each other through it.
pub fn gang(job: Value, pods: usize) -> [Value; 2] {
    let mut job = widened(job, pods);
    let name = job["metadata"]["name"].clone();
    job["spec"]["completionMode"] = "Indexed".into();
    job["spec"]["template"]["spec"]["subdomain"] = name.clone();
    let service = json!({"apiVersion": "v1", "kind": "Service", "metadata": job["metadata"],
        "spec": {"clusterIP": "None", "selector": {"job-name": name}}});
    [service, job]
}

/// The most runs that were open at once.
pub fn most_at_once(runs: &[Run]) -> usize {
    let beside = |run: &Run| {
        let is_open =
            |other: &&Run| other.start <= run.start && other.end.is_none_or(|end| end > run.start);
        runs.iter().filter(is_open).count()
    };
    runs.iter().map(beside).max().unwrap_or(0)
}

/// The time for which a pod has had a Kubernetes node.
#[derive(Clone, Debug)]
pub struct Run {
    /// The namespace of its Job in the federation.
    pub namespace: String,
    /// The name of its Job.
    pub name: String,
    /// Its index, if its Job is Indexed.
    pub index: Option<u64>,
    /// Its site.
    pub site: String,
    /// Its Kubernetes node.
    pub machine: String,
    /// When it was scheduled.
    pub start: Instant,
    /// When it ended or was deleted.
    pub end: Option<Instant>,
    /// Whether it has succeeded.
    pub has_succeeded: bool,
}

/// Records the pods of [`template`] at all clusters of a testnet, until it is dropped.
#[derive(Debug)]
pub struct Runs {
    /// By the UID of the pod.
    all: Arc<Mutex<BTreeMap<String, Run>>>,
    _watches: Vec<AbortOnDropHandle<()>>,
}

fn note(all: &mut BTreeMap<String, Run>, site: &str, event: &str) -> Option<()> {
    let (event, now): (Value, _) = (serde_json::from_str(event).ok()?, Instant::now());
    let text = |pointer| Some(event["object"].pointer(pointer)?.as_str()?.to_owned());
    let run = all.entry(text("/metadata/uid")?).or_insert(Run {
        namespace: text("/metadata/labels/team")?,
        name: text("/metadata/labels/work")?,
        index: text("/metadata/labels/batch.kubernetes.io~1job-completion-index")
            .and_then(|index| index.parse().ok()),
        site: site.to_owned(),
        machine: text("/spec/nodeName")?,
        start: now,
        end: None,
        has_succeeded: false,
    });
    let phase = &event["object"]["status"]["phase"];
    run.has_succeeded |= phase == "Succeeded";
    if run.has_succeeded || phase == "Failed" || event["type"] == "DELETED" {
        run.end.get_or_insert(now);
    }
    Some(())
}

impl Runs {
    /// Starts to record.
    pub fn record(net: &Testnet) -> Self {
        let all = Arc::<Mutex<_>>::default();
        let watches = net.sites().iter().map(|site| {
            let (all, name) = (Arc::clone(&all), site.name.clone());
            let path = "/api/v1/pods?watch=true".to_owned();
            client::watch(&site.kubeconfig, path, move |event| {
                note(&mut all.lock(), &name, event);
            })
        });
        let _watches = watches.collect();
        Self { all, _watches }
    }

    /// All runs so far, in the order of their starts.
    pub fn all(&self) -> Vec<Run> {
        let mut all = Vec::from_iter(self.all.lock().values().cloned());
        all.sort_by_key(|run| run.start);
        all
    }

    /// Waits until at least `count` runs are `meant`, and returns those in the order of their starts.
    pub fn until(&self, count: usize, limit: Duration, meant: impl Fn(&Run) -> bool) -> Vec<Run> {
        wait_for(&format!("{count} runs of pods"), limit, || {
            (self.all.lock().values().filter(|run| meant(run)).count() >= count).then_some(())
        });
        self.all().into_iter().filter(meant).collect()
    }
}
