//! Three public gateways that order their certificates at Pebble, and a client.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;

use anyhow::Context as _;
use krake_testnet::process::tail;
use krake_testnet::progress::Progress;
use krake_testnet::state::Directory;
use krake_tests::lab::Running;
use krake_tests::{Site, Testnet, signal, wait_for};
use nix::sys::signal::Signal;
use serde_json::Value;
use tokio::runtime::Runtime;

use crate::programs::{Pebble, grpc_pods, loopback};
use crate::resolver::{Resolver, addresses_at};
use crate::{GRPC_SITE, SITES, SOON, ZONE};

/// Lines of each gateway's log that a failing test shows.
const LINES_SHOWN: usize = 40;

pub(crate) struct World {
    pub(crate) net: Testnet,
    pub(crate) pebble: Pebble,
    pub(crate) resolver: Arc<Resolver>,
    /// The port for TLS of all gateways.
    pub(crate) tls: u16,
    dns: u16,
    directory: Directory,
    runtime: Runtime,
    _grpc: Running,
    pub(crate) scratch: tempfile::TempDir,
}

/// The answer to a request.
pub(crate) struct Page {
    pub(crate) text: String,
    /// The serial number of the gateway's certificate.
    pub(crate) serial: String,
}

/// The loopback address that only this site's gateway has.
fn address(site: &Site) -> Ipv4Addr {
    match site.gateway.unwrap().tcp {
        IpAddr::V4(address) => address,
        IpAddr::V6(address) => panic!("{address} is not IPv4"),
    }
}

/// The answer of a site's node to `GET /v1/gateways`.
pub(crate) fn gateways(site: &Site) -> Option<Value> {
    serde_json::from_slice(&site.raw("/v1/gateways").stdout).ok()
}

impl World {
    pub(crate) fn start() -> Self {
        let scratch = tempfile::tempdir().unwrap();
        let ports = krake_testnet::ports::allocate(scratch.path(), 7).unwrap();
        let [http, tls, dns, resolver, acme, management, grpc] =
            <[u16; 7]>::try_from(ports).unwrap();
        let pebble = Pebble::start(scratch.path(), [acme, management], loopback(resolver), http);
        let (grpc, pod_proxy) = grpc_pods(grpc);
        let zone = format!("gateway.zone={ZONE}");
        // Gateways do not order the names that the testnet's own certificate covers.
        let no_files = "--set=gateway.certificates=[]";
        let net = Testnet::up(&["--sites", "3", "--gateways", "--set", &zone, no_files]);
        let servers = SITES.map(|site| SocketAddr::from((address(net.site(site)), dns)));
        let world = Self {
            resolver: Resolver::start(loopback(resolver), servers.to_vec()),
            directory: Directory::new(net.directory()).unwrap(),
            runtime: Runtime::new().unwrap(),
            _grpc: grpc,
            net,
            pebble,
            tls,
            dns,
            scratch,
        };
        for site in SITES {
            world.configure(site, http, pod_proxy);
        }
        world.restart_gateways(&SITES);
        world
    }

    /// Gives a gateway the same ports as the others, because Pebble knows only one for HTTP.
    fn configure(&self, site: &str, http: u16, pod_proxy: SocketAddr) {
        let (file, own) = (self.directory.gateway_config(site), self.address(site));
        let mut config: toml::Table = std::fs::read_to_string(&file).unwrap().parse().unwrap();
        let gateway = config.get_mut("gateway").unwrap().as_table_mut().unwrap();
        for (key, port) in [("http", http), ("tls", self.tls), ("dns", self.dns)] {
            // The gateway announces the first port, and the testnet still checks its own.
            let listen = gateway.get_mut(key).unwrap().as_array_mut().unwrap();
            listen.insert(0, format!("{own}:{port}").into());
        }
        gateway.insert("public_addresses".to_owned(), vec![own.to_string()].into());
        gateway.extend(self.pebble.settings.clone());
        if site == GRPC_SITE {
            gateway.insert("pod_proxy".to_owned(), pod_proxy.to_string().into());
        }
        std::fs::write(file, toml::to_string(&config).unwrap()).unwrap();
    }

    pub(crate) fn restart_gateways(&self, sites: &[&str]) {
        self.runtime.block_on(async {
            let progress = Progress::default();
            let testnet = krake_testnet::Testnet::open(self.directory.clone(), &progress);
            let testnet = testnet.await.unwrap();
            for site in sites {
                testnet.restart_gateway(site).await.unwrap();
            }
        });
        for site in SITES {
            wait_for(&format!("{site} knows the new gateways"), SOON, || {
                let report = gateways(self.net.site(site))?;
                let (items, linked) = (report["items"].as_array()?, &report["own"][0]["linked"]);
                let ordering = items.iter().filter(|item| item["offers"]["acme"] == true);
                (ordering.count() == 3 && linked.as_array()?.len() == 2).then_some(())
            });
        }
    }

    pub(crate) fn kill_gateway(&self, site: &str) {
        let state = self.directory.require().unwrap();
        let process = state.site(site).unwrap().gateway_process().unwrap();
        signal(process.pid, Signal::SIGKILL);
    }

    /// The public address of a site's gateway.
    pub(crate) fn address(&self, site: &str) -> Ipv4Addr {
        address(self.net.site(site))
    }

    /// Waits until the DNS servers of these sites name exactly their gateways for a host.
    pub(crate) fn until_dns_names(&self, host: &str, sites: &[&str]) {
        let mut expected = Vec::from_iter(sites.iter().map(|site| self.address(site)));
        expected.sort_unstable();
        for server in &expected {
            wait_for(&format!("{server} names {sites:?}"), SOON, || {
                let mut named = addresses_at((*server, self.dns).into(), host);
                named.sort_unstable();
                (named == expected).then_some(())
            });
        }
    }

    /// Gets a page over a new connection, with a full handshake that trusts only Pebble's root.
    pub(crate) fn page(&self, host: &str, gateway: Ipv4Addr) -> anyhow::Result<Page> {
        let root = reqwest::Certificate::from_pem(&std::fs::read(&self.pebble.root)?)?;
        let get = async {
            let client = reqwest::Client::builder()
                .tls_certs_only([root])
                .tls_info(true)
                .no_proxy()
                .resolve(host, (gateway, self.tls).into())
                .timeout(SOON)
                .build()?;
            let url = format!("https://{host}:{}/", self.tls);
            let answer = client.get(url).send().await?;
            let tls = answer.extensions().get::<reqwest::tls::TlsInfo>();
            let der = tls.and_then(|tls| tls.peer_certificate()).unwrap().to_vec();
            let (status, text) = (answer.status(), answer.text().await?);
            anyhow::ensure!(status.is_success(), "{status}: {text}");
            let (_, certificate) = x509_parser::parse_x509_certificate(&der).unwrap();
            let serial = certificate.raw_serial_as_string();
            anyhow::Ok(Page { text, serial })
        };
        let page = self.runtime.block_on(get);
        page.with_context(|| format!("{host} at {gateway}"))
    }
}

impl Drop for World {
    #[allow(clippy::print_stderr, reason = "a failing test shows the logs")]
    fn drop(&mut self) {
        if std::thread::panicking() {
            for site in SITES {
                let log = tail(&self.directory.gateway_log(site), LINES_SHOWN);
                eprintln!("--- gateway of {site} at {}\n{log}", self.address(site));
            }
        }
    }
}
