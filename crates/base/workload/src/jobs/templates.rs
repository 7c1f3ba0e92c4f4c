//! Where each kind of Job has the templates of its pods, and how many it can have of each.

use std::sync::LazyLock;

use serde_json::{Value, json};

use crate::pods::{Pods, count};
use crate::{Unreadable, list};

/// The pod with which KubeRay submits a task unless the RayJob has a template for it.
static SUBMITTER: LazyLock<Value> = LazyLock::new(|| {
    let resources = json!({"requests": {"cpu": "500m", "memory": "200Mi"}, "limits": {"cpu": "1", "memory": "1Gi"}});
    json!({"spec": {"restartPolicy": "Never",
        "containers": [{"name": "ray-job-submitter", "image": "ray", "resources": resources}]}})
});

type Found<'a> = Result<Vec<Pods<'a>>, Unreadable>;

fn text(value: &Value) -> String {
    value.as_str().unwrap_or_default().to_owned()
}

/// The pods of a template that have this label, unlike the others of their object.
fn member<'a>(
    object: &'a Value,
    at: String,
    count: u64,
    label: (&'static str, String),
) -> Option<Pods<'a>> {
    Some(Pods {
        label: Some(label),
        ..Pods::at(object, at, count)?
    })
}

/// The pods of the Job at a JSON pointer.
pub(super) fn of_job<'a>(object: &'a Value, at: &str) -> Result<Option<Pods<'a>>, Unreadable> {
    let field = |name: &str| count(object, &format!("{at}/spec/{name}"));
    let most = field("parallelism")?.unwrap_or(1);
    let count = most.min(field("completions")?.unwrap_or(u64::MAX));
    Ok(
        Pods::at(object, format!("{at}/spec/template"), count).map(|pods| Pods {
            in_turn: (pods.template["spec"]["subdomain"].as_str()).is_none_or(str::is_empty),
            ..pods
        }),
    )
}

/// Jobs that depend on others count too, because their operator starts them without asking.
pub(super) fn of_job_set(object: &Value) -> Found<'_> {
    let mut all = Vec::new();
    for (index, jobs) in list(&object["spec"], "replicatedJobs").iter().enumerate() {
        let at = format!("/spec/replicatedJobs/{index}");
        let replicas = count(object, &format!("{at}/replicas"))?.unwrap_or(1);
        let label = ("jobset.sigs.k8s.io/replicatedjob-name", text(&jobs["name"]));
        let each = of_job(object, &format!("{at}/template"))?;
        all.extend(each.and_then(|each| {
            member(
                object,
                each.pointer.into_owned(),
                each.count * replicas,
                label,
            )
        }));
    }
    Ok(all)
}

pub(super) fn of_ray_job(object: &Value) -> Found<'_> {
    const GROUP: &str = "ray.io/group";
    let (spec, cluster) = (&object["spec"], "/spec/rayClusterSpec");
    let head = format!("{cluster}/headGroupSpec/template");
    let mut all = Vec::from_iter(member(object, head, 1, (GROUP, "headgroup".to_owned())));
    let scales = spec["rayClusterSpec"]["enableInTreeAutoscaling"] == true;
    for (index, group) in list(&spec["rayClusterSpec"], "workerGroupSpecs")
        .iter()
        .enumerate()
    {
        let at = format!("{cluster}/workerGroupSpecs/{index}");
        let field = |name: &str| count(object, &format!("{at}/{name}"));
        let most = field("maxReplicas")?.unwrap_or(i32::MAX.unsigned_abs().into());
        let replicas = match scales {
            _ if group["suspend"] == true => 0,
            true => most,
            false => field("replicas")?
                .max(field("minReplicas")?)
                .unwrap_or(0)
                .min(most),
        };
        let pods = replicas * field("numOfHosts")?.unwrap_or(1);
        all.extend(member(
            object,
            format!("{at}/template"),
            pods,
            (GROUP, text(&group["groupName"])),
        ));
    }
    if spec["submissionMode"]
        .as_str()
        .is_none_or(|mode| mode == "K8sJobMode")
    {
        let at = "/spec/submitterPodTemplate";
        all.push(Pods {
            template: object
                .pointer(at)
                .filter(|own| own["spec"].is_object())
                .unwrap_or(&SUBMITTER),
            pointer: at.into(),
            count: 1,
            everywhere: false,
            in_turn: false,
            label: Some(("job-name", text(&object["metadata"]["name"]))),
        });
    }
    Ok(all)
}

pub(super) fn of_training(object: &Value) -> Found<'_> {
    let (mut all, roles) = (
        Vec::new(),
        object["spec"]["pytorchReplicaSpecs"].as_object(),
    );
    for role in roles.into_iter().flat_map(|roles| roles.keys()) {
        let (at, name) = (
            format!("/spec/pytorchReplicaSpecs/{role}"),
            role.to_lowercase(),
        );
        let elastic =
            count(object, "/spec/elasticPolicy/maxReplicas")?.filter(|_| name == "worker");
        let replicas = count(object, &format!("{at}/replicas"))?
            .max(elastic)
            .unwrap_or(1);
        all.extend(member(
            object,
            format!("{at}/template"),
            replicas,
            ("training.kubeflow.org/replica-type", name),
        ));
    }
    Ok(all)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::jobs::{JobEnd, JobKind, JobView, runs_once};
    use crate::needs::needs_of;

    #[test]
    fn an_operators_job_needs_all_its_pods_at_their_maximum_and_shows_its_end() {
        let pod = json!({"spec": {"containers": [{"resources": {"limits": {"cpu": "1", "nvidia.com/gpu": "1"}}}]}});
        let job = json!({"spec": {"parallelism": 4, "completions": 3, "template": pod}});
        let ray = |scales: bool| {
            json!({"rayClusterSpec": {"enableInTreeAutoscaling": scales, "headGroupSpec": {"template": pod},
                "workerGroupSpecs": [{"replicas": 2, "maxReplicas": 5, "numOfHosts": 2, "template": pod}]}})
        };
        let roles =
            json!({"Master": {"template": pod}, "Worker": {"replicas": 2, "template": pod}});
        for (kind, spec, cpu_millis) in [
            (
                JobKind::JobSet,
                json!({"replicatedJobs": [{"replicas": 2, "template": job}, {"template": job}]}),
                9000,
            ),
            (JobKind::RayJob, ray(false), 5500),
            (JobKind::RayJob, ray(true), 11_500),
            (
                JobKind::PyTorchJob,
                json!({"pytorchReplicaSpecs": roles}),
                3000,
            ),
            (
                JobKind::PyTorchJob,
                json!({"pytorchReplicaSpecs": roles, "elasticPolicy": {"maxReplicas": 7}}),
                8000,
            ),
        ] {
            let mut job =
                json!({"apiVersion": kind.api_version(), "kind": kind.name(), "spec": spec});
            let needs = needs_of(std::slice::from_ref(&job)).unwrap();
            assert_eq!(needs.resources.cpu_millis, cpu_millis, "{kind:?}");
            assert!(
                runs_once(&needs)
                    && needs.turns.is_empty()
                    && needs.others.contains("nvidia.com/gpu")
            );
            for end in [JobEnd::Succeeded, JobEnd::Failed(Some("why"))] {
                job["status"] = end.status(kind, "now");
                assert_eq!(JobView::of(&job).unwrap().end(), Some(end));
            }
            (job["spec"]["suspend"], job["spec"]["runPolicy"]) =
                (true.into(), json!({"suspend": true}));
            assert_eq!(JobView::of(&job).unwrap().width(), 0);
        }
    }
}
