//! A Helm chart that must stay out of Germany keeps its generated password through every accident,
//! and the German site stores nothing of it.

use std::process::Command;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use krake_tests::apps::{ctl, node};
use krake_tests::helm::Helm;
use krake_tests::sealed::files_with;
use krake_tests::{Site, Testnet, refused, run_within, succeeded, wait_for};
use serde_json::json;

use crate::{App, FIRST, MACHINE, SOON, has_reason};

const SECOND: &str = "paris";
const UPGRADE: &str = "upgrade --install vault tests/system/data/vault -n vault --wait";

/// A value of a Secret, as users read it at the excluded site.
fn value(net: &Testnet, secret: &str, key: &str) -> Option<String> {
    let secret = node(net).get(&["secrets", secret, "-n", "vault"])?;
    String::from_utf8(STANDARD.decode(secret["data"][key].as_str()?).ok()?).ok()
}

/// The files in the volumes of a site that have a text.
fn volumes_with(site: &Site, text: &str) -> String {
    let volumes = site.kubeconfig.with_file_name("tmp");
    let found = run_within(
        Command::new("grep")
            .args(["-rlaF", "--", text])
            .arg(volumes),
        SOON,
    );
    String::from_utf8_lossy(&found.stdout).into_owned()
}

/// Asserts that a site has no text in its node's files, a new backup, or a volume.
fn lacks(site: &Site, texts: &[&str]) {
    for text in texts {
        assert_eq!(files_with(site, text) + &volumes_with(site, text), "");
    }
}

#[test]
fn a_generated_password_survives_every_accident_and_stays_out_of_the_excluded_country() {
    let _alone = MACHINE.lock();
    let net = &Testnet::up(&["--kube=containers", "--sites=3", "--shards=2", "--gateways"]);
    let (namespace, name) = ("vault", "objects");
    let app = App {
        net,
        namespace,
        name,
    };
    let set = |flags: &str| ctl(net, &format!("set -n vault {flags}"));
    let helm = || Helm::Four.run(node(net), &format!("{UPGRADE} --create-namespace"));
    succeeded(&helm());
    app.runs_only_at(FIRST);
    let password = value(net, "vault", "password").unwrap();
    let release = value(net, "sh.helm.release.v1.vault.v1", "release").unwrap();
    let marks = [&password, &release[40..100]];
    assert!(
        marks
            .iter()
            .all(|mark| !files_with(node(net), mark).is_empty())
    );

    succeeded(&set("--require country!=DE --wait"));
    app.change(
        &json!({"migration": {"readyTimeout": "5m"}, "failover": {"mode": "exclusive"},
        "standby": {"every": "3s", "maxLoss": "10m", "failoverAfter": "1s"}}),
    );
    app.until("has a standby", |status| has_reason(status, "Refreshed"));
    succeeded(&helm());
    lacks(node(net), &marks);

    net.run(&["chaos", "kill", FIRST]);
    app.until("has failed over", |status| {
        let mut copies = status["copies"].as_array().into_iter().flatten();
        copies.any(|copy| copy["site"] == SECOND && copy["state"] == "Ready")
    });
    net.run(&["chaos", "restart", FIRST]);
    app.runs_only_at(SECOND);
    succeeded(&set("--require country=ES"));
    assert_eq!(value(net, "vault", "password").as_ref(), Some(&password));
    succeeded(&set("--require country!=DE"));
    succeeded(&helm());
    let log = succeeded(&ctl(net, "-n vault exec objects -- cat /data/log"));
    assert!(
        log.contains(&format!("{FIRST} {password}\n{SECOND} {password}\n")),
        "{log}"
    );
    lacks(node(net), &marks);

    // The standby at a site that is excluded later gets no further write, and is named.
    app.until("has a standby again", |status| {
        status["standby"]["site"] == FIRST && has_reason(status, "Refreshed")
    });
    let said = succeeded(&set("--require country=FR --wait"));
    assert!(said.contains("krakectl delete volume"), "{said}");
    let row = "marked-row-8c4e2a6f";
    succeeded(&ctl(
        net,
        &format!("-n vault exec objects -- cp /proc/self/cmdline /data/{row}"),
    ));
    app.until("has no standby", |status| {
        has_reason(status, "DataAtExcludedSite") && !has_reason(status, "Refreshed")
    });
    succeeded(&helm());
    assert_ne!(volumes_with(net.site(SECOND), row), "");
    assert_ne!(volumes_with(net.site(FIRST), &password), "");
    assert_eq!(files_with(net.site(FIRST), &password), "");
    lacks(net.site(FIRST), &[row, marks[1]]);

    // Both other sites are lost, and the federation restarts from the excluded site's backup.
    let backup = net.directory().join("backup").display().to_string();
    succeeded(&node(net).node(&["backup", &backup], SOON));
    for site in [FIRST, SECOND] {
        net.run(&["chaos", "kill", site]);
    }
    net.run(&["chaos", "kill", "dresden", "--node-only"]);
    std::fs::remove_dir_all(node(net).data_dir.join("catalog")).unwrap();
    succeeded(&node(net).node(&["restore", &backup], SOON));
    net.run(&["chaos", "restart", "dresden"]);
    for site in [FIRST, SECOND] {
        succeeded(&ctl(net, &format!("delete site {site} --force --yes")));
    }
    refused(&helm(), &["no site with their key answers"]);
    succeeded(&set("--require country=DE"));
    succeeded(&ctl(
        net,
        &format!("recovery-key use {}", net.recovery_key_file().display()),
    ));
    let recovered = wait_for("the password is back", SOON, || {
        value(net, "vault", "password")
    });
    assert_eq!(recovered, password);
    succeeded(&Helm::Four.run(node(net), "get manifest vault -n vault"));
}
