//! A front calls its store by the name of its Service, and a client calls the front, while both
//! move.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on stops")]

use std::time::Duration;

use krake_testnet::containers::IMAGE;
use krake_testnet::packages::{Prefix, debian};
use krake_testnet::progress::Progress;
use krake_tests::apps::{ctl, ctl_with, node, runs_only_at};
use krake_tests::{Testnet, curl, run_within, succeeded, wait_for, while_asking};
use serde_json::{Value, json};

use crate::pods::app;

const SOON: Duration = Duration::from_secs(120);
const FRONT: &str = "front.default.localhost";

/// A web server at `site` whose page `/cgi-bin/page` is its machine and the output of `script`.
fn server(name: &str, site: &str, script: &str) -> Value {
    let start = format!(
        "mkdir -p /www/cgi-bin; printf '#!/bin/sh\\necho; echo {name} at %s; {script}\\n' $NODE >/www/cgi-bin/page; chmod +x /www/cgi-bin/page; trap exit TERM; httpd -f -p 8080 -h /www & wait"
    );
    let container = json!({"name": "main", "image": IMAGE, "command": ["sh", "-c", start],
        "env": [{"name": "NODE", "valueFrom": {"fieldRef": {"fieldPath": "spec.nodeName"}}}],
        "readinessProbe": {"tcpSocket": {"port": 8080}, "periodSeconds": 1}});
    let mut app = app(name, "Deployment", &container);
    let service = json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": name},
        "spec": {"selector": {"app": name}, "ports": [{"port": 80, "targetPort": 8080}]}});
    app["spec"]["source"]["manifests"]
        .as_array_mut()
        .unwrap()
        .push(service);
    app["spec"]["placement"] = json!({"pin": {"site": site}});
    app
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
    let net = &Testnet::up(&[
        "--kube",
        "containers",
        "--sites",
        "3",
        "--gateways",
        "--dial-out",
        "paris",
    ]);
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
        "wget -qO- http://store/cgi-bin/page 2>&1",
    );
    front["spec"]["expose"] = json!([{"service": "front", "port": 80}]);
    for app in [server("store", "paris", "true"), front] {
        succeeded(&ctl_with(net, "apply --wait", &app));
    }
    let addresses = wait_for("the name resolves", SOON, || {
        Some(resolve()).filter(|found| found == "10.77.0.2\n10.77.0.1\n")
    });
    // The client keeps this answer, although the application leaves that site.
    let first = addresses.lines().next().unwrap();
    let shows =
        |expected: &str| wait_for(expected, SOON, || (page(first) == expected).then_some(()));
    shows("front at stockholm\nstore at paris\n");

    let ask = || {
        let page = page(first);
        if page.contains("store at") {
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
        for (app, site, expected) in [
            (
                "store",
                "stockholm",
                "front at stockholm\nstore at stockholm\n",
            ),
            ("store", "dresden", "front at stockholm\nstore at dresden\n"),
            ("front", "paris", "front at paris\nstore at dresden\n"),
        ] {
            assert_eq!(address(), before);
            succeeded(&ctl(net, &format!("move {app} --to {site}")));
            runs_only_at(net, app, site);
            shows(expected);
        }
        net.run(&["chaos", "kill", "paris", "--node-only"]);
        shows("front at paris\nstore at dresden\n");
        net.run(&["chaos", "restart", "paris"]);
        runs_only_at(net, "front", "paris");
    });

    strangers_are_refused(net, || page_of("stranger.other.localhost", first));
    let checks = succeeded(&node(net).raw("/v1/checks"));
    assert!(!checks.contains("gateway"), "{checks}");
}
