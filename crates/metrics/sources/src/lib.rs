//! Reads the values of metrics from the systems that a site already has: Prometheus, InfluxDB,
//! ksqlDB, documents on a web server, and files.
//!
//! [`config`] describes a source, and [`ask`] asks one. [`values`] keeps a site's values from all
//! origins, and [`units`] checks that they are plausible. [`grid`] makes the sources of public
//! providers for a site in one of the [`zones`]. The other files read the answers of each type,
//! without any IO.

mod address;
mod answer;
pub mod ask;
mod client;
pub mod config;
mod document;
mod exposition;
mod flux;
pub mod grid;
mod influxql;
mod ksqldb;
mod prometheus;
#[cfg(test)]
mod tests;
pub mod units;
pub mod values;
pub mod zones;

/// The wall time.
fn now() -> krake_model::Timestamp {
    krake_model::Timestamp::from_millis(jiff::Timestamp::now().as_millisecond())
}
