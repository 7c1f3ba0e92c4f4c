//! Gateways or HAProxy in front of the server: two in a row, or one that ends TLS.

use std::collections::BTreeMap;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use krake_gateway::Keys;
use krake_model::traffic::Protocol;
use krake_traffic::routes::{Announcement, Destination, Local, Routes, Way};
use serde_json::json;
use tempfile::TempDir;

use super::network::NEAR;
use super::server::{self, HOST};

const READY_WITHIN: Duration = Duration::from_secs(20);
/// The gateways, and the ports for their links.
const GATEWAYS: [(&str, u16); 2] = [("first", 7445), ("second", 7446)];
const DESTINATION: &str = "default/shop/shop:80";
/// What comes before the seed in a key of PKCS #8 version 1 (RFC 8410). HAProxy cannot read the
/// version 2 that rcgen generates.
const ED25519_HEAD: [u8; 16] = *b"\x30\x2e\x02\x01\x00\x30\x05\x06\x03\x2b\x65\x70\x04\x22\x04\x20";

/// Two proxies with TLS 1.3 between them, or one alone. Dropping the pair kills them.
pub struct Pair {
    /// The port of the first proxy for HTTP.
    pub http: u16,
    /// Its port for TCP.
    pub tcp: u16,
    processes: Vec<Child>,
    files: TempDir,
}

/// The number of worker threads of each proxy.
fn threads() -> usize {
    std::thread::available_parallelism().unwrap().get()
}

impl Pair {
    fn new(http: u16, tcp: u16) -> Self {
        Self {
            http,
            tcp,
            processes: Vec::new(),
            files: tempfile::tempdir().unwrap(),
        }
    }

    /// Starts two gateways that dial each other at the address `between`. They have no node, so
    /// they serve their stored routes.
    pub async fn gateways(node: &Path, between: &str) -> Self {
        Self::gateways_to(node, between, &[]).await
    }

    /// The same, and the ports after [`Self::tcp`] lead to the `others`.
    pub async fn gateways_to(node: &Path, between: &str, others: &[&str]) -> Self {
        let mut pair = Self::new(8080, 8081);
        let (files, http, tcp) = (pair.files.path().to_owned(), pair.http, pair.tcp);
        let state = |name: &str| files.join(name).join("gateways/default");
        let announced = GATEWAYS.map(|(name, link)| {
            let announcement = Announcement {
                key: Keys::load_or_create(&state(name)).unwrap().public(),
                links: vec![format!("{between}:{link}")],
                ..Announcement::default()
            };
            (name.to_owned(), announcement)
        });
        let last = tcp + others.len() as u16;
        let public = format!("http = ['{NEAR}:{http}']\ntcp = '{NEAR}:{tcp}-{last}'\n");
        for ((name, link), public) in GATEWAYS.into_iter().zip([&public, ""]) {
            let routes = routes(name, announced.clone().into(), tcp, others);
            let stored = json!({"routes": routes, "ports": {}}).to_string();
            std::fs::write(state(name).join("routes.json"), stored).unwrap();
            let data = files.join(name).display().to_string();
            let config = format!(
                "[site]\nname = '{name}'\n\
                 [node]\ndata_dir = '{data}'\n\
                 [gateway]\nlisten = ['0.0.0.0:{link}']\n{public}"
            );
            let mut gateway = Command::new(node);
            gateway.env("TOKIO_WORKER_THREADS", threads().to_string());
            pair.spawn(name, gateway.args(["gateway", "--config"]), &config);
        }
        pair.ready().await
    }

    /// Starts two HAProxy. The first dials the second at the address `between`. Like gateways, they
    /// prove their Ed25519 keys to each other, resume sessions, and encrypt with AES-128.
    /// `reuse` is the setting `http-reuse`.
    pub async fn haproxy(between: &str, reuse: &str) -> Self {
        let mut pair = Self::new(9080, 9081);
        let key = [&ED25519_HEAD[..], &rand::random::<[u8; 32]>()].concat();
        let key = rcgen::KeyPair::try_from(key).unwrap();
        let params = rcgen::CertificateParams::new([HOST.to_owned()]).unwrap();
        let pem = params.self_signed(&key).unwrap().pem() + &key.serialize_pem();
        std::fs::write(pair.files.path().join("link.pem"), pem).unwrap();
        let (threads, http, tcp, server) = (threads(), pair.http, pair.tcp, server::ADDRESS);
        let tls = "ssl crt link.pem ca-file link.pem verify required \
                   ssl-min-ver TLSv1.3 ciphersuites TLS_AES_128_GCM_SHA256";
        let common = format!(
            "global
                nbthread {threads}
            defaults
                timeout connect 5s
                timeout client 60s
                timeout server 60s"
        );
        let first = format!(
            "{common}
            listen http
                mode http
                bind {NEAR}:{http}
                option forwardfor
                http-reuse {reuse}
                server second {between}:9445 {tls}
            listen tcp
                mode tcp
                bind {NEAR}:{tcp}
                server second {between}:9445 {tls}\n"
        );
        let second = format!(
            "{common}
            listen link
                mode tcp
                bind 0.0.0.0:9445 {tls}
                server pod {server}\n"
        );
        for (name, config) in [("second", second), ("first", first)] {
            pair.spawn(name, Command::new("haproxy").args(["-db", "-f"]), &config);
        }
        pair.ready().await
    }

    /// Starts one gateway that takes HTTP at the port `http`, and dials the server itself. With
    /// `ends_tls`, it takes HTTPS at the next port.
    pub async fn gateway(node: &Path, http: u16, ends_tls: bool) -> Self {
        let mut pair = Self::new(http, http);
        let [_, (own, _)] = GATEWAYS;
        let mut routes = routes(own, BTreeMap::new(), 0, &[]);
        let ways = routes.hosts.get_mut(HOST).unwrap();
        ways.truncate(1);
        ways[0].https = true;
        let state = pair.files.path().join("gateways/default");
        std::fs::create_dir_all(&state).unwrap();
        std::fs::write(
            state.join("routes.json"),
            json!({"routes": routes}).to_string(),
        )
        .unwrap();
        let (data, https, pem) = (pair.files.path().display(), http + 1, pair.certificate());
        let mut config = format!(
            "[site]\nname = '{own}'\n[node]\ndata_dir = '{data}'\n\
             [gateway]\nlisten = []\nhttp = ['{NEAR}:{http}']\n"
        );
        if ends_tls {
            config += &format!("tls = ['{NEAR}:{https}']\ncertificates = ['{pem}']\n");
        }
        let mut gateway = Command::new(node);
        gateway.env("TOKIO_WORKER_THREADS", threads().to_string());
        pair.spawn("first", gateway.args(["gateway", "--config"]), &config);
        pair.ready().await
    }

    /// Starts one HAProxy that does the same.
    pub async fn haproxy_ending_tls(http: u16) -> Self {
        let mut pair = Self::new(http, http);
        let (threads, https, pem, server) =
            (threads(), http + 1, pair.certificate(), server::ADDRESS);
        let config = format!(
            "global
                nbthread {threads}
            listen web
                mode http
                timeout connect 5s
                timeout client 60s
                timeout server 60s
                bind {NEAR}:{http}
                bind {NEAR}:{https} ssl crt {pem} alpn h2,http/1.1
                option forwardfor
                http-reuse always
                server pod {server}\n"
        );
        pair.spawn(
            "first",
            Command::new("haproxy").args(["-db", "-f"]),
            &config,
        );
        pair.ready().await
    }

    /// Writes a certificate with a key on P-256, as gateways order them. Returns its file.
    fn certificate(&self) -> String {
        let made = rcgen::generate_simple_self_signed([HOST.to_owned()]).unwrap();
        let file = self.files.path().join("public.pem");
        std::fs::write(&file, made.cert.pem() + &made.signing_key.serialize_pem()).unwrap();
        file.display().to_string()
    }

    /// Starts a command with a file that has `config` as its last argument.
    fn spawn(&mut self, name: &str, command: &mut Command, config: &str) {
        let file = self.files.path().join(name).with_extension("conf");
        std::fs::write(&file, config).unwrap();
        let log = std::fs::File::create(file.with_extension("log")).unwrap();
        command.arg(file).current_dir(&self.files);
        command.stdin(Stdio::null());
        command.stdout(log.try_clone().unwrap()).stderr(log);
        self.processes.push(command.spawn().unwrap());
    }

    async fn ready(self) -> Self {
        let start = Instant::now();
        for port in [self.http, self.tcp] {
            while let Err(error) = server::connect(port).await {
                assert!(start.elapsed() < READY_WITHIN, "port {port}: {error}");
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        }
        self
    }

    pub fn pids(&self) -> impl Iterator<Item = u32> {
        self.processes.iter().map(Child::id)
    }
}

impl Drop for Pair {
    fn drop(&mut self) {
        for process in &mut self.processes {
            let _ = process.kill();
            let _ = process.wait();
        }
        if std::thread::panicking() {
            for log in ["first.log", "second.log"] {
                let tail = krake_testnet::process::tail(&self.files.path().join(log), 30);
                eprintln!("--- {log}\n{tail}");
            }
        }
    }
}

/// The routes of the gateway `own`. The only copy is at the second gateway.
fn routes(
    own: &str,
    gateways: BTreeMap<String, Announcement>,
    tcp: u16,
    others: &[&str],
) -> Routes {
    let [_, (second, _)] = GATEWAYS;
    let destination = Destination {
        namespace: "default".to_owned(),
        app: "shop".to_owned(),
        copies: vec![second.to_owned()],
        ..Destination::default()
    };
    let ways = [(Protocol::Http, None), (Protocol::Tcp, Some(tcp))]
        .map(|(protocol, port)| Way::new(protocol, port, DESTINATION.to_owned()));
    let (mut ways, mut pods) = (
        Vec::from(ways),
        vec![(DESTINATION.to_owned(), server::ADDRESS)],
    );
    for (port, address) in (tcp + 1..).zip(others) {
        let to = format!("default/shop/shop:{port}");
        pods.push((to.clone(), address));
        ways.push(Way::new(Protocol::Tcp, Some(port), to));
    }
    let mut local = Local::default();
    for (name, address) in pods.iter().filter(|_| own == second) {
        local
            .endpoints
            .insert(name.clone(), vec![address.parse().unwrap()]);
    }
    let destinations = pods
        .into_iter()
        .map(|(name, _)| (name, destination.clone()));
    Routes {
        own: own.to_owned(),
        gateways,
        destinations: destinations.collect(),
        hosts: [(HOST.to_owned(), ways)].into(),
        local: Some(local),
        ..Routes::default()
    }
}
