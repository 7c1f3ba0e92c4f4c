//! The node's configuration, merged from defaults, a file, the environment and flags. Later ones
//! win.
//!
//! Every key can be given in three ways: in the file (`[site] name = "oslo"`), as an environment
//! variable (`KRAKE_SITE__NAME=oslo`) and as a flag (`--site.name oslo`). Values from the
//! environment and from flags are read as TOML, or as text if that fails. Unknown keys are errors.

mod check;
pub mod drivers;
mod metric_sources;
pub mod sources;

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use krake_gateway::config::outward;
use krake_metric_sources::config::MetricSource;
use krake_model::member::Location;
use krake_model::resources::{parse_quantity, parse_quantity_millis};
use krake_model::time::{duration, some_duration};
use krake_model::{Resources, SiteRecord};
use serde::{Deserialize, Deserializer};
use thiserror::Error;
use toml::{Table, Value};

use self::sources::{key_of_variable, keys, read_file, set, value_at};

/// The exit code for an invalid configuration. krakectl uses the same one for invalid manifests.
pub const EXIT_INVALID: u8 = 9;

/// Why a configuration cannot be used.
#[derive(Debug, Error)]
pub enum ConfigError {
    /// The file cannot be read.
    #[error("cannot read the configuration {}: {source}", path.display())]
    Read {
        /// The file.
        path: PathBuf,
        /// Why.
        source: std::io::Error,
    },
    /// The file is not text, or is too large.
    #[error("the configuration {} {problem}", path.display())]
    NoText {
        /// The file.
        path: PathBuf,
        /// What is wrong.
        problem: String,
    },
    /// The file is not valid TOML.
    #[error("{}:{line}:{column}: {problem}{}", path.display(), shown.as_ref().map(|text| format!("\n  {text}\n  {:>1$}", "^", column)).unwrap_or_default())]
    Syntax {
        /// The file.
        path: PathBuf,
        /// The line, from 1.
        line: usize,
        /// The column, from 1.
        column: usize,
        /// Why.
        problem: String,
        /// The line's text, unless it is long.
        shown: Option<String>,
    },
    /// A key does not exist.
    #[error("unknown key `{key}` from {origin}{}", suggestion.as_ref().map(|s| format!("; did you mean `{s}`?")).unwrap_or_default())]
    UnknownKey {
        /// The key.
        key: String,
        /// File, environment variable or flag.
        origin: String,
        /// The nearest known key.
        suggestion: Option<String>,
    },
    /// A value does not fit its key.
    #[error("the configuration does not fit: {}", one_line(.0))]
    Value(Box<toml::de::Error>),
    /// A value parses but cannot be used.
    #[error("`{key}` {problem}")]
    Invalid {
        /// The key.
        key: &'static str,
        /// What is wrong and what to do.
        problem: String,
    },
}

/// An error of the TOML library on one line, with an array called an array. The library puts the
/// key on a line of its own, and says "sequence".
fn one_line(error: &toml::de::Error) -> String {
    let text = error.to_string();
    let lines: Vec<&str> = text.lines().filter(|line| !line.is_empty()).collect();
    lines.join(" ").replace(
        "expected a sequence",
        "expected an array, such as [\"127.0.0.1:7443\"],",
    )
}

/// The whole configuration.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Config {
    /// The site's name, place and labels.
    pub site: SiteConfig,
    /// The process: its data and its log.
    pub node: NodeConfig,
    /// The HTTP API.
    pub api: ApiConfig,
    /// The network of nodes.
    pub peers: PeersConfig,
    /// Where the site runs applications.
    pub backends: Vec<BackendConfig>,
    /// For `krake-node gateway`. The node itself does not read it.
    pub gateway: Option<krake_gateway::config::Config>,
    /// Metric values, in the units of the federation's definitions.
    pub metrics: BTreeMap<String, f64>,
    /// Systems from which the site reads the values of other metrics.
    pub metric_sources: Vec<MetricSource>,
    /// Upper limits of the capacity that the site offers of each backend.
    pub capacity: CapacityConfig,
    /// The power of a core, a GiB and a GPU, for estimates of energy.
    pub watts: krake_savings::Watts,
    /// For a new federation. Only `init` reads it.
    pub federation: FederationConfig,
    /// Waits that applications may override. An application gets those of its owner's node.
    pub defaults: DefaultsConfig,
    /// Bounds and intervals.
    pub limits: LimitsConfig,
    /// For `krake-testnet`.
    pub testnet: TestnetConfig,
    /// The keys that are set, as file, environment and flags give them.
    #[serde(skip)]
    given: Table,
}

/// `[site]`.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct SiteConfig {
    /// Unique name.
    pub name: String,
    /// The organisation.
    pub operator: String,
    /// Labels.
    pub labels: BTreeMap<String, String>,
    /// Namespaces of the federation whose applications may call the site home. `None` stands for
    /// all, an empty list for none.
    pub home_for: Option<Vec<String>>,
    /// Where it is.
    pub location: LocationConfig,
}

/// `[site.location]`.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct LocationConfig {
    /// City.
    pub place: String,
    /// ISO 3166-1 alpha-2.
    pub country: String,
    /// Electricity grid zone.
    pub grid_zone: String,
    /// Degrees north.
    pub latitude: f64,
    /// Degrees east.
    pub longitude: f64,
}

/// `[node]`.
#[derive(Clone, Debug, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct NodeConfig {
    /// Data directory.
    pub data_dir: PathBuf,
    /// `tracing` filter.
    pub log: String,
    /// The format of the log.
    pub log_format: LogFormat,
}

/// The format of log lines.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum LogFormat {
    /// For people.
    #[default]
    Text,
    /// One JSON object per line.
    Json,
}

/// The default log filter. It leaves out warnings of the gossip library about late messages,
/// because lost ones are made up for.
const LOG: &str = "info,libp2p_gossipsub=off,yamux=error";

impl Default for NodeConfig {
    fn default() -> Self {
        Self {
            data_dir: PathBuf::from("krake-data"),
            log: LOG.to_owned(),
            log_format: LogFormat::Text,
        }
    }
}

/// `[api]`.
#[derive(Clone, Debug, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ApiConfig {
    /// Addresses to listen at. Only loopback addresses are also served without TLS.
    pub listen: Vec<String>,
    /// `HOST:PORT` at which users reach this node, if that differs from `listen`.
    pub advertise: Vec<String>,
    /// A certificate with its chain, for clients that do not know the node's own CA.
    pub tls_cert_file: Option<PathBuf>,
    /// Its key.
    pub tls_key_file: Option<PathBuf>,
    /// Path of the Unix socket. `None` stands for `DATA_DIR/api.sock`.
    pub socket: Option<PathBuf>,
}

impl Default for ApiConfig {
    fn default() -> Self {
        Self {
            listen: vec!["127.0.0.1:7443".to_owned()],
            advertise: Vec::new(),
            tls_cert_file: None,
            tls_key_file: None,
            socket: None,
        }
    }
}

/// `[peers]`.
#[derive(Clone, Debug, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct PeersConfig {
    /// Addresses at which this node listens for other nodes.
    pub listen: Vec<String>,
    /// Addresses that other nodes get, if they differ from `listen`, as behind a router.
    pub advertise: Vec<String>,
    /// `HOST:PORT` of other sites by name, besides the addresses that the federation knows.
    pub contacts: BTreeMap<String, String>,
}

impl Default for PeersConfig {
    fn default() -> Self {
        Self {
            listen: vec!["0.0.0.0:7444".to_owned()],
            advertise: Vec::new(),
            contacts: BTreeMap::new(),
        }
    }
}

/// One of `[[backends]]`.
#[derive(Clone, Debug, Deserialize)]
pub struct BackendConfig {
    /// Its kind, with all keys that are not listed here.
    #[serde(flatten)]
    pub driver: drivers::Driver,
    /// Its name; the first one is usually `default`.
    #[serde(default = "default_backend_name")]
    pub name: String,
    /// Namespaces of the federation whose applications the operator admits. An empty list admits
    /// all.
    #[serde(default)]
    pub namespaces: Vec<String>,
    /// Labels of this backend, which override those of the site.
    #[serde(default)]
    pub labels: BTreeMap<String, String>,
    /// Metric values of this backend, which override those of the site.
    #[serde(default)]
    pub metrics: BTreeMap<String, f64>,
    /// Silence of the cluster after which it counts as lost, if that is longer than the
    /// applications' `failover.detectAfter`.
    #[serde(default, deserialize_with = "some_duration")]
    pub lost_after: Option<Duration>,
    /// Whether users may open shells in their pods, and forward ports to them. By default they may.
    #[serde(default)]
    pub shells: Option<bool>,
    /// How long volumes are kept that no application uses any more. `None`: without end.
    #[serde(
        default = "default_keep_volumes_for",
        deserialize_with = "duration_or_forever"
    )]
    pub keep_volumes_for: Option<Duration>,
}

#[allow(clippy::unnecessary_wraps, reason = "the default of an optional field")]
const fn default_keep_volumes_for() -> Option<Duration> {
    Some(Duration::from_secs(30 * 86_400))
}

fn duration_or_forever<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<Duration>, D::Error> {
    let text = String::deserialize(deserializer)?;
    let time = humantime::parse_duration(&text).ok();
    match time.filter(|time| (1..100 * 365 * 86_400).contains(&time.as_secs())) {
        None if text != "forever" => Err(serde::de::Error::custom(format!(
            "`{text}` is neither a time such as 30d or 12h, of at least 1s, nor `forever`"
        ))),
        time => Ok(time),
    }
}

fn default_backend_name() -> String {
    "default".to_owned()
}

/// `[capacity]`.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct CapacityConfig {
    /// A quantity such as `64` or `500m`.
    pub cpu: Option<String>,
    /// A quantity such as `256Gi`.
    pub memory: Option<String>,
    /// A count.
    pub pods: Option<u64>,
}

/// `[federation]`.
#[derive(Clone, Debug, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct FederationConfig {
    /// The name of a new federation.
    pub name: String,
    /// The number of shards of a new federation.
    pub shards: u16,
}

impl Default for FederationConfig {
    fn default() -> Self {
        Self {
            name: "krake".to_owned(),
            shards: 16,
        }
    }
}

/// `[defaults]`. The times are long enough that a short outage or a brief gain moves no
/// application.
#[derive(Clone, Debug, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct DefaultsConfig {
    /// Silence after which a site counts as lost.
    #[serde(deserialize_with = "duration")]
    pub detect_after: Duration,
    /// Time a new copy may take to become ready.
    #[serde(deserialize_with = "duration")]
    pub ready_timeout: Duration,
    /// Time for which both copies of a move run.
    #[serde(deserialize_with = "some_duration")]
    pub overlap: Option<Duration>,
    /// Time between two comparisons of all sites for an application.
    #[serde(deserialize_with = "duration")]
    pub reschedule_interval: Duration,
    /// How long another site must have been better before an application moves.
    #[serde(deserialize_with = "duration")]
    pub hold_for: Duration,
    /// Reports older than this are not used.
    #[serde(deserialize_with = "duration")]
    pub max_metric_age: Duration,
}

impl Default for DefaultsConfig {
    fn default() -> Self {
        Self {
            detect_after: Duration::from_secs(15),
            ready_timeout: Duration::from_secs(300),
            overlap: None,
            reschedule_interval: Duration::from_secs(60),
            hold_for: Duration::from_secs(600),
            max_metric_age: Duration::from_secs(900),
        }
    }
}

/// `[limits]`.
#[derive(Clone, Debug, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct LimitsConfig {
    /// Time between two reports when nothing changed.
    #[serde(deserialize_with = "duration")]
    pub report_interval: Duration,
    /// How long a reservation holds capacity.
    #[serde(deserialize_with = "duration")]
    pub reservation_ttl: Duration,
}

impl Default for LimitsConfig {
    fn default() -> Self {
        Self {
            report_interval: Duration::from_secs(5),
            reservation_ttl: Duration::from_secs(30),
        }
    }
}

/// `[testnet]`.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct TestnetConfig {
    /// Accept faults through the Unix socket.
    pub fault_injection: bool,
    /// The time that the accounts of energy count as an hour.
    #[serde(deserialize_with = "some_duration")]
    pub hour: Option<Duration>,
}

impl Config {
    /// Merges file, environment and flags, and checks the result.
    ///
    /// `environment` has all variables of the process, and `flags` has (key, value) in order.
    ///
    /// # Errors
    /// Each [`ConfigError`] names the key and its source, and says what to do.
    pub fn load(
        file: Option<&Path>,
        environment: impl IntoIterator<Item = (String, String)>,
        flags: &[(String, String)],
    ) -> Result<Self, ConfigError> {
        let mut tree = match file {
            None => Table::new(),
            Some(path) => read_file(path)?,
        };
        for (name, value) in environment {
            if let Some(key) = key_of_variable(&name) {
                set(
                    &mut tree,
                    &key,
                    &value,
                    &format!("environment variable {name}"),
                )?;
            }
        }
        for (key, value) in flags {
            set(&mut tree, key, value, &format!("flag --{key}"))?;
        }
        Self::of(tree)
    }

    /// Reads and checks a tree of known keys.
    ///
    /// # Errors
    /// When a value does not fit its key, or cannot be used.
    pub fn of(tree: Table) -> Result<Self, ConfigError> {
        let config: Self = Value::Table(tree.clone())
            .try_into()
            .map_err(|e| ConfigError::Value(Box::new(e)))?;
        config.check()?;
        config.check_accounting()?;
        Ok(Self {
            given: tree,
            ..config
        })
    }

    /// The keys that `other` sets to other values, without those of metrics and of the gateway.
    pub fn changed_keys(&self, other: &Self) -> Vec<&'static str> {
        let without_metrics = |config: &Self| {
            let mut given = config.given.clone();
            let backends = given.get_mut("backends").and_then(Value::as_array_mut);
            for backend in backends.into_iter().flatten() {
                backend.as_table_mut().map(|keys| keys.remove("metrics"));
            }
            given
        };
        let (before, after) = (without_metrics(self), without_metrics(other));
        let keys = keys()
            .map(|(key, _)| *key)
            .filter(|key| !key.starts_with("gateway."));
        keys.filter(|key| !matches!(*key, "metrics" | "metric_sources"))
            .filter(|key| value_at(&before, key) != value_at(&after, key))
            .collect()
    }

    /// The upper limit of the capacity that the site offers of each backend. `u64::MAX` means no
    /// limit.
    ///
    /// # Errors
    /// When a quantity cannot be read.
    pub fn capacity_limit(&self) -> Result<Resources, ConfigError> {
        let read = |key, text: &Option<String>, parse: fn(&str) -> Result<u64, krake_model::resources::ParseQuantityError>| match text {
            None => Ok(u64::MAX),
            Some(text) => parse(text).map_err(|error| {
                ConfigError::Invalid { key, problem: format!("is not usable: {error}") }
            }),
        };
        Ok(Resources {
            cpu_millis: read("capacity.cpu", &self.capacity.cpu, parse_quantity_millis)?,
            memory_bytes: read("capacity.memory", &self.capacity.memory, parse_quantity)?,
            pods: self.capacity.pods.unwrap_or(u64::MAX),
        })
    }

    /// The configured metric values of the site and, as `BACKEND/METRIC`, of its backends.
    pub fn all_metrics(&self) -> BTreeMap<String, f64> {
        let mut all = self.metrics.clone();
        for backend in &self.backends {
            let own = backend.metrics.iter();
            all.extend(own.map(|(name, value)| (format!("{}/{name}", backend.name), *value)));
        }
        all
    }

    /// The site's record for the federation.
    pub fn site_record(&self) -> SiteRecord {
        let location = &self.site.location;
        SiteRecord {
            name: self.site.name.clone(),
            operator: if self.site.operator.is_empty() {
                self.site.name.clone()
            } else {
                self.site.operator.clone()
            },
            location: Location {
                place: location.place.clone(),
                country: location.country.clone(),
                grid_zone: location.grid_zone.clone(),
                latitude: location.latitude,
                longitude: location.longitude,
            },
            labels: self.site.labels.clone(),
        }
    }

    /// The API's Unix socket.
    pub fn socket_path(&self) -> PathBuf {
        self.api
            .socket
            .clone()
            .unwrap_or_else(|| self.node.data_dir.join("api.sock"))
    }

    /// The addresses at which other nodes reach this one. If it listens at every address of the
    /// machine, this is the one from which the machine reaches others.
    pub fn advertised(&self) -> Vec<String> {
        told(&self.peers.advertise, &self.peers.listen)
    }

    /// The addresses at which users reach the API.
    pub fn api_addresses(&self) -> Vec<String> {
        let mut all = told(&self.api.advertise, &self.api.listen);
        let is_near = |address: &String| {
            let parsed = address.parse::<SocketAddr>();
            parsed.is_ok_and(|at| at.ip().is_loopback())
        };
        if !all.iter().all(is_near) {
            all.retain(|address| !is_near(address));
        }
        all
    }
}

/// The addresses that the operator has named, or else those at which the node listens.
fn told(advertise: &[String], listen: &[String]) -> Vec<String> {
    if !advertise.is_empty() {
        return advertise.to_vec();
    }
    let told = |address: &String| {
        let parsed = address.parse().ok();
        parsed.map_or_else(|| address.clone(), |at| outward(at).to_string())
    };
    listen.iter().map(told).collect()
}

#[cfg(test)]
mod tests {
    use super::sources::file_of;
    use super::*;

    #[test]
    fn other_nodes_get_an_address_that_can_be_reached() {
        let peers = PeersConfig::default();
        assert_eq!(peers.listen, ["0.0.0.0:7444"]);
        for any in ["0.0.0.0:7444", "[::]:7444"] {
            let told = outward(any.parse().unwrap());
            assert!(!told.ip().is_unspecified(), "{told}");
            assert_eq!(told.port(), 7444);
        }
    }

    fn variables(pairs: &[(&str, &str)]) -> Vec<(String, String)> {
        pairs
            .iter()
            .map(|(k, v)| ((*k).to_owned(), (*v).to_owned()))
            .collect()
    }

    #[test]
    fn the_file_of_the_machine_is_read_where_there_is_one_and_none_is_named() {
        let dir = tempfile::tempdir().unwrap();
        let system = dir.path().join("node.toml");
        assert_eq!(file_of(None, &system), None);
        std::fs::write(&system, "").unwrap();
        assert_eq!(file_of(None, &system), Some(system.clone()));
        let named = Some(PathBuf::from("other.toml"));
        assert_eq!(file_of(named.clone(), &system), named);
    }

    #[test]
    fn flags_win_over_environment_and_environment_over_file() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("node.toml");
        std::fs::write(
            &file,
            "[site]\nname = \"file\"\noperator = \"file\"\n[site.location]\nplace = \"file\"\n",
        )
        .unwrap();
        let config = Config::load(
            Some(&file),
            variables(&[
                ("KRAKE_SITE__NAME", "env"),
                ("KRAKE_SITE__OPERATOR", "env"),
                ("KRAKE_SERVER", "x"),
            ]),
            &variables(&[
                ("site.name", "flag"),
                ("metrics.carbon", "21.5"),
                ("capacity.cpu", "4"),
            ]),
        )
        .unwrap();
        assert_eq!(config.site.name, "flag");
        assert_eq!(config.site.operator, "env");
        assert_eq!(config.site.location.place, "file");
        assert_eq!(config.metrics["carbon"], 21.5);
        assert_eq!(config.capacity_limit().unwrap().cpu_millis, 4000);
    }

    #[test]
    fn bad_configurations_say_what_to_do() {
        let error = |flags: &[(&str, &str)]| {
            Config::load(None, vec![], &variables(flags))
                .unwrap_err()
                .to_string()
        };
        assert!(error(&[]).contains("`site.name` is not set: run `krake-node setup`"));
        assert!(error(&[("site.nmae", "x")]).contains("did you mean `site.name`?"));
        assert!(error(&[("site.name", "Bad_Name")]).contains("a-z"));
        let api = |key, value| error(&[("site.name", "a"), (key, value)]);
        assert!(api("api.advertise", "[\"https://a:1\"]").contains("write HOST:PORT"));
        assert!(api("api.tls_cert_file", "a.pem").contains("`api.tls_key_file` and"));
        assert!(error(&[("site.name", "a"), ("defaults.hold_for", "soon")]).contains("duration"));
        assert!(error(&[("site.name", "a"), ("capacity.memory", "lots")]).contains("quantity"));
        for (key, value, says) in [
            ("defaults.detect_after", "0s", "between 3s and 7days"),
            ("limits.report_interval", "0s", "between 100ms and 7days"),
            ("limits.reservation_ttl", "100000h", "between 1s and 7days"),
            ("site.location.latitude", "91", "from -90 to 90"),
            ("site.location.longitude", "nan", "from -180 to 180"),
            ("federation.name", "a\u{1b}[31m", "no control characters"),
            ("peers.listen", "[]", "0.0.0.0:7444"),
            (
                "peers.advertise",
                "[\"oslo.example.org:7444\"]",
                "`peers.advertise` has `oslo.example.org:7444`: write IP:PORT, such as 203.0.113.7:7444",
            ),
            (
                "peers.contacts.bergen",
                "203.0.113.9",
                "`203.0.113.9` for bergen: write HOST:PORT",
            ),
            ("api.listen", "127.0.0.1:1", "expected an array"),
            ("node.log", "a=b=c", "no filter"),
            ("metrics.carbon", "inf", "finite"),
            (
                "backends",
                "[{name = \"east\", namespaces = [\"team-a\", \"Team_B\"]}]",
                "`east`: namespaces has `Team_B`, which cannot be a namespace: use a-z",
            ),
            (
                "backends",
                "[{name = \"east\", denied_kinds = [\"Secret\", \"apps/*\"]}]",
                "`east`: denied_kinds: `apps/*` is no kind: write Secret, apps/Deployment",
            ),
            (
                "backends",
                "[{pod_security = \"strict\"}]",
                "one of `privileged`, `baseline`, `restricted`",
            ),
            (
                "backends",
                "[{grows_to = {cpu = 400, memory = \"1600Gi\"}}]",
                "missing field `machine`",
            ),
            (
                "backends",
                "[{grows_to = {cpu = 400, memory = \"lots\", machine = {cpu = 16, memory = \"64Gi\"}}}]",
                "`lots` is not a quantity",
            ),
            (
                "backends",
                "[{grows_to = {cpu = 8, memory = \"1600Gi\", machine = {cpu = 16, memory = \"64Gi\"}}}]",
                "`default`: grows_to has less cpu or memory than one new machine",
            ),
            ("backends", "[{transfer_rate = \"50m\"}]", "at least 1Ki"),
            ("backends", "[{mover_image = \"\"}]", "must be an image"),
        ] {
            let text = error(&[("site.name", "a"), (key, value)]);
            assert!(
                text.contains(says) && text.contains(key.split('.').next().unwrap()),
                "{key}: {text}"
            );
        }
    }

    #[test]
    fn files_that_are_no_configuration_say_where_and_why() {
        let dir = tempfile::tempdir().unwrap();
        let error = |bytes: &[u8]| {
            let file = dir.path().join("node.toml");
            std::fs::write(&file, bytes).unwrap();
            Config::load(Some(&file), vec![], &[])
                .unwrap_err()
                .to_string()
        };
        let text = error(b"[site]\nname = \"a\"\nname = \"b\"\n");
        assert!(
            text.contains("node.toml:3:1: duplicate key\n  name = \"b\"\n  ^"),
            "{text}"
        );
        assert!(error(b"[sitte]\nname = 1\n").contains("did you mean `site`?"));
        assert!(error(&[0xff, 0xfe, 0]).contains("not UTF-8"));
        assert!(error(&vec![b'#'; 2 << 20]).contains("1048576 bytes"));
        let long = error(format!("[site]\nname = \"{}\n", "x".repeat(400_000)).as_bytes());
        assert!(long.len() < 300 && long.contains("node.toml:2:"), "{long}");
    }

    #[test]
    fn a_mistyped_metric_is_refused_and_another_one_may_be_defined_later() {
        let definitions = krake_model::metric::default_definitions();
        let check = |name: &str| {
            let config = Config {
                metrics: [(name.to_owned(), 5.0)].into(),
                ..Config::default()
            };
            config.check_metrics(&definitions)
        };
        let text = check("carbn").unwrap_err().to_string();
        assert!(text.contains("unknown metric `carbn`"), "{text}");
        assert!(text.contains("Did you mean `carbon`"), "{text}");
        // The water usage effectiveness is no mistyped `pue`.
        for name in ["carbon", "wue", "heat_demand_zone_1"] {
            assert!(check(name).is_ok(), "{name}");
        }
    }

    #[test]
    fn keys_that_need_a_restart_are_told_apart_from_metrics() {
        let load = |flags: &[(&str, &str)]| {
            let flags = [variables(&[("site.name", "a")]), variables(flags)].concat();
            Config::load(None, vec![], &flags).unwrap()
        };
        let before = load(&[("backends", "[{}]"), ("metrics.carbon", "5")]);
        let after = load(&[
            ("backends", "[{metrics = {price = 0.2}}]"),
            (
                "metric_sources",
                "[{type = \"file\", path = \"/f\", metrics = {carbon = \"c\"}}]",
            ),
        ]);
        assert_eq!(before.changed_keys(&after), Vec::<&str>::new());
        let after = load(&[
            ("backends", "[{context = \"b\"}]"),
            ("defaults.hold_for", "1m"),
        ]);
        assert_eq!(
            before.changed_keys(&after),
            ["backends", "defaults.hold_for"]
        );
    }

    #[test]
    fn the_examples_of_the_manual_are_valid() {
        const MANUAL: &str = include_str!("../../../../docs/operate/metric-sources.md");
        let blocks = MANUAL.split("```toml\n").skip(1);
        let blocks = blocks.filter_map(|block| block.split("```").next());
        let blocks: Vec<&str> = blocks.filter(|block| block.contains("[[")).collect();
        assert!(blocks.len() > 5, "{blocks:?}");
        let directory = tempfile::tempdir().unwrap();
        let file = directory.path().join("node.toml");
        for block in blocks {
            let site = "site.name = \"a\"\nbackends = [{name = \"east\"}]\n";
            std::fs::write(&file, format!("{site}{}", block.replace("  ```", ""))).unwrap();
            let config = Config::load(Some(&file), vec![], &[]);
            let config = config.unwrap_or_else(|error| panic!("{error}\n{block}"));
            assert!(!config.metric_sources.is_empty(), "{block}");
        }
    }

    #[test]
    fn bad_metric_sources_say_what_to_do() {
        let error = |source: &str| {
            let flags = [
                ("site.name", "a"),
                ("metrics.pue", "1.2"),
                ("metric_sources", source),
            ];
            Config::load(None, vec![], &variables(&flags)).map_or_else(
                |error| error.to_string(),
                |config| format!("accepted: {:?}", config.metric_sources),
            )
        };
        let http = "type = \"prometheus\", url = \"http://localhost:9090\"";
        for (source, says) in [
            (
                format!("{{{http}, intervall = \"5s\", metrics = {{carbon = \"c\"}}}}"),
                "unknown key `metric_sources.intervall` from flag --metric_sources; did you mean `metric_sources.interval`?",
            ),
            (
                format!("{{{http}, metrics = {{carbon = {{qurey = \"c\"}}}}}}"),
                "did you mean `metric_sources.metrics.carbon.query`?",
            ),
            (
                "{type = \"promethues\", metrics = {}}".to_owned(),
                "`prometheus`",
            ),
            (
                "{type = \"prometheus\", metrics = {carbon = \"c\"}}".to_owned(),
                "`metric_sources` `prometheus`: url is missing",
            ),
            (
                format!("{{{http}, org = \"o\", metrics = {{carbon = \"c\"}}}}"),
                "org does not belong to the type prometheus",
            ),
            (
                "{type = \"http\", url = \"localhost:80/x\", metrics = {carbon = \"c\"}}"
                    .to_owned(),
                "write http://HOST:PORT",
            ),
            (
                "{type = \"http\", url = \"http://h/\", metrics = {carbon = \"$[\"}}".to_owned(),
                "has no JSON path",
            ),
            (
                "{type = \"influxdb\", url = \"http://h\", metrics = {carbon = \"c\"}}".to_owned(),
                "set either database",
            ),
            (
                format!("{{{http}, metrics = {{pue = \"c\"}}}}"),
                "also has a fixed value",
            ),
            (
                format!("{{{http}, metrics = {{\"east/pue\" = \"c\"}}}}"),
                "there is no backend `east`",
            ),
            (
                format!("{{{http}, metrics = {{carbon = {{query = \"c\", factor = 0}}}}}}"),
                "factor",
            ),
            (
                format!(
                    "{{{http}, metrics = {{carbon = \"c\"}}}}, {{name = \"b\", {http}, metrics = {{carbon = \"d\"}}}}"
                ),
                "`carbon` is read from `prometheus` and from `b`",
            ),
            (
                format!(
                    "{{{http}, metrics = {{carbon = \"c\"}}}}, {{{http}, metrics = {{erf = \"d\"}}}}"
                ),
                "has `prometheus` twice",
            ),
            (
                format!("{{{http}, metrics = {{carbon = \"c\"}}}}"),
                "accepted",
            ),
        ] {
            let text = error(&format!("[{source}]"));
            assert!(text.contains(says), "{source}: {text}");
        }
    }
}
