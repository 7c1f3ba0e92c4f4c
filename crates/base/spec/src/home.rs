//! The entries of `spec.placement.home`: the sites where an application should run if it can.

use std::collections::BTreeMap;
use std::fmt;

use krake_model::metric::MetricDefinition;

use crate::constraint::{self, Constraint};

/// What users can write, for messages.
const EXAMPLES: &str =
    "write a site's name, such as `dresden`, or a constraint, such as `operator = elbe-cloud`";

/// One entry of `spec.placement.home`.
#[derive(Debug, Clone, PartialEq)]
pub enum Home {
    /// The site of this name.
    Site(String),
    /// All sites whose labels meet a constraint.
    Labels(Constraint),
}

impl fmt::Display for Home {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Site(name) => f.write_str(name),
            Self::Labels(constraint) => constraint.fmt(f),
        }
    }
}

impl Home {
    /// Parses one entry. A single word is a site's name, whether that site exists or not.
    ///
    /// Metrics are refused: they change all the time, and home should not.
    ///
    /// # Errors
    /// A message that says what to write.
    pub fn parse(text: &str, metrics: &BTreeMap<String, MetricDefinition>) -> Result<Self, String> {
        let word = text.trim();
        let is_word = !word.contains(|c: char| c.is_whitespace() || "=!<>(),[]".contains(c));
        if is_word && is_site_name(word) {
            return Ok(Self::Site(word.to_owned()));
        }
        if is_word {
            let shown: String = word.chars().take(63).collect();
            return Err(format!(
                "`{shown}` is not the name of a site, which has a-z, 0-9 and `-`: {EXAMPLES}"
            ));
        }
        match constraint::parse(text, metrics) {
            Ok(Constraint::Metric { name, .. }) => Err(format!(
                "compares the metric {name}, which belongs in `require`: {EXAMPLES}"
            )),
            Ok(constraint) => Ok(Self::Labels(constraint)),
            Err(error) => Err(format!("{EXAMPLES}: {error}")),
        }
    }

    /// Whether a site with this name and these labels is meant.
    pub fn is_at(&self, site: &str, labels: &BTreeMap<String, String>) -> bool {
        match self {
            Self::Site(name) => name == site,
            Self::Labels(constraint) => constraint.check(labels, &BTreeMap::new()).is_ok(),
        }
    }
}

/// Whether a site can have this name: a DNS-1123 label.
pub(crate) fn is_site_name(name: &str) -> bool {
    let inner = |b: u8| b.is_ascii_lowercase() || b.is_ascii_digit() || b == b'-';
    (1..=63).contains(&name.len())
        && name.bytes().all(inner)
        && !name.starts_with('-')
        && !name.ends_with('-')
}

#[cfg(test)]
mod tests {
    use krake_model::metric::default_definitions;

    use super::*;

    #[test]
    fn an_entry_is_a_name_or_a_constraint_on_labels() {
        let labels = BTreeMap::from([("operator".to_owned(), "elbe-cloud".to_owned())]);
        let is_at = |text: &str| {
            let home = Home::parse(text, &default_definitions()).unwrap();
            home.is_at("dresden", &labels)
        };
        for text in [
            "dresden",
            " dresden ",
            "operator=elbe-cloud",
            "operator in (elbe-cloud, uio)",
        ] {
            assert!(is_at(text), "{text}");
        }
        for text in ["elbe-cloud", "operator = uio", "tier != gold"] {
            assert!(!is_at(text), "{text}");
        }
    }

    #[test]
    fn what_is_neither_is_refused_with_what_to_write() {
        let long = "x".repeat(100_000);
        for text in [
            "",
            "Dresden",
            "-a",
            "a.b",
            "elbe cloud",
            "operator =",
            "carbon < 400",
            "load = 1",
            "size > 4",
            &long,
        ] {
            let error = Home::parse(text, &default_definitions()).unwrap_err();
            assert!(error.contains("such as `dresden`"), "{text}: {error}");
            assert!(error.len() < 1000, "{}", error.len());
        }
    }
}
