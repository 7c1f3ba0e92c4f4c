//! PostgreSQL moves there and back while processes are killed, and then loses its site.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant, SystemTime};

use krake_testnet::process::kill_blocking;
use krake_tests::apps::{ctl, node};
use krake_tests::postgres::{Load, Postgres, application};
use krake_tests::{Testnet, run_within, succeeded, wait_for};
use nix::sys::signal::Signal;
use serde_json::json;

use crate::victims::Victim::{Gateway, Node, Receiver, Sender, Sidecar};
use crate::victims::{Victim, in_container};
use crate::{App, FIRST, MACHINE, SOON, cluster, directory_of, has_reason, time_of};

const SECOND: &str = "paris";
const THIRD: &str = "dresden";

/// The processes that are killed in each stage of a move.
struct Faults<'a> {
    precopy: [Victim<'a>; 2],
    stopping: Victim<'a>,
    /// The last of them hangs until it is killed, so that the stage cannot end earlier.
    last_pass: [Victim<'a>; 2],
    committed: Victim<'a>,
}

/// Moves the database. The test holds each stage before the commit until its faults are done.
fn move_with_faults(app: &App<'_>, load: &Load, [from, to]: [&str; 2], faults: &Faults<'_>) {
    let net = app.net;
    let reaches = |stage: &str| {
        app.until(&format!("reaches {stage}"), |status| {
            status["transfer"]["stage"] == stage
        });
    };
    let set_finalizers = |names: &[&str]| {
        let patch = json!({"metadata": {"finalizers": names}});
        cluster(
            net,
            from,
            &format!("patch pod db-0 -n krake-default --type merge -p {patch}"),
        );
    };
    app.change(&json!({"migration": {"maxDowntime": "1ms"}}));
    succeeded(&ctl(net, &format!("move db --to {to} --copy-data")));
    app.until("sends its data", |status| {
        let transfer = &status["transfer"];
        transfer["to"] == to && transfer["progress"]["sentBytes"].as_u64() > Some(0)
    });
    for victim in faults.precopy {
        victim.crash(net);
    }
    app.until("waits for a shorter pass", |status| {
        has_reason(status, "DowntimeTooLong")
    });
    load.commits_again();

    set_finalizers(&["example.org/hold"]);
    app.change(&json!({"migration": {"maxDowntime": null}}));
    reaches("Stopping");
    faults.stopping.crash(net);
    reaches("Stopping");

    assert!(faults.last_pass[1].process(net).signal(Signal::SIGSTOP));
    set_finalizers(&[]);
    for victim in faults.last_pass {
        reaches("Final");
        victim.crash(net);
    }

    app.until("is committed", |status| has_reason(status, "Copied"));
    faults.committed.crash(net);
    app.runs_only_at(to);
}

/// Waits for more checkpoints and more transactions of pgbench.
fn is_busy(db: &Postgres) {
    for counter in [
        "redo_lsn from pg_control_checkpoint()",
        "count(*) from pgbench_history",
    ] {
        let mut seen = BTreeSet::new();
        wait_for(&format!("{counter} keeps growing"), SOON, || {
            seen.insert(db.query(&format!("select {counter}")));
            (seen.len() > 3).then_some(())
        });
    }
}

/// The directory of the volume that the database has at a site.
fn volume_at(net: &Testnet, site: &str) -> PathBuf {
    directory_of(net, site, "krake-default", "data-db-0")
}

/// A checksum of the database in a volume, whose files belong to another user.
fn checksum(net: &Testnet, volume: &Path) -> String {
    let script = "set -o pipefail; tar --sort=name -cf - -C \"$0\" pg | cksum";
    let mut command = net.command(&["exec", "--", "bash", "-c", script]);
    succeeded(&run_within(command.arg(volume), SOON))
}

/// Waits until the kept volumes are at these sites, in the order of the alphabet.
fn kept_at(net: &Testnet, sites: &[&str]) {
    wait_for(&format!("volumes are kept at {sites:?}"), SOON, || {
        let list = node(net).get(&["volumes"])?;
        let volumes = list["items"].as_array()?.iter();
        let mut found = Vec::from_iter(volumes.filter_map(|one| one["spec"]["site"].as_str()));
        found.sort_unstable();
        (found == sites).then_some(())
    });
}

/// Waits until the standby at a site has a commit that is yet to come. Returns the commit's time.
fn is_refreshed(app: &App<'_>, load: &Load, site: &str) -> SystemTime {
    let committed = load.commits_again().last().unwrap().at;
    app.until(&format!("has a new capture at {site}"), |status| {
        let standby = &status["standby"];
        standby["site"] == site && time_of(&standby["capturedAt"]) > Some(committed)
    });
    committed
}

/// Returns as soon as a refresh pauses the database. `wait_for` could miss such a short time.
fn until_paused(net: &Testnet) {
    let (server, begun) = (in_container(net, FIRST, "postgres -c"), Instant::now());
    while !server.is_paused() {
        assert!(begun.elapsed() < SOON, "no refresh pauses the database");
        std::thread::sleep(Duration::from_millis(2));
    }
}

fn it_starts_from_its_standby(app: &App<'_>, db: &Postgres, load: &Load) {
    let net = app.net;
    app.change(
        &json!({"standby": {"every": "3s", "maxLoss": "10m", "maxPause": "20s"},
        "failover": {"detectAfter": null}}),
    );
    Sidecar(FIRST).process(net);
    is_busy(db);
    let mut safe = is_refreshed(app, load, SECOND);
    for victim in [Sender(FIRST), Sidecar(FIRST), Receiver(SECOND)] {
        let mover = victim.process(net);
        until_paused(net);
        kill_blocking(&[mover]);
        safe = is_refreshed(app, load, SECOND);
    }

    until_paused(net);
    net.run(&["chaos", "kill", FIRST]);
    app.until("names the remedy", |status| {
        status.to_string().contains("--use-standby")
    });
    succeeded(&ctl(net, "move db --use-standby --yes --wait"));
    let status = app.until("names the time of its data", |status| {
        status["dataFrom"].is_string()
    });
    let data_from = time_of(&status["dataFrom"]).unwrap();
    assert!(data_from > safe);
    let mut commits = load.commits_again();
    commits.retain(|commit| commit.at < data_from);
    db.assert_has(&commits);
    db.assert_sound();
    is_refreshed(app, load, THIRD);
}

#[test]
fn a_database_loses_no_commit_in_moves_with_faults_and_survives_its_site() {
    let _alone = MACHINE.lock();
    let net = &Testnet::up(&["--kube=containers", "--sites=3", "--shards=2", "--gateways"]);
    let app = &App {
        net,
        namespace: "default",
        name: "db",
    };
    let mut manifest = application();
    // A node that restarts on a busy machine must not count as lost.
    manifest["spec"]["failover"] = json!({"detectAfter": "2m"});
    let db = &Postgres::start(net, &manifest, 1);
    app.runs_only_at(FIRST);
    let load = &Load::start(db)
        .with_checkpoints()
        .with_pgbench(&["--rate=20"]);

    let there = Faults {
        precopy: [Receiver(SECOND), Gateway(FIRST)],
        stopping: Node(FIRST),
        last_pass: [Gateway(SECOND), Sender(FIRST)],
        committed: Node(SECOND),
    };
    let back = Faults {
        precopy: [Sender(SECOND), Node(FIRST)],
        stopping: Gateway(SECOND),
        last_pass: [Node(FIRST), Receiver(FIRST)],
        committed: Node(SECOND),
    };
    let mut old = Vec::new();
    for (sites, faults) in [([FIRST, SECOND], there), ([SECOND, FIRST], back)] {
        let volume = volume_at(net, sites[0]);
        is_busy(db);
        move_with_faults(app, load, sites, &faults);
        db.assert_has(&load.commits_again());
        db.assert_sound();
        old.push((checksum(net, &volume), volume));
    }
    kept_at(net, &[SECOND, FIRST]);

    let lost = volume_at(net, FIRST);
    it_starts_from_its_standby(app, db, load);
    net.run(&["chaos", "restart", FIRST]);
    app.runs_only_at(SECOND);
    kept_at(net, &[SECOND, FIRST, FIRST]);
    assert_eq!(volume_at(net, FIRST), lost);
    for (before, volume) in old {
        assert_eq!(checksum(net, &volume), before, "{}", volume.display());
    }
}

/// For some seconds after the removal, the node still counts the lost site, and so is isolated.
#[test]
fn the_last_of_two_sites_starts_from_its_standby_right_after_the_other_is_removed() {
    let _alone = MACHINE.lock();
    let net = &Testnet::small(&["--kube=containers", "--sites=2", "--gateways"]);
    let app = &App {
        net,
        namespace: "default",
        name: "db",
    };
    let db = &Postgres::start(net, &application(), 1);
    let load = &Load::start(db);
    app.change(&json!({"standby": {"every": "3s", "maxLoss": "10m"}}));
    is_refreshed(app, load, "dresden");
    net.run(&["chaos", "kill", FIRST]);
    wait_for("the node is isolated", SOON, || {
        let status = node(net).raw("/v1/status").stdout;
        (serde_json::from_slice::<serde_json::Value>(&status).ok()?["isolated"] == true)
            .then_some(())
    });
    succeeded(&ctl(net, &format!("delete site {FIRST} --force --yes")));
    succeeded(&ctl(net, "move db --use-standby --yes --wait"));
    load.commits_again();
    db.assert_sound();
}
