//! The constraints that say where an application's data may be: its volumes, Secrets and traffic.

use std::collections::BTreeMap;

use crate::constraint::{self, Constraint};

/// The labels that say which law applies at a site. `location` and `eu` follow from `country`.
const LABELS: [&str; 4] = ["country", "eu", "location", "operator"];

/// The constraints on `country` and `operator` among those of an application.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Residency(Vec<Constraint>);

impl Residency {
    /// Picks them from parsed constraints.
    pub fn of<'a>(require: impl IntoIterator<Item = &'a Constraint>) -> Self {
        let is_legal = |constraint: &&Constraint| matches!(constraint, Constraint::Label { key, .. } if LABELS.contains(&key.as_str()));
        Self(require.into_iter().filter(is_legal).cloned().collect())
    }

    /// Picks them from constraints as users write them.
    pub fn parse(texts: impl IntoIterator<Item = impl AsRef<str>>) -> Self {
        let parse = |text: &str| constraint::parse(text, &BTreeMap::new()).ok();
        let parsed = texts.into_iter().filter_map(|text| parse(text.as_ref()));
        Self::of(&Vec::from_iter(parsed))
    }

    /// Whether there are none, so that data may be anywhere.
    pub const fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether a site with these labels may have the data.
    pub fn allows(&self, labels: &BTreeMap<String, String>) -> bool {
        let holds = |constraint: &Constraint| constraint.check(labels, &BTreeMap::new()).is_ok();
        self.0.iter().all(holds)
    }
}

impl std::fmt::Display for Residency {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let texts = self.0.iter().map(|constraint| format!("`{constraint}`"));
        f.write_str(&Vec::from_iter(texts).join(" and "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_constraints_on_country_and_operator_count() {
        let labels = [("country", "FR"), ("operator", "seine"), ("tier", "gold")];
        let labels = BTreeMap::from(labels.map(|(key, value)| (key.into(), value.into())));
        let allows = |text: &str| Residency::parse([text]).allows(&labels);
        for text in ["country = DE", "operator != seine", "country not in (FR)"] {
            assert!(!allows(text), "{text}");
        }
        for text in ["country = FR", "tier = tin", "carbon < 10", "site = oslo"] {
            assert!(allows(text), "{text}");
        }
    }
}
