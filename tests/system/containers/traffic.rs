//! A front calls its store by the name of its Service, and a client calls the front, while both
//! move.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on stops")]

use std::time::Duration;

use krake_testnet::containers::IMAGE;
use krake_testnet::packages::{Prefix, debian};
use krake_testnet::progress::Progress;
use krake_tests::apps::{ctl, ctl_with, node, runs_only_at, serving_at};
use krake_tests::{Testnet, curl, run_within, succeeded, wait_for, while_asking};
use serde_json::{Value, json};

use crate::pods::app;
use crate::{calls, ingress, several};

pub(crate) const SOON: Duration = Duration::from_secs(120);
const FRONT: &str = "front.default.localhost";

/// A web server at `site` whose page `/cgi-bin/page` is its machine and the output of `script`.
pub(crate) fn server(name: &str, site: &str, script: &str) -> Value {
    let start = format!(
        "mkdir -p /www/cgi-bin; printf '#!/bin/sh\\necho; echo {name} at %s; {script}\\n' $NODE >/www/cgi-bin/page; chmod +x /www/cgi-bin/page; trap exit TERM; httpd -f -p 8080 -h /www & wait"
    );
    let container = json!({"name": "main", "image": IMAGE, "command": ["sh", "-c", start],
        "env": [{"name": "NODE", "valueFrom": {"fieldRef": {"fieldPath": "spec.nodeName"}}}],
        "readinessProbe": {"tcpSocket": {"port": 8080}, "periodSeconds": 1}});
    serving_at(app(name, "Deployment", &container), site)
}

/// The output of a program in the network between the sites.
fn outside(net: &Testnet, programs: &Prefix, line: &[&str]) -> String {
    let mut command = net.command(&["exec", "--"]);
    let output = run_within(command.envs(programs.environment()).args(line), SOON);
    String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned()
}

/// A pod of another namespace calls the store. `page` shows what it got.
fn strangers_are_refused(net: &Testnet, page: impl Fn() -> String) {
    let mut stranger = server(
        "stranger",
        "paris",
        "wget -qO- http://store.krake-default/cgi-bin/page 2>&1",
    );
    stranger["metadata"]["namespace"] = "other".into();
    stranger["spec"]["expose"] = json!([{"service": "stranger"}]);
    succeeded(&ctl_with(net, "apply --wait", &stranger));
    let refused = wait_for("the stranger runs", SOON, || {
        Some(page()).filter(|page| page.contains("wget") && !page.contains("bad address"))
    });
    assert!(
        refused.contains("stranger at paris") && refused.contains("reset"),
        "{refused}"
    );
}

#[test]
fn clients_and_neighbours_lose_no_request_while_applications_move() {
    let dig = debian("dig", &["bind9-dnsutils"], &Progress::default()).unwrap();
    let options = "--kube containers --sites 3 --gateways --dial-out paris --set";
    let net = &Testnet::up(&Vec::from_iter(
        options.split(' ').chain([ingress::SETTING]),
    ));
    let curl = &curl().display().to_string();
    let resolve = || {
        outside(
            net,
            &dig,
            &["dig", "+short", "-p", "5353", "@10.77.0.1", FRONT],
        )
    };
    let page_of = |host: &str, address: &str| {
        let (url, pinned) = (
            format!("http://{host}:8080/cgi-bin/page"),
            format!("::{address}:"),
        );
        outside(
            net,
            &dig,
            &[
                curl,
                "-sS",
                "--max-time",
                "20",
                "--connect-to",
                &pinned,
                &url,
            ],
        )
    };
    let page = |address: &str| page_of(FRONT, address);
    let mut front = server(
        "front",
        "stockholm",
        "wget -qO- http://store/cgi-bin/page http://cache:8080/cgi-bin/page 2>&1",
    );
    front["spec"]["expose"] = json!([{"service": "front", "port": 80}]);
    let mut cache = server("cache", "paris", "true");
    cache["spec"]["source"]["manifests"][1]["spec"]["clusterIP"] = "None".into();
    for app in [server("store", "paris", "true"), cache, front] {
        succeeded(&ctl_with(net, "apply --wait", &app));
    }
    let addresses = wait_for("the name resolves", SOON, || {
        Some(resolve()).filter(|found| found == "10.77.0.2\n10.77.0.1\n")
    });
    // The client keeps this answer, although the application leaves that site.
    let first = addresses.lines().next().unwrap();
    let shows = |front: &str, others: &str| {
        let expected = format!("front at {front}\nstore at {others}\ncache at {others}\n");
        wait_for(&expected, SOON, || (page(first) == expected).then_some(()));
    };
    shows("stockholm", "paris");

    let ask = || {
        let page = page(first);
        if page.contains("store at") && page.contains("cache at") {
            Ok(())
        } else {
            Err(page)
        }
    };
    while_asking(ask, || {
        let address = || {
            net.site("stockholm")
                .cluster_get(&["services", "store", "-n", "krake-default"])
                .unwrap()["spec"]["clusterIP"]
                .take()
        };
        let before = address();
        for site in ["stockholm", "dresden"] {
            for app in ["store", "cache"] {
                succeeded(&ctl(net, &format!("move {app} --to {site}")));
            }
            for app in ["store", "cache"] {
                runs_only_at(net, app, site);
            }
            shows("stockholm", site);
            assert_eq!(address(), before);
        }
        succeeded(&ctl(net, "move front --to paris"));
        runs_only_at(net, "front", "paris");
        shows("paris", "dresden");
        net.run(&["chaos", "kill", "paris", "--node-only"]);
        shows("paris", "dresden");
        net.run(&["chaos", "restart", "paris"]);
        runs_only_at(net, "front", "paris");
    });

    strangers_are_refused(net, || page_of("stranger.other.localhost", first));
    calls::pods_have_their_names_for_offered_namespaces(net);
    ingress::an_ingress_loses_no_request_in_a_move(net, |host| page_of(host, first));
    let checks = succeeded(&node(net).raw("/v1/checks"));
    assert!(!checks.contains("gateway"), "{checks}");
    several::a_lost_site_and_a_broken_version_cost_no_request(net);
}
