//! A site's metrics come from real servers: Prometheus and InfluxDB as Debian packages them.
#![allow(clippy::unwrap_used, reason = "a test that cannot go on stops")]

use std::fmt::Write as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use krake_testnet::packages::debian;
use krake_testnet::ports::allocate;
use krake_testnet::progress::Progress;
use krake_tests::{program, refused, run_within, succeeded, wait_for};
use serde_json::Value;
use tokio::runtime::Runtime;

/// Longest that a server may take to start, or a change to arrive.
const SOON: Duration = Duration::from_secs(60);
/// How often the node asks its sources.
const INTERVAL: Duration = Duration::from_secs(2);

/// Waits until something is so.
fn until(what: &str, mut is_so: impl FnMut() -> bool) {
    wait_for(what, SOON, || is_so().then_some(()));
}

/// A server that ends with the test.
struct Server {
    process: Child,
    log: PathBuf,
}

impl Server {
    fn start(command: &mut Command, log: PathBuf) -> Self {
        let file = std::fs::File::create(&log).unwrap();
        let other = file.try_clone().unwrap();
        let process = command.stdout(file).stderr(other).spawn().unwrap();
        Self { process, log }
    }

    fn log(&self) -> String {
        std::fs::read_to_string(&self.log).unwrap()
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
        if std::thread::panicking() {
            let log = self.log();
            let lines: Vec<&str> = log.lines().rev().take(20).collect();
            let lines: Vec<&str> = lines.into_iter().rev().collect();
            let _ = std::io::Write::write_fmt(
                &mut std::io::stderr(),
                format_args!("--- {}\n{}\n", self.log.display(), lines.join("\n")),
            );
        }
    }
}

/// A site without a cluster, and what it measures.
struct Site {
    directory: tempfile::TempDir,
    /// Port of the node's API.
    port: u16,
    runtime: Runtime,
    http: reqwest::Client,
}

impl Site {
    fn new() -> Self {
        let directory = tempfile::tempdir().unwrap();
        let socket = directory.path().join("data/api.sock");
        let http = reqwest::Client::builder().unix_socket(socket);
        let port = allocate(directory.path(), 1).unwrap()[0];
        Self {
            port,
            directory,
            runtime: Runtime::new().unwrap(),
            http: http.timeout(SOON).build().unwrap(),
        }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.path().join(name)
    }

    fn configure(&self, metrics: &str) {
        let text = format!(
            "site.name = 'oslo'\nnode.data_dir = '{}'\napi.listen = ['127.0.0.1:{}']\n\
             peers.listen = ['127.0.0.1:0']\nfederation.shards = 1\n{metrics}",
            self.path("data").display(),
            self.port
        );
        std::fs::write(self.path("node.toml"), text).unwrap();
    }

    fn command(&self, arguments: &[&str]) -> Command {
        let mut node = Command::new(program("krake-node"));
        node.arg("--config").arg(self.path("node.toml"));
        node.args(arguments).stdin(Stdio::null());
        node
    }

    fn node(&self, arguments: &[&str]) -> Output {
        run_within(&mut self.command(arguments), SOON)
    }

    fn run(&self) -> Server {
        let key = format!("--recovery-file={}", self.path("recovery").display());
        succeeded(&self.node(&["init", &key]));
        let node = Server::start(&mut self.command(&["run"]), self.path("node.log"));
        until("the node's API", || self.text("/readyz").is_some());
        node
    }

    fn text(&self, path: &str) -> Option<String> {
        let request = self.http.get(format!("http://node{path}"));
        self.runtime.block_on(async {
            let answer = request.send().await.ok()?.error_for_status().ok()?;
            answer.text().await.ok()
        })
    }

    fn json(&self, path: &str) -> Value {
        serde_json::from_str(&self.text(path).unwrap()).unwrap()
    }

    /// A value in the node's own metrics, which it takes from its last report.
    fn sample(&self, name: &str) -> Option<f64> {
        let text = self.text("/metrics")?;
        let mut lines = text.lines().filter_map(|line| line.rsplit_once(' '));
        let (_, value) = lines.find(|(known, _)| *known == name)?;
        value.parse().ok()
    }

    fn carbon(&self) -> Option<f64> {
        self.sample("krake_site_carbon_intensity_grams_per_kilowatt_hour{site=\"oslo\"}")
    }

    fn waits_for_carbon(&self, value: f64) {
        until("the value in the site's report", || {
            self.carbon() == Some(value)
        });
    }

    fn reload(&self, node: &Server) {
        krake_tests::signal(node.process.id(), nix::sys::signal::SIGHUP);
    }
}

/// Serves a carbon intensity that a test changes, as an exporter does.
fn exporter(runtime: &Runtime) -> (String, Arc<AtomicU64>) {
    let value = Arc::new(AtomicU64::new(300));
    let shown = Arc::clone(&value);
    let page = move || async move {
        let mut text = String::from("# TYPE grid_carbon gauge\n");
        for (zone, factor) in [("DE", 1), ("FR", 2)] {
            let value = shown.load(Ordering::SeqCst) * factor;
            writeln!(text, "grid_carbon{{zone=\"{zone}\"}} {value}").unwrap();
        }
        text
    };
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    listener.set_nonblocking(true).unwrap();
    let address = listener.local_addr().unwrap().to_string();
    let router = axum::Router::new().route("/metrics", axum::routing::get(page));
    runtime.spawn(async move {
        let listener = tokio::net::TcpListener::from_std(listener).unwrap();
        axum::serve(listener, router).await.unwrap();
    });
    (address, value)
}

fn start_prometheus(program: &Path, site: &Site, target: &str, address: &str) -> Server {
    let config = site.path("prometheus.yml");
    let text = format!(
        "global: {{scrape_interval: 200ms, scrape_timeout: 200ms}}\n\
         scrape_configs: [{{job_name: grid, static_configs: [{{targets: ['{target}']}}]}}]\n"
    );
    std::fs::write(&config, text).unwrap();
    let mut prometheus = Command::new(program);
    prometheus
        .arg(format!("--config.file={}", config.display()))
        .arg(format!(
            "--storage.tsdb.path={}",
            site.path("tsdb").display()
        ))
        .arg(format!("--web.listen-address={address}"));
    Server::start(&mut prometheus, site.path("prometheus.log"))
}

/// What Prometheus itself knows.
fn known(site: &Site, address: &str) -> Option<f64> {
    let url = format!("http://{address}/api/v1/query?query=grid_carbon%7Bzone%3D%22DE%22%7D");
    let answer: Value = site.runtime.block_on(async {
        let answer = reqwest::get(url).await.ok()?;
        answer.json().await.ok()
    })?;
    let value = answer["data"]["result"][0]["value"][1].as_str()?;
    value.parse().ok()
}

fn packaged(package: &str, name: &str) -> PathBuf {
    let prefix = debian(package, &[package], &Progress::default()).unwrap();
    prefix.program(name).unwrap()
}

#[test]
fn a_site_follows_prometheus_and_outlasts_its_failure() {
    let program = packaged("prometheus", "prometheus");
    let site = Site::new();
    let (target, value) = exporter(&site.runtime);
    let port = allocate(site.directory.path(), 1).unwrap()[0];
    let address = format!("127.0.0.1:{port}");
    let source = |metrics: &str| {
        format!(
            "[metrics]\npue = 1.2\n[[metric_sources]]\ntype = 'prometheus'\n\
             url = 'http://{address}'\ninterval = '{}s'\n[metric_sources.metrics]\n{metrics}\n",
            INTERVAL.as_secs()
        )
    };
    // The node starts although nothing answers.
    site.configure(&source("carbon = 'grid_carbon{zone=\"DE\"}'"));
    let node = site.run();
    let refused_by = |says: &str| {
        let findings = site.json("/v1/checks")["findings"].to_string();
        findings.contains(says)
    };
    until("the failure in the checks", || {
        refused_by("the source prometheus of oslo delivers no carbon")
            && refused_by("Connection refused")
    });
    let up = "krake_metric_source_up{source=\"prometheus\"}";
    assert_eq!(site.sample(up), Some(0.0));
    refused(
        &site.node(&["metrics", "test"]),
        &["Connection refused", "1 of 2 metrics have no usable value"],
    );

    let prometheus = start_prometheus(&program, &site, &target, &address);
    site.waits_for_carbon(300.0);
    assert!(!refused_by("prometheus"));
    assert_eq!(site.sample(up), Some(1.0));
    assert!(node.log().contains("a metric source works again"));

    for told in [412_u64, 95, 260] {
        value.store(told, Ordering::SeqCst);
        let expected = Some(told as f64);
        until("the scrape", || known(&site, &address) == expected);
        until("the new value", || site.carbon() == expected);
    }

    // Two series, a factor, and the time of the sample instead of that of the query.
    site.configure(&source(
        "carbon = {query = 'grid_carbon{zone=\"FR\"}', time = 'timestamp(grid_carbon{zone=\"FR\"})'}\n\
         price = {query = 'max(grid_carbon)', factor = 0.001}\nerf = 'grid_carbon'",
    ));
    refused(
        &site.node(&["metrics", "test"]),
        &["520", "0.52", "2 series match the query: aggregate them"],
    );
    site.reload(&node);
    site.waits_for_carbon(520.0);

    drop(prometheus);
    until("the failure in the log", || {
        node.log().contains("a metric source fails")
    });
    until("an old value", || {
        let age = "krake_metric_age_seconds{metric=\"carbon\",source=\"prometheus\"}";
        site.sample(age).is_some_and(|age| age > 3.0)
    });
    assert_eq!(site.carbon(), Some(520.0));

    // Another file with a mistake changes nothing, and one without a restart's keys does.
    site.configure(&source("carbn = 3\n"));
    site.reload(&node);
    until("the refusal", || {
        node.log().contains("not valid: nothing was changed")
    });
    assert_eq!(site.carbon(), Some(520.0));
    site.configure("metrics.carbon = 77.0\ndefaults.hold_for = '1m'\n");
    site.reload(&node);
    site.waits_for_carbon(77.0);
    assert!(
        node.log().contains("keys=\"defaults.hold_for\""),
        "{}",
        node.log()
    );
}

/// The node's own API has a certificate of its own, wants a token, and answers in `OpenMetrics`.
#[test]
fn a_site_reads_an_exporter_over_tls() {
    let site = Site::new();
    let source = |ca: &str| {
        format!(
            "[[metric_sources]]\nname = 'own'\ntype = 'http'\nurl = 'https://127.0.0.1:{}/metrics'\n\
             token_file = '{}'\n{ca}\n[metric_sources.metrics]\n\
             carbon = {{query = 'krake_members', factor = 7}}\n",
            site.port,
            site.path("data/admin.token").display()
        )
    };
    site.configure("");
    let _node = site.run();
    site.configure(&source(""));
    refused(
        &site.node(&["metrics", "test"]),
        &["127.0.0.1", "certificate"],
    );
    let ca = format!("ca_file = '{}'", site.path("data/ca.crt").display());
    site.configure(&source(&ca));
    let table = succeeded(&site.node(&["metrics", "test"]));
    assert!(table.contains("carbon   7       g/kWh"), "{table}");
}

#[test]
fn a_site_reads_influxdb_with_a_password() {
    let program = packaged("influxdb", "influxd");
    let site = Site::new();
    let ports = allocate(site.directory.path(), 2).unwrap();
    let address = format!("127.0.0.1:{}", ports[0]);
    let mut influx = Command::new(program);
    influx
        .args(["run", "-config", "/dev/null"])
        .env("INFLUXDB_REPORTING_DISABLED", "true")
        .env("INFLUXDB_BIND_ADDRESS", format!("127.0.0.1:{}", ports[1]))
        .env("INFLUXDB_HTTP_BIND_ADDRESS", &address)
        .env("INFLUXDB_HTTP_AUTH_ENABLED", "true")
        .env("INFLUXDB_META_DIR", site.path("meta"))
        .env("INFLUXDB_DATA_DIR", site.path("tsm"))
        .env("INFLUXDB_DATA_WAL_DIR", site.path("wal"));
    let _influx = Server::start(&mut influx, site.path("influx.log"));
    let http = reqwest::Client::new();
    let send = |path: &str, query: &[(&str, &str)], body: &str| {
        let query: Vec<String> = query
            .iter()
            .map(|(name, value)| format!("{name}={}", value.replace(' ', "%20")))
            .collect();
        let url = format!("http://{address}{path}?{}", query.join("&"));
        let request = http.post(url).basic_auth("admin", Some("secret"));
        let request = request.body(body.to_owned());
        site.runtime.block_on(async {
            let answer = request.send().await.ok()?;
            answer.status().is_success().then_some(())
        })
    };
    let create = "CREATE USER admin WITH PASSWORD 'secret' WITH ALL PRIVILEGES";
    // While it starts, it may answer a query with success and not run it.
    until("InfluxDB", || {
        let queries = [create, "CREATE DATABASE energy"];
        (queries.iter()).all(|query| send("/query", &[("q", query)], "").is_some())
    });
    let points = "grid,zone=DE carbon=300\ngrid,zone=DE carbon=412.5";
    for point in points.lines() {
        send("/write", &[("db", "energy")], point).unwrap();
    }

    std::fs::write(site.path("password"), "wrong\n").unwrap();
    site.configure(&format!(
        "[[metric_sources]]\ntype = 'influxdb'\nurl = 'http://{address}'\ndatabase = 'energy'\n\
         user = 'admin'\npassword_file = '{}'\ninterval = '5s'\n[metric_sources.metrics]\n\
         carbon = 'SELECT last(carbon) FROM grid'\n\
         price = {{query = 'SELECT mean(carbon) FROM grid', factor = 0.001}}\n\
         erf = 'SELECT carbon FROM grid'\npue = 'SELECT last(pue) FROM nothing'\n\
         load = 'SELECT last(x FROM'\n",
        site.path("password").display()
    ));
    let _node = site.run();
    refused(
        &site.node(&["metrics", "test"]),
        &["401 Unauthorized: authorization failed"],
    );
    std::fs::write(site.path("password"), "secret\n").unwrap();
    site.waits_for_carbon(412.5);
    refused(
        &site.node(&["metrics", "test"]),
        &[
            "0.35625",
            "several points",
            "returns no point",
            "error parsing query",
            "3 of 5 metrics",
        ],
    );
}
