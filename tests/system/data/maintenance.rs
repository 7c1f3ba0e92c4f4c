//! Maintenance on the files of a stopped database must not reach its standby.

use std::time::SystemTime;

use krake_tests::postgres::{Load, Postgres, images};
use krake_tests::{Testnet, wait_for};
use serde_json::{Value, json};

use crate::release::{Release, captured_at, condition};
use crate::{FIRST, MACHINE, SOON};

/// A Job that damages the database and fails, as an upgrade that breaks off does.
fn upgrade() -> Value {
    let container = json!({"name": "upgrade", "image": "localhost/postgres:1",
        "command": ["sh", "-c", ": > /data/pg/global/pg_control && exit 7"],
        "securityContext": {"runAsUser": 999, "runAsGroup": 999, "runAsNonRoot": true,
            "allowPrivilegeEscalation": false, "capabilities": {"drop": ["ALL"]},
            "seccompProfile": {"type": "RuntimeDefault"}},
        "volumeMounts": [{"name": "data", "mountPath": "/data", "subPath": "postgres"}]});
    let volume = json!({"name": "data", "persistentVolumeClaim": {"claimName": "data-pg-0"}});
    json!({"apiVersion": "batch/v1", "kind": "Job", "metadata": {"name": "upgrade"},
        "spec": {"backoffLimit": 0, "template": {"spec":
            {"restartPolicy": "Never", "containers": [container], "volumes": [volume]}}}})
}

#[test]
fn a_job_on_a_stopped_database_does_not_overwrite_its_standby() {
    let _alone = MACHINE.lock();
    let net = &Testnet::small(&["--kube=containers", "--sites=3", "--gateways"]);
    net.run(&["import", &images().join("postgres.tar").to_string_lossy()]);
    let mut release = Release::install(net, "pg", &[]);
    let db = Postgres::connect(net);
    let client = Load::start(&db);
    release.is_refreshed();
    release.app.until("has proven its standby", |status| {
        status["standby"]["isUnproven"].is_null()
    });
    let commits = client.commits_again();
    release.is_refreshed();

    let (site, api) = (net.site(FIRST), krake_tests::apps::node(net));
    let request = |method: http::Method, path: &str, body: Option<&Value>| {
        let path = path.replace("/NAMESPACE/", "/namespaces/pg/");
        wait_for(&format!("{method} {path} succeeds"), SOON, || {
            let answer = api.request(method.clone(), &path, body);
            answer.status.success().then_some(())
        });
    };
    let scale = |replicas: u32| {
        let patch = json!({"spec": {"replicas": replicas}});
        let path = "/apis/apps/v1/NAMESPACE/statefulsets/pg";
        request(http::Method::PATCH, path, Some(&patch));
    };
    let has_pods = |is_meant: fn(&Vec<Value>) -> bool| {
        let mut pods = site.cluster_get(&["pods", "-n", "pg"])?["items"].take();
        let pods = pods.as_array_mut()?;
        pods.retain(|pod| pod["metadata"]["labels"]["krake.dev/transfer"].is_null());
        is_meant(pods).then_some(())
    };
    scale(0);
    wait_for("the database has stopped", SOON, || has_pods(Vec::is_empty));
    // A database that has only stopped is still captured.
    release.is_refreshed();

    let jobs = "/apis/batch/v1/NAMESPACE/jobs";
    request(http::Method::POST, jobs, Some(&upgrade()));
    wait_for("the Job has done its damage", SOON, || {
        has_pods(|pods| json!(pods).to_string().contains(r#""exitCode":7"#))
    });
    let damaged = Some(SystemTime::now());
    let is_held = |why: &str| {
        let what = format!("holds its standby: {why}");
        release.app.until(&what, |status| {
            assert!(captured_at(status) < damaged, "the standby was overwritten");
            let current = condition(status, "StandbyCurrent");
            let message = current["message"].to_string();
            current["status"] == "False"
                && message.contains(why)
                && message.contains("--use-standby")
        })
    };
    is_held("has mounted claim `data-pg-0` while `pg` was not ready");

    let job = format!("{jobs}/upgrade?propagationPolicy=Background");
    request(http::Method::DELETE, &job, None);
    wait_for("the Job's pod is gone", SOON, || has_pods(Vec::is_empty));
    net.run(&["chaos", "kill", FIRST, "--node-only"]);
    net.run(&["chaos", "restart", FIRST]);
    is_held("no container `pg` has proven the data");
    scale(1);
    let held = is_held("keeps failing");

    release.ctl("move --use-standby --yes --wait");
    release.arrives_at(held["standby"]["site"].as_str().unwrap());
    client.commits_again();
    db.assert_has(&commits);
    db.assert_intact();
}
