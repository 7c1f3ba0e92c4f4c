//! Three sites, an OpenID provider and a user's machine, each with an address of its own.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on stops")]

use std::path::{Path, PathBuf};
use std::process::{Command, Output};
use std::time::{Duration, Instant};

use krake_testnet::kube::{Capacity, RealCluster};
use krake_tests::lab::{self, Machine, Running};
use krake_tests::terminal::Terminal;
use krake_tests::{kubectls, kubelet, openid, program, refused, run_within, succeeded, wait_for};
use rcgen::{BasicConstraints, CertificateParams, CertifiedKey, DnType, IsCa, KeyPair};
use serde_json::{Value, json};

const SOON: Duration = Duration::from_secs(120);
/// Has a directory if the test only has to start a cluster there.
const CLUSTER: &str = "KRAKE_TEST_CLUSTER";
const EXITS_WITH_2: &str = "grep -q nothing /no/such/file";
const SHOP: &str = include_str!("../../examples/shop.yaml");

fn authority(name: &str) -> CertifiedKey {
    let mut settings = CertificateParams::default();
    settings.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    settings.distinguished_name.push(DnType::CommonName, name);
    let key_pair = KeyPair::generate().unwrap();
    let cert = settings.self_signed(&key_pair).unwrap();
    CertifiedKey { cert, key_pair }
}

/// Writes `tls.crt` and `tls.key` for this name to a machine.
fn certify(authority: &CertifiedKey, machine: &Machine, name: &str) {
    let mut settings = CertificateParams::new([name.to_owned()]).unwrap();
    settings.distinguished_name.push(DnType::CommonName, name);
    let key = KeyPair::generate().unwrap();
    let certificate = settings
        .signed_by(&key, &authority.cert, &authority.key_pair)
        .unwrap();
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
        "kubectl" => kubectls().last().unwrap().clone(),
        "curl" => name.into(),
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
    kubelets: Vec<Running>,
    campus: CertifiedKey,
    laptop: Machine,
}

impl Lab {
    fn start(directory: &Path) -> Self {
        let sites = [("oslo", 1), ("bergen", 2), ("lund", 3)];
        let mut lab = Self {
            directory: directory.to_owned(),
            sites: sites.map(|(name, number)| Machine::new(directory, name, number)),
            nodes: Vec::new(),
            kubelets: Vec::new(),
            campus: authority("campus"),
            laptop: Machine::new(directory, "laptop", 100),
        };
        std::fs::write(directory.join("ca.crt"), lab.campus.cert.pem()).unwrap();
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
                kubelet::simulate(&site.home, name, [10250, 10251], 7443);
                let mut cluster = site.command(std::env::current_exe().unwrap());
                cluster.args(lab::only_this_test()).env(CLUSTER, &site.home);
                cluster.env(
                    "KUBEBUILDER_ASSETS",
                    kubectls().last().unwrap().parent().unwrap(),
                );
                succeeded(&run_within(&mut cluster, SOON * 2));
                let line = "127.0.0.1:10250 127.0.0.1:10251 certificates/apiserver.crt certificates/apiserver.key";
                let mut front = command(site, &directory.join("kubelet"), line);
                lab.kubelets.push(Running::start(front.env("SITE", name)));
                let shells = name == "oslo";
                config += &format!("backends = [{{kubeconfig = 'kubeconfig', shells = {shells}}}]");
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
        let entrance = "--silent --insecure https://192.0.2.3:7443/v1/login";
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
        let mut login = self.beside(&format!("login 192.0.2.3:7443 {trust} --flow {flow}"));
        let link = login.word("https://192.0.2.50");
        openid::visit(&self.laptop, &self.directory.join("ca.crt"), &link, user);
        let ended = wait_for("the login ends", SOON, || login.child.try_wait().unwrap());
        assert!(ended.success(), "{}", login.said());
        login.said()
    }

    fn the_operators_certificate_is_checked_and_read_again(&self) {
        let login = "login 192.0.2.3:7443 --ca-file ../ca.crt --client-certificate tls.crt --client-key tls.key";
        self.add_issuer(
            "cards",
            &json!({"clientCertificateAuthority": self.campus.cert.pem()}),
        );
        certify(&authority("campus"), &self.laptop, "carl");
        refused(&self.user(login), &["certificate"]);
        refused(
            &self.user("login 192.0.2.3:7443 --token"),
            &["--fingerprint"],
        );
        let wrong = "login 192.0.2.3:7443 --token --fingerprint 0123";
        refused(&self.user(wrong), &["no node"]);
        certify(&self.campus, &self.sites[2], "192.0.2.3");
        let ready = "--silent --cacert ../ca.crt https://192.0.2.3:7443/v1/login";
        until(&self.laptop, "curl", ready, "lund");
        refused(&self.user(login), &["certificate"]);
        certify(&self.campus, &self.laptop, "carl");
        until(&self.laptop, "krakectl", login, "as cards:carl");
        let plain = run(
            &self.laptop,
            "curl",
            "--silent --fail http://192.0.2.3:7443/livez",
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
        assert!(kubectl(&format!("exec {pod} -- printenv SITE")).contains("oslo"));
        let content: Vec<u8> = (0..3_000_000)
            .map(|index: u32| index.to_le_bytes()[1])
            .collect();
        std::fs::write(self.laptop.home.join("sent"), &content).unwrap();
        let there = self.sites[0].home.join("arrived");
        kubectl(&format!("cp sent {pod}:{}", there.display()));
        kubectl(&format!("cp {pod}:{} back", there.display()));
        assert!(std::fs::read(self.laptop.home.join("back")).unwrap() == content);
        let failing = self.kubectl(&format!("exec {pod} -- {EXITS_WITH_2}"));
        assert_eq!(failing.status.code(), Some(2), "{failing:?}");
        refused(&self.kubectl(&format!("delete pod {pod}")), &["Forbidden"]);
        let forward = format!("--kubeconfig kubeconfig port-forward {pod} :80");
        let kubectl = kubectls().last().unwrap();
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
        let hosts = self.directory.join("hosts");
        std::fs::write(
            &hosts,
            "127.0.0.1 localhost\n".to_owned() + &lines.collect::<String>(),
        )
        .unwrap();
        // The lab has mounts of its own.
        let mut mount = Command::new("mount");
        succeeded(&run_within(
            mount.arg("--bind").arg(hosts).arg("/etc/hosts"),
            SOON,
        ));
        let config = self.user("config kubeconfig --shared-name krake.example:7443");
        std::fs::write(self.laptop.home.join("shared"), config.stdout).unwrap();
    }

    fn pods_are_there_by_the_shared_name(&self) {
        let pods = run(&self.laptop, "kubectl", "--kubeconfig shared get pods");
        assert!(succeeded(&pods).contains("shop-"));
    }

    /// Sends thousands of wrong tokens from another machine, while the user works.
    fn a_stranger_is_slowed(&self) {
        let stranger = Machine::new(&self.directory, "stranger", 200);
        let line = "--no-progress-meter --insecure --parallel --parallel-max 250 --parallel-immediate \
                    --oauth2-bearer wrong --output /dev/null --write-out %{stderr}%{http_code}\n \
                    https://192.0.2.1:7443/v1/status?try=[1-2000]";
        let begun = Instant::now();
        let mut flood = Running::start(&mut command(&stranger, Path::new("curl"), line));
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

    /// The ports of pods lead to the node of their site, on its loopback address.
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
        let line = format!(
            "nsenter --net=/run/netns/laptop {} exec -it shop -- sh",
            krakectl.display()
        );
        let config = self.laptop.home.join(".config");
        let mut shell = Terminal::start(&line, &[("XDG_CONFIG_HOME", &config)]);
        shell.wait_for(&["#"]);
        shell.press("echo at-$SITE\n");
        shell.wait_for(&["at-oslo"]);
    }
}

fn a_day_of_a_user(directory: &Path) {
    let mut lab = Lab::start(directory);
    let campus = Machine::new(directory, "campus", 50);
    certify(&lab.campus, &campus, &campus.address);
    let line = "../provider.js 192.0.2.50 8443 tls.crt tls.key";
    let provider = Running::start(&mut command(&campus, Path::new("node"), line));
    let about = "--silent --insecure https://192.0.2.50:8443/.well-known/openid-configuration";
    until(&lab.laptop, "curl", about, "jwks_uri");
    let oidc = json!({"url": "https://192.0.2.50:8443", "clientId": "krake",
        "scopes": ["offline_access"], "certificateAuthority": lab.campus.cert.pem()});
    lab.add_issuer("campus", &json!({"oidc": oidc}));
    for team in ["team-a", "team-b"] {
        lab.operator(&format!(
            "user grant campus:{team} --group --role edit -n {team}"
        ));
    }
    lab.the_operators_certificate_is_checked_and_read_again();

    let shop = SHOP.replace("  namespace: default\n", "");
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
        lab.beside("port-forward shop :80"),
    );
    logs.word("started-at-oslo");
    lab.leads_to(&forward);
    drop(lab.nodes.pop());
    kubelet::log(&lab.sites[0].home, "after-the-death");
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
    for says in ["pods/exec", "applications", "refused", "192.0.2.100"] {
        until(&lab.sites[0], "krakectl", audit, says);
    }
}

#[test]
fn a_user_logs_in_from_elsewhere_looks_into_pods_and_outlives_a_node() {
    if let Some(directory) = std::env::var_os(CLUSTER) {
        let (runtime, capacity) = (tokio::runtime::Runtime::new().unwrap(), Capacity::default());
        let cluster = RealCluster::start(Path::new(&directory), "cluster", &capacity);
        runtime.block_on(cluster).unwrap().detach();
    } else if krake_testnet::kube::wanted().unwrap() {
        let prepare = |directory: &Path| {
            openid::install(directory);
            kubectls();
            kubelet::build_front(directory);
        };
        lab::run(prepare, a_day_of_a_user);
    } else {
        krake_testnet::progress::Progress::default()
            .line("left out, because KRAKE_SKIP_REAL_KUBE=1: users");
    }
}
