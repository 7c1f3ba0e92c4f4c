//! Label selectors for the pods that none of some other selectors has.

use std::collections::{BTreeMap, BTreeSet};

use krake_workload::list;
use serde_json::{Value, json};

/// The most selectors. Each becomes a policy.
const SELECTORS_MAX: usize = 256;

/// The values that a label may have.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Values {
    listed: BTreeSet<String>,
    /// Whether all values but the listed ones are meant.
    is_inverse: bool,
    /// Whether the label may be missing.
    may_lack: bool,
}

impl Values {
    fn read(operator: &str, listed: BTreeSet<String>) -> Self {
        Self {
            listed,
            is_inverse: matches!(operator, "NotIn" | "Exists"),
            may_lack: matches!(operator, "NotIn" | "DoesNotExist"),
        }
    }

    fn not(&self) -> Self {
        Self {
            listed: self.listed.clone(),
            is_inverse: !self.is_inverse,
            may_lack: !self.may_lack,
        }
    }

    fn and(&self, other: &Self) -> Self {
        Self {
            listed: match (self.is_inverse, other.is_inverse) {
                (true, true) => &self.listed | &other.listed,
                (true, false) => &other.listed - &self.listed,
                (false, true) => &self.listed - &other.listed,
                (false, false) => &self.listed & &other.listed,
            },
            is_inverse: self.is_inverse && other.is_inverse,
            may_lack: self.may_lack && other.may_lack,
        }
    }

    fn expressions(&self, key: &str) -> impl Iterator<Item = Value> {
        let operator = if self.is_inverse { "NotIn" } else { "In" };
        let listed = json!({"key": key, "operator": operator, "values": self.listed});
        let presence = if self.may_lack {
            "DoesNotExist"
        } else {
            "Exists"
        };
        let presence = json!({"key": key, "operator": presence});
        let parts = [
            (!self.listed.is_empty()).then_some(listed),
            (self.is_inverse != self.may_lack).then_some(presence),
        ];
        parts.into_iter().flatten()
    }
}

/// Requirements that all have to hold.
type Term = BTreeMap<String, Values>;

/// A term with one more requirement. `None` if no pod can meet it.
fn with(mut term: Term, key: &str, values: &Values) -> Option<Term> {
    let values = term
        .get(key)
        .map_or_else(|| values.clone(), |own| own.and(values));
    let is_possible = values.is_inverse || values.may_lack || !values.listed.is_empty();
    term.insert(key.to_owned(), values);
    is_possible.then_some(term)
}

fn requirements(selector: &Value) -> Vec<(String, Values)> {
    let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
    let labels = selector["matchLabels"].as_object().into_iter().flatten();
    let labels = labels.map(|(key, value)| (key.clone(), Values::read("In", [text(value)].into())));
    let expressions = list(selector, "matchExpressions").iter().map(|it| {
        let listed = list(it, "values").iter().map(text).collect();
        (
            text(&it["key"]),
            Values::read(&text(&it["operator"]), listed),
        )
    });
    labels.chain(expressions).collect()
}

/// The parts of a term that fail the first, the second, or a later one of `requirements`.
fn without(term: Term, requirements: &[(String, Values)]) -> Vec<Term> {
    let (mut parts, mut meeting) = (Vec::new(), term.clone());
    for (key, values) in requirements {
        parts.extend(with(meeting.clone(), key, &values.not()));
        match with(meeting, key, values) {
            Some(next) => meeting = next,
            None => return vec![term],
        }
    }
    parts
}

/// Selectors for the pods that none of `others` selects, and whether they have all such pods.
pub(super) fn rest<'a>(others: impl Iterator<Item = &'a Value>) -> (Vec<Value>, bool) {
    let mut others = Vec::from_iter(others.map(requirements));
    others.sort_by_key(Vec::len);
    let (mut terms, mut is_complete) = (vec![Term::new()], true);
    for other in &others {
        terms = (terms.into_iter().flat_map(|term| without(term, other))).collect();
        is_complete &= terms.len() <= SELECTORS_MAX;
        terms.truncate(SELECTORS_MAX);
    }
    let selector = |term: &Term| {
        let all = term
            .iter()
            .flat_map(|(key, values)| values.expressions(key));
        match Vec::from_iter(all) {
            all if all.is_empty() => json!({}),
            all => json!({"matchExpressions": all}),
        }
    };
    (terms.iter().map(selector).collect(), is_complete)
}
