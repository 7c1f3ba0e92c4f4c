//! `krake-node setup` without a terminal, for a site that needs no other program.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on stops")]

use std::fs;
use std::net::TcpListener;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use ed25519_dalek::{Signer as _, SigningKey};
use krake_model::member::SignedInvitation;
use krake_model::{FederationId, Invitation, NodeId, Timestamp};

const FOUND: &str = "--found test --name oslo --backend none --yes";

struct Machine {
    directory: tempfile::TempDir,
}

impl Machine {
    fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        Self { directory }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    fn files(&self) -> Vec<String> {
        let entries = fs::read_dir(&self.directory).unwrap();
        let names = entries.map(|entry| entry.unwrap().file_name().into_string().unwrap());
        // The name of a recovery key's file has a part of its id.
        let names = names.map(|name| {
            if name.ends_with(".recovery") {
                "KEY".to_owned()
            } else {
                name
            }
        });
        let mut names: Vec<String> = names.collect();
        names.sort();
        names
    }

    /// The output, as an error if the command fails. No test needs a particular port to be free.
    fn setup(&self, line: &str) -> Result<String, String> {
        let output = Command::new(env!("CARGO_BIN_EXE_krake-node"))
            .current_dir(&self.directory)
            .env_remove("CI")
            .args("setup --config node.toml --address 127.0.0.1".split(' '))
            .args(["--set=api.listen=[]", "--set=federation.shards=1"])
            .arg("--set=peers.listen=['127.0.0.1:0']")
            .args(line.split(' '))
            .stdin(Stdio::null())
            .output()
            .unwrap();
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        if output.status.success() {
            Ok(text)
        } else {
            Err(text)
        }
    }

    fn refuses(&self, line: &str, says: &str) {
        let before = self.files();
        let text = self.setup(line).unwrap_err();
        assert!(text.contains(says), "`{says}` is not in: {text}");
        assert_eq!(self.files(), before, "{line}");
    }
}

/// An invitation to a federation without nodes.
fn invitation(site: &str, expires_at: i64) -> String {
    let key = SigningKey::from_bytes(&[1; 32]);
    let invitation = Invitation {
        federation: FederationId::from_bytes([2; 32]),
        id: [3; 16],
        expires_at: Timestamp::from_millis(expires_at),
        site: Some(site.to_owned()),
        contacts: Vec::new(),
        issuer: NodeId::from_bytes(key.verifying_key().to_bytes()),
    };
    let signed = SignedInvitation::sign(&invitation, |bytes| key.sign(bytes).to_bytes());
    signed.unwrap().to_string()
}

fn open_invitation(site: &str) -> String {
    invitation(site, krake_node::clock::now().as_millis() + 3_600_000)
}

#[test]
fn the_answers_replace_a_configuration_that_has_only_comments() {
    let machine = Machine::new();
    fs::write(machine.path("node.toml"), "# [site]\n\n# name = 'x'\n").unwrap();
    let line = format!("{FOUND} --operator 1984 --country no --set metrics.carbon=28.0");
    let text = machine.setup(&line).unwrap();
    assert!(text.contains("krake-node run --config"), "{text}");
    assert_eq!(machine.files(), ["KEY", "krake-data", "node.toml"]);
    let file = machine.path("node.toml");
    let config = krake_config::Config::load(Some(&file), [], &[]).unwrap();
    assert_eq!(config.site.operator, "1984");
    assert_eq!(config.site.location.country, "NO");
    assert_eq!(config.advertised(), ["127.0.0.1:7444"]);
    assert!(config.metrics.contains_key("carbon"));

    machine.refuses(FOUND, "site oslo is already set up");
    fs::remove_file(file).unwrap();
    machine.refuses(FOUND, "already belongs to a federation");
}

#[test]
fn a_script_is_warned_of_a_mistyped_zone_and_gets_no_provider_unasked() {
    for (zone, is_warned) in [("N05", true), ("NO5", false)] {
        let machine = Machine::new();
        let text = machine
            .setup(&format!("{FOUND} --grid-zone {zone}"))
            .unwrap();
        assert_eq!(text.contains("did you mean `NO5`?"), is_warned, "{text}");
        let config = krake_config::Config::load(Some(&machine.path("node.toml")), [], &[]).unwrap();
        assert_eq!(config.site.location.grid_zone, zone);
        assert!(config.metric_sources.is_empty());
    }
}

#[test]
fn flags_give_the_site_a_provider_and_a_place_on_the_map() {
    let machine = Machine::new();
    let line = format!("{FOUND} --grid-zone DE --grid-provider");
    machine.refuses(&format!("{line} neso"), "has no data of the zone DE");
    machine.refuses(
        &format!("{line} electricity-maps"),
        "give --grid-token-file",
    );
    machine.refuses(&format!("{FOUND} --coordinates 91,0"), "from -90 to 90");
    let line = format!("{line} energy-charts --coordinates -33.45,-70.67");
    let text = machine.setup(&line).unwrap();
    assert!(text.contains("grid data: Energy-Charts.info"), "{text}");
    let config = krake_config::Config::load(Some(&machine.path("node.toml")), [], &[]).unwrap();
    assert_eq!(config.site.location.longitude.to_string(), "-70.67");
    assert_eq!(Vec::from_iter(config.metric_names()), ["carbon", "price"]);
}

#[test]
fn an_answer_that_is_missing_or_wrong_names_its_flag_and_changes_nothing() {
    let machine = Machine::new();
    let other = format!("--join {} --name oslo", open_invitation("bergen"));
    let expired = format!("--join {}", invitation("oslo", 0));
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let taken = taken.local_addr().unwrap();
    let site = "--found test --name oslo --yes --backend";
    for (line, says) in [
        ("--yes", "give --join TOKEN"),
        ("--found test", "give --name"),
        ("--found test --name oslo", "give --operator, or --yes"),
        ("--found test --name Oslo", "--name: `Oslo` is not"),
        ("--join nonsense", "--join: this is not a token"),
        (&other, "the invitation is for the site `bergen`"),
        (&expired, "the token expired"),
        (&format!("{FOUND} --country Norway"), "--country: write"),
        (&format!("{FOUND} --set site.nam=x"), "did you mean"),
        (
            &format!("{FOUND} --set peers.listen=['{taken}']"),
            "or give another port",
        ),
        (
            &format!("{FOUND} --set api.listen=['{taken}']"),
            "the API cannot listen",
        ),
        (&format!("{site} docker"), "--backend: write kubernetes"),
        (
            &format!("{site} kubernetes --kubeconfig missing"),
            "--kubeconfig: missing cannot be used",
        ),
        (
            &format!("{site} openstack --clouds-file missing"),
            "--clouds-file: cannot read",
        ),
        (&format!("{site} vsphere"), "give --url"),
    ] {
        machine.refuses(line, says);
    }
    fs::write(machine.path("node.kubeconfig"), "").unwrap();
    let line = format!("{site} kubernetes --kubeconfig node.kubeconfig");
    machine.refuses(&line, "move it away");
    fs::write(machine.path("node.toml"), "site.name = 'oslo'").unwrap();
    machine.refuses(FOUND, "already has a configuration");
}

#[test]
fn a_setup_that_has_failed_leaves_no_configuration_and_can_be_repeated() {
    let machine = Machine::new();
    let line = format!("--join {} --backend none --yes", open_invitation("bergen"));
    let text = machine.setup(&line).unwrap_err();
    assert!(
        text.contains("no node of the federation answered"),
        "{text}"
    );
    assert_eq!(machine.files(), ["krake-data"]);
    // A setup that was killed at that point leaves its file, too.
    fs::write(machine.path("node.toml.setup"), "site.name = 'ber").unwrap();
    machine.setup(FOUND).unwrap();
    assert_eq!(machine.files(), ["KEY", "krake-data", "node.toml"]);
}

#[test]
fn a_setup_that_was_interrupted_after_the_site_became_a_member_is_finished() {
    let machine = Machine::new();
    machine.setup(FOUND).unwrap();
    fs::rename(machine.path("node.toml"), machine.path("node.toml.setup")).unwrap();
    let text = machine.setup("--yes").unwrap();
    assert!(text.contains("the site oslo; finishing"), "{text}");
    assert_eq!(machine.files(), ["KEY", "krake-data", "node.toml"]);
}
