//! What a site expects of the coming hours.

use std::collections::BTreeMap;

use krake_model::Timestamp;
use krake_model::forecast::{Forecast, Origin};

use crate::definitions::Definitions;

/// The forecasts of a backend, and what they mean for scores.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Outlook {
    /// The forecasts of the metrics that the site reports.
    pub forecasts: BTreeMap<String, Forecast>,
    /// How far the mean of the hours that scores compare is above the present value, also for
    /// derived metrics. It is a difference, because a decision changes load and latency.
    changes: BTreeMap<String, (f64, Origin)>,
    /// How many hours scores compare.
    pub hours: usize,
}

impl Outlook {
    /// `present` has the backend's values. The hours that scores compare begin with the present
    /// one, so that a score changes only when a forecast does.
    pub fn new(
        forecasts: BTreeMap<String, Forecast>,
        present: &BTreeMap<String, f64>,
        definitions: &Definitions,
    ) -> Self {
        let mut outlook = Self {
            forecasts,
            ..Self::default()
        };
        let hours = definitions.look_ahead_hours();
        if let Some(any) = outlook.forecasts.values().next().filter(|_| hours > 1) {
            outlook.compare((any.start, any.time_of(hours)), present, definitions);
        }
        outlook
    }

    /// Lets scores compare the mean between two times.
    pub fn compare(
        &mut self,
        (from, to): (Timestamp, Timestamp),
        present: &BTreeMap<String, f64>,
        definitions: &Definitions,
    ) {
        let hour = self
            .forecasts
            .values()
            .next()
            .map_or(1, |any| any.hour_millis.max(1));
        self.hours = to.millis_since(from).div_ceil(hour.into()) as usize;
        for (metric, mean) in self.means(present, definitions, from, to) {
            let origin = self.origin(&metric, definitions, to);
            if let Some((origin, value)) = origin.zip(present.get(&metric)) {
                self.changes.insert(metric, (mean - value, origin));
            }
        }
    }

    /// The value that a score uses in place of the present one, if the metric has a forecast.
    pub fn expected(&self, metric: &str, present: f64) -> Option<(f64, Origin)> {
        let (change, origin) = self.changes.get(metric)?;
        Some((present + change, *origin))
    }

    /// The mean of each metric between two times. Derived ones are computed from those means.
    pub fn means(
        &self,
        present: &BTreeMap<String, f64>,
        definitions: &Definitions,
        from: Timestamp,
        to: Timestamp,
    ) -> BTreeMap<String, f64> {
        let mut means = present.clone();
        for (metric, forecast) in &self.forecasts {
            if let Some(value) = means.get_mut(metric) {
                *value = forecast.mean(*value, from, to);
            }
        }
        definitions.derive_all(&mut means);
        means
    }

    /// Where the values of a metric before a time come from. `None` if it has no forecast, and is
    /// derived from no metric that has one.
    pub fn origin(
        &self,
        metric: &str,
        definitions: &Definitions,
        before: Timestamp,
    ) -> Option<Origin> {
        let inputs = definitions.inputs(metric);
        let used = self.forecasts.iter();
        let used = used.filter(|(name, _)| match inputs {
            Some(inputs) => inputs.contains(*name),
            None => *name == metric,
        });
        used.map(|(_, forecast)| forecast.origin(before))
            .reduce(Origin::and)
    }
}

#[cfg(test)]
mod tests {
    use krake_model::metric::{PlacementDefaultsSpec, built_in, founding_definitions};

    use super::*;

    fn outlook(defaults: PlacementDefaultsSpec) -> Outlook {
        let definitions = Definitions::new(built_in(&founding_definitions()), defaults);
        let forecast = Forecast {
            start: Timestamp::default(),
            hour_millis: 1000,
            values: vec![20.0; 12],
            published: 12,
        };
        let present = [("carbon", 100.0), ("price", 0.1), ("pue", 2.0)];
        let present = present.map(|(name, value)| (name.to_owned(), value));
        let present = definitions.judge(present.into(), |_| None).current;
        Outlook::new([("carbon".into(), forecast)].into(), &present, &definitions)
    }

    #[test]
    fn scores_use_the_mean_of_the_coming_hours_also_for_derived_metrics() {
        let outlook = outlook(PlacementDefaultsSpec::founding());
        let published = |mean| Some((mean, Origin::Published));
        assert_eq!(outlook.expected("carbon", 100.0), published(30.0));
        assert_eq!(outlook.expected("emissions", 200.0), published(60.0));
        assert_eq!(outlook.expected("energy_cost", 0.2), None);
    }

    #[test]
    fn older_federations_score_by_present_values() {
        let outlook = outlook(PlacementDefaultsSpec::without_forecasts(BTreeMap::new()));
        assert_eq!(outlook.expected("carbon", 100.0), None);
    }
}
