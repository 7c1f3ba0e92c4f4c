//! `[[metric_sources]]`: systems from which the site reads the values of its metrics.

use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;
use std::time::Duration;

use http::{HeaderMap, HeaderName, HeaderValue, Uri};
use krake_model::ids::{LABEL_FORM, is_dns_label};
use krake_model::report::PUSHED;
use krake_model::time::{duration, some_duration};
use serde::de::value::MapAccessDeserializer;
use serde::de::{self, MapAccess, Visitor};
use serde::{Deserialize, Deserializer};

/// The longest query in bytes.
const QUERY_BYTES_MAX: usize = 4096;
/// The longest name of a metric in bytes, without its backend.
const NAME_BYTES_MAX: usize = 63;
/// Time between two requests, if the source does not say.
const INTERVAL: Duration = Duration::from_secs(30);
/// Time limit of a request, if the source does not say.
const TIMEOUT: Duration = Duration::from_secs(10);
/// The shortest interval. Sites report their values at most a few times a second.
const INTERVAL_MIN: Duration = Duration::from_secs(1);
/// The longest interval.
const INTERVAL_MAX: Duration = Duration::from_secs(24 * 3600);

/// The keys of a source with their help texts, for `krake-node config keys` and suggestions.
pub const SOURCE_KEYS: &[(&str, &str)] = &[
    ("name", "Name of the source (default: its type)"),
    ("type", "prometheus, influxdb, ksqldb, http or file"),
    (
        "url",
        "http:// or https:// address of the server, or of the document for type http, where it may have times such as {now} and {now+48h}",
    ),
    ("path", "The file, for type file"),
    ("interval", "Time between two requests (default: 30s)"),
    (
        "timeout",
        "Time limit of a request (default: 10s, at most the interval)",
    ),
    (
        "metrics",
        "Table: METRIC or \"BACKEND/METRIC\" = a query, or {query, factor, time, forecast}",
    ),
    (
        "token_file",
        "File with a token for the server; it is read again when it changes",
    ),
    (
        "token_header",
        "Header for the token, for type http (default: Authorization, as a bearer token)",
    ),
    (
        "headers",
        "Table of further headers for the server, such as X-Scope-OrgID",
    ),
    ("user", "User name for the server"),
    (
        "password_file",
        "File with the user's password; it is read again when it changes",
    ),
    (
        "ca_file",
        "PEM file with the certificates that may sign the server's (default: those of the system)",
    ),
    ("database", "Database of InfluxDB 1.x, queried in InfluxQL"),
    ("org", "Organisation in InfluxDB 2.x, queried in Flux"),
    ("table", "Table of ksqlDB that has the metrics"),
    (
        "comparison_column",
        "Column of ksqlDB's table with the metrics' names",
    ),
    (
        "value_column",
        "Column of ksqlDB's table with the metrics' values",
    ),
];

/// The keys of a metric that is given as a table.
pub const QUERY_KEYS: &[&str] = &["query", "factor", "time", "forecast"];

/// What kind of system a source is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum SourceKind {
    /// A Prometheus server, or one with its query API.
    Prometheus,
    /// InfluxDB 1.x or 2.x.
    Influxdb,
    /// ksqlDB, which makes tables of Kafka topics.
    Ksqldb,
    /// A document on a web server.
    Http,
    /// A file on this machine.
    File,
}

impl fmt::Display for SourceKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Prometheus => "prometheus",
            Self::Influxdb => "influxdb",
            Self::Ksqldb => "ksqldb",
            Self::Http => "http",
            Self::File => "file",
        })
    }
}

/// One of `[[metric_sources]]`. [`SOURCE_KEYS`] describes the keys.
#[derive(Clone, Debug, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
#[allow(missing_docs, reason = "SOURCE_KEYS has the descriptions")]
pub struct MetricSource {
    #[serde(default)]
    pub name: String,
    #[serde(rename = "type")]
    pub kind: SourceKind,
    #[serde(default)]
    pub url: Option<String>,
    #[serde(default)]
    pub path: Option<PathBuf>,
    #[serde(default = "default_interval", deserialize_with = "duration")]
    pub interval: Duration,
    #[serde(default, deserialize_with = "some_duration")]
    pub timeout: Option<Duration>,
    pub metrics: BTreeMap<String, MetricQuery>,
    #[serde(default)]
    pub token_file: Option<PathBuf>,
    #[serde(default)]
    pub token_header: Option<String>,
    #[serde(default)]
    pub headers: BTreeMap<String, String>,
    #[serde(default)]
    pub user: Option<String>,
    #[serde(default)]
    pub password_file: Option<PathBuf>,
    #[serde(default)]
    pub ca_file: Option<PathBuf>,
    #[serde(default)]
    pub database: Option<String>,
    #[serde(default)]
    pub org: Option<String>,
    #[serde(default)]
    pub table: Option<String>,
    #[serde(default)]
    pub comparison_column: Option<String>,
    #[serde(default)]
    pub value_column: Option<String>,
}

fn default_interval() -> Duration {
    INTERVAL
}

/// How a source is asked for a metric.
#[derive(Clone, Debug, PartialEq)]
pub struct MetricQuery {
    /// The query, in the language of the source.
    pub query: String,
    /// The value is multiplied by this, to convert it to the metric's unit.
    pub factor: f64,
    /// Where the source has the time of the measurement.
    pub time: Option<String>,
    /// A second list for the same times, whose values count where the first one has none.
    pub forecast: Option<String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct QueryTable {
    query: String,
    #[serde(default = "one")]
    factor: f64,
    #[serde(default)]
    time: Option<String>,
    #[serde(default)]
    forecast: Option<String>,
}

fn one() -> f64 {
    1.0
}

impl<'de> Deserialize<'de> for MetricQuery {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct TextOrTable;

        impl<'de> Visitor<'de> for TextOrTable {
            type Value = MetricQuery;

            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("a query, or a table {query, factor, time, forecast}")
            }

            fn visit_str<E: de::Error>(self, query: &str) -> Result<MetricQuery, E> {
                Ok(MetricQuery {
                    query: query.to_owned(),
                    factor: 1.0,
                    time: None,
                    forecast: None,
                })
            }

            fn visit_map<A: MapAccess<'de>>(self, map: A) -> Result<MetricQuery, A::Error> {
                let table = QueryTable::deserialize(MapAccessDeserializer::new(map))?;
                Ok(MetricQuery {
                    query: table.query,
                    factor: table.factor,
                    time: table.time,
                    forecast: table.forecast,
                })
            }
        }

        deserializer.deserialize_any(TextOrTable)
    }
}

impl MetricSource {
    /// The name for people: the type, if the source has no name of its own.
    pub fn title(&self) -> String {
        if self.name.is_empty() {
            self.kind.to_string()
        } else {
            self.name.clone()
        }
    }

    /// The time limit of a request.
    pub fn time_limit(&self) -> Duration {
        self.timeout.unwrap_or(TIMEOUT).min(self.interval)
    }

    /// The configured headers.
    pub(crate) fn header_map(&self) -> Result<HeaderMap, String> {
        let header = |(name, value): (&String, &String)| {
            let header = HeaderName::try_from(name)
                .ok()
                .zip(HeaderValue::try_from(value).ok());
            header.ok_or_else(|| {
                format!(
                    "headers: `{}` cannot be sent: write NAME = \"VALUE\" on one line",
                    name.escape_debug()
                )
            })
        };
        self.headers.iter().map(header).collect()
    }

    /// Checks all keys.
    ///
    /// # Errors
    /// What is wrong, and what to write instead.
    pub fn check(&self) -> Result<(), String> {
        if !is_dns_label(&self.title()) {
            return Err(format!("cannot be a name: {LABEL_FORM}"));
        }
        if self.title() == PUSHED {
            return Err("is the name for values from `krake-node metrics`: choose another".into());
        }
        if !(INTERVAL_MIN..=INTERVAL_MAX).contains(&self.interval) {
            return Err("interval must be between 1s and 1day".into());
        }
        if self.timeout.is_some_and(|time| time.is_zero()) {
            return Err("timeout must be longer than 0s".into());
        }
        self.check_keys()?;
        self.check_url()?;
        self.header_map()?;
        if self.metrics.is_empty() {
            return Err("metrics is empty: name at least one".into());
        }
        let mut metrics = self.metrics.iter();
        metrics.try_for_each(|(name, query)| {
            self.check_metric(name, query)
                .map_err(|problem| format!("metrics: `{name}` {problem}"))
        })
    }

    /// Checks that the source has the keys that its type needs, and no others.
    fn check_keys(&self) -> Result<(), String> {
        use SourceKind::{File, Http, Influxdb, Ksqldb, Prometheus};
        let servers = &[Prometheus, Influxdb, Ksqldb, Http][..];
        for (key, is_given, kinds) in [
            ("url", self.url.is_some(), servers),
            ("path", self.path.is_some(), &[File]),
            ("token_file", self.token_file.is_some(), servers),
            ("token_header", self.token_header.is_some(), &[Http]),
            ("headers", !self.headers.is_empty(), servers),
            ("user", self.user.is_some(), servers),
            ("password_file", self.password_file.is_some(), servers),
            ("ca_file", self.ca_file.is_some(), servers),
            ("database", self.database.is_some(), &[Influxdb]),
            ("org", self.org.is_some(), &[Influxdb]),
            ("table", self.table.is_some(), &[Ksqldb]),
            (
                "comparison_column",
                self.comparison_column.is_some(),
                &[Ksqldb],
            ),
            ("value_column", self.value_column.is_some(), &[Ksqldb]),
        ] {
            if is_given && !kinds.contains(&self.kind) {
                return Err(format!("{key} does not belong to the type {}", self.kind));
            }
        }
        let missing = match self.kind {
            File if self.path.is_none() => "path",
            Prometheus | Influxdb | Ksqldb | Http if self.url.is_none() => "url",
            _ => "",
        };
        if !missing.is_empty() {
            return Err(format!("{missing} is missing"));
        }
        if self.kind == Influxdb && self.database.is_some() == self.org.is_some() {
            return Err(
                "set either database (InfluxDB 1.x, InfluxQL) or org (InfluxDB 2.x, Flux)".into(),
            );
        }
        let columns = [&self.table, &self.comparison_column, &self.value_column];
        let given = columns.iter().filter(|column| column.is_some()).count();
        if given != 0 && given != columns.len() {
            return Err("set all of table, comparison_column and value_column, or none".into());
        }
        if self.user.is_some() != self.password_file.is_some() {
            return Err("set both user and password_file, or none".into());
        }
        if self.user.is_some() && self.token_file.is_some() {
            return Err("set either user and password_file or token_file".into());
        }
        if let Some(header) = &self.token_header
            && (self.token_file.is_none() || HeaderName::try_from(header).is_err())
        {
            return Err("token_header must be a header's name, and needs token_file".into());
        }
        Ok(())
    }

    fn check_url(&self) -> Result<(), String> {
        let Some(url) = &self.url else {
            return Ok(());
        };
        let parsed = match self.kind {
            SourceKind::Http => crate::address::at(url, crate::now())?.parse::<Uri>().ok(),
            _ => url.parse().ok(),
        };
        let scheme = parsed.as_ref().and_then(Uri::scheme_str);
        let authority = parsed.as_ref().and_then(Uri::authority);
        let (Some("http" | "https"), Some(authority)) = (scheme, authority) else {
            return Err(format!(
                "url is `{url}`: write http://HOST:PORT or https://HOST"
            ));
        };
        if authority.as_str().contains('@') {
            return Err("url has a password: set user and password_file instead".into());
        }
        let has_query = parsed.as_ref().is_some_and(|url| url.query().is_some());
        if has_query && self.kind != SourceKind::Http {
            return Err("url has a query: leave out what follows the `?`".into());
        }
        if self.ca_file.is_some() && scheme == Some("http") {
            return Err("ca_file needs a url with https://".into());
        }
        Ok(())
    }

    fn check_metric(&self, name: &str, given: &MetricQuery) -> Result<(), String> {
        let metric = name.split_once('/').map_or(name, |(_, metric)| metric);
        let is_printable = |c: char| !c.is_control() && !c.is_whitespace() && c != '/';
        if metric.is_empty() || metric.len() > NAME_BYTES_MAX || !metric.chars().all(is_printable) {
            return Err("cannot be a metric: write METRIC or BACKEND/METRIC".into());
        }
        let is_path = matches!(self.kind, SourceKind::Http | SourceKind::File);
        if given.forecast.is_some() && !(is_path && given.time.is_some()) {
            return Err("has forecast, which needs time, and the type http or file".into());
        }
        let queries = [
            Some(&given.query),
            given.time.as_ref(),
            given.forecast.as_ref(),
        ];
        for query in queries.into_iter().flatten() {
            if query.trim().is_empty() || query.len() > QUERY_BYTES_MAX {
                return Err(format!(
                    "has a query of {} bytes: write 1 to {QUERY_BYTES_MAX}",
                    query.len()
                ));
            }
            if is_path
                && query.starts_with('$')
                && let Err(error) = jsonpath_rust::parser::parse_json_path(query)
            {
                let reason = error.to_string().replace('\n', " ");
                return Err(format!("has no JSON path: {reason}"));
            }
        }
        if !given.factor.is_finite() || given.factor == 0.0 {
            return Err("has a factor that is no finite number other than 0".into());
        }
        let knows_time = matches!(self.kind, SourceKind::Influxdb | SourceKind::Ksqldb);
        if given.time.is_some() && knows_time {
            return Err(format!(
                "has time, which the type {} does not need",
                self.kind
            ));
        }
        if self.kind == SourceKind::Ksqldb && self.table.is_none() && !is_select(&given.query) {
            return Err("is no SELECT statement: write one, or set table".into());
        }
        Ok(())
    }
}

/// Whether a query for ksqlDB is a whole statement, not a metric's name in the table.
pub fn is_select(query: &str) -> bool {
    let start = query.trim_start().get(..7);
    start.is_some_and(|start| start.trim_end().eq_ignore_ascii_case("select"))
}
