//! The forecasts in the site's report: what its sources have published, continued by guesses from
//! the site's accounts.

use std::collections::BTreeMap;

use krake_metric_sources::values::{OWN, Values};
use krake_model::Timestamp;
use krake_model::forecast::{Forecast, PAST_HOURS};
use krake_model::report::FORECASTS_MAX;
use krake_node_catalog::records;
use krake_node_federation::federation::Federation;
use krake_savings::{Day, Hour};

/// Makes the forecasts of the site.
#[derive(Debug)]
pub struct Forecaster {
    hour: Hour,
    /// The stored days of the site's places, and when they were read.
    days: (Timestamp, Vec<Day>),
}

impl Forecaster {
    /// `hour` is the length of an hour in the site's accounts.
    pub fn new(hour: Hour) -> Self {
        Self {
            hour,
            days: Default::default(),
        }
    }

    /// The forecasts of the metrics that change: those from sources, and pushed ones. If there are
    /// too many, carbon and price come first, and then those with a published future.
    pub fn forecasts(
        &mut self,
        federation: &Federation,
        values: &Values,
        now: Timestamp,
    ) -> BTreeMap<String, Forecast> {
        let (present, futures) = (values.metrics(), values.futures());
        let changing = values.readings().into_keys();
        let mut changing: Vec<String> = changing
            .filter(|name| present.contains_key(name) && !OWN.contains(&split(name).1))
            .collect();
        changing.sort_by_key(|name| {
            let is_of_grid = matches!(split(name).1, "carbon" | "price");
            (!is_of_grid, futures.get(name).is_none_or(Vec::is_empty))
        });
        changing.truncate(FORECASTS_MAX);
        let is_due = now.millis_since(self.days.0) as i64 >= self.hour.saved_every();
        if is_due && !changing.is_empty() {
            self.days = (now, stored_days(federation));
        }
        let site = federation.site.to_string();
        let forecast = |name: String| {
            let (backend, metric) = split(&name);
            // A backend with a value of its own has no history of the site's value.
            let is_meant = |day: &&Day| {
                let of_day = day.place.strip_prefix(&site).unwrap_or_default();
                let of_day = of_day.strip_prefix('/').unwrap_or("default");
                let inherits = || !present.contains_key(&format!("{of_day}/{metric}"));
                backend.map_or_else(inherits, |backend| backend == of_day)
            };
            let days = self.days.1.iter().filter(is_meant);
            let past = self
                .hour
                .means_before(now.as_millis(), PAST_HOURS, days, metric);
            let future = futures.get(&name).map_or(&[][..], Vec::as_slice);
            let hour = self.hour.millis() as u32;
            let forecast = Forecast::new(now, hour, present[&name], future, &past);
            (name, forecast)
        };
        changing.into_iter().map(forecast).collect()
    }
}

/// The backend and the metric in the name of a value.
fn split(name: &str) -> (Option<&str>, &str) {
    let parts = name.rsplit_once('/');
    parts.map_or((None, name), |(backend, metric)| (Some(backend), metric))
}

fn stored_days(federation: &Federation) -> Vec<Day> {
    let (catalog, site) = (&federation.catalog, federation.site.to_string());
    let days = catalog.read_all(
        &records::savings_days()
            .within(catalog.group_of_site(&site))
            .join(&site)
            .join("/"),
    );
    days.into_iter().map(|(_, day, _)| day).collect()
}
