//! Checks `[[metric_sources]]` against the rest of the configuration.

use std::collections::{BTreeMap, BTreeSet};

use krake_metric_sources::values::GIVEN_MAX;

use crate::{Config, ConfigError};

impl Config {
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
