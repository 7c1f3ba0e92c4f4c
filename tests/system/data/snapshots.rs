//! Standbys from snapshots, and movers on CSI volumes.
//!
//! `KRAKE_SCALE=270` gives the database 4 GB.

use std::time::{Duration, SystemTime};

use krake_tests::apps::{ctl, node};
use krake_tests::helm::Helm;
use krake_tests::postgres::{Load, Postgres, application};
use krake_tests::sealed::{User, holders};
use krake_tests::{Testnet, run_within, succeeded, wait_for};
use serde_json::{Value, json};

use crate::storage::{inside, install, programs};
use crate::{App, FIRST, MACHINE, SOON, cluster, has_reason, time_of};

const SECOND: &str = "dresden";

fn is_refreshed(app: &App<'_>) {
    let now = Some(SystemTime::now());
    let status = app.until("has a new capture", |status| {
        has_reason(status, "Refreshed") && time_of(&status["standby"]["capturedAt"]) > now
    });
    assert!(status["standby"]["lastPauseMillis"].is_null());
}

fn a_busy_database(net: &Testnet) {
    let (namespace, name) = ("default", "db");
    let app = &App {
        net,
        namespace,
        name,
    };
    let mut manifest = application();
    manifest["spec"]["failover"] = json!({"detectAfter": "5m"});
    let db = &Postgres::start(net, &manifest, crate::scale());
    let pod = || {
        cluster(
            net,
            FIRST,
            "get pod db-0 -n krake-default -o jsonpath={.metadata.uid}",
        )
    };
    let (before, load) = (pod(), Load::start(db).with_pgbench(&["--rate=20"]));
    app.change(&json!({"standby": {"every": "10s", "maxLoss": "1h"}}));
    app.until("has a standby", |status| has_reason(status, "Refreshed"));
    wait_for("a snapshot is being read", SOON, || {
        let pods = cluster(net, FIRST, "get pods -n krake-default -o name");
        pods.contains("krake-send-").then_some(())
    });
    net.run(&["chaos", "kill", FIRST, "--node-only"]);
    net.run(&["chaos", "restart", FIRST]);
    is_refreshed(app);
    assert_eq!(pod(), before, "the standby has restarted the database");

    succeeded(&ctl(net, "move db --use-standby --yes"));
    app.runs_only_at(SECOND);
    let status = app.until("names the time of its data", |status| {
        status["dataFrom"].is_string()
    });
    let mut commits = load.commits_again();
    commits.retain(|commit| Some(commit.at) < time_of(&status["dataFrom"]));
    db.assert_has(&commits);
    drop(load);
    db.assert_sound();
    app.change(&json!({"standby": null}));
}

fn a_sealed_chart(net: &Testnet) {
    let (user, namespace, name) = (User::at(node(net)), "vault", "objects");
    let app = &App {
        net,
        namespace,
        name,
    };
    succeeded(&user.ctl(&format!(
        "seal vault --to {}",
        holders(net, &[FIRST, SECOND])
    )));
    let policy = |standby: Option<Value>| {
        let mut object = json!({"apiVersion": "krake.dev/v1", "kind": "Application", "metadata": {"name": name},
            "spec": {"source": {"namespace": {}}, "migration": {"readyTimeout": "5m"},
                "failover": {"detectAfter": "5m"}}});
        if let Some(standby) = standby {
            object["spec"]["standby"] = standby;
        }
        user.file("app.json", object.to_string());
        succeeded(&user.ctl("-n vault apply -f app.json"));
    };
    policy(Some(json!({"every": "10s", "maxLoss": "1h"})));
    let line = "install vault tests/system/data/vault --wait --set password=sesame";
    succeeded(&Helm::Four.run_with(&user.kubeconfig(namespace), line));
    is_refreshed(app);
    let next = Some(SystemTime::now() + Duration::from_secs(10));
    app.until("stays current between two refreshes", |status| {
        assert!(has_reason(status, "Refreshed"), "{status:#}");
        time_of(&status["standby"]["capturedAt"]) > next
    });
    wait_for("a snapshot is deleted by hand", SOON, || {
        let said = cluster(
            net,
            FIRST,
            "delete volumesnapshots --all -n vault --wait=false",
        );
        said.contains("deleted").then_some(())
    });
    is_refreshed(app);
    let get = |site, object: &str, field: &str| {
        cluster(
            net,
            site,
            &format!("get {object} -n vault -o jsonpath={{{field}}}"),
        )
    };
    assert_eq!(
        get(FIRST, "pod vault-0", ".spec.containers[*].name"),
        "vault"
    );

    // The sender of a move shares the volume with the pod.
    succeeded(&user.ctl(&format!(
        "move vault/objects --to {SECOND} --copy-data --wait"
    )));
    app.runs_only_at(SECOND);
    is_refreshed(app);
    let volume = get(SECOND, "pvc data-vault-0", ".spec.volumeName");
    let script = format!("cd /tmp/storage/{volume}; grep -c sesame log; rm log");
    let lines = succeeded(&run_within(&mut inside(net, SECOND, &[], &script), SOON));
    assert!(lines.lines().any(|line| line == "2"), "{lines}");
    app.until("says that its data looks lost", |status| {
        has_reason(status, "DataLooksLost")
    });
    succeeded(&user.ctl("move vault/objects --use-standby --yes --wait"));
    app.runs_only_at(FIRST);
    let log = cluster(net, FIRST, "exec -n vault vault-0 -- cat /data/log");
    assert_eq!(log.lines().count(), 3, "{log}");
    policy(None);
}

fn finds_the_class(net: &Testnet) {
    wait_for("the node has found the class", SOON, || {
        let checks = net.site(FIRST).raw("/v1/checks");
        let said = String::from_utf8(checks.stdout).ok()?;
        let of_first = |line: &&str| line.contains(FIRST) && line.contains("snapshot_class");
        (checks.status.success() && !said.split('}').any(|one| of_first(&one))).then_some(())
    });
}

#[test]
fn snapshots_keep_their_interval_also_after_a_restart() {
    programs();
    let _alone = MACHINE.lock();
    let net = &Testnet::small(&[
        "--kube=containers",
        "--sites=2",
        "--gateways",
        "--set=backends.snapshot_class=snap",
        "--set=backends.snapshot_interval=50s",
    ]);
    let _storage = install(net, FIRST);
    finds_the_class(net);
    let (namespace, name) = ("default", "db");
    let app = &App {
        net,
        namespace,
        name,
    };
    let mut manifest = application();
    manifest["spec"]["failover"] = json!({"detectAfter": "5m"});
    let _db = Postgres::start(net, &manifest, 1);
    app.change(&json!({"standby": {"every": "5s", "maxLoss": "1h"}}));
    let captured = |status: &Value| time_of(&status["standby"]["capturedAt"]);
    let first = captured(&app.until("has a standby", |status| has_reason(status, "Refreshed")));
    net.run(&["chaos", "kill", FIRST, "--node-only"]);
    net.run(&["chaos", "restart", FIRST]);
    let next = captured(&app.until("has a new capture", |status| captured(status) > first));
    let distance = next.unwrap().duration_since(first.unwrap()).unwrap();
    assert!(distance >= Duration::from_secs(49), "{distance:?}");
    app.change(&json!({"standby": {"every": "5s", "maxLoss": "45s"}}));
    app.until("says why it is too old", |status| {
        status.to_string().contains("only one snapshot in 50 s")
    });
}

#[test]
fn a_standby_whose_snapshots_fail_uses_pauses_from_the_next_rollout_on() {
    programs();
    let _alone = MACHINE.lock();
    let class = "--set=backends.snapshot_class=snap";
    let net = &Testnet::small(&["--kube=containers", "--sites=2", "--gateways", class]);
    let _storage = install(net, FIRST);
    succeeded(&run_within(
        &mut inside(net, FIRST, &[], "touch /tmp/storage/unsupported"),
        SOON,
    ));
    finds_the_class(net);
    let (namespace, name) = ("default", "db");
    let app = &App {
        net,
        namespace,
        name,
    };
    let mut manifest = application();
    manifest["spec"]["placement"] = json!({"weights": {"carbon": 1}});
    let _db = Postgres::start(net, &manifest, 1);
    let pod = || {
        cluster(
            net,
            FIRST,
            "get pod db-0 -n krake-default -o jsonpath={.metadata.uid}",
        )
    };
    let before = pod();
    app.change(&json!({"standby": {"every": "10s", "maxLoss": "1h"}}));
    app.until("names the failure", |status| {
        status.to_string().contains("this volume has no snapshots")
    });
    app.until("waits for a rollout", |status| {
        status.to_string().contains("next rollout")
    });
    assert_eq!(pod(), before, "the fallback has restarted the database");

    let mut source = manifest["spec"]["source"].take();
    source["manifests"][1]["spec"]["template"]["metadata"]["annotations"] =
        json!({"restarted": "now"});
    app.change(&json!({"source": source}));
    app.until("has a standby, and says how", |status| {
        has_reason(status, "Refreshed") && status.to_string().contains("refreshes pause its pods")
    });
}

#[test]
fn standbys_come_from_snapshots_which_leave_nothing_behind() {
    programs();
    let _alone = MACHINE.lock();
    let class = "--set=backends.snapshot_class=snap";
    let net = &Testnet::small(&["--kube=containers", "--sites=2", "--gateways", class]);
    wait_for("doctor says that snapshots are missing", SOON, || {
        let said = String::from_utf8(ctl(net, "doctor").stdout).unwrap();
        said.contains("in spite of `snapshot_class`").then_some(())
    });
    let _storage = [FIRST, SECOND].map(|site| install(net, site));
    wait_for("the nodes have found the class", SOON, || {
        let is_found = |site| {
            let checks = net.site(site).raw("/v1/checks");
            checks.status.success() && !succeeded(&checks).contains("snapshot_class")
        };
        [FIRST, SECOND].into_iter().all(is_found).then_some(())
    });
    a_sealed_chart(net);
    a_busy_database(net);
    for site in [FIRST, SECOND] {
        wait_for("no snapshot and no clone is left", SOON, || {
            // The controller would notice only after 15 minutes that a deletion can go on.
            let time = std::time::UNIX_EPOCH.elapsed().unwrap().as_secs();
            net.site(site).cluster(&[
                "annotate",
                "volumesnapshots",
                "--all",
                "-A",
                "--overwrite",
                &format!("at={time}"),
            ]);
            let objects = cluster(net, site, "get volumesnapshotcontents -o name");
            let claims = cluster(net, site, "get pv -o jsonpath={..claimRef.name}");
            (objects.is_empty() && !claims.contains("krake-")).then_some(())
        });
    }
}
