//! How long a client of PostgreSQL cannot commit: in a restart of its pod, and in a move with data.

use std::time::{Duration, SystemTime};

use krake_tests::postgres::{self, Load, Postgres};
use krake_tests::{Testnet, succeeded, wait_for};
use kube::api::{Api, DeleteParams, DynamicObject};

use super::Flags;
use crate::{HOME, client, resource};

const START_WITHIN: Duration = Duration::from_secs(900);

pub async fn run(flags: &Flags) {
    let net = Testnet::up(&["--kube", "containers", "--sites", "3", "--gateways"]);
    let db = Postgres::start(&net, &postgres::application(), flags.scale());
    db.query("checkpoint");
    let load = Load::start(&db).with_pgbench(&["--client=2"]);
    let downtime = async |cause: &mut (dyn Future<Output = ()> + Unpin)| {
        tokio::time::sleep(Duration::from_secs(flags.load_seconds)).await;
        let started = || db.query("select pg_postmaster_start_time()");
        let (before, since) = (started(), SystemTime::now());
        cause.await;
        // The end of the old server may cut a query off.
        let mut ask = db.client("psql", &["-XAtqc", "select pg_postmaster_start_time()"]);
        wait_for("a new server answers", START_WITHIN, || {
            std::thread::sleep(Duration::from_secs(1));
            krake_testnet::packages::output_of(&mut ask)
                .ok()
                .filter(|time| time.trim() != before)
        });
        load.downtime(since).as_secs_f64()
    };
    let cluster = client(&net.site(HOME).kubeconfig).await;
    let pods = resource("", "v1", "Pod", "pods");
    let pods: Api<DynamicObject> = Api::namespaced_with(cluster, "krake-default", &pods);
    let delete = async { drop(pods.delete("db-0", &DeleteParams::default()).await.unwrap()) };
    let restart = downtime(&mut Box::pin(delete)).await;
    let target = &net
        .sites()
        .iter()
        .find(|site| site.name != HOME)
        .unwrap()
        .name;
    let order = async {
        drop(succeeded(&net.krakectl(&[
            "move",
            "db",
            "--to",
            target,
            "--copy-data",
        ])))
    };
    let moved = downtime(&mut Box::pin(order)).await;
    assert!(
        pods.get_opt("db-0").await.unwrap().is_none(),
        "the move was given up"
    );
    db.assert_has(&load.commits_again());
    println!(
        "| downtime of a PostgreSQL of {} MB under pgbench | move {moved:.1} s | restart {restart:.1} s | {:.1} s more (goal: at most 10) |",
        flags.megabytes,
        moved - restart
    );
}
