use krake_model::continuity::UnreadyState;
use krake_workload::digest;
use serde_json::json;

use super::HealthState::{Degraded, Down, Healthy, Progressing, Unknown};
use super::*;

const START: &str = "1970-01-01T00:00:00Z";

fn workload(kind: &str, name: &str, label: &str) -> Value {
    json!({"apiVersion": if kind == "Job" { "batch/v1" } else { "apps/v1" }, "kind": kind, "metadata": {"name": name},
        "spec": {"template": {"metadata": {"labels": {"app": label}}, "spec": {"containers": [{}]}}}})
}

fn condition(kind: &str, holds: bool, reason: &str) -> Value {
    json!({"type": kind, "status": if holds { "True" } else { "False" }, "reason": reason, "message": kind, "lastTransitionTime": START})
}

/// An application with a Service for the label `web`, and a copy with so many ready pods.
fn app(workloads: &[Value], phase: &str, pods: Option<u32>) -> Value {
    let service =
        json!({"apiVersion": "v1", "kind": "Service", "spec": {"selector": {"app": "web"}}});
    let copy = pods.map(|pods| json!({"site": "oslo", "backend": "default", "role": "active", "ready": format!("{pods}/2"),
        "state": phase.replace("Running", "Ready"), "since": START, "epoch": krake_model::Epoch::default()}));
    let manifests = [workloads, &[service]].concat();
    json!({"metadata": {"namespace": "shop", "name": "a"}, "spec": {"source": {"manifests": manifests}},
        "status": {"phase": phase, "copies": copy.as_slice(), "conditions": [condition("Ready", phase == "Running", phase)]}})
}

fn web() -> Value {
    workload("Deployment", "web", "web")
}

fn view(seconds: i64) -> View {
    View::at(Timestamp::from_millis(seconds * 1000))
}

/// The states just before and after `readyTimeout`.
fn states(app: &Value) -> [HealthState; 2] {
    [299, 300].map(|seconds| of(app, &view(seconds)).health.state)
}

#[test]
fn a_service_without_pods_is_down_after_its_timeout_whatever_else_is_ready() {
    let mut alone = app(&[web()], "Progressing", Some(0));
    assert_eq!(states(&alone), [Progressing, Down]);
    assert_eq!(of(&alone, &view(1)).expires, Some(view(300).now));
    assert_eq!(
        of(&alone, &view(300)).findings[0].severity,
        Severity::Critical
    );
    alone["spec"]["migration"]["readyTimeout"] = "10s".into();
    assert_eq!(states(&alone), [Down, Down]);
    for (other, broken, late) in [
        (workload("Job", "hook", ""), "web", Down),
        (workload("StatefulSet", "db", "db"), "web", Down),
        (workload("Deployment", "canary", "web"), "canary", Degraded),
        (
            workload("Deployment", "worker", "worker"),
            "worker",
            Degraded,
        ),
    ] {
        let mut app = app(&[web(), other], "Progressing", Some(1));
        app["status"]["unready"] =
            json!([{"name": format!("Deployment/{broken}"), "since": START}]);
        assert_eq!(states(&app), [Progressing, late], "{app}");
    }
    assert_eq!(states(&app(&[web()], "Unplaceable", None)), [Down, Down]);
}

#[test]
fn a_ready_application_can_be_degraded_down_or_unknown() {
    let mut ready = app(&[web()], "Running", Some(2));
    ready["status"]["sites"] = "1/2".into();
    assert_eq!(states(&ready), [Healthy, Healthy]);
    for (kind, holds, reason, expected) in [
        ("PolicyMet", false, "ConstraintsBroken", [Degraded; 2]),
        ("WishesMet", false, "WishesBroken", [Degraded; 2]),
        ("Https", false, "NoCertificate", [Progressing, Degraded]),
        ("StartedWithoutData", true, "NewVolumes", [Degraded; 2]),
        ("StandbyCurrent", false, "TooOld", [Degraded; 2]),
        ("JobsFailing", true, "RunFailed", [Degraded; 2]),
        ("Synced", false, "RolledBack", [Degraded; 2]),
        ("Stalled", true, "Refused", [Degraded; 2]),
        ("Ready", false, "Refused", [Down; 2]),
        ("VolumesKept", false, "NewVolumes", [Healthy; 2]),
    ] {
        let mut app = ready.clone();
        app["status"]["conditions"]
            .as_array_mut()
            .unwrap()
            .push(condition(kind, holds, reason));
        assert_eq!(states(&app), expected, "{kind}");
    }
    let (mut silent, mut minority) = (view(0), view(0));
    silent.silent.insert("oslo".to_owned());
    minority
        .without_quorum
        .insert(krake_model::GroupId::of_shard(0).to_string());
    for view in [silent, minority] {
        let health = of(&ready, &view).health;
        assert_eq!((health.state, &*health.phase), (Unknown, "Unknown"));
    }
}

#[test]
fn data_at_an_excluded_site_is_one_finding_even_if_nothing_runs() {
    let mut running = app(&[web()], "Running", Some(2));
    let conditions = running["status"]["conditions"].as_array_mut().unwrap();
    conditions.push(condition("PolicyMet", false, "DataAtExcludedSite"));
    running["status"]["excludedData"] = json!({"items": ["rome: a volume"], "command": "`rm`"});
    let mut uninstalled = running.clone();
    uninstalled["spec"]["source"] = json!({"namespace": {}});
    for app in [running, uninstalled] {
        let Assessment {
            health, findings, ..
        } = of(&app, &view(0));
        assert_eq!((health.state, findings.len()), (Degraded, 1));
        assert!(health.cause.unwrap().ends_with("rome: a volume"));
        assert!(health.next.unwrap().starts_with("`rm` deletes"));
    }
}

#[test]
fn a_ready_caller_is_degraded_if_a_constraint_cuts_it_off() {
    for (reason, state) in [("CallExcluded", Degraded), ("Unreachable", Healthy)] {
        let mut running = app(&[web()], "Running", Some(2));
        let conditions = running["status"]["conditions"].as_array_mut().unwrap();
        conditions.push(condition("NeighboursReachable", false, reason));
        assert_eq!(of(&running, &view(0)).health.state, state);
    }
}

#[test]
fn a_job_has_its_own_words_and_is_never_late() {
    let job = workload("Job", "sum", "");
    let waits = json!([{"name": "sum", "site": "oslo", "state": "Waiting", "submitted": START, "start": START, "deadline": START}]);
    let runs = json!([{"name": "Job/sum", "state": "Running", "ready": 1}]);
    for (phase, pods, (field, value), expected) in [
        (
            "Unplaceable",
            None,
            ("jobs", json!([])),
            (Progressing, "Waiting"),
        ),
        (
            "Unplaceable",
            None,
            ("noSiteAdmits", json!(true)),
            (Degraded, "Waiting"),
        ),
        ("Pending", None, ("jobs", waits), (Healthy, "Waiting")),
        (
            "Progressing",
            Some(1),
            ("unready", runs),
            (Healthy, "Running"),
        ),
        (
            "Running",
            Some(1),
            ("completedJobs", json!([digest(&job)])),
            (Healthy, "Succeeded"),
        ),
        (
            "Degraded",
            Some(0),
            ("failedJobs", json!([digest(&job)])),
            (Degraded, "Failed"),
        ),
    ] {
        let mut app = app(std::slice::from_ref(&job), phase, pods);
        app["status"][field] = value;
        let health = of(&app, &view(9000)).health;
        assert_eq!((health.state, &*health.phase), expected);
    }
}

#[test]
fn a_job_in_the_queue_of_its_site_waits_and_then_runs() {
    let mut job = workload("Job", "train", "");
    job["metadata"]["labels"][krake_workload::jobs::QUEUE_NAME] = "lab".into();
    job["spec"]["suspend"] = true.into();
    let mut app = app(&[job], "Progressing", Some(0));
    let mut shown = |state: UnreadyState, ready: u32| {
        app["status"]["unready"] =
            json!([{"name": "Job/train", "state": state, "ready": ready, "since": START}]);
        let health = of(&app, &view(9000)).health;
        (health.state.is_trouble(), health.phase)
    };
    assert_eq!(
        shown(UnreadyState::Starting, 0),
        (false, "Waiting".to_owned())
    );
    assert_eq!(
        shown(UnreadyState::Running, 1),
        (false, "Running".to_owned())
    );
}

#[test]
fn jobs_have_one_finding_for_each_namespace_and_cause_and_none_while_they_wait() {
    let findings = |namespace: &str, number: u32, is_barred: bool| {
        let name = format!("sweep-{number}");
        let mut app = app(&[workload("Job", &name, "")], "Unplaceable", None);
        app["metadata"] = json!(krake_model::plain::app_of_job(namespace, &name));
        app["status"]["noSiteAdmits"] = is_barred.into();
        app["status"]["conditions"][0]["message"] = name.into();
        of(&app, &view(9000)).findings
    };
    let lab = (10..40).flat_map(|number| findings("lab", number, true));
    let others = [findings("shop", 1, true), findings("idle", 1, false)].concat();
    let mut objects = app(&[web()], "Running", Some(2));
    objects["metadata"] = json!({"namespace": "shop", "name": "objects",
        "annotations": {krake_model::keys::SUMMARY: "Waiting sweep-0 barred sweep-1 sweep-2"}});
    let all = Vec::from_iter(lab.chain(others).chain(of(&objects, &view(9000)).findings));
    let found = crate::doctor::worst(all.iter());
    let said = Vec::from_iter(found.iter().map(|one| (&*one.problem, one.impact.concat())));
    let names = Vec::from_iter((11..31).map(|number| format!("sweep-{number}"))).join(", ");
    let more = format!("29 more Jobs of its namespace have this problem: {names} and 9 more");
    let of_summary = "2 more Jobs of its namespace have this problem: sweep-0, sweep-2".to_owned();
    assert_eq!(
        said,
        [
            ("Job lab/sweep-10 has no site: sweep-10", more),
            ("Job shop/sweep-1 has no site: sweep-1", of_summary)
        ]
    );
}

/// An application whose ready copies have these states at their published ports.
fn published(copies: &[&[&str]]) -> Value {
    let mut app = app(&[web()], "Running", Some(2));
    let first = app["status"]["copies"][0].take();
    let copy = |(states, site): (&&[&str], &str)| {
        let way =
            |(state, port)| json!({"service": "web", "port": port, "state": state, "since": START});
        let mut copy = first.clone();
        copy["site"] = site.into();
        copy["served"] = states.iter().zip(80..).map(way).collect();
        copy
    };
    app["status"]["copies"] = copies.iter().zip(["oslo", "lund"]).map(copy).collect();
    app
}

#[test]
fn an_application_is_down_if_no_client_is_served_and_degraded_if_some_are_not() {
    let cases: [(&[&[&str]], _, _); 11] = [
        (
            &[&["Connected", "Untried", "Unknown", "Idle"]],
            [Healthy; 2],
            "",
        ),
        (&[&["NoSelectedPod"]], [Progressing, Down], "selector"),
        (&[&["NoReadyPod"]], [Progressing, Down], "selector"),
        (
            &[&["NoTargetPort", "Idle"]],
            [Progressing, Down],
            "targetPort",
        ),
        (&[&["Refused"]], [Progressing, Down], "targetPort"),
        (&[&["Unreachable"]], [Progressing, Down], "NetworkPolicy"),
        (
            &[&["NoGateway"]],
            [Degraded, Down],
            "start the gateway of oslo",
        ),
        (
            &[&["Refused", "Connected"]],
            [Progressing, Degraded],
            "targetPort",
        ),
        (
            &[&["Connected"], &["NoGateway"]],
            [Degraded; 2],
            "gateway of lund",
        ),
        (
            &[&["Refused"], &["NoGateway"]],
            [Degraded, Down],
            "gateway of lund",
        ),
        (&[&["Refused"], &[]], [Progressing, Degraded], "targetPort"),
    ];
    for (copies, expected, advice) in cases {
        let app = published(copies);
        assert_eq!(states(&app), expected, "{copies:?}");
        let next = of(&app, &view(300)).health.next.unwrap_or_default();
        assert!(next.contains(advice), "{copies:?}: {next}");
    }
}

#[test]
fn a_name_that_is_not_published_counts_only_while_a_workload_should_run() {
    let secret = json!({"apiVersion": "v1", "kind": "Secret"});
    for (manifest, reason, expected) in [
        (web(), "NotPublished", [Degraded; 2]),
        (web(), "NoGateway", [Degraded, Down]),
        (secret, "NotPublished", [Healthy; 2]),
    ] {
        let mut app = app(&[manifest], "Running", Some(2));
        let conditions = app["status"]["conditions"].as_array_mut().unwrap();
        conditions.push(condition("Exposed", false, reason));
        assert_eq!(states(&app), expected, "{app}");
    }
}

#[test]
fn the_name_of_an_uninstalled_release_does_not_count_beside_another_release() {
    let mut app = app(&[web()], "Running", Some(2));
    app["metadata"]["name"] = krake_model::plain::APP.into();
    app["spec"]["expose"] = json!([{"service": "blog"}]);
    let conditions = app["status"]["conditions"].as_array_mut().unwrap();
    conditions.push(condition("Exposed", false, "NotPublished"));
    assert_eq!(states(&app), [Healthy; 2]);
}

#[test]
fn a_crash_that_holds_the_standby_counts_at_once() {
    for (has_crashed, expected) in [(false, Progressing), (true, Down)] {
        let mut app = app(&[web()], "Progressing", Some(0));
        app["status"]["standby"] = json!({"id": "a", "site": "lund", "maxLossSeconds": 60,
            "bytes": 1, "hasCrashed": has_crashed});
        assert_eq!(of(&app, &view(1)).health.state, expected);
    }
}

#[test]
fn a_stage_of_a_move_is_a_finding_only_when_it_lasts() {
    for stage in ["Fencing", "Committed"] {
        let mut app = app(&[web()], "Progressing", Some(0));
        app["status"]["transfer"] = json!({"from": "lund", "to": "oslo", "stage": stage,
            "progress": {}, "message": "oslo: its mover is still ending"});
        let [early, late] = [29, 30].map(|seconds| of(&app, &view(seconds)));
        assert_eq!((early.health.state, early.findings), (Progressing, vec![]));
        assert_eq!(late.health.state, Down);
        assert!(!late.findings[0].help.contains("sealed"));
    }
}

#[test]
fn a_silent_cluster_is_not_healthy_before_its_owner_gives_it_up() {
    let mut view = view(1);
    view.silent_backends = [("oslo".to_owned(), "default".to_owned())].into();
    let health = of(&app(&[web()], "Running", Some(2)), &view).health;
    assert_eq!(health.state, Unknown);
    assert!(
        health
            .cause
            .unwrap()
            .ends_with("the cluster of oslo is silent")
    );
}

/// The plain objects of a namespace, with the summary of its Jobs that are placed by themselves.
fn namespace_with(workloads: &[Value], summary: &str) -> Value {
    let mut objects = app(workloads, "Running", Some(2));
    objects["metadata"] = json!({"namespace": "lab", "name": "objects",
        "annotations": {krake_model::keys::SUMMARY: summary}});
    objects["spec"]["source"] = json!({"namespace": {}, "manifests": workloads});
    objects
}

#[test]
fn a_failed_job_is_a_finding_whatever_runs_beside_it() {
    let tied = workload("Job", "tied", "");
    for (beside, summary, state) in [
        (vec![], "Failed sum", Degraded),
        (vec![tied], "Failed sum", Degraded),
        (vec![web()], "Failed sum", Healthy),
        (vec![web()], "Waiting huge barred failed:sum", Degraded),
    ] {
        let assessed = of(&namespace_with(&beside, summary), &view(1));
        assert_eq!(assessed.health.state, state, "{summary} beside {beside:?}");
        assert_eq!(assessed.health.cause.is_some(), state != Healthy);
        let found = crate::doctor::worst(assessed.findings.iter());
        assert!(found.iter().all(|finding| finding.impact.is_empty()));
        let failed = found.iter().find(|finding| finding.failed_job.is_some());
        let failed = failed.unwrap();
        assert_eq!(failed.problem, "lab/objects has a failed Job: Job/sum");
        assert_eq!(failed.job.as_deref(), Some("lab/sum"));
    }
}

#[test]
fn all_failed_jobs_of_a_namespace_are_one_finding() {
    let tied = workload("Job", "tied", "");
    let mut objects = namespace_with(&[web(), tied.clone()], "Failed sum  failed:Pod/once");
    objects["status"]["failedJobs"] = json!([digest(&tied)]);
    let found = crate::doctor::worst(of(&objects, &view(1)).findings.iter());
    let impacts = Vec::from_iter(found.iter().map(|finding| finding.impact.concat()));
    let others = "2 more Jobs of its namespace have this problem: Pod/once, tied";
    assert_eq!(impacts, [others]);
}
