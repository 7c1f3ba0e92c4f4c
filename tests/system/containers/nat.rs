//! Two sites behind NAT and two public ones, which know each other by host names. `setup` makes
//! all of them, and the hidden ones run real containers.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on stops")]

use std::collections::BTreeMap;
use std::path::Path;
use std::process::{Command, Output};
use std::time::{Duration, Instant};

use krake_testnet::containers::WEB_SERVER;
use krake_tests::lab::{Lab, Running};
use krake_tests::testnet::while_asking;
use krake_tests::{curl, program, run_within, succeeded, wait_for};
use serde_json::{Value, json};

const SOON: Duration = Duration::from_secs(120);
const PUBLIC: [&str; 2] = ["oslo", "paris"];

struct Sites {
    lab: Lab,
    /// The node and the gateway of each site.
    programs: BTreeMap<&'static str, [Running; 2]>,
}

impl Sites {
    /// A command for which the public sites have names.
    fn command(&self, site: &str, program: &Path, line: &str) -> Command {
        let mut command = self.lab.machine(site).command("unshare");
        let script = r#"mount --bind ../hosts /etc/hosts && exec "$0" "$@""#;
        command.args(["--mount", "sh", "-c", script]).arg(program);
        command.args(line.split_whitespace());
        let socket = self.lab.machine(site).home.join("krake-data/api.sock");
        command.env("KRAKE_SERVER", format!("unix://{}", socket.display()));
        command
    }

    fn publish_names(&self) {
        let lines = PUBLIC.map(|name| format!("{} {name}.test\n", self.lab.machine(name).address));
        std::fs::write(self.lab.directory().join("hosts"), lines.concat()).unwrap();
    }

    fn run(&self, site: &str, name: &str, line: &str) -> Output {
        run_within(&mut self.command(site, &program(name), line), SOON)
    }

    fn ctl(&self, site: &str, line: &str) -> String {
        let output = self.run(site, "krakectl", line);
        succeeded(&output);
        String::from_utf8_lossy(&output.stdout).into_owned()
    }

    /// Repeats a command until it succeeds, and says this.
    fn until(&self, site: &str, line: &str, says: &str) -> String {
        let begun = Instant::now();
        wait_for(says, SOON * 2, || {
            let output = self.run(site, "krakectl", line);
            let text = String::from_utf8_lossy(&output.stdout).into_owned();
            let has_said = output.status.success() && text.contains(says);
            assert!(
                has_said || begun.elapsed() < SOON,
                "`{line}` lacks {says}: {output:?}"
            );
            has_said.then_some(text)
        })
    }

    fn start(&mut self, site: &'static str) {
        let started = ["run", "gateway"].map(|verb| {
            let line = format!("--config node.toml {verb}");
            Running::start(&mut self.command(site, &program("krake-node"), &line))
        });
        self.programs.insert(site, started);
        self.until(site, "status --wait", site);
    }

    /// Returns what `setup` has said.
    fn set_up(&mut self, site: &'static str, inviter: Option<&str>) -> String {
        let machine = self.lab.machine(site);
        let mut entry = "--found test";
        if let Some(inviter) = inviter {
            std::fs::write(
                machine.home.join("token"),
                self.ctl(inviter, "token create"),
            )
            .unwrap();
            entry = "--join @token";
        }
        // A site behind NAT takes the proposal, which is its own address.
        let public = format!("--address {site}.test --public-zone apps.localhost");
        let hidden = "--set gateway.http=['127.0.0.1:80']";
        let line = format!(
            "setup --config node.toml {entry} --name {site} --yes --gateway yes {} \
             --kubeconfig cluster/kubeconfig --guard-image none",
            if PUBLIC.contains(&site) {
                &public
            } else {
                hidden
            }
        );
        let said = succeeded(&self.run(site, "krake-node", &line));
        self.start(site);
        said
    }

    fn page(&self, from: &str, gateway: &str) -> Result<String, String> {
        let line = format!("-sS --fail -m 20 -H Host:web.default.apps.localhost http://{gateway}/");
        let output = run_within(&mut self.command(from, &curl(), &line), SOON);
        let page = String::from_utf8_lossy(&output.stdout).into_owned();
        output
            .status
            .success()
            .then_some(page)
            .ok_or_else(|| format!("{output:?}"))
    }

    /// Both a public gateway and the other hidden one lead to the application.
    fn serves(&self, site: &str, public: &str, hidden: &str) {
        for (from, gateway) in [("client", public), (hidden, "127.0.0.1")] {
            wait_for(&format!("{from} gets the page of {site}"), SOON, || {
                self.page(from, gateway)
                    .ok()
                    .filter(|page| page.contains(site))
            });
        }
    }

    fn all_vote(&self, count: usize) {
        wait_for("all groups have their voters", SOON, || {
            let status = self.run("bergen", "krakectl", "status -o json").stdout;
            let status: Value = serde_json::from_slice(&status).ok()?;
            let mut groups = status["groups"].as_array()?.iter();
            groups
                .all(|group| group["voters"].get(count - 1).is_some())
                .then_some(())
        });
    }
}

fn form(sites: &mut Sites) {
    sites.set_up("oslo", None);
    let said = sites.set_up("bergen", Some("oslo"));
    for words in [
        "oslo cannot reach",
        "10.77.0.3:7444 UDP",
        "10.77.0.3:7445 TCP",
        "can only dial out",
    ] {
        assert!(said.contains(words), "{said}");
    }
    // The first contact of this invitation cannot be dialled.
    sites.set_up("lund", Some("bergen"));
    sites.all_vote(3);
    let told = sites.until("oslo", "doctor", "the catalog stops if oslo is lost");
    assert!(told.contains("third one: bergen and lund"), "{told}");
    let said = sites.set_up("paris", Some("lund"));
    assert!(said.contains("oslo reaches all ports"), "{said}");
    let told = sites.until("lund", "doctor", "third one: bergen and lund");
    assert!(!told.contains("the catalog stops"), "{told}");
}

fn deploy(sites: &Sites) {
    let manifests: Vec<Value> = serde_saphyr::from_multiple(WEB_SERVER).unwrap();
    let app = json!({"apiVersion": "krake.dev/v1", "kind": "Application", "metadata": {"name": "web"},
        "spec": {"source": {"manifests": manifests}, "expose": [{"service": "web"}],
            "placement": {"pin": {"site": "bergen"}}, "migration": {"overlap": "3s"}}});
    std::fs::write(
        sites.lab.machine("lund").home.join("web.json"),
        app.to_string(),
    )
    .unwrap();
    sites.ctl("lund", "apply -f web.json --wait");
    sites.serves("bergen", "oslo.test", "lund");
    sites.until("lund", "logs web", "started at bergen");
    sites.until("lund", "exec web -- cat /www/index.html", "bergen");
}

#[test]
fn sites_behind_nat_are_full_members() {
    let machines = [
        ("oslo", 1),
        ("paris", 2),
        ("router-1", 11),
        ("router-2", 12),
        ("client", 100),
    ];
    let mut lab = Lab::new(&machines);
    lab.add_behind("bergen", 3, "router-1");
    lab.add_behind("lund", 4, "router-2");
    let _clusters = PUBLIC.map(|site| {
        let mut cluster = lab.machine(site).command(program("krake-testnet"));
        Running::start(cluster.args([
            "embedded-cluster",
            "--dir=cluster",
            "--listen=127.0.0.1:6443",
        ]))
    });
    lab.start_clusters(&[&lab.machine("bergen"), &lab.machine("lund")], false);
    let mut sites = Sites {
        lab,
        programs: BTreeMap::new(),
    };
    sites.publish_names();
    form(&mut sites);
    deploy(&sites);

    let ask = || {
        sites
            .page("client", "oslo.test")
            .and(sites.page("lund", "127.0.0.1"))
            .map(drop)
    };
    while_asking(ask, || {
        sites.ctl("bergen", "move web --to lund --wait");
        wait_for("the old copy is gone", SOON, || {
            let app: Value =
                serde_json::from_str(&sites.ctl("oslo", "get app web -o json")).ok()?;
            (app["status"]["copies"].as_array()?.len() == 1).then_some(())
        });
    });

    sites.programs.remove("oslo");
    sites.lab.renumber("oslo", 21);
    sites.serves("lund", "paris.test", "bergen");
    sites.until("bergen", "logs web", "started at lund");
    sites.until("lund", "token create", "");
    let is = |sites: &Sites, expected: [&str; 4]| {
        wait_for(&format!("the sites are {expected:?}"), SOON, || {
            let status = sites.run("lund", "krakectl", "status -o json").stdout;
            let status: Value = serde_json::from_slice(&status).ok()?;
            let states = status["sites"].as_array()?.iter();
            let states =
                BTreeMap::from_iter(states.map(|one| (one["name"].as_str(), &one["state"])));
            states.into_values().eq(&expected).then_some(())
        });
    };
    is(&sites, ["Alive", "Alive", "Lost", "Alive"]);

    // Only the hidden sites can make a connection with it, so they must look its name up again.
    sites.publish_names();
    let config = sites.lab.machine("oslo").home.join("node.toml");
    let text = std::fs::read_to_string(&config).unwrap();
    std::fs::write(config, text.replace("10.77.0.1:", "10.77.0.21:")).unwrap();
    sites.start("oslo");
    is(&sites, ["Alive"; 4]);
    sites.programs.remove("paris");
    sites.serves("lund", "oslo.test", "bergen");
    sites.until("bergen", "logs web", "started at lund");
}
