//! Checks that a configuration can be used.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use krake_model::report::BACKENDS_MAX;

use krake_model::ids::{LABEL_FORM, is_dns_label};

use crate::{Config, ConfigError};

/// The largest size of a text about the site or the federation, in bytes.
const TEXT_BYTES_MAX: usize = 253;
/// The largest number of namespaces in `site.home_for`. Every node has them in memory.
const HOME_FOR_MAX: usize = 200;
/// The most watts of a core, a GiB or a device. A larger number has the wrong unit.
const WATTS_MAX: f64 = 10_000.0;
/// The longest wait that can be configured.
const DURATION_MAX: Duration = Duration::from_secs(7 * 24 * 3600);

impl Config {
    /// The metrics whose values the site gives, without their backends.
    pub fn metric_names(&self) -> BTreeSet<&str> {
        let backends = self.backends.iter().flat_map(|one| one.metrics.keys());
        let sources = self.metric_sources.iter();
        let sources = sources.flat_map(|source| source.metrics.keys());
        let names = self.metrics.keys().chain(backends).chain(sources);
        let metric = |name: &'_ String| name.rfind('/').map_or(0, |slash| slash + 1);
        names.map(|name| &name[metric(name)..]).collect()
    }

    /// Checks that no metric whose value the site gives is a mistyped one of a new federation. It
    /// may be one that the federation defines later.
    ///
    /// # Errors
    /// When a name resembles that of a defined metric.
    pub fn check_metrics(
        &self,
        definitions: &BTreeMap<String, krake_model::MetricDefinition>,
    ) -> Result<(), ConfigError> {
        let is_mistyped = |name: &&str| {
            let mistakes = (name.len().saturating_sub(1) / 3).min(2);
            let mut known = definitions.keys();
            !definitions.contains_key(*name)
                && known.any(|known| strsim::damerau_levenshtein(known, name) <= mistakes)
        };
        match self.metric_names().into_iter().find(is_mistyped) {
            None => Ok(()),
            Some(name) => Err(ConfigError::Invalid {
                key: "metrics",
                problem: format!(
                    "has an {}",
                    krake_spec::constraint::unknown_metric(name, definitions)
                ),
            }),
        }
    }

    fn check_waits(&self) -> Result<(), ConfigError> {
        let (defaults, limits) = (&self.defaults, &self.limits);
        let tenth = Duration::from_millis(100);
        let seconds = Duration::from_secs;
        for (key, value, least) in [
            ("defaults.detect_after", defaults.detect_after, seconds(3)),
            ("defaults.ready_timeout", defaults.ready_timeout, seconds(1)),
            (
                "defaults.reschedule_interval",
                defaults.reschedule_interval,
                seconds(1),
            ),
            ("defaults.hold_for", defaults.hold_for, seconds(0)),
            (
                "defaults.max_metric_age",
                defaults.max_metric_age,
                seconds(1),
            ),
            ("limits.report_interval", limits.report_interval, tenth),
            ("limits.reservation_ttl", limits.reservation_ttl, seconds(1)),
            ("limits.reserve_after", limits.reserve_after, seconds(0)),
        ] {
            if value < least || value > DURATION_MAX {
                return Err(ConfigError::Invalid {
                    key,
                    problem: format!(
                        "is {}: it must be between {} and 7days",
                        humantime::format_duration(value),
                        humantime::format_duration(least)
                    ),
                });
            }
        }
        Ok(())
    }

    pub(crate) fn check_accounting(&self) -> Result<(), ConfigError> {
        for (key, watts) in [
            ("watts.core", self.watts.core),
            ("watts.gib", self.watts.gib),
            ("watts.gpu", self.watts.gpu),
        ] {
            if !(0.0..=WATTS_MAX).contains(&watts) {
                let problem = format!("is {watts}: it must be between 0 and {WATTS_MAX}");
                return Err(ConfigError::Invalid { key, problem });
            }
        }
        for (name, watts) in &self.watts.devices {
            if !(0.0..=WATTS_MAX).contains(watts) {
                let problem =
                    format!("has \"{name}\" = {watts}: it must be between 0 and {WATTS_MAX}");
                return Err(ConfigError::Invalid {
                    key: "watts",
                    problem,
                });
            }
        }
        let is_name = |name: &String| {
            !name.is_empty()
                && name
                    .chars()
                    .all(|c| c.is_ascii_alphanumeric() || "_-".contains(c))
                && !name.starts_with(|c: char| c.is_ascii_digit())
        };
        for (key, name) in [
            ("power.limit", &self.power.limit),
            ("power.wanted", &self.power.wanted),
        ] {
            if let Some(name) = name.as_ref().filter(|name| !is_name(name)) {
                let usual = key.replace('.', "_");
                let problem = format!(
                    "is `{name}`: write the name of a metric, such as {usual}, and give that its watts"
                );
                return Err(ConfigError::Invalid { key, problem });
            }
        }
        let hours = Duration::from_millis(100)..=Duration::from_secs(3600);
        match self.testnet.hour {
            Some(hour) if !hours.contains(&hour) => Err(ConfigError::Invalid {
                key: "testnet.hour",
                problem: "must be between 100ms and 1h".to_owned(),
            }),
            _ => Ok(()),
        }
    }

    /// Checks what the whole federation sees of the site. Texts must be printable.
    fn check_texts(&self) -> Result<(), ConfigError> {
        let location = &self.site.location;
        for (key, text) in [
            ("federation.name", &self.federation.name),
            ("site.operator", &self.site.operator),
            ("site.location.place", &location.place),
            ("site.location.country", &location.country),
            ("site.location.grid_zone", &location.grid_zone),
        ] {
            if text.len() > TEXT_BYTES_MAX || text.contains(char::is_control) {
                return Err(ConfigError::Invalid {
                    key,
                    problem: format!(
                        "must have at most {TEXT_BYTES_MAX} bytes and no control characters"
                    ),
                });
            }
        }
        if self.federation.name.is_empty() {
            return Err(ConfigError::Invalid {
                key: "federation.name",
                problem: "must not be empty".to_owned(),
            });
        }
        for (key, degrees, most) in [
            ("site.location.latitude", location.latitude, 90.0),
            ("site.location.longitude", location.longitude, 180.0),
        ] {
            // This also refuses NaN.
            if !(-most..=most).contains(&degrees) {
                return Err(ConfigError::Invalid {
                    key,
                    problem: format!("is {degrees:?}: write degrees from -{most} to {most}"),
                });
            }
        }
        self.check_home_for()?;
        self.check_gateway()
    }

    fn check_gateway(&self) -> Result<(), ConfigError> {
        let checked = self
            .gateway
            .as_ref()
            .map_or(Ok(()), |gateway| gateway.check());
        checked.map_err(|(key, problem)| ConfigError::Invalid {
            key,
            problem: problem.to_owned(),
        })
    }

    fn check_addresses(&self) -> Result<(), ConfigError> {
        let invalid = |key, problem: String| Err(ConfigError::Invalid { key, problem });
        let is_wrong = |address: &&String| {
            let url = reqwest::Url::parse(&format!("https://{address}"));
            let port = address
                .rsplit_once(':')
                .and_then(|(_, port)| port.parse::<u16>().ok());
            url.is_err() || port.is_none() || address.contains(['/', '@', '?', '#'])
        };
        for (key, addresses, port) in [
            ("api.advertise", &self.api.advertise, 7443),
            ("peers.advertise", &self.peers.advertise, 7444),
        ] {
            if let Some(address) = addresses.iter().find(is_wrong) {
                let example = format!("krake.example.org:{port}");
                return invalid(
                    key,
                    format!("has `{address}`: write HOST:PORT, such as {example}"),
                );
            }
        }
        if self.api.tls_cert_file.is_some() != self.api.tls_key_file.is_some() {
            let problem = "and `api.tls_cert_file` belong together: set both, or none";
            return invalid("api.tls_key_file", problem.into());
        }
        if self.peers.listen.is_empty() {
            return invalid(
                "peers.listen",
                "is empty: other nodes must be able to reach this one; write [\"0.0.0.0:7444\"]"
                    .into(),
            );
        }
        for (key, addresses, example) in [
            ("api.listen", &self.api.listen, "127.0.0.1:7443"),
            ("peers.listen", &self.peers.listen, "0.0.0.0:7444"),
        ] {
            let is_wrong = |address: &&String| address.parse::<SocketAddr>().is_err();
            if let Some(address) = addresses.iter().find(is_wrong) {
                return invalid(
                    key,
                    format!(
                        "has `{address}`: write IP:PORT, such as {example}; names are not looked up"
                    ),
                );
            }
        }
        let any = self.peers.advertise.iter().find(|address| {
            let parsed = address.parse::<SocketAddr>();
            parsed.is_ok_and(|at| at.ip().is_unspecified()) || address.ends_with(":0")
        });
        if let Some(address) = any {
            return invalid(
                "peers.advertise",
                format!(
                    "has `{address}`, which other nodes cannot reach: write the address at which other sites reach this node"
                ),
            );
        }
        let is_place = |address: &str| {
            let parts = address.rsplit_once(':');
            parts.is_some_and(|(host, port)| !host.is_empty() && port.parse::<u16>().is_ok())
        };
        let mut contacts = self.peers.contacts.iter();
        if let Some((site, address)) = contacts.find(|(_, address)| !is_place(address)) {
            return invalid(
                "peers.contacts",
                format!("has `{address}` for {site}: write HOST:PORT, such as 203.0.113.9:7444"),
            );
        }
        Ok(())
    }

    pub(crate) fn check(&self) -> Result<(), ConfigError> {
        let invalid = |key, problem: String| Err(ConfigError::Invalid { key, problem });
        if self.site.name.is_empty() {
            return invalid(
                "site.name",
                "is not set: run `krake-node setup`, or name the configuration file (--config FILE or KRAKE_NODE_CONFIG), and give the site a name there, such as `dresden`".into(),
            );
        }
        if !is_dns_label(&self.site.name) {
            return invalid(
                "site.name",
                format!("is `{}`: {LABEL_FORM}", self.site.name),
            );
        }
        self.check_addresses()?;
        let metrics = self.all_metrics();
        if let Some((name, _)) = metrics.iter().find(|(_, value)| !value.is_finite()) {
            return invalid(
                "metrics",
                format!("has `{name}`, which is not a finite number"),
            );
        }
        if self.federation.shards == 0
            || u32::from(self.federation.shards) + 1 > krake_model::Revision::GROUPS_MAX
        {
            return invalid("federation.shards", "must be between 1 and 1023".into());
        }
        if let Err(error) = tracing_subscriber::EnvFilter::try_new(&self.node.log) {
            return invalid(
                "node.log",
                format!(
                    "is `{}`, which is no filter such as info,krake_node=debug: {error}",
                    self.node.log
                ),
            );
        }
        self.check_backends()?;
        self.check_metric_sources()?;
        self.check_waits()?;
        self.check_texts()?;
        self.device_limits()?;
        self.capacity_limit().map(|_| ())
    }

    fn check_home_for(&self) -> Result<(), ConfigError> {
        let invalid = |problem: String| {
            Err(ConfigError::Invalid {
                key: "site.home_for",
                problem,
            })
        };
        let namespaces = self.site.home_for.as_deref().unwrap_or_default();
        if namespaces.len() > HOME_FOR_MAX {
            return invalid(format!(
                "has {} namespaces: at most {HOME_FOR_MAX} are possible",
                namespaces.len()
            ));
        }
        match namespaces.iter().find(|name| !is_dns_label(name)) {
            None => Ok(()),
            Some(name) => invalid(format!(
                "has `{name}`, which cannot be a namespace: {LABEL_FORM}"
            )),
        }
    }

    fn check_backends(&self) -> Result<(), ConfigError> {
        let invalid = |problem: String| {
            Err(ConfigError::Invalid {
                key: "backends",
                problem,
            })
        };
        if self.backends.len() > BACKENDS_MAX {
            return invalid(format!("has more than {BACKENDS_MAX}"));
        }
        let mut names = BTreeSet::new();
        for backend in &self.backends {
            if !names.insert(&backend.name) {
                return invalid(format!("has `{}` twice", backend.name));
            }
            if let Err(problem) = backend.driver.check() {
                return invalid(format!("`{}`: {problem}", backend.name));
            }
            if backend.lost_after.is_some_and(|time| time > DURATION_MAX) {
                return invalid(format!(
                    "`{}`: lost_after must be at most 7days",
                    backend.name
                ));
            }
            let mut namespaces = backend.namespaces.iter();
            if let Some(namespace) = namespaces.find(|name| !is_dns_label(name)) {
                return invalid(format!(
                    "`{}`: namespaces has `{namespace}`, which cannot be a namespace: {LABEL_FORM}",
                    backend.name
                ));
            }
        }
        Ok(())
    }
}
