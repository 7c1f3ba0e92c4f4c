//! `krake-node metrics`: sets metrics of the site, or tries its sources.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::bail;
use futures::future::join_all;
use krake_config::Config;
use krake_metric_sources::ask::{Asker, Measured};
use krake_metric_sources::units;
use krake_model::MetricDefinition;
use krake_model::metric::{MetricSpec, founding_definitions};
use krake_node_catalog::clock::now;
use krake_spec::constraint::unknown_metric;
use serde_json::json;

use super::{ask_node, read_node};
use crate::api::site_metrics::PATH;

/// Sets metrics of the running node's site, each given as `NAME=VALUE`.
///
/// # Errors
/// When a value has another form, or the node does not run or refuses it. Then no metric changes.
pub async fn set(config: &Config, values: &[String]) -> anyhow::Result<()> {
    let mut metrics = BTreeMap::new();
    for one in values {
        let number = one.split_once('=').and_then(|(name, value)| {
            let value: f64 = value.parse().ok()?;
            value.is_finite().then_some((name, value))
        });
        let Some((name, value)) = number else {
            bail!("`{one}` is no metric: write NAME=NUMBER, such as carbon=412.5");
        };
        metrics.insert(name, value);
    }
    if metrics.is_empty() {
        bail!("no metric is given: write NAME=NUMBER, such as carbon=412.5");
    }
    let body = json!({"metrics": metrics});
    ask_node(config, PATH, &body, None).await.map(drop)
}

/// A configured metric, as a test found it.
#[derive(Debug, PartialEq)]
struct Row {
    metric: String,
    value: Option<f64>,
    unit: String,
    /// In seconds. Values in the configuration have none.
    age: Option<u64>,
    source: String,
    /// Why the value cannot be used.
    problem: String,
    warning: String,
}

/// The metrics of a site, as a test found them.
#[derive(Debug)]
pub struct Tested {
    rows: Vec<Row>,
    /// Whether only the built-in metrics are known, because no node answers.
    is_alone: bool,
}

/// Asks all configured sources once, without changing anything. The node need not run.
pub async fn test(config: &Config) -> Tested {
    let mut known = read_node(config, PATH).await.unwrap_or_default();
    let definitions = serde_json::from_value(known["definitions"].take()).ok();
    let specs: BTreeMap<String, MetricSpec> =
        serde_json::from_value(known["specs"].take()).unwrap_or_default();
    let is_alone = definitions.is_none();
    let definitions: BTreeMap<String, MetricDefinition> =
        definitions.unwrap_or_else(founding_definitions);
    let row = |metric: &str, source: &str, answer: Result<Measured, String>| {
        let name = metric.rsplit_once('/').map_or(metric, |(_, name)| name);
        let unit = definitions.get(name).map(|metric| metric.unit.clone());
        let unit = unit.or_else(|| config.power.names(metric).then(|| "W".to_owned()));
        let problem = match &answer {
            Err(problem) => problem.clone(),
            Ok(_) if unit.is_none() && !is_alone => unknown_metric(name, &definitions),
            Ok(known) => units::check(metric, known.value, &definitions)
                .and_then(|()| units::check_allowed(metric, known.value, &specs))
                .err()
                .unwrap_or_default(),
        };
        let known = answer.ok();
        Row {
            metric: metric.to_owned(),
            value: known.as_ref().map(|known| known.value),
            unit: unit.unwrap_or_else(|| "?".to_owned()),
            age: known
                .as_ref()
                .map(|known| now().millis_since(known.at) / 1000),
            source: source.to_owned(),
            problem,
            warning: known.and_then(|known| known.warning).unwrap_or_default(),
        }
    };
    let configured = config.all_metrics().into_iter().map(|(metric, value)| {
        let (at, warning) = (now(), None);
        let row = row(
            &metric,
            "configuration",
            Ok(Measured {
                value,
                at,
                warning,
                is_too_old: false,
                future: Vec::new(),
            }),
        );
        Row { age: None, ..row }
    });
    let mut rows: Vec<Row> = configured.collect();
    let asked = config.metric_sources.iter().map(async |source| {
        let answers = Asker::new(source.clone()).ask().await;
        (source.title(), answers)
    });
    for (source, answers) in join_all(asked).await {
        let answers = answers.into_iter();
        rows.extend(answers.map(|(metric, answer)| row(&metric, &source, answer)));
    }
    Tested { rows, is_alone }
}

impl Tested {
    /// The number of metrics without a usable value.
    pub fn problems(&self) -> usize {
        let rows = self.rows.iter();
        rows.filter(|row| !row.problem.is_empty()).count()
    }

    /// The number of metrics.
    pub fn count(&self) -> usize {
        self.rows.len()
    }

    /// A hint about what this test could not know.
    pub fn note(&self) -> Option<&'static str> {
        let is_unknown = self.rows.iter().any(|row| row.unit == "?");
        (self.is_alone && is_unknown).then_some(
            "the node does not answer, so only the built-in metrics are known here: the others have no unit and no range",
        )
    }

    /// All metrics as a table.
    pub fn table(&self) -> String {
        let head = ["METRIC", "VALUE", "UNIT", "AGE", "SOURCE", "PROBLEM"].map(str::to_owned);
        let rows = self.rows.iter().map(|row| {
            let problem = match (&*row.problem, &*row.warning) {
                ("", "") => String::new(),
                ("", warning) => format!("(warning: {warning})"),
                (problem, _) => problem.to_owned(),
            };
            [
                row.metric.clone(),
                row.value.map_or_else(|| "-".to_owned(), shown),
                row.unit.clone(),
                row.age.map_or_else(
                    || "-".to_owned(),
                    |age| humantime::format_duration(Duration::from_secs(age)).to_string(),
                ),
                row.source.clone(),
                problem,
            ]
        });
        let rows: Vec<[String; 6]> = std::iter::once(head).chain(rows).collect();
        let width = |column: usize| rows.iter().map(|row| row[column].chars().count()).max();
        let widths: Vec<usize> = (0..5).filter_map(width).collect();
        let lines = rows.iter().map(|row| {
            let cells = row.iter().zip(&widths);
            let cells = cells.map(|(cell, width)| format!("{cell:width$}   "));
            let line = cells.collect::<String>() + &row[5].replace('\n', " ");
            line.trim_end().to_owned()
        });
        lines.collect::<Vec<_>>().join("\n")
    }
}

/// A number with at most six digits, without the noise of binary fractions.
fn shown(value: f64) -> String {
    let short = format!("{value:.5e}").parse::<f64>();
    short.unwrap_or(value).to_string()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_table_is_aligned_and_shows_what_is_wrong() {
        let row = |metric: &str, value, age, problem: &str| Row {
            metric: metric.to_owned(),
            value,
            unit: "g/kWh".to_owned(),
            age,
            source: "grid".to_owned(),
            problem: problem.to_owned(),
            warning: String::new(),
        };
        let tested = Tested {
            rows: vec![
                row("carbon", Some(0.1 + 0.2), Some(61), ""),
                row("east/carbon", None, None, "no answer\nwithin 1s"),
            ],
            is_alone: false,
        };
        assert_eq!(
            tested.table(),
            "METRIC        VALUE   UNIT    AGE     SOURCE   PROBLEM\n\
             carbon        0.3     g/kWh   1m 1s   grid\n\
             east/carbon   -       g/kWh   -       grid     no answer within 1s"
        );
        assert_eq!((tested.problems(), tested.count()), (1, 2));
    }
}
