//! A Job skips the indexes that the node gives it.

use anyhow::{Result, ensure};
use krake_driver::{Code, Copies as _, Workload};
use krake_k8s_driver::KubernetesBackend;
use krake_model::Viewed as _;
use krake_model::keys::{OBJECT, PART};
use krake_workload::jobs::indexes::Indexes;
use krake_workload::jobs::skipping::{CANNOT_SKIP, Finished};
use krake_workload::list;
use serde_json::json;

use super::support::{Site, apply, delete, eventually, ready, refused};

/// A Job with six indexes. The cluster refuses failed ones, because it has no limit for each index.
fn array(site: &Site, is_part: bool, completed: &str, failed: &str) -> Workload {
    let mut job = crate::jobs::job("any", "array", 10, std::time::Duration::ZERO);
    job["metadata"] = json!({"name": "array", "annotations": {OBJECT: "a"}});
    if is_part {
        job["metadata"]["annotations"][PART] = "0".into();
    }
    let mut job = crate::jobs::widened(job, 6);
    job["spec"]["completionMode"] = "Indexed".into();
    let [completed, failed] = [completed, failed].map(Indexes::read);
    Workload {
        finished: [("Job/array".to_owned(), Finished { completed, failed })].into(),
        ..site.app("job_array", vec![job])
    }
}

/// The indexes of all pods, after the end of the Job.
async fn run(site: &Site, backend: &KubernetesBackend, workload: &Workload) -> Result<String> {
    apply(backend, workload).await?;
    let seen = ready(backend, workload.uid).await?;
    ensure!(!seen.drifted && !seen.completed.is_empty(), "{seen:?}");
    let path = format!("/api/v1/namespaces/{}/pods", site.place());
    let pods = site.api().await?.need(&path).await?;
    let pods = list(&pods, "items").iter();
    let key = "batch.kubernetes.io/job-completion-index";
    let mut indexes = Vec::from_iter(pods.filter_map(|pod| pod.view().label(key)));
    indexes.sort_unstable();
    delete(backend, workload).await?;
    Ok(indexes.concat())
}

pub(super) async fn indexes_are_skipped(site: &Site, backend: &KubernetesBackend) -> Result<()> {
    let indexes = run(site, backend, &array(site, false, "0-2,4", "")).await?;
    ensure!(indexes == "35", "{indexes}");
    Ok(())
}

pub(super) async fn a_job_that_cannot_skip_runs_whole(site: Site) -> Result<()> {
    let workload = array(&site, false, "0-2", "4");
    let indexes = run(&site, &site.backend().await?, &workload).await?;
    ensure!(indexes == "012345", "{indexes}");
    Ok(())
}

pub(super) async fn a_part_never_runs_without_its_indexes(site: Site) -> Result<()> {
    let (backend, api) = (site.backend().await?, site.api().await?);
    let path = format!("/apis/batch/v1/namespaces/{}/jobs/array", site.place());
    let mut part = array(&site, true, "0-2", "4");
    let finished = std::mem::take(&mut part.finished);
    apply(&backend, &part).await?;
    ensure!(api.get(&path).await?.is_none());

    part.finished = finished;
    let answer = eventually("the part is refused", || async {
        Ok(Some(backend.apply(&part).await).filter(Result::is_err))
    });
    refused(answer.await?, Code::Forbidden, &[CANNOT_SKIP])?;
    backend.start_job(part.uid, "array", None, None).await?;
    ensure!(api.need(&path).await?["spec"]["suspend"] == true);

    // The next process finds the Job between the steps.
    drop(backend);
    part.finished = array(&site, true, "0-2,4", "").finished;
    let indexes = run(&site, &site.backend().await?, &part).await?;
    ensure!(indexes == "35", "{indexes}");
    Ok(())
}
