//! Sites account what their pods have drawn, and steer that with two metrics.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on stops")]

use std::time::{Duration, Instant};

use krake_model::keys::{DURATION, PREEMPTIBLE, PRIORITY};
use krake_tests::apps::{ctl, node, runs_only_at};
use krake_tests::jobs::{Run, Runs, job, template, tied};
use krake_tests::{Testnet, succeeded, wait_for};
use serde_json::{Value, json};

use crate::sockets::at_socket;

const SOON: Duration = Duration::from_secs(90);
const LONG: Duration = Duration::from_secs(3600);
/// Each pod requests this, and hardly any memory. That is about 20 W.
const CPU_MILLIS: u64 = 4000;

/// An application with two pods.
fn service(name: &str, migration: &Value) -> Value {
    let pod = template("default", name, CPU_MILLIS);
    let web = json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": name},
        "spec": {"replicas": 2, "selector": {"matchLabels": pod["metadata"]["labels"]}, "template": pod}});
    json!({"apiVersion": "krake.dev/v1", "kind": "Application", "metadata": {"name": name},
        "spec": {"source": {"manifests": [web]}, "migration": migration}})
}

/// Applies a version of these pods as plain objects of `lab`, with a Service and some Jobs.
fn apply_web(net: &Testnet, version: u32, jobs: &[Value]) {
    let mut web = service("web", &json!({}))["spec"]["source"]["manifests"][0].take();
    web["metadata"]["namespace"] = "lab".into();
    web["spec"]["template"]["spec"]["containers"][0]["image"] = format!("web:{version}").into();
    let name = json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "web", "namespace": "lab"},
        "spec": {"selector": {"work": "web"}, "ports": [{"port": 80}]}});
    for object in [&name, &web].into_iter().chain(jobs) {
        succeeded(&node(net).apply(object));
    }
}

fn submit(net: &Testnet, name: &str, count: usize, time: Duration) {
    let jobs = (0..count).map(|at| {
        let mut job = job("lab", &format!("{name}-{at}"), CPU_MILLIS, time);
        job["metadata"]["annotations"][PREEMPTIBLE] = "true".into();
        job
    });
    jobs.for_each(|job| drop(succeeded(&node(net).apply(&job))));
}

fn running(runs: &Runs, site: &str) -> Vec<Run> {
    let all = runs.all().into_iter();
    Vec::from_iter(all.filter(|run| run.site == site && run.end.is_none()))
}

fn until(what: &str, holds: impl Fn() -> bool) {
    wait_for(what, SOON, || holds().then_some(()));
}

/// Sets a metric in watts, and waits until all owners can know it.
fn steer(net: &Testnet, site: &str, lever: &str, watts: f64) {
    net.run(&["chaos", "metric", site, &format!("power_{lever}={watts}")]);
    until("all nodes have the value", || {
        net.sites().iter().all(|node| {
            let shown = node.get(&["sites", site]).unwrap_or_default();
            shown["status"]["metrics"][format!("power.{lever}")] == watts
        })
    });
}

#[test]
fn a_limit_stops_jobs_then_moves_services_and_a_demand_draws_jobs() {
    let net = Testnet::small(&["--sites", "3", "--set", "defaults.overlap=1s"]);
    let runs = Runs::record(&net);
    for (name, moves) in [("web", true), ("fixed", false)] {
        succeeded(&node(&net).apply(&service(name, &json!({"enabled": moves}))));
        runs_only_at(&net, name, "stockholm");
    }
    steer(&net, "stockholm", "limit", 150.0);
    steer(&net, "dresden", "wanted", 50.0);
    submit(&net, "a", 10, LONG);
    let counts = || ["stockholm", "dresden", "paris"].map(|site| running(&runs, site).len());
    until("all Jobs run", || counts().iter().sum::<usize>() == 14);
    assert_eq!(counts(), [7, 3, 4]);
    let drawn = &running(&runs, "dresden")[0].name;
    let why = succeeded(&ctl(&net, &format!("why job {drawn} -n lab --details")));
    assert!(why.contains("DEMAND"), "{why}");

    steer(&net, "stockholm", "limit", 110.0);
    until("two Jobs have given way", || counts() == [5, 3, 6]);
    steer(&net, "stockholm", "limit", 10.0);
    until("only one application is left", || counts() == [2, 3, 9]);
    let doctor = wait_for("doctor names it", SOON, || {
        let said = String::from_utf8(ctl(&net, "doctor").stdout).unwrap();
        let said = Vec::from_iter(said.split_whitespace()).join(" ");
        said.contains("neither stop nor move: default/fixed (40 W)")
            .then_some(said)
    });
    assert!(doctor.contains("power limit of 10 W"), "{doctor}");
    assert_eq!(runs.all().len(), 14 + 3 + 2, "nothing has left twice");

    let why = succeeded(&ctl(&net, "why web"));
    assert!(!why.contains("soon, to stockholm"), "{why}");

    let mut newer = service("fixed", &json!({"enabled": false}));
    newer["spec"]["source"]["manifests"][0]["spec"]["replicas"] = 3.into();
    succeeded(&node(&net).apply(&newer));
    until("a rollout is not blocked", || counts()[0] == 3);
}

#[test]
fn a_job_that_is_wider_than_the_limit_runs_as_many_pods_as_fit() {
    let net = Testnet::small(&["--sites", "1"]);
    let runs = Runs::record(&net);
    steer(&net, "dresden", "limit", 50.0);
    let mut wide = job("lab", "wide", CPU_MILLIS, LONG);
    (wide["spec"]["parallelism"], wide["spec"]["completions"]) = (6.into(), 6.into());
    succeeded(&node(&net).apply(&wide));
    until("two pods run", || running(&runs, "dresden").len() == 2);
    steer(&net, "dresden", "limit", 90.0);
    until("four pods run", || running(&runs, "dresden").len() == 4);
    assert_eq!(runs.all().len(), 4);

    steer(&net, "dresden", "limit", 110.0);
    until("five pods run", || running(&runs, "dresden").len() == 5);
    net.run(&["chaos", "kill", "dresden", "--node-only"]);
    net.run(&["chaos", "restart", "dresden"]);
    let small = job("lab", "small", 100, Duration::from_secs(1));
    until("the node takes a Job", || {
        node(&net).apply(&small).status.success()
    });
    runs.until(1, SOON, |run| run.name == "small" && run.end.is_some());
    assert_eq!(
        running(&runs, "dresden").len(),
        5,
        "a restart widens no Job"
    );
}

#[test]
fn the_report_agrees_with_the_pods_across_a_move_and_a_crash() {
    let settings = ["--set=testnet.hour=1m", "--set=defaults.overlap=1s"];
    let net = Testnet::small(&[&["--sites", "3"], &settings[..]].concat());
    let report = |query: &str| -> Option<Value> {
        serde_json::from_slice(
            &net.site("dresden")
                .raw(&format!("/v1/report{query}"))
                .stdout,
        )
        .ok()
    };
    for site in net.sites() {
        until("each site accounts", || {
            report(&format!("/sites/{}", site.name))
                .is_some_and(|it| it["metrics"]["pue"].is_array())
        });
    }
    let runs = Runs::record(&net);
    succeeded(&node(&net).apply(&service("web", &json!({}))));
    runs_only_at(&net, "web", "stockholm");
    submit(&net, "a", 24, Duration::from_secs(8));
    runs.until(24, SOON, |run| run.namespace == "lab");
    net.run(&["chaos", "kill", "paris", "--node-only"]);
    until("the Jobs end while the node is down", || {
        running(&runs, "paris").is_empty()
    });
    net.run(&["chaos", "restart", "paris"]);
    // A node sends its first report when its cluster has answered, and takes no move before that.
    steer(&net, "paris", "limit", 1000.0);
    succeeded(&ctl(&net, "move web --to paris --wait"));
    runs_only_at(&net, "web", "paris");
    node(&net).delete(&["applications", "web"]);
    until("all pods have ended", || {
        runs.all().iter().all(|run| run.end.is_some())
    });

    let pue = |site: &str| match site {
        "dresden" => 1.18,
        "stockholm" => 1.15,
        _ => 1.27,
    };
    // A minute counts as an hour.
    let hours = |run: &Run| (run.end.unwrap_or_else(Instant::now) - run.start).as_secs_f64() / 60.0;
    for (name, namespace) in [("default/web", "default"), ("lab/objects", "lab")] {
        let own = Vec::from_iter(
            runs.all()
                .into_iter()
                .filter(|run| run.namespace == namespace),
        );
        let cores: f64 = own.iter().map(|run| 4.0 * hours(run)).sum();
        let energy: f64 = own
            .iter()
            .map(|run| 0.02 * pue(&run.site) * hours(run))
            .sum();
        let begun = Instant::now();
        wait_for("the report agrees", 2 * SOON, || {
            let report = report("")?;
            let group = report["groups"]
                .as_array()?
                .iter()
                .find(|one| one["name"] == name)?;
            let agrees =
                |value: &Value, sum: f64| (value.as_f64().unwrap() / sum - 1.0).abs() < 0.05;
            let agrees =
                agrees(&group["coreHours"], cores) && agrees(&group["actual"]["energyKwh"], energy);
            assert!(
                agrees || begun.elapsed() < SOON / 3,
                "{cores} core-hours and {energy} kWh: {group}"
            );
            agrees.then_some(())
        });
    }
    let whole = report("").unwrap();
    assert_eq!(
        (whole["tooSmall"][0].as_str(), &whole["total"]["moves"]),
        (Some("stockholm"), &json!(1))
    );

    succeeded(&ctl(&net, "operators limit"));
    let own = succeeded(&at_socket(
        net.site("paris"),
        "report --by namespace -o csv",
    ));
    assert!(
        own.contains("\nlab,") && own.contains(",core_hours,"),
        "{own}"
    );
}

#[test]
fn an_application_that_only_one_site_can_run_saves_and_loses_nothing() {
    let net = Testnet::small(&["--set=testnet.hour=2s", "--sites", "5"]);
    let file = concat!(env!("CARGO_MANIFEST_DIR"), "/../examples/gpu.yaml");
    succeeded(&net.krakectl(&["apply", "-f", file, "--wait"]));
    let total = wait_for("it is accounted", SOON, || {
        let report: Value =
            serde_json::from_slice(&ctl(&net, "report --site warsaw -o json").stdout).ok()?;
        (report["total"]["gpuHours"].as_f64()? > 0.5).then(|| report["total"].clone())
    });
    for baseline in ["average", "first", "best"] {
        assert_eq!(total["baselines"][baseline], total["actual"], "{baseline}");
    }
}

#[test]
fn beside_services_the_limit_admits_and_stops_jobs() {
    let net = Testnet::small(&["--sites", "3", "--gateways"]);
    let runs = Runs::record(&net);
    let mut timed = job("lab", "timed", CPU_MILLIS, LONG);
    timed["metadata"]["annotations"]["krake.dev/duration"] = "1h".into();
    let at_home = || running(&runs, "stockholm").len();
    let all_run = |count: usize| {
        until("all pods run", || {
            runs.all().iter().filter(|run| run.end.is_none()).count() == count
        });
    };
    apply_web(&net, 1, &[]);
    all_run(2);
    submit(&net, "a", 2, LONG);
    all_run(4);
    assert_eq!(at_home(), 4);

    steer(&net, "stockholm", "limit", 70.0);
    until("one Job has given way", || at_home() == 3);
    succeeded(&node(&net).apply(&timed));
    all_run(5);
    assert_eq!(at_home(), 3);
}

/// The names of the Jobs of `lab` that have a pod, once for each pod.
fn jobs_with_pods(runs: &Runs) -> Vec<String> {
    let pods = runs.all().into_iter();
    let pods = pods.filter(|run| run.namespace == "lab" && run.end.is_none());
    let mut names = Vec::from_iter(pods.map(|run| run.name));
    names.sort();
    names
}

fn until_held(net: &Testnet, name: &str) {
    until(&format!("{name} waits for the limit"), || {
        let why = ctl(net, &format!("why job {name} -n lab")).stdout;
        String::from_utf8(why).unwrap().contains("power limit")
    });
}

fn restart_node(net: &Testnet) {
    net.run(&["chaos", "kill", "dresden", "--node-only"]);
    net.run(&["chaos", "restart", "dresden"]);
    until("the node answers", || {
        ctl(net, "get sites").status.success()
    });
}

#[test]
fn jobs_that_stay_with_their_namespace_obey_the_limit_but_a_rollout_does_not() {
    let net = Testnet::small(&["--sites", "1"]);
    let runs = Runs::record(&net);
    let only_run = |names: &[&str]| {
        until(&format!("only {names:?} run"), || {
            jobs_with_pods(&runs) == names
        });
    };
    steer(&net, "dresden", "limit", 90.0);
    apply_web(&net, 1, &[]);
    until("the site counts the watts of the service", || {
        let shown = node(&net).get(&["sites", "dresden"]).unwrap_or_default();
        shown["status"]["metrics"]["power.used"].as_f64() > Some(30.0)
    });
    submit(&net, "a", 3, LONG);
    only_run(&["a-0", "a-1"]);
    until_held(&net, "a-2");
    let status = &node(&net)
        .get(&["-n", "lab", "applications", "objects"])
        .unwrap()["status"];
    assert_ne!(status["phase"], "Degraded", "{status}");
    restart_node(&net);

    steer(&net, "dresden", "limit", 50.0);
    only_run(&[]);
    let mut hook = job("lab", "hook", CPU_MILLIS, Duration::from_secs(2));
    hook["metadata"]["annotations"]["helm.sh/hook"] = "pre-upgrade".into();
    succeeded(&node(&net).apply(&hook));
    runs.until(1, SOON, |run| run.name == "hook" && run.has_succeeded);
    let migration = job("lab", "migration", CPU_MILLIS, Duration::from_secs(2));
    apply_web(&net, 2, &[migration]);
    runs.until(1, SOON, |run| run.name == "migration" && run.has_succeeded);
    let started = || {
        runs.all()
            .iter()
            .filter(|run| run.name.starts_with("a-"))
            .count()
    };
    assert_eq!(started(), 2, "nothing has started beyond the limit");

    steer(&net, "dresden", "limit", 110.0);
    only_run(&["a-0", "a-1", "a-2"]);
    assert_eq!(started(), 5);
}

#[test]
fn wide_jobs_beside_a_service_take_turns_within_the_limit() {
    let net = Testnet::small(&["--sites", "1"]);
    let runs = Runs::record(&net);
    steer(&net, "dresden", "limit", 90.0);
    apply_web(&net, 1, &[]);
    for name in ["one", "other"] {
        let mut wide = job("lab", name, CPU_MILLIS, Duration::from_secs(2));
        (wide["spec"]["parallelism"], wide["spec"]["completions"]) = (4.into(), 4.into());
        succeeded(&node(&net).apply(&wide));
    }
    let all = runs.until(8, SOON, |run| run.namespace == "lab" && run.has_succeeded);
    // The watch may show the start of a pod just before the end of the one that it follows.
    let beside = |run: &Run| {
        let middle = run.start + Duration::from_secs(1);
        let has_pod = |one: &&Run| one.start <= middle && Some(middle) < one.end;
        all.iter().filter(has_pod).count()
    };
    assert_eq!(all.iter().map(beside).max(), Some(2));
}

/// Gives all machines of the only site this value of the label `door`.
fn set_doors(net: &Testnet, door: &str) {
    let machines = node(net).cluster_raw("/api/v1/nodes");
    let machines: Value = serde_json::from_slice(&machines.stdout).unwrap();
    for machine in machines["items"].as_array().unwrap() {
        let name = machine["metadata"]["name"].as_str().unwrap();
        let labelled = json!({"apiVersion": "v1", "kind": "Node",
            "metadata": {"name": name, "labels": {"door": door}}});
        node(net).cluster_put(&format!("/api/v1/nodes/{name}"), &labelled);
    }
}

/// Deletes the pod of the work `first`, and keeps the next one from a machine. The limit has room
/// for only one such pod, so `second` must wait until `first` is deleted.
fn keeps_its_watts_without_a_pod(namespace: &str, of_job: impl Fn(Value) -> Value) {
    let net = Testnet::small(&["--sites", "1"]);
    let runs = Runs::record(&net);
    let jobs = || {
        let names = running(&runs, "dresden").into_iter().map(|run| run.name);
        Vec::from_iter(names.filter(|name| name != "web"))
    };
    let pods_that_draw = || {
        let shown = node(&net).get(&["sites", "dresden"])?;
        Some((shown["status"]["metrics"]["power.used"].as_f64()? / 20.0).round())
    };
    steer(&net, "dresden", "limit", 70.0);
    set_doors(&net, "open");
    apply_web(&net, 1, &[]);
    until("the service runs", || pods_that_draw() == Some(2.0));
    let mut first = job(namespace, "first", CPU_MILLIS, LONG);
    first["spec"]["template"]["spec"]["nodeSelector"]["door"] = "open".into();
    let first = of_job(first);
    succeeded(&node(&net).apply(&first));
    until("the first pod runs", || pods_that_draw() == Some(3.0));
    succeeded(&node(&net).apply(&job("team", "second", CPU_MILLIS, LONG)));
    // The queue has looked at `second` when a later Job has had its turn.
    let let_a_round_pass = |name: &str| {
        succeeded(&node(&net).apply(&job("team", name, 100, Duration::from_secs(3))));
        runs.until(1, SOON, |run| run.name == name && run.has_succeeded);
    };
    let_a_round_pass("before");

    set_doors(&net, "shut");
    let pods = node(&net).cluster_get(&["pods", "-A", "-l", "work=first"]);
    let pod = &pods.unwrap()["items"][0]["metadata"];
    let [place, name] = ["namespace", "name"].map(|key| pod[key].as_str().unwrap());
    node(&net).delete_in_cluster(&format!("/api/v1/namespaces/{place}/pods/{name}"));
    until("the site has seen the gap, or has filled it", || {
        pods_that_draw() == Some(2.0) || jobs() == ["second"]
    });
    let_a_round_pass("after");
    assert_eq!(jobs(), [""; 0]);

    set_doors(&net, "open");
    until("its next pod runs", || jobs() == ["first"]);
    let plural = first["kind"].as_str().unwrap().to_lowercase() + "s";
    node(&net).delete(&[&plural, "first", "-n", namespace]);
    until("its watts are free", || jobs() == ["second"]);
}

#[test]
fn a_job_beside_a_service_keeps_its_watts_between_two_pods() {
    keeps_its_watts_without_a_pod("lab", tied);
}

#[test]
fn a_job_that_is_placed_by_itself_keeps_its_watts_between_two_pods() {
    keeps_its_watts_without_a_pod("alone", |job| job);
}

#[test]
fn the_run_of_a_cron_job_keeps_its_watts_between_two_pods() {
    keeps_its_watts_without_a_pod("lab", |job| cron_of(&job));
}

/// A CronJob that always has one such run.
fn cron_of(job: &Value) -> Value {
    json!({"apiVersion": "batch/v1", "kind": "CronJob", "metadata": job["metadata"],
        "spec": {"schedule": "@every 1s", "concurrencyPolicy": "Forbid", "jobTemplate": {"spec": job["spec"]}}})
}

/// The limit has room for one pod of a Job, and no machine takes that of the work `first`.
fn gives_way_without_a_first_pod(namespace: &str, of_job: impl Fn(Value) -> Value) {
    let net = Testnet::small(&["--sites", "1"]);
    let runs = Runs::record(&net);
    let pods = || node(&net).cluster_get(&["pods", "-A", "-l", "work=first"]);
    let has_pod = || pods().map(|pods| pods["items"][0].is_object());
    steer(&net, "dresden", "limit", 70.0);
    apply_web(&net, 1, &[]);
    until("the service runs", || running(&runs, "dresden").len() == 2);
    let mut first = job(namespace, "first", CPU_MILLIS, LONG);
    first["spec"]["template"]["spec"]["schedulingGates"] = json!([{"name": "example.org/never"}]);
    first["metadata"]["annotations"][PRIORITY] = "5".into();
    let first = of_job(first);
    succeeded(&node(&net).apply(&first));
    until("it has started", || has_pod() == Some(true));
    for name in ["second", "third"] {
        succeeded(&node(&net).apply(&job(namespace, name, CPU_MILLIS, LONG)));
    }
    let next = |name: &str| runs.until(1, SOON, |run| run.name == name);
    next("second");
    until("it is suspended", || has_pod() == Some(false));

    let delete = |name: &str| node(&net).delete(&["jobs", name, "-n", namespace]);
    // The counted run of a CronJob has no place in the queue.
    let last = if first["kind"] == "Job" {
        until("`why` has the reason", || {
            let why = ctl(&net, &format!("why job first -n {namespace}")).stdout;
            let why = String::from_utf8(why).unwrap();
            (Vec::from_iter(why.split_whitespace()).join(" ")).contains("it got no pod")
        });
        delete("second");
        next("third");
        "third"
    } else {
        delete("third");
        "second"
    };
    assert_eq!(has_pod(), Some(false));
    delete(last);
    until("it has its next turn", || has_pod() == Some(true));
}

#[test]
fn a_job_beside_a_service_gives_way_without_a_first_pod() {
    gives_way_without_a_first_pod("lab", tied);
}

#[test]
fn a_job_that_is_placed_by_itself_gives_way_without_a_first_pod() {
    gives_way_without_a_first_pod("alone", |job| job);
}

#[test]
fn the_run_of_a_cron_job_gives_way_without_a_first_pod() {
    gives_way_without_a_first_pod("lab", |mut job| {
        job["metadata"]["annotations"][DURATION] = "1h".into();
        cron_of(&job)
    });
}

#[test]
fn a_wide_job_that_was_stopped_starts_again_with_fewer_pods() {
    let net = Testnet::small(&["--sites", "1"]);
    let runs = Runs::record(&net);
    let mut wide = job("lab", "wide", CPU_MILLIS, LONG);
    wide["metadata"]["annotations"][PREEMPTIBLE] = "true".into();
    (wide["spec"]["parallelism"], wide["spec"]["completions"]) = (3.into(), 3.into());
    apply_web(&net, 1, &[wide]);
    until("three pods run", || jobs_with_pods(&runs).len() == 3);
    steer(&net, "dresden", "limit", 70.0);
    runs.until(4, SOON, |run| run.name == "wide");
    until("one pod runs", || jobs_with_pods(&runs).len() == 1);
    steer(&net, "dresden", "limit", 90.0);
    until("two pods run", || jobs_with_pods(&runs).len() == 2);
    assert_eq!(runs.until(5, SOON, |run| run.name == "wide").len(), 5);
}

#[test]
fn no_job_runs_into_a_lower_limit_also_after_a_restart_without_the_source() {
    let scratch = tempfile::tempdir().unwrap();
    let (file, now) = (
        scratch.path().join("limit.json"),
        jiff::Timestamp::now().as_second(),
    );
    let times = [now - 1, now + 1800, now + 3600];
    std::fs::write(&file, json!({"v": [500, 50, 500], "t": times}).to_string()).unwrap();
    let source = format!(
        r#"--set=metric_sources=[{{name = "building", type = "file", path = {file:?}, interval = "1s", metrics.power_limit = {{query = "$.v", time = "$.t"}}}}]"#
    );
    let net = Testnet::small(&["--sites=1", &source, "--set=metrics={carbon = 100.0}"]);
    let runs = Runs::record(&net);
    apply_web(&net, 1, &[]);
    until("the node has the limit", || {
        let shown = node(&net).get(&["sites", "dresden"]).unwrap_or_default();
        shown["status"]["metrics"]["power.limit"] == 500.0
    });
    let submit = |name: &str, duration: &str| {
        let mut job = job("lab", name, CPU_MILLIS, LONG);
        job["metadata"]["annotations"]["krake.dev/duration"] = duration.into();
        succeeded(&node(&net).apply(&job));
    };
    submit("long", "1h");
    until_held(&net, "long");

    std::fs::remove_file(&file).unwrap();
    restart_node(&net);
    submit("short", "10m");
    runs.until(1, SOON, |run| run.name == "short");
    assert_eq!(jobs_with_pods(&runs), ["short"]);
}

#[test]
fn doctor_names_a_job_that_a_site_without_a_quorum_cannot_stop() {
    let net = Testnet::small(&["--sites", "3"]);
    let runs = Runs::record(&net);
    submit(&net, "a", 1, LONG);
    until("it runs", || running(&runs, "stockholm").len() == 1);
    net.run(&["chaos", "partition", "stockholm:dresden,paris"]);
    net.run(&["chaos", "metric", "stockholm", "power_limit=1"]);
    until("doctor names it", || {
        let said = at_socket(net.site("stockholm"), "doctor").stdout;
        String::from_utf8(said).unwrap().contains("the Job lab/a-0")
    });
    net.run(&["chaos", "heal"]);
    until("it stops", || running(&runs, "stockholm").is_empty());
}

#[test]
fn the_jobs_of_a_new_revision_wait_for_the_limit() {
    let net = Testnet::small(&["--sites", "1"]);
    let runs = Runs::record(&net);
    let apply = |count: usize| {
        let jobs = (0..count).map(|at| job("lab", &format!("a-{at}"), CPU_MILLIS, LONG));
        succeeded(
            &node(&net).apply(&json!({"apiVersion": "krake.dev/v1", "kind": "Application",
            "metadata": {"name": "sweep", "namespace": "lab"},
            "spec": {"source": {"manifests": Vec::from_iter(jobs)}}})),
        );
    };
    steer(&net, "dresden", "limit", 50.0);
    apply(1);
    until("one Job runs", || jobs_with_pods(&runs) == ["a-0"]);
    apply(3);
    until("one Job waits", || {
        let why = String::from_utf8(ctl(&net, "why lab/sweep").stdout).unwrap();
        why.contains("power limit") && jobs_with_pods(&runs).len() == 2
    });
    steer(&net, "dresden", "limit", 70.0);
    until("all run", || jobs_with_pods(&runs).len() == 3);
    assert_eq!(runs.all().len(), 3);
}

#[test]
fn a_move_counts_although_its_application_is_deleted_before_the_next_sample() {
    // A site samples its pods every 5 s.
    let settings = ["--set=testnet.hour=20m", "--set=defaults.overlap=1s"];
    let net = Testnet::small(&[&["--sites", "2"], &settings[..]].concat());
    let total = || {
        let report = serde_json::from_slice::<Value>(&ctl(&net, "report -o json").stdout);
        report.unwrap_or_default()["total"].take()
    };
    // A sample may come between one move and its deletion, but hardly between each.
    let names = ["a", "b", "c", "d"];
    for name in names {
        succeeded(&node(&net).apply(&service(name, &json!({}))));
        runs_only_at(&net, name, "stockholm");
    }
    for name in names {
        succeeded(&ctl(&net, &format!("move {name} --to dresden --wait")));
        node(&net).delete(&["applications", name]);
    }
    wait_for("the report has the moves", 2 * SOON, || {
        (total()["moves"] == names.len()).then_some(())
    });
}
