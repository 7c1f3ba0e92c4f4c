//! An application at several sites: how long it takes to start, and what clients notice when one of
//! them is lost.

use std::time::{Duration, Instant};

use krake_tests::apps::{ctl, ctl_with, ready_at, serving};
use krake_tests::{Testnet, succeeded};
use serde_json::json;

use super::federation::Load;
use crate::application;
use crate::measure::median;

const ROUNDS: usize = 3;
/// For how long requests are sent after a fault.
const WATCHED: Duration = Duration::from_secs(6);

pub async fn run() {
    println!("| an application at several sites | result |");
    println!("| --- | --- |");
    losses().await;
    starts();
    println!();
}

fn starts() {
    let net = &Testnet::up(&["--sites", "20", "--no-gateways"]);
    let mut times = [Vec::new(), Vec::new()];
    for round in 0..ROUNDS {
        for (index, sites) in [json!(1), json!("all")].into_iter().enumerate() {
            let name = format!("app-{round}-{index}");
            let mut app = application(&name, &json!({}));
            let pod = &mut app["spec"]["source"]["manifests"][0]["spec"]["template"];
            pod["metadata"]["annotations"] = json!({"testnet.krake.dev/ready-after": "3s"});
            app["spec"]["placement"] = json!({"sites": sites});
            let start = Instant::now();
            succeeded(&ctl_with(net, "apply --wait", &app));
            times[index].push(start.elapsed().as_secs_f64());
            let table = succeeded(&ctl(net, &format!("get app {name}")));
            assert!(index == 0 || table.contains("20/20 sites"), "{table}");
        }
    }
    let [one, all] = times.map(median);
    println!(
        "| applied to ready with pods that take 3 s, median of {ROUNDS}: one site; all of 20; ratio (goal: at most 3) | {one:.1} s; {all:.1} s; {:.2} |",
        all / one
    );
}

async fn losses() {
    let net = &Testnet::up(&["--sites", "3", "--gateways"]);
    // Without a failover, only the gateways can keep the application reachable.
    let mut app = serving(application("shop", &json!({"mode": "never"})));
    app["spec"]["placement"] = json!({"sites": 2, "home": ["paris", "stockholm"]});
    app["spec"]["expose"] = json!([{"service": "shop"}]);
    succeeded(&ctl_with(net, "apply --wait", &app));
    let gateway = net.site("dresden");
    for (fault, repair) in [("kill", "restart"), ("pause", "resume")] {
        let (mut count, mut failed, mut last, mut slowest) = (0, 0, Duration::ZERO, Duration::ZERO);
        for _ in 0..ROUNDS {
            ready_at(net, "shop", &["paris", "stockholm"]);
            let load = Load::start(std::slice::from_ref(gateway), "shop", true);
            let (_, used) = load.first(gateway, Instant::now() + Duration::from_secs(2), |_| true);
            let begun = Instant::now();
            net.run(&["chaos", fault, &used]);
            tokio::time::sleep(WATCHED).await;
            for answer in load.finish().await.iter().filter(|one| one.at > begun) {
                count += 1;
                slowest = slowest.max(answer.at - answer.sent);
                if answer.site.is_err() {
                    failed += 1;
                    last = last.max(answer.sent.saturating_duration_since(begun));
                }
            }
            net.run(&["chaos", repair, &used]);
        }
        println!(
            "| `chaos {fault}` of the site in use, {ROUNDS} times: failed requests; the last one was sent after (goal: at most 3 s); slowest answer | {failed} of {count}; {last:.1?}; {slowest:.1?} |"
        );
    }
}
