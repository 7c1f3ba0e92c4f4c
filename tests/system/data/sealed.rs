//! A Helm chart in a sealed namespace moves and fails over, and the third site learns nothing.

use krake_tests::apps::node;
use krake_tests::helm::Helm;
use krake_tests::sealed::{User, files_with, holders};
use krake_tests::{Testnet, succeeded};
use serde_json::json;

use crate::{App, FIRST, MACHINE, has_reason};

const SECOND: &str = "paris";
const MARKER: &str = "marker-7e3b1f9d5a8c2e4f6a0b";

#[test]
fn a_chart_with_a_password_fails_over_between_its_holders() {
    let _alone = MACHINE.lock();
    let net = &Testnet::up(&["--kube=containers", "--sites=3", "--shards=2", "--gateways"]);
    let (user, namespace, name) = (User::at(node(net)), "vault", "objects");
    let app = App {
        net,
        namespace,
        name,
    };
    succeeded(&user.ctl(&format!(
        "seal vault --to {}",
        holders(net, &[FIRST, SECOND])
    )));
    let apply = |spec: serde_json::Value| {
        let object = json!({"apiVersion": "krake.dev/v1", "kind": "Application", "metadata": {"name": name}, "spec": spec});
        user.file("app.json", object.to_string());
        succeeded(&user.ctl("-n vault apply -f app.json"));
    };
    let mut spec = json!({"source": {"namespace": {}}, "placement": {"home": [FIRST]}, 
        "migration": {"readyTimeout": "5m"}, "failover": {"mode": "exclusive"}});
    apply(spec.clone());
    let kubeconfig = user.kubeconfig(namespace);
    for (verb, number) in [("install", 1), ("upgrade", 2)] {
        let line =
            format!("{verb} vault tests/system/data/vault --wait --set password={MARKER}-{number}");
        succeeded(&Helm::Four.run_with(&kubeconfig, &line));
    }
    app.runs_only_at(FIRST);
    spec["standby"] = json!({"every": "3s", "maxLoss": "10m", "failoverAfter": "1s"});
    apply(spec);
    app.until("has a standby", |status| has_reason(status, "Refreshed"));

    net.run(&["chaos", "kill", FIRST]);
    app.until("has failed over", |status| {
        let mut copies = status["copies"].as_array().into_iter().flatten();
        copies.any(|copy| copy["site"] == SECOND && copy["state"] == "Ready")
    });
    net.run(&["chaos", "restart", FIRST]);
    app.runs_only_at(SECOND);
    succeeded(&user.ctl(&format!("-n vault move objects --to {FIRST} --copy-data")));
    app.runs_only_at(FIRST);
    let log = succeeded(&user.ctl("-n vault exec objects -- cat /data/log"));
    let starts = [(FIRST, 1), (FIRST, 2), (SECOND, 2), (FIRST, 2)];
    let starts = starts.map(|(site, number)| format!("{site} {MARKER}-{number}\n"));
    assert!(log.contains(&starts.concat()), "{log}");
    assert_eq!(files_with(node(net), MARKER), "");
    assert_ne!(files_with(net.site(FIRST), MARKER), "");
    for site in net.sites() {
        let log = std::fs::read_to_string(&site.log).unwrap();
        assert!(!log.contains("has refused"), "{log}");
    }
}
