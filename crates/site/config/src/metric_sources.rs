//! Checks `[[metric_sources]]` against the rest of the configuration, and adds those of `[grid]`.

use std::collections::{BTreeMap, BTreeSet};

use krake_metric_sources::values::GIVEN_MAX;

use crate::{Config, ConfigError};

impl Config {
    /// Adds the provider's sources for the metrics that have no value or source of the operator.
    pub(crate) fn add_grid_sources(&mut self) -> Result<(), ConfigError> {
        let sources = self.grid.sources(&self.site.location.grid_zone);
        let mut sources =
            sources.map_err(|(key, problem)| ConfigError::Invalid { key, problem })?;
        let is_given = |name: &String| {
            let mut own = self.metric_sources.iter();
            self.metrics.contains_key(name) || own.any(|own| own.metrics.contains_key(name))
        };
        sources.retain(|source| !source.metrics.keys().any(is_given));
        self.metric_sources.append(&mut sources);
        self.check_metric_sources()
    }

    /// The credit that the provider of the grid's data asks for, if the site has one.
    pub fn grid_credit(&self) -> Option<String> {
        Some(self.grid.chosen()?.credit(&self.site.location.grid_zone))
    }

    /// Checks the sources, and that each metric has one origin.
    pub(crate) fn check_metric_sources(&self) -> Result<(), ConfigError> {
        let invalid = |problem: String| {
            Err(ConfigError::Invalid {
                key: "metric_sources",
                problem,
            })
        };
        let mut names = BTreeSet::new();
        let configured = self.all_metrics();
        let mut origins: BTreeMap<&str, String> = BTreeMap::new();
        for source in &self.metric_sources {
            let title = source.title();
            if let Err(problem) = source.check() {
                return invalid(format!("`{title}`: {problem}"));
            }
            if !names.insert(title.clone()) {
                return invalid(format!("has `{title}` twice: give each source a name"));
            }
            for name in source.metrics.keys() {
                let backend = name.split_once('/').map(|(backend, _)| backend);
                if let Some(backend) = backend
                    && !self.backends.iter().any(|one| one.name == backend)
                {
                    return invalid(format!(
                        "`{title}`: `{name}`: there is no backend `{backend}`"
                    ));
                }
                if configured.contains_key(name) {
                    return invalid(format!(
                        "`{title}`: `{name}` also has a fixed value under `metrics`: remove one of the two"
                    ));
                }
                if let Some(other) = origins.insert(name, title.clone()) {
                    return invalid(format!(
                        "`{name}` is read from `{other}` and from `{title}`: remove it from one"
                    ));
                }
            }
        }
        let given = configured.len() + origins.len();
        if !origins.is_empty() && given > GIVEN_MAX {
            return invalid(format!(
                "and `metrics` have {given} metrics: a site can have {GIVEN_MAX}"
            ));
        }
        Ok(())
    }
}
