//! A node that is stopped in order announces it, and its applications wait for it.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on stops")]

use std::time::{Duration, Instant};

use krake_testnet::process::ProcessId;
use krake_tests::apps::{app, ctl, deploy, node, runs_at, runs_only_at, says, until};
use krake_tests::{Testnet, signal, succeeded, wait_for};
use nix::sys::signal::Signal;
use serde_json::json;

/// Shorter than the two minutes for which applications wait.
const SOON: Duration = Duration::from_secs(90);

fn wait_for_state(net: &Testnet, state: &str) {
    wait_for(&format!("stockholm is {state}"), SOON, || {
        let site = node(net).get(&["sites", "stockholm"])?;
        (site["status"]["state"] == state).then_some(())
    });
}

#[test]
fn an_app_waits_for_a_node_that_restarts_but_not_for_one_that_is_killed() {
    let net = Testnet::small(&["--sites", "3"]);
    let mut web = app("web", "10m", "carbon");
    web["spec"]["failover"] = json!({"detectAfter": "3s"});
    deploy(&net, &web, "stockholm");
    let before = runs_only_at(&net, "web", "stockholm");

    let pid = net.site("stockholm").pid;
    let process = ProcessId::of(pid).unwrap();
    signal(pid, Signal::SIGTERM);
    wait_for("the node has ended", SOON, || {
        (!process.is_alive()).then_some(())
    });
    // The status says this only after `detectAfter`.
    let waits = "its node is restarting";
    says(&net, "web", waits);
    wait_for_state(&net, "Restarting");
    let why = succeeded(&ctl(&net, "why web"));
    assert!(why.contains(waits), "{why}");
    let status = String::from_utf8(ctl(&net, "status").stdout).unwrap();
    assert!(status.contains("stockholm is restarting"), "{status}");

    net.run(&["chaos", "restart", "stockholm"]);
    let after = until(&net, "web", "waits no more", |app| {
        !app["status"].to_string().contains(waits)
    });
    let epoch = "/status/copies/0/epoch";
    assert_eq!(
        after.pointer(epoch).unwrap(),
        before.pointer(epoch).unwrap()
    );

    // The first report of the new start ends the announcement.
    wait_for("the restarted node has reported", SOON, || {
        let stopped = node(&net).get(&["sites", "stockholm"])?;
        let age = stopped["status"]["reportAge"].as_str()?;
        matches!(age, "0s" | "1s" | "2s").then_some(())
    });
    let killed = Instant::now();
    net.run(&["chaos", "kill", "stockholm", "--node-only"]);
    runs_at(&net, "web", "paris");
    assert!(killed.elapsed() < SOON, "it has waited for a killed node");
    wait_for_state(&net, "Lost");
}
