//! A session with a database outlasts the upgrade of the gateways that carry it.

use krake_tests::postgres::{Load, Postgres, application};
use krake_tests::{Testnet, wait_for};
use serde_json::json;

use crate::{App, FIRST, MACHINE, SOON};

#[test]
fn a_session_commits_while_its_gateways_restart() {
    let _alone = MACHINE.lock();
    let net = &Testnet::small(&["--kube=containers", "--sites=2", "--gateways"]);
    let mut manifest = application();
    manifest["spec"]["expose"] = json!([{"service": "db", "protocol": "tcp"}]);
    let db = Postgres::start(net, &manifest, 1);
    let (namespace, name) = ("default", "db");
    let app = App {
        net,
        namespace,
        name,
    };
    let status = app.until("has a port", |status| status["addresses"][0].is_string());
    let (_, port) = status["addresses"][0]
        .as_str()
        .unwrap()
        .rsplit_once(':')
        .unwrap();
    let entrance = net.site("dresden").address.unwrap();
    let load = Load::start(&db.at((entrance, port.parse().unwrap()).into()));
    let sessions =
        || db.query("select pid from pg_stat_activity where query like 'insert into commits%'");
    let (before, first) = (sessions(), load.commits().len());

    let old = ["dresden", FIRST, "dresden"].map(|site| net.restart_gateway(site));
    // That takes longer than a gateway that stops would wait.
    let count = load.commits().len() + 250;
    wait_for("it commits", SOON, || {
        (load.commits().len() > count).then_some(())
    });
    assert_eq!(sessions(), before);
    db.assert_has(&load.commits()[first..]);
    drop(load);
    wait_for("the old gateways end with the session", SOON, || {
        old.iter().all(|one| !one.is_alive()).then_some(())
    });
}
