//! Every kind of bad input, tried once on a real federation. Each gives a clear error with advice
//! and the right exit code, and changes nothing. Unit tests of the crates cover the details.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on stops")]

use std::collections::BTreeMap;
use std::net::TcpListener;
use std::path::PathBuf;
use std::process::{Command, Output};
use std::time::{Duration, Instant};

use krake_model::member::SignedInvitation;
use krake_model::{FederationId, Invitation, NodeId, Timestamp};
use krake_tests::bad_manifests::{Case, GOOD, state, unchanged, wrong_words};
use krake_tests::{Testnet, program, run_within};
use serde_json::{Value, json};

/// Time limit for a refusal. A program that still runs then is stopped, and the test fails.
const REFUSED_WITHIN: Duration = Duration::from_secs(15);
/// Size limit of a refusal's output.
const SAID_MAX: usize = 16 * 1024;
/// Exit code for invalid input.
const INVALID: i32 = 9;
/// Replaces the configuration file: this machine may have a node of its own.
const NO_FILE: &str = "/dev/null";
const APPLICATIONS: &str = "/apis/krake.dev/v1/namespaces/default/applications";

/// A YAML bomb: aliases that multiply their value by ten on each level.
fn bomb() -> String {
    let mut text = format!("{GOOD}a0: &a0 [x, x, x, x, x, x, x, x, x, x]\n");
    for level in 1..12 {
        let list = vec![format!("*a{}", level - 1); 10].join(", ");
        text.push_str(&format!("a{level}: &a{level} [{list}]\n"));
    }
    text
}

/// Manifests that exceed a limit.
fn too_much() -> Vec<Case> {
    vec![
        Case {
            item: "2 MiB of nested brackets",
            text: "[".repeat(2 * 1024 * 1024),
            slug: "yaml-limit",
            says: &["64 levels", "nothing was sent"],
            status: 400,
            node_says: "recursion limit",
        },
        Case {
            item: "an alias bomb",
            text: bomb(),
            slug: "yaml-limit",
            says: &["250000 values", "nothing was sent"],
            status: 400,
            node_says: "aliases expanded",
        },
        Case {
            item: "a body over the limit",
            text: GOOD.replace(
                "key: value",
                &format!("key: {}", "x".repeat(4 * 1024 * 1024)),
            ),
            slug: "too-large",
            says: &["3 MiB"],
            status: 413,
            node_says: "3145728 bytes; split it",
        },
    ]
}

/// Exit code and output of a program.
#[derive(Debug)]
struct Ended {
    code: Option<i32>,
    said: String,
}

impl Ended {
    /// Asserts that it ended with `code`, and that its short output contains all of `words`.
    #[track_caller]
    fn refused(&self, item: &str, code: i32, words: &[&str]) {
        assert_eq!(self.code, Some(code), "{item}: {}", self.said);
        for word in words {
            assert!(
                self.said.contains(word),
                "{item}: `{word}` is not in:\n{}",
                self.said
            );
        }
        assert!(
            self.said.len() < SAID_MAX,
            "{item}: {} bytes",
            self.said.len()
        );
        assert!(!self.said.contains("panicked"), "{item}: {}", self.said);
    }
}

impl From<Output> for Ended {
    fn from(output: Output) -> Self {
        let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
        Self {
            code: output.status.code(),
            said: text(&output.stdout) + &text(&output.stderr),
        }
    }
}

fn run(command: &mut Command) -> Ended {
    run_within(command, REFUSED_WITHIN).into()
}

/// The federation on which everything is tried, and a directory for the files.
struct Trial {
    net: Testnet,
    scratch: tempfile::TempDir,
    runtime: tokio::runtime::Runtime,
    http: reqwest::Client,
}

impl Trial {
    fn new() -> Self {
        Self {
            net: Testnet::small(&["--sites", "2"]),
            scratch: tempfile::tempdir().unwrap(),
            runtime: tokio::runtime::Runtime::new().unwrap(),
            http: reqwest::Client::new(),
        }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.scratch.path().join(name)
    }

    fn write(&self, name: &str, text: &str) -> String {
        let path = self.path(name);
        std::fs::write(&path, text).unwrap();
        path.display().to_string()
    }

    fn krakectl(&self, arguments: &[&str]) -> Ended {
        self.net.krakectl(arguments).into()
    }

    /// Runs krake-node for a separate site, on free ports unless `arguments` name others.
    fn node(&self, command: &[&str], data: &str, arguments: &[&str]) -> Ended {
        let mut flags = BTreeMap::from([
            ("--site.name", "oslo"),
            ("--peers.listen", "[\"127.0.0.1:0\"]"),
            ("--api.listen", "[\"127.0.0.1:0\"]"),
        ]);
        for pair in arguments.chunks(2) {
            flags.insert(pair[0], pair[1]);
        }
        let mut program = Command::new(program("krake-node"));
        program
            .current_dir(self.path(""))
            .env("KRAKE_NODE_CONFIG", NO_FILE)
            .args(command)
            .arg("--node.data_dir")
            .arg(self.path(data));
        for (flag, value) in flags {
            program.args([flag, value]);
        }
        run(&mut program)
    }

    /// Sends a request to the first site's node. Returns the status code and the message.
    fn send(
        &self,
        method: reqwest::Method,
        path: &str,
        token: &str,
        body: Option<(&str, String)>,
    ) -> (u16, String) {
        let url = format!("{}{path}", self.net.sites()[0].api);
        let mut request = self.http.request(method, url).timeout(REFUSED_WITHIN);
        if !token.is_empty() {
            request = request.bearer_auth(token);
        }
        if let Some((kind, body)) = body {
            request = request.header("content-type", kind).body(body);
        }
        self.runtime.block_on(async {
            let answer = request.send().await.unwrap();
            let status = answer.status().as_u16();
            let text = answer.text().await.unwrap();
            assert!(text.len() < SAID_MAX, "{} bytes", text.len());
            let value: Value = serde_json::from_str(&text).unwrap_or_default();
            let message = value["message"].as_str().unwrap_or(&text).to_owned();
            (status, message)
        })
    }

    fn bad_manifests(&self) {
        let token = self.net.sites()[0].token();
        for case in wrong_words().into_iter().chain(too_much()) {
            let file = self.write("bad.yaml", &case.text);
            unchanged(&self.net, case.item, || {
                for command in ["apply", "plan"] {
                    let ended = self.krakectl(&[command, "-f", &file]);
                    ended.refused(case.item, INVALID, case.says);
                    ended.refused(case.item, INVALID, &[&format!("[krake::{}]", case.slug)]);
                }
                let body = Some(("application/yaml", case.text.clone()));
                let (status, message) = self.send(http::Method::POST, APPLICATIONS, &token, body);
                assert_eq!(status, case.status, "{}: {message}", case.item);
                assert!(message.contains(case.node_says), "{}: {message}", case.item);
            });
        }
    }

    fn a_long_ignored_path(&self) {
        let (item, path) = ("a long ignored path", "/a".repeat(20_000));
        let metadata = format!("name: settings, annotations: {{krake.dev/ignore-fields: {path}}}");
        let file = self.write("bad.yaml", &GOOD.replace("name: settings", &metadata));
        unchanged(&self.net, item, || {
            for command in ["apply", "plan"] {
                let ended = self.krakectl(&[command, "-f", &file]);
                ended.refused(item, INVALID, &["manifests[0]", "20000", "shorten"]);
            }
        });
    }

    /// Each site has one object of a name, so two applications with the same one run at two sites.
    /// A third one has no place, and its decision names the others.
    fn applications_that_want_the_same_object(&self) {
        let apply = |name: &str, timeout: &str| {
            let text = GOOD.replace("name: bad", &format!("name: {name}"));
            let text = text.replace("key: value", &format!("key: {name}"));
            let file = self.write(&format!("{name}.yaml"), &text);
            self.krakectl(&["apply", "-f", &file, "--wait", "--timeout", timeout])
        };
        for name in ["first", "second"] {
            let ended = apply(name, "30s");
            assert_eq!(ended.code, Some(0), "{}", ended.said);
        }
        let clusters = state(&self.net)["clusters"].clone();
        assert!(clusters.to_string().contains("settings"), "{clusters}");
        let item = "a third application with the same object";
        let told =
            "ConfigMap `settings` belongs to application default/first; rename one of the two";
        apply("third", "30s").refused(item, 8, &["[krake::no-suitable-site]", told]);
        assert_eq!(
            state(&self.net)["clusters"],
            clusters,
            "an object was changed"
        );
        let delete = ["delete", "app", "first", "second", "third"];
        let ended = self.krakectl(&[&delete[..], &["--wait", "--timeout", "30s"]].concat());
        assert_eq!(ended.code, Some(0), "{}", ended.said);
    }

    fn bad_admin_tokens(&self) {
        let good = self.net.sites()[0].token();
        let join = self.token(&[]);
        let file = self.write("good.yaml", GOOD);
        let damaged = format!("{good}x");
        let other = "krake-admin-AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA";
        for token in ["nonsense", &damaged, other, &join] {
            unchanged(&self.net, "a wrong admin token", || {
                let path = self.write("wrong.token", token);
                let mut krakectl = Command::new(program("krakectl"));
                krakectl.args(["--server", &self.net.sites()[0].api, "--token-file", &path]);
                let ended = run(krakectl.args(["apply", "-f", &file]));
                ended.refused(
                    "a wrong admin token",
                    5,
                    &["[krake::unauthorized]", "--token-file"],
                );
                assert!(
                    !ended.said.contains(token),
                    "the token was shown: {}",
                    ended.said
                );
                let body = Some(("application/yaml", GOOD.to_owned()));
                let (status, message) = self.send(http::Method::POST, APPLICATIONS, token, body);
                assert_eq!(status, 401, "{message}");
                assert!(message.contains("no token of the federation"), "{message}");
            });
        }
        let (status, message) = self.send(http::Method::GET, APPLICATIONS, "", None);
        assert_eq!(status, 401, "{message}");
        assert!(message.contains("Authorization: Bearer TOKEN"), "{message}");
    }

    /// Creates a token for one new site. Returns the token and its id.
    fn invitation(&self, arguments: &[&str]) -> (String, String) {
        let arguments = [&["token", "create", "-o", "json"], arguments].concat();
        let output = self.net.krakectl(&arguments);
        assert!(output.status.success(), "{}", Ended::from(output).said);
        let value: Value = serde_json::from_slice(&output.stdout).unwrap();
        let text = |key: &str| value[key].as_str().unwrap().to_owned();
        (text("token"), text("id"))
    }

    fn token(&self, arguments: &[&str]) -> String {
        self.invitation(arguments).0
    }

    /// A valid token that expired long ago.
    fn expired_token() -> String {
        let key = ed25519_dalek::SigningKey::from_bytes(&[7; 32]);
        let issuer = NodeId::from_bytes(key.verifying_key().to_bytes());
        let invitation = Invitation {
            federation: FederationId::from_bytes([7; 32]),
            id: [7; 16],
            expires_at: Timestamp::from_millis(1),
            site: None,
            contacts: vec![(issuer, "127.0.0.1:1".to_owned())],
            issuer,
        };
        let signed = SignedInvitation::sign(&invitation, |bytes| {
            use ed25519_dalek::Signer;
            key.sign(bytes).to_bytes()
        });
        signed.unwrap().to_string()
    }

    /// Runs last, because one site joins with its token.
    fn bad_join_tokens(&self) {
        let good = self.token(&[]);
        let damaged = format!("{}x", &good[..good.len() - 2]);
        let expired = Self::expired_token();
        let for_other = self.token(&["--site", "bergen"]);
        let (revoked, id) = self.invitation(&[]);
        let ended = self.krakectl(&["token", "revoke", &id]);
        assert_eq!(ended.code, Some(0), "{}", ended.said);
        for (item, token, says) in [
            ("a wrong token", "nonsense", "a token starts with `krake1-`"),
            ("a damaged token", &damaged, "copy the whole token again"),
            (
                "an expired token",
                &expired,
                "ask for a new one (krakectl token create)",
            ),
            (
                "a revoked token",
                &revoked,
                "ask for a new one (krakectl token create)",
            ),
            (
                "a token for another site",
                &for_other,
                "the token is for the site `bergen`",
            ),
        ] {
            unchanged(&self.net, item, || {
                let ended = self.node(&["join", token], "join", &[]);
                ended.refused(item, 1, &[says]);
                assert!(
                    !ended.said.contains(token),
                    "the token was shown: {}",
                    ended.said
                );
            });
            assert!(!self.path("join/membership").exists(), "{item}");
        }
        unchanged(&self.net, "a name that is taken", || {
            let taken = &self.net.sites()[0].name;
            self.node(&["join", &good], "join", &["--site.name", taken])
                .refused("a name that is taken", 1, &["set another site.name"]);
        });
        let ended = self.node(&["join", &good], "used", &[]);
        assert_eq!(ended.code, Some(0), "{}", ended.said);
        unchanged(&self.net, "a used token", || {
            self.node(&["join", &good], "join", &["--site.name", "bergen"])
                .refused(
                    "a used token",
                    1,
                    &["used already", "krakectl token create"],
                );
        });
        assert!(!self.path("join/membership").exists());
        // As if a machine had been copied after a first attempt to join.
        std::fs::create_dir(self.path("copy")).unwrap();
        std::fs::copy(self.path("used/node.key"), self.path("copy/node.key")).unwrap();
        let another = self.token(&[]);
        unchanged(&self.net, "the key of another site", || {
            self.node(&["join", &another], "copy", &["--site.name", "bergen"])
                .refused("the key of another site", 1, &["`oslo`", "node.key"]);
        });
        std::fs::remove_file(self.path("copy/node.key")).unwrap();
        let ended = self.node(&["join", &another], "copy", &["--site.name", "bergen"]);
        assert_eq!(ended.code, Some(0), "{}", ended.said);
    }

    fn bad_places(&self) {
        let ended = self.node(&["init"], "own", &[]);
        assert_eq!(ended.code, Some(0), "{}", ended.said);

        let taken = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = taken.local_addr().unwrap().to_string();
        for key in ["api.listen", "peers.listen"] {
            self.node(
                &["run"],
                "own",
                &[&format!("--{key}"), &format!("[\"{address}\"]")],
            )
            .refused(
                "a port in use",
                1,
                &[&address, key, "in use", "set another address"],
            );
        }

        for kubeconfig in ["/nowhere/kubeconfig", "/dev/null"] {
            let backends = format!("[{{name = \"default\", kubeconfig = \"{kubeconfig}\"}}]");
            self.node(&["run"], "own", &["--backends", &backends])
                .refused(
                    "a kubeconfig that points nowhere",
                    1,
                    &[kubeconfig, "`backends` in the configuration"],
                );
        }

        self.cluster_that_does_not_answer();

        let membership = std::fs::read(self.path("own/membership")).unwrap();
        let invitation = self.token(&[]);
        unchanged(&self.net, "a data directory of another federation", || {
            for command in [&["join", &invitation][..], &["init"]] {
                self.node(command, "own", &[]).refused(
                    "a data directory of another federation",
                    1,
                    &["already belongs to federation", "another node.data_dir"],
                );
            }
        });
        assert_eq!(
            std::fs::read(self.path("own/membership")).unwrap(),
            membership
        );
        // Files of one node in the data directory of another.
        let ended = self.node(&["init"], "mixed", &[]);
        assert_eq!(ended.code, Some(0), "{}", ended.said);
        std::fs::copy(self.path("own/membership"), self.path("mixed/membership")).unwrap();
        self.node(&["run"], "mixed", &[]).refused(
            "mixed data directories",
            1,
            &["were mixed", "restore it whole"],
        );
        self.catalogs_that_are_not_what_was_written();

        let running = self.net.sites()[1].data_dir.display().to_string();
        unchanged(&self.net, "a data directory in use", || {
            self.node(&["run"], &running, &[]).refused(
                "a data directory in use",
                1,
                &["in use by another krake-node", "node.data_dir"],
            );
        });
        self.node(&["run"], "typo", &[]).refused(
            "a data directory that is none",
            1,
            &["krake-node init", "krake-node join TOKEN"],
        );
        assert!(!self.path("typo").exists());
    }

    fn catalogs_that_are_not_what_was_written(&self) {
        for name in ["emptied", "damaged"] {
            let ended = self.node(&["init"], name, &[]);
            assert_eq!(ended.code, Some(0), "{}", ended.said);
        }
        let way_out = "krake-node restore FILE";
        let segment = self.path("damaged/catalog/segment-0000000000000001");
        let mut bytes = std::fs::read(&segment).unwrap();
        let foreign = bytes.clone();
        bytes[200] ^= 1;
        std::fs::write(&segment, &bytes).unwrap();
        let path = segment.display().to_string();
        self.node(&["run"], "damaged", &[]).refused(
            "a damaged catalog",
            1,
            &[&path, "is damaged at byte", way_out],
        );
        assert_eq!(std::fs::read(&segment).unwrap(), bytes);

        let catalog = self.path("emptied/catalog");
        std::fs::remove_dir_all(&catalog).unwrap();
        for empty in [false, true] {
            if empty {
                std::fs::create_dir(&catalog).unwrap();
            }
            self.node(&["run"], "emptied", &[]).refused(
                "a catalog that is gone",
                1,
                &["what this node promised to the others is lost", way_out],
            );
        }
        std::fs::write(catalog.join(segment.file_name().unwrap()), foreign).unwrap();
        self.node(&["run"], "emptied", &[]).refused(
            "another node's catalog",
            1,
            &["were mixed", way_out],
        );
    }

    /// The cluster may only be down for a while: the node runs, and reports the problem.
    fn cluster_that_does_not_answer(&self) {
        let address = TcpListener::bind("127.0.0.1:0")
            .unwrap()
            .local_addr()
            .unwrap();
        let kubeconfig = self.write(
            "dead.kubeconfig",
            &json!({
                "apiVersion": "v1", "kind": "Config", "current-context": "dead",
                "clusters": [{"name": "dead", "cluster": {"server": format!("https://{address}")}}],
                "users": [{"name": "dead", "user": {}}],
                "contexts": [{"name": "dead", "context": {"cluster": "dead", "user": "dead"}}],
            })
            .to_string(),
        );
        let log = self.path("dead.log");
        let mut node = Command::new(program("krake-node"))
            .env("KRAKE_NODE_CONFIG", NO_FILE)
            .arg("run")
            .arg("--node.data_dir")
            .arg(self.path("own"))
            .args(["--site.name", "oslo", "--peers.listen", "[\"127.0.0.1:0\"]"])
            .args(["--api.listen", "[\"127.0.0.1:0\"]", "--backends"])
            .arg(format!(
                "[{{name = \"default\", kubeconfig = \"{kubeconfig}\"}}]"
            ))
            .stderr(std::fs::File::create(&log).unwrap())
            .spawn()
            .unwrap();
        let begun = Instant::now();
        let said = loop {
            let said = std::fs::read_to_string(&log).unwrap();
            let ended = node.try_wait().unwrap();
            if ended.is_some()
                || begun.elapsed() > REFUSED_WITHIN
                || said.contains("backend does not answer")
            {
                break said;
            }
            std::thread::sleep(Duration::from_millis(10));
        };
        let ended = node.try_wait().unwrap();
        node.kill().unwrap();
        node.wait().unwrap();
        assert_eq!(ended, None, "the node ended: {said}");
        for word in [
            "backend=\"default\"",
            "cannot be reached",
            "nothing new is run there",
        ] {
            assert!(said.contains(word), "`{word}` is not in:\n{said}");
        }
    }

    fn bad_configuration(&self) {
        for (arguments, says) in [
            (&["--site.nmae", "a"][..], "did you mean `site.name`?"),
            (&["--metrics.carbn", "5"], "Did you mean `carbon`?"),
            (&["--metrics.carbon", "nan"], "not a finite number"),
            (
                &["--defaults.detect_after", "-5s"],
                "not a duration such as 15s",
            ),
            (
                &["--limits.report_interval", "0s"],
                "between 100ms and 7days",
            ),
        ] {
            self.node(&["init"], "never", arguments).refused(
                "a configuration that is not valid",
                INVALID,
                &[says],
            );
        }
        let file = self.write("node.toml", "[site]\nname = \"a\"\nnmae = 1\n");
        self.node(&["init", "--config", &file], "never", &[])
            .refused(
                "an unknown key in a file",
                INVALID,
                &["did you mean `site.name`?", "node.toml"],
            );
        assert!(!self.path("never").exists());
    }

    fn no_node_answers(&self) {
        let file = self.write("good.yaml", GOOD);
        // A free port on which no server listens any more.
        let address = TcpListener::bind("127.0.0.1:0")
            .unwrap()
            .local_addr()
            .unwrap();
        let server = format!("http://{address}");
        run(Command::new(program("krakectl")).args(["--server", &server, "apply", "-f", &file]))
            .refused(
                "no node answering",
                6,
                &[
                    "[krake::unreachable]",
                    &server,
                    "connection refused",
                    "--server",
                ],
            );
    }

    /// All nodes are up, and none reported an internal error.
    fn nodes_are_well(&self) {
        for site in self.net.sites() {
            let answer = self.runtime.block_on(async {
                let url = format!("{}/readyz", site.api);
                self.http
                    .get(url)
                    .timeout(REFUSED_WITHIN)
                    .send()
                    .await
                    .unwrap()
            });
            assert!(answer.status().is_success(), "{}: {answer:?}", site.name);
            let log = std::fs::read_to_string(&site.log).unwrap();
            assert!(!log.contains("panicked"), "{}:\n{log}", site.name);
            assert!(log.len() < 1 << 20, "{} bytes of log", log.len());
        }
    }
}

#[test]
fn every_bad_input_is_refused_clearly_and_changes_nothing() {
    let trial = Trial::new();
    trial.bad_manifests();
    trial.a_long_ignored_path();
    trial.applications_that_want_the_same_object();
    trial.bad_admin_tokens();
    trial.bad_places();
    trial.bad_configuration();
    trial.no_node_answers();
    trial.nodes_are_well();
    trial.bad_join_tokens();
}
