use std::cmp::Reverse;
use std::collections::BTreeMap;

use super::barred::Barred;
use krake_model::keys::WITH_NAMESPACE;
use krake_model::{Resources, Viewed as _};
use krake_workload::jobs::Progress;
use krake_workload::shipped::manifest_of;
use krake_workload::title;
use serde_json::{Value, json};

use super::child::{Inheritance, Shared, application};
use super::choice::{Chooser, Free, Home, first, leave_out};
use super::dispatch::{Child, Job, Plan, Role, plan, summary};
use super::*;
use crate::object;

/// A Job of two cores, with further fields of its pod.
fn job(name: &str, pod: Value) -> Value {
    let mut job = object("batch/v1", "Job", name);
    job["spec"]["template"] = json!({"metadata": {"labels": {"app": name}}, "spec": pod});
    let container = &mut job["spec"]["template"]["spec"]["containers"];
    if container.is_null() {
        *container = json!([{"name": "main"}]);
    }
    container[0]["resources"] = json!({"requests": {"cpu": "2"}});
    job
}

fn with(mut object: Value, field: &str, value: Value) -> Value {
    object[field] = value;
    object
}

fn service(app: &str) -> Value {
    with(
        object("v1", "Service", app),
        "spec",
        json!({"selector": {"app": app}}),
    )
}

fn web() -> [Value; 2] {
    let pod = with(
        object("v1", "Pod", "web"),
        "spec",
        json!({"containers": []}),
    );
    [pod, service("web")]
}

fn choice(job: &Value, objects: &[Value], rights: &[Value], spec: Value) -> String {
    Chooser::new(objects, rights, &spec, Home::Unknown)
        .choose(job)
        .to_string()
}

#[test]
fn notes_are_read_as_they_were_written() {
    for text in [
        "undecided",
        "alone",
        "hook",
        "missing Secret/key",
        "policy several sites",
    ] {
        assert_eq!(Placed::read(text).unwrap().to_string(), text);
    }
    assert_eq!(Placed::read("of-a-later-version"), None);
    assert_eq!(
        Placed::read("claim data").unwrap().explain(),
        "with its namespace, because it mounts the claim data"
    );
}

#[test]
fn a_job_stays_for_its_own_content() {
    let note = |pod| first(&job("a", pod)).to_string();
    let volume = |source: &str, value| json!({"volumes": [{"name": "v", source: value}]});
    assert_eq!(
        note(volume(
            "persistentVolumeClaim",
            json!({"claimName": "data"})
        )),
        "claim data"
    );
    let set = json!({"apiVersion": "jobset.x-k8s.io/v1alpha2", "kind": "JobSet",
        "metadata": {"name": "a"},
        "spec": {"volumeClaimPolicies": [{"templates": [{"metadata": {"name": "model"}}]}]}});
    assert_eq!(first(&set).to_string(), "claim model-a");
    assert_eq!(note(volume("nfs", json!({}))), "storage v");
    assert_eq!(note(volume("emptyDir", json!({}))), "undecided");
    assert_eq!(note(json!({"nodeName": "n1"})), "node");
    for (key, value, wanted) in [
        ("helm.sh/hook", "pre-install", "hook"),
        ("cronjob.kubernetes.io/instantiate", "manual", "cron"),
        (
            WITH_NAMESPACE,
            "true",
            "annotation krake.dev/with-namespace",
        ),
    ] {
        let mut job = job("a", json!({}));
        job["metadata"]["annotations"][key] = value.into();
        assert_eq!(first(&job).to_string(), wanted);
    }
}

#[test]
fn a_job_stays_for_what_it_needs_in_its_namespace() {
    let reads = |optional| {
        let source = json!({"secretRef": {"name": "key", "optional": optional}});
        job("a", json!({"containers": [{"envFrom": [source]}]}))
    };
    let (plain, key) = (job("a", json!({})), object("v1", "Secret", "key"));
    let large = with(
        key.clone(),
        "data",
        json!({"a": "x".repeat(USED_BYTES_MAX)}),
    );
    let policy = object("networking.k8s.io/v1", "NetworkPolicy", "deny");
    for (job, objects, wanted) in [
        (&plain, vec![], "alone"),
        (&reads(false), vec![key], "alone"),
        (&reads(true), vec![], "alone"),
        (&reads(false), vec![], "missing Secret/key"),
        (&reads(false), vec![large], "large 128"),
        (&plain, vec![service("a")], "selected Service/a"),
        (&plain, vec![policy], "isolated NetworkPolicy/deny"),
        (
            &plain,
            vec![object("example.org/v1", "Db", "x")],
            "operated Db/x",
        ),
        (&plain, vec![service("outside")], "unreachable"),
        (&plain, web().into(), "undecided"),
    ] {
        assert_eq!(choice(job, &objects, &[], Value::Null), wanted);
    }
    let binding = object("rbac.authorization.k8s.io/v1", "RoleBinding", "pods");
    let binding = with(binding, "subjects", json!([{"name": "default"}]));
    assert_eq!(
        choice(&plain, &[], &[binding], Value::Null),
        "role RoleBinding/pods"
    );
    for (spec, wanted) in [
        (json!({"placement": {"sites": 2}}), "policy several sites"),
        (json!({"overrides": [{}]}), "policy overrides"),
        (
            json!({"failover": {"mode": "exclusive"}}),
            "policy the failover mode exclusive",
        ),
        (json!({"failover": {"mode": "never"}}), "alone"),
    ] {
        assert_eq!(choice(&plain, &[], &[], spec), wanted);
    }
}

#[test]
fn beside_services_only_the_jobs_leave_that_cannot_start() {
    let room = Resources {
        cpu_millis: 7000,
        memory_bytes: 0,
        pods: 100,
    };
    let free = Free {
        all: room,
        largest: room,
        others: BTreeMap::new(),
    };
    let mut objects = Vec::from(web());
    objects.push(job("pending", json!({})));
    let mut chooser = Chooser::new(&objects, &[], &Value::Null, Home::OneOfSeveral(free));
    let mut gpu = job("gpu", json!({}));
    gpu["spec"]["template"]["spec"]["containers"][0]["resources"]["limits"] =
        json!({"nvidia.com/gpu": 1});
    let small = job("a", json!({}));
    let mut yielding = small.clone();
    yielding["metadata"]["annotations"][krake_model::keys::PREEMPTIBLE] = "true".into();
    let jobs = [&gpu, &yielding, &small, &small, &small];
    let notes = jobs.map(|job| chooser.choose(job).to_string());
    assert_eq!(notes, ["alone", "alone", "services", "services", "alone"]);
}

#[test]
fn jobs_that_stay_wait_for_capacity_in_their_application_and_ended_ones_make_way() {
    let staying = |name: &str| {
        let mut job = job(name, json!({}));
        Placed::Stays(Tie::Hook, String::new()).note(&mut job);
        job
    };
    let status = json!({"conditions": [{"type": "Complete", "status": "True"}]});
    let done = with(staying("done"), "status", status);
    let left = |before: &[Value], most: usize, quota: usize| {
        let mut objects = vec![done.clone(), staying("a"), staying("b"), service("web")];
        let waits = leave_out(&mut objects, before, most, |all| all.len() <= quota);
        (Vec::from_iter(objects.iter().map(title)).join(" "), waits)
    };
    let before = [manifest_of(&done)];
    assert_eq!(
        left(&before, 4, 9),
        ("Job/done Job/a Job/b Service/web".into(), false)
    );
    assert_eq!(
        left(&before, 3, 9),
        ("Job/a Job/b Service/web".into(), false)
    );
    assert_eq!(left(&before, 2, 9), ("Job/a Service/web".into(), true));
    assert_eq!(
        left(&before, 9, 3),
        ("Job/done Job/a Service/web".into(), true)
    );
    assert_eq!(
        left(&[], 9, 9).0,
        "Job/a Job/b Service/web",
        "it must not run again"
    );
}

fn open(class: &str, priority: i64, created: u64) -> Job {
    Job {
        uid: created.to_string(),
        turn: (Reverse(priority), created),
        class: class.to_owned(),
        is_over: false,
        lingers: false,
        width: 1,
        role: super::dispatch::Role::Single,
        progress: Progress::Waiting,
    }
}

fn planned<'a>(jobs: &[(&'a str, Job)], children: &[(&'a str, Child)]) -> Plan<'a> {
    let jobs = jobs.iter().map(|(name, job)| (*name, job)).collect();
    plan(
        &jobs,
        &children.iter().map(|(name, one)| (*name, one)).collect(),
        2,
    )
}

fn child(job: u64, is_placed: bool) -> Child {
    Child {
        job: job.to_string(),
        is_placed,
        ..Child::default()
    }
}

#[test]
fn many_jobs_that_wait_do_not_keep_another_class_from_its_first_application() {
    let names = Vec::from_iter((0..130).map(|number| number.to_string()));
    let class = |number| if number < 128 { "gpu" } else { "cpu" };
    let all = || names.iter().map(String::as_str).zip(0..);
    let jobs = Vec::from_iter(all().map(|(name, number)| (name, open(class(number), 0, number))));
    let children = Vec::from_iter(
        all()
            .take(128)
            .map(|(name, number)| (name, child(number, false))),
    );
    assert_eq!(planned(&jobs, &children).created, ["128"]);
}

#[test]
fn only_the_first_jobs_of_each_class_get_an_application() {
    let jobs = [
        ("z", open("small", 0, 1)),
        ("y", open("small", 0, 2)),
        ("x", open("small", 0, 3)),
        ("large", open("large", 0, 4)),
        ("urgent", open("urgent", 5, 5)),
    ];
    assert_eq!(planned(&jobs, &[]).created, ["urgent", "z", "y", "large"]);
    let children = [("z", child(1, true)), ("y", child(2, false))];
    assert_eq!(planned(&jobs[..3], &children).created, ["x"]);
    let children = [("z", child(1, false)), ("y", child(2, false))];
    assert!(planned(&jobs[..3], &children).created.is_empty());
}

#[test]
fn an_application_goes_with_the_end_of_its_job_and_never_comes_back() {
    let mut jobs = ["ended", "again", "held", "paused"].map(|name| (name, open("a", 0, 1)));
    jobs[0].1.is_over = true;
    (jobs[2].1.progress, jobs[3].1.progress) = (Progress::Suspended, Progress::Suspended);
    let children = [
        ("ended", child(1, true)),
        ("again", child(0, true)),
        ("held", child(1, false)),
        ("paused", child(1, true)),
        ("gone", child(1, true)),
    ];
    let wanted = Plan {
        created: Vec::new(),
        kept: vec!["paused"],
        deleted: vec!["again", "ended", "gone", "held"],
    };
    assert_eq!(planned(&jobs, &children), wanted);
    assert_eq!(planned(&jobs, &[]).created, ["again"]);
}

#[test]
fn the_jobs_of_a_sweep_are_one_class() {
    let class = |pod| Job::of(&job("a", pod), 0).class;
    let task = |seed: &str| json!({"containers": [{"args": [seed]}]});
    assert_eq!(class(task("1")), class(task("2")));
    assert_ne!(
        class(json!({})),
        class(json!({"nodeSelector": {"gpu": "a100"}}))
    );
}

#[test]
fn a_job_takes_along_what_it_uses_and_the_policy_of_its_namespace() {
    let account = with(
        object("v1", "ServiceAccount", "lab"),
        "imagePullSecrets",
        json!([{"name": "pull"}]),
    );
    let others = [
        ("Secret", "pull"),
        ("Secret", "unused"),
        ("ConfigMap", "input"),
    ];
    let objects = [
        &others.map(|(kind, name)| object("v1", kind, name))[..],
        &[account],
    ]
    .concat();
    let shared = Shared::new(objects.iter().zip(1..));
    let job = job(
        "a.1",
        json!({"serviceAccountName": "lab", "volumes": [{"configMap": {"name": "input"}}]}),
    );
    let mut inherited = Inheritance::of(&json!({
        "spec": {"source": {"manifests": [service("web")]}, "expose": [{}], "standby": {},
            "placement": {"require": ["country = DE"], "pin": {"site": "oslo", "volumes": "copy"}},
            "failover": {"mode": "never"}},
        "status": {"copies": [{"role": "active", "site": "oslo"}]},
    }));
    inherited.resolving = Some(vec!["oslo".into(), "lund".into()]);
    let mut new = application(&job, None, (&inherited, &shared));
    assert_eq!(new["metadata"]["name"], "job_a_1");
    assert_eq!(
        Vec::from_iter(new.manifests().iter().map(title)),
        [
            "ConfigMap/input",
            "Secret/pull",
            "ServiceAccount/lab",
            "Job/a.1"
        ]
    );
    assert_eq!(application(&job, Some(&new), (&inherited, &shared)), new);
    new["spec"]["source"].take();
    let wanted = json!({"source": null, "failover": {"mode": "never"}, "placement": {"home": ["oslo"],
        "require": ["site in (oslo, lund)", "country = DE"], "pin": {"site": "oslo"}}});
    assert_eq!(new["spec"], wanted);
}

#[test]
fn a_move_of_the_namespace_does_not_start_a_running_job_again() {
    let (job, shared) = (job("a", json!({})), Shared::default());
    let pinned = Inheritance::of(&json!({"spec": {"placement": {"pin": {"site": "lund"}}}}));
    let mut old = application(&job, None, (&Inheritance::of(&Value::Null), &shared));
    let pins = ["Progressing", "Unknown"].map(|state| {
        old["status"] = json!({"copies": [{"role": "active", "site": "oslo", "state": state}]});
        application(&job, Some(&old), (&pinned, &shared))["spec"]["placement"]["pin"].clone()
    });
    assert_eq!(pins, [Value::Null, json!({"site": "lund"})]);
}

#[test]
fn the_summary_names_a_job_that_no_site_can_run_before_one_that_has_failed() {
    let barred = Child {
        is_barred: true,
        ..child(2, false)
    };
    let of = |first: Progress| {
        let (first, second) = (
            Job {
                progress: first,
                ..open("a", 0, 1)
            },
            open("a", 0, 2),
        );
        let (jobs, children) = (
            [("x", &first), ("y", &second)].into(),
            [("y", &barred)].into(),
        );
        let mut known = Barred::default();
        known.note(&jobs, &children);
        summary(&jobs, &children, &known, true).unwrap()
    };
    assert_eq!(
        [Progress::Running, Progress::Failed].map(of),
        ["Running y barred", "Waiting y barred failed:x"]
    );
    let [whole, first, second] = [1, 2, 3].map(|number| Job {
        role: if number == 1 {
            Role::Single
        } else {
            Role::Part
        },
        ..open("a", 0, number)
    });
    let jobs = [("y", &whole), ("z-1", &first), ("z-2", &second)].into();
    let children = [("y", 1), ("z-1", 2), ("z-2", 3)].map(|(name, number)| {
        (
            name,
            Child {
                is_barred: true,
                ..child(number, false)
            },
        )
    });
    let children = children.iter().map(|(name, one)| (*name, one)).collect();
    let mut known = Barred::default();
    known.note(&jobs, &children);
    assert_eq!(
        summary(&jobs, &children, &known, true).unwrap(),
        "Waiting y barred z"
    );
}

#[test]
fn the_summary_names_further_failed_jobs_only_at_the_newest_level() {
    let [first, second] = [1, 2].map(|number| Job {
        progress: Progress::Failed,
        ..open("a", 0, number)
    });
    let jobs = [("x", &first), ("y", &second)].into();
    let of = |is_newest| summary(&jobs, &[].into(), &Barred::default(), is_newest).unwrap();
    assert_eq!([false, true].map(of), ["Failed x", "Failed x  failed:y"]);
}

#[test]
fn jobs_that_no_site_can_run_go_last_and_take_turns() {
    let (first, second, like, good) = (
        open("a", 0, 1),
        open("a", 0, 2),
        open("a", 0, 3),
        open("b", 0, 4),
    );
    let jobs = [("1", &first), ("2", &second), ("3", &like), ("4", &good)].into();
    let refused = |number| Child {
        is_barred: true,
        ..child(number, false)
    };
    let (mut barred, at) = (Barred::default(), |ms| {
        krake_model::Timestamp::default().plus_millis(ms)
    });
    barred.note(&jobs, &[("1", &refused(1)), ("2", &refused(2))].into());
    barred.note_yield(&second, at(100_000));
    barred.note_yield(&first, at(101_000));
    barred.note(&jobs, &[].into());
    let mut names = ["1", "2", "3", "4"];
    names.sort_by_key(|name| barred.rank(jobs[name]));
    assert_eq!(names, ["4", "3", "2", "1"]);
    assert!(!barred.keep_from(&good, at(102_000)));
    assert!(barred.keep_from(&second, at(102_000)) && !barred.keep_from(&second, at(130_000)));
    barred.note(&jobs, &[("1", &child(1, true))].into());
    assert!(!barred.has(&first) && barred.has(&second));
}
