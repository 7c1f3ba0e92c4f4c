//! Jobs wait for the clean hour of a forecast, start in time, and take their application with them.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on stops")]

use std::path::{Path, PathBuf};
use std::time::Duration;

use krake_model::Timestamp;
use krake_model::jobs::{JobState, JobStatus};
use krake_tests::apps::{add_manifest, app, ctl, ctl_with, kept, node, says, until};
use krake_tests::{Testnet, refused, succeeded, wait_for};
use serde_json::{Value, json};

const SOON: Duration = Duration::from_secs(120);
/// The length of an hour in seconds.
const HOUR: i64 = 10;

/// A federation whose sites read one forecast of carbon from a file.
struct Grid {
    net: Testnet,
    file: PathBuf,
    _scratch: tempfile::TempDir,
}

/// Publishes 400 g/kWh, and 100 from so many hours after the present one.
fn publish(file: &Path, clean_after: i64) {
    let first = jiff::Timestamp::now().as_second() / HOUR;
    let times = Vec::from_iter((0..48).map(|hour| (first + hour) * HOUR));
    let values = Vec::from_iter((0..48).map(|hour| if hour < clean_after { 400 } else { 100 }));
    let next = file.with_extension("new");
    std::fs::write(&next, json!({"v": values, "t": times}).to_string()).unwrap();
    std::fs::rename(next, file).unwrap();
}

/// Waits until the mean carbon of the coming hours is like this at all sites.
fn until_expected(net: &Testnet, is_so: fn(f64) -> bool) {
    wait_for("all sites report the forecast", SOON, || {
        let plan = ctl_with(net, "plan -o json", &app("probe", "1", "carbon"));
        let plan: Value = serde_json::from_slice(&plan.stdout).ok()?;
        let mut sites = plan["decisions"][0]["candidates"].as_array()?.iter();
        let has_it = |site: &Value| {
            let mut terms = site["terms"].as_array().into_iter().flatten();
            terms.any(|term| term["expected"]["mean"].as_f64().is_some_and(is_so))
        };
        sites.all(has_it).then_some(())
    });
}

impl Grid {
    /// The clean hours are further away than a test runs.
    fn up(sites: &str) -> Self {
        let scratch = tempfile::tempdir().unwrap();
        let file = scratch.path().join("grid.json");
        publish(&file, 36);
        let source = format!(
            r#"metric_sources=[{{name = "grid", type = "file", path = {file:?}, interval = "1s", metrics.carbon = {{query = "$.v", time = "$.t"}}}}]"#
        );
        let hour = format!("testnet.hour={HOUR}s");
        let settings = [&source, &hour, "metrics={pue = 1.0}"].map(|one| ["--set", one]);
        let net = Testnet::small(&[&["--sites", sites], settings.as_flattened()].concat());
        until_expected(&net, |mean| mean == 400.0);
        Self {
            net,
            file,
            _scratch: scratch,
        }
    }
}

fn job(name: &str, within: &str) -> Value {
    let container =
        json!({"name": "c", "image": "busybox", "resources": {"requests": {"cpu": "1"}}});
    json!({"apiVersion": "batch/v1", "kind": "Job",
        "metadata": {"name": name,
            "annotations": {"krake.dev/finish-within": within, "krake.dev/duration": "10s"}},
        "spec": {"template": {"metadata": {"annotations": {"testnet.krake.dev/ready-after": "3s"}},
            "spec": {"restartPolicy": "Never", "containers": [container]}}}})
}

fn only(name: &str, manifests: &[Value]) -> Value {
    let mut app = app(name, "1", "carbon");
    app["spec"]["source"]["manifests"] = json!(manifests);
    app
}

/// Waits until the status of an application has a Job in this state.
fn job_is(net: &Testnet, app: &str, name: &str, state: JobState) -> JobStatus {
    let what = format!("Job/{name} of {app} is {state:?}");
    node(net).watch(&["applications", app], &what, SOON, |mut app| {
        let jobs: Vec<JobStatus> = serde_json::from_value(app["status"]["jobs"].take()).ok()?;
        jobs.into_iter()
            .find(|job| job.name == name && job.state == state)
    })
}

fn in_cluster(net: &Testnet, name: &str) -> Option<Value> {
    node(net).cluster_get(&["jobs", name, "-n", "krake-default"])
}

fn has_event(net: &Testnet, app: &str, reason: &str) {
    wait_for(&format!("{app} has the event {reason}"), SOON, || {
        let said = succeeded(&ctl(net, &format!("describe app {app}")));
        said.contains(reason).then_some(())
    });
}

#[test]
fn an_application_of_jobs_waits_for_its_hour_and_deletes_itself() {
    let Grid { net, file, .. } = &Grid::up("1");
    let wrong = only("wrong", &[job("wrong", "soon")]);
    refused(&node(net).apply(&wrong), &["is not a duration"]);
    let mut endless = app("web", "1", "carbon");
    endless["spec"]["ttlAfterFinished"] = "1s".into();
    refused(&node(net).apply(&endless), &["no effect without a Job"]);

    let claim = json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim",
        "metadata": {"name": "model"},
        "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}});
    let mut train = job("train", "10m");
    train["spec"]["template"]["spec"]["volumes"] =
        json!([{"name": "model", "persistentVolumeClaim": {"claimName": "model"}}]);
    let mut train = only("train", &[claim, train]);
    train["spec"]["ttlAfterFinished"] = "5s".into();
    succeeded(&node(net).apply(&train));
    succeeded(&node(net).apply(&only("urgent", &[job("urgent", "10m")])));
    let plan = job_is(net, "train", "train", JobState::Waiting);
    assert_eq!(plan.saves, ["75% carbon (100 instead of 400 g/kWh)"]);
    assert_eq!(in_cluster(net, "train"), None);
    let start = plan.start.to_seconds_string();
    for line in ["get apps", "why train", "describe app train"] {
        let said = succeeded(&ctl(net, line));
        let has = |word: &&str| said.contains(word);
        assert!([&*start, "dresden", "75% carbon"].iter().all(has), "{said}");
    }

    job_is(net, "urgent", "urgent", JobState::Waiting);
    succeeded(&ctl(net, "start urgent"));
    says(net, "urgent", "Completed");
    refused(&ctl(net, "start urgent"), &["no Job of", "is waiting"]);

    publish(file, 2);
    let run = job_is(net, "train", "train", JobState::Ended);
    assert!(run.start < plan.start && !run.late, "{run:?}");
    assert_eq!((run.submitted, run.saves), (plan.submitted, plan.saves));
    wait_for("train is gone", SOON, || {
        let apps = succeeded(&ctl(net, "get apps -o name"));
        (!apps.contains("train")).then_some(())
    });
    kept(net, "train.dresden.model");
}

#[test]
fn jobs_beside_other_workloads_wait_at_their_site_through_drift_and_a_restart() {
    let Grid { net, .. } = &Grid::up("1");
    let mut shop = app("shop", "1", "carbon");
    shop["spec"]["migration"] = json!({"readyTimeout": "2s"});
    let (mut hook, mut paused) = (job("hook", "10m"), job("paused", "10m"));
    hook["metadata"]["annotations"]["helm.sh/hook"] = "pre-install".into();
    paused["spec"]["suspend"] = true.into();
    for manifest in [job("early", "10m"), job("index", "10m"), hook, paused] {
        add_manifest(&mut shop, manifest);
    }
    succeeded(&node(net).apply(&shop));
    let mut plain = job("plain", "10m");
    plain["metadata"]["annotations"]["krake.dev/with-namespace"] = "true".into();
    for job in [plain, job("alone", "10m")] {
        let path = "/apis/batch/v1/namespaces/default/jobs";
        succeeded(&node(net).request(http::Method::POST, path, Some(&job)));
    }
    job_is(net, "job_alone", "alone", JobState::Waiting);
    let plan = job_is(net, "shop", "index", JobState::Waiting);
    job_is(net, "objects", "plain", JobState::Waiting);
    for name in ["alone", "plain"] {
        let said = succeeded(&ctl(net, &format!("why job {name}")));
        assert!(said.contains("for a better hour, until 2"), "{said}");
    }
    let running = until(net, "shop", "runs", |app| {
        app["status"]["phase"] == "Running"
    });
    assert_eq!(running["status"]["jobs"].as_array().unwrap().len(), 2);
    succeeded(&ctl(net, "start shop --job early"));
    job_is(net, "shop", "early", JobState::Ended);
    has_event(net, "shop", "JobStarted");
    let said = succeeded(&ctl(net, "describe app shop"));
    assert!(!said.contains("Degraded"), "{said}");

    let web = ["deployments", "shop", "-n", "krake-default"];
    let repaired = || {
        let before = node(net).cluster_get(&web).unwrap()["metadata"]["uid"].take();
        node(net).delete_in_cluster("/apis/apps/v1/namespaces/krake-default/deployments/shop");
        wait_for("the Deployment is back", SOON, || {
            (node(net).cluster_get(&web)?["metadata"]["uid"] != before).then_some(())
        });
    };
    net.run(&["chaos", "kill", "dresden", "--node-only"]);
    net.run(&["chaos", "restart", "dresden"]);
    repaired();
    assert_eq!(
        job_is(net, "shop", "index", JobState::Waiting).id(),
        plan.id()
    );
    for name in ["index", "plain", "paused"] {
        assert_eq!(in_cluster(net, name).unwrap()["spec"]["suspend"], true);
    }

    succeeded(&ctl(net, "start shop"));
    succeeded(&ctl(net, "start objects --job plain"));
    job_is(net, "shop", "index", JobState::Ended);
    job_is(net, "objects", "plain", JobState::Ended);
    assert!(
        in_cluster(net, "alone").is_none(),
        "it chooses site and hour together"
    );
    succeeded(&ctl(net, "start objects --job alone"));
    node(net).watch(&["jobs", "alone"], "it completes", SOON, |job| {
        job["status"]["succeeded"].as_u64()
    });
    repaired();
    for (name, is_suspended) in [("index", false), ("plain", false), ("paused", true)] {
        let job = in_cluster(net, name).unwrap();
        assert_eq!(job["spec"]["suspend"] == true, is_suspended, "{job}");
    }
    wait_for("the run of the Job is accounted", SOON, || {
        let report = node(net).raw("/v1/report?namespace=default&app=shop");
        let report: Value = serde_json::from_slice(&report.stdout).ok()?;
        let mut stays = report["stays"].as_array()?.iter();
        let from = |stay: &Value| serde_json::from_value::<Timestamp>(stay["from"].clone()).ok();
        stays
            .any(|stay| !stay["to"].is_null() && from(stay) > Some(plan.submitted))
            .then_some(())
    });
}

#[test]
fn a_job_starts_in_time_with_new_leaders_and_a_failed_source() {
    let Grid { net, file, .. } = &Grid::up("3");
    publish(file, 5);
    until_expected(net, |mean| mean < 400.0);
    let mut train = only("train", &[job("train", "90s")]);
    train["spec"]["placement"]["home"] = json!(["dresden"]);
    succeeded(&node(net).apply(&train));
    let plan = wait_for("the Job is planned with savings", SOON, || {
        Some(job_is(net, "train", "train", JobState::Waiting)).filter(|job| !job.saves.is_empty())
    });
    std::fs::remove_file(file).unwrap();
    for site in ["stockholm", "paris", "dresden"] {
        net.run(&["chaos", "kill", site, "--node-only"]);
        net.run(&["chaos", "restart", site]);
    }
    let run = job_is(net, "train", "train", JobState::Ended);
    assert_eq!((run.deadline, run.late), (plan.deadline, false));
}

#[test]
fn the_plan_of_a_cron_job_scores_the_hours_of_its_next_run() {
    let Grid { net, .. } = &Grid::up("1");
    let mut nightly = job("nightly", "3h");
    nightly["kind"] = "CronJob".into();
    nightly["spec"] = json!({"schedule": "0 0 * * *", "jobTemplate": {"spec": nightly["spec"]}});
    let plan = succeeded(&ctl_with(net, "plan", &only("nightly", &[nightly])));
    assert!(plan.contains("; 100 over 1 hours"), "{plan}");
}

#[test]
fn a_start_after_the_latest_time_is_a_warning() {
    let Grid { net, .. } = &Grid::up("1");
    succeeded(&ctl(net, "site cordon dresden"));
    succeeded(&node(net).apply(&only("late", &[job("late", "11s")])));
    let waiting = says(net, "late", "Unplaceable");
    let created = waiting["metadata"]["creationTimestamp"].as_str().unwrap();
    let latest = created.parse::<jiff::Timestamp>().unwrap() + Duration::from_secs(1);
    wait_for("the latest start has passed", SOON, || {
        (jiff::Timestamp::now() > latest).then_some(())
    });
    succeeded(&ctl(net, "site uncordon dresden"));
    has_event(net, "late", "JobStartedLate");
}

#[test]
fn an_array_that_may_wait_gets_no_part_in_bad_hours() {
    use krake_tests::jobs::{Runs, array, job};

    use crate::batches::explains;

    let grid = Grid::up("1");
    let (net, runs) = (&grid.net, Runs::record(&grid.net));
    let waiting = |name| {
        let mut job = array(job("default", name, 1000, Duration::from_secs(1)), 4, 2);
        job["metadata"]["annotations"] =
            json!({"krake.dev/finish-within": "600s", "krake.dev/duration": "20s"});
        succeeded(&node(net).apply(&job));
        explains(net, name, "gets no new part until");
    };
    waiting("patient");
    waiting("urgent");
    succeeded(&ctl(net, "start objects --job urgent"));
    runs.until(4, SOON, |run| run.has_succeeded);
    assert!(runs.all().iter().all(|run| run.name == "urgent"));
    publish(&grid.file, 0);
    runs.until(8, SOON, |run| run.has_succeeded);
}
