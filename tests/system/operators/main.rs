//! The real controllers of JobSet, KubeRay and Kubeflow's training operator run plain objects.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on stops")]

mod operators;

use std::process::Output;
use std::time::Duration;

use krake_tests::apps::{app, ctl, runs_only_at};
use krake_tests::jobs::{Runs, template};
use krake_tests::{Site, Testnet, succeeded, wait_for};
use serde_json::{Value, json};

use operators::Operators;

const SOON: Duration = Duration::from_secs(120);
/// The namespace `default` in a site's cluster.
const AT_SITE: &str = "krake-default";
/// The request of a large pod. Each Kubernetes node of Dresden has capacity for one.
const CPU_MILLIS: u64 = 8000;

/// An object with two large pods, and how its status shows success.
struct Work {
    object: Value,
    has_succeeded: fn(&Value) -> bool,
}

fn holds(status: &Value, condition: &str) -> bool {
    let mut all = status["conditions"].as_array().into_iter().flatten();
    all.any(|one| one["type"] == condition && one["status"] == "True")
}

fn json_of(output: &Output) -> Option<Value> {
    serde_json::from_slice(&output.stdout).ok()
}

impl Work {
    /// The simulated kubelet ends the pods of its Jobs at once.
    fn job_set(name: &str) -> Self {
        let job = json!({"spec": {"template": template("default", name, CPU_MILLIS)}});
        Self {
            object: json!({"apiVersion": "jobset.x-k8s.io/v1alpha2", "kind": "JobSet",
                "metadata": {"name": name},
                "spec": {"replicatedJobs": [{"name": "workers", "replicas": 2, "template": job}]}}),
            has_succeeded: |status| status["terminalState"] == "Completed",
        }
    }

    /// The stand-in for Ray's job API reports success at once.
    fn ray_job(name: &str) -> Self {
        let pod = template("default", name, CPU_MILLIS);
        let workers = json!({"groupName": "workers", "replicas": 1, "template": pod});
        Self {
            object: json!({"apiVersion": "ray.io/v1", "kind": "RayJob", "metadata": {"name": name},
                "spec": {"entrypoint": "python task.py", "shutdownAfterJobFinishes": true,
                    "rayClusterSpec": {"headGroupSpec": {"template": pod}, "workerGroupSpecs": [workers]}}}),
            has_succeeded: |status| {
                status["jobDeploymentStatus"] == "Complete" && status["jobStatus"] == "SUCCEEDED"
            },
        }
    }

    /// Its pods run until the test ends them.
    fn pytorch_job(name: &str) -> Self {
        let mut pod = template("default", name, CPU_MILLIS);
        pod["spec"]["containers"][0]["name"] = "pytorch".into();
        let role = json!({"replicas": 1, "template": pod});
        Self {
            object: json!({"apiVersion": "kubeflow.org/v1", "kind": "PyTorchJob",
                "metadata": {"name": name},
                "spec": {"pytorchReplicaSpecs": {"Master": role, "Worker": role}}}),
            has_succeeded: |status| holds(status, "Succeeded"),
        }
    }

    fn kind(&self) -> String {
        self.object["kind"].as_str().unwrap().to_lowercase()
    }

    fn name(&self) -> &str {
        self.object["metadata"]["name"].as_str().unwrap()
    }

    fn path(&self, namespace: &str) -> String {
        let (api, kind) = (self.object["apiVersion"].as_str().unwrap(), self.kind());
        format!("/apis/{api}/namespaces/{namespace}/{kind}s/{}", self.name())
    }

    fn application(&self) -> String {
        format!("job__{}_{}", self.kind(), self.name())
    }

    fn until(&self, node: &Site, what: &str, is_so: impl Fn(&Value) -> bool) -> Value {
        wait_for(&format!("{} {what}", self.name()), SOON, || {
            json_of(&node.raw(&self.path("default"))).filter(|one| is_so(&one["status"]))
        })
    }

    /// Waits until the node shows its success at the site, and its Application is gone.
    fn succeeds(&self, node: &Site, site: &Site) {
        let ended = self.until(node, "has succeeded", self.has_succeeded);
        assert_eq!(
            ended["metadata"]["annotations"]["krake.dev/site"],
            site.name
        );
        wait_for(&format!("{} is gone", self.application()), SOON, || {
            let app = node.get(&["applications", &self.application()]);
            app.is_none().then_some(())
        });
    }
}

/// Takes all Kubernetes nodes of the site but one with plain Pods.
fn fill(node: &Site, site: &Site, runs: &Runs) {
    let nodes = json_of(&site.cluster_raw("/api/v1/nodes")).unwrap();
    let count = nodes["items"].as_array().unwrap().len() - 1;
    let mut pod = template("default", "filler", CPU_MILLIS);
    (pod["apiVersion"], pod["kind"]) = ("v1".into(), "Pod".into());
    pod["metadata"]["annotations"]["krake.dev/require"] = format!("site is {}", site.name).into();
    pod["spec"]["restartPolicy"] = "Never".into();
    for index in 0..count {
        pod["metadata"]["name"] = format!("filler-{index}").into();
        succeeded(&node.apply(&pod));
    }
    runs.until(count, SOON, |run| run.name == "filler");
}

/// The number of the work's pods in a list.
fn pods_of(work: &Work, list: &Value) -> usize {
    let pods = list["items"].as_array().unwrap().iter();
    pods.filter(|pod| pod["metadata"]["labels"]["work"] == work.name())
        .count()
}

#[test]
fn operators_run_their_work_once_and_whole_at_the_only_site_that_has_them() {
    let built = operators::built();
    let net = Testnet::small(&["--sites", "2", "--kube", "real"]);
    let [node, site] = ["stockholm", "dresden"].map(|name| net.site(name));
    let _operators = Operators::install(&built, site);
    let runs = Runs::record(&net);
    let kinds = built.join("kinds");
    succeeded(&node.kubectl(&["create", "-f", kinds.to_str().unwrap()]));
    succeeded(&node.apply(&app("web", "10m", "carbon")["spec"]["source"]["manifests"][0]));
    runs_only_at(&net, "objects", &node.name);
    fill(node, site, &runs);
    let all = [
        Work::job_set("sweep"),
        Work::ray_job("tune"),
        Work::pytorch_job("train"),
    ];
    for work in &all {
        succeeded(&node.kubectl_apply(&work.object));
    }

    // The site has capacity for only one of the two pods.
    for work in &all {
        let why = format!("why {} {}", work.kind(), work.name());
        wait_for(&format!("`{why}` says that it waits"), SOON, || {
            let said = String::from_utf8(ctl(&net, &why).stdout).unwrap();
            said.contains("it waits in the queue of dresden")
                .then_some(())
        });
        assert!(node.get(&["applications", &work.application()]).is_some());
    }
    for work in &all {
        assert_eq!(
            pods_of(work, &site.cluster_get(&["pods", "-A"]).unwrap()),
            0
        );
    }
    succeeded(&node.kubectl(&["delete", "pods", "-l", "work=filler", "--wait=false"]));

    let [job_set, _, training] = &all;
    training.until(node, "runs", |status| holds(status, "Running"));
    for pod in ["train-worker-0", "train-master-0"] {
        let running = |pod: Value| (pod["status"]["phase"] == "Running").then_some(());
        node.watch(&["pods", pod], "the pod runs", SOON, running);
        let end = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": pod},
            "status": {"phase": "Succeeded"}});
        let path = format!("/api/v1/namespaces/{AT_SITE}/pods/{pod}/status");
        site.cluster_put(&path, &end);
    }
    for work in &all {
        work.succeeds(node, site);
    }
    runs_only_at(&net, "objects", &node.name);

    // A later JobSet shows that the restarted node has caught up.
    let restart = |later: &str| {
        net.run(&["chaos", "kill", &site.name, "--node-only"]);
        net.run(&["chaos", "restart", &site.name]);
        let later = Work::job_set(later);
        succeeded(&node.kubectl_apply(&later.object));
        later.succeeds(node, site);
    };
    let uid = |work: &Work| {
        Some(json_of(&site.cluster_raw(&work.path(AT_SITE)))?["metadata"]["uid"].take())
    };
    let kept = all.each_ref().map(|work| Some(uid(work).unwrap()));
    restart("second");
    assert_eq!(all.each_ref().map(uid), kept);
    // KubeRay has deleted its cluster. The other pods stay for their logs.
    for work in [job_set, training] {
        node.watch(&["pods"], "the node shows the ended pods", SOON, |list| {
            (pods_of(work, &list) == 2).then_some(())
        });
    }

    // An operator deletes ended work like this after its time to live.
    for work in &all {
        site.delete_in_cluster(&work.path(AT_SITE));
        wait_for("the site has deleted it", SOON, || {
            uid(work).is_none().then_some(())
        });
    }
    restart("third");
    for work in &all {
        assert_eq!(uid(work), None, "{} is created again", work.name());
        work.succeeds(node, site);
        let own = runs.all().into_iter().filter(|run| run.name == work.name());
        assert_eq!(Vec::from_iter(own.map(|run| run.site)), [&*site.name; 2]);
    }
}
