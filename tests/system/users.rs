//! Three sites, an OpenID provider and a user's machine, each with an address of its own. The
//! sites run real containers.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on stops")]

use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::time::{Duration, Instant};

use krake_testnet::containers::IMAGE;
use krake_tests::lab::{self, Machine, Running};
use krake_tests::terminal::Terminal;
use krake_tests::{curl, openid, program, refused, run_within, succeeded, wait_for};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use serde_json::{Value, json};

const SOON: Duration = Duration::from_secs(120);
const EXITS_WITH_2: &str = "grep -q nothing /no/such/file";
const SHOP: &str = include_str!("../../examples/shop.yaml");
const MACHINES: [(&str, u8); 6] = [
    ("oslo", 1),
    ("bergen", 2),
    ("lund", 3),
    ("campus", 50),
    ("laptop", 100),
    ("stranger", 200),
];

/// The shop with a container that names its site, and serves a page.
fn shop() -> String {
    let script = "echo started-at-$SITE; echo ok >/tmp/livez; trap exit TERM; httpd -p 8080 -h /tmp; sleep inf & wait";
    let container = [
        format!("image: {IMAGE}"),
        format!("command: [sh, -c, '{script}']"),
        "env: [{name: SITE, valueFrom: {fieldRef: {fieldPath: spec.nodeName}}}]".to_owned(),
    ];
    let image = "image: ghcr.io/nginxinc/nginx-unprivileged:stable";
    assert!(SHOP.contains(image));
    SHOP.replace(image, &container.join(&format!("\n{:18}", "")))
        .replace("  namespace: default\n", "")
}

fn authority(name: &str) -> CertifiedIssuer<'static, KeyPair> {
    let mut settings = CertificateParams::default();
    settings.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    settings.distinguished_name.push(DnType::CommonName, name);
    CertifiedIssuer::self_signed(settings, KeyPair::generate().unwrap()).unwrap()
}

/// Writes `tls.crt` and `tls.key` for this name to a machine.
fn certify(authority: &CertifiedIssuer<'static, KeyPair>, machine: &Machine, name: &str) {
    let mut settings = CertificateParams::new([name.to_owned()]).unwrap();
    settings.distinguished_name.push(DnType::CommonName, name);
    let key = KeyPair::generate().unwrap();
    let certificate = settings.signed_by(&key, authority).unwrap();
    std::fs::write(machine.home.join("tls.key"), key.serialize_pem()).unwrap();
    std::fs::write(machine.home.join("tls.crt"), certificate.pem()).unwrap();
}

fn command(machine: &Machine, program: &Path, line: &str) -> Command {
    let mut command = machine.command(program);
    command.args(line.split(' '));
    let socket = machine.home.join("data/api.sock");
    if machine.home.join("node.toml").exists() && program.ends_with("krakectl") {
        command.env("KRAKE_SERVER", format!("unix://{}", socket.display()));
    }
    command
}

fn run(machine: &Machine, name: &str, line: &str) -> Output {
    let path = match name {
        "kubectl" => krake_tests::kubectl().to_owned(),
        "curl" => curl(),
        _ => program(name),
    };
    run_within(&mut command(machine, &path, line), SOON)
}

fn until(machine: &Machine, name: &str, line: &str, says: &str) {
    let begun = Instant::now();
    wait_for(says, SOON * 2, || {
        let output = run(machine, name, line);
        let has_said = String::from_utf8_lossy(&output.stdout).contains(says);
        assert!(
            has_said || begun.elapsed() < SOON,
            "`{line}` lacks {says}: {output:?}"
        );
        has_said.then_some(())
    });
}

struct Lab {
    directory: PathBuf,
    /// oslo and bergen have a cluster. lund has none, and is the node that users know.
    sites: [Machine; 3],
    nodes: Vec<Running>,
    campus: CertifiedIssuer<'static, KeyPair>,
    laptop: Machine,
    network: lab::Lab,
}

impl Lab {
    fn start() -> Self {
        let network = lab::Lab::new(&MACHINES);
        let directory = network.directory().to_owned();
        let mut lab = Self {
            directory: directory.clone(),
            sites: ["oslo", "bergen", "lund"].map(|name| network.machine(name)),
            nodes: Vec::new(),
            campus: authority("campus"),
            laptop: network.machine("laptop"),
            network,
        };
        std::fs::write(directory.join("ca.crt"), lab.campus.pem()).unwrap();
        for (index, site) in lab.sites.iter().enumerate() {
            let (name, home, carbon) = (&site.name, site.home.display(), 10 + 400 * index);
            let mut config = format!(
                "site.name = '{name}'\nnode.data_dir = '{home}/data'\nmetrics.carbon = {carbon}\n\
                 peers.listen = ['0.0.0.0:7444']\napi.listen = ['0.0.0.0:7443']\n"
            );
            if name == "lund" {
                certify(&lab.campus, site, "elsewhere.example");
                config += "api.tls_cert_file = 'tls.crt'\napi.tls_key_file = 'tls.key'\n";
            } else {
                lab.network.start_cluster(site);
                let shells = name == "oslo";
                config += &format!(
                    "backends = [{{kubeconfig = 'cluster/kubeconfig', shells = {shells}}}]"
                );
            }
            std::fs::write(site.home.join("node.toml"), config).unwrap();
            let mut first = "init";
            if index > 0 {
                let token = lab.operator(&format!("token create --site {name}")).stdout;
                std::fs::write(site.home.join("token"), token).unwrap();
                first = "join @token";
            }
            succeeded(&run(
                site,
                "krake-node",
                &format!("--config node.toml {first}"),
            ));
            let mut node = command(site, &program("krake-node"), "--config node.toml run");
            lab.nodes.push(Running::start(&mut node));
            until(site, "krakectl", "status --wait", name);
        }
        wait_for("all groups have three voters", SOON, || {
            let groups = run(&lab.sites[0], "krakectl", "status -o json").stdout;
            let status: Value = serde_json::from_slice(&groups).ok()?;
            let mut groups = status["groups"].as_array()?.iter();
            groups
                .all(|group| group["voters"].get(2).is_some())
                .then_some(())
        });
        lab
    }

    /// `krakectl` at the socket of oslo.
    fn operator(&self, line: &str) -> Output {
        let output = run(&self.sites[0], "krakectl", line);
        succeeded(&output);
        output
    }

    fn add_issuer(&self, name: &str, spec: &Value) {
        let issuer = json!({"apiVersion": "krake.dev/v1", "kind": "Issuer",
            "metadata": {"name": name}, "spec": spec});
        std::fs::write(self.sites[0].home.join("issuer.json"), issuer.to_string()).unwrap();
        self.operator("apply -f issuer.json");
        let entrance = "--silent --insecure https://10.77.0.3:7443/v1/login";
        until(&self.laptop, "curl", entrance, "campus");
    }

    fn user(&self, line: &str) -> Output {
        run(&self.laptop, "krakectl", line)
    }

    fn beside(&self, line: &str) -> Running {
        Running::start(&mut command(&self.laptop, &program("krakectl"), line))
    }

    fn kubectl(&self, line: &str) -> Output {
        run(
            &self.laptop,
            "kubectl",
            &format!("--kubeconfig kubeconfig {line}"),
        )
    }

    /// Logs in at lund, through the provider. Returns what the command says.
    fn log_in(&self, user: &str, flow: &str) -> String {
        let invitation = succeeded(&self.operator("user invitation"));
        let trust = invitation
            .split_whitespace()
            .skip_while(|word| *word != "--fingerprint");
        let trust = trust.take(2).collect::<Vec<_>>().join(" ");
        let mut login = self.beside(&format!("login 10.77.0.3:7443 {trust} --flow {flow}"));
        let link = login.word("https://10.77.0.50");
        openid::visit(&self.laptop, &self.directory.join("ca.crt"), &link, user);
        let ended = wait_for("the login ends", SOON, || login.child.try_wait().unwrap());
        assert!(ended.success(), "{}", login.said());
        login.said()
    }

    fn the_operators_certificate_is_checked_and_read_again(&self) {
        let login = "login 10.77.0.3:7443 --ca-file ../ca.crt --client-certificate tls.crt --client-key tls.key";
        self.add_issuer(
            "cards",
            &json!({"clientCertificateAuthority": self.campus.pem()}),
        );
        certify(&authority("campus"), &self.laptop, "carl");
        refused(&self.user(login), &["certificate"]);
        refused(
            &self.user("login 10.77.0.3:7443 --token"),
            &["--fingerprint"],
        );
        let wrong = "login 10.77.0.3:7443 --token --fingerprint 0123";
        refused(&self.user(wrong), &["no node"]);
        certify(&self.campus, &self.sites[2], "10.77.0.3");
        let ready = "--silent --cacert ../ca.crt https://10.77.0.3:7443/v1/login";
        until(&self.laptop, "curl", ready, "lund");
        refused(&self.user(login), &["certificate"]);
        certify(&self.campus, &self.laptop, "carl");
        until(&self.laptop, "krakectl", login, "as cards:carl");
        let plain = run(
            &self.laptop,
            "curl",
            "--silent --fail http://10.77.0.3:7443/livez",
        );
        assert!(!plain.status.success());
    }

    fn kubectl_reaches_the_pods(&self) {
        std::fs::write(
            self.laptop.home.join("kubeconfig"),
            self.user("config kubeconfig").stdout,
        )
        .unwrap();
        let kubectl = |line: &str| succeeded(&self.kubectl(line));
        assert!(kubectl("auth whoami").contains("campus:team-a"));
        assert!(kubectl("auth can-i --list").contains("pods/exec"));
        refused(&self.kubectl("auth can-i get pods -n team-b"), &["no"]);
        refused(&self.kubectl("get pods -n team-b"), &["Forbidden"]);
        refused(&self.kubectl("get applications -A"), &["Forbidden"]);
        let pods = kubectl("get pods");
        let pod = pods
            .split_whitespace()
            .find(|word| word.starts_with("shop-"))
            .unwrap();
        assert!(pods.contains("Running") && pods.contains("oslo"), "{pods}");
        assert!(kubectl(&format!("describe pod {pod}")).contains("Scheduled"));
        assert!(kubectl(&format!("logs {pod}")).contains("started-at-oslo"));
        assert!(kubectl(&format!("exec {pod} -- env")).contains("SITE=oslo"));
        let content: Vec<u8> = (0..3_000_000)
            .map(|index: u32| index.to_le_bytes()[1])
            .collect();
        std::fs::write(self.laptop.home.join("sent"), &content).unwrap();
        kubectl(&format!("cp sent {pod}:/tmp/arrived"));
        kubectl(&format!("cp {pod}:/tmp/arrived back"));
        assert!(std::fs::read(self.laptop.home.join("back")).unwrap() == content);
        let failing = self.kubectl(&format!("exec {pod} -- {EXITS_WITH_2}"));
        assert_eq!(failing.status.code(), Some(2), "{failing:?}");
        assert!(kubectl(&format!("delete pod {pod} --dry-run=server")).contains("deleted"));
        assert!(kubectl(&format!("label pod {pod} a=b")).contains("labeled"));
        let forward = format!("--kubeconfig kubeconfig port-forward {pod} :8080");
        let kubectl = krake_tests::kubectl();
        self.leads_to(&Running::start(&mut command(
            &self.laptop,
            kubectl,
            &forward,
        )));
    }

    /// Gives all nodes one name, with lund first, and writes a kubeconfig for it.
    fn share_a_name(&self) {
        let lines = self.sites.iter().rev();
        let lines = lines.map(|site| format!("{} krake.example\n", site.address));
        let hosts = "127.0.0.1 localhost\n".to_owned() + &lines.collect::<String>();
        std::fs::write(self.laptop.home.join("hosts"), hosts).unwrap();
        let config = self.user("config kubeconfig --shared-name krake.example:7443");
        std::fs::write(self.laptop.home.join("shared"), config.stdout).unwrap();
    }

    fn pods_are_there_by_the_shared_name(&self) {
        let script = "mount --bind hosts /etc/hosts && exec \"$0\" --kubeconfig shared get pods";
        let mut kubectl = self.laptop.command("unshare");
        kubectl
            .args(["--mount", "sh", "-c", script])
            .arg(krake_tests::kubectl());
        let pods = run_within(&mut kubectl, SOON);
        assert!(succeeded(&pods).contains("shop-"));
    }

    /// Sends thousands of wrong tokens from another machine, while the user works.
    fn a_stranger_is_slowed(&self) {
        let stranger = self.network.machine("stranger");
        let line = "--no-progress-meter --insecure --parallel --parallel-max 250 --parallel-immediate \
                    --oauth2-bearer wrong --output /dev/null --write-out %{stderr}%{http_code}\n \
                    https://10.77.0.1:7443/v1/status?try=[1-2000]";
        let begun = Instant::now();
        let mut flood = Running::start(&mut command(&stranger, &curl(), line));
        wait_for("the stranger gives up", SOON, || {
            succeeded(&self.kubectl("--context krake-oslo get pods"));
            flood.child.try_wait().unwrap()
        });
        let said = flood.said();
        let refusals = said.lines().filter(|line| *line == "401");
        assert_eq!(refusals.count(), 2000, "{said}");
        // Each of its connections waits a second for nearly every answer.
        assert!(begun.elapsed() > Duration::from_secs(7));
    }

    /// The ID token that `krakectl` has stored.
    fn id_token(&self) -> String {
        let logins = self.laptop.home.join(".config/krake/logins");
        let mut files = std::fs::read_dir(logins).unwrap().flatten();
        let token = files.find_map(|file| {
            let login: Value = serde_json::from_slice(&std::fs::read(file.path()).ok()?).ok()?;
            Some(login["idToken"].as_str()?.to_owned())
        });
        token.unwrap()
    }

    /// Adds a line to the log of one of the shop's pods at oslo, without Krake.
    fn log(&self, text: &str) {
        let line = "--kubeconfig cluster/kubeconfig exec -n krake-team-a deployment/shop -- sh -c";
        let mut kubectl = command(&self.sites[0], krake_tests::kubectl(), line);
        succeeded(&run_within(
            kubectl.arg(format!("echo {text} >/proc/1/fd/1")),
            SOON,
        ));
    }

    fn leads_to(&self, forward: &Running) {
        let page = format!(
            "--silent --max-time 5 http://{}/livez",
            forward.word("127.0.0.1:")
        );
        until(&self.laptop, "curl", &page, "ok");
    }

    fn a_shell_opens(&self) {
        let failing = self.user(&format!("exec shop -- {EXITS_WITH_2}"));
        refused(&failing, &["No such file"]);
        assert_eq!(failing.status.code(), Some(2));
        let krakectl = program("krakectl");
        let mut count = command(&self.laptop, &krakectl, "exec -i shop -- wc -c");
        count.stdin(std::fs::File::open(self.laptop.home.join("sent")).unwrap());
        Running::start(&mut count).word("3000000");
        let shell = command(&self.laptop, &krakectl, "exec -it shop -- sh");
        let words = [shell.get_program()].into_iter().chain(shell.get_args());
        let line = words
            .map(|word| word.to_str().unwrap())
            .collect::<Vec<_>>()
            .join(" ");
        let config = self.laptop.home.join(".config");
        let mut shell = Terminal::start(
            &line,
            &[("XDG_CONFIG_HOME", &config), ("no_proxy", Path::new("*"))],
        );
        shell.wait_for(&["#"]);
        shell.press("echo at-$SITE\n");
        shell.wait_for(&["at-oslo"]);
    }
}

#[test]
fn a_user_logs_in_from_elsewhere_looks_into_pods_and_outlives_a_node() {
    let [node, script] = openid::install();
    let mut lab = Lab::start();
    let campus = lab.network.machine("campus");
    certify(&lab.campus, &campus, &campus.address);
    let mut provider = campus.command(node);
    let provider =
        Running::start(
            provider
                .arg(script)
                .args(["10.77.0.50", "8443", "tls.crt", "tls.key"]),
        );
    let about = "--silent --insecure https://10.77.0.50:8443/.well-known/openid-configuration";
    until(&lab.laptop, "curl", about, "jwks_uri");
    let oidc = json!({"url": "https://10.77.0.50:8443", "clientId": "krake",
        "scopes": ["offline_access"], "certificateAuthority": lab.campus.pem()});
    lab.add_issuer("campus", &json!({"oidc": oidc}));
    for team in ["team-a", "team-b"] {
        lab.operator(&format!(
            "user grant campus:{team} --group --role edit -n {team}"
        ));
    }
    lab.the_operators_certificate_is_checked_and_read_again();

    let shop = shop();
    std::fs::write(lab.laptop.home.join("shop.yaml"), &shop).unwrap();
    let diary = shop.replace("shop", "diary");
    std::fs::write(lab.laptop.home.join("diary.yaml"), diary).unwrap();
    assert!(
        lab.log_in("ben", "browser")
            .contains("edit in the namespace team-b")
    );
    let first = lab.id_token();
    succeeded(&lab.user("apply -f diary.yaml --wait"));
    wait_for("krakectl renews the login", SOON, || {
        succeeded(&lab.user("get apps"));
        (lab.id_token() != first).then_some(())
    });
    assert!(
        lab.log_in("anna", "device")
            .contains("edit in the namespace team-a")
    );
    drop(provider);

    succeeded(&lab.user("apply -f shop.yaml --wait"));
    for line in [
        "get apps -A",
        "get pods -A",
        "why shop",
        "describe app shop",
    ] {
        let seen = succeeded(&lab.user(line));
        assert!(seen.contains("shop") && !seen.contains("diary"), "{seen}");
    }
    for line in [
        "logs team-b/diary",
        "exec team-b/diary -- true",
        "why diary -n team-b",
        "delete app diary -n team-b",
        "site cordon oslo",
        "token create --site other",
        "audit",
    ] {
        refused(&lab.user(line), &["forbidden"]);
    }
    lab.kubectl_reaches_the_pods();
    lab.a_shell_opens();
    lab.a_stranger_is_slowed();
    lab.share_a_name();
    lab.pods_are_there_by_the_shared_name();

    let (logs, forward) = (
        lab.beside("logs -f shop"),
        lab.beside("port-forward shop :8080"),
    );
    logs.word("started-at-oslo");
    lab.leads_to(&forward);
    drop(lab.nodes.pop());
    lab.log("after-the-death");
    logs.word("after-the-death");
    assert_eq!(
        logs.said().matches("started-at-oslo").count(),
        2,
        "{}",
        logs.said()
    );
    lab.leads_to(&forward);
    assert!(succeeded(&lab.user("get apps")).contains("Running"));
    succeeded(&lab.kubectl("--context krake-bergen get pods"));
    lab.pods_are_there_by_the_shared_name();

    // It never ends, since the catalog needs the vote of oslo.
    let _drain = Running::start(&mut command(
        &lab.sites[0],
        &program("krakectl"),
        "site drain oslo",
    ));
    logs.word("started-at-bergen");
    let shell = lab.user("exec shop --site bergen -- true");
    refused(&shell, &["bergen", "shells"]);
    let audit = "audit --user campus:anna -o json";
    for says in ["pods/exec", "applications", "refused", "10.77.0.100"] {
        until(&lab.sites[0], "krakectl", audit, says);
    }
}
