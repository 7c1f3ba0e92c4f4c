//! A sealed namespace of a testnet, its user, and a member that runs a changed program.

use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http::Method;
use itertools::Itertools as _;
use krake_testnet::client::NodeClient;
use krake_testnet::state::Directory;
use serde_json::{Value, json};

use crate::terminal::Terminal;
use crate::{Site, Testnet, program, run_within, succeeded, wait_for};

const LIMIT: Duration = Duration::from_secs(120);

/// A user's machine, with a context for the federation.
#[derive(Debug)]
pub struct User {
    home: tempfile::TempDir,
}

impl User {
    /// A user who has the admin token, and talks to this site.
    pub fn at(site: &Site) -> Self {
        let home = tempfile::tempdir().expect("a directory");
        let (user, token) = (Self { home }, site.token_file.display());
        succeeded(&user.ctl(&format!(
            "config set-context all --server {} --token-file {token}",
            site.api
        )));
        user
    }

    /// Writes a file on its machine.
    pub fn file(&self, name: &str, bytes: impl AsRef<[u8]>) -> PathBuf {
        let path = self.home.path().join(name);
        std::fs::write(&path, bytes).expect("the file can be written");
        path
    }

    /// Runs `krakectl` with the words of a line.
    pub fn ctl(&self, line: &str) -> Output {
        let mut command = Command::new(program("krakectl"));
        command
            .current_dir(&self.home)
            .env("KRAKE_CONFIG", self.home.path().join("krakectl.toml"));
        run_within(command.args(line.split(' ')), LIMIT)
    }

    /// Waits until `doctor` suggests a command for a sealed namespace with this flag, and runs it.
    pub fn follows_doctor(&self, net: &Testnet, namespace: &str, flag: &str) -> String {
        let begin = format!("krakectl seal {namespace} {flag}");
        let line = wait_for(&format!("doctor suggests `{begin}`"), LIMIT, || {
            let said = String::from_utf8(net.krakectl(&["doctor"]).stdout).ok()?;
            let command = said.split('`').find(|part| part.starts_with(&begin))?;
            Some(command["krakectl ".len()..].replace("KEY_FILE", namespace))
        });
        succeeded(&self.ctl(&line))
    }

    /// The same on a terminal.
    pub fn on_terminal(&self, line: &str) -> Terminal {
        let command = format!("{} {line}", program("krakectl").display());
        let config = self.home.path().join("krakectl.toml");
        Terminal::start(&command, &[("KRAKE_CONFIG", &config)])
    }

    /// Keeps what `krakectl` prints in a file.
    pub fn save(&self, line: &str, name: &str) -> PathBuf {
        let output = self.ctl(line);
        succeeded(&output);
        self.file(name, output.stdout)
    }

    /// The kubeconfig of a sealed namespace.
    pub fn kubeconfig(&self, namespace: &str) -> PathBuf {
        self.save(&format!("-n {namespace} config kubeconfig"), "kubeconfig")
    }

    /// Sends a request with the last of these.
    pub fn request(&self, method: Method, path: &str, body: Option<&Value>) -> Output {
        crate::api::send(&self.home.path().join("kubeconfig"), method, path, body)
    }
}

/// Waits until those of the sites that run are connected to each other. A quorum does not show
/// that: it only needs connections to the leader.
fn wait_for_connections(sites: &[&Site]) {
    wait_for("the sites are connected", LIMIT, || {
        let views = Vec::<Value>::from_iter(sites.iter().filter_map(|site| {
            serde_json::from_slice(&site.raw("/v1/consensus/peers").stdout).ok()
        }));
        let reaches = |from: &Value, to: &Value| {
            let mut peers = from["peers"].as_array().into_iter().flatten();
            peers.any(|peer| peer["site"] == to["servedBy"] && peer["connected"] == true)
        };
        let reaches_all = |from| views.iter().all(|to| reaches(from, to));
        views.iter().all(reaches_all).then_some(())
    });
}

/// The value of `seal --to` for these sites, as their operators tell it. Waits until they can pass
/// a seal to each other.
pub fn holders(net: &Testnet, sites: &[&str]) -> String {
    wait_for_connections(&Vec::from_iter(sites.iter().map(|name| net.site(name))));
    let id = |site: &&str| String::from_utf8(net.site(site).node(&["id"], LIMIT).stdout);
    sites
        .iter()
        .map(|site| id(site).expect("text").trim().to_owned())
        .join(",")
}

/// Kills a site's node, and empties its data directory except for these files.
pub fn lose_disk(net: &Testnet, site: &str, saved: &[&str]) {
    net.run(&["chaos", "kill", site, "--node-only"]);
    for entry in std::fs::read_dir(&net.site(site).data_dir).expect("a directory") {
        let path = entry.expect("an entry").path();
        // The gateway keeps running.
        if !saved
            .iter()
            .chain(&["gateways"])
            .any(|name| path.ends_with(name))
        {
            let removed = std::fs::remove_dir_all(&path).or_else(|_| std::fs::remove_file(&path));
            removed.expect("it can be removed");
        }
    }
}

/// Restores a backup at the first of three sites, and lets the others rejoin.
pub fn restore(net: &Testnet, backup: &str) {
    for site in net.sites() {
        net.run(&["chaos", "kill", &site.name, "--node-only"]);
    }
    std::fs::remove_dir_all(net.sites()[0].data_dir.join("catalog")).expect("a catalog");
    for (site, command) in
        net.sites()
            .iter()
            .zip([&["restore", backup][..], &["rejoin"], &["rejoin"]])
    {
        succeeded(&site.node(command, LIMIT));
        net.run(&["chaos", "restart", &site.name]);
    }
    all_vote(net);
}

/// Waits until all three sites of a testnet vote in each group, and are connected.
pub fn all_vote(net: &Testnet) {
    wait_for("all sites vote", LIMIT, || {
        let votes = |site: &Site| {
            let status: Value = serde_json::from_slice(&site.raw("/v1/status").stdout).ok()?;
            let mut groups = status["groups"].as_array()?.iter();
            groups
                .all(|one| one["voters"][2].is_string() && one["leader"].is_string())
                .then_some(())
        };
        net.sites().iter().try_for_each(votes)
    });
    wait_for_connections(&Vec::from_iter(net.sites()));
}

/// Waits until a holder has reported a refusal with this text.
pub fn reports(site: &Site, text: &str) {
    wait_for(&format!("{} reports `{text}`", site.name), LIMIT, || {
        let log = std::fs::read_to_string(&site.log).ok()?;
        let mut lines = log.lines();
        lines
            .any(|line| line.contains("has refused") && line.contains(text))
            .then_some(())
    });
}

/// A member that writes into the catalog and asks other nodes as it likes.
#[derive(Debug)]
pub struct Rogue(PathBuf);

impl Rogue {
    /// The node of this site.
    pub fn at(net: &Testnet, site: &str) -> Self {
        Self(
            Directory::new(net.directory())
                .expect("the testnet")
                .socket(site),
        )
    }

    /// Has the node do something, and returns the result.
    pub fn does(&self, misdeed: &Value) -> Value {
        let mut runtime = tokio::runtime::Builder::new_current_thread();
        let runtime = runtime.enable_all().build().expect("a runtime");
        let done = runtime.block_on(async {
            let client = NodeClient::new("the member", &self.0)?;
            client.post("/v1/testnet/misbehave", misdeed).await
        });
        done.expect("its node does it")
    }

    /// The record with this key.
    pub fn read(&self, key: &str) -> Value {
        self.does(&json!({"list": key}))[key].take()
    }

    /// Writes a record, in the shard of an application or else in `meta`. `null` deletes it.
    pub fn write(&self, app: &Value, key: &str, record: &Value) {
        self.does(&json!({"write": [app, {key: record}]}));
    }
}

/// The forms that a text has inside others: as it is, in hexadecimal digits, and in base64 at each
/// offset, once or twice.
fn encodings(text: &str) -> Vec<String> {
    let in_base64 = |text: &String| {
        [0, 1, 2]
            .map(|skip| STANDARD.encode(&text.as_bytes()[skip..][..(text.len() - skip) / 3 * 3]))
    };
    let once = in_base64(&text.to_owned());
    let hex = text.bytes().map(|byte| format!("{byte:02x}")).join("");
    let twice = Vec::from_iter(once.iter().flat_map(in_base64));
    [&[text.to_owned(), hex][..], &once, &twice].concat()
}

/// The files of a site's node, with its log and a new backup, that have a text in any encoding.
pub fn files_with(site: &Site, text: &str) -> String {
    let scratch = tempfile::tempdir().expect("a directory");
    let backup = scratch.path().join("backup");
    succeeded(&site.node(&["backup", &backup.to_string_lossy()], LIMIT));
    let places: [&Path; 3] = [&site.data_dir, &site.log, &backup];
    let mut grep = Command::new("grep");
    grep.args(["-rlaF", "--devices=skip", &encodings(text).join("\n")]);
    String::from_utf8_lossy(&run_within(grep.args(places), LIMIT).stdout).into_owned()
}
