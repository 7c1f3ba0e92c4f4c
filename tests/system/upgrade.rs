//! A federation of the last release is upgraded node by node, under traffic.
//!
//! The suite builds that release once, unless `KRAKE_RELEASED` names its `krake-node`.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on stops")]

#[allow(dead_code, reason = "the suite `data` uses the rest")]
#[path = "data/common.rs"]
mod common;
#[allow(dead_code, reason = "the suite `data` uses the rest")]
#[path = "data/release.rs"]
mod release;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::Command;

use krake_testnet::containers::IMAGE;
use krake_testnet::packages::{once, output_of};
use krake_testnet::progress::Progress;
use krake_tests::apps::{app, ctl, ctl_with, node, serving_at};
use krake_tests::postgres::{Load, Postgres, images};
use krake_tests::{Testnet, curl, program, run_within, succeeded, wait_for, while_asking};
use serde_json::{Value, json};

use crate::common::*;
use crate::release::Release;

/// The commit of the last release.
const RELEASE: &str = "a1ceca25708967e24465ecf762933e3879008db2";
/// Each site has capacity for one of them.
const JOBS: usize = 5;
const UNTIL_TOLD: &str = "until [ -e /tmp/go ]; do sleep 1; done";

fn pod(cpu: &str, script: &str) -> Value {
    json!({"restartPolicy": "Never", "terminationGracePeriodSeconds": 1, "containers": [{"name": "c", "image": IMAGE,
        "command": ["sh", "-c", script], "resources": {"requests": {"cpu": cpu}}}]})
}

fn create_work(net: &Testnet) {
    let create = |version: &str, kind: &str, name: &str, spec: Value| {
        let metadata = json!({"name": name, "namespace": "default"});
        let object =
            json!({"apiVersion": version, "kind": kind, "metadata": metadata, "spec": spec});
        succeeded(&node(net).apply(&object));
    };
    let mut web = serving_at(app("web", "10m", "carbon"), "paris");
    let script = "mkdir -p /www; echo up >/www/index.html; exec httpd -f -p 8080 -h /www";
    web["spec"]["source"]["manifests"][0]["spec"]["template"]["spec"]["containers"] =
        pod("10m", script)["containers"].take();
    web["spec"]["expose"] = json!([{"service": "web"}]);
    succeeded(&ctl_with(net, "apply --wait", &web));
    create("v1", "Pod", "bare", pod("10m", "sleep 86400"));
    let run = json!({"spec": {"template": {"spec": pod("10m", "true")}}});
    create(
        "batch/v1",
        "CronJob",
        "tick",
        json!({"schedule": "* * * * *", "jobTemplate": run}),
    );
    for number in 0..JOBS {
        let spec = json!({"template": {"spec": pod("1", UNTIL_TOLD)}});
        create("batch/v1", "Job", &format!("job{number}"), spec);
    }
}

/// The pods of applications at all sites, without the movers.
fn pods(net: &Testnet) -> Vec<(&str, Value)> {
    let all = net.sites().iter().flat_map(|site| {
        let list = site.cluster_get(&["pods", "-A"]).unwrap();
        let items = list["items"].as_array().unwrap().clone();
        items.into_iter().map(|pod| (&*site.name, pod))
    });
    let is_own = |pod: &Value| {
        let metadata = &pod["metadata"];
        metadata["labels"]["krake.dev/transfer"].is_null()
            && ["krake-default", "default", "pg"]
                .iter()
                .any(|one| metadata["namespace"] == *one)
    };
    all.filter(|(_, pod)| is_own(pod)).collect()
}

/// The pods that should stay, with the restarts of their containers.
fn running(net: &Testnet) -> BTreeSet<String> {
    let all = pods(net).into_iter().filter(|(_, pod)| {
        pod["status"]["phase"] == "Running" && !pod["metadata"]["name"].to_string().contains("tick")
    });
    let identity = |(_, pod): (_, Value)| {
        let containers = pod["status"]["containerStatuses"]
            .as_array()
            .unwrap()
            .iter();
        let restarts = Value::from_iter(containers.map(|one| one["restartCount"].clone()));
        format!(
            "{} {} {restarts}",
            pod["metadata"]["name"], pod["metadata"]["uid"]
        )
    };
    all.map(identity).collect()
}

fn ask_all_gateways(net: &Testnet) -> Result<(), String> {
    net.sites().iter().try_for_each(|site| {
        let url = format!("http://{}/", site.gateway.unwrap().http);
        let mut curl = Command::new(curl());
        let answer = run_within(
            curl.args(["-sS", "-H", "Host: web.default.localhost", &url]),
            SOON,
        );
        (answer.stdout == b"up\n")
            .then_some(())
            .ok_or(format!("{}: {answer:?}", site.name))
    })
}

fn install(from: &Path, directory: &Path, name: &str) {
    std::fs::copy(from, directory.join("next")).unwrap();
    std::fs::rename(directory.join("next"), directory.join(name)).unwrap();
}

/// The `krake-node` of the last release.
fn released() -> PathBuf {
    if let Some(given) = std::env::var_os("KRAKE_RELEASED") {
        return given.into();
    }
    let build = |directory: &Path| {
        let source = directory.join("source");
        let repository = concat!(env!("CARGO_MANIFEST_DIR"), "/..");
        let clone = ["clone", "--shared", "--no-checkout", repository];
        output_of(Command::new("git").args(clone).arg(&source))?;
        output_of((Command::new("git").args(["checkout", RELEASE])).current_dir(&source))?;
        let mut cargo = krake_testnet::programs::cargo();
        cargo.args([
            "build",
            "--locked",
            "--bin=krake-node",
            "--target-dir=target",
        ]);
        output_of(cargo.current_dir(&source))?;
        install(
            &source.join("target/debug/krake-node"),
            directory,
            "krake-node",
        );
        Ok(std::fs::remove_dir_all(source)?)
    };
    let directory = once("krake-release", &[RELEASE], &Progress::default(), build);
    directory.unwrap().join("krake-node")
}

#[test]
fn no_pod_restarts_no_job_runs_twice_and_no_request_fails() {
    let programs = tempfile::tempdir().unwrap();
    install(&released(), programs.path(), "krake-node");
    for name in ["krake-testnet", "krakectl"] {
        install(&program(name), programs.path(), name);
    }
    let arguments = [
        "--kube=containers",
        "--sites=3",
        "--shards=2",
        "--set=capacity.cpu='1900m'",
    ];
    let net = &Testnet::up_from(programs.path(), &arguments);
    net.run(&["import", &images().join("postgres.tar").to_string_lossy()]);
    let release = Release::install(net, "pg", &[FIRST, "dresden"]);
    let db = Postgres::connect(net);
    release.is_refreshed();
    create_work(net);
    let before = wait_for("three Jobs run beside the rest", SOON, || {
        Some(running(net)).filter(|all| all.len() == 6)
    });
    let (load, runs) = (
        Load::start(&db),
        parking_lot::Mutex::new(BTreeMap::<_, BTreeSet<_>>::new()),
    );
    let note_runs = || {
        for (_, pod) in pods(net) {
            if let Some(job) = pod["metadata"]["labels"]["job-name"].as_str() {
                let uid = pod["metadata"]["uid"].to_string();
                runs.lock().entry(job.to_owned()).or_default().insert(uid);
            }
        }
    };
    let ask = || ask_all_gateways(net);
    let ticks_again = || {
        let ticks = || {
            note_runs();
            runs.lock()
                .keys()
                .filter(|name| name.starts_with("tick"))
                .count()
        };
        let before = ticks();
        wait_for("the CronJob runs", SOON, || {
            (ticks() > before).then_some(())
        });
    };
    wait_for("all gateways serve", SOON, || ask().ok());
    ticks_again();

    while_asking(ask, || {
        install(&program("krake-node"), programs.path(), "krake-node");
        for site in net.sites() {
            note_runs();
            net.run(&["chaos", "kill", &site.name, "--node-only"]);
            net.run(&["chaos", "restart", &site.name]);
            net.restart_gateway(&site.name);
            release.is_refreshed();
            assert_eq!(running(net), before, "after {}", site.name);
        }
        wait_for("the level rises", SOON, || {
            ctl(net, "upgrade finish").status.success().then_some(())
        });
        release.is_refreshed();
        assert_eq!(running(net), before);
        wait_for("all Jobs end", SOON, || {
            note_runs();
            for (site, pod) in pods(net) {
                let [namespace, name] =
                    ["namespace", "name"].map(|key| pod["metadata"][key].as_str().unwrap());
                if name.starts_with("job") && pod["status"]["phase"] == "Running" {
                    net.site(site)
                        .cluster(&["exec", "-n", namespace, name, "--", "touch", "/tmp/go"]);
                }
            }
            let has_ended = |number| {
                let job = node(net).get(&["jobs", &format!("job{number}")]);
                job.is_some_and(|job| job["status"]["succeeded"] == 1)
            };
            (0..JOBS).all(has_ended).then_some(())
        });
        ticks_again();
    });
    let runs = runs.into_inner();
    assert!(
        runs.len() > JOBS && runs.values().all(|pods| pods.len() == 1),
        "{runs:?}"
    );
    assert!(running(net).is_subset(&before) && running(net).len() == 3);
    let commits = load.commits_again();
    assert!(
        commits
            .windows(2)
            .all(|pair| pair[0].number + 1 == pair[1].number)
    );
    db.assert_has(&commits);
}
