//! Plain objects stand alone: each is applied, refused and reported by itself.

use anyhow::{Result, ensure};
use krake_driver::{Backend as _, Code, Copies as _, Observed, Phase, Workload};
use krake_k8s_driver::{Config, KubernetesBackend};
use serde_json::{Value, json};

use super::support::{
    Site, apply, config_map, custom, definition, delete, deployment, eventually, ready, refused,
};

fn plain(mut manifest: Value, uid: &str) -> Value {
    manifest["metadata"]["annotations"]["krake.dev/object"] = uid.into();
    manifest
}

/// Applies a workload as often as the driver asks for it, until the observation `is` as wanted.
async fn settle(
    backend: &KubernetesBackend,
    workload: &Workload,
    what: &str,
    is: impl Fn(&Observed) -> bool + Sync,
) -> Result<Observed> {
    apply(backend, workload).await?;
    eventually(what, || async {
        let seen = backend.observe_one(workload.uid).await?;
        if seen.as_ref().is_some_and(|seen| seen.continues) {
            apply(backend, workload).await?;
        }
        Ok(seen.filter(|seen| is(seen)))
    })
    .await
}

/// `backend` has only the rights of the example role.
pub(super) async fn a_kind_without_rights_is_named(
    site: &Site,
    backend: &KubernetesBackend,
) -> Result<()> {
    let definitions = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
    let api = site.api().await?;
    api.create(definitions, &definition("valves", "Valve"))
        .await?;
    let workload = site.app("objects", vec![plain(custom("Valve", "main"), "a")]);
    let answer = eventually("the kind is served", || async {
        let answer = backend.admit(&workload).await;
        let is_unknown = (answer.as_ref()).is_err_and(|error| error.code == Code::Unsupported);
        Ok((!is_unknown).then_some(answer))
    });
    let rule = "{apiGroups: [contract.example.org], resources: [valves]";
    refused(
        answer.await?,
        Code::Forbidden,
        &["Valve/main", "operator", rule],
    )?;
    settle(backend, &workload, "the object is refused", |seen| {
        let report = seen.objects.get("Valve.contract.example.org/main");
        report.is_some_and(|report| report.refusal.is_some())
    })
    .await?;
    ensure!(
        backend
            .problems()
            .await
            .iter()
            .any(|one| one.contains(rule))
    );
    delete(backend, &workload).await
}

pub(super) async fn only_a_changed_plain_object_is_applied(site: Site) -> Result<()> {
    let (backend, api, place) = (site.backend().await?, site.api().await?, site.place());
    let mut web = plain(deployment("web", 1, "x:1", "10m"), "a");
    web["metadata"]["labels"] = json!({"witness": "applied"});
    let mut workload = site.app("objects", vec![web, plain(config_map("one", "1"), "b")]);
    apply(&backend, &workload).await?;
    let seen = ready(&backend, workload.uid).await?;
    let report = &seen.objects["Deployment/web"];
    ensure!(
        report.uid == "a" && report.status["readyReplicas"] == 1,
        "{seen:?}"
    );
    // The driver does not take a label of a Deployment for drift, but an apply would restore it.
    let path = format!("/apis/apps/v1/namespaces/{place}/deployments/web");
    let label = json!({"metadata": {"labels": {"witness": "left"}}});
    api.merge(&path, &label).await?;
    workload.components[1] = plain(config_map("one", "2"), "b");
    apply(&backend, &workload).await?;
    let one = format!("/api/v1/namespaces/{place}/configmaps/one");
    ensure!(api.need(&one).await?["data"]["key"] == "2");
    ensure!(api.need(&path).await?["metadata"]["labels"]["witness"] == "left");
    workload.components.clear();
    settle(&backend, &workload, "all is removed", |seen| {
        seen.objects.is_empty() && seen.phase == Phase::Ready
    })
    .await?;
    delete(&backend, &workload).await
}

pub(super) async fn a_refused_plain_object_stops_no_other(site: Site) -> Result<()> {
    let (api, place) = (site.api().await?, site.place());
    let config = Config {
        denied_kinds: vec!["Secret".to_owned()],
        ..site.config()
    };
    let backend = KubernetesBackend::new(config).await?;
    let secret = json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": "key"}});
    let web = plain(deployment("web", 1, "x:1", "10m"), "b");
    let next = vec![plain(secret, "a"), web];
    let new = backend.admit(&site.app("objects", next.clone())).await;
    refused(new, Code::Forbidden, &["Secret/key is refused"])?;
    let mut workload = site.app("objects", vec![plain(config_map("old", "1"), "c")]);
    apply(&backend, &workload).await?;
    workload.components = next;
    backend.admit(&workload).await?;
    let seen = settle(&backend, &workload, "the others run", |seen| {
        seen.ready == 1
            && seen
                .objects
                .get("Secret/key")
                .is_some_and(|one| one.refusal.is_some())
    })
    .await?;
    ensure!(seen.phase != Phase::Ready && !seen.homeless, "{seen:?}");
    let old = format!("/api/v1/namespaces/{place}/configmaps/old");
    ensure!(api.get(&old).await?.is_none(), "the dropped one stays");
    workload.components[0]["metadata"]["annotations"]["krake.dev/refused"] = "true".into();
    settle(
        &backend,
        &workload,
        "a known refusal does not count",
        |seen| seen.phase == Phase::Ready,
    )
    .await?;
    delete(&backend, &workload).await
}

pub(super) async fn a_plain_hook_runs_once_for_each_uid(site: Site) -> Result<()> {
    let (backend, api, place) = (site.backend().await?, site.api().await?, site.place());
    let pod = json!({"restartPolicy": "Never", "containers": [{"name": "main", "image": "x:1"}]});
    let job = json!({"apiVersion": "batch/v1", "kind": "Job", "spec": {"template": {"spec": pod}},
        "metadata": {"name": "hook", "annotations": {"helm.sh/hook": "pre-delete"}}});
    let mut workload = site.app(
        "objects",
        vec![job.clone(), plain(config_map("one", "1"), "c")],
    );
    let mut runs = Vec::new();
    for uid in ["a", "a", "b"] {
        workload.components[0] = plain(job.clone(), uid);
        settle(&backend, &workload, "the hook has ended", |seen| {
            let hook = seen.objects.get("Job/hook");
            seen.completed.len() == 1 && hook.is_some_and(|hook| hook.uid == uid)
        })
        .await?;
        let path = format!("/apis/batch/v1/namespaces/{place}/jobs/hook");
        runs.push(api.need(&path).await?["metadata"]["uid"].take());
    }
    ensure!(runs[0] == runs[1] && runs[1] != runs[2], "{runs:?}");
    delete(&backend, &workload).await
}
