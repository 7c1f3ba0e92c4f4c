//! Follows `docs/operate/recovery.md` with one chart in a sealed namespace and in an ordinary one.

use std::process::Output;

use itertools::Itertools as _;
use krake_tests::apps::{ctl, node};
use krake_tests::helm::Helm;
use krake_tests::sealed::{User, all_vote, holders, lose_disk, restore};
use krake_tests::{Testnet, program, refused, run_within, succeeded, wait_for};
use serde_json::{Value, json};

use crate::{App, FIRST, MACHINE, SOON, has_reason, time_of};

const SECOND: &str = "paris";
const SEALED: &str = "vault";
const NAMESPACES: [&str; 2] = [SEALED, "plain"];

struct World<'a> {
    net: &'a Testnet,
    user: User,
    apps: [App<'a>; 2],
}

impl World<'_> {
    fn upgrade(&self, namespace: &str) -> Output {
        let line = format!("upgrade --install vault tests/system/data/vault -n {namespace} --wait");
        match namespace {
            SEALED => Helm::Four.run_with(&self.user.kubeconfig(SEALED), &line),
            _ => Helm::Four.run(node(self.net), &line),
        }
    }

    fn exec(&self, namespace: &str, line: &str) -> String {
        wait_for(&format!("`{line}` runs in {namespace}"), SOON, || {
            let output = self
                .user
                .ctl(&format!("-n {namespace} exec objects -- {line}"));
            (output.status.success()).then(|| String::from_utf8(output.stdout).unwrap())
        })
    }

    /// Upgrades both releases, checks their files and passwords, and adds a file for this step.
    fn have_their_data(&self, site: &str, step: usize) {
        for app in &self.apps {
            app.runs_only_at(site);
            succeeded(&self.upgrade(app.namespace));
            assert_eq!(app.runs_only_at(site)["losses"], Value::Null);
            let log = self.exec(app.namespace, "cat /data/log");
            let passwords = log.lines().map(|line| line.split_once(' ').unwrap().1);
            assert_eq!(passwords.unique().count(), 1, "{log}");
            self.exec(app.namespace, &format!("touch /data/step{step}"));
            assert_eq!(
                self.exec(app.namespace, "ls /data").matches("step").count(),
                step
            );
        }
        let written = std::time::SystemTime::now();
        for app in self.apps.iter().filter(|_| site == FIRST) {
            app.until("has a new standby", |status| {
                has_reason(status, "Refreshed")
                    && time_of(&status["standby"]["capturedAt"]) > Some(written)
            });
        }
    }

    fn readmit(&self) {
        self.net.run(&["chaos", "restart", FIRST]);
        self.apps[0].until("says what to do", |status| {
            status.to_string().contains("krakectl seal vault --to")
        });
        self.user.follows_doctor(self.net, SEALED, "--to");
    }

    fn join_again(&self) {
        succeeded(&ctl(
            self.net,
            &format!("delete site {FIRST} --force --wait"),
        ));
        let token: Value =
            serde_json::from_slice(&ctl(self.net, "token create -o json").stdout).unwrap();
        let config = self.net.site(FIRST).data_dir.with_file_name("node.toml");
        let mut join = self.net.command(&["exec", FIRST, "--"]);
        join.arg(program("krake-node")).arg("--config").arg(config);
        succeeded(&run_within(
            join.args(["join", token["token"].as_str().unwrap()]),
            SOON,
        ));
    }

    fn restore(&self) {
        let (net, first) = (self.net, node(self.net));
        let backup = net.directory().join("backup").display().to_string();
        succeeded(&self.user.ctl("seal vault --token carl --role edit"));
        succeeded(&first.node(&["backup", &backup], SOON));
        succeeded(&self.user.ctl("seal vault --revoke carl"));
        for namespace in NAMESPACES {
            succeeded(&self.upgrade(namespace));
        }
        // A holder saves its index shortly after a write, and the restore kills all holders.
        let upgraded = std::time::SystemTime::now();
        succeeded(&self.user.ctl("-n vault set --weight carbon=1"));
        let index = net
            .site(FIRST)
            .data_dir
            .join("seals/vault/apps/objects.json");
        wait_for("the holder has saved its index", SOON, || {
            (index.metadata().ok()?.modified().ok()? > upgraded).then_some(())
        });
        restore(net, &backup);
        refused(&self.upgrade(SEALED), &["krakectl seal vault --accept"]);
        let listed = succeeded(&self.user.ctl("seal vault --accept --dry-run"));
        assert!(
            listed.contains("secrets/vault") && listed.contains("goes back"),
            "{listed}"
        );
        self.user.follows_doctor(net, SEALED, "--accept");
        assert!(!succeeded(&self.user.ctl("seal vault")).contains("carl"));
    }
}

#[test]
fn a_sealed_and_an_ordinary_chart_keep_data_and_password_through_each_recovery() {
    let _alone = MACHINE.lock();
    let net = &Testnet::up(&["--kube=containers", "--sites=3", "--shards=2", "--gateways"]);
    let (user, name) = (User::at(node(net)), "objects");
    let world = World {
        net,
        user,
        apps: NAMESPACES.map(|namespace| App {
            net,
            namespace,
            name,
        }),
    };
    let user = &world.user;
    succeeded(&user.ctl(&format!(
        "seal vault --to {}",
        holders(net, &[FIRST, SECOND])
    )));
    let settings = json!({"apiVersion": "krake.dev/v1", "kind": "Application", "metadata": {"name": name},
        "spec": {"source": {"namespace": {}}, "migration": {"readyTimeout": "5m"},
            "placement": {"home": [FIRST], "require": [format!("site in ({FIRST}, {SECOND})")]},
            "standby": {"every": "3s", "maxLoss": "30m"}}});
    user.file("app.json", settings.to_string());
    for namespace in NAMESPACES {
        succeeded(&user.ctl(&format!("-n {namespace} apply -f app.json")));
        succeeded(&world.upgrade(namespace));
    }
    world.have_their_data(FIRST, 1);

    lose_disk(net, FIRST, &["node.key", "membership"]);
    world.readmit();
    world.have_their_data(FIRST, 2);

    world.restore();
    world.have_their_data(FIRST, 3);
    let said = String::from_utf8(ctl(net, "doctor").stdout).unwrap();
    assert!(!said.contains("sealed"), "{said}");

    lose_disk(net, FIRST, &[]);
    world.join_again();
    world.readmit();
    world.have_their_data(FIRST, 4);

    all_vote(net);
    net.run(&["chaos", "kill", FIRST]);
    succeeded(&ctl(net, &format!("delete site {FIRST} --force --wait")));
    for namespace in NAMESPACES {
        succeeded(&user.ctl(&format!("move {namespace}/objects --use-standby")));
    }
    succeeded(&user.ctl(&format!("seal vault --to {SECOND} --force")));
    world.have_their_data(SECOND, 5);
}
