//! Real nodes with disks that are slow, full, broken or hang: the other nodes keep working, no
//! acknowledged write is lost, and the node recovers.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on stops")]

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use krake_testnet::process::ProcessId;
use krake_tests::{Site, Testnet, library, unplaceable_app, wait_for};
use serde_json::Value;

const SOON: Duration = Duration::from_secs(60);

/// Sets the fault of a site's disk; `None` ends it.
fn fault(site: &Site, fault: Option<&str>) {
    let file = site.data_dir.with_file_name("disk-fault");
    match fault {
        Some(fault) => std::fs::write(file, fault).unwrap(),
        None => std::fs::remove_file(file).unwrap(),
    }
}

fn raw(site: &Site, path: &str) -> Option<String> {
    let answer = site.raw(path);
    let text = String::from_utf8(answer.stdout).unwrap();
    answer.status.success().then_some(text)
}

fn metric(site: &Site, name: &str) -> Option<f64> {
    let text = raw(site, "/metrics")?;
    let line = text.lines().find(|line| line.starts_with(name))?;
    line.rsplit(' ').next()?.parse().ok()
}

/// Names of the groups' leaders as `seen` knows them; `None` if a group has no leader.
fn leaders(seen: &Site) -> Option<Vec<String>> {
    let status: Value = serde_json::from_str(&raw(seen, "/v1/consensus")?).unwrap();
    let groups = status["groups"].as_array()?.iter();
    groups
        .map(|group| group["leader"].as_str().map(str::to_owned))
        .collect()
}

/// The node shows the last known state of its groups and their members, and explains why it is old.
fn shows_its_groups(site: &Site) {
    let answer = |path: &str| -> Value {
        let text = raw(site, path).expect("an answer although its disk gives none");
        serde_json::from_str(&text).unwrap()
    };
    let (status, peers) = (answer("/v1/consensus"), answer("/v1/consensus/peers"));
    let groups = status["groups"].as_array().unwrap();
    for group in groups {
        assert!(!group["voters"].as_array().unwrap().is_empty(), "{group}");
    }
    for old in groups.iter().chain([&peers]) {
        let reason = old["missing"].as_str().unwrap();
        assert!(reason.contains("its disk is full or hangs"), "{reason}");
    }
}

fn wait_until_leads(seen: &Site, name: &str, leads: bool) {
    // A node that failed twice within a minute gets no groups for another minute.
    wait_for("others lead, or it does again", SOON * 3, || {
        let leaders = leaders(seen)?;
        (leaders.iter().any(|leader| leader == name) == leads).then_some(())
    });
}

/// Creates applications through every node in turn until `over` is set. Returns the names of the
/// accepted ones.
fn write(sites: &[Site], over: &AtomicBool) -> Vec<String> {
    let mut accepted = Vec::new();
    for (number, site) in sites.iter().cycle().enumerate() {
        if over.load(Ordering::SeqCst) {
            break;
        }
        let name = format!("app-{number}");
        if site.apply(&unplaceable_app(&name)).status.success() {
            accepted.push(name);
        }
    }
    accepted
}

fn faults_one_after_the_other(net: &Testnet) {
    let [victim, other, _] = net.sites() else {
        panic!("three sites")
    };
    let accepts = |site: &Site, name: &str| {
        wait_for("a write is accepted", SOON, || {
            site.apply(&unplaceable_app(name))
                .status
                .success()
                .then_some(())
        });
    };
    wait_until_leads(other, &victim.name, true);

    fault(victim, Some("slow 400"));
    wait_for("it says that its disk is slow", SOON, || {
        (metric(victim, "krake_disk_slow")? == 1.0).then_some(())
    });
    wait_until_leads(other, &victim.name, false);
    wait_for("others say why it leads nothing", SOON, || {
        let peers: Value = serde_json::from_str(&raw(other, "/v1/consensus/peers")?).unwrap();
        let reluctant = |peer: &&Value| peer["reluctant"] == true;
        let mut found = peers["peers"].as_array()?.iter().filter(reluctant);
        (found.next()?["site"] == *victim.name).then_some(())
    });
    accepts(victim, "slow");
    fault(victim, None);
    wait_until_leads(other, &victim.name, true);

    fault(victim, Some("full"));
    wait_for("it says that there is no room", SOON, || {
        (metric(victim, "krake_disk_full")? == 1.0).then_some(())
    });
    assert_eq!(raw(victim, "/readyz"), None);
    shows_its_groups(victim);
    wait_until_leads(other, &victim.name, false);
    accepts(victim, "full");
    fault(victim, None);
    wait_for("it is back by itself", SOON, || raw(victim, "/readyz"));
    wait_until_leads(other, &victim.name, true);

    fault(victim, Some("slow 600000"));
    wait_until_leads(other, &victim.name, false);
    wait_for("it says that its disk hangs", SOON, || {
        (metric(victim, "krake_consensus_round_age_seconds")? > 10.0).then_some(())
    });
    shows_its_groups(victim);
    accepts(victim, "hangs");
    let process = ProcessId::of(victim.pid).unwrap();
    krake_tests::signal(victim.pid, nix::sys::signal::SIGTERM);
    wait_for("it ends although its disk hangs", SOON, || {
        (!process.is_alive()).then_some(())
    });
    fault(victim, None);
    net.run(&["chaos", "restart", &victim.name]);
    wait_until_leads(other, &victim.name, true);

    fault(victim, Some("broken"));
    wait_for("it has stopped", SOON, || {
        let log = std::fs::read_to_string(&victim.log).unwrap();
        log.contains("error: the catalog failed").then_some(())
    });
    wait_until_leads(other, &victim.name, false);
    accepts(other, "broken");
    fault(victim, None);
}

#[test]
fn the_others_go_on_without_a_disk_and_nothing_is_lost() {
    let scratch = tempfile::tempdir().unwrap();
    let net = Testnet::up_preloaded(&library(scratch.path(), "disk_faults"), &["--sites", "3"]);
    let over = AtomicBool::new(false);
    let accepted = std::thread::scope(|scope| {
        let writer = scope.spawn(|| write(net.sites(), &over));
        let faults = scope.spawn(|| faults_one_after_the_other(&net));
        let ended = faults.join();
        over.store(true, Ordering::SeqCst);
        ended.unwrap();
        writer.join().unwrap()
    });
    let victim = &net.sites()[0];
    net.run(&["chaos", "restart", &victim.name]);
    for site in net.sites() {
        let apps = wait_for("the apps are there", SOON, || site.get(&["applications"]));
        let apps = apps["items"].as_array().unwrap();
        let names: Vec<&str> = apps
            .iter()
            .map(|app| app["metadata"]["name"].as_str().unwrap())
            .collect();
        for name in &accepted {
            assert!(
                names.contains(&name.as_str()),
                "{}: {name} is lost",
                site.name
            );
        }
    }
}
