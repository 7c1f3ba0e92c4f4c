//! What `krake-node adopt` and `krake-node release` ask of their node, and its answers.

use std::collections::BTreeMap;

use itertools::Itertools as _;
use krake_driver::Observed;
use krake_model::Viewed as _;
use krake_workload::shipped::origin;
use krake_workload::{digest, title};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

/// The most names in one line of a plan.
const NAMED_MAX: usize = 20;

/// What the operator wants to do with a namespace.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Verb {
    /// Give it to the federation.
    Adopt,
    /// Take it out of the federation.
    Release,
}

/// The operator's request.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub struct Order {
    /// What to do.
    pub verb: Verb,
    /// The site for which the command is configured.
    pub site: String,
    /// The backend, if several have the namespace.
    pub backend: Option<String>,
    /// Whether only the plan is wanted.
    pub dry_run: bool,
    /// The [`Plan::digest`] that the operator has confirmed. Any other plan is refused.
    pub confirmed: Option<String>,
}

/// What became of an order.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Outcome {
    /// Nothing was changed.
    #[default]
    Planned,
    /// It is committed, and the node finishes it.
    UnderWay,
    /// An earlier order has done it.
    Done,
}

/// What an order does, in lines for the operator.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Plan {
    /// What happens.
    pub steps: Vec<String>,
    /// Why it cannot happen.
    pub obstacles: Vec<String>,
    /// Identifies the steps.
    pub digest: String,
    /// What became of the order.
    pub outcome: Outcome,
}

/// How far the node is with an order.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Progress {
    /// Whether the namespace is still frozen.
    pub is_under_way: bool,
    /// What the node waits for. After the end, it is what the node could not do.
    pub problem: Option<String>,
}

impl Plan {
    pub(super) fn refused(why: String) -> Self {
        Self {
            obstacles: vec![why],
            ..Self::default()
        }
    }

    pub(super) fn ending(outcome: Outcome) -> Self {
        Self {
            outcome,
            ..Self::default()
        }
    }

    /// Adds a step that names things, unless there are none.
    pub(super) fn name(&mut self, text: &str, names: impl IntoIterator<Item = String>) {
        let names = Vec::from_iter(names);
        if !names.is_empty() {
            self.steps.push(format!("{text}: {}", named(&names)));
        }
    }

    /// Adds a line for each kind of these objects.
    pub(super) fn list<'a>(&mut self, objects: impl IntoIterator<Item = &'a Value>) {
        let mut by_kind = BTreeMap::<&str, Vec<String>>::new();
        for object in objects {
            let names = by_kind.entry(object["kind"].as_str().unwrap_or_default());
            let name = object.view().try_name();
            names.or_default().extend(name.map(str::to_owned));
        }
        for (kind, names) in by_kind {
            self.name(&format!("  {kind}"), names);
        }
    }

    /// Completes the plan. Returns whether the node has to carry it out.
    pub(super) fn is_ordered(&mut self, order: &Order) -> bool {
        self.digest = digest(&json!(self.steps));
        let confirmed = order.confirmed.as_ref();
        if confirmed.is_some_and(|confirmed| *confirmed != self.digest) {
            let why = "the namespace has changed since the plan was shown: run the command again";
            self.obstacles.push(why.to_owned());
        }
        self.obstacles.is_empty() && !order.dry_run
    }
}

pub(super) fn named(names: &[String]) -> String {
    let first = names.iter().take(NAMED_MAX).join(", ");
    match names.len().saturating_sub(NAMED_MAX) {
        0 => first,
        more => format!("{first}, and {more} more"),
    }
}

/// The plain objects of which a copy lacks the version in these manifests.
pub(super) fn lacking(manifests: &[Value], observed: Option<&Observed>) -> Vec<String> {
    let is_there = |manifest: &Value, observed: &Observed| {
        let report = observed.objects.get(&title(manifest));
        let version = report.map(|report| (report.uid.as_str(), report.generation));
        version == origin(manifest) || observed.completed.contains(&digest(manifest))
    };
    let manifests = manifests.iter();
    let lacking = manifests.filter(|one| !observed.is_some_and(|copy| is_there(one, copy)));
    lacking.map(title).collect()
}
