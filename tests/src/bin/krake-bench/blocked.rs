//! How soon an operator and a client learn that their request cannot succeed.

use std::fs::File;
use std::process::{Command, Stdio};
use std::time::Instant;

use krake_tests::apps::{app_with, ctl, deploy, node};
use krake_tests::{Testnet, program, succeeded, wait_for};
use serde_json::json;

use crate::{HOME, LIMIT};

/// Seconds until `krake-node leave` names an application that fits no other site.
fn leave(net: &Testnet) -> f64 {
    let only_home = json!({"require": [format!("site is {HOME}")]});
    deploy(net, &app_with("pinned", &only_home), HOME);
    let said = net.directory().join("leave.txt");
    let begun = Instant::now();
    let mut leave = Command::new(program("krake-node"))
        .args(["leave", "--config"])
        .arg(net.site(HOME).data_dir.with_file_name("node.toml"))
        .stdout(File::create(&said).unwrap())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    wait_for("the application is named", LIMIT, || {
        std::fs::read_to_string(&said)
            .ok()?
            .find("no other site fits")
    });
    let took = begun.elapsed().as_secs_f64();
    succeeded(&ctl(net, &format!("site uncordon {HOME}")));
    leave.wait().unwrap();
    took
}

/// Seconds until a node without a quorum refuses a read.
async fn refusal(net: &Testnet) -> f64 {
    let url = format!("{}/apis/krake.dev/v1/applications", node(net).api);
    let read = reqwest::Client::new()
        .get(url)
        .bearer_auth(node(net).token());
    let begun = Instant::now();
    assert!(read.send().await.unwrap().status().is_server_error());
    begun.elapsed().as_secs_f64()
}

pub async fn run() {
    let net = &Testnet::up(&["--sites=3"]);
    println!(
        "| `leave` names an application that cannot move, s (goal: at most 20) | {:.1} |",
        leave(net)
    );
    net.run(&["chaos", "partition", "dresden:paris,stockholm"]);
    let [first, _, third] = [refusal(net).await, refusal(net).await, refusal(net).await];
    println!(
        "| wait of the first and third read without a quorum, s; ratio (goal: at most 0.5) | {first:.1}, {third:.1}; {:.2} |",
        third / first
    );
}
