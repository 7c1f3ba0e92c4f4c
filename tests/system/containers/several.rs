//! A web server at three sites serves while a broken version is rolled out and back, and one site
//! dies.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on stops")]

use std::process::Command;

use krake_testnet::containers::IMAGE;
use krake_tests::apps::{ctl_with, ready_at, says, serving};
use krake_tests::{Testnet, curl, run_within, succeeded, wait_for, while_asking};
use serde_json::{Value, json};

use crate::pods::app;
use crate::traffic::SOON;

/// A server whose page is its site. It runs `first` before it starts. An update stops the old pod
/// first, so a broken version leaves its site without any.
fn news(first: &str) -> Value {
    let start = format!(
        "{first}; mkdir /www; echo news at $KRAKE_SITE >/www/index.html; trap 'sleep 1; exit' TERM; httpd -f -p 8080 -h /www & wait"
    );
    let container = json!({"name": "main", "image": IMAGE, "command": ["sh", "-c", start],
        "readinessProbe": {"tcpSocket": {"port": 8080}, "periodSeconds": 1}});
    let mut news = serving(app("news", "Deployment", &container));
    let spec = &mut news["spec"];
    spec["source"]["manifests"][0]["spec"]["strategy"] = json!({"type": "Recreate"});
    spec["placement"] = json!({"sites": 3, "spread": {"country": 2}});
    spec["rollout"] = json!({"waves": ["dresden"]});
    spec["expose"] = json!([{"service": "news"}]);
    news
}

/// The page at the gateway of `dresden`.
fn page(net: &Testnet) -> Result<String, String> {
    let mut client = Command::new(curl());
    client.args([
        "-sS",
        "--noproxy",
        "*",
        "--max-time",
        "20",
        "-H",
        "Host: news.default.localhost",
    ]);
    client.arg(format!(
        "http://{}/",
        net.site("dresden").gateway.unwrap().http
    ));
    let output = run_within(&mut client, SOON);
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    if text.starts_with("news at ") {
        Ok(text)
    } else {
        Err(text)
    }
}

/// The testnet has `dresden`, `paris` and `stockholm`. It loses the last one.
pub(crate) fn a_lost_site_and_a_broken_version_cost_no_request(net: &Testnet) {
    let is_local = |wanted: bool| {
        wait_for(
            &format!("the page is that of dresden: {wanted}"),
            SOON,
            || {
                page(net)
                    .ok()
                    .filter(|page| page.contains("dresden") == wanted)
            },
        );
    };
    let generation = |site: &str| {
        let found = net
            .site(site)
            .cluster_get(&["deployments", "news", "-n", "krake-default"]);
        found.unwrap()["metadata"]["generation"].take()
    };
    succeeded(&ctl_with(net, "apply --wait", &news("true")));
    ready_at(net, "news", &["dresden", "paris", "stockholm"]);
    is_local(true);
    let (before, mut broken) = (generation("paris"), news("exit 1"));
    broken["spec"]["migration"] = json!({"readyTimeout": "15s"});
    while_asking(
        || page(net).map(drop),
        || {
            succeeded(&ctl_with(net, "apply", &broken));
            is_local(false);
            net.run(&["chaos", "kill", "stockholm"]);
            says(net, "news", "RolledBack");
            is_local(true);
        },
    );
    assert_eq!(generation("paris"), before);
}
