//! A move continues the same application, and its old volumes bring that back when the new site
//! dies.

use krake_tests::apps::{ctl, node};
use krake_tests::sealed::{User, holders};
use krake_tests::{Testnet, succeeded, wait_for};
use serde_json::{Value, json};

use crate::{App, FIRST, MACHINE, SOON, cluster, has_reason};

const OTHER: &str = "paris";

fn claim() -> Value {
    json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "metadata": {"name": "data"},
        "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}})
}

/// A pod that runs a script, and mounts the claim if the script uses it.
fn pod(script: &str) -> Value {
    let mut pod = json!({"terminationGracePeriodSeconds": 1,
        "containers": [{"name": "main", "image": "localhost/busybox:1", "command": ["sh", "-ec", script]}]});
    if script.contains("/data") {
        pod["containers"][0]["volumeMounts"] = json!([{"name": "data", "mountPath": "/data"}]);
        pod["volumes"] = json!([{"name": "data", "persistentVolumeClaim": {"claimName": "data"}}]);
    }
    pod
}

fn deployment(name: &str, script: &str) -> Value {
    let labels = json!({"app": name});
    json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": name},
        "spec": {"minReadySeconds": 4, "selector": {"matchLabels": labels},
            "template": {"metadata": {"labels": labels}, "spec": pod(script)}}})
}

fn job(name: &str, script: &str) -> Value {
    let mut pod = pod(script);
    pod["restartPolicy"] = "Never".into();
    json!({"apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": name}, "spec": {"template": {"spec": pod}}})
}

fn in_store(app: &App<'_>, site: &str, command: &str) -> String {
    cluster(
        app.net,
        site,
        &format!(
            "exec -n {} deployment/store -c main -- {command}",
            app.namespace
        ),
    )
}

fn says(status: &Value, words: &str) -> bool {
    status["conditions"].to_string().contains(words)
}

/// The namespace `lab` with a claim and a pod that mounts it, and a function that adds an object.
fn lab_with_store(net: &Testnet) -> (App<'_>, impl Fn(Value)) {
    let app = App {
        net,
        namespace: "lab",
        name: "objects",
    };
    let apply = move |mut object: Value| {
        object["metadata"]["namespace"] = "lab".into();
        succeeded(&node(net).apply(&object));
    };
    apply(
        json!({"apiVersion": "krake.dev/v1", "kind": "Application", "metadata": {"name": app.name},
        "spec": {"source": {"namespace": {}}, "placement": {"home": [FIRST]}}}),
    );
    apply(claim());
    apply(deployment("store", "cd /data; sleep inf"));
    (app, apply)
}

fn plain_jobs_end_before_the_stop_or_start_after_the_move(net: &Testnet) {
    let (app, apply) = &lab_with_store(net);
    apply(
        json!({"apiVersion": "batch/v1", "kind": "CronJob", "metadata": {"name": "yearly"},
        "spec": {"schedule": "0 0 29 2 *", "jobTemplate": {"spec": job("", "true")["spec"]}}}),
    );
    apply(job(
        "migrate",
        "echo migrate >> /data/log; until [ -e /data/go ]; do sleep 1; done",
    ));
    app.until("runs the Job", |status| {
        status["copies"][0]["ready"] == "2/2"
    });
    let is_suspended = |site, wanted: &str| {
        wait_for("the CronJob follows the move", SOON, || {
            (cluster(
                net,
                site,
                "get cronjob yearly -n lab -o jsonpath={.spec.suspend}",
            ) == wanted)
                .then_some(())
        });
    };
    for is_cancelled in [true, false] {
        succeeded(&ctl(
            net,
            &format!("move lab/objects --to {OTHER} --copy-data"),
        ));
        app.until("waits for the Job", |status| {
            says(status, "the stop waits for Job/migrate")
        });
        is_suspended(FIRST, "true");
        let why = succeeded(&ctl(net, "why lab/objects"));
        assert!(why.contains(&format!("is moving to {OTHER}")), "{why}");
        if is_cancelled {
            succeeded(&ctl(net, "move lab/objects --cancel"));
            is_suspended(FIRST, "false");
            app.until("stays", |status| status["transfer"].is_null());
        }
    }
    apply(job("late", "echo late >> /data/log"));
    in_store(app, FIRST, "touch /data/go");
    app.runs_only_at(OTHER);
    is_suspended(OTHER, "false");
    let shown = node(net).get(&["jobs", "migrate", "-n", "lab"]).unwrap();
    assert_eq!(shown["status"]["succeeded"], 1);
    assert_eq!(
        cluster(net, OTHER, "get jobs -n lab -o name"),
        "job.batch/late\n"
    );
    assert_eq!(in_store(app, OTHER, "cat /data/log"), "migrate\nlate\n");
    // The pod of `migrate` is still there for its log, and mounts the kept claim.
    let back = format!("move lab/objects --to {FIRST} --copy-data");
    succeeded(&ctl(net, &back));
    app.runs_only_at(FIRST);
    assert_eq!(in_store(app, FIRST, "cat /data/log"), "migrate\nlate\n");
}

#[test]
fn under_a_power_limit_a_move_loses_no_completion_and_blocks_no_migration() {
    let _alone = MACHINE.lock();
    let net = &Testnet::small(&["--kube=containers", "--sites=3", "--gateways"]);
    let (app, apply) = &lab_with_store(net);
    let limit = |site: &str, watts: f64| {
        net.run(&["chaos", "metric", site, &format!("power_limit={watts}")]);
        wait_for("the site has the limit", SOON, || {
            let shown = node(net).get(&["sites", site])?;
            (shown["status"]["metrics"]["power.limit"] == watts).then_some(())
        });
    };
    // About 2.5 W.
    let heavy = |name: &str, script: &str| {
        let mut job = job(name, &format!("{script} echo {name} >> /data/log"));
        job["spec"]["template"]["spec"]["containers"][0]["resources"] =
            json!({"requests": {"cpu": "500m"}});
        job
    };
    let until_held = |name: &str| {
        app.until(&format!("holds {name}"), |status| {
            let mut jobs = status["jobs"].as_array().into_iter().flatten();
            jobs.any(|job| job["name"] == name && job["held"] == true)
        });
    };
    limit(FIRST, 100.0);
    let second_waits = "while [ -e /data/log ] && [ ! -e /data/go ]; do sleep 1; done;";
    let mut sweep = heavy("sweep", second_waits);
    sweep["metadata"]["annotations"] = json!({"krake.dev/preemptible": "true"});
    sweep["spec"]["completions"] = 2.into();
    apply(sweep);
    wait_for("the sweep has a completion", SOON, || {
        (node(net).get(&["jobs", "sweep", "-n", "lab"])?["status"]["succeeded"] == 1).then_some(())
    });
    limit(FIRST, 2.0);
    until_held("sweep");
    wait_for("the sweep is listed as waiting", SOON, || {
        let listed = succeeded(&node(net).kubectl(&["get", "jobs", "-n", "lab"]));
        listed.contains("Waiting").then_some(())
    });
    apply(heavy("batch", ""));
    until_held("batch");

    let line = format!("move lab/objects --to {OTHER} --copy-data");
    let suspend = |is_suspended: bool| {
        let patch = json!({"spec": {"suspend": is_suspended}}).to_string();
        succeeded(&node(net).kubectl(&["patch", "job", "sweep", "-n", "lab", "-p", &patch]));
    };
    suspend(true);
    succeeded(&ctl(net, &line));
    app.until("waits for the suspended Job", |status| {
        says(status, "waits for Job/sweep (suspended")
    });
    suspend(false);
    app.until("waits for the stopped Job", |status| {
        says(
            status,
            "waits for Job/sweep (stopped by its site's power limit)",
        )
    });
    limit(OTHER, 2.0);
    apply(heavy("migrate", ""));
    for (name, cause) in [("migrate", "has moved"), ("sweep", "power limit")] {
        wait_for(&format!("`why` says what {name} waits for"), SOON, || {
            let said = succeeded(&ctl(net, &format!("why job {name} -n lab")));
            said.contains(cause).then_some(())
        });
    }
    wait_for("`why` names the move, and not the limit", SOON, || {
        let said = succeeded(&ctl(net, "why lab/objects"));
        said.contains("Job/batch starts after the move")
            .then_some(())
    });
    limit(FIRST, 100.0);
    in_store(app, FIRST, "touch /data/go");
    app.runs_only_at(OTHER);
    until_held("batch");
    let log = in_store(app, OTHER, "cat /data/log");
    assert_eq!(log, "sweep\nsweep\nmigrate\n");
}

/// A store that refuses the data of a newer version, a Job that loads its first row, and a worker.
fn shop(version: u32, worker: &str) -> String {
    let store = format!(
        "[ $(cat /data/format || echo 0) -le {version} ]; echo {version} > /data/format; sleep inf"
    );
    // Without a probe, a container that crashes is ready for moments.
    let mut worker = deployment("worker", worker);
    worker["spec"]["template"]["spec"]["containers"][0]["readinessProbe"] =
        json!({"exec": {"command": ["true"]}, "initialDelaySeconds": 2, "periodSeconds": 1});
    let manifests = [
        claim(),
        deployment("store", &store),
        worker,
        job("seed", "echo first >> /data/rows"),
    ];
    json!({"apiVersion": "krake.dev/v1", "kind": "Application", "metadata": {"name": "db"},
        "spec": {"source": {"manifests": manifests}, "placement": {"home": [FIRST]},
            "standby": {"every": "5s", "maxLoss": "10m"}}})
    .to_string()
}

#[test]
fn a_sealed_application_continues_after_a_move_and_on_its_old_volumes() {
    let _alone = MACHINE.lock();
    let net = &Testnet::small(&["--kube=containers", "--sites=3", "--gateways"]);
    let (app, user) = (
        &App {
            net,
            namespace: "shop",
            name: "db",
        },
        User::at(node(net)),
    );
    let has_its_data = |site| {
        assert_eq!(
            in_store(app, site, "cat /data/format /data/rows"),
            "2\nfirst\n"
        )
    };
    std::thread::scope(|scope| {
        scope.spawn(|| plain_jobs_end_before_the_stop_or_start_after_the_move(net));
        succeeded(&user.ctl(&format!("seal shop --to {}", holders(net, &[FIRST, OTHER]))));
        user.file("app.json", shop(1, "sleep inf"));
        succeeded(&user.ctl("-n shop apply -f app.json --wait"));
        app.until("has a standby", |status| has_reason(status, "Refreshed"));
        user.file("app.json", shop(2, "exit 1"));
        succeeded(&user.ctl("-n shop apply -f app.json"));
        app.until("has only a broken worker", |status| {
            status["unready"][0]["state"] == "Stuck" && status["unready"][1].is_null()
        });
        // The next standby sets the old volumes aside, but gets no mover.
        cluster(
            net,
            FIRST,
            "create quota none --hard=pods=0 --scopes=NotBestEffort -n shop",
        );
        let moved = user.ctl(&format!("move shop/db --to {OTHER} --copy-data --wait"));
        succeeded(&moved);
        assert!(
            String::from_utf8_lossy(&moved.stderr)
                .contains("as before the move: Deployment/worker")
        );
        has_its_data(OTHER);
    });
    wait_for("the old volume is set aside", SOON, || {
        let listed = succeeded(&ctl(net, "get volumes -n shop"));
        (listed.contains("-kept-") && listed.contains("Copied")).then_some(())
    });
    net.run(&["chaos", "kill", OTHER]);
    cluster(net, FIRST, "delete quota none -n shop");
    let lost = app.until("names its standby", |status| {
        status["phase"] == "Lost" && says(status, "shop/db --use-standby")
    });
    assert_eq!(lost["standby"]["isKept"], true);
    succeeded(&user.ctl("move shop/db --use-standby --wait"));
    has_its_data(FIRST);
    assert_eq!(
        app.status().unwrap()["dataFrom"],
        lost["standby"]["capturedAt"]
    );
}
