//! The warnings about sites that lack a metric which the default weights need.

use std::collections::{BTreeMap, BTreeSet};

use itertools::Itertools as _;
use krake_model::report::SiteReport;
use krake_spec::definitions::Definitions;
use krake_spec::expression::Expression;

use super::Finding;

/// The most sites that one warning names.
const SITES_MAX: usize = 20;
/// The metrics that a provider of grid data has.
const OF_GRID: [&str; 2] = ["carbon", "price"];
/// The metrics that every node measures itself.
const OF_NODE: [&str; 2] = ["latency", "load"];

/// What a site reports, without the values.
#[derive(Debug)]
pub struct Reported<'a> {
    site: &'a str,
    backends: Vec<&'a str>,
    /// Each is `METRIC` or `BACKEND/METRIC`.
    metrics: BTreeSet<&'a str>,
}

impl<'a> Reported<'a> {
    /// A metric whose source fails counts as given, because that is a finding of its own.
    pub fn of(site: &'a str, report: &'a SiteReport) -> Self {
        let metrics = report.metrics.keys().chain(report.readings.keys());
        Self {
            site,
            backends: report.backends.keys().map(String::as_str).collect(),
            metrics: metrics.map(String::as_str).collect(),
        }
    }

    fn has(&self, backend: &str, metric: &str) -> bool {
        OF_NODE.contains(&metric)
            || self.metrics.contains(metric)
            || self.metrics.contains(&*format!("{backend}/{metric}"))
    }
}

/// A metric of the default weights.
struct Weighted<'a> {
    name: &'a str,
    weight: f64,
    /// The metrics that a site must give for it.
    needs: BTreeSet<String>,
}

/// The metric itself, or those that it is derived from, unless they have an assumed value.
fn needs(metric: &str, definitions: &Definitions) -> BTreeSet<String> {
    let (mut needed, mut seen) = (BTreeSet::new(), BTreeSet::new());
    let mut open = vec![metric.to_owned()];
    while let Some(name) = open.pop() {
        let spec = definitions.specs.get(&name);
        let is_assumed = name != metric && spec.is_some_and(|spec| spec.assumed.is_some());
        if is_assumed || !seen.insert(name.clone()) {
            continue;
        }
        match spec.and_then(|spec| Expression::parse(spec.expression.as_ref()?).ok()) {
            Some(parsed) => open.extend(parsed.metrics().into_iter().map(str::to_owned)),
            None => needed.extend([name]),
        }
    }
    needed
}

/// One warning for all sites that lack the same metrics. A site without backends needs none.
pub fn of_lacking_metrics<'a>(
    sites: impl Iterator<Item = Reported<'a>>,
    definitions: &Definitions,
) -> Vec<Finding> {
    let weights = definitions.defaults.weights.iter();
    let weighted: Vec<Weighted<'_>> = weights
        .filter(|(_, weight)| **weight > 0.0)
        .map(|(name, weight)| Weighted {
            name,
            weight: *weight,
            needs: needs(name, definitions),
        })
        .collect();
    let needed: BTreeSet<&str> = weighted
        .iter()
        .flat_map(|one| &one.needs)
        .map(String::as_str)
        .collect();
    let mut groups = BTreeMap::<Vec<&str>, BTreeSet<String>>::new();
    for site in sites {
        let lacking = |backend: &&str| -> Vec<&str> {
            let needed = needed.iter().copied();
            needed.filter(|metric| !site.has(backend, metric)).collect()
        };
        let are_alike = site.backends.iter().map(lacking).all_equal();
        for backend in &site.backends {
            let name = match are_alike {
                true => site.site.to_owned(),
                false => format!("{}/{backend}", site.site),
            };
            groups.entry(lacking(backend)).or_default().insert(name);
        }
    }
    let groups = groups.iter().filter(|(lacking, _)| !lacking.is_empty());
    groups
        .map(|(lacking, sites)| warning(sites, lacking, &weighted, definitions))
        .collect()
}

fn warning(
    sites: &BTreeSet<String>,
    lacking: &[&str],
    weighted: &[Weighted<'_>],
    definitions: &Definitions,
) -> Finding {
    let is_lost = |one: &&Weighted<'_>| lacking.iter().any(|metric| one.needs.contains(*metric));
    let lost: Vec<&Weighted<'_>> = weighted.iter().filter(is_lost).collect();
    let mut names = sites.iter().take(SITES_MAX).join(", ");
    if let more @ 1.. = sites.len().saturating_sub(SITES_MAX) {
        names = format!("{names} and {more} more");
    }
    let (has, it) = match sites.len() {
        1 => ("has", "it"),
        _ => ("have", "each"),
    };
    let cost = if lost
        .iter()
        .any(|one| definitions.excludes_unknown(one.name))
    {
        format!("{it} gets no new application that has the default weights")
    } else {
        let total: f64 = weighted.iter().map(|one| one.weight).sum();
        let share = lost.iter().map(|one| one.weight).sum::<f64>() / total;
        format!(
            "{it} scores 0 for {}, {:.0} % of the default weights, and new applications prefer sites that have values",
            lost.iter().map(|one| one.name).join(" and "),
            share * 100.0
        )
    };
    let provider = match lacking.iter().any(|metric| OF_GRID.contains(metric)) {
        true => "set site.location.grid_zone and grid.provider, or ",
        false => "",
    };
    Finding::new(
        format!("{names} {has} no {}: {cost}", lacking.join(" and no ")),
        format!(
            "in the site's node.toml, {provider}give values under [metrics] or [[metric_sources]]; then restart its node"
        ),
    )
    .rated(super::Severity::Minor)
}

#[cfg(test)]
mod tests {
    use krake_model::metric::{WhenMissing, built_in, default_definitions};

    use super::*;

    /// Each site is its name, its backends and its metrics.
    fn told(sites: &[[&'static str; 3]], when_missing: WhenMissing) -> Vec<String> {
        let mut defaults = Definitions::default().defaults;
        let weights = [
            ("emissions", 5.0),
            ("energy_cost", 3.0),
            ("load", 2.0),
            ("erf", 0.0),
        ];
        defaults.weights = weights
            .map(|(name, weight)| (name.to_owned(), weight))
            .into();
        let mut specs = built_in(&default_definitions());
        specs.get_mut("emissions").unwrap().when_missing = when_missing;
        let sites = sites.iter().map(|[site, backends, metrics]| Reported {
            site,
            backends: backends.split_whitespace().collect(),
            metrics: metrics.split_whitespace().collect(),
        });
        let warnings = of_lacking_metrics(sites, &Definitions::new(specs, defaults));
        warnings.into_iter().map(|one| one.problem).collect()
    }

    #[test]
    fn sites_are_named_with_the_metrics_that_they_must_give_and_the_share_that_they_lose() {
        let sites = [
            ["oslo", "default", ""],
            ["bergen", "east west", "pue"],
            ["lund", "east west", "carbon east/price"],
            ["paris", "default", "carbon price"],
            ["voter", "", ""],
        ];
        let end = "of the default weights, and new applications prefer sites that have values";
        assert_eq!(
            told(&sites, WhenMissing::Worst),
            [
                format!(
                    "bergen, oslo have no carbon and no price: each scores 0 for emissions and energy_cost, 80 % {end}"
                ),
                format!("lund/west has no price: it scores 0 for energy_cost, 30 % {end}"),
            ]
        );
    }

    #[test]
    fn a_site_that_is_excluded_is_told_so() {
        assert_eq!(
            told(&[["oslo", "default", "price"]], WhenMissing::Exclude),
            ["oslo has no carbon: it gets no new application that has the default weights"]
        );
    }
}
