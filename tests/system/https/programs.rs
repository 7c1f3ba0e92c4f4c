//! Pebble, the ACME server that Let's Encrypt offers for tests, and a gRPC server.

use std::io::{self, Read as _, Write as _};
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::thread::spawn;

use krake_testnet::packages;
use krake_testnet::progress::Progress;
use krake_tests::lab::Running;
use krake_tests::{curl, wait_for};
use serde_json::json;

use crate::SOON;

const SOURCES: [(&str, &str); 3] = [
    ("go.mod", include_str!("programs/go.mod")),
    ("go.sum", include_str!("programs/go.sum")),
    ("main.go", include_str!("programs/main.go")),
];
/// The lifetime of a certificate. Its last third leaves time to repeat one failed order.
const LIFETIME_SECONDS: u32 = 90;
/// The key of the external account, in base64url.
const ACCOUNT_KEY: &str = "a3Jha2UtdGVzdHMtZXh0ZXJuYWwtYWNjb3VudC1rZXktb2YtNDgtYnl0ZXMtLS0t";

/// The path of `pebble` or `grpc`. The first call on a machine builds both.
pub(crate) fn program(name: &str) -> PathBuf {
    let programs = [
        ("pebble", "github.com/letsencrypt/pebble/v2/cmd/pebble"),
        ("grpc", "."),
    ];
    let built = packages::go("pebble", &SOURCES, &programs, &Progress::default());
    built.unwrap().join(name)
}

pub(crate) fn loopback(port: u16) -> SocketAddr {
    (Ipv4Addr::LOCALHOST, port).into()
}

/// A CA that validates every order.
pub(crate) struct Pebble {
    pub(crate) running: Running,
    /// The file with the certificate that clients trust.
    pub(crate) root: PathBuf,
    /// The file with the certificate that signs those of the gateways.
    pub(crate) intermediate: PathBuf,
    /// The keys of `[gateway]` with which a gateway orders here.
    pub(crate) settings: toml::Table,
}

impl Pebble {
    /// Starts Pebble at two ports. It validates with `resolver`, and at the port `http` of hosts.
    pub(crate) fn start(scratch: &Path, ports: [u16; 2], resolver: SocketAddr, http: u16) -> Self {
        let write = |name: &str, text: &str| {
            let path = scratch.join(name);
            std::fs::write(&path, text).unwrap();
            path.display().to_string()
        };
        let [acme, management] = ports.map(loopback);
        let own = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
        let certificate = write("pebble.crt", &own.cert.pem());
        let config = json!({"pebble": {
            "listenAddress": acme,
            "managementListenAddress": management,
            "certificate": certificate,
            "privateKey": write("pebble.key", &own.signing_key.serialize_pem()),
            "httpPort": http,
            "keyAlgorithm": "ecdsa",
            "retryAfter": {"authz": 1, "order": 1},
            "externalAccountBindingRequired": true,
            "externalAccountMACKeys": {"operator": ACCOUNT_KEY},
            // Pebble picks any profile for an order that names none. The long one is never renewed.
            "profiles": {"short": {"validityPeriod": LIFETIME_SECONDS}, "long": {}},
        }});
        let mut command = Command::new(program("pebble"));
        command
            .args(["-config", &write("pebble.json", &config.to_string())])
            .args(["-dnsserver", &resolver.to_string()])
            .env_clear()
            .env("PEBBLE_VA_NOSLEEP", "1")
            .env("PEBBLE_AUTHZREUSE", "0")
            // This is a percentage. A client gives up after three rejections in a row.
            .env("PEBBLE_WFE_NONCEREJECT", "1");
        let running = Running::start(&mut command);
        let get = |url: &str| {
            wait_for(&format!("Pebble answers {url}"), SOON, || {
                let mut get = Command::new(curl());
                get.args(["-q", "-sf", "--noproxy", "*", "--cacert", &certificate, url]);
                let output = get.output().unwrap();
                (output.status.success()).then(|| String::from_utf8(output.stdout).unwrap())
            })
        };
        let directory = format!("https://{acme}/dir");
        get(&directory);
        let [root, intermediate] = ["roots", "intermediates"].map(|kind| {
            let pem = get(&format!("https://{management}/{kind}/0"));
            PathBuf::from(write(&format!("{kind}.crt"), &pem))
        });
        let settings = [
            ("acme", directory),
            ("acme_ca_file", certificate),
            ("acme_profile", "short".to_owned()),
            ("acme_email", "operator@example.org".to_owned()),
            ("acme_key_id", "operator".to_owned()),
            ("acme_key_file", write("account.key", ACCOUNT_KEY)),
            ("acme_resolver", resolver.to_string()),
        ];
        let settings = settings.map(|(key, text)| (key.to_owned(), toml::Value::String(text)));
        Self {
            running,
            root,
            intermediate,
            settings: toml::Table::from_iter(settings),
        }
    }
}

/// Starts a gRPC server. Returns it with an address for `gateway.pod_proxy`, at which it answers
/// in place of every pod.
pub(crate) fn grpc_pods(port: u16) -> (Running, SocketAddr) {
    let server = loopback(port);
    let running =
        Running::start(Command::new(program("grpc")).args(["serve", &server.to_string()]));
    wait_for("the gRPC server listens", SOON, || {
        TcpStream::connect(server).ok()
    });
    let listener = TcpListener::bind(loopback(0)).unwrap();
    let proxy = listener.local_addr().unwrap();
    spawn(move || {
        while let Ok((gateway, _)) = listener.accept() {
            spawn(move || tunnel(&gateway, server));
        }
    });
    (running, proxy)
}

/// Answers a `CONNECT` with a connection to `server`, whichever target it names.
fn tunnel(mut gateway: &TcpStream, server: SocketAddr) -> io::Result<()> {
    let (mut head, mut byte) = (Vec::new(), [0]);
    while !head.ends_with(b"\r\n\r\n") {
        gateway.read_exact(&mut byte)?;
        head.extend(byte);
    }
    let server = &TcpStream::connect(server)?;
    gateway.write_all(b"HTTP/1.1 200 OK\r\n\r\n")?;
    std::thread::scope(|scope| {
        for (mut from, mut to) in [(gateway, server), (server, gateway)] {
            scope.spawn(move || {
                let _ = io::copy(&mut from, &mut to);
                let _ = to.shutdown(Shutdown::Write);
            });
        }
    });
    Ok(())
}
