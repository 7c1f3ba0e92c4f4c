//! The record of a decision, with its id, and the part of it that is stored.

use std::collections::{BTreeMap, BTreeSet};

use krake_model::decision::{
    Basis, Candidate, DECISION_BYTES_MAX, DecisionRecord, Filter, Outcome,
};
use krake_model::time::Timestamp;

use super::wording::NOTICEABLE;
use super::{Choice, Judged, Problem, gains};

/// The number of best sites that a stored decision keeps.
pub const BEST_STORED: usize = 5;
/// The number of best sites that count for the id. With all of 200, it would cost more than the
/// decision.
const BEST_IDENTIFYING: usize = 10;

pub(crate) fn record_of(
    problem: &Problem,
    choice: &Choice,
    judged: Vec<Judged<'_>>,
) -> DecisionRecord {
    let mut record = DecisionRecord {
        id: String::new(),
        app: problem.app.clone(),
        uid: problem.uid,
        slot: None,
        generation: problem.generation,
        decided_at: problem.now,
        decided_by: problem.decided_by.clone(),
        trigger: problem.trigger,
        outcome: choice.outcome,
        chosen: choice.chosen.clone(),
        previous: problem.current.clone(),
        reason: choice.reason.clone(),
        basis: None,
        weights: problem.policy.weights.clone(),
        stickiness: problem.policy.stickiness,
        min_gains: gains::minimums(problem),
        needs: problem.needs.resources,
        required_kinds: problem.needs.kinds.iter().cloned().collect(),
        candidates: Vec::new(),
        others: BTreeMap::new(),
    };
    let mut candidates = judged.into_iter().map(|entry| entry.candidate);
    record
        .candidates
        .extend(candidates.by_ref().take(BEST_IDENTIFYING));
    record.id = identify(&record);
    record.candidates.extend(candidates);
    record.basis = Some(basis_of(&record));
    record
}

/// An application that stays does so on merit only if its site leads without the stickiness.
fn basis_of(record: &DecisionRecord) -> Basis {
    let leads = |own: &Candidate, next: &Candidate| {
        let scores = own.score.zip(next.score);
        let lead = scores.map(|(a, b)| a - own.stickiness - b);
        lead.is_some_and(|lead| lead >= NOTICEABLE || own.wishes.len() < next.wishes.len())
    };
    match &record.candidates[..] {
        _ if record.outcome != Outcome::Kept => Basis::Merit,
        [own, ..] if Some(&own.target) != record.chosen.as_ref() => Basis::Stay,
        [own, ..] if own.home.is_some() && own.score.is_some() => Basis::Merit,
        [own, next, ..] if leads(own, next) => Basis::Merit,
        _ => Basis::Stay,
    }
}

/// Computes the record's id from its content. The time of the decision and the age of reports do
/// not count, so that equal inputs give equal ids.
fn identify(record: &DecisionRecord) -> String {
    let mut bare = record.clone();
    bare.decided_at = Timestamp::from_millis(0);
    for candidate in &mut bare.candidates {
        candidate.report_age_ms = 0;
    }
    let json = serde_json::to_vec(&bare).unwrap_or_default();
    let hash = blake3::hash(&json).to_hex();
    format!("d-{}", &hash[..8])
}

/// Orders excluded sites by how much would have to change. Sites with a lower value come closer.
pub fn remoteness(candidate: &Candidate) -> [bool; 3] {
    let has = |filters: &[Filter]| {
        let mut rejections = candidate.rejections.iter();
        rejections.any(|rejection| filters.contains(&rejection.filter))
    };
    [
        has(&[Filter::Label]),
        has(&[Filter::Lost, Filter::Cordoned, Filter::Metric, Filter::Kind]),
        has(&[Filter::Refused]),
    ]
}

/// Keeps the `best` sites, the chosen and the previous one, a better one that was given up, and
/// the site that a pin names. All others are only counted. Where too few sites are suitable, those
/// are kept that come closest.
pub fn summarize(record: &mut DecisionRecord, best: usize, pinned: Option<&str>) {
    let mut ranks = Vec::from_iter(0..record.candidates.len());
    ranks.sort_by_key(|at| remoteness(&record.candidates[*at]));
    let best = BTreeSet::from_iter(ranks.into_iter().take(best));
    let given_up = record.given_up().cloned();
    let all = std::mem::take(&mut record.candidates);
    for (at, candidate) in all.into_iter().enumerate() {
        let is_own = [&record.chosen, &record.previous, &given_up]
            .iter()
            .any(|own| own.as_ref() == Some(&candidate.target));
        if best.contains(&at) || is_own || pinned == Some(&candidate.target.site) {
            record.candidates.push(candidate);
        } else {
            let first = candidate.rejections.first();
            let reason = first.map_or_else(|| "suitable".to_owned(), |one| one.filter.to_string());
            *record.others.entry(reason).or_default() += 1;
        }
    }
}

/// Keeps as many of the best sites as fit into [`DECISION_BYTES_MAX`], to within a quarter.
pub fn shorten(record: &mut DecisionRecord, pinned: Option<&str>) {
    let is_too_long = |record: &DecisionRecord| {
        serde_json::to_vec(record).is_ok_and(|json| json.len() > DECISION_BYTES_MAX)
    };
    let mut best = record.candidates.len();
    while best > 0 && is_too_long(record) {
        best = best * 3 / 4;
        summarize(record, best, pinned.filter(|_| best > 0));
    }
}
