//! A federation of several organisations, whose operators manage only their own sites.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on stops")]

use std::process::{Command, Output};
use std::time::Duration;

use krake_tests::apps::{app, ctl, ctl_with, runs_only_at, serving_at};
use krake_tests::{Site, Testnet, program, refused, run_within, succeeded, wait_for};

const SOON: Duration = Duration::from_secs(120);
const LIMITED: &str = "limits each socket";

pub(crate) fn at_socket(site: &Site, line: &str) -> Output {
    let socket = format!("unix://{}", site.data_dir.join("api.sock").display());
    let mut krakectl = Command::new(program("krakectl"));
    run_within(
        krakectl.args(["--server", &socket]).args(line.split(' ')),
        SOON,
    )
}

#[test]
fn a_limited_operator_drains_saves_and_removes_only_its_own_site() {
    let net = &Testnet::small(&["--sites", "3"]);
    let (founder, paris) = (&net.sites()[0], net.site("paris"));
    for (name, site) in [("here", "paris"), ("there", "stockholm")] {
        succeeded(&ctl_with(
            net,
            "apply",
            &serving_at(app(name, "100m", "carbon"), site),
        ));
        runs_only_at(net, name, site);
    }
    refused(
        &at_socket(paris, "operators limit"),
        &["administrator's login"],
    );
    succeeded(&ctl(net, "operators limit"));
    wait_for("paris is limited", SOON, || {
        (!at_socket(paris, "token list").status.success()).then_some(())
    });
    assert!(succeeded(&at_socket(paris, "operators status")).contains("limited"));
    for line in [
        "token create",
        "site cordon stockholm",
        "delete app here",
        "get users",
    ] {
        refused(&at_socket(paris, line), &[LIMITED]);
    }
    refused(&paris.node(&["admin-token"], SOON), &[LIMITED]);
    let apps = succeeded(&at_socket(paris, "get apps -A"));
    assert!(apps.contains(" here") && !apps.contains("there"), "{apps}");
    wait_for("doctor names the founder's token", SOON, || {
        let said = String::from_utf8(at_socket(paris, "doctor").stdout).unwrap();
        said.contains(&format!("admin.token at {}", founder.name))
            .then_some(())
    });
    let backup = net.directory().join("saved");
    succeeded(&paris.node(&["backup", backup.to_str().unwrap()], SOON));
    succeeded(&ctl(net, "move here --auto"));
    succeeded(&at_socket(paris, "site drain paris --empty"));
    assert!(!succeeded(&at_socket(paris, "get apps -A")).contains(" here"));
    let login = founder.token_file.to_str().unwrap();
    succeeded(&at_socket(
        paris,
        &format!("token create --token-file {login}"),
    ));
    succeeded(&paris.node(&["leave"], SOON));
    succeeded(&founder.node(&["admin-token", "--token-file", login], SOON));

    // A federation without any login gets its rights back by a restore.
    net.run(&["chaos", "kill", "stockholm", "--node-only"]);
    net.run(&["chaos", "kill", &founder.name, "--node-only"]);
    let catalog = founder.data_dir.join("catalog");
    std::fs::rename(&catalog, catalog.with_extension("old")).unwrap();
    let restore = [
        "restore",
        backup.to_str().unwrap(),
        "--federation.limit_operators",
        "false",
    ];
    succeeded(&founder.node(&restore, SOON));
    net.run(&["chaos", "restart", &founder.name]);
    wait_for("the founder invites without a login", SOON, || {
        at_socket(founder, "token create")
            .status
            .success()
            .then_some(())
    });
}
