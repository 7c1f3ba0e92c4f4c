//! `[grid]`: public providers of carbon intensity and prices. Each is a row of data that expands
//! into `http` sources, which an operator could also write by hand.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use serde::Deserialize;

use crate::config::{MetricQuery, MetricSource, SourceKind};
use crate::zones::{self, GREAT_BRITAIN, Price, Zone};

/// The time limit of a request. Public services are slower than a site's own.
const TIMEOUT: Duration = Duration::from_secs(30);
/// Converts a price from EUR/MWh to EUR/kWh.
const PER_KWH: f64 = 0.001;

/// `[grid]`.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct GridConfig {
    /// The name of one of [`PROVIDERS`]. Without one, the node calls none.
    pub provider: Option<String>,
    /// The file with the token for the provider.
    pub token_file: Option<PathBuf>,
    /// An address that replaces the provider's own.
    pub url: Option<String>,
}

/// A public service with the data of grids.
#[derive(Debug)]
pub struct Provider {
    /// Its name in the configuration.
    pub name: &'static str,
    /// The address of its API.
    pub url: &'static str,
    /// The header for its token, if it needs one.
    pub token_header: Option<&'static str>,
    credit: &'static str,
    /// The time between two requests for a metric, well within the provider's limit.
    interval: Duration,
    feeds: &'static [Feed],
}

/// How a provider is asked for one metric.
#[derive(Debug)]
struct Feed {
    metric: &'static str,
    /// The provider's name for a site's zone. `None` if it lacks this metric there.
    zone: fn(&str) -> Option<String>,
    /// What follows the provider's address. `{zone}` stands for that name.
    path: &'static str,
    query: &'static str,
    forecast: Option<&'static str>,
    time: &'static str,
    factor: f64,
}

/// All providers. Those without a token come first.
pub const PROVIDERS: &[Provider] = &[
    Provider {
        name: "energy-charts",
        url: "https://api.energy-charts.info",
        token_header: None,
        credit: "Energy-Charts.info (Fraunhofer ISE), CC BY 4.0",
        interval: Duration::from_secs(300),
        feeds: &[
            Feed {
                metric: "carbon",
                zone: |name| Some(Zone::named(name)?.country().to_lowercase()),
                // Measurements arrive some hours late.
                path: "/co2eq?country={zone}&start={now-12h}&end={now+48h}",
                query: "$.co2eq",
                forecast: Some("$.co2eq_forecast"),
                time: "$.unix_seconds",
                factor: 1.0,
            },
            Feed {
                metric: "price",
                zone: |name| Some(Zone::named(name)?.bidding.to_owned()),
                path: "/price?bzn={zone}&start={now-2h}&end={now+48h}",
                query: "$.price",
                forecast: None,
                time: "$.unix_seconds",
                factor: PER_KWH,
            },
        ],
    },
    Provider {
        name: "neso",
        url: "https://api.carbonintensity.org.uk",
        token_header: None,
        credit: "Carbon Intensity API of the National Energy System Operator, CC BY 4.0",
        interval: Duration::from_secs(300),
        feeds: &[Feed {
            metric: "carbon",
            zone: |name| name.eq_ignore_ascii_case(GREAT_BRITAIN).then(String::new),
            path: "/intensity/{now-30m}/fw48h",
            query: "$.data[*].intensity.forecast",
            forecast: None,
            time: "$.data[*].from",
            factor: 1.0,
        }],
    },
    Provider {
        name: "electricity-maps",
        url: "https://api.electricitymaps.com",
        token_header: Some("auth-token"),
        credit: "Electricity Maps (electricitymaps.com), under the terms of your plan",
        interval: Duration::from_secs(600),
        // Without `disableCallerLookup`, an unknown zone may get the data of the caller's place.
        feeds: &[
            Feed {
                metric: "carbon",
                zone: |name| match Zone::named(name) {
                    Some(zone) => Some(zone.key.to_owned()),
                    None => zones::has_form(name).then(|| name.to_uppercase()),
                },
                path: "/v4/carbon-intensity/forecast?zone={zone}&disableCallerLookup=true",
                query: "$.forecast[*].carbonIntensity",
                forecast: None,
                time: "$.forecast[*].datetime",
                factor: 1.0,
            },
            Feed {
                metric: "price",
                zone: |name| Some(Zone::named(name)?.key.to_owned()),
                path: "/v4/price-day-ahead/combined?zone={zone}&disableCallerLookup=true",
                // Prices are in the currency of their market, and only euros can be compared.
                query: "$.data[?@.unit == 'EUR/MWh'].value",
                forecast: None,
                time: "$.data[?@.unit == 'EUR/MWh'].datetime",
                factor: PER_KWH,
            },
        ],
    },
];

impl Provider {
    /// The providers that have data of a zone.
    pub fn of_zone(zone: &str) -> Vec<&'static Self> {
        let all = PROVIDERS.iter();
        all.filter(|one| !one.metrics(zone).is_empty()).collect()
    }

    /// The metrics that it has of a zone.
    pub fn metrics(&self, zone: &str) -> Vec<&'static str> {
        let feeds = self.feeds.iter().filter(|feed| (feed.zone)(zone).is_some());
        feeds.map(|feed| feed.metric).collect()
    }

    /// Whose data a site in this zone gets, and under which terms.
    pub fn credit(&self, zone: &str) -> String {
        let zone = Zone::named(zone).filter(|_| self.name == "energy-charts");
        let prices = match zone.map(|zone| zone.price) {
            None => "",
            Some(Price::Open) => "; prices from Bundesnetzagentur | SMARD.de, CC BY 4.0",
            Some(Price::Restricted) => {
                "; the prices of this zone are for private and internal use only, and all members of the federation see them"
            }
        };
        format!("{}{prices}", self.credit)
    }

    fn source(&self, feed: &Feed, zone: &str, config: &GridConfig) -> Option<MetricSource> {
        let base = config.url.as_deref().unwrap_or(self.url);
        let path = feed.path.replace("{zone}", &(feed.zone)(zone)?);
        let query = MetricQuery {
            query: feed.query.to_owned(),
            factor: feed.factor,
            time: Some(feed.time.to_owned()),
            forecast: feed.forecast.map(str::to_owned),
        };
        Some(MetricSource {
            name: format!("{}-{}", self.name, feed.metric),
            kind: SourceKind::Http,
            url: Some(format!("{}{path}", base.trim_end_matches('/'))),
            path: None,
            interval: self.interval,
            timeout: Some(TIMEOUT),
            metrics: BTreeMap::from([(feed.metric.to_owned(), query)]),
            token_file: config.token_file.clone(),
            token_header: self.token_header.map(str::to_owned),
            headers: BTreeMap::new(),
            user: None,
            password_file: None,
            ca_file: None,
            database: None,
            org: None,
            table: None,
            comparison_column: None,
            value_column: None,
        })
    }
}

fn names<'a>(providers: impl IntoIterator<Item = &'a Provider>) -> String {
    let names = providers.into_iter().map(|provider| provider.name);
    names.collect::<Vec<_>>().join(" or ")
}

impl GridConfig {
    /// The configured provider, if it exists.
    pub fn chosen(&self) -> Option<&'static Provider> {
        let name = self.provider.as_deref()?;
        PROVIDERS.iter().find(|provider| provider.name == name)
    }

    /// The sources for a site in this zone, one for each metric.
    ///
    /// # Errors
    /// The key that cannot be used, and what to write instead.
    pub fn sources(&self, zone: &str) -> Result<Vec<MetricSource>, (&'static str, String)> {
        let Some(provider) = self.chosen() else {
            let problem = match &self.provider {
                Some(name) => format!("is `{}`", name.escape_debug()),
                None if self.token_file.is_none() && self.url.is_none() => return Ok(Vec::new()),
                None => "is not set, but other keys of `grid` are".to_owned(),
            };
            let problem = format!("{problem}: write {}", names(PROVIDERS));
            return Err(("grid.provider", problem));
        };
        let name = provider.name;
        let feeds = provider.feeds.iter();
        let sources = Vec::from_iter(feeds.filter_map(|feed| provider.source(feed, zone, self)));
        if sources.is_empty() {
            let problem = match zones::doubt(zone) {
                _ if zone.is_empty() => "needs site.location.grid_zone, such as DE or NO1".into(),
                Some(doubt) => format!("cannot use site.location.grid_zone: {doubt}"),
                None => format!(
                    "is {name}, which has no data of the zone {zone}: write {}",
                    names(Provider::of_zone(zone))
                ),
            };
            return Err(("grid.provider", problem));
        }
        if provider.token_header.is_some() != self.token_file.is_some() {
            let problem = match self.token_file {
                Some(_) => format!("is set, but {name} takes no token: remove it"),
                None => format!("is not set: name a file with your token for {name}"),
            };
            return Err(("grid.token_file", problem));
        }
        let has_query = |url: &&String| url.contains(['?', '#']);
        let is_valid = sources.iter().all(|source| source.check().is_ok());
        match self.url.as_ref().filter(|url| !is_valid || has_query(url)) {
            None => Ok(sources),
            Some(_) => Err((
                "grid.url",
                "cannot be used: write http://HOST:PORT or https://HOST/PATH, without a password or a query".to_owned(),
            )),
        }
    }
}

#[cfg(test)]
mod tests;
