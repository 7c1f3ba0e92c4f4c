//! The Debian packages, in a root that has only Debian's essential packages and our dependencies.
//!
//! One test boots it with systemd. In the others, a script in its place records the calls.

use std::path::{Path, PathBuf};
use std::process::Command;

use krake_testnet::packages::{debian, once, output_of};
use krake_testnet::progress::Progress;
use krake_tests::lab::{Lab, Machine, Running};
use krake_tests::{curl, refused, run_within, wait_for};
use serde_json::Value;

use crate::{REPOSITORY, SOON, dist, stdout};

const PACKAGES: &str = "--include=ca-certificates,libgcc-s1,passwd,procps,systemd";
const INSTALL: &str = "dpkg --install /mnt/*.deb 2>&1";
/// The warning and the calls of an upgrade that leaves the old gateway running.
const GATEWAY_STAYS: &str = "krake-gateway.service still runs its old version: fix the cause, \
    then run 'krake-node gateway --restart'\ndaemon-reload\ntry-restart krake-node.service\n";
const AS_KRAKE: &str = "exec setpriv --reuid krake --regid krake --clear-groups";
/// Lists everything that belongs to the operator, with owners, modes and contents.
const OPERATORS_FILES: &str = "set -- /etc/krake /var/lib/krake /etc/systemd/system; \
    find $@ -printf '%p %U %G %m\n' -type f -exec md5sum {} \\; | sort; id krake";

/// An archive of a minimal system. It has this machine's release, whose C library the programs
/// need.
fn minimal_system() -> PathBuf {
    let release =
        stdout(Command::new("sh").args(["-c", ". /etc/os-release; echo $VERSION_CODENAME"]));
    let (release, progress) = (release.trim(), &Progress::default());
    let directory = once("debian", &[release, PACKAGES], progress, |directory| {
        let tools = debian("mmdebstrap", &["mmdebstrap"], progress)?;
        let mut bootstrap = Command::new(tools.program("mmdebstrap")?);
        bootstrap.envs(tools.environment());
        bootstrap.args(["--variant=essential", PACKAGES, release]);
        output_of(bootstrap.arg(directory.join("root.tar"))).map(drop)
    });
    directory.unwrap().join("root.tar")
}

/// A fresh system with its own network. The released files are in its `/mnt`.
struct Root {
    machine: Machine,
    _lab: Lab,
}

impl Root {
    fn new() -> Self {
        let lab = Lab::new(&[("root", 1)]);
        let machine = lab.machine("root");
        let mut tar = machine.command("tar");
        stdout(
            tar.args(["--numeric-owner", "--exclude=./dev/*", "-xf"])
                .arg(minimal_system()),
        );
        Self { machine, _lab: lab }
    }

    /// A shell script in the root. All its processes end with it.
    fn command(&self, script: &str) -> Command {
        let enter = r#"mount --rbind /dev dev; mount -t proc proc proc; mount --bind "$0" mnt
            exec chroot . sh -ec "$1""#;
        let mut command = self.machine.command("unshare");
        // A process that changes its user is no longer killed with its parent, so the first process
        // is a shell that stays root.
        command.args(["--mount", "--pid", "--kill-child", "sh", "-ec", enter]);
        command.arg(dist()).arg(format!("({script}); exit"));
        command
            .env_clear()
            .env("PATH", "/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin");
        command
    }

    fn run(&self, script: &str) -> String {
        stdout(&mut self.command(script))
    }

    fn start_node(&self, flags: &str) -> Running {
        Running::start(&mut self.command(&format!("{AS_KRAKE} krake-node run {flags}")))
    }

    /// The output of a script, as soon as it succeeds.
    fn soon(&self, script: &str) -> Vec<u8> {
        wait_for(script, SOON, || {
            let output = run_within(&mut self.command(script), SOON);
            output.status.success().then_some(output.stdout)
        })
    }

    /// Runs a script as if systemd ran, and returns its calls of systemctl that change something.
    fn calls_of(&self, script: &str) -> String {
        self.run(&format!(
            r#"mkdir -p /run/systemd/system; : >/tmp/calls
            printf '#!/bin/sh\necho "$*" >>/tmp/calls\n' >/usr/local/bin/systemctl
            chmod +x /usr/local/bin/systemctl
            {script} >/dev/null
            rm -r /run/systemd/system /usr/local/bin/systemctl
            sed 's/--[a-z]* //g; /^is-/d' /tmp/calls"#
        ))
    }
}

fn the_units_are_valid_and_hardened(root: &Root) {
    let services = "krake-node.service krake-gateway.service krake-backup.service";
    let verify = format!("systemd-analyze verify --man=no {services} krake-backup.timer 2>&1");
    assert_eq!(root.run(&verify), "");
    for unit in services.split(' ') {
        // The threshold is an exposure of 2.0, on a scale up to 10.
        root.run(&format!(
            "systemd-analyze security --offline=yes --threshold=20 {unit}"
        ));
    }
    assert_eq!(
        root.run("systemctl is-enabled krake-node krake-gateway krake-backup.timer || true"),
        "disabled\n".repeat(3)
    );
}

/// Runs the commands of the backup's unit, which has to take the place of the oldest of 14 backups.
fn the_nightly_backup_works(root: &Root) {
    let metric = || {
        let mut curl = root.machine.command(curl());
        let line = "-sSf --unix-socket run/krake/api.sock http://node/metrics";
        let text = stdout(curl.args(line.split(' ')));
        let name = "krake_backup_last_timestamp_seconds ";
        let value = text.lines().find_map(|line| line.strip_prefix(name));
        value.expect(&text).parse::<u64>().unwrap()
    };
    assert_eq!(metric(), 0);
    let unit = root.run("cat /usr/lib/systemd/system/krake-backup.service");
    let command = |key| {
        unit.lines()
            .find_map(|line| line.strip_prefix(key))
            .unwrap()
    };
    root.run(command("ExecStartPre=-+"));
    root.run(
        "for day in $(seq 10 23); do touch /var/backups/krake/2020-01-${day}T020000Z.backup; done",
    );
    root.soon(&format!("{AS_KRAKE} {}", command("ExecStart=")));
    let left = root.run("ls /var/backups/krake");
    assert_eq!(left.lines().count(), 14, "{left}");
    assert!(left.starts_with("2020-01-11"), "{left}");
    assert!(metric() > 0);
}

#[test]
fn packages_are_installed_upgraded_removed_and_purged() {
    let root = Root::new();
    let said = root.run(INSTALL);
    assert!(
        said.contains("krake-node setup") && said.contains("systemd is not running"),
        "{said}"
    );
    assert_eq!(root.run("dpkg --verify krake-node krakectl"), "");
    assert_eq!(
        root.run("stat -c '%U %G %a' /var/lib/krake"),
        "krake krake 700\n"
    );
    root.run(
        "cd /usr/share; for file in man/man1/krake-node-run.1.gz man/man1/krakectl-apply.1.gz \
         bash-completion/completions/krakectl zsh/vendor-completions/_krakectl \
         doc/krake-node/docs/alerts.md doc/krakectl/docs/README.md doc/krakectl/changelog.gz \
         doc/krake-node/examples/shop.yaml krake/krake.rules.yml krake/krake.dashboard.json \
         doc/krakectl/SECURITY.md fish/vendor_completions.d/krakectl.fish; do test -s $file; done",
    );
    the_units_are_valid_and_hardened(&root);

    // The configuration has only comments, and works without their signs.
    assert_eq!(root.run("sed '/^#/d; /^$/d' /etc/krake/node.toml"), "");
    let unconfigured = run_within(
        &mut root.command(&format!("{AS_KRAKE} krake-node run")),
        SOON,
    );
    refused(&unconfigured, &["site.name"]);
    assert_eq!(unconfigured.status.code(), Some(9));
    root.run(r"sed -i 's/^#\([^ ]\)/\1/' /etc/krake/node.toml");
    root.run("systemctl enable krake-node krake-backup.timer");
    root.run(&format!("{AS_KRAKE} krake-node init"));

    let before = root.run(OPERATORS_FILES);
    // No gateway could start without a section in the configuration.
    assert_eq!(root.calls_of(INSTALL), GATEWAY_STAYS);
    assert_eq!(root.run(OPERATORS_FILES), before);
    assert_eq!(
        root.calls_of("dpkg --remove krake-node"),
        "stop krake-backup.timer krake-backup.service krake-node.service krake-gateway.service\n\
         daemon-reload\n"
    );
    root.run("test ! -e /usr/bin/krake-node");
    assert_eq!(root.run(OPERATORS_FILES), before);
    root.run("dpkg --purge krake-node krakectl");
    assert_eq!(root.run("find /etc /usr /var -name '*krake*'"), "");
}

#[test]
fn an_upgrade_keeps_the_ports_of_the_gateway_open() {
    let root = Root::new();
    root.run(INSTALL);
    root.run(
        r#"printf '%s\n' 'site.name = "oslo"' 'node.data_dir = "/var/lib/krake"' '[gateway]' \
            'zone = "apps.test"' 'listen = ["127.0.0.1:7445"]' 'http = ["127.0.0.1:8080"]' \
            'dns = ["127.0.0.1:5353"]' >/etc/krake/node.toml"#,
    );
    // The client connects while no gateway runs.
    let calls = root.calls_of(&format!(
        r#"timeout 120 bash -ec '
        ({AS_KRAKE} krake-node gateway) & old=$!
        until (: </dev/tcp/127.0.0.1/8080) 2>/dev/null; do sleep 0.1; done
        {INSTALL} & upgrade=$!
        wait $old
        exec 3<>/dev/tcp/127.0.0.1/8080
        printf "GET / HTTP/1.1\r\nHost: nothing.test\r\n\r\n" >&3
        ({AS_KRAKE} krake-node gateway) &
        head -n 1 <&3 >/tmp/answer
        wait $upgrade'"#
    ));
    assert_eq!(root.run("cat /tmp/answer"), "HTTP/1.1 404 Not Found\r\n");
    assert_eq!(calls, "daemon-reload\ntry-restart krake-node.service\n");
    let said = root.run("! krake-node gateway --restart 2>&1");
    assert!(said.contains("nothing was restarted"), "{said}");
    // No new gateway could start with this configuration, so the package does not try.
    root.run(r#"echo 'token_file = "/missing"' >>/etc/krake/node.toml"#);
    assert_eq!(root.calls_of(INSTALL), GATEWAY_STAYS);
}

#[test]
fn under_systemd_a_gateway_restarts_beside_its_open_connections() {
    let (root, here) = (
        Root::new(),
        Path::new(REPOSITORY).join("tests/system/packages"),
    );
    std::fs::copy(here.join("upgrade.sh"), root.machine.home.join("check.sh")).unwrap();
    let mut boot = root.machine.command("bash");
    let said = stdout(boot.arg(here.join("boot.sh")).arg(dist()));
    assert!(said.contains("HTTP/1.1 404 Not Found"), "{said}");
}

#[test]
fn setup_replaces_the_configuration_of_the_package_and_the_site_is_backed_up() {
    let root = Root::new();
    root.run(INSTALL);
    let said = root.run("krake-node setup --found test --name oslo --backend none --yes");
    let start = said.lines().find(|line| line.ends_with("krake-node run"));
    let _node = Running::start(&mut root.command(start.expect(&said)));
    root.soon("krakectl get site oslo");
    the_nightly_backup_works(&root);
}

/// Steps 1 to 5 of the manual of version 0.4.0, with the data of that version's site `dresden`.
/// Scripts take the place of its programs. The site `paris` is there for a majority.
const BY_HAND: &str = r#"
for program in krake-node krakectl; do echo 'echo 0.4.0' >/usr/bin/$program; done
useradd --system --home-dir /var/lib/krake --shell /usr/sbin/nologin krake
install -d /etc/krake
install -d -o krake -g krake -m 0700 /var/lib/krake /run/krake
cd /net/sites
cp -a dresden/data/. /var/lib/krake
install -o krake -g krake -m 0600 dresden/cluster/kubeconfig /etc/krake/kubeconfig
chown -R krake: /var/lib/krake /net
sed 's|"/.*/api.sock"|"/run/krake/api.sock"|; s|"/.*/data"|"/var/lib/krake"|
  s|"/.*/kubeconfig"|"/etc/krake/kubeconfig"|' dresden/node.toml >/etc/krake/node.toml
sed -i 's|"/.*/net/|"/net/|' paris/node.toml
cat >/etc/systemd/system/krake-node.service <<END
[Service]
Type=notify
ExecStart=/usr/bin/krake-node run
User=krake
StateDirectory=krake
RuntimeDirectory=krake
[Install]
WantedBy=multi-user.target
END
systemctl enable krake-node
"#;

/// The names, uids and specs of applications.
fn identities(apps: &Value) -> Vec<[&Value; 3]> {
    let apps = apps.as_array().unwrap().iter();
    apps.map(|app| {
        [
            &app["metadata"]["name"],
            &app["metadata"]["uid"],
            &app["spec"],
        ]
    })
    .collect()
}

#[test]
fn packages_replace_an_installation_by_hand_without_loss() {
    let root = Root::new();
    let stored = Path::new(REPOSITORY).join("tests/stored/0.4.0.tar.xz");
    stdout(root.machine.command("tar").arg("-xf").arg(stored));
    root.run(BY_HAND);

    let before = root.run(OPERATORS_FILES);
    let said = root.run(INSTALL);
    assert_eq!(root.run(OPERATORS_FILES), before);
    assert!(!said.contains("krake-node setup"), "{said}");

    let _dresden = root.start_node("");
    // The chart's liveness probe passes while a node has no majority.
    root.soon(&crate::chart::liveness_command());
    let _paris = root.start_node("--config /net/sites/paris/node.toml");
    let apps: Value = serde_json::from_slice(&root.soon("krakectl get apps -A -o json")).unwrap();
    let shown: Value = serde_json::from_str(&root.run("cat /net/shown.json")).unwrap();
    assert_eq!(
        identities(&apps["items"]),
        identities(&shown["catalog"]["apps"])
    );

    // The package has said how to change to its unit.
    let advice = said.lines().filter_map(|line| line.strip_prefix("  sudo "));
    for command in advice.filter_map(|line| line.split(" && ").next()) {
        root.run(command);
    }
    let enabled = "realpath /etc/systemd/system/multi-user.target.wants/krake-node.service";
    assert_eq!(
        root.run(enabled),
        "/usr/lib/systemd/system/krake-node.service\n"
    );
}
