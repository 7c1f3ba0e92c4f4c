//! A data directory and a Node carry the level of the federation, whatever the program knows.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on stops")]

use std::collections::BTreeSet;
use std::path::Path;
use std::time::Duration;

use krake_node_catalog::level::NEWEST;
use krake_tests::apps::{app, ctl, ctl_with};
use krake_tests::sealed::{User, holders};
use krake_tests::{Site, Testnet, refused, succeeded, wait_for};
use serde_json::{Value, json};

const SOON: Duration = Duration::from_secs(60);

fn stored(version: &str) -> Testnet {
    let file = format!("stored/{version}.tar.xz");
    let net = Testnet::up_stored(&Path::new(env!("CARGO_MANIFEST_DIR")).join(file));
    succeeded(&ctl(&net, "status --wait"));
    net
}

fn stored_level(site: &Site) -> String {
    std::fs::read_to_string(site.data_dir.join("VERSION")).unwrap()
}

/// The files of a data directory, with the byte that names the format of the versioned ones.
fn layout(site: &Site) -> BTreeSet<(String, Option<u8>)> {
    let entries = std::fs::read_dir(&site.data_dir).unwrap();
    let names = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap());
    let with_format = |name: String| {
        let is_versioned = matches!(&*name, "membership" | "boot");
        let format = is_versioned.then(|| std::fs::read(site.data_dir.join(&name)).unwrap()[0]);
        (name, format)
    };
    names.map(with_format).collect()
}

/// Replaces the node of paris by one with an empty data directory, which joins and starts.
fn join_new_node(net: &Testnet, level: u32) -> &Site {
    let paris = net.site("paris");
    net.run(&["chaos", "kill", "paris", "--node-only"]);
    wait_for("paris is removed", SOON, || {
        ctl(net, "delete site paris --force");
        let sites = net.site("dresden").get(&["sites"])?;
        (sites["items"].as_array()?.len() == 2).then_some(())
    });
    std::fs::remove_dir_all(&paris.data_dir).unwrap();
    let token = ctl(net, "token create -o json");
    succeeded(&token);
    let token: Value = serde_json::from_slice(&token.stdout).unwrap();
    succeeded(&paris.node(&["join", token["token"].as_str().unwrap()], SOON));
    assert_eq!(stored_level(paris), level.to_string());
    paris
}

/// Checks a federation whose site paris has joined, and has never started.
fn holds_up_neither_accounts_nor_users(net: &Testnet) {
    let dresden = net.site("dresden");
    let joined = wait_for("dresden knows paris", SOON, || {
        dresden.get(&["nodes", "paris"])
    });
    assert!(joined["spec"]["reads"].is_null(), "{joined}");
    let report = wait_for("a report", SOON, || {
        let report = ctl(net, "report -o json");
        serde_json::from_slice::<Value>(&report.stdout).ok()
    });
    assert_eq!(report["waitsFor"], json!([]));
    succeeded(&ctl(net, "user create ada --role view --namespace default"));
}

fn start(net: &Testnet, site: &Site, level: u32) {
    net.run(&["chaos", "restart", &site.name]);
    wait_for("the Node has the level", SOON, || {
        (site.get(&["nodes", &site.name])?["spec"]["level"] == level).then_some(())
    });
    assert_eq!(stored_level(site), level.to_string());
}

/// Version 0.5.0 opens a directory whose `VERSION` is 1 or 2, and whose files have its formats.
#[test]
fn a_new_node_joins_at_level_2_and_keeps_a_directory_that_0_5_0_opens() {
    let net = stored("0.5.0");
    let paris = join_new_node(&net, 2);
    holds_up_neither_accounts_nor_users(&net);
    start(&net, paris, 2);
    let released = [
        ("VERSION", None),
        ("boot", Some(2)),
        ("catalog", None),
        ("membership", Some(2)),
        ("node.key", None),
        ("site.redb", None),
    ];
    let released = BTreeSet::from(released.map(|(name, format)| (name.to_owned(), format)));
    let found = layout(paris);
    assert!(found.is_superset(&released), "{found:?}");
}

#[test]
fn a_new_node_joins_below_the_newest_level_of_its_program() {
    let net = stored("0.4.0");
    let paris = join_new_node(&net, 1);
    start(&net, paris, 1);
}

#[test]
fn a_restored_directory_has_the_level_of_the_backup_before_its_node_starts() {
    for (version, level) in [("0.4.0", "1"), ("0.5.0", "2")] {
        let net = stored(version);
        let paris = net.site("paris");
        let file = net.directory().join("backup");
        let file = file.to_str().unwrap();
        succeeded(&paris.node(&["backup", file], SOON));
        net.run(&["chaos", "kill", "paris", "--node-only"]);
        std::fs::remove_dir_all(&paris.data_dir).unwrap();
        succeeded(&paris.node(&["restore", file], SOON));
        assert_eq!(stored_level(paris), level);
    }
}

#[test]
fn a_federation_of_0_5_0_copies_no_volumes_before_its_level_rises() {
    let net = stored("0.5.0");
    let mut db = app("guarded", "10m", "carbon");
    db["spec"]["standby"] = json!({"every": "5m"});
    refused(&ctl_with(&net, "apply", &db), &["needs level 3"]);
    refused(
        &ctl(&net, "move web --to paris --copy-data"),
        &["needs level 3"],
    );
    succeeded(&ctl(&net, "upgrade finish"));
    succeeded(&ctl_with(&net, "apply", &db));
}

#[test]
fn a_federation_of_0_5_0_keeps_its_defaults_until_one_command_changes_them() {
    let net = stored("0.5.0");
    let defaults = || succeeded(&ctl(&net, "get placementdefaults default -o json"));
    refused(&ctl(&net, "upgrade defaults"), &["needs level 3"]);
    refused(&ctl(&net, "operators limit"), &["needs level 3"]);
    let (site, user) = (&net.sites()[0], User::at(&net.sites()[0]));
    let seal = format!("seal vault --to {}", holders(&net, &[&site.name]));
    // The node signs its address a moment after its start.
    wait_for("a seal is refused for the level", SOON, || {
        let said = String::from_utf8(user.ctl(&seal).stderr).ok()?;
        said.contains("needs level 3").then_some(())
    });
    succeeded(&ctl(&net, "upgrade finish"));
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
    let paris = join_new_node(&net, 5);
    holds_up_neither_accounts_nor_users(&net);
    refused(&ctl(&net, "upgrade finish"), &["stays at 5", "paris"]);
    start(&net, paris, 5);
    wait_for("the level rises", SOON, || {
        ctl(&net, "upgrade finish").status.success().then_some(())
    });
    for site in net.sites() {
        assert_eq!(stored_level(site), NEWEST.to_string());
    }
}
