//! How the level of a federation rises, and what its nodes do below the floor.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on stops")]

use std::path::{Path, PathBuf};
use std::time::Duration;

use krake_node_catalog::level::{FLOOR, NEWEST};
use krake_tests::apps::{ctl, ctl_with};
use krake_tests::{Site, Testnet, refused, succeeded, wait_for};
use krake_workload::list;
use serde_json::{Value, json};

const SOON: Duration = Duration::from_secs(60);

fn archive(version: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("stored/{version}.tar.xz"))
}

fn stored(version: &str) -> Testnet {
    let net = Testnet::up_stored(&archive(version));
    succeeded(&ctl(&net, "status --wait"));
    net
}

fn stored_level(site: &Site) -> String {
    std::fs::read_to_string(site.data_dir.join("VERSION")).unwrap()
}

/// Replaces the stopped node of paris by one with an empty data directory, which joins.
fn join_new_node(net: &Testnet, level: u32) -> &Site {
    let paris = net.site("paris");
    wait_for("paris is removed", SOON, || {
        ctl(net, "delete site paris --force");
        let sites = net.site("dresden").get(&["sites"])?;
        (sites["items"].as_array()?.len() == 2).then_some(())
    });
    std::fs::remove_dir_all(&paris.data_dir).unwrap();
    let token = wait_for("the federation invites", SOON, || {
        Some(ctl(net, "token create -o json")).filter(|token| token.status.success())
    });
    let token: Value = serde_json::from_slice(&token.stdout).unwrap();
    succeeded(&paris.node(&["join", token["token"].as_str().unwrap()], SOON));
    assert_eq!(stored_level(paris), level.to_string());
    paris
}

fn start(net: &Testnet, site: &Site, level: u32) {
    net.run(&["chaos", "restart", &site.name]);
    wait_for("the Node has the level", SOON, || {
        (site.get(&["nodes", &site.name])?["spec"]["level"] == level).then_some(())
    });
    assert_eq!(stored_level(site), level.to_string());
}

/// A stored federation whose nodes are stopped, and have the data directories of the archive.
fn stopped(version: &str) -> Testnet {
    let net = stored(version);
    let fresh = net.directory().join("fresh");
    Testnet::unpack(&archive(version), &fresh);
    for site in net.sites() {
        net.run(&["chaos", "kill", &site.name, "--node-only"]);
        std::fs::remove_dir_all(&site.data_dir).unwrap();
        let inner = site.data_dir.strip_prefix(net.directory()).unwrap();
        std::fs::rename(fresh.join("net").join(inner), &site.data_dir).unwrap();
    }
    net
}

#[test]
fn below_the_floor_a_node_names_the_silent_member_and_serves_only_what_ends_the_wait() {
    let net = &stopped("0.5.0");
    let dresden = net.site("dresden");
    let pods = || {
        let pods = net
            .sites()
            .iter()
            .map(|site| site.cluster_get(&["pods", "-A"]).unwrap());
        let uids = |all: Value| {
            Vec::from_iter(
                list(&all, "items")
                    .iter()
                    .map(|pod| pod["metadata"]["uid"].clone()),
            )
        };
        Vec::from_iter(pods.map(uids))
    };
    let before = pods();
    std::thread::scope(|scope| {
        for site in ["dresden", "stockholm"] {
            scope.spawn(move || net.run(&["chaos", "restart", site]));
        }
    });
    let waits = "these sites are silent: paris.";
    wait_for("the status names paris", SOON, || {
        let status = ctl(net, "status");
        let is_named = String::from_utf8_lossy(&status.stdout).contains(waits);
        (is_named && !status.status.success()).then_some(())
    });
    let shown = succeeded(&ctl(net, "get apps"));
    let is_known = |row: &str| row.contains("healthy") && !row.contains("Succeeded");
    assert!(
        shown.contains("unknown") && !shown.lines().any(is_known),
        "{shown}"
    );
    let map = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "new"}});
    let create = || ctl_with(net, "apply --name new", &map);
    refused(&create(), &["until the federation has level 5"]);
    let file = net.directory().join("backup");
    let file = file.to_str().unwrap();
    succeeded(&dresden.node(&["backup", file], SOON));
    assert_eq!((stored_level(dresden), pods()), ("2".to_owned(), before));

    let paris = join_new_node(net, FLOOR);
    succeeded(&create());
    std::fs::remove_dir_all(&paris.data_dir).unwrap();
    succeeded(&paris.node(&["restore", file], SOON));
    assert_eq!(stored_level(paris), "2");
}

#[test]
fn a_federation_of_0_5_0_keeps_its_defaults_until_one_command_changes_them() {
    let net = stored("0.5.0");
    let defaults = || succeeded(&ctl(&net, "get placementdefaults default -o json"));
    let old = defaults();
    assert!(
        old.contains("\"stickiness\"") && !old.contains("lookAheadHours"),
        "{old}"
    );
    succeeded(&ctl(&net, "upgrade defaults"));
    wait_for("decisions use the minimum gains", SOON, || {
        let why = succeeded(&ctl(&net, "why web -o json"));
        why.contains("minGains").then_some(())
    });
}

/// Version 0.8.0 opens a directory whose `VERSION` is at most 5.
#[test]
fn a_federation_of_0_8_0_keeps_level_5_until_the_upgrade_is_finished() {
    let net = stored("0.8.0");
    net.run(&["chaos", "kill", "paris", "--node-only"]);
    let paris = join_new_node(&net, 5);
    succeeded(&ctl(
        &net,
        "user create ada --role view --namespace default",
    ));
    assert!(ctl(&net, "status").stdout.ends_with(b"last release\n"));
    refused(&ctl(&net, "upgrade finish"), &["stays at 5", "paris"]);
    start(&net, paris, 5);
    wait_for("the level rises", SOON, || {
        ctl(&net, "upgrade finish").status.success().then_some(())
    });
    assert!(!succeeded(&ctl(&net, "status --wait")).contains("upgrade finish"));
    for site in net.sites() {
        assert_eq!(stored_level(site), NEWEST.to_string());
    }
}
