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
use krake_metric_sources::grid::GridConfig;
use krake_model::member::Location;
use krake_model::resources::{parse_quantity, parse_quantity_millis};
use krake_model::time::{duration, some_duration};
use krake_model::volume::Retention;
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
    /// Systems from which the site reads the values of other metrics. A configuration that was
    /// loaded also has those of `grid` here.
    pub metric_sources: Vec<MetricSource>,
    /// The public provider of the carbon intensity and the price in the site's grid zone.
    pub grid: GridConfig,
    /// Upper limits of the capacity that the site offers of each backend.
    pub capacity: CapacityConfig,
    /// The power of a core, a GiB and each device, for estimates of energy.
    pub watts: krake_savings::Watts,
    /// The metrics with which the operator steers the site's power.
    pub power: PowerConfig,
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
    /// Whether its users trust each other, so that it closes no namespace.
    pub open: bool,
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
    /// The DNS server that it asks for the proofs of host names.
    pub resolver: Option<SocketAddr>,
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
            resolver: None,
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
    /// How long volumes are kept that no application uses any more.
    #[serde(default, deserialize_with = "retention")]
    pub keep_volumes_for: Retention,
}

fn retention<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Retention, D::Error> {
    let text = String::deserialize(deserializer)?;
    let time = humantime::parse_duration(&text).ok();
    match time.filter(|time| (1..100 * 365 * 86_400).contains(&time.as_secs())) {
        None if text != "forever" => Err(serde::de::Error::custom(format!(
            "`{text}` is neither a time such as 30d or 12h, of at least 1s, nor `forever`"
        ))),
        time => Ok(time.map_or(Retention::Forever, Retention::For)),
    }
}

fn default_backend_name() -> String {
    "default".to_owned()
}

/// `[capacity]`.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct CapacityConfig {
    /// A quantity such as `64` or `500m`.
    pub cpu: Option<String>,
    /// A quantity such as `256Gi`.
    pub memory: Option<String>,
    /// A count.
    pub pods: Option<u64>,
    /// The most devices of each resource that the federation's pods may request.
    #[serde(flatten)]
    pub devices: BTreeMap<String, Value>,
}

/// `[power]`.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct PowerConfig {
    /// The metric with the watts that the federation's applications may draw.
    pub limit: Option<String>,
    /// The metric with the watts that they should draw.
    pub wanted: Option<String>,
}

impl PowerConfig {
    /// Whether it names a metric. That one needs no definition.
    pub fn names(&self, metric: &str) -> bool {
        self.limit
            .iter()
            .chain(&self.wanted)
            .any(|one| one == metric)
    }
}

/// `[federation]`.
#[derive(Clone, Debug, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct FederationConfig {
    /// The name of a new federation.
    pub name: String,
    /// The number of shards of a new federation.
    pub shards: u16,
    /// Whether a new or restored federation limits each socket to its site.
    pub limit_operators: Option<bool>,
}

impl Default for FederationConfig {
    fn default() -> Self {
        Self {
            name: "krake".to_owned(),
            shards: 64,
            limit_operators: None,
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
    /// How long smaller applications may overtake the head of a queue. After that time, the site
    /// reserves freed capacity for it.
    #[serde(deserialize_with = "duration")]
    pub reserve_after: Duration,
}

impl Default for LimitsConfig {
    fn default() -> Self {
        Self {
            report_interval: Duration::from_secs(5),
            reservation_ttl: Duration::from_secs(30),
            reserve_after: Duration::from_secs(300),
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
    /// A file with the start and the end of the played day. Reports stay between them.
    pub day_file: Option<PathBuf>,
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
        let mut config: Self = Value::Table(tree.clone())
            .try_into()
            .map_err(|e| ConfigError::Value(Box::new(e)))?;
        config.check()?;
        config.add_grid_sources()?;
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
            .filter(|key| !key.starts_with("gateway.") && !key.starts_with("grid."));
        let devices = [
            ("capacity", self.capacity.devices != other.capacity.devices),
            ("watts", self.watts.devices != other.watts.devices),
        ];
        keys.filter(|key| !matches!(*key, "metrics" | "metric_sources"))
            .filter(|key| value_at(&before, key) != value_at(&after, key))
            .chain(
                devices
                    .into_iter()
                    .filter_map(|(key, differs)| differs.then_some(key)),
            )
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

    /// The most devices of each resource that the site offers of each backend.
    ///
    /// # Errors
    /// When one is no count.
    pub fn device_limits(&self) -> Result<BTreeMap<std::sync::Arc<str>, u64>, ConfigError> {
        let read = |(name, value): (&String, &Value)| {
            let count = match value {
                Value::String(text) => text.parse().ok(),
                other => other.as_integer().and_then(|count| count.try_into().ok()),
            };
            let problem = || format!("has \"{name}\" = {value}: write a whole number from 0");
            let invalid = || ConfigError::Invalid {
                key: "capacity",
                problem: problem(),
            };
            Ok((name.as_str().into(), count.ok_or_else(invalid)?))
        };
        self.capacity.devices.iter().map(read).collect()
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
mod tests;
