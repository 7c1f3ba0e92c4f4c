//! Charts of PostgreSQL and Redis with `fsGroup` and a standby scale up, move and lose a disk.

use krake_model::resources::parse_quantity_millis;
use krake_tests::apps::node;
use krake_tests::postgres::{Load, Postgres, Redis, images};
use krake_tests::{Testnet, refused, succeeded, wait_for};
use serde_json::{Value, json};

use crate::release::{Release, empty};
use crate::{FIRST, MACHINE, SOON};

fn await_rewrite(db: &Redis) {
    wait_for("Redis has rewritten its log", SOON, || {
        let info = db.query("info persistence");
        info.contains("aof_rewrite_in_progress:0").then_some(())
    });
}

/// Removes the files of the first replica, and restarts it. Returns the status with the alarm.
fn redis_loses_its_disk(release: &Release<'_>, db: &Redis) -> Value {
    // A rewrite before the restart would restore all data from memory.
    db.query("config set auto-aof-rewrite-percentage 0");
    await_rewrite(db);
    let directory = release.directory("data-redis-0");
    release.is_refreshed();
    let lost = empty(release.app.net, &[directory]);
    release.restarts();
    release.raises_the_alarm(lost)
}

fn redis(net: &Testnet) {
    let mut release = Release::install(net, "redis", &[]);
    let db = Redis::of(net);
    let client = db.record();
    release.is_refreshed();
    release.scales_up("/data/appendonlydir/appendonly.aof.manifest");

    // The first capture after the restart may find none of the data files of the previous one.
    db.query("bgrewriteaof");
    await_rewrite(&db);
    release.restarts();
    release.moves_to_its_standby();
    db.assert_has(&client.commits_again());

    let alarm = redis_loses_its_disk(&release, &db);
    db.assert_has(&release.starts_from_its_standby(&alarm, &client));
    release.recovers();

    redis_loses_its_disk(&release, &db);
    refused(
        &release.user.ctl("delete app objects -n redis"),
        &["only copy of its data"],
    );
    release.ctl("confirm");
    release.recovers();
}

/// `until_alone` returns when a cluster may be killed.
fn postgres(net: &Testnet, until_alone: impl FnOnce()) {
    let mut release = Release::install(net, "pg", &[FIRST, "paris"]);
    let db = Postgres::connect(net);
    let client = Load::start(&db);
    release.is_refreshed();
    release.shows_its_pause();
    release.scales_up("/data/pg/PG_VERSION");

    db.query("vacuum full");
    release.restarts();
    release.moves_to_its_standby();
    db.assert_has(&client.commits_again());

    let claims = ["data-pg-0", "wal-pg-0", "data-pg-1", "wal-pg-1"];
    let directories = claims.map(|claim| release.directory(claim));
    release.is_refreshed();
    until_alone();
    net.run(&["chaos", "kill", &release.site, "--cluster-only"]);
    let lost = empty(net, &directories);
    net.run(&["chaos", "restart", &release.site]);
    assert_eq!(db.query("select to_regclass('commits') is null"), "t");
    let alarm = release.raises_the_alarm(lost);
    db.assert_has(&release.starts_from_its_standby(&alarm, &client));
    db.assert_intact();
}

#[test]
fn databases_keep_their_commits_through_a_scale_up_a_move_and_a_lost_disk() {
    let _alone = MACHINE.lock();
    let net = &Testnet::small(&["--kube=containers", "--sites=3", "--gateways"]);
    for image in ["postgres.tar", "redis.tar"] {
        net.run(&["import", &images().join(image).to_string_lossy()]);
    }
    // Both mostly wait, so they run side by side.
    std::thread::scope(|scope| {
        let other = scope.spawn(|| redis(net));
        let mut has_passed = false;
        postgres(net, || has_passed = other.join().is_ok());
        assert!(has_passed, "Redis has failed, see above");
    });
}

#[test]
fn postgres_with_its_own_policy_moves_and_keeps_a_standby_where_policies_are_enforced() {
    let _alone = MACHINE.lock();
    let net = &Testnet::small(&[
        "--kube=containers",
        "--network-policies",
        "--sites=3",
        "--gateways",
    ]);
    net.run(&["import", &images().join("postgres.tar").to_string_lossy()]);
    let mut release = Release::install(net, "pg", &[]);
    let db = Postgres::connect(net);
    let client = Load::start(&db);
    release.is_refreshed();

    // Each site has room for one pod, and each pod writes a row from there.
    db.query("create table sites(name text)");
    let machines = node(net).cluster_raw("/api/v1/nodes").stdout;
    let machines: Value = serde_json::from_slice(&machines).unwrap();
    let cores = machines["items"][0]["status"]["allocatable"]["cpu"]
        .as_str()
        .unwrap();
    let script =
        "sleep 5; until psql -h pg -c \"insert into sites values ('$SITE')\"; do sleep 1; done";
    let container = json!({"name": "c", "image": "localhost/postgres:1", "command": ["sh", "-c", script],
        "securityContext": {"runAsUser": 999},
        "resources": {"requests": {"cpu": format!("{}m", parse_quantity_millis(cores).unwrap() * 55 / 100)}},
        "env": [{"name": "PGPASSWORD", "value": "trial"},
            {"name": "SITE", "valueFrom": {"fieldRef": {"fieldPath": "spec.nodeName"}}}]});
    succeeded(
        &node(net).kubectl_apply(&json!({"apiVersion": "batch/v1", "kind": "Job",
        "metadata": {"name": "array", "namespace": "pg"},
        "spec": {"completionMode": "Indexed", "completions": 9, "parallelism": 9,
            "template": {"spec": {"restartPolicy": "Never", "containers": [container]}}}})),
    );
    succeeded(&node(net).kubectl(&[
        "wait",
        "--for=condition=complete",
        "job/array",
        "-n",
        "pg",
        "--timeout=280s",
    ]));
    assert_eq!(db.query("select count(distinct name) from sites"), "3");

    release.moves_to_its_standby();
    db.assert_has(&client.commits_again());
    release.is_refreshed();
}
