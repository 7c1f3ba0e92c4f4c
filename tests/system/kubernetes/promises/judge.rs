//! Compares the legs, and collects their differences.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use krake_tests::{Testnet, wait_for};

use super::SOON;
use super::facts::Facts;
use super::history::History;
use super::legs::Leg;
use super::script::Intended;

/// The time that a comparison gets once the test has failed. It keeps a report of many differences
/// from taking [`SOON`] for each.
const AFTER_A_DIFFERENCE: Duration = Duration::from_secs(12);

pub(super) struct Judge<'a> {
    net: &'a Testnet,
    history: History,
    /// The pods and runs that the script has last stated for each case.
    pub stated: BTreeMap<&'static str, &'static str>,
    /// The intended differences that have to exist now.
    pub intended: Vec<&'static Intended>,
    /// Each difference, with the step after which it was first seen.
    found: Vec<(String, String)>,
}

impl<'a> Judge<'a> {
    pub(super) fn new(net: &'a Testnet) -> Self {
        Self {
            net,
            history: History::record(net),
            stated: BTreeMap::new(),
            intended: Vec::new(),
            found: Vec::new(),
        }
    }

    pub(super) fn note(&mut self, step: &str, difference: String) {
        if self.found.iter().all(|known| known.1 != difference) {
            self.found.push((step.to_owned(), difference));
        }
    }

    pub(super) fn facts(&self) -> Facts {
        wait_for("the clusters answer", SOON, || {
            Facts::read(self.net, &self.history)
        })
    }

    /// Reads the facts until `check` has no complaint, or the time is over. Returns the last ones.
    fn complaints(&self, limit: Duration, check: impl Fn(&Facts) -> Vec<String>) -> Vec<String> {
        let begun = Instant::now();
        wait_for("the comparison ends", Duration::MAX, || {
            Some(check(&self.facts())).filter(|left| left.is_empty() || begun.elapsed() > limit)
        })
    }

    /// Waits until `check` has no complaint about the federation, and notes those that remain.
    pub(super) fn expect(
        &mut self,
        step: &str,
        limit: Duration,
        check: impl Fn(&Facts) -> Vec<String>,
    ) {
        let left = self.complaints(limit, check);
        for difference in self.history.take_twins().into_iter().chain(left) {
            self.note(step, difference);
        }
    }

    /// Waits until the one cluster has what the script states, and the federation has the same.
    pub(super) fn compare(&mut self, step: &str) {
        let wrong = self.complaints(SOON, |facts| {
            let has = (self.stated.iter()).map(|(case, stated)| (case, stated, facts.stated(case)));
            let wrong = has.filter(|(_, stated, has)| has != *stated);
            let texts = wrong.map(|(case, stated, has)| format!("{case}: {has} for {stated}"));
            texts.collect()
        });
        assert!(wrong.is_empty(), "{step}: one cluster has {wrong:#?}");
        let (cases, intended) = (self.stated.clone(), self.intended.clone());
        let limit = match self.found.is_empty() {
            true => SOON,
            false => AFTER_A_DIFFERENCE,
        };
        self.expect(step, limit, |facts| {
            let differences = cases.keys().map(|case| difference(facts, case, &intended));
            differences.flatten().collect()
        });
    }

    /// Fails if there has been a difference.
    pub(super) fn conclude(self) {
        assert_eq!(self.found.len(), 0, "the legs differ, as listed below");
    }
}

impl Drop for Judge<'_> {
    #[allow(
        clippy::print_stderr,
        reason = "a step that fails must not hide earlier differences"
    )]
    fn drop(&mut self) {
        for (step, difference) in &self.found {
            eprintln!("{step}: {difference}");
        }
    }
}

fn difference(facts: &Facts, case: &str, intended: &[&Intended]) -> Option<String> {
    let mut expected = facts.of(Leg::Cluster, case);
    for one in intended.iter().filter(|one| one.case == case) {
        expected.retain(|fact| *fact != one.in_cluster);
    }
    let (mut lacks, mut surplus) = (Vec::new(), facts.of(Leg::Federation, case));
    for fact in expected {
        match surplus.iter().position(|own| *own == fact) {
            Some(at) => _ = surplus.remove(at),
            None => lacks.push(fact),
        }
    }
    (lacks.len() + surplus.len() > 0).then(|| format!("{case}: has {surplus:?} for {lacks:?}"))
}
